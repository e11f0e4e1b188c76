//! The step lifecycle. A step opens when the results of its upstream steps satisfy its trigger rule, and its
//! own result is propagated to its downstream steps.
//!
//! A step is one entry of a job's `tasks` within a run. It goes from `Waiting` to `Open`, where it gets one
//! task for each array index, and ends when all of them have. It can also end without opening, for example if
//! its trigger rule (such as `all_success`) is not met. The entry and exit of a group are steps that execute
//! nothing.
//!
//! One step's end can end thousands downstream, so propagation does not recurse. `close_step` decrements each
//! dependent's `waits_for` and pushes the candidates onto `cx.to_open`. `open_steps` works through that
//! stack, and queues what exceeds the Raft log entry's work budget for a later entry.

use crate::runs::per_node::{choose_nodes, watch_nodes};
use crate::runs::values::check_variables;
use berth_types::command::event::StateEvent;
use berth_types::id::{StepHandle, TaskHandle};
use berth_types::job_spec::{Count, TaskRole, TriggerDecision};
use berth_types::model::{RunState, Step, StepState, StepTimes, WorkItem};
use berth_types::reason::{EndReason, SkipReason};

use super::end_run;
use super::flow::{
    apply_item_limits, item_dependents_of, release_all_items, release_items, release_members,
    release_next_items, set_awaits_condition,
};
use super::params::{check_inherited_params, param_reads, size_from_param};
use super::stop::{arm_cleanup_timeout, stop_reason};
use crate::runs::affinity::pin_check;
use crate::runs::groups::group_result;
use crate::runs::outputs::StepOutput;
use crate::runs::results::{
    decide, has_upstream_items, is_failure_allowed, item_upstream_steps, results_for,
};
use crate::runs::retry::setup::{continue_setup, is_repeated_setup};
use crate::runs::task::gang::arm_gang_timeout;
use crate::runs::task::placement::check_step_size;
use crate::runs::{assignment, remote_job, tables};
use crate::store::Change;
use crate::{State, hooks};

/// The cost of opening, updating or finishing a step, in reads.
const STEP_CHANGE_READS: usize = 16;

/// Opens the steps in `to_open`, releases the tasks in `to_release`, and continues with whatever becomes ready
/// as a result. Work items take over beyond the budget.
pub(crate) fn open_steps(cx: &mut Change<'_>) {
    loop {
        if let Some(step) = cx.to_open.pop() {
            // After a restore, attempts are replayed in order, and each needs the steps that the earlier ones
            // have opened. That cannot be put off to a later entry.
            if cx.has_budget() || cx.is_adopting {
                open_if_ready(cx, step);
            } else {
                cx.enqueue_work(WorkItem::Open(step));
            }
        } else if let Some((step, indexes)) = cx.to_release.pop() {
            release_items(cx, step, indexes);
        } else {
            return;
        }
    }
}

/// Opens a step that was ready in an earlier log entry. Its run may have been retried or compacted since.
pub(crate) fn open_queued_step(cx: &mut Change<'_>, handle: StepHandle) {
    if cx.state.tables.steps().get(handle).is_some() {
        open_if_ready(cx, handle);
    }
}

/// Opens or ends a waiting step, if its trigger rule has been decided. Every step that starts passes through here.
fn open_if_ready(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    if step.state != StepState::Waiting {
        return;
    }

    if !cx.state.may_run(step) {
        // `sweep_run` ends the steps of a cancelled run, except for an exit whose members were still stopping.
        let is_left_by_sweep = cx.state.task_spec(step).is_exit() && step.waits_for == 0;
        if is_left_by_sweep && let Some(reason) = stop_reason(cx, step) {
            fail_waiting_step(cx, handle, reason);
        }
        return;
    }

    cx.spend_on_reads(cx.state.task_spec(step).after.len());
    let step = cx.state.step(handle);
    let Some(decision) = decide(cx.state, step) else { return };
    if let Some(reason) = decision.end_reason() {
        return end_waiting_step(cx, handle, reason);
    }

    // The rule can be met while a step whose outputs this one reads is unfinished. `open_output_readers`
    // tries again when that step finishes.
    if cx.state.unfinished_sources(step).next().is_some() {
        return;
    }

    let spec = cx.state.task_spec(step);
    if spec.flow.condition.is_some() && !spec.is_per_item() {
        set_awaits_condition(cx, handle, true);
    } else {
        open_step(cx, handle);
    }
}

/// Determines a step's array size and makes its tasks available for placement.
pub(crate) fn open_step(cx: &mut Change<'_>, handle: StepHandle) {
    if let Some(reason) = stop_reason(cx, cx.state.step(handle)) {
        return fail_waiting_step(cx, handle, reason);
    }
    arm_cleanup_timeout(cx, handle);

    let step = cx.state.step(handle);
    if cx.state.task_spec(step).is_exit() && !has_upstream_items(cx.state, step) {
        return end_waiting_step(cx, handle, group_result(cx.state, step, None));
    }

    let is_array = cx.state.task_spec(step).count != Count::Single;
    let size = size_of(cx, handle);
    let step = cx.state.step(handle);
    let size = size.and_then(|size| check_step_size(cx, step, size));
    cx.spend_on_reads(STEP_CHANGE_READS + outputs_counted(cx.state, step) + param_reads(cx.state, step));
    match size {
        Ok(0) if is_array => end_waiting_step(cx, handle, EndReason::Skipped(SkipReason::NoItems)),
        Ok(size) => open_with_size(cx, handle, size),
        Err(reason) => fail_waiting_step(cx, handle, reason),
    }
}

/// Opens a step with `size` tasks. This only reserves their handles, and their records are created later.
pub(crate) fn open_with_size(cx: &mut Change<'_>, handle: StepHandle, size: u32) {
    set_awaits_condition(cx, handle, false);

    let spec = cx.state.task_spec(cx.state.step(handle));
    let is_per_item = spec.is_per_item();
    // An entry that treats all items alike needs no tasks, and succeeds at once.
    let size = if spec.is_entry() && !is_per_item { 0 } else { size };

    let first_task = TaskHandle(cx.state.tables.header.next.task);
    cx.state.tables.header.next.task += u64::from(size);
    tables::steps::update(cx.state, handle, |step| {
        assert_eq!(step.state, StepState::Waiting, "a step opens once");
        step.state = StepState::Open;
        step.times = StepTimes::ready_at(cx.now);
        step.size = size;
        step.blocked = if is_per_item { size } else { 0 };
        step.first_task = first_task;
    });
    pin_check(cx, handle);
    watch_nodes(cx, handle);

    cx.state.index.requeue(&cx.state.tables, handle);
    arm_gang_timeout(cx, handle);
    hooks::watch_service(cx, handle);
    cx.emit(StateEvent::StepOpened(handle));

    release_all_items(cx, handle);
    let dependents = item_dependents_of(cx, handle);
    cx.to_open.extend(dependents);
    close_if_done(cx, handle);
}

/// Returns the number of tasks that a step gets, or the reason why it fails instead. A wait task with nothing
/// to wait for gets none, so that it succeeds without running.
fn size_of(cx: &mut Change<'_>, handle: StepHandle) -> Result<u32, EndReason> {
    let step = cx.state.step(handle);
    check_inherited_params(cx.state, step)?;
    check_variables(cx.state, step)?;
    if !cx.state.is_at_level_1()
        && let Some(unexpanded) = cx.state.task_spec(step).unexpanded_constraint()
    {
        return Err(assignment::Error::Unexpanded(unexpanded).end_reason());
    }

    match &cx.state.task_spec(step).count {
        Count::Single if hooks::is_wait_satisfied(cx, step) => Ok(0),
        Count::Single => Ok(1),
        Count::Fixed(count) => Ok(*count),
        Count::PerNode => choose_nodes(cx, handle),
        Count::Param(name) => size_from_param(cx.state, step, name),
        Count::Each(values) => Ok(u32::try_from(values.len()).unwrap_or(u32::MAX)),
        Count::LengthOf { task, key } => {
            let source = cx.state.step(cx.state.run(step.run).step(*task));
            let values = StepOutput::new(cx.state, source, key).array_size();
            let values = values.map_err(|error| assignment::Error::from(error).end_reason())?;

            let limit = cx.state.limits.array;
            match u32::try_from(values) {
                Ok(size) if size <= limit => Ok(size),
                // Fail instead of truncating: a partial array would look like a complete one.
                _ => Err(EndReason::StartFailed(
                    format!("`{key}` has {values} values, but an array is limited to {limit} indexes").into(),
                )),
            }
        }
    }
}

/// Updates a step and its downstream steps after its task at `index` has finished.
pub(in crate::runs) fn task_ended(cx: &mut Change<'_>, handle: StepHandle, index: u32, reason: &EndReason) {
    release_next_items(cx, handle, index);
    apply_item_limits(cx, handle, reason);

    let step = cx.state.step(handle);
    let is_first =
        if reason.is_failure() { step.failed == 1 } else { reason.is_success() && step.succeeded == 1 };
    // The first success or failure in an array can satisfy a rule such as `one_success`. Skipping or
    // failing a downstream step waits until the whole array has finished.
    if is_first {
        hooks::sync_services_later(cx, step.run);
        for dependent in dependents_of(cx, handle) {
            let record = cx.state.step(dependent);
            let spec = cx.state.task_spec(record);
            let results = results_for(cx.state, spec, cx.state.step(handle));
            if record.state == StepState::Waiting
                && spec.trigger.decide_early(results) == Some(TriggerDecision::Start)
            {
                cx.to_open.push(dependent);
            }
        }
    }

    close_if_done(cx, handle);
}

/// Finishes a step if all of its tasks have finished, and updates its downstream steps.
pub(super) fn close_if_done(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    if step.state != StepState::Open || step.finished() < step.size {
        return;
    }

    // A step that was stopped must not finish before the tasks upstream of it have.
    if item_upstream_steps(cx.state, step).any(|upstream| !upstream.is_ended()) {
        return;
    }

    if !remote_job::cancel_open_jobs(cx, handle) {
        close_step(cx, handle, cx.state.step(handle).final_state());
    }
}

/// Finishes a step, updates its downstream steps, and finishes the run if this was its last step.
pub(in crate::runs) fn close_step(cx: &mut Change<'_>, handle: StepHandle, state: StepState) {
    end_step(cx, handle, state);
    hooks::step_ended(cx, handle);

    let step = cx.state.step(handle);
    let was_ready = step.was_ready;
    if cx.state.task_spec(step).service.is_some() {
        // `on_failure` and `finally` wait until a service has stopped.
        update_dependents(cx, handle, |role| role != TaskRole::Main);
    }

    // A service that became ready has unblocked the tasks that use it at that time.
    if !was_ready {
        unblock_downstream(cx, handle);
    }
    end_run_if_done(cx, handle);
}

/// Continues the run after a step has finished, or after a service has become ready instead.
pub(in crate::runs) fn unblock_downstream(cx: &mut Change<'_>, handle: StepHandle) {
    if is_repeated_setup(cx, handle) {
        // Arrays that were stopped meanwhile can finish only now.
        for array in item_dependents_of(cx, handle) {
            release_all_items(cx, array);
        }
        continue_setup(cx, cx.state.step(handle).run);
    } else {
        let is_service = cx.state.task_spec(cx.state.step(handle)).service.is_some();
        update_dependents(cx, handle, |role| !is_service || role == TaskRole::Main);
    }
}

/// Fails a step that never opened, and updates its downstream steps.
pub(in crate::runs) fn fail_waiting_step(cx: &mut Change<'_>, handle: StepHandle, reason: EndReason) {
    tables::steps::update(cx.state, handle, |step| {
        step.first_failure = Some(reason);
        step.skip_reason = None;
    });
    close_step(cx, handle, StepState::Failed);
}

/// Ends a step that never opened, and updates its downstream steps.
pub(super) fn end_waiting_step(cx: &mut Change<'_>, handle: StepHandle, reason: EndReason) {
    let state = tables::steps::update(cx.state, handle, |step| step.set_end_reason(reason));
    close_step(cx, handle, state);
}

/// Fails the tasks of an array that were never placed, and those that a retry of the run has not requeued
/// yet.
pub(super) fn fail_unopened(cx: &mut Change<'_>, handle: StepHandle, reason: &EndReason) {
    let step = cx.state.step(handle);
    // `step.failed` already includes any indexes that an earlier call marked as failed.
    let records = step.live + step.backoff + step.finished();
    let unopened = step.size.saturating_sub(records);
    if step.state != StepState::Open || unopened == 0 {
        return;
    }

    tables::steps::update(cx.state, handle, |step| {
        step.failed += unopened;
        step.blocked = 0;
        step.set_to_retry(0, 0);
        step.first_failure.get_or_insert_with(|| reason.clone());
    });

    cx.state.index.requeue(&cx.state.tables, handle);
    release_members(cx, handle, None);
    close_if_done(cx, handle);
}

fn end_step(cx: &mut Change<'_>, handle: StepHandle, state: StepState) {
    set_awaits_condition(cx, handle, false);

    let step = cx.state.step(handle);
    // `allow_failure` never covers a stopped run.
    let tolerated = state == StepState::Failed
        && is_failure_allowed(cx.state, step)
        && cx.state.may_run(step)
        && stop_reason(cx, step).is_none();

    let run = tables::steps::update(cx.state, handle, |step| {
        step.state = state;
        step.tolerated = tolerated;
        step.times.record_end(cx.now);
        step.run
    });
    cx.state.index.requeue(&cx.state.tables, handle);
    tables::runs::update(cx.state, run, |run| run.steps_open -= 1);

    hooks::hand_over_capacity(cx, handle);
    cx.emit(StateEvent::StepEnded(handle));
    cx.spend_on_reads(STEP_CHANGE_READS);

    // Tolerating a group's failure also changes how its failed members are shown.
    if tolerated {
        let failed =
            cx.state.members_of(cx.state.step(handle)).filter(|step| step.state == StepState::Failed);
        for member in Vec::from_iter(failed.map(|step| cx.state.run(run).step(step.position))) {
            cx.emit(StateEvent::StepUpdated(member));
        }
    }
}

/// Queues the steps directly downstream of a finished step, if its result can decide them. Evaluating them is left to
/// `open_steps`, so that a chain of skips or failures stays within the budget.
fn update_dependents(cx: &mut Change<'_>, handle: StepHandle, includes: impl Fn(TaskRole) -> bool) {
    for dependent in dependents_of(cx, handle) {
        if !includes(cx.state.task_spec(cx.state.step(dependent)).role) {
            continue;
        }

        release_all_items(cx, dependent);
        if cx.state.step(dependent).state != StepState::Waiting {
            continue;
        }

        tables::steps::update(cx.state, dependent, |step| step.waits_for -= 1);
        let step = cx.state.step(dependent);
        let spec = cx.state.task_spec(step);

        // A full evaluation reads all upstream steps, so skip it unless it could decide something. Before the
        // last upstream step has finished, that takes item-by-item dependencies, a group's entry, a run with
        // services, or a rule that this one result settles.
        let may_be_decided = step.waits_for == 0
            || !spec.flow.after_each.is_empty()
            || cx.state.task_spec(cx.state.step(handle)).is_entry()
            || hooks::run_services(cx.state, cx.state.run(step.run)).is_some()
            || spec.trigger.decide_early(results_for(cx.state, spec, cx.state.step(handle))).is_some();
        if may_be_decided {
            cx.to_open.push(dependent);
        }
    }

    open_output_readers(cx, handle);
}

/// Queues for evaluation the steps that may have waited only for the outputs of this finished step.
fn open_output_readers(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    let run = cx.state.run(step.run);
    for reader in cx.state.spec_record(run.spec).output_readers(step.position).map(|at| run.step(at)) {
        let record = cx.state.step(reader);
        if record.state == StepState::Waiting && cx.state.unfinished_sources(record).next().is_none() {
            cx.to_open.push(reader);
        }
    }
}

pub(in crate::runs) fn end_run_if_done(cx: &mut Change<'_>, handle: StepHandle) {
    let run = cx.state.step(handle).run;
    let record = cx.state.run(run);
    if record.steps_open == 0 && !matches!(record.state, RunState::Ended { .. }) {
        end_run(cx, run);
    }
}

/// Returns the steps that list a step in `after`, and charges for visiting them.
fn dependents_of(cx: &mut Change<'_>, handle: StepHandle) -> Vec<StepHandle> {
    let step = cx.state.step(handle);
    let run = cx.state.run(step.run);
    let spec = cx.state.tables.specs().get(run.spec).expect("a run's spec exists");
    let positions = spec.dependents[usize::from(step.position)].iter();
    let dependents: Vec<StepHandle> = positions.map(|&position| run.step(position)).collect();

    cx.spend_on_reads(STEP_CHANGE_READS * dependents.len());
    dependents
}

/// Returns the number of tasks whose outputs determine a step's size.
fn outputs_counted(state: &State, step: &Step) -> usize {
    let Count::LengthOf { task, .. } = state.task_spec(step).count else { return 0 };
    let source = state.run(step.run).step(task);
    state.outputs_of(state.step(source)).count()
}
