//! Finds the logical dates that a `wait_for_run` task waits for, from the day or the time that it gives.

use berth_state::State;
use berth_state::runs::{TOO_MANY_TIMES, check_runnable, date_sources};
use berth_types::command::ControlInput;
use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{AwaitedRun, Calendar, Control};
use berth_types::model::{AwaitedTimes, Interval, Step};
use berth_types::reason::{EndReason, REASON_TEXT_MAX};
use berth_types::time::DayOrTime;

use super::period;
use super::timetable::LimitedCalendar;

/// Replaces the date that a `wait_for_run` task gives with logical dates of its job, and leaves other inputs as they are.
/// Returns `None` if the job's schedule cannot be evaluated now.
pub(super) fn resolve(
    state: &State,
    step: &Step,
    input: ControlInput,
    calendar: &mut dyn Calendar,
) -> Option<ControlInput> {
    let Some(Control::Await(awaited)) = state.task_spec(step).control() else { return Some(input) };
    let fail = |cause: &str| {
        let reason = EndReason::StartFailed(format!("cannot wait for job `{}`: {cause}", awaited.job).into());
        Some(ControlInput::Failed(reason.truncate_text(REASON_TEXT_MAX)))
    };

    let mut given = match &input {
        ControlInput::Date(date) => DayOrTime::Time(*date),
        ControlInput::Message(text) => match DayOrTime::parse(text) {
            Some(given) => given,
            None => return fail(&format!("`{text:.40}` is not {}", DayOrTime::EXPECTED)),
        },
        ControlInput::Times(_)
        | ControlInput::Params(_)
        | ControlInput::Delay
        | ControlInput::Failed(_)
        | ControlInput::Notification { .. } => {
            return Some(input);
        }
    };

    let Some(job) = state.job_named(state.tenant_of_step(step), &awaited.job) else {
        return fail("it does not exist; register it with `berth job apply`");
    };
    if let Err(rejection) = check_runnable(state, job) {
        return fail(&rejection.to_string());
    }

    // The date of an ad hoc run is just the instant of its request, for which a job without scheduled times would
    // never have a run.
    let run = state.run(step.run);
    let has_no_date = run.ad_hoc && matches!(given, DayOrTime::Time(_)) && follows_own_date(awaited);
    if has_no_date && date_sources(state, job).is_empty() {
        return fail("it has no scheduled times, and this run has no date; set `date`, or use `--as-of`");
    }

    let mut calendar = LimitedCalendar::for_run(calendar);
    if let ControlInput::Date(date) = input
        && !run.ad_hoc
    {
        given = DayOrTime::Time(period::awaited_time(state, &mut calendar, run.job, job, date));
    }

    let times = period::awaited_times(state, &mut calendar, job, given)?;
    if calendar.is_exhausted() || times.len() > Interval::TIMES_MAX {
        return fail(TOO_MANY_TIMES);
    }
    if times.is_empty() {
        let (DayOrTime::Day(until) | DayOrTime::Time(until)) = given;
        return fail(&format!("no scheduled time was found before {}", until.rfc3339()));
    }
    if job == run.job && times.contains(&run.logical_date) {
        return fail("a run cannot wait for its own date");
    }

    // A job's history is bounded. If a date's result may have been dropped, the task could wait forever.
    if let Some(time) = times.iter().find(|time| state.has_forgotten(job, **time)) {
        return fail(&format!(
            "{} is no longer in its history; check it, and mark this task",
            time.rfc3339()
        ));
    }

    Some(ControlInput::Times(AwaitedTimes { given, times, retimed: state.job(job).retimed }))
}

/// Returns true if the awaited time is the waiting run's logical date, or an offset from it.
fn follows_own_date(awaited: &AwaitedRun) -> bool {
    let keeps_time = |variable: &Variable| {
        matches!(variable, Variable::RunLogicalDate)
            || matches!(variable, Variable::Date(date) if date.is_offset())
    };
    awaited.date.as_ref().is_none_or(|date| date.variables().any(keeps_time))
}
