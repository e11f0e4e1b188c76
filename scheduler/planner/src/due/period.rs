//! Says which upstream runs a run needs: those for the upstream times of its period (`docs/design/schedules.md#periods`).
//!
//! [`upstream_times`] is that rule, for `after`, `wait_for_run`, backfills and the health check. The ways to follow a
//! job differ only in their [`Period`]. Which run of an upstream time has the right parameters is decided in
//! `runs/outcomes/join.rs`.
//!
//! All of this needs a calendar, so only the leader and the API call it. A result is incomplete if it has exhausted the
//! calendar, and `None` if a schedule cannot be evaluated now or a ledger is about to get an entry.

use berth_state::{State, runs};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, JoinPolicy, UpstreamJobs, UpstreamResult};
use berth_types::model::{Interval, Outcome, OutcomeKind};
use berth_types::reason::SkipReason;
use berth_types::time::{DayOrTime, Millis, Timestamp};

use super::ledger::{Upstream, level1};
use super::timetable::{DAY, LimitedCalendar, Timetable};

/// Changes of daylight saving time move two schedules by at most this much against each other.
const SHIFT_MAX: Millis = Millis::from_secs(3 * 3600);
/// The longest time between two runs of a job that runs every day, with a change of daylight saving time.
const DAILY_GAP_MAX: Millis = Millis::from_secs(26 * 3600);

/// The part of an upstream job's timetable that a run stands for.
#[derive(Debug, Clone, Copy)]
enum Period {
    /// The dates that became due after `from`, up to and including `until`. A run with a schedule has this period.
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
    timetable: &Timetable<'_>,
    period: Period,
) -> Vec<Timestamp> {
    let range = match period {
        Period::Span { from, until } => from + Millis(1)..=until,
        Period::Until(until) => return Vec::from_iter(timetable.last_before(calendar, until + Millis(1))),
        Period::Day(day) => {
            let range = timetable.span(calendar, DayOrTime::Day(day));
            if timetable.daily_day(calendar, *range.end()).is_some() {
                let due = timetable.slots_on(calendar, day).into_iter().filter(|slot| slot.due.is_some());
                return due.map(|slot| slot.date).collect();
            }
            range
        }
    };

    let slots = timetable.due_in(calendar, range, Interval::TIMES_MAX + 1);
    let mut times = Vec::from_iter(slots.into_iter().map(|slot| slot.date));

    // A schedule with a `count` has no times beyond it.
    if let Some(cursor) = state.job(timetable.job()).cursor
        && let Some(remaining) = cursor.remaining
    {
        let fired = times.partition_point(|time| *time <= cursor.last);
        times.truncate(fired + remaining as usize);
    }
    times
}

/// Returns a job's timetable if it can say which dates were due until a time.
fn settled_timetable<'a>(
    state: &'a State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    until: Timestamp,
) -> Option<Timetable<'a>> {
    let timetable = Timetable::of(state, job);
    (state.has_entered(job, until) && timetable.is_supported(calendar)).then_some(timetable)
}

/// Returns the dates that a job has on a day, including one that was never due.
pub(super) fn dates_on(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    timetable: &Timetable<'_>,
    day: Timestamp,
) -> Vec<Timestamp> {
    let dates = Vec::from_iter(timetable.slots_on(calendar, day).into_iter().map(|slot| slot.date));

    // After an edit, an upstream job can have kept a day that the schedules no longer share.
    let record = state.job(timetable.job());
    let may_be_kept = day < record.retimed + runs::DAY_MARGIN && state.spec(record.spec).schedule.is_none();
    if !dates.is_empty() || !may_be_kept {
        return dates;
    }
    Vec::from_iter(Upstream::of(state, timetable.job()).date_on(calendar, day).map(|slot| slot.date))
}

/// Returns the time that a `wait_for_run` task without a date stands for, in the run of `job` for `date`.
pub(crate) fn awaited_time(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    other: JobHandle,
    date: Timestamp,
) -> Timestamp {
    end_of_period(calendar, &Timetable::of_own_schedules(state, job), &Timetable::of(state, other), date)
}

/// Returns where a time of a job's own schedule ends its period among the dates of another job.
///
/// That is the time itself, unless both jobs are daily and daylight saving time has changed their order since the schedule
/// was applied. The former order then holds, so that each run keeps reading the same day.
fn end_of_period(
    calendar: &mut LimitedCalendar<'_>,
    own: &Timetable<'_>,
    other: &Timetable<'_>,
    time: Timestamp,
) -> Timestamp {
    let Some((applied, zone)) = own.daily_schedule_at(calendar, time) else { return time };
    if other.daily_day(calendar, time).is_none() {
        return time;
    }

    let nearby = other.due_in(calendar, time - SHIFT_MAX..=time + SHIFT_MAX, 2);
    let as_applied = |zone: &str, time| {
        calendar.wall_clock(zone, time).0 + applied.0 - calendar.wall_clock(zone, applied).0
    };

    let mut end = time;
    for date in nearby.into_iter().filter(|slot| slot.due == Some(slot.date)).map(|slot| slot.date) {
        let comes_first = as_applied(&other.inherited_zone_at(date), date) <= as_applied(zone, time);
        end = if comes_first { end.max(date) } else { end.min(date - Millis(1)) };
    }
    end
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

/// Returns each upstream job with each of its dates that a run of `job` for `date` needs, or `None` if that cannot be told.
pub(crate) fn upstream_dates(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    date: Timestamp,
) -> Option<Vec<(JobHandle, Timestamp)>> {
    let after =
        state.spec(state.job(job).spec).after.as_ref().filter(|after| after.on == UpstreamResult::Succeeded);
    let Some(after) = after else { return Some(Vec::new()) };

    let mut times = vec![vec![date]; after.jobs.len()];
    if after.join == JoinPolicy::Window || runs::joins_by_timetable(state, job, after, date) {
        times = needs_of(state, calendar, job, after, date)?.times;
    }

    let mut dates = Vec::new();
    for (upstream, times) in upstream_jobs(state, job, after).zip(times) {
        let upstream = upstream?;
        dates.extend(times.into_iter().map(|time| (upstream, time)));
    }
    (!calendar.is_exhausted()).then_some(dates)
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
    if !own.is_supported(calendar) || !state.has_entered(job, until) {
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

        let other = settled_timetable(state, calendar, upstream, until + DAILY_GAP_MAX)?;
        let [start, end] = [from, until].map(|time| end_of_period(calendar, &own, &other, time));
        let mut times = upstream_times(state, calendar, &other, Period::Span { from: start, until: end });
        if times.is_empty() && is_daily {
            times.extend(overtaken_time(state, calendar, &other, end));
        }

        if state.outcome(job, from).is_some_and(|outcome| outcome.succeeded) {
            times.extend(overlooked_time(state, calendar, &other, start));
        }
        times.sort_unstable();
        times.dedup();
        interval.times.push(times);
    }
    Some(interval)
}

/// Returns the next time of a job that runs every day, for a daily run that an edit has put ahead of it and that would
/// otherwise have no input. Returns `None` on a day that the job leaves out.
fn overtaken_time(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    other: &Timetable<'_>,
    end: Timestamp,
) -> Option<Timestamp> {
    let mut last = other.last_before(calendar, end + Millis(1))?;
    if state.due_date(other.job(), last).is_some_and(|record| record.due > end) {
        last = other.last_before(calendar, last)?;
    }
    upstream_times(state, calendar, other, Period::Span { from: end, until: last + DAILY_GAP_MAX })
        .first()
        .copied()
}

/// Returns the last date of a period that has run, if that date has not succeeded. Only a day from before a job's ledger
/// can be one, when an edit of `after` has moved it there.
fn overlooked_time(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    other: &Timetable<'_>,
    end: Timestamp,
) -> Option<Timestamp> {
    let upstream = other.job();
    let is_entered = state
        .ledger(upstream)
        .is_some_and(|ledger| ledger.covers(end - DAILY_GAP_MAX) || ledger.covers(end - Millis(1)));
    if is_entered || !level1::may_have_moved(state, upstream, end - Millis(1)) {
        return None;
    }

    let date =
        other.last_before(calendar, end + Millis(1)).filter(|date| end.since(*date) < DAILY_GAP_MAX)?;
    let is_settled =
        |outcome: &Outcome| outcome.succeeded || outcome.kind == OutcomeKind::Skipped(SkipReason::Dismissed);
    let is_derived = !state.ledger(upstream).is_some_and(|ledger| ledger.covers(date))
        && !other.was_scheduled(calendar, date)
        && other.is_derived(calendar, date);
    let is_late = state.due_date(upstream, date).is_some_and(|record| record.due > date);
    (is_derived && !is_late && !state.outcome(upstream, date).is_some_and(is_settled)).then_some(date)
}

/// A job without a schedule needs the day of each daily upstream job, and its own date of any other. A day without a time
/// stands for its midnight.
///
/// Repeating a date from before an edit, or requesting one of a former schedule, needs nothing of a daily job that lacks
/// its day, which no regular run could supply.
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
    let is_made_up = own.was_scheduled(calendar, date) && state.unstarted_scheduled_run(job, date).is_none();
    let is_former = date < state.job(job).retimed && (is_made_up || runs::has_had_result(state, job, date));

    let mut interval = Interval::default();
    for upstream in upstream_jobs(state, job, after) {
        let mut times = vec![date];
        if let (Some(day), Some(upstream)) = (day, upstream)
            && let other = Timetable::of(state, upstream)
            && other.daily_day(calendar, date).is_some()
        {
            times = dates_on(state, calendar, &other, day);
            if times.is_empty() && !is_former {
                times.push(*other.span(calendar, DayOrTime::Day(day)).start());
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
        Some(day) => dates_on(state, calendar, &own, day).pop()?,
        None => own.times(calendar, time..=time, 1).pop()?,
    };

    let needs = needs_of(state, calendar, job, after, date)?;
    let position = after.jobs.iter().position(|name| *name == state.job(upstream).name)?;
    needs.times.get(position)?.contains(&time).then_some((date, needs))
}

/// Returns true if a job follows several jobs that are all daily, and a time is one of the dates of `upstream`.
pub(super) fn is_matched_by_day(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    upstream: JobHandle,
    time: Timestamp,
) -> bool {
    let after = state.spec(state.job(job).spec).after.as_ref();
    let Some(after) = after.filter(|after| after.joins_by_date() && after.jobs.len() > 1) else {
        return false;
    };

    let is_daily = |other: Option<JobHandle>| {
        other.is_some_and(|other| Timetable::of(state, other).daily_day(calendar, time).is_some())
    };
    upstream_jobs(state, job, after).all(is_daily)
        && !Timetable::of(state, upstream).times(calendar, time..=time, 1).is_empty()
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
    let timetable = settled_timetable(state, calendar, job, Timestamp::MAX)?;
    let span = timetable.span(calendar, given);

    let of_day = match given {
        DayOrTime::Day(day) => upstream_times(state, calendar, &timetable, Period::Day(day)),
        DayOrTime::Time(_) => Vec::new(),
    };

    // No schedule determines the job's dates, so there is none to round to.
    if runs::date_sources(state, job).is_empty() {
        return Some(vec![of_day.first().copied().unwrap_or(*span.start())]);
    }
    if of_day.is_empty() {
        return Some(upstream_times(state, calendar, &timetable, Period::Until(*span.end())));
    }
    Some(of_day)
}
