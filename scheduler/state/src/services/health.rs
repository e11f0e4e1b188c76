//! Tracks the health of the attempts of services, as their agents report it.
//!
//! Each live attempt of a service has a health record from its placement to its end. Its node restarts a
//! crashed process within the same attempt, so the number of exits in a report identifies the process that it
//! is about.
//!
//! Two kinds of service differ in what happens to an attempt that stays unready for too long:
//!
//! - A run-scoped service supports the tasks of one run. A timer in this module stops its attempt.
//! - An instance (a replica of a `kind: Service`) has no such timer. Reconciliation replaces it instead.
//!
//! A service can be restarted indefinitely, so this module also deletes the records of its oldest attempts.

use berth_types::command::HealthReport;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, TaskHandle};
use berth_types::job_spec::{HealthCheck, Restart};
use berth_types::model::{AttemptHealth, HealthStatus, NodeState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::restarts::{discount_final_crash, forget_crashes, limit_restarts, record_crashes};
use super::run_scoped::lifecycle::sync_services_later;
use super::{health_deadline, is_run_scoped, slot_of, tables};
use crate::runs;
use crate::store::Change;

/// The number of attempts that a service task retains.
const ATTEMPTS_MAX: usize = 10;
/// The backoff of an instance that must not restart. It is renewed until the instance is replaced.
const HOLD: Millis = Millis::from_secs(3_600);

pub(crate) fn record_health(cx: &mut Change<'_>, report: HealthReport) -> Result<Reply, Rejection> {
    let node = cx.state.tables.nodes().get(report.node);
    if !node.is_some_and(|node| node.epoch == report.epoch && node.state == NodeState::Ready) {
        return Err(Rejection::StaleEpoch);
    }

    for (attempt, status) in report.attempts {
        if cx.state.tables.attempts().get(attempt).is_some_and(|attempt| attempt.node == report.node) {
            set_health(cx, attempt, status);
        }
    }
    Ok(Reply::Done)
}

/// Begins to track the health of a service task's new attempt, and deletes its oldest one if it has too many.
pub(crate) fn open_service_attempt(cx: &mut Change<'_>, attempt: AttemptHandle) {
    let task = cx.state.attempt(attempt).task;
    let health = AttemptHealth { status: HealthStatus::default(), since: cx.now, was_ready: false };
    tables::health::insert(cx.state, attempt, health);
    arm_health_deadline(cx, attempt);

    let attempts = cx.state.tables.attempts();
    let oldest =
        std::iter::successors(Some(attempt), |later| attempts.get(*later)?.previous.get()).nth(ATTEMPTS_MAX);
    // The attempts from before a retry of the run belong to another task record.
    if let Some(oldest) = oldest
        && attempts.get(oldest).is_some_and(|record| record.task == task)
    {
        runs::discard_attempt(cx, oldest);
    }
}

/// Deletes the health of an attempt that is ending, if it belongs to a service task.
pub(crate) fn close_service_attempt(cx: &mut Change<'_>, attempt: AttemptHandle) {
    if cx.state.tables.health().get(&attempt).is_some() {
        end_health_period(cx, attempt);
        discount_final_crash(cx, attempt);
        tables::health::remove(cx.state, &attempt);
    }
}

/// Marks an attempt that has started as ready, if it belongs to a service task without a health check.
pub(crate) fn mark_ready_if_unchecked(cx: &mut Change<'_>, attempt: AttemptHandle) {
    let Some(health) = cx.state.tables.health().get(&attempt) else { return };
    let service = cx.state.task_spec(cx.state.step_of_attempt(attempt)).service.as_ref();
    let is_unchecked = service.is_some_and(|service| service.health.check == HealthCheck::Running);

    // The report of a crash can arrive before the report of the start. The late start must not mark the
    // crashed process as ready.
    if is_unchecked && health.status.crashes.is_none() {
        set_health(cx, attempt, HealthStatus { ready: true, ..health.status.clone() });
    }
}

/// Records what an agent has observed. Does nothing unless the attempt is a live one of a service task.
fn set_health(cx: &mut Change<'_>, attempt: AttemptHandle, mut status: HealthStatus) {
    status.message.truncate(status.message.floor_char_boundary(HealthStatus::MESSAGE_MAX));
    let Some(before) = cx.state.tables.health().get(&attempt).filter(|health| health.status != status) else {
        return;
    };

    // Ignore a delayed report about an earlier process. Only the process that matches the recorded number of
    // exits may use the service's locks, so that number must never decrease.
    if status.exits() < before.status.exits() {
        return;
    }

    let HealthStatus { ready, crashes, .. } = status;
    let earlier_crashes = before.status.crashes;
    let is_same_process =
        status.exits() == before.status.exits() && status.is_in_backoff() == before.status.is_in_backoff();
    let since = if is_same_process && before.status.ready == ready { before.since } else { cx.now };
    let health = AttemptHealth { since, was_ready: ready || (is_same_process && before.was_ready), status };

    end_health_period(cx, attempt);
    tables::health::insert(cx.state, attempt, health);
    arm_health_deadline(cx, attempt);

    if let Some(crashes) = crashes {
        record_crashes(cx, attempt, earlier_crashes, crashes);
        if !ready {
            limit_restarts(cx, attempt, crashes);
        }
    }

    sync_services_later(cx, cx.state.step_of_attempt(attempt).run);
    cx.emit(StateEvent::HealthChanged { attempt, node: cx.state.attempt(attempt).node });
}

/// Settles the period that an attempt's health record describes. Call this before replacing or deleting the
/// record.
///
/// If the attempt was unready, its deadline is disarmed. If it was ready for at least `Restart::RESET_AFTER`,
/// it has recovered, and its count of consecutive crashes is reset.
fn end_health_period(cx: &mut Change<'_>, attempt: AttemptHandle) {
    if let Some(at) = health_deadline(cx.state, attempt) {
        cx.disarm(at, Timer::Health(attempt));
        return;
    }

    let Some(health) = cx.state.tables.health().get(&attempt) else { return };
    if health.status.ready && health.since + Restart::RESET_AFTER <= cx.now {
        let task = cx.state.attempt(attempt).task;
        forget_crashes(cx, task);
    }
}

/// Arms the deadline of a run-scoped service's attempt. An instance is replaced within the budget instead.
fn arm_health_deadline(cx: &mut Change<'_>, attempt: AttemptHandle) {
    if is_run_scoped(cx.state, cx.state.attempt(attempt).task)
        && let Some(at) = health_deadline(cx.state, attempt)
    {
        cx.arm(at, Timer::Health(attempt));
    }
}

/// Stops an attempt that has been unready for too long, which counts as a crash.
pub(crate) fn check_health_deadline(cx: &mut Change<'_>, attempt: AttemptHandle) {
    match health_deadline(cx.state, attempt) {
        Some(at) if at > cx.now => cx.arm(at, Timer::Health(attempt)),
        Some(_) if runs::may_stop(cx, attempt) => runs::stop_attempt(cx, attempt, EndReason::TimedOut),
        Some(_) | None => {}
    }
}

/// Returns until when a task must postpone its restart, or `None` if it may restart.
///
/// After a restore, an instance may run a version that is newer than the backup (`unknown_spec`). A restart
/// would use the backup's older spec, which is unsafe on a volume that the newer version has written to.
pub(crate) fn restart_hold(cx: &Change<'_>, task: TaskHandle) -> Option<Timestamp> {
    let step = cx.state.step(cx.state.task(task).step);
    let instance = cx.state.tables.service_instances().get(&(slot_of(cx.state.run(step.run))?, step.run))?;
    (instance.unknown_spec && cx.state.task_spec(step).writes_volume()).then(|| cx.now + HOLD)
}
