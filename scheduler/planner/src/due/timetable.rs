//! Maps days and times to a job's scheduled times, for manual runs, backfills, `join: window`, `wait_for_run` and
//! `depends_on_past` (`docs/design/schedules.md#timetables`).
//!
//! Each time follows the schedule and the time zone that were in force then. A job's first schedule also covers the time
//! before the job existed. `apply` never calls this module, because members may have different time zone data.
//!
//! A run's logical date is the scheduled time that it stands for. If a user asks for March 3 of a job that
//! runs daily at 02:00, the run must get March 3 at 02:00, or it would not count as that day's run.
//!
//! A timetable has one `Source` for each scheduled job that determines these times: the job itself, or the
//! jobs upstream of it. Its times are those that all sources share, by day if they are daily (`days.rs`). A source is a sequence of `Era`s, one
//! for each schedule that its job has had. An outcome is the recorded run or skip of one logical date. A
//! former time is a date under which a day has run, but which the timetable no longer produces after an edit.

mod days;

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use berth_state::runs::Timezone;
use berth_state::{State, runs};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, Recurrence, ScheduleOwner};
use berth_types::model::{Outcome, OutcomeKind, RootCause};
use berth_types::time::{DayOrTime, Millis, RequestedDate, Timestamp};

/// Maximum number of calendar evaluations for one run. A command takes no further runs of a tenant once they have
/// used this many, so that a schedule with expensive exceptions cannot stall the leader.
pub(super) const EVALUATIONS_MAX: u64 = 150_000;
/// Maximum number of calendar evaluations for one request of a user.
const REQUEST_EVALUATIONS_MAX: u64 = 1_000_000;
/// Schedules that share none of this many successive candidates are taken to have no time in common.
const CANDIDATES_MAX: usize = 1_000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Every time zone's offset is a multiple of this.
const OFFSET_STEP_MS: usize = 900_000;
/// How far a time zone can be ahead of UTC.
const OFFSET_AHEAD_MAX_MS: u64 = 14 * HOUR_MS;
/// How far a time zone can be behind UTC.
const OFFSET_BEHIND_MAX_MS: u64 = 12 * HOUR_MS;
/// The length of a day on which daylight saving time ends.
const LONGEST_DAY: Millis = Millis(DAY_MS + HOUR_MS);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "a schedule is invalid, or takes too long to evaluate; simplify `except`, or choose a shorter range"
    )]
    Unevaluable,
    #[error("the day has several scheduled times, the first at {}", .first.rfc3339())]
    SeveralTimes { first: Timestamp },
}

/// The logical date of a run that a user has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunDate {
    Scheduled(Timestamp),
    /// The day's scheduled time, and the time for which it has succeeded before the job's triggers changed.
    Moved {
        time: Timestamp,
        former: Timestamp,
    },
    /// The start of a day that has no scheduled time.
    Midnight(Timestamp),
    /// An exact time that is not scheduled, and one on the same day that is, preferably the last before it.
    Unscheduled {
        time: Timestamp,
        same_day: Option<Timestamp>,
    },
}

/// The logical dates that schedules give a job: its own times, or those that all of its upstream schedules share.
#[derive(Debug)]
pub struct Timetable<'a> {
    state: &'a State,
    job: JobHandle,
    sources: Vec<Source<'a>>,
}

/// The schedules that one job has had, oldest first.
#[derive(Debug)]
struct Source<'a> {
    job: JobHandle,
    eras: Vec<Era<'a>>,
}

/// The time from the end of the previous era up to and including `until`.
#[derive(Debug)]
struct Era<'a> {
    /// `None` if the schedule is no longer retained. The dates in the job's history then stand in for its times.
    schedule: Option<(Cow<'a, Recurrence>, ScheduleOwner<'a>)>,
    until: Timestamp,
    /// When the schedule was applied.
    since: Timestamp,
    is_daily: OnceCell<bool>,
}

impl<'a> Timetable<'a> {
    pub fn of(state: &'a State, job: JobHandle) -> Timetable<'a> {
        let sources = state.scheduled_sources(job).into_iter().map(|source| Source::of(state, source));
        Timetable { state, job, sources: sources.collect() }
    }

    /// Like [`Timetable::of`], but never follows `after`.
    pub(super) fn of_own_schedules(state: &'a State, job: JobHandle) -> Timetable<'a> {
        Timetable { state, job, sources: vec![Source::of(state, job)] }
    }

    /// Adds the times that only `not_before` excludes.
    pub(super) fn without_start(mut self) -> Timetable<'a> {
        let eras = self.sources.iter_mut().flat_map(|source| &mut source.eras);
        for (when, _) in eras.filter_map(|era| era.schedule.as_mut()) {
            if when.not_before.is_some() {
                when.to_mut().not_before = None;
            }
        }
        self
    }

    pub fn has_schedule(&self) -> bool {
        !self.sources.is_empty()
    }

    /// If `time` follows a schedule that has been replaced, returns when the current ones came into force.
    pub fn edit_after(&self, time: Timestamp) -> Option<Timestamp> {
        let replaced =
            self.sources.iter().filter_map(|source| self.state.job(source.job).past_schedules.last());
        let last_edit = replaced.map(|past| past.until).max()?;
        (time <= last_edit).then_some(last_edit)
    }

    /// Returns the logical date of a single run. `now` decides which day is today.
    ///
    /// # Errors
    /// Fails if the date is a day with more than one scheduled time, or one whose times cannot be computed.
    pub fn run_date(
        &self,
        calendar: &mut dyn Calendar,
        date: RequestedDate,
        now: Timestamp,
    ) -> Result<RunDate, Error> {
        let (start, end) = self.requested_span(calendar, date, now).into_inner();
        if start == end {
            return Ok(self.exact_run_date(calendar, start));
        }

        // A second time is enough to show that the day is ambiguous.
        match self.requested_times(calendar, start..=end, 2)?[..] {
            [] => Ok(RunDate::Midnight(start)),
            [time] => match self.former_time(calendar, time)? {
                // The current upstream jobs have no runs for the former time.
                Some(former) if self.sources[0].job != self.job => Ok(RunDate::Moved { time, former }),
                // In the current time zone, a run for the former time would be for another day.
                Some(former) if !self.is_same_day(calendar, former, time) => {
                    Ok(RunDate::Moved { time, former })
                }
                former => Ok(RunDate::Scheduled(former.unwrap_or(time))),
            },
            [first, ..] => Err(Error::SeveralTimes { first }),
        }
    }

    /// Like [`Timetable::run_date`], for an exact time.
    fn exact_run_date(&self, calendar: &mut dyn Calendar, time: Timestamp) -> RunDate {
        // An exact time needs no schedule. The other time is only a hint, which is not worth a long search.
        let mut calendar = LimitedCalendar::for_run(calendar);
        let next = self.times(&mut calendar, time..=time + LONGEST_DAY, 1).pop();
        if next == Some(time) {
            return RunDate::Scheduled(time);
        }

        let mut neighbors = self.last_before(&mut calendar, time).into_iter().chain(next);
        let same_day = neighbors.find(|other| self.is_same_day(&calendar, *other, time));

        // Messages name the date of a day without a scheduled time by its exact midnight.
        let begins_day = !self.is_same_day(&calendar, time - Millis(1), time);
        if same_day.is_none() && begins_day && self.has_schedule() {
            return RunDate::Midnight(time);
        }

        // A job can inherit a date on a day that has lost the time of one of its upstream jobs.
        let day = self.daily_day(&mut calendar, time);
        if day.is_some_and(|day| self.dates_on(&mut calendar, day).contains(&time)) {
            return RunDate::Scheduled(time);
        }
        RunDate::Unscheduled { time, same_day }
    }

    /// Returns the first `max` scheduled times in a range. A day that has had a run without succeeding keeps its date.
    ///
    /// # Errors
    /// Fails if the result would be incomplete.
    pub fn requested_times(
        &self,
        calendar: &mut dyn Calendar,
        range: RangeInclusive<Timestamp>,
        max: usize,
    ) -> Result<Vec<Timestamp>, Error> {
        let mut calendar = LimitedCalendar::new(calendar, REQUEST_EVALUATIONS_MAX);
        if !self.is_supported(&mut calendar) {
            return Err(Error::Unevaluable);
        }

        let mut times = self.times(&mut calendar, range, max);
        for time in &mut times {
            if let Some(date) = self.moved_date(&mut calendar, *time)
                && self.outcome(date).is_none_or(|outcome| !outcome.succeeded)
            {
                *time = date;
            }
        }
        if calendar.is_exhausted() { Err(Error::Unevaluable) } else { Ok(times) }
    }

    /// Returns true if a run for this date stays outside the job's sequence of dates, like one that was given none.
    pub fn is_ad_hoc(&self, date: RunDate) -> bool {
        let RunDate::Unscheduled { time, .. } = date else { return false };
        self.outcome(time).is_none_or(|outcome| outcome.ad_hoc)
            && !runs::date_sources(self.state, self.job).is_empty()
    }

    /// Finds the days that have already succeeded under another logical date, and maps each of their `times` to that date.
    ///
    /// A day's logical date moves when `after` changes, here or upstream, because only past schedules are retained. It
    /// also moves if the day was run before the job had a schedule. Of several dates on one day, the nearest counts.
    ///
    /// # Errors
    /// Fails if the schedules take too long to evaluate.
    pub fn former_times(
        &self,
        calendar: &mut dyn Calendar,
        times: &BTreeSet<Timestamp>,
    ) -> Result<BTreeMap<Timestamp, Timestamp>, Error> {
        let mut moved = BTreeMap::new();
        if runs::date_sources(self.state, self.job).is_empty() {
            return Ok(moved);
        }

        let mut calendar = LimitedCalendar::new(calendar, REQUEST_EVALUATIONS_MAX);
        for &time in times {
            if let Some(date) = self.moved_date(&mut calendar, time)
                && self.outcome(date).is_some_and(|outcome| outcome.succeeded)
            {
                moved.insert(time, date);
            }
        }

        let unused = self.unused_times(times.iter().copied().filter(|time| !moved.contains_key(time)));
        let (Some(&first), Some(&last)) = (unused.first(), unused.last()) else { return Ok(moved) };
        let margin = Millis(2 * DAY_MS);

        // Collect the dates that have had runs, but that the timetable no longer produces.
        let mut former = self.dates_of_scheduled_runs(first - margin..=last + margin);
        let mut days = self.requested_days(first - margin..=last + margin);
        for dates in [&mut former, &mut days] {
            dates.retain(|date| self.times(&mut calendar, *date..=*date, 1).is_empty());
        }
        if calendar.is_exhausted() {
            return Err(Error::Unevaluable);
        }

        // Match each time with the nearest former date on the same local day, or else with a run that was
        // requested for that day while the job had no schedule.
        let mut former_days: BTreeMap<Timestamp, Timestamp> = BTreeMap::new();
        for time in unused {
            // Converting a time to a day costs far more than the lookups.
            let nearby = time - margin..=time + margin;
            if former.range(nearby.clone()).chain(days.range(nearby)).next().is_none() {
                continue;
            }

            let day = self.day_of(&calendar, time);
            let neighbors = former.range(..time).next_back().into_iter().chain(former.range(time..).next());
            let mut cached_day_of =
                |date: Timestamp| *former_days.entry(date).or_insert_with(|| self.day_of(&calendar, date));
            let on_same_day = neighbors.filter(|&&date| cached_day_of(date) == day);
            let nearest = on_same_day.min_by_key(|date| date.0.abs_diff(time.0));

            if let Some(&date) = nearest.or_else(|| days.get(&day))
                && self.outcome(date).is_some_and(|outcome| outcome.succeeded)
            {
                moved.insert(time, date);
            }
        }
        Ok(moved)
    }

    /// Like [`Timetable::former_times`], for one time.
    pub(crate) fn former_time(
        &self,
        calendar: &mut dyn Calendar,
        time: Timestamp,
    ) -> Result<Option<Timestamp>, Error> {
        Ok(self.former_times(calendar, &BTreeSet::from([time]))?.remove(&time))
    }

    /// Corrects the scheduled `times` in a range for edits of the job. Times that only follow from a later edit are
    /// replaced with the dates for which the job actually ran.
    pub(super) fn with_former_times(
        &self,
        range: RangeInclusive<Timestamp>,
        times: Vec<Timestamp>,
    ) -> Vec<Timestamp> {
        let unused = self.unused_times(times.iter().copied());
        if unused.is_empty() {
            return times;
        }

        let mut dates = self.dates_of_scheduled_runs(range);
        if dates.iter().all(|date| times.binary_search(date).is_ok()) {
            return times;
        }

        dates.extend(times.into_iter().filter(|time| !unused.contains(time)));
        Vec::from_iter(dates)
    }

    /// Returns those of `times` that have no outcome, and precede the last edit that can have changed the job's times.
    fn unused_times(&self, times: impl Iterator<Item = Timestamp>) -> BTreeSet<Timestamp> {
        let edited = runs::ancestors(self.state, self.job).map(|job| self.state.job(job).updated).max();
        times.filter(|time| Some(*time) <= edited && self.outcome(*time).is_none()).collect()
    }

    fn dates_of_scheduled_runs(&self, range: RangeInclusive<Timestamp>) -> BTreeSet<Timestamp> {
        let history =
            self.state.tables().outcomes().range((self.job, *range.start())..=(self.job, *range.end()));
        history
            .filter(|(_, outcome)| is_scheduled_run(self.state, outcome))
            .map(|((_, date), _)| *date)
            .collect()
    }

    /// Returns the dates of the runs that were requested for midnight in UTC, which is what a day means without a schedule.
    fn requested_days(&self, range: RangeInclusive<Timestamp>) -> BTreeSet<Timestamp> {
        let history =
            self.state.tables().outcomes().range((self.job, *range.start())..=(self.job, *range.end()));
        history
            .filter(|(_, outcome)| !outcome.ad_hoc && !is_scheduled_run(self.state, outcome))
            .map(|((_, date), _)| *date)
            .filter(|date| date.0.is_multiple_of(DAY_MS))
            .collect()
    }

    fn outcome(&self, date: Timestamp) -> Option<&'a Outcome> {
        self.state.tables().outcomes().get(&(self.job, date))
    }

    /// Detects an edit that has moved a daily time, and returns the day of the edit and how many times that
    /// day has.
    ///
    /// An edit at noon from 09:00 to 15:00 gives that day two times, and the opposite edit gives it none.
    /// Returns `None` unless the job's last edit replaced its schedule, and both schedules have exactly one
    /// time on that day.
    pub fn day_of_move(&self, calendar: &mut dyn Calendar) -> Option<(Timestamp, usize)> {
        let source = self.sources.first().filter(|source| source.job == self.job)?;
        let [.., old, new] = &source.eras[..] else { return None };
        if old.until != self.state.job(self.job).updated {
            return None;
        }

        let day = self.day_of(calendar, old.until);
        let span = self.span(calendar, DayOrTime::Day(day));
        let mut calendar = LimitedCalendar::for_run(calendar);

        // Both the old and the new schedule must have exactly one time on that day.
        for era in [old, new] {
            let (when, owner) = era.schedule.as_ref()?;
            let mut next_after =
                |time: Timestamp| calendar.next_after(when, *owner, time).filter(|next| span.contains(next));
            let first = next_after(*span.start() - Millis(1))?;
            if next_after(first).is_some() {
                return None;
            }
        }

        Some((day, self.times(&mut calendar, span, 2).len()))
    }

    /// Returns the instants that a date covers: a whole day in the job's time zone, or a single one.
    pub fn requested_span(
        &self,
        calendar: &dyn Calendar,
        date: RequestedDate,
        now: Timestamp,
    ) -> RangeInclusive<Timestamp> {
        let date = match date {
            RequestedDate::Absolute(date) => date,
            RequestedDate::LocalTime(local) => DayOrTime::Time(self.instant_of(calendar, local)),
            RequestedDate::DaysAgo(days) => {
                DayOrTime::Day(self.day_of(calendar, now) - Millis(u64::from(days) * DAY_MS))
            }
        };
        self.span(calendar, date)
    }

    /// Like [`Timetable::requested_span`], for a date that does not depend on the present.
    pub(crate) fn span(&self, calendar: &dyn Calendar, date: DayOrTime) -> RangeInclusive<Timestamp> {
        match date {
            DayOrTime::Time(time) => time..=time,
            DayOrTime::Day(day) => {
                let next_day = self.instant_of(calendar, day + Millis(DAY_MS));
                self.instant_of(calendar, day)..=next_day - Millis(1)
            }
        }
    }

    /// Returns false if one of the schedules cannot be evaluated now.
    pub(crate) fn is_supported(&self, calendar: &mut LimitedCalendar<'_>) -> bool {
        let eras = self.sources.iter().flat_map(|source| &source.eras);
        eras.filter_map(|era| era.schedule.as_ref()).all(|(when, owner)| calendar.supports(when, *owner))
    }

    /// Returns the first `max` scheduled times in a range, or fewer if that exhausts the calendar.
    pub(crate) fn times(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: RangeInclusive<Timestamp>,
        max: usize,
    ) -> Vec<Timestamp> {
        let (from, until) = range.into_inner();
        let mut after = from - Millis(1);
        let mut times = Vec::new();
        while times.len() < max
            && let Some(time) = self.next_time(calendar, after, until, usize::MAX)
        {
            times.push(time);
            after = time;
        }
        times
    }

    /// Returns the last scheduled time before `until`, or `None` if there is none or the search takes too long.
    pub(crate) fn last_before(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        until: Timestamp,
    ) -> Option<Timestamp> {
        let last = previous_time(&mut |time| self.next_time(calendar, time, until, usize::MAX), until);
        if calendar.is_exhausted() { None } else { last }
    }

    /// Returns true if all sources have further times, but none in common.
    pub(crate) fn is_disjoint(&self, calendar: &mut LimitedCalendar<'_>, now: Timestamp) -> bool {
        // A schedule that is about to end leaves no common time either, but that is what its spec asks for.
        let later = now + Millis(366 * DAY_MS);
        self.next_time(calendar, now, Timestamp::LATEST, CANDIDATES_MAX).is_none()
            && self.sources.iter().all(|source| source.next_after(self.state, calendar, later).is_some())
    }

    /// Returns the first time in `(after, until]`, unless that takes more than `tries` candidates.
    fn next_time(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        mut after: Timestamp,
        until: Timestamp,
        tries: usize,
    ) -> Option<Timestamp> {
        for _ in 0..tries {
            let lead = self.lead(calendar, after + Millis(1)).or(self.sources.first())?;
            let time = lead.next_after(self.state, calendar, after).filter(|time| *time <= until)?;
            if lead.job == self.job {
                return Some(time);
            }

            let earliest = self.earliest_shared(calendar, time)?;
            if earliest == time {
                return Some(time);
            }
            if !calendar.try_read() {
                return None;
            }
            after = earliest - Millis(1);
        }
        None
    }

    fn is_same_day(&self, calendar: &dyn Calendar, one: Timestamp, other: Timestamp) -> bool {
        self.day_of(calendar, one) == self.day_of(calendar, other)
    }

    /// Returns the job's day at `time`, as the start of that day in UTC.
    fn day_of(&self, calendar: &dyn Calendar, time: Timestamp) -> Timestamp {
        day_in(calendar, &self.zone_at(time), time)
    }

    /// Returns the time zone that a run for this time gets. It is empty for UTC.
    fn zone_at(&self, time: Timestamp) -> String {
        // `Timezone::OfSource` would search the upstream jobs again for each time.
        let zone_of =
            |job, fallback| runs::timezone_of(self.state, job, time, Timezone::Inherited(fallback), &mut 0);
        let of_source = self.sources.first().and_then(|source| zone_of(source.job, None));
        let zone = zone_of(self.job, of_source);
        zone.as_deref().cloned().unwrap_or_default()
    }

    /// Returns the first instant at which the job's wall clock shows `local` or a later time.
    fn instant_of(&self, calendar: &dyn Calendar, local: Timestamp) -> Timestamp {
        let eras = self.sources.iter().take(1).flat_map(|source| &source.eras);
        let mut start = Timestamp(0);

        // Each era may have another time zone. Use the first era that has not ended by the resulting
        // instant.
        for end in eras.map(|era| era.until).chain([Timestamp::MAX]) {
            let instant = instant_in(calendar, &self.zone_at(end - Millis(1)), local);
            if instant <= end {
                return instant.max(start).min(Timestamp::LATEST);
            }
            start = end + Millis(1);
        }
        unreachable!("the last era has no end")
    }
}

impl<'a> Source<'a> {
    fn of(state: &'a State, handle: JobHandle) -> Source<'a> {
        let job = state.job(handle);
        let era = |when: Option<&'a Recurrence>, until: Timestamp| Era {
            schedule: when
                .map(|when| (Cow::Borrowed(when), state.schedule_owner(job.tenant, &job.name, when))),
            until,
            since: job
                .past_schedules
                .iter()
                .map(|past| past.until)
                .rfind(|end| *end < until)
                .unwrap_or(job.created),
            is_daily: OnceCell::new(),
        };

        let past = job.past_schedules.iter().map(|past| era(past.when.as_ref(), past.until));
        let current =
            state.spec(job.spec).schedule.as_ref().map(|schedule| {
                era(Some(&schedule.when), end_of_count(state, handle).unwrap_or(Timestamp::MAX))
            });
        Source { job: handle, eras: past.chain(current).collect() }
    }

    fn next_after(
        &self,
        state: &State,
        calendar: &mut LimitedCalendar<'_>,
        mut after: Timestamp,
    ) -> Option<Timestamp> {
        for Era { schedule, until, .. } in &self.eras {
            if *until <= after {
                continue;
            }

            let next = match schedule {
                Some((when, owner)) => calendar.next_after(when, *owner, after),
                None => {
                    let dates = (self.job, after + Millis(1))..=(self.job, *until);
                    let mut history =
                        state.tables().outcomes().range(dates).take_while(|_| calendar.try_read());
                    history.find(|(_, outcome)| !outcome.ad_hoc).map(|((_, date), _)| *date)
                }
            };
            if next.is_some_and(|next| next > after && next <= *until) {
                return next;
            }
            after = *until;
        }
        None
    }
}

/// Returns the last time of a schedule that has used up its `count`.
fn end_of_count(state: &State, handle: JobHandle) -> Option<Timestamp> {
    let job = state.job(handle);
    if job.cursor.map_or(job.suspended_count, |cursor| cursor.remaining) != Some(0) {
        return None;
    }

    // A pause removes the cursor, and resuming moves it, so only the history has that time.
    let last = job.cursor.map_or(state.time(), |cursor| cursor.last);
    let mut history = state.tables().outcomes().range((handle, Timestamp(0))..=(handle, last));
    let last_scheduled = history.rfind(|(_, outcome)| !outcome.ad_hoc);
    Some(last_scheduled.map_or(last, |((_, date), _)| *date))
}

/// Returns true for a run whose date came from a schedule. That is assumed once the run's summary has expired.
fn is_scheduled_run(state: &State, outcome: &Outcome) -> bool {
    let OutcomeKind::Run(id) = outcome.kind else { return false };
    if outcome.ad_hoc {
        return false;
    }

    let root = match state.run_with_id(id) {
        Some(run) => Some(state.run(run).cause.root()),
        None => state.tables().summaries().get(&id).map(|summary| summary.cause.root()),
    };
    matches!(root, None | Some(RootCause::Schedule | RootCause::Backfill))
}

/// Returns the day in a zone at `time`, as the start of that day in UTC.
fn day_in(calendar: &dyn Calendar, zone: &str, time: Timestamp) -> Timestamp {
    Timestamp(calendar.wall_clock(zone, time).0 / DAY_MS * DAY_MS)
}

/// Returns when a wall clock in a zone first shows `local`, or has just skipped it.
fn instant_in(calendar: &dyn Calendar, zone: &str, local: Timestamp) -> Timestamp {
    if zone.is_empty() {
        return local;
    }

    // On most days, the offset does not change between the earliest instant that can show this time and the one that does.
    let earliest = local - Millis(OFFSET_AHEAD_MAX_MS);
    let guess = earliest + local.since(calendar.wall_clock(zone, earliest));
    if calendar.wall_clock(zone, guess) == local {
        return guess;
    }

    let shifts = (0..=OFFSET_AHEAD_MAX_MS + OFFSET_BEHIND_MAX_MS).step_by(OFFSET_STEP_MS);
    let mut times = shifts.map(|shift| local + Millis(shift) - Millis(OFFSET_AHEAD_MAX_MS));

    // Try every possible UTC offset, earliest instant first. A binary search would not work, because local
    // time goes backward when daylight saving time ends.
    times.find(|time| calendar.wall_clock(zone, *time) >= local).unwrap_or(local)
}

/// A calendar that finds no more times once it has reached a number of evaluations.
pub(crate) struct LimitedCalendar<'a> {
    calendar: &'a mut dyn Calendar,
    limit: u64,
    /// The outcomes that were read in place of a schedule. Each counts as an evaluation.
    reads: u64,
}

impl LimitedCalendar<'_> {
    fn new(calendar: &mut dyn Calendar, evaluations: u64) -> LimitedCalendar<'_> {
        LimitedCalendar { limit: calendar.evaluations() + evaluations, calendar, reads: 0 }
    }

    pub(crate) fn for_run(calendar: &mut dyn Calendar) -> LimitedCalendar<'_> {
        LimitedCalendar::new(calendar, EVALUATIONS_MAX)
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.evaluations() >= self.limit
    }

    /// Charges for reading one outcome, or for trying one time. Returns false if the calendar was already exhausted.
    fn try_read(&mut self) -> bool {
        let is_allowed = !self.is_exhausted();
        self.reads += 1;
        is_allowed
    }
}

impl Calendar for LimitedCalendar<'_> {
    fn supports(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> bool {
        self.is_exhausted() || self.calendar.supports(when, owner)
    }

    fn next_after(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp> {
        if self.is_exhausted() { None } else { self.calendar.next_after(when, owner, after) }
    }

    fn wall_clock(&self, zone: &str, time: Timestamp) -> Timestamp {
        self.calendar.wall_clock(zone, time)
    }

    fn evaluations(&self) -> u64 {
        self.calendar.evaluations() + self.reads
    }
}

/// Finds the last scheduled time before `until`. Calendars only search forward, so this looks back over doubling
/// spans until it finds any earlier time, and then bisects.
fn previous_time(
    next_after: &mut impl FnMut(Timestamp) -> Option<Timestamp>,
    until: Timestamp,
) -> Option<Timestamp> {
    let mut first_after = |time| next_after(time).filter(|next| *next < until);
    let spans =
        std::iter::successors(Some(1_000u64), |span| (*span < until.0).then(|| span.saturating_mul(2)));
    let mut found = spans.map(|span| until - Millis(span)).find_map(&mut first_after)?;

    // `found` is always a scheduled time, and there is none between `empty_after` and `until`. Each round at
    // least halves the gap between the two, until no time follows `found`.
    let mut empty_after = until;
    while let Some(later) = first_after(found) {
        let middle = Timestamp(later.0.midpoint(empty_after.0));
        match first_after(middle) {
            Some(time) => found = time,
            None => {
                found = later;
                empty_after = middle;
            }
        }
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;
    use berth_types::command::{Command, Submit};
    use berth_types::fixtures::{SimpleCalendar, test_job, test_task};
    use berth_types::id::RequestId;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn history_that_stands_in_for_a_schedule_counts_toward_the_limit() {
        let mut cluster = Cluster::new();
        let run = cluster.run(test_job("load", vec![test_task("t", &[])]));
        let job = cluster.state.run(run).job;
        for second in 1..=5u64 {
            cluster.execute(Command::Submit(Submit {
                tenant: "default".into(),
                job: "load".into(),
                start: Some(RequestId((100 + second).into())),
                as_of: Some(Timestamp(second * 1000)),
                ..Submit::default()
            }));
        }

        let eras = vec![Era {
            schedule: None,
            until: Timestamp(5000),
            since: Timestamp(0),
            is_daily: OnceCell::new(),
        }];
        let timetable = Timetable { state: &cluster.state, job, sources: vec![Source { job, eras }] };
        for (limit, expected) in [(3, (3, true)), (10, (5, false))] {
            let mut calendar = SimpleCalendar;
            let mut limited = LimitedCalendar::new(&mut calendar, limit);
            let times = timetable.times(&mut limited, Timestamp(1000)..=Timestamp(5000), 10);
            assert_eq!((times.len(), limited.is_exhausted()), expected);
        }
    }

    proptest! {
        #[test]
        fn previous_time_matches_a_linear_search(
            times in prop::collection::btree_set(1u64..10_000_000, 0..200),
            until in 1u64..10_000_000,
        ) {
            let mut next_after = |after: Timestamp| times.range(after.0 + 1..).next().copied().map(Timestamp);
            let expected = times.range(..until).next_back().copied().map(Timestamp);
            prop_assert_eq!(previous_time(&mut next_after, Timestamp(until)), expected);
        }
    }
}
