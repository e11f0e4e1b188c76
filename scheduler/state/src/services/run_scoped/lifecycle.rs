//! The lifecycle of run-scoped services (`docs/design/services.md`). `services/health.rs` restarts their tasks.
//!
//! ```text
//!   open ── all tasks ready ──> its users may start ── no user left ──> released ──> succeeded
//!     └──────────────────────────────┴── crash loop or stall ──> its users are stopped ──> failed
//! ```
//!
//! A run-scoped service, such as a test database, is a step of a run that serves other steps, its users. It
//! does not finish by itself. Once no unfinished step uses it, it is released: its tasks are stopped and
//! count as successful. `sync_services` makes these transitions. To sweep a run or a step is to stop those of
//! its tasks that should no longer run.
//!
//! A run stalls if its services hold resources while none of its other tasks can be placed. `check_stall`
//! polls for that, and keeps its state in the timer that it arms.

use berth_types::id::{RunHandle, StepHandle, TaskHandle};
use berth_types::model::{Run, RunState, Step, StepState, Task, TaskState, Timer, WorkItem};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::run_services;
use crate::runs;
use crate::store::Change;

/// The interval at which a run is checked for a stall, unless its stall timeout is shorter.
const STALL_CHECK_INTERVAL: Millis = Millis::from_secs(60);

/// Queues a run's services, if it has any, so that they are reconsidered at the end of the command.
pub(crate) fn sync_services_later(cx: &mut Change<'_>, run: RunHandle) {
    if run_services(cx.state, cx.state.run(run)).is_some() {
        cx.enqueue_work(WorkItem::SyncServices(run));
    }
}

/// Begins to supervise a step that has opened, if it is a run-scoped service.
pub(crate) fn watch_service(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    let run = step.run;
    if cx.state.task_spec(step).service.is_some() && run_services(cx.state, cx.state.run(run)).is_some() {
        sync_services_later(cx, run);
        arm_stall_check(cx, run, 0, 0);
    }
}

/// Releases the services that are no longer used, starts the users of those that have become ready, and stops the
/// users of those that have failed.
pub(crate) fn sync_services(cx: &mut Change<'_>, handle: RunHandle) {
    let Some(run) = active_run(cx, handle) else { return };
    let Some(services) = cx.state.spec_record(run.spec).services.clone() else { return };

    let steps = run.step_handles().map(|step| cx.state.step(step));
    let users = steps.filter(|step| !step.is_ended() && cx.state.task_spec(step).service.is_none());
    let mut used = services.used_by(users.map(|step| step.position));
    let mut must_sweep = false;

    // Services can use other services. Visit the dependent ones first: each that has not ended adds its
    // dependencies to `used`, so that they are released only after it.
    for &position in services.positions().iter().rev() {
        let Some(service) = active_run(cx, handle).map(|run| run.step(position)) else { return };
        let step = cx.state.step(service);
        must_sweep |= step.first_failure.is_some();
        if step.state != StepState::Open {
            continue;
        }

        if runs::stop_reason(cx, step).is_none() {
            if !services.contains(used, position) {
                release_service(cx, service);
            } else if !step.was_ready && are_all_ready(cx, step) {
                runs::mark_service_ready(cx, service);
            }
        }

        if cx.state.tables.steps().get(service).is_some_and(|step| !step.is_ended()) {
            used = used | services.used_by([position]);
        }
    }

    runs::spend_on_steps(cx, handle);
    if must_sweep && active_run(cx, handle).is_some() {
        runs::sweep_run(cx, handle, Timer::Cancel(handle));
    }
}

fn active_run<'a>(cx: &'a Change<'_>, handle: RunHandle) -> Option<&'a Run> {
    cx.state.tables.runs().get(handle).filter(|run| run.state == RunState::Active)
}

fn are_all_ready(cx: &Change<'_>, step: &Step) -> bool {
    step.live == step.size
        && (0..step.size).map(|index| cx.state.task(step.task(index)).latest).all(|attempt| {
            runs::may_stop(cx, attempt)
                && cx.state.tables.health().get(&attempt).is_some_and(|health| health.status.ready)
        })
}

fn release_service(cx: &mut Change<'_>, handle: StepHandle) {
    let Step { run, opened, size, first_task, .. } = *cx.state.step(handle);
    if !cx.has_budget() && !cx.is_adopting {
        return sync_services_later(cx, run);
    }

    runs::mark_released(cx, handle);
    // Without a record, a task that was never placed would count as failed.
    for index in opened..size {
        runs::create_task(cx, Task::new(handle, index, TaskState::Ready));
        runs::end_task(cx, TaskHandle(first_task.0 + u64::from(index)), EndReason::Succeeded);
        cx.spend_saturating(1);
    }

    if !runs::sweep_step(cx, handle, &EndReason::Succeeded) {
        cx.arm(cx.now, Timer::Cancel(run));
    }
}

fn stall_check_interval(cx: &Change<'_>, run: &Run) -> Millis {
    cx.state.stall_timeout(run).clamp(Millis::from_secs(1), STALL_CHECK_INTERVAL)
}

fn arm_stall_check(cx: &mut Change<'_>, run: RunHandle, progress: u32, checks: u32) {
    // Round up, so that the services of a run share a timer.
    let interval = stall_check_interval(cx, cx.state.run(run));
    let due = Timestamp((cx.now.0 + 1).next_multiple_of(interval.0));
    cx.arm(due, Timer::ServiceStall { run, progress, checks });
}

/// Fails a run's services if, for the whole stall timeout, only services were running and a step was waiting
/// for placement. Otherwise arms the next check.
///
/// `checks` is the number of consecutive earlier checks that found the run stalled, and `before` is the
/// progress counter that the last check saw.
pub(crate) fn check_stall(cx: &mut Change<'_>, handle: RunHandle, before: u32, checks: u32) {
    runs::spend_on_steps(cx, handle);
    let Some(run) = active_run(cx, handle) else { return };
    let steps = run.step_handles().map(|step| cx.state.step(step));
    let (mut services, tasks): (Vec<&Step>, Vec<&Step>) =
        steps.partition(|step| cx.state.task_spec(step).service.is_some());
    services.retain(|step| step.state == StepState::Open && !step.released);
    if services.is_empty() {
        return;
    }

    // A short task can start and finish between two checks, so an idle run may still be making progress. This
    // counter changes with each attempt and each retry of the run, which restarts the timeout.
    let progress = tasks.iter().map(|step| step.attempts).fold(run.times_retried(), u32::wrapping_add);
    let is_idle = tasks.iter().all(|step| step.live == 0) && services.iter().any(|step| step.live > 0);
    if !is_idle || cx.state.is_frozen() {
        return arm_stall_check(cx, handle, progress, 0);
    }

    let unplaced = services.iter().chain(&tasks).find(|step| step.ready() > 0 && cx.state.may_run(step));
    let Some(unplaced) = unplaced else {
        return arm_stall_check(cx, handle, progress, 0);
    };

    let checks = if progress == before { checks } else { 0 };
    let timeout = cx.state.stall_timeout(run);
    if u64::from(checks) * stall_check_interval(cx, run).0 < timeout.0 {
        return arm_stall_check(cx, handle, progress, checks + 1);
    }

    let message = format!(
        "cannot place `{}` within {timeout} while the run's services hold their resources; lower the requests, add \
             capacity, or raise `queue_timeout`",
        cx.state.task_spec(unplaced).name
    );
    let reason = EndReason::StartFailed(message.into());

    let services: Vec<StepHandle> = services.iter().map(|step| run.step(step.position)).collect();
    for service in services {
        runs::record_first_failure(cx, service, &reason);
    }
    runs::sweep_run(cx, handle, Timer::Cancel(handle));
}
