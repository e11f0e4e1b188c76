#!/bin/sh
# A provider whose machines are processes beside the server, for trying pools out (docs/pools.md).
#
#   [local]
#   kind = "command"
#   command = ["/path/to/local.sh"]
#   env = { MACHINES = "/tmp/berth-machines", BERTH_SERVER = "unix:/run/berth/server.sock" }
#
# A machine is a pid namespace, so its tasks end with it. It runs while the file `on` exists in its directory, and holds the
# lock on `lock` until its last process is gone. Delete `on` to see what a loss of power does.
set -eu
action=$1 machine=$2 pool=$3
dir=$MACHINES/$machine

is_off() { [ ! -d "$dir" ] || flock --nonblock "$dir/lock" true; }

case $action in
add)
    mkdir -p "$dir"
    exec 9>"$dir/lock"
    # A repeated call finds the machine running.
    flock --nonblock 9 || exit 0
    set -- unshare --pid --fork --mount-proc
    [ "$(id -u)" = 0 ] || set -- "$@" --map-current-user
    # Fail here if namespaces are not allowed, so that `berth pool show` says why.
    "$@" true
    touch "$dir/on"
    export BERTH_AGENT_CPU="$SHAPE_CPU" BERTH_AGENT_MEMORY="$SHAPE_MEMORY" BERTH_AGENT_DISK_RESERVE=none
    # Containers would outlive the machine.
    export BERTH_AGENT_EXECUTORS=exec,fake
    setsid "$@" sh -c '"$@" 9>&- & while [ -e "$0" ]; do sleep 0.2; done' "$dir/on" \
        "${BERTH:-berth}" agent --name "$machine" --pool "$pool" --data-dir "$dir/agent" --metrics-listen 127.0.0.1:0 \
        >"$dir/agent.log" 2>&1 &
    ;;
status)
    if is_off; then echo off; fi
    ;;
remove)
    rm -f "$dir/on"
    if is_off; then
        # An agent keeps its control groups and networks for its next start.
        find /sys/fs/cgroup -depth -type d -path "*/berth-$machine*" -delete 2>/dev/null || true
        rm -rf "$dir" "/run/netns/berth.berth-$machine".*
        echo off
    fi
    ;;
esac
