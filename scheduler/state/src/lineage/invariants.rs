//! Invariants for data lineage: the time windows of datasets, and repairs.

use berth_types::model::{RebuildState, Timer};

use super::rebuilds_in;
use crate::State;
use crate::store::{Check, ensure};

pub(crate) fn data_waits_have_blockers(state: &State) -> Check {
    const RULE: &str = "work that waits for data is either blocked or has a timer set";

    // A pending work item may be about to release any of the waits below.
    if !state.tables.work_items().is_empty() {
        let armed = state.tables.timers().iter().any(|((_, timer), ())| *timer == Timer::WorkItems);
        return ensure(RULE, armed, || "pending work items have no timer".into());
    }

    for (id, _) in state.tables.batches().iter().filter(|(_, batch)| batch.ended.is_none()) {
        for window in rebuilds_in(state, *id, RebuildState::Waiting) {
            ensure(RULE, state.blocker_of_new_run(window).is_some(), || {
                format!("{window:?} in repair {id}")
            })?;
        }
    }

    for ((_, job), event_queue) in state.tables.event_queues().iter() {
        let is_armed = event_queue
            .due
            .is_some_and(|due| state.tables.timers().get(&(due, Timer::EventQueue(*job))).is_some());
        let is_explained =
            event_queue.waiting().is_empty() || is_armed || state.event_queue_blocker(*job).is_some();
        ensure(RULE, is_explained, || format!("{event_queue:?} of {job:?}"))?;
    }
    Ok(())
}
