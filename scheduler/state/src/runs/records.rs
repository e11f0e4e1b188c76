//! The changes that other subsystems make to the records of jobs, runs, steps and tasks.
//!
//! Only the `runs` subsystem can write these tables. Notifications, services, triggers, lineage and the
//! recovery after a restore from a backup keep some of their state in the same records, and change it through
//! these functions.

use std::sync::Arc;

use berth_types::id::{AttemptHandle, JobHandle, RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::job_spec::NotificationTrigger;
use berth_types::model::{
    FailureStreak, Job, Mark, Outputs, ParamsKey, RunState, Stall, StepState, TargetWindow, TaskState, Timer,
    WorkItem,
};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::control::lifecycle::end_control_task;
use super::history::ATTEMPT_BYTES;
use super::images::discard_attempt_image;
use super::outcomes::record::record_stale;
use super::retention::delete_attempt;
use super::retry::assume_outputs;
use super::run::spend_on_steps;
use super::run::step::{close_step, unblock_downstream};
use super::tables;
use super::task::{AttemptResult, attempt_ended, end_task};
use crate::store::Change;

/// Records a job's streak of failures, and the logical date that now stands for its health, if that has changed.
pub(crate) fn record_job_health(
    cx: &mut Change<'_>,
    job: JobHandle,
    failing: Option<Arc<FailureStreak>>,
    date: Option<Timestamp>,
) {
    tables::jobs::update_unindexed(cx.state, job, |job| {
        job.failing = failing;
        job.health_date = date.unwrap_or(job.health_date);
    });
}

pub(crate) fn set_stalls(cx: &mut Change<'_>, job: JobHandle, stalls: Vec<Stall>) {
    tables::jobs::update(cx.state, job, |job| job.stalls = (!stalls.is_empty()).then(|| Arc::new(stalls)));
}

/// Records that an alert about a run was sent, so that its success can resolve it.
pub(crate) fn record_alert(cx: &mut Change<'_>, run: RunHandle, trigger: NotificationTrigger) {
    tables::runs::update(cx.state, run, |run| {
        let alerts = Arc::make_mut(run.alerts.get_or_insert_default());
        if !alerts.contains(&trigger) {
            alerts.push(trigger);
        }
    });
}

pub(crate) fn clear_alerts(cx: &mut Change<'_>, run: RunHandle) {
    tables::runs::update(cx.state, run, |run| run.alerts = None);
}

/// Gives a task's new attempt the number that it had before a restore. The agent identifies attempts by number, so the next
/// attempt must get a higher one.
pub(crate) fn renumber_attempt(cx: &mut Change<'_>, attempt: AttemptHandle, reported: u32) {
    let task = cx.state.attempt(attempt).task;
    // The cap keeps an absurd report from making later attempt numbers overflow.
    let number = cx.state.task(task).attempts.max(reported.min(u32::MAX / 2));
    let is_service = cx.state.task_spec(cx.state.step_of_attempt(attempt)).service.is_some();

    tables::tasks::update(cx.state, task, |task| {
        task.attempts = number;
        // `uncounted` attempts are not held against the task. Nothing shows that a service's earlier attempts
        // were consecutive crashes, so exempt all of them.
        if is_service {
            task.uncounted = number - 1;
        }
    });
    tables::attempts::update(cx.state, attempt, |attempt| attempt.number = number);
}

/// Accounts for the retries of a run that a restore has lost.
pub(crate) fn raise_retry_count(cx: &mut Change<'_>, run: RunHandle, count: u32) {
    tables::runs::update(cx.state, run, |run| {
        if let Some(retries) = run.retries.as_mut().map(Arc::make_mut) {
            retries.count = retries.count.max(count);
        }
    });
}

/// Deletes an old attempt of a task whose run continues.
pub(crate) fn discard_attempt(cx: &mut Change<'_>, attempt: AttemptHandle) {
    let step = cx.state.task(cx.state.attempt(attempt).task).step;
    discard_attempt_image(cx, cx.state.step(step).run, attempt);
    delete_attempt(cx, attempt);

    tables::steps::update(cx.state, step, |step| step.attempts -= 1);
    cx.state.index.refund(cx.state.tenant_of_step(cx.state.step(step)), ATTEMPT_BYTES);
}

/// Stops counting the attempts before a task's live one as failures.
pub(crate) fn forget_crashes(cx: &mut Change<'_>, task: TaskHandle) {
    tables::tasks::update(cx.state, task, |task| task.uncounted = task.attempts - 1);
}

/// Records that a run-scoped service is no longer needed.
pub(crate) fn mark_released(cx: &mut Change<'_>, step: StepHandle) {
    tables::steps::update(cx.state, step, |step| step.released = true);
}

pub(crate) fn record_first_failure(cx: &mut Change<'_>, step: StepHandle, reason: &EndReason) {
    tables::steps::update(cx.state, step, |step| {
        step.first_failure.get_or_insert_with(|| reason.clone());
    });
}

pub(crate) fn set_target(cx: &mut Change<'_>, handle: RunHandle, target: TargetWindow) {
    tables::runs::update(cx.state, handle, |run| run.target = Some(Arc::new(target)));
}

/// Marks a step whose result was not recovered as succeeded, with unknown outputs. Its downstream steps have
/// already started, so rerunning it could destroy their results.
pub(crate) fn assume_succeeded(cx: &mut Change<'_>, handle: StepHandle, downstream: &str) {
    let note = format!("result not recovered, but downstream task `{downstream}` had already started");
    let mark = Arc::new(Mark { by: "the restore".to_owned(), note, at: cx.now });

    let open: Vec<TaskHandle> = cx.state.index.open_tasks_of(cx.state.step(handle)).collect();
    cx.spend_saturating(open.len());
    for handle in open {
        assume_outputs(cx, handle, Outputs { unknown: true, ..Outputs::default() });

        let task = cx.state.task(handle);
        if cx.state.live_control_attempt(handle).is_some() {
            end_control_task(cx, handle, EndReason::Succeeded);
        } else if task.state == TaskState::Live {
            let result = AttemptResult { at: cx.now, ..AttemptResult::from_reason(EndReason::Succeeded) };
            attempt_ended(cx, task.latest, result);
        } else {
            end_task(cx, handle, EndReason::Succeeded);
        }
    }

    if !cx.state.step(handle).is_ended() {
        tables::steps::update(cx.state, handle, |step| {
            // The counters must add up to the step's size, and tasks that never got a record count as failed.
            // The step's state and its mark override that count.
            step.failed = step.size - step.succeeded - step.skipped;
            step.first_failure = None;
            step.blocked = 0;
            step.set_to_retry(0, 0);
        });
        tables::remote_cancels::remove(cx.state, &handle);
        close_step(cx, handle, StepState::Succeeded);
    }

    tables::steps::update(cx.state, handle, |step| step.mark = Some(mark));
}

/// Lets the users of an open service start. They do not wait again if it restarts.
pub(crate) fn mark_service_ready(cx: &mut Change<'_>, handle: StepHandle) {
    tables::steps::update(cx.state, handle, |step| step.was_ready = true);
    unblock_downstream(cx, handle);
}

/// Marks a run as outdated because an upstream job has replaced its input, unless all of its work is still ahead. If
/// `retries` is set, the run is retried once it has finished.
pub(crate) fn mark_outdated(
    cx: &mut Change<'_>,
    job: JobHandle,
    date: Timestamp,
    key: ParamsKey,
    id: RunId,
    retries: bool,
) {
    // The outcome outlasts the run's record. That of an unfinished run is updated when the run finishes.
    record_stale(cx, job, date, key, id);

    let Some(run) = cx.state.run_with_id(id) else { return };
    spend_on_steps(cx, run);
    let mut steps = cx.state.run(run).step_handles().map(|step| cx.state.step(step));
    let finished = match cx.state.run(run).state {
        RunState::Waiting(_) if steps.all(|step| step.state == StepState::Waiting) => return,
        RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => false,
        RunState::Ended { .. } => true,
    };

    tables::runs::update(cx.state, run, |run| {
        run.outdated = true;
        run.retry_pending = retries && !finished;
    });
    if retries && finished {
        cx.enqueue_work(WorkItem::Retry(run));
    }
}

/// Applies a change to a job's schedule state and re-arms its timer.
/// `change` must leave alone what the job is indexed by or charged for, unless the caller then rebuilds the index.
pub(crate) fn update_schedule(cx: &mut Change<'_>, handle: JobHandle, change: impl FnOnce(&mut Job)) {
    let (before, after) = tables::jobs::update_unindexed(cx.state, handle, |job| {
        let before = job.due_at();
        change(job);
        (before, job.due_at())
    });

    if let Some(at) = before {
        cx.disarm(at, Timer::Fire(handle));
    }
    if let Some(at) = after {
        cx.arm(at, Timer::Fire(handle));
    }
}
