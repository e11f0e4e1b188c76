# shellcheck shell=bash
# The tests that are the same on every platform. Its script defines these functions, which number servers from 0:
#
#   client COMMAND..       runs a command in a container of the client image, with the first operator's token
#   server_name N          prints the start of a server's address
#   kill_servers N..       replaces the containers of servers abruptly
#   erase_server N         replaces a server's container and its volume
#   restart_servers        replaces all servers, one at a time
#   replace_agent NAME     replaces an agent's container
#   diagnose               prints what helps to explain a failure

berth() { client berth "$@"; }
step() { printf '\n== %s (%d s)\n' "$1" $SECONDS; }

# Runs the commands under a heading of a document, as a reader would.
follow() {
    local commands
    commands=$(tests/packages/blocks "$1" "$2")
    bash -euxo pipefail -c "$commands"
}

# Repeats a command until it succeeds, for up to five minutes.
eventually() {
    local deadline=$((SECONDS + 300))
    until "$@" >/tmp/last 2>&1; do
        if ((SECONDS > deadline)); then
            echo "timed out waiting for: $*"
            cat /tmp/last
            return 1
        fi
        sleep 1
    done
}

on_exit() {
    local status=$?
    set +e
    ((status == 0)) || diagnose
    exit $status
}

# Makes a directory a root file system with BusyBox.
install_busybox() {
    mkdir -p "$1/bin"
    cp "$(command -v busybox)" "$1/bin/"
    for applet in sh sleep; do ln -s busybox "$1/bin/$applet"; done
}

has_voters() {
    berth operator members -o json | jq -e '[.members[] | select(.role == "leader" or .role == "voter")] | length == 3'
}
has_nodes() { berth node list -o json | jq -e ".nodes | length == $1"; }
has_log_line() { berth logs "$1" | grep "$2"; }

wait_until_healthy() {
    eventually has_voters
    eventually has_nodes "${1:-2}"
    eventually berth operator doctor
}

# Starts a short run every few seconds, and lists those that the cluster has acknowledged.
submit_runs() {
    local run
    while [ ! -e /tmp/enough ]; do
        if run=$(berth job run - <tests/deploy/load.yaml 2>>/var/log/load.log); then echo "$run" >>/tmp/acknowledged; fi
        sleep 3
    done
}

# Waits until the cluster has acknowledged another run.
wait_for_load() { eventually has_more_runs "$(wc -l </tmp/acknowledged)"; }
has_more_runs() { (($(wc -l </tmp/acknowledged) > $1)); }

lose_a_volume() {
    local id
    id=$(berth operator members -o json | jq -er --arg name "$(server_name 0)" '.members[] | select(.address | startswith($name)).id')

    # This is the server that founded the cluster, and that must not found another.
    erase_server 0
    eventually berth operator remove "$id"
    wait_until_healthy
    berth operator members -o json | jq -e --arg id "$id" 'all(.members[]; (.id | tostring) != $id)'
}

replace_a_busy_agent() {
    local run node
    run=$(berth job run - <tests/deploy/stopped.yaml)
    eventually has_log_line "$run" 'running on '
    node=$(has_log_line "$run" 'running on ' | awk '{ print $NF }')

    replace_agent "$node"
    berth run wait "$run" --timeout 5m
}

# Follows a guide's steps for a cluster that has only its first server left.
recover_from_one_server() {
    step "recovery from one server"
    follow "$1" "Recover or restore"
    eventually berth operator resume --yes
    wait_until_healthy
    berth job run hello --wait --timeout 5m
}

test_under_faults() {
    step "every kind of task runs"
    wait_until_healthy
    berth job run - --wait --timeout 5m <tests/deploy/kinds.yaml

    : >/tmp/acknowledged
    submit_runs &
    local load=$! fault
    for fault in "kill_servers 1" "kill_servers 0 1 2" lose_a_volume replace_a_busy_agent restart_servers; do
        step "$fault"
        wait_for_load
        $fault
        wait_until_healthy
    done
    wait_for_load
    touch /tmp/enough
    wait $load

    step "all $(wc -l </tmp/acknowledged) acknowledged runs succeed"
    client xargs -n 1 berth run wait --timeout 5m </tmp/acknowledged
}
