//! Maps days and times to a job's logical dates, for schedules, manual runs, backfills, joins, `wait_for_run` and
//! `depends_on_past` (`docs/design/schedules.md#timetables`). `apply` never calls this module, because members may have
//! different time zone data.
//!
//! A run's logical date is the scheduled time that it stands for. If a user asks for March 3 of a job that
//! runs daily at 02:00, the run must get March 3 at 02:00, or it would not count as that day's run.
//!
//! ```text
//!   source.rs   the times of one job's schedules, each while it was in force
//!   days.rs     the times that the sources share: the job itself, or the scheduled jobs upstream of it
//!   slots.rs    those, except where the ledger or a run has fixed a day's date
//! ```

mod cadence;
mod calendar;
mod days;
mod slots;
mod source;

use std::ops::RangeInclusive;

use berth_state::runs::Timezone;
use berth_state::{State, runs};
use berth_types::id::JobHandle;
use berth_types::job_spec::Calendar;
use berth_types::time::{DayOrTime, Millis, RequestedDate, Timestamp};

use self::calendar::{DAY_MS, instant_in};
use self::source::Source;

pub(crate) use self::calendar::{DAY, EVALUATIONS_MAX, LimitedCalendar, around, day_in};
pub(crate) use self::slots::Slot;
pub(crate) use self::source::MadeUp;

/// Maximum number of calendar evaluations for one request of a user.
const REQUEST_EVALUATIONS_MAX: u64 = 1_000_000;
/// The length of a day on which daylight saving time ends.
const LONGEST_DAY: Millis = Millis::from_secs(25 * 3600);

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
    /// The date that a day has kept across an edit, and the time which the user has named for that day.
    Kept {
        time: Timestamp,
        requested: Timestamp,
    },
    /// The start of a day that has no scheduled time.
    Midnight(Timestamp),
    /// An exact time that is not scheduled, and one on the same day that is, preferably the last before it.
    Unscheduled {
        time: Timestamp,
        same_day: Option<Timestamp>,
    },
}

impl RunDate {
    pub fn time(self) -> Timestamp {
        let (RunDate::Scheduled(time)
        | RunDate::Midnight(time)
        | RunDate::Kept { time, .. }
        | RunDate::Unscheduled { time, .. }) = self;
        time
    }
}

/// The logical dates of a job: its own times, or those that it inherits from its upstream jobs.
#[derive(Debug)]
pub struct Timetable<'a> {
    state: &'a State,
    job: JobHandle,
    /// One for each scheduled job that determines these dates now.
    sources: Vec<Source<'a>>,
    /// The schedules that the job has had, if it inherits its dates now.
    former: Option<Source<'a>>,
}

impl<'a> Timetable<'a> {
    pub fn of(state: &'a State, job: JobHandle) -> Timetable<'a> {
        let sources =
            Vec::from_iter(state.scheduled_sources(job).into_iter().map(|source| Source::of(state, source)));
        let inherits = sources.first().is_some_and(|source| source.job != job);
        let former = (inherits && !state.job(job).past_schedules.is_empty()).then(|| Source::of(state, job));
        Timetable { state, job, sources, former }
    }

    /// Like [`Timetable::of`], but never follows `after`.
    pub(super) fn of_own_schedules(state: &'a State, job: JobHandle) -> Timetable<'a> {
        Timetable { state, job, sources: vec![Source::of(state, job)], former: None }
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

    pub(crate) fn job(&self) -> JobHandle {
        self.job
    }

    pub fn has_schedule(&self) -> bool {
        !self.sources.is_empty()
    }

    /// If `time` follows a schedule that has been replaced, returns when the current ones came into force.
    pub fn edit_after(&self, time: Timestamp) -> Option<Timestamp> {
        let last_edit = self.sources.iter().filter_map(Source::last_edit).max()?;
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
        let date = self.absolute(calendar, date, now);
        let (start, end) = self.span(calendar, date).into_inner();
        let DayOrTime::Day(day) = date else { return Ok(self.exact_run_date(calendar, start)) };

        // A second time is enough to show that the day is ambiguous.
        let mut dates = self.requested_dates(calendar, date, date, 2)?;

        // Until an upgrade is finalized, a new run may not get the zone that its date has had.
        if self.state.is_at_level_1() && dates.iter().any(|date| self.day_of(calendar, *date) != day) {
            let derived = self.derived_times(&mut LimitedCalendar::for_run(calendar), start..=end, 2);
            dates = if derived.is_empty() { dates } else { derived };
        }

        match dates[..] {
            [] => Ok(RunDate::Midnight(start)),
            [time] => Ok(RunDate::Scheduled(time)),
            [first, ..] => Err(Error::SeveralTimes { first }),
        }
    }

    /// Like [`Timetable::run_date`], for an exact time.
    fn exact_run_date(&self, calendar: &mut dyn Calendar, time: Timestamp) -> RunDate {
        // An exact time needs no schedule. The other time is only a hint, which is not worth a long search.
        let mut calendar = LimitedCalendar::for_run(calendar);
        let next =
            self.slots(&mut calendar, time..=time + LONGEST_DAY, 1, |_| true).pop().map(|slot| slot.date);
        if next == Some(time)
            || self.state.due_date(self.job, time).is_some()
            || self.state.owes(self.job, time)
        {
            return RunDate::Scheduled(time);
        }
        if let Some(date) = self.kept_date(&mut calendar, time) {
            return RunDate::Kept { time: date, requested: time };
        }

        let mut neighbors = self.last_before(&mut calendar, time).into_iter().chain(next);
        let same_day = neighbors.find(|other| self.is_same_day(&calendar, *other, time));

        // Messages name a day without a scheduled time by its midnight. At feature level 1, a day that had lost its time to
        // an edit was one of those.
        let is_lost = |date| {
            !self.made_up_near(&mut calendar, time, date).is_empty()
                && self.state.outcome(self.job, date).is_none()
        };
        let has_no_time = same_day.is_none_or(is_lost);
        let begins_day = !self.is_same_day(&calendar, time - Millis(1), time);
        if has_no_time && begins_day && self.has_schedule() {
            return RunDate::Midnight(time);
        }
        RunDate::Unscheduled { time, same_day }
    }

    /// If the lead's present schedule has this time, returns the date that its day has instead.
    fn kept_date(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> Option<Timestamp> {
        let era = self.lead(calendar, time)?.eras.last()?;
        let (when, owner) = era.schedule.as_ref()?;
        calendar.next_after(when, *owner, time - Millis(1)).filter(|next| *next == time)?;

        let day = day_in(calendar, era.zone(), time);
        self.slots_on(calendar, day).first().map(|slot| slot.date)
    }

    /// Returns the dates that the sources have made up for, if they may lie or be due after `after` and up to `until`.
    pub(crate) fn made_up_near(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        after: Timestamp,
        until: Timestamp,
    ) -> Vec<MadeUp> {
        let all = self.sources.iter().flat_map(|source| source.made_up_near(calendar, after, until));
        all.map(|(_, made_up)| made_up).collect()
    }

    /// Returns the first `max` logical dates from one day or time to another, including those that were never due.
    ///
    /// # Errors
    /// Fails if the result would be incomplete.
    pub fn requested_dates(
        &self,
        calendar: &mut dyn Calendar,
        from: DayOrTime,
        until: DayOrTime,
        max: usize,
    ) -> Result<Vec<Timestamp>, Error> {
        let mut calendar = LimitedCalendar::new(calendar, REQUEST_EVALUATIONS_MAX);
        if !self.is_supported(&mut calendar) {
            return Err(Error::Unevaluable);
        }

        // A day keeps the zone that it has had, so its date need not lie within that day in the present zone.
        let range = *self.span(&calendar, from).start()..=*self.span(&calendar, until).end();
        let slots = self.slots(&mut calendar, range, max.saturating_add(2), |_| true);
        let mut dates = Vec::from_iter(slots.into_iter().map(|slot| slot.date));
        for (end, beyond) in [(from, std::cmp::Ordering::Less), (until, std::cmp::Ordering::Greater)] {
            let DayOrTime::Day(day) = end else { continue };
            let is_near = |date: Timestamp| date.0.abs_diff(day.0) < 3 * DAY_MS;
            dates.retain(|date| {
                !is_near(*date)
                    || self.daily_day(&mut calendar, *date).is_none_or(|own| own.cmp(&day) != beyond)
            });
            dates.extend(self.slots_on(&mut calendar, day).into_iter().map(|slot| slot.date));
        }

        dates.sort_unstable();
        dates.dedup();
        dates.truncate(max);
        if calendar.is_exhausted() { Err(Error::Unevaluable) } else { Ok(dates) }
    }

    /// Returns true if a run for this date stays outside the job's sequence of dates, like one that was given none.
    pub fn is_ad_hoc(&self, date: RunDate) -> bool {
        let RunDate::Unscheduled { time, .. } = date else { return false };
        self.state.outcome(self.job, time).is_none_or(|outcome| outcome.ad_hoc)
            && !runs::date_sources(self.state, self.job).is_empty()
    }

    /// Resolves a date that depends on the job's time zone or on the present.
    pub fn absolute(&self, calendar: &dyn Calendar, date: RequestedDate, now: Timestamp) -> DayOrTime {
        match date {
            RequestedDate::Absolute(date) => date,
            RequestedDate::LocalTime(local) => DayOrTime::Time(self.instant_of(calendar, local)),
            RequestedDate::DaysAgo(days) => {
                DayOrTime::Day(self.day_of(calendar, now) - Millis(u64::from(days) * DAY_MS))
            }
        }
    }

    /// Returns the instants that a date covers: a whole day in the job's time zone, or a single one.
    pub fn span(&self, calendar: &dyn Calendar, date: DayOrTime) -> RangeInclusive<Timestamp> {
        match date {
            DayOrTime::Time(time) => time..=time,
            DayOrTime::Day(day) => {
                self.instant_of(calendar, day)..=self.instant_of(calendar, day + DAY) - Millis(1)
            }
        }
    }

    /// Returns false if one of the schedules cannot be evaluated now.
    pub(crate) fn is_supported(&self, calendar: &mut LimitedCalendar<'_>) -> bool {
        let eras = self.sources.iter().chain(&self.former).flat_map(|source| &source.eras);
        eras.filter_map(|era| era.schedule.as_ref()).all(|(when, owner)| calendar.supports(when, *owner))
    }

    /// If the job's own schedule at a time is daily, returns when it was applied, and its zone.
    pub(super) fn daily_schedule_at(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        time: Timestamp,
    ) -> Option<(Timestamp, &str)> {
        let source = self
            .sources
            .first()
            .filter(|source| source.job == self.job && source.is_daily(calendar, time))?;
        let era = source.era_at(time).filter(|_| self.state.due_date(self.job, time).is_none())?;

        let spans = self.state.ledger(self.job).into_iter().flat_map(|ledger| &ledger.spans);
        let inherited_until = spans.map(|(_, until)| *until).filter(|until| *until < time).max();
        Some((era.since.max(inherited_until.unwrap_or_default()), era.zone()))
    }

    fn is_same_day(&self, calendar: &dyn Calendar, one: Timestamp, other: Timestamp) -> bool {
        self.day_of(calendar, one) == self.day_of(calendar, other)
    }

    /// Returns the job's day at `time`, as the start of that day in UTC.
    pub(crate) fn day_of(&self, calendar: &dyn Calendar, time: Timestamp) -> Timestamp {
        day_in(calendar, &self.zone_at(time), time)
    }

    /// Returns the time zone that a run for this time gets. It is empty for UTC.
    pub(super) fn zone_at(&self, time: Timestamp) -> String {
        // `Timezone::OfSource` would search the upstream jobs again for each time.
        let zone_of =
            |job, fallback| runs::timezone_of(self.state, job, time, Timezone::Inherited(fallback), &mut 0);
        let of_source = self.sources.first().and_then(|source| zone_of(source.job, None));
        zone_of(self.job, of_source).as_deref().cloned().unwrap_or_default()
    }

    /// Like [`Timetable::zone_at`], but a job that inherits its dates passes on their zone even if its data has another.
    pub(super) fn inherited_zone_at(&self, time: Timestamp) -> String {
        let spec = self.state.spec(self.state.job(self.job).spec);
        if spec.data.is_none() || spec.schedule.is_some() {
            return self.zone_at(time);
        }

        let entered = self
            .state
            .due_date(self.job, time)
            .map(|record| record.timezone.as_deref().map_or("", String::as_str));
        let of_source = || Some(self.sources.first()?.era_at(time)?.zone());
        entered.or_else(of_source).unwrap_or_default().to_owned()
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

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;
    use berth_types::command::{Command, Submit};
    use berth_types::fixtures::{SimpleCalendar, every, test_job, test_task};
    use berth_types::id::RequestId;
    use berth_types::job_spec::{JobSpec, Overlap};

    use super::*;

    #[test]
    fn history_that_stands_in_for_a_schedule_counts_toward_the_limit() {
        let mut cluster = Cluster::new();
        let schedule = Some(every(DAY, Overlap::AllowAll));
        let run = cluster.run(JobSpec { schedule, ..test_job("load", vec![test_task("t", &[])]) });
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

        let mut timetable = Timetable::of(&cluster.state, job);
        timetable.sources[0].eras[0].schedule = None;
        for (limit, expected) in [(3, (3, true)), (10, (5, false))] {
            let mut calendar = SimpleCalendar;
            let mut limited = LimitedCalendar::new(&mut calendar, limit);
            let times = timetable.times(&mut limited, Timestamp(1000)..=Timestamp(5000), 10);
            assert_eq!((times.len(), limited.is_exhausted()), expected);
        }
    }
}
