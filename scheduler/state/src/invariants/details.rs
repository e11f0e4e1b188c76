//! What runs need is reckoned from counts in their steps. These must be the numbers of records.

use berth_types::model::Step;

use super::{Check, holds};
use crate::{Details, State};

pub(super) fn the_details_of_runs_are_counted(state: &State) -> Check {
    // The records of a run that collapses are removed one by one.
    if !state.index.collapsing_runs.is_empty() {
        return Ok(());
    }
    let tables = &state.tables;
    let counted: u64 = tables.runs.iter().map(|(_, run)| Details::of(tables, run).records).sum();
    let records = (tables.steps.len() + tables.tasks.len() + tables.attempts.len()) as u64;
    holds("the details of runs are counted", counted == records, || format!("{counted}, and not {records}"))?;
    let small: u64 = tables.steps.iter().map(|(_, step)| u64::from(step.done)).sum();
    let records = tables.done_tasks.len() as u64;
    holds("the small records are counted", small == records, || format!("{small}, and not {records}"))
}

/// Counts the tasks of a step of which a small record is left, without those from before it was retried.
pub(super) fn small_records(state: &State, step: &Step) -> u32 {
    (0..step.opened).map(|index| u32::from(state.tables.done_tasks.get(step.task(index)).is_some())).sum()
}
