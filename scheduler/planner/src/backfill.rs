//! Selects the logical dates of a backfill, based on the state at the time of the request.
//!
//! If a daily job succeeded on May 1, failed on May 2 and did not run on May 3, mode `missing` selects May 3, `failed`
//! selects May 2 and 3, and `all` selects all three. Omissions that could surprise the user are explained.

use std::collections::BTreeSet;

use berth_state::apply::backfill::LOGICAL_DATES_MAX;
use berth_state::runs::{ALL_DATES, DateStatus};
use berth_state::{State, runs};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, UpstreamResult};
use berth_types::model::ParamsKey;
use berth_types::model::{Outcome, OutcomeKind};
use berth_types::name::pluralize;
use berth_types::time::{DayOrTime, RequestedDate, Timestamp};

use crate::due::period;
use crate::due::timetable::{self, LimitedCalendar, Timetable};
use crate::health;

/// Maximum number of scheduled times to scan.
const SCANNED_MAX: usize = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Missing,
    Failed,
    All,
}

impl Mode {
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Missing => "missing",
            Mode::Failed => "failed",
            Mode::All => "all",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub from: RequestedDate,
    /// `None` means now.
    pub until: Option<RequestedDate>,
    pub mode: Mode,
    pub no_downstream: bool,
    /// Stands for the parameter values of the runs.
    pub key: ParamsKey,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("`until`, which defaults to now, is earlier than `from`")]
    ReversedRange,
    #[error(
        "with `on: failed` or `on: ended`, only an upstream run can trigger it; use `berth job run JOB --as-of TIME`"
    )]
    ReactsToResults,
    #[error(
        "it has no schedule, no scheduled upstream job and no history; use `berth job run JOB --as-of TIME`"
    )]
    NoDates,
    #[error(
        "its history no longer says whether it has run until {}; choose a later start time, or use mode `all`",
        .until.rfc3339()
    )]
    Forgotten { until: Timestamp },
    #[error(
        "the runs would wait for job {job}, whose history no longer says whether it has run until {}; choose a later \
         start time, or first backfill that job with mode `all`",
        .until.rfc3339()
    )]
    ForgottenUpstream { job: String, until: Timestamp },
    #[error(
        "a backfill can run at most 10,000 dates and examine at most 100,000 scheduled times; choose a shorter range"
    )]
    TooManyDates,
    #[error(transparent)]
    Timetable(#[from] timetable::Error),
}

#[derive(Debug, Default)]
pub struct Selection {
    /// The dates to run, oldest first.
    pub dates: Vec<Timestamp>,
    /// The number of dates that were left out although their run failed.
    failed: u32,
    /// The commands for the dates that were left out because they failed with other values than the defaults.
    reruns: Vec<String>,
    /// When the current schedule came into force, if the range begins before that.
    edit: Option<Timestamp>,
}

impl Selection {
    /// Points out the dates in the range that will still have no successful run after the backfill.
    pub fn exclusions(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.failed > 0 {
            let dates = pluralize(self.failed, "date");
            lines.push(format!("not included: {dates} whose run failed; use mode `failed` to retry"));
        }

        if let Some(command) = self.reruns.first() {
            lines.push(format!(
                "not included: {} whose run failed with other parameters than the defaults; start with {command}",
                pluralize(self.reruns.len() as u64, "date")
            ));
        }

        if let Some(edit) = self.edit {
            lines.push(format!(
                "not included: times before {} that only the current schedule has, because an earlier one was in force",
                edit.rfc3339()
            ));
        }
        lines
    }
}

/// Returns the dates that a backfill of a job would run. `now` decides which day is today.
///
/// # Errors
/// Fails if the job has no dates to backfill, or if the backfill would repeat successes or could never end.
pub fn select(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    request: Request,
    now: Timestamp,
) -> Result<Selection, Error> {
    let timetable = Timetable::of(state, job);
    let from = timetable.absolute(calendar, request.from, now);
    let until = request.until.map_or(DayOrTime::Time(now), |until| timetable.absolute(calendar, until, now));
    let start = *timetable.span(calendar, from).start();
    if start > *timetable.span(calendar, until).end() {
        return Err(Error::ReversedRange);
    }

    let candidates = dates_in_range(state, calendar, &timetable, from, until)?;
    let mode = request.mode;
    if mode != Mode::All && candidates.iter().any(|date| state.has_forgotten(job, *date)) {
        return Err(Error::Forgotten { until: state.job(job).evicted_until.unwrap_or_default() });
    }

    let mut selection = Selection { edit: timetable.edit_after(start), ..Selection::default() };
    for date in candidates {
        if request.key != ParamsKey::DEFAULTS {
            // Each set of values has its own result for a date.
            let outcome = runs::outcome_for(state, job, date, request.key);
            match (mode, runs::status_of(state, outcome)) {
                (Mode::All, _) | (_, DateStatus::Missing) | (Mode::Failed, DateStatus::Failed(_)) => {
                    selection.dates.push(date)
                }
                (Mode::Missing, DateStatus::Failed(_)) => selection.failed += 1,
                (_, DateStatus::Succeeded | DateStatus::Unfinished(_)) => {}
            }
            continue;
        }

        // This backfill uses the default parameters. If this date failed with other values, a success with
        // the defaults would hide that failure, so give the user the command that repeats it instead.
        if mode != Mode::All
            && let Some(remedy) = health::remedy_for_failed_values(state, job, date)
        {
            selection.reruns.push(remedy.describe(state));
            continue;
        }

        match (mode, state.date_status(job, date)) {
            (Mode::All, _) => selection.dates.push(date),
            _ if state.is_backfilled(job, date, request.no_downstream, request.key) => {}
            (_, DateStatus::Unfinished(_)) => {}

            // A date that has succeeded gets here if a downstream job lacks its run. The requested run is
            // then skipped, but triggers that job.
            (_, DateStatus::Missing | DateStatus::Succeeded) | (Mode::Failed, DateStatus::Failed(_)) => {
                selection.dates.push(date);
            }
            (Mode::Missing, DateStatus::Failed(_)) => selection.failed += 1,
        }
    }

    if selection.dates.len() > LOGICAL_DATES_MAX {
        return Err(Error::TooManyDates);
    }
    if let Some(first) = selection.dates.first() {
        check_upstream_history(state, calendar, job, *first)?;
    }
    Ok(selection)
}

/// Returns a job's logical dates in a range, up to the present. A job without a schedule also has the dates of the runs
/// that no schedule has caused.
fn dates_in_range(
    state: &State,
    calendar: &mut dyn Calendar,
    timetable: &Timetable<'_>,
    from: DayOrTime,
    mut until: DayOrTime,
) -> Result<BTreeSet<Timestamp>, Error> {
    let job = timetable.job();
    let spec = state.spec(state.job(job).spec);
    if spec.after.as_ref().is_some_and(|after| after.on != UpstreamResult::Succeeded) {
        return Err(Error::ReactsToResults);
    }
    if !timetable.has_schedule() && state.outcomes_in(job, ALL_DATES).next().is_none() {
        return Err(Error::NoDates);
    }

    if *timetable.span(calendar, until).start() > state.time() {
        until = DayOrTime::Time(state.time());
    }
    let mut dates = BTreeSet::from_iter(timetable.requested_dates(calendar, from, until, SCANNED_MAX + 1)?);

    if spec.schedule.is_none() {
        // A regular skip that the timetable lacks is for a date that an edit has moved or taken away.
        let has_timetable = runs::has_timetable(state, job);
        let counts = |outcome: &Outcome| {
            !has_timetable || outcome.ad_hoc || matches!(outcome.kind, OutcomeKind::Run(_))
        };

        let range = *timetable.span(calendar, from).start()..=*timetable.span(calendar, until).end();
        let history = state.outcomes_in(job, range).take(SCANNED_MAX + 1);
        dates.extend(history.filter(|(_, outcome)| counts(outcome)).map(|(date, _)| date));
    }

    dates.retain(|date| *date <= state.time());
    if dates.len() > SCANNED_MAX { Err(Error::TooManyDates) } else { Ok(dates) }
}

/// Fails if the run for a date would wait for an upstream date whose outcome is no longer known.
fn check_upstream_history(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    date: Timestamp,
) -> Result<(), Error> {
    let times = period::upstream_dates(state, &mut LimitedCalendar::for_run(calendar), job, date);
    let Some((upstream, _)) =
        times.into_iter().flatten().find(|(upstream, time)| state.has_forgotten(*upstream, *time))
    else {
        return Ok(());
    };

    let upstream = state.job(upstream);
    Err(Error::ForgottenUpstream {
        job: upstream.name.clone(),
        until: upstream.evicted_until.unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_error_states_both_limits() {
        assert_eq!((LOGICAL_DATES_MAX, SCANNED_MAX), (10_000, 100_000));
        let text = Error::TooManyDates.to_string();
        assert!(text.contains("10,000 dates") && text.contains("100,000 scheduled times"), "{text}");
    }
}
