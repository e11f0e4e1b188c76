//! The lifecycle of control tasks, which wait for a user, a run or a timer instead of a process (`docs/design/jobs.md`).
//!
//! A control task goes through the same states as any other task, so steps, arrays and retries do not tell them apart.
//! `StartControlTasks` takes the place of `Place`, and a [`ControlAttempt`] that of an attempt.
//!
//! The leader renders a ready task's input, such as an approval's message or a child run's parameters, and
//! proposes it. `start_control_task` makes the task live and records its "subject", the thing that it waits
//! for. A user's decision, the end of a run or a timer then leads to `end_control_task`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::hooks;
use crate::runs::charges::recharge_records;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{ControlInput, ControlStart};
use berth_types::id::{StepHandle, TaskHandle};
use berth_types::job_spec::{ApprovalTimeout, Control};
use berth_types::model::{
    ChildStop, ControlAttempt, ControlSubject, Outputs, Task, TaskState, Timer, WorkItem,
};
use berth_types::reason::{EndReason, REASON_TEXT_MAX, SkipReason};

use super::approval::request_approval;
use super::awaited::{check_waiter, subject_for};
use super::child::start_child;
use super::{approval, run_of_task};
use crate::runs::run::flow::halt_ready_task;
use crate::runs::run::stop::stop_reason;
use crate::runs::run::sweep_step;
use crate::runs::tables;
use crate::runs::task::placement::check_ready;
use crate::runs::task::{apply_retry_policy, enter_attempt, set_task_state, store_outputs};
use crate::store;
use crate::store::{Change, Memory};

/// Starts control tasks while the budget lasts. Tenants take turns, and the leader proposes the rest again.
pub(crate) fn start_control_tasks(cx: &mut Change<'_>, starts: Vec<ControlStart>) -> Reply {
    let mut queues: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
    for start in starts {
        if let Some(step) = cx.state.step_of(start.task) {
            let tenant = cx.state.tenant_of_step(cx.state.step(step));
            queues.entry(Some(tenant)).or_default().push_back((step, start));
        }
    }

    cx.take_turns(queues.into_iter().collect(), |cx, queue| {
        while cx.has_budget()
            && let Some((step, start)) = queue.pop_front()
        {
            start_control_task(cx, step, start);
            cx.spend_saturating(1);
        }
        !queue.is_empty()
    });
    Reply::Done
}

fn start_control_task(cx: &mut Change<'_>, handle: StepHandle, start: ControlStart) {
    let task = start.task;
    if halt_ready_task(cx, handle, task) {
        return;
    }

    let step = cx.state.step(handle);
    let run = cx.state.run(step.run);
    let job_spec = Arc::clone(cx.state.spec(run.spec));
    let spec = &job_spec.tasks[usize::from(step.position)];
    let Some(control) = spec.control() else { return };

    // The leader prepared this start from an earlier state. Ignore it if the run has been retried since, or
    // if the task may no longer start.
    if run.times_retried() != start.retried
        || check_ready(cx, task, step).is_err()
        || cx.state.control_start_wait_reason(step).is_some()
    {
        return;
    }

    if let Err(rejection) = store::check_overdraft(cx.state, cx.state.tenant_of_step(step)) {
        // The tenant is beyond its share of memory. Waiting for memory could deadlock, and failing the tasks
        // one by one would add a record for each, so fail the whole step. If the log entry's budget runs out
        // first, the leader proposes the remaining tasks again.
        sweep_step(cx, handle, &EndReason::StartFailed(rejection.to_string().into()));
        return;
    }

    enter_attempt(cx, handle, task, Task::NO_ATTEMPT);
    let started = match (control, start.input) {
        (Control::Approval(_), ControlInput::Message(message)) => Ok(request_approval(cx, task, message)),
        (Control::Job(job), ControlInput::Params(params)) => {
            start_child(cx, task, job, params).map_err(|cause| {
                EndReason::StartFailed(format!("cannot run job `{}`: {cause}", job.name).into())
            })
        }
        (Control::Await(awaited), ControlInput::Times(times)) => {
            let tenant = cx.state.job(run_of_task(cx.state, task).job).tenant;
            let subject = cx.state.job_named(tenant, &awaited.job).and_then(|job| subject_for(job, times));
            subject.ok_or_else(|| EndReason::StartFailed(format!("job `{}` was deleted", awaited.job).into()))
        }
        (Control::Delay(_), ControlInput::Delay) => Ok(ControlSubject::None),
        (Control::Message(message), ControlInput::Notification { to, subject, text }) => {
            let notification = hooks::send_message(cx, task, message.channel.clone(), to);
            notification.map(|notification| ControlSubject::Message { notification, subject, text })
        }
        (_, ControlInput::Failed(reason)) => Err(reason),
        (
            _,
            ControlInput::Message(_)
            | ControlInput::Params(_)
            | ControlInput::Date(_)
            | ControlInput::Times(_)
            | ControlInput::Notification { .. }
            | ControlInput::Delay,
        ) => Err(EndReason::StartFailed("the input is for another kind of task".into())),
    };

    let expires = spec.delay().or(spec.runtime.timeout).map(|duration| cx.now + duration);
    let subject = started.clone().unwrap_or(ControlSubject::None);
    store_control_attempt(cx, task, ControlAttempt { started: cx.now, expires, ended: None, subject });
    if let Some(at) = expires {
        cx.arm(at, Timer::ControlTimeout(task));
    }

    if let Err(reason) = started {
        end_control_task(cx, task, reason);
    } else if spec.child_job().is_some_and(|job| job.detached) {
        end_control_task(cx, task, EndReason::Succeeded);
    } else {
        check_waiter(cx, task);
    }
}

/// Adds or replaces the record of a task whose run is unfinished, and charges it to the run.
pub(super) fn store_control_attempt(cx: &mut Change<'_>, task: TaskHandle, attempt: ControlAttempt) {
    let step = cx.state.task(task).step;
    let run = cx.state.step(step).run;
    let added = attempt.memory();
    let removed =
        tables::control_attempts::insert(cx.state, task, Arc::new(attempt)).map_or(0, |old| old.memory());
    recharge_records(cx, run, removed, added);

    if cx.events.last() != Some(&StateEvent::StepUpdated(step)) {
        cx.emit(StateEvent::StepUpdated(step));
    }
}

/// Records the result of a live control task, and decides whether it is retried.
pub(crate) fn end_control_task(cx: &mut Change<'_>, task: TaskHandle, reason: EndReason) {
    let Some(attempt) = cx.state.live_control_attempt(task).cloned() else { return };
    let reason = reason.truncate_text(REASON_TEXT_MAX);
    if let Some(at) = attempt.expires {
        cx.disarm(at, Timer::ControlTimeout(task));
    }

    if let ControlSubject::Message { notification, .. } = attempt.subject {
        hooks::withdraw_message(cx, notification);
    }

    // If the child run was cancelled and this task did not ask for that, someone else did. Do not retry the
    // task, because starting another child would undo the cancellation.
    let is_cancelled = attempt.stop().is_none()
        && matches!(attempt.child().and_then(|run| cx.state.run_result(run)), Some(EndReason::Cancelled(_)));

    let ended = Some((reason.clone(), cx.now));
    store_control_attempt(cx, task, ControlAttempt { ended, ..attempt });

    let is_final = reason.is_success()
        || is_cancelled
        || matches!(reason, EndReason::Rejected(_))
        || stop_reason(cx, cx.state.step(cx.state.task(task).step)).is_some();
    let next = if is_final { TaskState::Ended(reason) } else { apply_retry_policy(cx, task, reason) };
    set_task_state(cx, task, next);
}

/// Ends a live control task with success, unless its outputs are missing or cannot be stored.
pub(super) fn complete_control_task(cx: &mut Change<'_>, task: TaskHandle, outputs: Result<Outputs, String>) {
    let stored = outputs.and_then(|outputs| {
        if outputs == Outputs::default() { Ok(()) } else { store_outputs(cx, task, outputs) }
    });

    let reason = match stored {
        Ok(()) => EndReason::Succeeded,
        Err(cause) => EndReason::InvalidOutput(cause.into()),
    };
    end_control_task(cx, task, reason);
}

/// Returns true if a control task is live, and is not being stopped at least as harshly as `how`.
pub(in crate::runs) fn may_stop_control_task(cx: &Change<'_>, task: TaskHandle, how: ChildStop) -> bool {
    let attempt = cx.state.live_control_attempt(task);
    attempt.is_some_and(|attempt| attempt.stop().is_none_or(|(_, current)| *current < how))
}

/// Ends an approval, or asks a child run to stop. A task that is already stopping keeps its reason.
pub(in crate::runs) fn stop_control_task(
    cx: &mut Change<'_>,
    task: TaskHandle,
    reason: EndReason,
    how: ChildStop,
) {
    let Some(mut attempt) = cx.state.live_control_attempt(task).cloned() else { return };
    let ControlSubject::Child { stop, .. } = &mut attempt.subject else {
        return end_control_task(cx, task, reason);
    };

    let (_, current) = stop.get_or_insert((reason, how));
    *current = how.max(*current);
    store_control_attempt(cx, task, attempt);
    cx.enqueue_work(WorkItem::SyncChild(task));
}

pub(crate) fn time_out_control_task(cx: &mut Change<'_>, task: TaskHandle) {
    let Some(step) = cx.state.step_of(task).map(|step| cx.state.step(step)) else { return };
    let spec = cx.state.task_spec(step);
    if spec.delay().is_some() {
        return end_control_task(cx, task, EndReason::Succeeded);
    }

    match spec.approval().map(|approval| approval.on_timeout) {
        Some(ApprovalTimeout::Approve) => complete_control_task(cx, task, Ok(approval::outputs("", ""))),
        Some(ApprovalTimeout::Skip) => end_control_task(cx, task, EndReason::Skipped(SkipReason::Timeout)),
        Some(ApprovalTimeout::Fail) | None => {
            stop_control_task(cx, task, EndReason::TimedOut, ChildStop::Cancel)
        }
    }
}
