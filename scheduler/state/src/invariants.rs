//! Invariants for every state and every state transition. The property tests and the simulation check them.
//! Each function is named after its invariant.

use crate::apply::erasure::deleted_tenants_are_erased;
use crate::cluster::{check_cluster, epochs_and_reports_are_monotonic};
use crate::notifications::outbox_is_bounded;
use crate::runs::{check_run_transition, check_runs, cursors_are_monotonic, transitions_are_legal};
use crate::services::check_services;
use crate::store::{Check, ensure};
use crate::{State, lineage, runs, services};

pub use crate::store::Violation;

/// Checks the invariants of a single state.
pub fn check(state: &State) -> Check {
    index_matches_tables(state)?;
    check_cluster(state)?;
    check_runs(state)?;
    runs::check_ledgers(state)?;
    outbox_is_bounded(state)?;
    lineage::data_waits_have_blockers(state)?;
    check_services(state)?;
    deleted_tenants_are_erased(state)?;
    hash_matches_records(state)
}

/// Checks the invariants of a state transition.
pub fn check_transition(before: &State, after: &State) -> Check {
    time_is_monotonic(before, after)?;

    // A clock reset moves cursors back and changes the timestamps of finished records.
    if after.time() < before.time() {
        return Ok(());
    }

    // Skip the limit check while a restored cluster is adopting the attempts found on its nodes. Those
    // attempts are already running, even if they exceed the limits in the backup.
    if !before.restore().is_some_and(|restore| restore.is_adopting()) {
        check_run_transition(before, after)?;
        services::disruptions_stay_within_budget(before, after)?;
    }

    epochs_and_reports_are_monotonic(before, after)?;
    cursors_are_monotonic(before, after)?;
    runs::due_dates_keep_their_identity(before, after)?;
    transitions_are_legal(before, after)
}

fn index_matches_tables(state: &State) -> Check {
    let rebuilt = State::from_tables(state.tables.clone());
    ensure("the index matches the tables", rebuilt.index == state.index, || {
        let actual = format!("{:#?}", state.index);
        let expected = format!("{:#?}", rebuilt.index);
        let differs = actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected);
        format!("(actual, expected): {differs:?}")
    })
}

fn hash_matches_records(state: &State) -> Check {
    let sum = state.tables.recompute_hash();
    ensure("the state hash is the sum of the record hashes", sum == state.hash(), || {
        format!("computed {sum:032x}, stored {:032x}", state.hash())
    })
}

fn time_is_monotonic(before: &State, after: &State) -> Check {
    let stamp = |state: &State| state.entry_time(state.time());
    ensure("only a reset moves time back", stamp(before) <= stamp(after), || {
        format!("{:?} {:?}", before.time(), after.time())
    })
}
