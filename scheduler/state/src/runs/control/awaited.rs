//! `wait_for_run`: which logical date a task waits for, and why it still does (`docs/adr/0137`).
//!
//! A `wait_for_run` task succeeds once another job has succeeded for a logical date, the scheduled time that
//! a run stands for. The task gives a day or a time, by default its own run's date, and that need not be on
//! the other job's schedule. The leader therefore calls `resolve` when it starts the task. For a job that
//! runs daily at 02:00, both "March 5" and "March 5, 06:00" become March 5, 02:00.

use berth_types::command::ControlInput;
use berth_types::id::JobHandle;
use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{AwaitedRun, Calendar, Control};
use berth_types::model::Step;
use berth_types::reason::{EndReason, REASON_TEXT_MAX};
use berth_types::time::{DayOrTime, Millis, Timestamp};

use crate::hooks::{LimitedCalendar, Timetable};
use crate::runs::assignment::DateFormatter;
use crate::runs::outcomes::join::values_of;
use crate::runs::outcomes::{DateStatus, date_sources, is_current, run_command, window_of};
use crate::runs::templates::check_runnable;
use crate::{State, hooks};

/// Replaces the date that a `wait_for_run` task gives with a logical date of its job, and leaves other inputs as they are.
/// Returns `None` if the job's schedule cannot be evaluated now.
pub(super) fn resolve(
    state: &State,
    step: &Step,
    input: ControlInput,
    format_date: DateFormatter,
    calendar: &mut dyn Calendar,
) -> Option<ControlInput> {
    let Some(Control::Await(awaited)) = state.task_spec(step).control() else { return Some(input) };
    let fail = |cause: &str| {
        let reason = EndReason::StartFailed(format!("cannot wait for job `{}`: {cause}", awaited.job).into());
        Some(ControlInput::Failed(reason.truncate_text(REASON_TEXT_MAX)))
    };

    let given = match &input {
        ControlInput::Date(date) => DayOrTime::Time(*date),
        ControlInput::Message(text) => match DayOrTime::parse(text) {
            Some(given) => given,
            None => return fail(&format!("`{text:.40}` is not {}", DayOrTime::EXPECTED)),
        },
        ControlInput::Params(_) | ControlInput::Delay | ControlInput::Failed(_) => return Some(input),
    };

    let Some(job) = state.job_named(state.tenant_of_step(step), &awaited.job) else {
        return fail("it does not exist; register it with `berth job apply`");
    };
    if let Err(rejection) = check_runnable(state, job) {
        return fail(&rejection.to_string());
    }

    let run = state.run(step.run);
    let timetable = Timetable::of(state, job);
    let mut calendar = LimitedCalendar::for_run(calendar);
    if !timetable.is_supported(&mut calendar) {
        return None;
    }

    let span = timetable.span(given, format_date);
    let date = if date_sources(state, job).is_empty() {
        // No schedule determines the job's dates, so there is none to round to. The date of an ad hoc run is
        // just the instant of its request, for which the other job would never have a run.
        if run.ad_hoc && matches!(given, DayOrTime::Time(_)) && follows_own_date(awaited) {
            return fail("it has no scheduled times, and this run has no date; set `date`, or use `--as-of`");
        }

        let start = *span.start();
        timetable.times(&mut calendar, span, 1).pop().unwrap_or(start)
    } else {
        // Wait for the latest scheduled time that is not after the given day or time.
        let until = *span.end() + Millis(1);
        let Some(time) = timetable.last_before(&mut calendar, until) else {
            return fail(&format!("no scheduled time was found before {}", until.rfc3339()));
        };
        match timetable.former_time(&mut calendar, time, format_date) {
            Ok(Some(former)) if !calendar.is_exhausted() => former,
            Ok(_) => time,
            Err(error) => return fail(&error.to_string()),
        }
    };

    if job == run.job && date == run.logical_date {
        return fail("a run cannot wait for its own date");
    }

    // A job's history is bounded. If the date's result may have been dropped, the task could wait forever.
    let may_be_evicted = state.job(job).evicted_until.is_some_and(|until| date <= until);
    if state.date_status(job, date) == DateStatus::Missing && may_be_evicted {
        return fail(&format!(
            "{} is no longer in its history; check it, and mark this task",
            date.rfc3339()
        ));
    }
    Some(ControlInput::Date(date))
}

/// Returns true if the awaited time is the waiting run's logical date, or an offset from it.
fn follows_own_date(awaited: &AwaitedRun) -> bool {
    let keeps_time = |variable: &Variable| {
        matches!(variable, Variable::RunLogicalDate)
            || matches!(variable, Variable::Date(date) if date.is_offset())
    };
    awaited.date.as_ref().is_none_or(|date| date.variables().any(keeps_time))
}

/// Explains why a job has not succeeded for a date yet.
pub(super) fn describe(state: &State, job: JobHandle, date: Timestamp) -> String {
    let Some(record) = state.tables.jobs().get(job).filter(|job| !job.deleted) else {
        return "the job that it waits for was deleted; cancel this run".to_owned();
    };

    let name = &record.name;
    let time = date.rfc3339();
    let blocker = window_of(state, job, date).and_then(|window| hooks::window_blocker(state, window));
    let values = state.tables.outcomes().get(&(job, date)).and_then(|outcome| values_of(state, job, outcome));
    let rerun = format!("`{}`", run_command(name, date, values));

    let status = match state.date_status(job, date) {
        DateStatus::Succeeded => match blocker {
            Some(blocker) => format!("has succeeded, but {}", blocker.describe(state)),
            None if is_current(state, job, date) => "has just succeeded".to_owned(),
            None => format!("is stale; run {rerun}"),
        },
        DateStatus::Failed(run) if state.run_with_id(run).is_none() => format!("has failed; run {rerun}"),
        DateStatus::Unfinished(run) => format!("is in progress as run {run}"),
        DateStatus::Failed(run) => format!("has failed; run `berth run retry {run}`"),
        DateStatus::Missing if date > state.time() => "is not due yet".to_owned(),
        DateStatus::Missing => format!("has no run; start one with {rerun}"),
    };
    format!("job {name} for {time} {status}")
}
