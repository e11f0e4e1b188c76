//! Invariants of control tasks.

use berth_types::model::{RunState, TaskState, Timer, WorkItem};

use crate::State;
use crate::runs::index;
use crate::store::{Check, ensure};

pub(super) fn control_tasks_can_progress(state: &State) -> Check {
    for (handle, task) in state.tables.tasks().iter().filter(|(_, task)| task.attempts > 0) {
        let is_control = state.task_spec(state.step(task.step)).control().is_some();
        let has_record = state.control_attempt(handle).is_some();
        let is_consistent = is_control == has_record && is_control == task.latest_attempt().is_none();
        ensure("exactly the control tasks have control attempts", is_consistent, || {
            format!("{handle:?} {task:?}")
        })?;
    }

    for (&handle, attempt) in state.tables.control_attempts().iter() {
        let task = state.tables.tasks().get(handle);
        let details = || format!("{handle:?} {attempt:?}");
        let is_live = attempt.ended.is_none();
        ensure(
            "a control attempt is live if and only if its task is",
            task.is_some_and(|task| (task.state == TaskState::Live) == is_live),
            details,
        )?;

        if let Some(at) = attempt.expires
            && attempt.stop().is_none()
        {
            let is_armed = state.tables.timers().get(&(at, Timer::ControlTimeout(handle))).is_some();
            ensure("a live control task has its timeout armed", is_armed == is_live, details)?;
        }

        if !is_live {
            continue;
        }

        let Some(child) = attempt.child() else { continue };
        let is_in_sync = match state.run_with_id(child).map(|run| &state.run(run).state) {
            Some(RunState::Waiting(_) | RunState::Active) => attempt.stop().is_none(),
            Some(RunState::Cancelling { .. }) => true,
            Some(RunState::Ended { .. }) | None => false,
        };
        let tenant = index::tenant_of(&state.tables, handle);
        let will_sync = state.tables.work_items().get(&(tenant, WorkItem::SyncChild(handle))).is_some();
        ensure("a `job` task and its child run end together", is_in_sync || will_sync, details)?;
    }
    Ok(())
}
