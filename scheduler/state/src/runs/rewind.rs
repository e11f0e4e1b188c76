//! Moves the timestamps in this subsystem's records back, for `ResetClock`.
//!
//! Cluster time normally only advances, so a leader with a wrong clock can leave it far in the future. An
//! operator then resets it. `Shift` holds the new time (`to`) and the distance (`by`), and maps both the
//! times of past events and pending deadlines. Logical dates, the scheduled times that runs stand for, are
//! not moved.

use std::sync::Arc;

use super::successes::forget_successes_after;
use berth_types::id::JobHandle;
use berth_types::model::{Cursor, Job, OutcomeKind, RunState, RunWait, TaskState, Timer};
use berth_types::time::{Millis, Timestamp};

use super::ledger::rewind_ledger;
use super::outcomes::spans::last_folded_date;
use super::records::update_schedule;
use super::run::timeout::times_out_at;
use super::tables;
use crate::hooks;
use crate::store::{Change, Shift};

/// Arms the timeouts of the active runs again after a reset.
///
/// A timeout that has already fired may now lie in the future, so its run can requeue tasks. It must fire a
/// second time to end those.
pub(crate) fn rearm_run_timeouts(cx: &mut Change<'_>, now: Timestamp) {
    for (_, handle) in cx.state.index.active_runs().clone() {
        let run = cx.state.run(handle);
        if let Some(at) = times_out_at(cx.state, run)
            && at > now
            && run.state == RunState::Active
        {
            cx.arm(at, Timer::Timeout(handle));
        }
    }
}

/// Moves a job's timestamps back, including its cursor, the last scheduled time that it has processed.
///
/// The schedule will pass the times after the new cursor again. Those that were skipped are forgotten, so
/// that they can run. Those that ran keep their outcomes (recorded results), which is what prevents a second
/// run. An evicted outcome or a span cannot do that, so the cursor never moves before those.
pub(crate) fn rewind_job(cx: &mut Change<'_>, handle: JobHandle, shift: Shift) {
    let job = cx.state.job(handle);
    let last = shift.to.max(job.evicted_until.max(last_folded_date(cx.state, handle)).unwrap_or_default());
    let count = cx.state.spec(job.spec).schedule.as_ref().and_then(|schedule| schedule.count);

    let future = cx.state.tables.outcomes().range((handle, last + Millis(1))..=(handle, Timestamp::MAX));
    let future: Vec<_> = future.map(|((_, date), outcome)| (*date, outcome.clone())).collect();
    let mut passed = 0u32;
    for (date, outcome) in future {
        passed = passed.saturating_add(outcome.count);
        if matches!(outcome.kind, OutcomeKind::Skipped(_)) && !hooks::has_fired(cx.state, handle, date) {
            tables::outcomes::remove(cx.state, &(handle, date));
        }
    }

    // A schedule with `count` fires a limited number of times. Give back the times that the cursor will pass
    // again, or they would be deducted twice.
    let refund = |remaining: Option<u32>| Some(remaining?.saturating_add(passed).min(count?));
    update_schedule(cx, handle, |job| {
        if let Some(cursor) = job.cursor.filter(|cursor| cursor.last > last) {
            job.cursor =
                Some(Cursor { last, next: Some(last), remaining: refund(cursor.remaining), ..cursor });
        }
        job.suspended_count = refund(job.suspended_count);
        rewind_job_times(job, shift);
    });
    rewind_ledger(cx, handle, shift);
    forget_successes_after(cx, handle, shift.to);
}

fn rewind_job_times(job: &mut Job, shift: Shift) {
    shift.move_event(&mut job.created);
    shift.move_event(&mut job.updated);
    job.health_date = job.health_date.min(shift.to);

    job.superseded.retain(|schedule| schedule.last < shift.to);
    let superseded = job.superseded.iter_mut().map(|schedule| &mut schedule.until);
    for until in superseded.chain(job.past_schedules.iter_mut().map(|schedule| &mut schedule.until)) {
        *until = (*until).min(shift.to);
    }

    if let Some(pause) = &mut job.pause {
        shift.move_event(&mut Arc::make_mut(pause).since);
    }
    if let Some(failing) = &mut job.failing {
        shift.move_event(&mut Arc::make_mut(failing).since);
    }
}

pub(crate) fn rewind_runs(cx: &mut Change<'_>, shift: Shift) {
    tables::runs::rewrite(cx.state, |run| {
        shift.move_event(&mut run.created);
        run.started = run.started.map(|at| shift.event(at));
        match &mut run.state {
            RunState::Ended { at, .. } => shift.move_event(at),
            RunState::Waiting(RunWait::Until(due)) => shift.move_deadline(due),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => {}
        }
        if let Some(retries) = &mut run.retries {
            shift.move_event(&mut Arc::make_mut(retries).at);
        }
    });

    tables::remote_cancels::rewrite(cx.state, |until| *until = shift.deadline(*until));
    tables::steps::rewrite(cx.state, |step| {
        for at in step.times.iter_mut() {
            shift.move_event(at);
        }
        step.cleanup_until = step.cleanup_until.map(|due| shift.deadline(due));
    });
    tables::tasks::rewrite(cx.state, |task| {
        if let TaskState::Backoff { until } = &mut task.state {
            shift.move_deadline(until);
        }
    });

    // An attempt's other times come from its node's clock.
    tables::attempts::rewrite(cx.state, |attempt| shift.move_event(&mut attempt.placed));
    tables::control_attempts::rewrite(cx.state, |attempt| {
        let attempt = Arc::make_mut(attempt);
        attempt.expires = attempt.expires.map(|due| shift.counted_from(attempt.started, due));
        shift.move_event(&mut attempt.started);
        if let Some((_, at)) = &mut attempt.ended {
            shift.move_event(at);
        }
    });

    tables::open_dates::rewrite(cx.state, |open| shift.move_event(&mut open.since));
    tables::reservations::rewrite(cx.state, |reservation| {
        shift.move_event(&mut reservation.since);
        reservation.free_at = reservation.free_at.map(|due| shift.deadline(due));
    });
    tables::summaries::rewrite(cx.state, |summary| {
        shift.move_event(&mut summary.created);
        shift.move_event(&mut summary.ended);
    });
}
