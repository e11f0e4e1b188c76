//! Says which upstream runs a run needs: those for the upstream times of its period (`docs/design/schedules.md#periods`).
//!
//! [`upstream_times`] is that rule, for `after`, `wait_for_run`, backfills and the health check. The ways to follow a
//! job differ only in their [`Period`]. Which run of an upstream time has the right parameters is decided in
//! `runs/outcomes/join.rs`.
//!
//! All of this needs a calendar, so only the leader and the API call it. A result is incomplete if it has exhausted the
//! calendar, and `None` if a schedule cannot be evaluated now.

use std::ops::RangeInclusive;

use berth_state::{State, runs};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, JoinPolicy, UpstreamJobs};
use berth_types::model::Interval;
use berth_types::time::{DayOrTime, Millis, Timestamp};

use super::timetable::{LimitedCalendar, Timetable};

const DAY: Millis = Millis::from_secs(24 * 3600);
/// The longest time between two runs of a job that runs every day, with a change of daylight saving time.
const DAILY_GAP_MAX: Millis = Millis::from_secs(26 * 3600);

/// The part of an upstream job's timetable that a run stands for.
#[derive(Debug, Clone, Copy)]
enum Period {
    /// The times after `from`, up to and including `until`. A run with a schedule has this period.
    Span { from: Timestamp, until: Timestamp },
    /// The times of a calendar day in the upstream job's own zone. The day is given as its start in UTC.
    Day(Timestamp),
    /// The last time up to and including this one.
    Until(Timestamp),
}

/// Returns an upstream job's logical dates in a period, up to one more than an interval can hold.
fn upstream_times(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    upstream: JobHandle,
    period: Period,
) -> Option<Vec<Timestamp>> {
    let timetable = Timetable::of(state, upstream);
    if !timetable.is_supported(calendar) {
        return None;
    }

    match period {
        Period::Span { from, until } => {
            Some(dates_in(state, calendar, upstream, &timetable, from + Millis(1)..=until))
        }
        Period::Day(day) => {
            let range = timetable.span(calendar, DayOrTime::Day(day));
            if timetable.daily_day(calendar, *range.end()).is_some() {
                return Some(timetable.dates_on(calendar, day));
            }
            Some(dates_in(state, calendar, upstream, &timetable, range))
        }
        Period::Until(until) => Some(Vec::from_iter(last_date(calendar, &timetable, until))),
    }
}

fn dates_in(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    timetable: &Timetable<'_>,
    range: RangeInclusive<Timestamp>,
) -> Vec<Timestamp> {
    let mut times;
    if timetable.inherits_days(calendar, *range.end()) {
        times = timetable.inherited_dates(calendar, range.clone(), Interval::TIMES_MAX + 1);
    } else {
        times = timetable.times(calendar, range.clone(), Interval::TIMES_MAX + 1);

        // A schedule with a `count` has no times beyond it.
        if let Some(cursor) = state.job(job).cursor
            && let Some(remaining) = cursor.remaining
        {
            let fired = times.partition_point(|time| *time <= cursor.last);
            times.truncate(fired + remaining as usize);
        }

        // If the job was edited, wait for the dates that it really ran for, and not for past times that only its new
        // triggers produce.
        if times.len() <= Interval::TIMES_MAX {
            times = timetable.with_former_times(range.clone(), times);
        }
    }

    times.extend(timetable.lost_dates(calendar, &range));
    times.sort_unstable();
    times.dedup();
    times
}

fn last_date(
    calendar: &mut LimitedCalendar<'_>,
    timetable: &Timetable<'_>,
    until: Timestamp,
) -> Option<Timestamp> {
    let time = timetable.last_before(calendar, until + Millis(1))?;
    if timetable.inherits_days(calendar, time) {
        let earlier = timetable.last_before(calendar, time).unwrap_or(time) - runs::DAY_MARGIN;
        return timetable.inherited_dates(calendar, earlier..=until, usize::MAX).pop().or(Some(time));
    }
    timetable.former_time(calendar, time).ok().flatten().or(Some(time))
}

/// Returns the times of the jobs in `after` that the run of `job` for `date` needs.
pub(crate) fn needs_of(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    after: &UpstreamJobs,
    date: Timestamp,
) -> Option<Interval> {
    let mut interval = match after.join {
        JoinPolicy::Window => needs_of_window(state, calendar, job, after, date)?,
        JoinPolicy::Latest if !have_same_days(state, calendar, job, after)? => Interval::default(),
        JoinPolicy::SameRun | JoinPolicy::Latest => needs_of_join(state, calendar, job, after, date)?,
    };

    interval.overflowed = interval.count() > Interval::TIMES_MAX || calendar.is_exhausted();
    if interval.overflowed {
        interval.times.clear();
    }
    Some(interval)
}

fn upstream_jobs<'a>(
    state: &'a State,
    job: JobHandle,
    after: &'a UpstreamJobs,
) -> impl Iterator<Item = Option<JobHandle>> + 'a {
    after.jobs.iter().map(move |name| state.job_named(state.job(job).tenant, name))
}

fn needs_of_window(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    after: &UpstreamJobs,
    until: Timestamp,
) -> Option<Interval> {
    // The first period is as long as any other, so ignore when the schedule begins.
    let own = Timetable::of_own_schedules(state, job).without_start();
    if !own.is_supported(calendar) {
        return None;
    }

    // Round the date down to a scheduled time, and go back one more. For a daily schedule at midnight, a run
    // for Tuesday 10:00 thus covers everything after Monday 00:00.
    let end = own.last_before(calendar, until + Millis(1)).unwrap_or(until);
    let from = own.last_before(calendar, end).unwrap_or_else(|| {
        // Without an earlier time, assume that the period is as long as the next one.
        let next = own.times(calendar, end + Millis(1)..=Timestamp::MAX, 1).pop();
        next.map_or(state.job(job).created.min(until), |next| end - next.since(end))
    });

    let is_daily = own.daily_day(calendar, from) != own.daily_day(calendar, until);
    let mut interval = Interval { from, ..Interval::default() };
    for upstream in upstream_jobs(state, job, after) {
        if interval.count() > Interval::TIMES_MAX {
            break;
        }
        let Some(upstream) = upstream else {
            interval.times.push(Vec::new());
            continue;
        };

        let mut times = upstream_times(state, calendar, upstream, Period::Span { from, until })?;
        if times.is_empty() && is_daily {
            times.extend(overtaken_time(state, calendar, upstream, until));
        }

        // The previous period has ended without a day that an edit has moved into it since.
        if let Some(date) =
            Timetable::of(state, upstream).date_moved_before(calendar, from + Millis(1)..=until)
        {
            times.insert(0, date);
        }
        interval.times.push(times);
    }
    Some(interval)
}

/// Returns the next time of a job that runs every day, for a daily run that has moved ahead of it and would otherwise
/// have no input. Returns `None` on a day that the job leaves out.
fn overtaken_time(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    upstream: JobHandle,
    date: Timestamp,
) -> Option<Timestamp> {
    let last = *upstream_times(state, calendar, upstream, Period::Until(date))?.first()?;
    let until = last + DAILY_GAP_MAX;
    if until <= date {
        return None;
    }
    upstream_times(state, calendar, upstream, Period::Span { from: date, until })?.first().copied()
}

/// A job without a schedule needs the day of each daily upstream job, and its own date of any other.
///
/// Repeating a date from before an edit needs nothing of a daily job that lacks its day, which no regular run could supply.
fn needs_of_join(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    after: &UpstreamJobs,
    date: Timestamp,
) -> Option<Interval> {
    let own = Timetable::of(state, job);
    if !own.is_supported(calendar) {
        return None;
    }
    let day = own.daily_day(calendar, date);
    let is_former = date < state.job(job).retimed && runs::has_had_result(state, job, date);

    let mut interval = Interval::default();
    for upstream in upstream_jobs(state, job, after) {
        let mut times = vec![date];
        if let (Some(day), Some(upstream)) = (day, upstream)
            && Timetable::of(state, upstream).daily_day(calendar, date).is_some()
        {
            let of_day = upstream_times(state, calendar, upstream, Period::Day(day))?;
            if !of_day.is_empty() || is_former {
                times = of_day;
            }
        }
        interval.times.push(times);
    }
    Some(interval)
}

/// Returns true if all upstream jobs are daily and run on the same days, so that `join: latest` has a common period.
pub(super) fn have_same_days(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    after: &UpstreamJobs,
) -> Option<bool> {
    if !Timetable::of(state, job).is_supported(calendar) {
        return None;
    }

    // Always compare the same days, so that only an edit can change the answer. Those around the edit are irregular.
    let record = state.job(job);
    let first = Timestamp(record.created.max(record.retimed).0 / DAY.0 * DAY.0) + DAY + DAY;

    let mut days = upstream_jobs(state, job, after)
        .map(|upstream| Timetable::of(state, upstream?).next_days(calendar, first));
    let Some(Some(expected)) = days.next() else { return Some(false) };
    Some(days.all(|days| days.as_ref() == Some(&expected)))
}

/// Returns the date of a job without a schedule whose period contains a time of one of its upstream jobs, with all that
/// this date needs. Returns `None` if the job has no such date, or its timetable cannot be evaluated now.
pub(super) fn date_for(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    upstream: JobHandle,
    time: Timestamp,
) -> Option<(Timestamp, Interval)> {
    let after = state.spec(state.job(job).spec).after.as_ref()?;
    let own = Timetable::of(state, job);
    let date = match Timetable::of(state, upstream).daily_day(calendar, time) {
        Some(day) => own.dates_on(calendar, day).pop()?,
        None => own.times(calendar, time..=time, 1).pop()?,
    };

    let needs = needs_of(state, calendar, job, after, date)?;
    let position = after.jobs.iter().position(|name| *name == state.job(upstream).name)?;
    needs.times.get(position)?.contains(&time).then_some((date, needs))
}

/// Like [`date_for`], for any job without a schedule, with one time for each upstream job. Dates that no timetable
/// matches stay as they are.
pub(crate) fn matching_dates(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    upstream: JobHandle,
    time: Timestamp,
) -> (Timestamp, Vec<Timestamp>) {
    let Some(after) = &state.spec(state.job(job).spec).after else { return (time, Vec::new()) };
    if runs::joins_by_timetable(state, job, after, time)
        && let Some((date, needs)) =
            date_for(state, &mut LimitedCalendar::for_run(calendar), job, upstream, time)
    {
        return (date, needs.first_times(time));
    }
    (time, vec![time; after.jobs.len()])
}

/// Returns the times of a job that a `wait_for_run` task needs. It is empty if the job has no time that early.
pub(crate) fn awaited_times(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    given: DayOrTime,
) -> Option<Vec<Timestamp>> {
    let timetable = Timetable::of(state, job);
    let span = timetable.span(calendar, given);

    let of_day = match given {
        DayOrTime::Day(day) => upstream_times(state, calendar, job, Period::Day(day))?,
        DayOrTime::Time(_) => Vec::new(),
    };

    // No schedule determines the job's dates, so there is none to round to.
    if runs::date_sources(state, job).is_empty() {
        return Some(vec![of_day.first().copied().unwrap_or(*span.start())]);
    }
    if of_day.is_empty() {
        return upstream_times(state, calendar, job, Period::Until(*span.end()));
    }
    Some(of_day)
}
