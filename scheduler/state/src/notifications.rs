//! Notifications: creates them for run results, missed deadlines and stalled jobs, and tracks their delivery in a
//! transactional outbox.
//!
//! A notification is created in the same log entry as the change it reports, so a crash cannot lose it.
//!
//! Failure and recovery notifications are edge-triggered: only the first failure after a success and the
//! first success after a failure are reported. Other results are sent only to channels that subscribe to
//! them. A job's health follows its newest logical date, so rerunning an older date does not change it.
//!
//! A run's logical date is the scheduled time that it stands for. If the runs for Monday and Tuesday fail and
//! Wednesday's succeeds, a channel is told of Monday's failure and Wednesday's recovery. The failures in
//! between form the job's "failure streak". The leader sends what is in the outbox and records each result
//! with `record_deliveries`, which schedules a retry with exponential backoff after a failure.
//!
//! Deadlines:
//! ```text
//!   scheduled time ── run ────────── deadline     late, or never started if no task was placed
//!         └────────── skipped ────── deadline     never started, unless a later run has succeeded
//! ```

mod messages;
mod stalls;
mod tables;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Arc;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Delivery, DeliveryResult};
use berth_types::id::{JobHandle, NotificationHandle, RunHandle, TenantHandle};
use berth_types::job_spec::Message;
use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{NotificationTrigger, Notify, Retry};
use berth_types::model::{
    FailureStreak, Notification, NotificationEvent, NotificationState, OutcomeKind, RootCause, Run, RunState,
    Timer,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::store::{Change, Check, Shift, ensure};
use crate::{Index, State, runs};

pub use self::stalls::{DATES_MAX, channels_to_tell, is_same_cause, stalls_fingerprint};

pub(crate) use self::messages::{send_message, withdraw_message};
pub(crate) use self::stalls::{dismiss_dates, record_stalls, resolve_all_stalls};
pub(crate) use self::tables::{OwnIndexes, OwnTables};

/// Updates the job's failure streak with the result of a run, and sends the matching notification, if
/// any.
pub(crate) fn notify_run_ended(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let RunState::Ended { reason, at } = &run.state else { return };
    // A cancelled or skipped run does not show whether the job works.
    if let EndReason::Cancelled(_) | EndReason::Skipped(_) = reason {
        return;
    }

    let job = run.job;
    let id = run.id;
    let reason = reason.clone();
    let at = *at;
    let root = run.root_cause();

    // Runs for the same time window count as the same date, and a future date counts as the present.
    let date = match &run.target {
        Some(target) if cx.state.spec(run.spec).has_windows() => {
            cx.state.grid(target.window.dataset).range(target.window.number).end
        }
        Some(_) | None => run.logical_date,
    };
    let date = date.min(run.created);

    // `health_date` is the latest date whose run has decided the job's health. A run for an older date cannot
    // start or end a streak. Nor can a variant, which has other parameters than the job's automatic runs.
    let is_retry = run.retries.is_some();
    let record = cx.state.job(job);
    let is_old = date < record.health_date;
    let is_newest = !is_old && !runs::is_variant(cx.state, run);
    let new_streak = || Arc::new(FailureStreak { since: at, first: id, runs: 1 });
    let before = record.failing.clone();
    // A user who has started a backfill or repair, or rerun an older date, is watching the result. Such a
    // failure is not added to the streak, and goes only to the channels that want every failure.
    let is_watched = root.is_batch() || (root == RootCause::Manual && is_old);

    let failing = match &before {
        _ if reason.is_success() && is_newest => None,
        _ if reason.is_success() || is_watched => before.clone(),
        // A retried run was already counted when it first failed.
        Some(failing) => {
            let runs = failing.runs.saturating_add((!is_retry).into());
            Some(Arc::new(FailureStreak { runs, ..FailureStreak::clone(failing) }))
        }
        // A run that does not stand for the newest date is reported, but the job stays healthy.
        None => is_newest.then(new_streak),
    };

    let decides_health = is_newest && (reason.is_success() || !is_watched);
    runs::record_job_health(cx, job, failing.clone(), decides_health.then_some(date));

    if reason.is_success() {
        let ended_streak = if is_newest { before } else { None };
        return notify_success(cx, handle, ended_streak);
    }

    let is_first = before.is_none() && !is_watched;
    let trigger = if is_first { NotificationTrigger::Failed } else { NotificationTrigger::EveryFailure };
    let failing = failing.unwrap_or_else(new_streak);
    alert(cx, handle, trigger, &NotificationEvent::Failed { run: id, reason, failing });
}

/// Reports a successful run, which may have ended a failure streak, and resolves the alerts about it.
fn notify_success(cx: &mut Change<'_>, handle: RunHandle, ended_streak: Option<Arc<FailureStreak>>) {
    let run = cx.state.run(handle);
    let job = run.job;
    let id = run.id;
    let alerts = run.alerts.clone();
    let streak = ended_streak.as_ref().or(cx.state.job(job).failing.as_ref());
    let began_streak = streak.is_some_and(|streak| streak.first == id);

    match ended_streak {
        Some(failing) => notify(cx, job, &NotificationEvent::Recovered { run: id, failing }),
        None if run.root_cause().is_batch() => {}
        None => notify(cx, job, &NotificationEvent::Succeeded { run: id }),
    }

    let Some(alerts) = alerts else { return };
    runs::clear_alerts(cx, handle);
    notify_channels(cx, job, &NotificationEvent::Resolved { run: id }, |rule| {
        // Tell only the channels that were alerted about this run. If the run began a failure streak, its
        // alert covers the whole streak, so a channel that subscribes to `Recovered` gets that event instead.
        rule.includes(NotificationTrigger::Resolved)
            && alerts.iter().any(|trigger| rule.includes(*trigger))
            && !(began_streak && rule.includes(NotificationTrigger::Recovered))
    });
}

/// Reports a problem with a run to the channels that subscribe to `trigger`.
fn alert(cx: &mut Change<'_>, handle: RunHandle, trigger: NotificationTrigger, event: &NotificationEvent) {
    if notify_channels(cx, cx.state.run(handle).job, event, |rule| rule.includes(trigger)) {
        runs::record_alert(cx, handle, trigger);
    }
}

/// Notifies the channels that subscribe to an event's trigger.
pub(crate) fn notify(cx: &mut Change<'_>, job: JobHandle, event: &NotificationEvent) {
    notify_channels(cx, job, event, |rule| event.trigger().is_some_and(|trigger| rule.includes(trigger)));
}

/// Adds a notification to the outbox for each matching rule, and returns true if there was one. The rules come
/// from the job's current spec, even for a run of an earlier version.
fn notify_channels(
    cx: &mut Change<'_>,
    job: JobHandle,
    event: &NotificationEvent,
    matches: impl Fn(&Notify) -> bool,
) -> bool {
    if cx.suppress_notifications {
        return false;
    }

    let record = cx.state.job(job);
    if matches!(event, NotificationEvent::Succeeded { .. }) && cx.state.spec(record.spec).is_poller() {
        return false;
    }
    let tenant = cx.state.tenant(record.tenant);
    if tenant.is_deleted() {
        return false;
    }

    let notifications: Vec<Notification> = rules_of(cx.state, job)
        .iter()
        .filter(|notify| matches(notify))
        .map(|notify| Notification {
            job: record.name.clone(),
            to: recipients(cx.state, record.tenant, notify),
            ..Notification::new(notify.channel.clone(), tenant.name.clone(), event.clone(), cx.now)
        })
        .collect();

    cx.spend_saturating(notifications.len());
    let is_sent = !notifications.is_empty();
    for notification in notifications {
        enqueue_notification(cx, notification);
    }
    is_sent
}

/// Renders the recipients of a rule. A variable that the tenant lacks stays as it is written, so that the failed delivery
/// names it.
fn recipients(state: &State, tenant: TenantHandle, rule: &Notify) -> Vec<String> {
    let value = |variable: &Variable| match variable {
        Variable::Tenant => Ok(state.tenant(tenant).name.clone()),
        Variable::Var(name) if let Some((_, found)) = state.variable_for(tenant, name) => {
            Ok(found.value.clone())
        }
        missing => Ok::<_, Infallible>(format!("${{{missing}}}")),
    };
    let to = Vec::from_iter(rule.to.iter().flat_map(|address| address.render(value)));
    if to.iter().map(String::len).sum::<usize>() > Message::RECIPIENTS_BYTES_MAX {
        return vec![format!("more than {} bytes of addresses", Message::RECIPIENTS_BYTES_MAX)];
    }
    to
}

/// Returns a job's notification rules, or else those of its tenant.
fn rules_of(state: &State, job: JobHandle) -> &[Notify] {
    let job = state.job(job);
    state.spec(job.spec).notify.as_deref().unwrap_or(state.tenant(job.tenant).notify.as_slice())
}

/// Used as the "cancelled by" name when a run is cancelled for missing its deadline.
const DEADLINE: &str = "its deadline";

/// Arms the deadline timer for a new run.
pub(crate) fn arm_deadline(cx: &mut Change<'_>, handle: RunHandle) {
    if let Some(due) = deadline_of(cx.state, cx.state.run(handle)) {
        cx.arm(due, Timer::Deadline(handle));
    }
}

/// Disarms the deadline timer of a finished run. Retrying the run does not re-arm it, because a user is
/// already handling that run.
pub(crate) fn disarm_deadline(cx: &mut Change<'_>, handle: RunHandle) {
    if let Some(due) = deadline_of(cx.state, cx.state.run(handle)) {
        cx.disarm(due, Timer::Deadline(handle));
    }
}

/// Notifies that a run has missed its deadline, and cancels the run if the spec requires it.
pub(crate) fn on_deadline(cx: &mut Change<'_>, handle: RunHandle) {
    runs::spend_on_steps(cx, handle);
    let Some(run) = cx.state.tables.runs().get(handle) else { return };
    let (Some(deadline), Some(due)) = (cx.state.spec(run.spec).deadline, deadline_of(cx.state, run)) else {
        return;
    };

    let started = match run.state {
        RunState::Waiting(_) => false,
        RunState::Active => run.step_handles().any(|step| cx.state.step(step).attempts > 0),
        // The run was cancelled deliberately or has already finished.
        RunState::Cancelling { .. } | RunState::Ended { .. } => return,
    };

    let id = run.id;
    let logical_date = run.logical_date;
    if started {
        alert(cx, handle, NotificationTrigger::Late, &NotificationEvent::Late { run: id, logical_date, due });
    } else {
        let event = NotificationEvent::NeverStarted { run: Some(id), logical_date, due, skipped: None };
        alert(cx, handle, NotificationTrigger::NeverStarted, &event);
    }

    if deadline.cancel {
        runs::cancel_run(cx, handle, DEADLINE);
    }
}

/// Arms the deadline timer for a scheduled run that was skipped. Only the first of several consecutive
/// skips is tracked, because they usually have the same cause.
pub(crate) fn arm_missed_run_deadline(
    cx: &mut Change<'_>,
    job: JobHandle,
    logical_date: Timestamp,
    kind: OutcomeKind,
) {
    let Some(deadline) = cx.state.spec(cx.state.job(job).spec).deadline else { return };
    let earlier = cx.state.tables.outcomes().range((job, Timestamp(0))..(job, logical_date)).next_back();
    if is_missed(kind) && !earlier.is_some_and(|(_, outcome)| is_missed(outcome.kind)) {
        cx.arm(logical_date + deadline.after, Timer::Missing { job, logical_date });
    }
}

/// Notifies that a scheduled run never started, unless a later run has succeeded since.
pub(crate) fn on_missed_run(cx: &mut Change<'_>, job: JobHandle, logical_date: Timestamp) {
    let later_outcomes =
        cx.state.tables.outcomes().range((job, logical_date)..=(job, Timestamp::MAX)).count();
    cx.spend_on_reads(later_outcomes);

    let Some((due, reason)) = missed_deadline(cx.state, job, logical_date) else { return };
    let event = NotificationEvent::NeverStarted { run: None, logical_date, due, skipped: Some(reason) };
    notify(cx, job, &event);
}

/// Returns the time by which a run should succeed, or `None` if the job has no deadline or a backfill
/// or repair caused the run.
fn deadline_of(state: &State, run: &Run) -> Option<Timestamp> {
    let deadline = state.spec(run.spec).deadline?;
    let from = match run.cause.root() {
        RootCause::Schedule => run.moved_start().unwrap_or(run.logical_date),
        // Measure from the creation time, because the logical date of these runs may be far in the past.
        RootCause::Manual | RootCause::Inputs | RootCause::TriggerEvents => run.created,
        RootCause::Backfill | RootCause::Repair => return None,
    };
    Some(from + deadline.after)
}

/// Returns the deadline and skip reason for a scheduled time that had no run, unless a later run has
/// succeeded.
fn missed_deadline(
    state: &State,
    job: JobHandle,
    logical_date: Timestamp,
) -> Option<(Timestamp, SkipReason)> {
    let record = state.tables.jobs().get(job).filter(|job| job.enabled)?;
    let deadline = state.spec(record.spec).deadline?;

    // A backfill may have covered this scheduled time in the meantime.
    let OutcomeKind::Skipped(reason) = state.outcome(job, logical_date)?.kind else {
        return None;
    };

    let mut since = state.tables.outcomes().range((job, logical_date)..=(job, Timestamp::MAX));
    let succeeded_later = since.any(|(_, outcome)| outcome.succeeded);
    (!succeeded_later).then_some((logical_date + deadline.after, reason))
}

/// Returns true if a scheduled time was skipped unintentionally.
fn is_missed(kind: OutcomeKind) -> bool {
    match kind {
        OutcomeKind::Skipped(
            SkipReason::Overlap
            | SkipReason::CatchUp
            | SkipReason::Full
            | SkipReason::Upstream
            | SkipReason::Promotion,
        ) => true,
        // Only tasks are skipped for these reasons.
        OutcomeKind::Skipped(
            SkipReason::Condition
            | SkipReason::ExitCode
            | SkipReason::Timeout
            | SkipReason::NoItems
            | SkipReason::NotApproved,
        ) => false,
        // These skips result from a user's action.
        OutcomeKind::Skipped(
            SkipReason::Paused
            | SkipReason::Superseded
            | SkipReason::AlreadySucceeded
            | SkipReason::Dismissed
            | SkipReason::NotTriggered,
        )
        | OutcomeKind::Run(_) => false,
    }
}

/// Backoff between delivery attempts. Retries are limited by age, not by count.
const RETRY: Retry = Retry {
    max_attempts: u32::MAX,
    initial: Millis::from_secs(5),
    factor_milli: 2000,
    max: Millis::from_secs(3600),
    jitter: Millis(0),
    on: Vec::new(),
    not_on: Vec::new(),
};
/// A failed delivery is not retried once the notification is older than this.
const GIVE_UP_AFTER: Millis = Millis::from_secs(24 * 3600);
/// Minimum number of delivery attempts, regardless of the notification's age. A notification may be old only
/// because the servers were down.
const ATTEMPTS_MIN: u32 = 10;

/// Adds a notification to the outbox, evicting another one if the outbox is full.
fn enqueue_notification(cx: &mut Change<'_>, notification: Notification) -> NotificationHandle {
    let handle = NotificationHandle(cx.state.tables.header.next.notification);
    cx.state.tables.header.next.notification += 1;
    tables::notifications::insert(cx.state, handle, Arc::new(notification));
    evict_notification(cx);
    handle
}

/// If the outbox is over its limit, evicts a notification of the tenant that has the most, starting with the
/// oldest delivered one. If all are pending, evicts the one with the longest backoff, since it has failed most often.
fn evict_notification(cx: &mut Change<'_>) {
    let candidates = || cx.state.index.ledger.notifications.candidates(cx.state.limits.notifications as u64);
    let settled =
        candidates().next().filter(|(state, _)| !matches!(state, NotificationState::Waiting { .. }));
    let Some((_, handle)) = settled.or_else(|| candidates().next_back()) else { return };
    if let Some(evicted) = tables::notifications::remove(cx.state, &handle) {
        messages::end_sender(cx, handle, &evicted.event, "the outbox is full");
    }
}

/// Records the results of delivery attempts.
pub(crate) fn record_deliveries(cx: &mut Change<'_>, deliveries: Vec<Delivery>) -> Reply {
    for Delivery { notification, result } in deliveries {
        record_delivery(cx, notification, result);
    }
    Reply::Done
}

fn record_delivery(cx: &mut Change<'_>, handle: NotificationHandle, result: DeliveryResult) {
    // The notification may have been evicted, or an earlier command may have recorded the same result.
    let Some(notification) = cx.state.tables.notifications().get(&handle) else { return };
    let NotificationState::Waiting { .. } = notification.state else { return };

    let attempts = notification.attempts.saturating_add(1);
    let too_old = attempts >= ATTEMPTS_MIN && cx.now.since(notification.created) >= GIVE_UP_AFTER;
    // Test notifications are not retried: the user is waiting for the result, and a delivery an hour
    // later would be confusing.
    let gives_up = too_old || matches!(notification.event, NotificationEvent::Test { .. });
    let event = notification.event.clone();

    let (state, error) = match result {
        DeliveryResult::Delivered => (NotificationState::Delivered { at: cx.now }, String::new()),
        DeliveryResult::PartlyDelivered { error } => (NotificationState::Delivered { at: cx.now }, error),
        DeliveryResult::Refused { error } => (NotificationState::Abandoned { at: cx.now }, error),
        DeliveryResult::Failed { error: cause, .. } if gives_up => {
            (NotificationState::Abandoned { at: cx.now }, cause)
        }
        DeliveryResult::Failed { error: cause, wait } => {
            let wait = RETRY.backoff(attempts, 0).max(wait.min(RETRY.max));
            (NotificationState::Waiting { at: cx.now + wait }, cause)
        }
    };

    update_notification(cx, handle, |notification| {
        notification.attempts = attempts;
        notification.error.clone_from(&error);
        notification.state = state;
    });

    match state {
        NotificationState::Waiting { .. } => {}
        NotificationState::Delivered { .. } => messages::end_sender(cx, handle, &event, &error),
        NotificationState::Abandoned { .. } => {
            messages::end_sender(
                cx,
                handle,
                &event,
                if error.is_empty() { "no cause is known" } else { &error },
            );
        }
    }
}

/// Makes failed or pending notifications due immediately, and resets their backoff.
pub(crate) fn retry_notifications(cx: &mut Change<'_>, notifications: &[NotificationHandle]) -> Reply {
    let now = cx.now;
    for &handle in notifications {
        // Only a retry of its run sends the message of a task that has ended.
        let is_wanted = |notification: &&Arc<Notification>| match notification.event {
            NotificationEvent::Message { task, .. } => cx.state.message_content(handle, task).is_some(),
            _ => true,
        };
        match cx
            .state
            .tables
            .notifications()
            .get(&handle)
            .filter(is_wanted)
            .map(|notification| notification.state)
        {
            None | Some(NotificationState::Delivered { .. }) => {}
            Some(NotificationState::Abandoned { .. } | NotificationState::Waiting { .. }) => {
                cx.try_spend();
                update_notification(cx, handle, |notification| {
                    notification.attempts = 0;
                    notification.state = NotificationState::Waiting { at: now };
                });
            }
        }
    }
    Reply::Done
}

/// Sends a test notification to a channel through the regular outbox.
pub(crate) fn test_channel(cx: &mut Change<'_>, channel: String, tenant: String) -> Result<Reply, Rejection> {
    if !tenant.is_empty() {
        cx.state.resolve_tenant(&tenant)?;
    }

    let event = NotificationEvent::Test { by: cx.actor.clone() };
    let notification = enqueue_notification(cx, Notification::new(channel, tenant, event, cx.now));
    Ok(Reply::Enqueued { notification })
}

/// Removes one of a deleted tenant's notifications. Returns false if it has none.
pub(crate) fn erase_notification(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let Some((_, handle)) = cx.state.index.ledger.notifications.first_of(tenant) else { return false };

    tables::notifications::remove(cx.state, &handle);
    true
}

fn update_notification(
    cx: &mut Change<'_>,
    handle: NotificationHandle,
    change: impl FnOnce(&mut Notification),
) {
    tables::notifications::update(cx.state, &handle, |notification| change(Arc::make_mut(notification)));
}

pub(crate) fn rewind_notifications(cx: &mut Change<'_>, shift: Shift) {
    tables::notifications::rewrite(cx.state, |notification| {
        let notification = Arc::make_mut(notification);
        shift.move_event(&mut notification.created);
        match &mut notification.state {
            NotificationState::Delivered { at } | NotificationState::Abandoned { at } => shift.move_event(at),
            NotificationState::Waiting { at } => shift.move_deadline(at),
        }
    });
}

pub(crate) fn outbox_is_bounded(state: &State) -> Check {
    let notifications = state.tables.notifications().len();
    let limit = state.limits.notifications;
    ensure("the outbox is bounded", notifications <= limit, || {
        format!("{notifications} notifications, limit {limit}")
    })
}

impl Index {
    /// Returns the notifications that are due for delivery, most overdue first.
    pub fn notifications_due(&self, now: Timestamp) -> impl Iterator<Item = NotificationHandle> + '_ {
        let first = (NotificationState::Waiting { at: Timestamp(0) }, NotificationHandle(0));
        let last = (NotificationState::Waiting { at: now }, NotificationHandle(u64::MAX));
        self.notification_states().range(first..=last).map(|(_, notification)| *notification)
    }
}
