#!/usr/bin/env bash
# Records the logs of a release: what its tests and one real server apply, with the state hash after every entry.
#
# Usage: record.sh SOURCE SERVER OUTPUT
#   SOURCE  a throwaway copy of the release's source, which this script patches and builds
#   SERVER  a throwaway copy of the data directory of a server that the release has run
#   OUTPUT  the directory for the packed logs, such as tests/releases/COMMIT/logs
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
server=$(realpath "$2")
output=$(realpath -m "$3")
raw=$(mktemp -d)
trap 'rm -rf "$raw"' EXIT
cd "$1"

# Route `apply` and `skip` through the recorder. The leader's forecasts apply entries that are in no log.
state=scheduler/state/src
if [ ! -e $state/recorder.rs ]; then
    cp "$here/recorder.rs" $state/
    echo 'mod recorder;' >> $state/lib.rs
    sed -i 's/^pub fn apply(/pub(crate) fn unrecorded(/' $state/apply.rs
    sed -i 's/^pub(crate) use crate::apply::apply;/pub(crate) use crate::apply::unrecorded as apply;/' $state/hooks.rs
    sed -i 's/^pub fn skip(/fn unrecorded(/' $state/recovery/poison.rs
    cat >> $state/apply.rs <<'RUST'
pub fn apply(state: &mut State, entry: EntryId, envelope: Envelope) -> Applied {
    crate::recorder::record(b'E', unrecorded, state, entry, envelope)
}
RUST
    cat >> $state/recovery/poison.rs <<'RUST'
pub fn skip(state: &mut State, entry: EntryId, envelope: &Envelope) -> Applied {
    crate::recorder::record(b'K', |state, entry, envelope| unrecorded(state, entry, &envelope), state, entry, envelope.clone())
}
RUST

    # The generated histories play the leader with `simulate`, so they get a recorded copy of it.
    recorded=$(sed -n '/^pub fn simulate(/,/^}/p' $state/recovery/forecast.rs)
    sed 's/fn simulate(/fn recorded(/; s/^    apply(/    crate::apply::apply(/' <<< "$recorded" >> $state/recovery/forecast.rs
    sed -i 's/forecast::simulate;/forecast::recorded as simulate;/' scheduler/planner/tests/histories/cluster.rs

    cat >> tests/simulation/tests/simulation/main.rs <<'RUST'
#[test]
fn real_server() {
    let directory = std::env::var("BERTH_RECORD_SERVER").unwrap();
    let initial = berth_scheduler::raft_log::state_machine::ClusterStateMachine::new();
    berth_raft::node::offline::read(directory.as_ref(), initial).unwrap();
}
RUST

    # The recorder needs more stack than these tests allow.
    sed -i 's/\.stack_size(STACK_BYTES)/.stack_size(STACK_BYTES << 6)/' $state/apply/tests/cascades.rs
fi

# Usage: record NAME TARGET FILTER...
record() {
    local name=$1 target=$2
    shift 2
    mkdir -p "$raw/$name"
    BERTH_RECORD=$raw/$name cargo test $target -- "$@"
}

export PROPTEST_RNG_SEED=1 PROPTEST_CASES=12 BERTH_RECORD_SERVER=$server
record rules "--package berth-state --lib"
record planner "--package berth-planner --lib" scaling:: preempt
BERTH_TEST_SEEDS=4 BERTH_TEST_DAYS=60 record histories "--workspace --test histories" every_date_runs_or_is_reported
record simulation "--workspace --test simulation" every_command_is_reached
record server "--workspace --test simulation" real_server

python3 "$here/pack.py" "$raw" "$output"
