//! Checks the per-step counters that are used to estimate the memory use of finished runs. They must match
//! the actual record counts.

use berth_types::model::Step;

use crate::State;
use crate::runs::history::Details;
use crate::store::{Check, ensure};

pub(super) fn detail_counters_match(state: &State) -> Check {
    // Skip the check while any run is being compacted, because its records are deleted incrementally.
    if !state.index.compacting_runs().is_empty() {
        return Ok(());
    }

    let tables = &state.tables;
    let counted: u64 = tables.runs().iter().map(|(_, run)| Details::of(tables, run).records).sum();

    // Control tasks count all of their attempts, but keep only the latest.
    let control_steps = tables.steps().iter().filter(|(_, step)| state.task_spec(step).control().is_some());
    let control_attempts: u64 = control_steps.map(|(_, step)| u64::from(step.attempts)).sum();
    let records =
        (tables.steps().len() + tables.tasks().len() + tables.attempts().len()) as u64 + control_attempts;
    ensure("run detail counters match the tables", counted == records, || {
        format!("counted {counted}, found {records}")
    })?;

    let compacted: u64 = tables.steps().iter().map(|(_, step)| u64::from(step.done)).sum();
    let records = tables.done_tasks().len() as u64;
    ensure("compact task counters match the tables", compacted == records, || {
        format!("counted {compacted}, found {records}")
    })
}

/// Counts a step's compacted tasks, excluding those from before a retry.
pub(super) fn compacted_tasks(state: &State, step: &Step) -> u32 {
    (0..step.opened).map(|index| u32::from(state.tables.done_tasks().get(step.task(index)).is_some())).sum()
}
