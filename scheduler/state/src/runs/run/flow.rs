//! Conditions, and arrays whose tasks become ready one by one (`docs/design/jobs.md`).
//!
//! A step is one entry of a job's `tasks` within a run, and an item is one index of a step that is an array.
//! Normally all items become ready when the step opens. They are decided separately if the step follows
//! another array item by item, has `fail_fast`, or has an `if` that reads the item. Each then goes through
//! these states:
//!
//! ```text
//!   Blocked(Upstream) ── trigger rule met ──> Blocked(Condition) ── `if` is true ──> Ready
//!          └── skipped or failed                     └── skipped or failed
//! ```
//!
//! To "release" an item is to check whether it can leave `Blocked(Upstream)`, which is harmless if it cannot.
//! Changes push the affected indexes onto `cx.to_release`, and `release_items` handles them later, so a long
//! chain of steps does not recurse. The leader evaluates each `if`, and `resolve_conditions` applies its
//! verdicts.
//!
//! Work beyond the budget of a Raft log entry continues in a later one. The exception is `cx.is_adopting`,
//! the replay of attempts after a restore from a backup, where each attempt relies on the effects of the
//! earlier ones.

use std::ops::Range;

use berth_types::command::reply::Reply;
use berth_types::command::{ConditionResult, Verdict};
use berth_types::id::{StepHandle, TaskHandle};
use berth_types::job_spec::Boundary;
use berth_types::model::{BlockedOn, Step, StepState, Task, TaskState, Timer, WorkItem};
use berth_types::reason::{EndReason, REASON_TEXT_MAX, SkipReason};

use super::step::{close_if_done, end_waiting_step, open_step};
use super::stop::stop_reason;
use super::sweep_step;
use crate::runs::conditions::Pending;
use crate::runs::groups::{exceeds_failure_limit, group_result, has_failed_fast, is_halted, limiting_exit};
use crate::runs::history::TASK_BYTES;
use crate::runs::results::decide_item;
use crate::runs::retry::{ready_failed_tasks, requeuing_step};
use crate::runs::tables;
use crate::runs::task::{create_task, end_task, set_task_state};
use crate::store;
use crate::store::{Change, SharedResource};

/// The cost of looking up an item in one step.
const READS_PER_ITEM_RESULT: usize = 4;

/// Applies the leader's results, ignoring outdated ones. Those beyond the budget stay pending.
pub(crate) fn resolve_conditions(cx: &mut Change<'_>, results: Vec<ConditionResult>) -> Reply {
    for ConditionResult { step: handle, index, retries, verdict } in results {
        if !cx.try_spend() {
            break;
        }

        let Some(step) = cx.state.tables.steps().get(handle) else { continue };
        if !cx.state.index.conditions().contains(&Pending::new(&cx.state.tables, handle, index))
            || cx.state.run(step.run).times_retried() != retries
        {
            continue;
        }

        let end = stop_reason(cx, step).or(match verdict {
            Verdict::True => None,
            Verdict::False => Some(EndReason::Skipped(SkipReason::Condition)),
            Verdict::Error(message) => {
                Some(EndReason::StartFailed(message.into()).truncate_text(REASON_TEXT_MAX))
            }
        });
        match (index, end) {
            (Some(index), None) => set_task_state(cx, step.task(index), state_on_start(cx, step, index)),
            (Some(index), Some(reason)) => end_task(cx, step.task(index), reason),
            (None, None) => open_step(cx, handle),
            (None, Some(reason)) => end_waiting_step(cx, handle, reason),
        }
    }
    Reply::Done
}

/// Sets whether a whole step waits for the leader to evaluate its condition.
pub(in crate::runs) fn set_awaits_condition(cx: &mut Change<'_>, handle: StepHandle, awaits: bool) {
    if cx.state.step(handle).awaits_condition != awaits {
        tables::steps::update(cx.state, handle, |step| step.awaits_condition = awaits);
    }
}

/// Returns the steps that follow a step item by item, and charges for visiting them.
pub(in crate::runs) fn item_dependents_of(cx: &mut Change<'_>, handle: StepHandle) -> Vec<StepHandle> {
    let step = cx.state.step(handle);
    let run = cx.state.run(step.run);
    let positions = cx.state.spec_record(run.spec).item_dependents(step.position);
    let dependents: Vec<StepHandle> = positions.map(|position| run.step(position)).collect();
    cx.spend_on_reads(dependents.len());
    dependents
}

/// Queues the tasks that wait for one finished task, so that they are reconsidered at the end of the command.
pub(super) fn release_next_items(cx: &mut Change<'_>, handle: StepHandle, index: u32) {
    for dependent in item_dependents_of(cx, handle) {
        // A task without a record is considered when it gets one.
        if index < cx.state.step(dependent).opened {
            cx.spend_saturating(1);
            cx.to_release.push((dependent, index..index + 1));
        }
    }
}

/// Queues the items that `max_parallel` now admits or `fail_fast` now stops, after an item has finished in an array or
/// in the exit of a group.
pub(super) fn apply_item_limits(cx: &mut Change<'_>, handle: StepHandle, reason: &EndReason) {
    let step = cx.state.step(handle);
    let spec = cx.state.task_spec(step);
    let limit = if spec.is_exit() { spec.placement.max_parallel } else { None };
    if (limit.is_none() && !spec.flow.fail_fast) || !cx.state.may_run(step) {
        return;
    }

    // Only the failure that crosses the limit stops the other items, so compare with the count before this
    // one. Items that never ran because of an upstream failure (`not_run`) are not counted.
    let failed_before = step.failed.saturating_sub(step.not_run + 1);
    let is_own_failure = reason.is_failure() && *reason != EndReason::UpstreamFailed;
    let triggers_fail_fast = is_own_failure
        && has_failed_fast(cx.state, step)
        && !exceeds_failure_limit(cx.state, step, failed_before);

    if triggers_fail_fast {
        release_all_items(cx, handle);
        release_members(cx, handle, None);
    } else if let Some(limit) = limit
        && let Some(index) = cx.state.last_admitted_item(step)
    {
        cx.spend_on_reads(limit as usize);
        release_members(cx, handle, Some(index));
    }
}

/// Queues one item, or all of them, for reconsideration in each task of the group that ends with `exit`.
pub(super) fn release_members(cx: &mut Change<'_>, exit: StepHandle, index: Option<u32>) {
    let exit = cx.state.step(exit);
    let run = cx.state.run(exit.run);
    let open = cx.state.members_of(exit).filter(|step| step.state == StepState::Open);
    let ranges = Vec::from_iter(
        open.map(|step| (run.step(step.position), index.map_or(0..step.size, |at| at..at + 1))),
    );

    cx.spend_on_reads(ranges.len());
    cx.to_release.extend(ranges);
}

/// Ends a task that is ready if `fail_fast` has stopped its item. Returns true if it did.
pub(in crate::runs) fn halt_ready_task(cx: &mut Change<'_>, handle: StepHandle, task: TaskHandle) -> bool {
    let step = cx.state.step(handle);
    if !cx.state.task_spec(step).is_per_item() || cx.state.cancels_remote_jobs(step) {
        return false;
    }

    let Some(record) = cx.state.tables.tasks().get(task) else { return false };
    if record.state != TaskState::Ready || !is_halted(cx.state, step, record.index) {
        return false;
    }

    end_task(cx, task, EndReason::UpstreamFailed);
    true
}

/// Returns the next state of a task whose trigger rule and condition hold.
fn state_on_start(cx: &Change<'_>, step: &Step, index: u32) -> TaskState {
    match cx.state.task_spec(step).boundary() {
        Some(Boundary::Entry) => TaskState::Ended(EndReason::Succeeded),
        Some(Boundary::Exit) => TaskState::Ended(group_result(cx.state, step, Some(index))),
        None if is_halted(cx.state, step, index) => TaskState::Ended(EndReason::UpstreamFailed),
        None => TaskState::Ready,
    }
}

/// Queues all blocked tasks of a step, so that they are reconsidered at the end of the command.
pub(in crate::runs) fn release_all_items(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    if step.state == StepState::Open && cx.state.task_spec(step).is_per_item() {
        cx.to_release.push((handle, 0..step.size));
    }
}

/// Applies the trigger rule to the blocked tasks with these indexes, and creates their records if necessary. A work
/// item continues beyond the budget.
pub(crate) fn release_items(cx: &mut Change<'_>, handle: StepHandle, indexes: Range<u32>) {
    let Some(step) = cx.state.tables.steps().get(handle) else { return };

    let mut reads = 0;
    let may_release = step.blocked > 0 && cx.state.may_run(step) && cx.has_budget();
    if may_release
        && !cx.is_adopting
        && let Some(other) = requeuing_step(cx, step, &mut reads)
    {
        // A retry is still requeuing the tasks of `other`, so results that these items depend on may yet be
        // discarded. Try again later, and advance that retry meanwhile. Its own timer may be ordered after
        // this step's, and would then never get any budget.
        if cx.state.may_run(cx.state.step(other)) {
            ready_failed_tasks(cx, other);
        }
        cx.arm(cx.now, Timer::RetryStep(handle));
    } else {
        release_range(cx, handle, indexes);
    }

    // Charge afterwards, so that a large run cannot use up the budget without making progress.
    cx.spend_on_reads(reads);
}

fn release_range(cx: &mut Change<'_>, handle: StepHandle, indexes: Range<u32>) {
    let Some(step) = cx.state.tables.steps().get(handle) else { return };

    // Finding the last item that the group's `max_parallel` admits takes a scan. Skip it if the budget is
    // exhausted, because the loop then releases nothing. A group's own entry and exit steps are not limited.
    let is_limited = cx.state.task_spec(step).boundary().is_none() && (cx.has_budget() || cx.is_adopting);
    let last_admitted = if is_limited { cx.state.last_admitted_item(step) } else { None };
    let may_halt = has_failed_fast(cx.state, limiting_exit(cx.state, step).unwrap_or(step));
    let scanned = if is_limited { cx.state.group_limit(step).unwrap_or(0) } else { 0 };

    for index in indexes.clone() {
        let Some(step) = cx.state.tables.steps().get(handle) else { return };
        let has_waiting_items = step.blocked > 0 || (may_halt && step.ready() > 0);
        if !has_waiting_items || !may_release_index(cx, step, index) {
            break;
        }

        let rest = WorkItem::Release { step: handle, from: index, until: indexes.end };
        if !cx.has_budget() && !cx.is_adopting {
            return cx.enqueue_work(rest);
        }

        // Records are created in index order, and `opened` is the first index without one. If the tenant has
        // no memory for the record, the rest of the step fails.
        if index == step.opened {
            let tenant = cx.state.tenant_of_step(step);
            if let Err(error) = store::check_share(cx.state, tenant, SharedResource::Memory, TASK_BYTES) {
                if !sweep_step(cx, handle, &EndReason::StartFailed(error.to_string().into())) {
                    cx.enqueue_work(rest);
                }
                return;
            }
            cx.spend_saturating(1);
            create_task(cx, Task::new(handle, index, TaskState::Blocked(BlockedOn::Upstream)));
        }

        let is_admitted = last_admitted.is_none_or(|last| index <= last);
        release_item(cx, handle, index, is_admitted);
    }

    cx.spend_on_reads(scanned as usize);
    if cx.state.tables.steps().get(handle).is_some() {
        close_if_done(cx, handle);
    }
}

fn may_release_index(cx: &Change<'_>, step: &Step, index: u32) -> bool {
    // The index may date from before a retry.
    if index > step.opened || index >= step.size {
        return false;
    }

    // The tasks of a step that must stop are left to `sweep_run`.
    cx.state.may_run(step) && stop_reason(cx, step).is_none()
}

/// `is_admitted` is false while the `max_parallel` of a group holds the item back.
fn release_item(cx: &mut Change<'_>, handle: StepHandle, index: u32, is_admitted: bool) {
    cx.spend_on_reads(READS_PER_ITEM_RESULT * (1 + cx.state.task_spec(cx.state.step(handle)).after.len()));
    let task = cx.state.step(handle).task(index);
    if halt_ready_task(cx, handle, task) {
        return cx.spend_saturating(1);
    }

    let step = cx.state.step(handle);
    let Some(record) = cx.state.tables.tasks().get(task) else { return };
    if record.state != TaskState::Blocked(BlockedOn::Upstream) {
        return;
    }

    let Some(decision) = decide_item(cx.state, step, index) else { return };
    let next = match decision.end_reason() {
        Some(reason) => TaskState::Ended(reason),
        None if is_halted(cx.state, step, index) => TaskState::Ended(EndReason::UpstreamFailed),
        None if !is_admitted => return,
        None if cx.state.task_spec(step).flow.condition.is_some() => TaskState::Blocked(BlockedOn::Condition),
        None => state_on_start(cx, step, index),
    };

    cx.spend_saturating(1);
    set_task_state(cx, task, next);
}
