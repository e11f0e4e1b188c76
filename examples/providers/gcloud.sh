#!/bin/sh
# A provider for Google Compute Engine (docs/pools.md).
#
#   [cloud]
#   kind = "command"
#   command = ["/etc/berth/gcloud.sh"]
#   env = { ZONE = "europe-west1-b", TEMPLATE = "berth-node", CLOUDSDK_CORE_PROJECT = "acme", CLOUDSDK_CONFIG = "/tmp/gcloud" }
#
# The image of the instance template has Berth's package, and `join` in /etc/berth/berth.toml. Its agent is not enabled.
# The name of the pool must begin with a letter and have no `_`, like that of an instance.
set -eu
action=$1 machine=$2 pool=$3

# A call that fails says nothing about the machine, unless the cloud says that it has no such instance.
errors=$(mktemp)
trap 'rm -f "$errors"' EXIT
if ! state=$(gcloud compute instances describe "$machine" --zone "$ZONE" --format 'value(status)' 2>"$errors"); then
    grep -q "instances/$machine' was not found" "$errors" || { cat "$errors" >&2; exit 1; }
    state=ABSENT
fi

case $action:$state in
add:ABSENT)
    start="systemctl set-environment BERTH_AGENT_NAME=$machine BERTH_AGENT_POOL=$pool; systemctl start berth-agent"
    gcloud compute instances create "$machine" --zone "$ZONE" --source-instance-template "$TEMPLATE" \
        --metadata "startup-script=$start"
    ;;
status:ABSENT | status:TERMINATED | remove:ABSENT)
    echo off
    ;;
remove:*)
    # The next call sees that it is gone.
    gcloud compute instances delete "$machine" --zone "$ZONE" --quiet
    ;;
esac
