//! Counts the crashes of service tasks, and decides when to stop restarting them (`docs/design/services.md#restarts`).
//!
//! A service restarts at two levels. Its node restarts a crashed process in place, within the same attempt,
//! and reports cumulative counts. The servers end an attempt that should move to another node or give up, and
//! schedule a new attempt after a backoff. A task's count of consecutive crashes is the sum of both levels:
//! one failed attempt, followed by two crashes within the live attempt, makes three.
//!
//! A replica of a `kind: Service` (an instance) restarts forever. A run-scoped service, which supports the
//! tasks of one run, fails after `CRASH_LOOP` consecutive crashes.

use berth_types::id::{AttemptHandle, NodeHandle, TaskHandle};
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::job_spec::Restart;
use berth_types::model::{AttemptState, Crashes, Step, TaskCrashes, TaskState};
use berth_types::reason::EndReason;

use super::kv::commands::end_sessions_of;
use super::placement::{has_room, is_eligible_node};
use super::{CRASH_LOOP, CRASHES_PER_NODE, is_run_scoped, tables};
use crate::store::Change;
use crate::{State, runs};

impl State {
    /// Returns how many processes of a service task have crashed or failed to start in a row.
    pub fn crashes(&self, handle: TaskHandle) -> u32 {
        let is_live = self.tables.tasks().get(handle).is_some_and(|task| task.state == TaskState::Live);
        crashes_with_latest_attempt(self, handle).saturating_sub(is_live.into())
    }

    /// Returns how often a service task has started again, on the same node or on another.
    pub fn restarts(&self, handle: TaskHandle) -> u32 {
        let attempts = self.tables.tasks().get(handle).map_or(0, |task| task.attempts);
        let in_place = self.tables.task_crashes().get(&handle).map_or(0, |record| record.restarts);
        attempts.saturating_sub(1).saturating_add(in_place)
    }

    /// Returns how many processes of a live attempt are known to have exited.
    pub fn exits(&self, attempt: AttemptHandle) -> u32 {
        self.tables.health().get(&attempt).map_or(0, |health| health.status.exits())
    }

    /// Returns the latest crash of a service task, if it happened in this attempt.
    pub fn last_crash(&self, attempt: AttemptHandle) -> Option<&EndReason> {
        let record = self.tables.task_crashes().get(&self.tables.attempts().get(attempt)?.task)?;
        (record.last_attempt == attempt).then_some(&record.last_reason)
    }
}

/// Returns a task's consecutive crashes, on the assumption that its latest attempt has failed too.
fn crashes_with_latest_attempt(state: &State, handle: TaskHandle) -> u32 {
    let attempts = state.tables.tasks().get(handle).map_or(0, |task| task.attempts - task.uncounted);
    let in_place = state.tables.task_crashes().get(&handle).map_or(0, |record| record.consecutive);
    attempts.saturating_add(in_place)
}

/// Adds the difference between two reports to the task's counts, and ends the sessions of the processes that have exited.
pub(super) fn record_crashes(
    cx: &mut Change<'_>,
    attempt: AttemptHandle,
    before: Option<Crashes>,
    reported: Crashes,
) {
    let task = cx.state.attempt(attempt).task;
    let new_crashes = reported.total.saturating_sub(before.map_or(0, |before| before.total));
    if new_crashes > 0 && !is_injected(Bug::InheritedSessions) {
        end_sessions_of(cx, attempt);
    }

    // The node resets its consecutive count once a process has stayed ready, even while it is disconnected.
    // If the count is lower than the new crashes imply, such a recovery has happened, so reset the task's
    // count too.
    let without_recovery = new_crashes.saturating_add(before.map_or(0, |before| before.consecutive));
    if reported.consecutive < without_recovery {
        forget_crashes(cx, task);
    }

    let earlier = cx.state.tables.task_crashes().get(&task);
    let consecutive = earlier.map_or(0, |record| record.consecutive);
    let restarts = earlier.map_or(0, |record| record.restarts);
    let restarts_elsewhere = restarts.saturating_sub(before.map_or(0, Crashes::restarts));
    let record = TaskCrashes {
        tenant: cx.state.tenant_of_step(cx.state.step_of_attempt(attempt)),
        restarts: restarts_elsewhere.saturating_add(reported.restarts()),
        consecutive: consecutive.saturating_add(new_crashes.min(reported.consecutive)),
        last_attempt: attempt,
        last_reason: reported.last.reason(),
    };
    tables::task_crashes::insert(cx.state, task, record);
}

/// Stops an unready attempt that has crashed, if its node should not go on restarting it.
pub(super) fn limit_restarts(cx: &mut Change<'_>, attempt: AttemptHandle, crashes: Crashes) {
    let task = cx.state.attempt(attempt).task;
    let must_end = if is_run_scoped(cx.state, task) {
        cx.state.crashes(task) >= CRASH_LOOP
    } else {
        crashes.in_backoff && should_move(cx, attempt, crashes)
    };

    if must_end && runs::may_stop(cx, attempt) {
        runs::stop_attempt(cx, attempt, crashes.last.reason());
    }
}

/// Returns true if a crashed instance's node is out of service or may be the cause, and another one has room.
fn should_move(cx: &mut Change<'_>, attempt: AttemptHandle, crashes: Crashes) -> bool {
    let own = cx.state.attempt(attempt).node;

    // Each node gets as many tries as all earlier ones together, so an instance that crashes everywhere rarely moves.
    let elsewhere = cx.state.crashes(cx.state.attempt(attempt).task).saturating_sub(crashes.consecutive);
    let is_suspect = crashes.consecutive >= CRASHES_PER_NODE.max(elsewhere);
    if !is_suspect && cx.state.node(own).unschedulable_reason().is_none() {
        return false;
    }

    cx.spend_on_reads(cx.state.tables.nodes().len());
    let state = &*cx.state;
    let step = state.step_of_attempt(attempt);
    let is_tied = state.is_per_node(attempt) || !state.task_spec(step).volumes.is_empty();
    !is_tied && state.tables.nodes().iter().any(|(node, _)| node != own && can_move_to(state, step, node))
}

fn can_move_to(state: &State, step: &Step, handle: NodeHandle) -> bool {
    let node = state.node(handle);
    node.unschedulable_reason().is_none()
        && is_eligible_node(state, state.run(step.run).job, handle)
        && has_room(state, step, handle)
        && !state.violates_distinct(step, handle)
}

/// Subtracts one crash if an ending attempt was stopped because of its last crash. That crash would otherwise
/// be counted twice: as reported by the node, and as a failed attempt.
pub(super) fn discount_final_crash(cx: &mut Change<'_>, handle: AttemptHandle) {
    let attempt = cx.state.attempt(handle);
    let task = attempt.task;
    if let AttemptState::Stopping(reason) = &attempt.state
        && cx.state.last_crash(handle) == Some(reason)
    {
        tables::task_crashes::update(cx.state, &task, |record| {
            record.consecutive = record.consecutive.saturating_sub(1);
        });
    }
}

/// Resets the consecutive crashes of a task with a live attempt.
pub(super) fn forget_crashes(cx: &mut Change<'_>, task: TaskHandle) {
    runs::forget_crashes(cx, task);
    tables::task_crashes::update(cx.state, &task, |record| record.consecutive = 0);
}

pub(crate) fn delete_crashes(cx: &mut Change<'_>, task: TaskHandle) {
    tables::task_crashes::remove(cx.state, &task);
}

/// Returns the next state of a service task whose attempt has ended, for example because it was fenced or could not start.
/// Only a run-scoped service ever gives up.
pub(crate) fn reschedule_service(
    cx: &Change<'_>,
    task: TaskHandle,
    policy: Restart,
    reason: EndReason,
) -> TaskState {
    let crashes = crashes_with_latest_attempt(cx.state, task);
    if crashes < CRASH_LOOP || !is_run_scoped(cx.state, task) {
        TaskState::Backoff { until: cx.now + policy.backoff(crashes) }
    } else if reason.is_success() {
        TaskState::Ended(EndReason::Failed("the service keeps exiting with code 0".into()))
    } else {
        TaskState::Ended(reason)
    }
}
