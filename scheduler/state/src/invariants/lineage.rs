//! Rules for windows and repairs.

use berth_types::model::{RebuildState, RunState, RunWait, Timer};

use super::{Check, holds};
use crate::State;

pub(super) fn nothing_waits_for_data_without_a_reason(state: &State) -> Check {
    const RULE: &str = "nothing waits for data without a reason";
    if !state.tables.chores.is_empty() {
        let armed = state.tables.timers.iter().any(|((_, timer), ())| *timer == Timer::Chores);
        return holds(RULE, armed, || "the chores have no timer".into());
    }
    for (_, handle) in &state.index.links.runs {
        let run = state.run(*handle);
        let waits = run.state == RunState::Waiting(RunWait::Inputs);
        holds(RULE, !waits || state.blocker_of_run(run).is_some(), || format!("{run:?}"))?;
    }
    for (id, _) in state.tables.repairs.iter().filter(|(_, repair)| repair.ended.is_none()) {
        for window in state.rebuilds_in(*id, RebuildState::Waiting) {
            holds(RULE, state.blocker_of_new_run(window).is_some(), || format!("{window:?} in repair {id}"))?;
        }
    }
    for ((_, job), inbox) in state.tables.inboxes.iter() {
        let is_armed =
            inbox.due.is_some_and(|due| state.tables.timers.get(&(due, Timer::Inbox(*job))).is_some());
        let waits_well = inbox.waiting().is_empty() || is_armed || state.hold_of_inbox(*job).is_some();
        holds(RULE, waits_well, || format!("{inbox:?} of {job:?}"))?;
    }
    Ok(())
}
