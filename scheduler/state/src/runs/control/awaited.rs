//! `wait_for_run`: which logical dates a task waits for, and when it ends (`docs/design/schedules.md`).
//!
//! The task gives a day or a time, by default its own run's date, and that need not be on the other job's schedule. The
//! leader therefore finds the times when it starts the task, and again after an edit of that schedule. For a job that
//! runs every six hours, "March 5" becomes the four times of that day, and "March 5, 07:00" becomes 06:00.
//!
//! The task succeeds once the other job has for all of these times, with the parameters that both jobs declare. It is
//! indexed by one time that is still lacking, whose success makes it look for the next.

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::id::{JobHandle, TaskHandle};
use berth_types::model::{AwaitedTimes, ControlAttempt, ControlSubject, Interval, Run, Window, WorkItem};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::lifecycle::{end_control_task, store_control_attempt};
use super::run_of_task;
use crate::State;
use crate::runs::admission::is_judged_as_whole;
use crate::runs::admission::needs::Need;
use crate::runs::outcomes::is_readable;
use crate::runs::outcomes::join::input_of;
use crate::store::Change;

/// Why a task cannot wait for a day.
pub const TOO_MANY_TIMES: &str = "its scheduled times are too many or take too long to find; name a time instead of a day, or simplify `except`";

/// Returns what a task waits for at first, or `None` if there are no times.
pub(super) fn subject_for(job: JobHandle, awaited: AwaitedTimes) -> Option<ControlSubject> {
    let date = *awaited.times.first()?;
    Some(ControlSubject::Date { job, date, awaited: Arc::new(awaited), is_outdated: false })
}

/// Returns true if a run may read the result of a job for a time.
fn is_met(state: &State, run: &Run, job: JobHandle, time: Timestamp, reads: &mut usize) -> bool {
    *reads += 1;
    let input = input_of(state, run, job, time, reads);
    if is_judged_as_whole(state, job, time, input) {
        return is_readable(state, job, time);
    }
    input.is_some_and(|outcome| outcome.succeeded && !outcome.stale)
}

/// Ends a `wait_for_run` task whose times have all succeeded, or moves it on to one that has not.
pub(super) fn check_waiter(cx: &mut Change<'_>, task: TaskHandle) {
    let Some(attempt) = cx.state.live_control_attempt(task).cloned() else { return };
    let ControlSubject::Date { job, date, awaited, is_outdated: false } = attempt.subject.clone() else {
        return;
    };
    let Some(record) = cx.state.tables.jobs().get(job) else { return };

    if record.retimed != awaited.retimed {
        let subject = ControlSubject::Date { job, date, awaited, is_outdated: true };
        return store_control_attempt(cx, task, ControlAttempt { subject, ..attempt });
    }

    // The earlier times have succeeded before, so they come last. One of them may be running again by now.
    let (earlier, later) = awaited.times.split_at(awaited.times.partition_point(|time| *time < date));
    let run = run_of_task(cx.state, task);
    let mut reads = 0;
    let unmet =
        later.iter().chain(earlier).copied().find(|time| !is_met(cx.state, run, job, *time, &mut reads));
    cx.spend_on_reads(reads);

    match unmet {
        None => end_control_task(cx, task, EndReason::Succeeded),
        Some(next) if next == date => {}
        Some(date) => {
            let subject = ControlSubject::Date { job, date, awaited, is_outdated: false };
            store_control_attempt(cx, task, ControlAttempt { subject, ..attempt });
        }
    }
}

/// Gives a task whose times were outdated those that the leader has found since.
pub(crate) fn set_awaited_times(cx: &mut Change<'_>, task: TaskHandle, interval: Interval) {
    let Some(attempt) = cx.state.live_control_attempt(task).cloned() else { return };
    let ControlSubject::Date { job, ref awaited, is_outdated: true, .. } = attempt.subject else { return };

    let times = interval.times.concat();
    let Some(subject) =
        subject_for(job, AwaitedTimes { given: awaited.given, times, retimed: interval.retimed })
    else {
        let cause = if interval.overflowed { TOO_MANY_TIMES } else { "it has no such time any more" };
        let reason = EndReason::StartFailed(format!("cannot wait for the edited job: {cause}").into());
        return end_control_task(cx, task, reason);
    };

    store_control_attempt(cx, task, ControlAttempt { subject, ..attempt });
    check_waiter(cx, task);
}

fn next_waiter(
    state: &State,
    job: JobHandle,
    date: Timestamp,
    from: TaskHandle,
) -> Option<(Timestamp, TaskHandle)> {
    let &(other, date, task) = state.index.awaited_dates().get_next(&(job, date, from))?;
    (other == job).then_some((date, task))
}

/// Queues a check of the tasks that wait for these dates of a job.
pub(in crate::runs) fn wake_waiters(cx: &mut Change<'_>, job: JobHandle, dates: RangeInclusive<Timestamp>) {
    let (first, until) = dates.into_inner();
    if let Some((date, from)) =
        next_waiter(cx.state, job, first, TaskHandle(0)).filter(|(date, _)| *date <= until)
    {
        cx.enqueue_work(WorkItem::CheckWaiters { job, date, from, until });
    }
}

/// Checks the first task in a range of waiters, and queues the rest.
pub(crate) fn check_waiters(
    cx: &mut Change<'_>,
    job: JobHandle,
    dates: RangeInclusive<Timestamp>,
    from: TaskHandle,
) {
    let (first, until) = dates.into_inner();
    let Some((date, task)) = next_waiter(cx.state, job, first, from).filter(|(date, _)| *date <= until)
    else {
        return;
    };

    check_waiter(cx, task);
    cx.enqueue_work(WorkItem::CheckWaiters { job, date, from: TaskHandle(task.0 + 1), until });
}

/// Wakes the tasks that wait for the logical dates of a time window, which another date's run may have rebuilt.
pub(crate) fn wake_window_waiters(cx: &mut Change<'_>, window: Window) {
    let Some(job) = cx.state.dataset(window.dataset).job else { return };
    if cx.state.index.awaited_dates().is_empty() {
        return;
    }

    // A run writes the last window that has ended by its logical date, so the dates are those of the next window.
    let dates = cx.state.grid(window.dataset).range(window.number + 1);
    wake_waiters(cx, job, dates.start..=dates.end - Millis(1));
}

/// Returns the times that a live `wait_for_run` task still needs.
pub fn awaited_needs(state: &State, task: TaskHandle) -> Vec<Need> {
    let subject = state.live_control_attempt(task).map(|attempt| &attempt.subject);
    let Some(&ControlSubject::Date { job, ref awaited, is_outdated: false, .. }) = subject else {
        return Vec::new();
    };
    if state.tables.jobs().get(job).is_none_or(|job| job.deleted) {
        return Vec::new();
    }

    let run = run_of_task(state, task);
    let unmet = awaited.times.iter().filter(|time| !is_met(state, run, job, **time, &mut 0));
    Need::collect(unmet.map(|time| Need::of(state, run, job, *time)))
}
