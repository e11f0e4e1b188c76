//! The generated jobs, and the times of their schedules, computed by brute force.
//!
//! Times are milliseconds since the Unix epoch, a day is its start in UTC, and jobs are named by their position.

use jiff::civil::{Date, Weekday};
use jiff::tz::TimeZone;

pub(crate) const HOUR: u64 = 3_600_000;
pub(crate) const DAY: u64 = 24 * HOUR;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cadence {
    /// Every so many hours, in a zone without daylight saving time.
    Hours(i8),
    Daily,
    Weekly(Weekday),
    /// On this day of each month.
    Monthly(i8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) cadence: Cadence,
    pub(crate) hour: i8,
    pub(crate) minute: i8,
    pub(crate) zone: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Follows {
    Nothing,
    /// `after`, with or without a schedule.
    After(Vec<usize>),
    /// `after` with `join: latest`.
    Latest(Vec<usize>),
    /// A schedule, and `after` with `allow_gaps`.
    Gaps(usize),
    /// `after` with `on: failed`.
    Failure(usize),
    /// `after` with `on: ended`.
    End(usize),
    /// `wait_for_run` for the day of the run.
    Day(usize),
    /// `wait_for_run` without a date.
    LastTime(usize),
}

/// What a job's work belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// The day in `${run.date}`.
    Day,
    /// The logical date itself.
    Time,
}

#[derive(Debug, Clone)]
pub(crate) struct Job {
    /// The schedules that the job has had, each with the time of its edit. `None` is a time without one.
    pub(crate) rules: Vec<(u64, Option<Rule>)>,
    pub(crate) follows: Follows,
    pub(crate) unit: Unit,
    /// Whether the job declares the parameter `customer`.
    pub(crate) has_customer: bool,
    pub(crate) depends_on_past: bool,
    /// Whether the spec leaves out `concurrency`. Otherwise it lets many runs overlap.
    pub(crate) has_default_overlap: bool,
}

impl Job {
    pub(crate) fn rule(&self) -> Option<Rule> {
        self.rules.last()?.1
    }

    /// Returns the schedule that was in force at a time, and when it was applied.
    pub(crate) fn rule_at(&self, time: u64) -> Option<(u64, Rule)> {
        let (since, rule) = *self.rules.iter().rfind(|(since, _)| *since < time).or(self.rules.first())?;
        Some((since, rule?))
    }

    /// Returns the upstream jobs whose successes start this one.
    pub(crate) fn joined(&self) -> &[usize] {
        match &self.follows {
            Follows::After(jobs) | Follows::Latest(jobs) if self.rule().is_none() => jobs,
            _ => &[],
        }
    }
}

pub(crate) fn instant(time: u64) -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(time.try_into().unwrap()).unwrap()
}

pub(crate) fn millis(time: jiff::Timestamp) -> u64 {
    time.as_millisecond().try_into().unwrap()
}

pub(crate) fn date_of(day: u64) -> Date {
    instant(day).to_zoned_datetime(TimeZone::UTC).date()
}

/// Returns how far a zone is ahead of UTC at a time.
pub(crate) fn offset(zone: &str, time: u64) -> i64 {
    i64::from(TimeZone::get(zone).unwrap().to_offset(instant(time)).seconds()) * 1000
}

pub(crate) fn day_in(zone: &str, time: u64) -> u64 {
    time.strict_add_signed(offset(zone, time)) / DAY * DAY
}

/// Returns when the wall clock shows a time of day, or has just skipped it.
fn local_time(zone: &str, day: Date, hour: i8, minute: i8) -> u64 {
    let time = day.at(hour, minute, 0, 0).to_zoned_datetime(TimeZone::get(zone).unwrap()).unwrap();
    let is_skipped = time.hour() != hour;
    let time = millis(time.timestamp());
    if is_skipped { time / HOUR * HOUR } else { time }
}

impl Rule {
    pub(crate) fn times_on(self, day: u64) -> Vec<u64> {
        let day = date_of(day);
        let at = |hour| local_time(self.zone, day, hour, self.minute);
        match self.cadence {
            Cadence::Hours(step) => (0..24).filter(|hour| hour % step == 0).map(at).collect(),
            Cadence::Weekly(weekday) if day.weekday() != weekday => Vec::new(),
            Cadence::Monthly(number) if day.day() != number => Vec::new(),
            Cadence::Daily | Cadence::Weekly(_) | Cadence::Monthly(_) => vec![at(self.hour)],
        }
    }

    /// Returns the times after `from`, up to and including `until`, each with its day.
    pub(crate) fn times(self, from: u64, until: u64) -> Vec<(u64, u64)> {
        let days = (day_in(self.zone, from) / DAY..=day_in(self.zone, until) / DAY).map(|day| day * DAY);
        let times = days.flat_map(|day| self.times_on(day).into_iter().map(move |time| (day, time)));
        times.filter(|(_, time)| from < *time && *time <= until).collect()
    }
}

/// Returns true if one run does the work of both days: they are equal, or lie in the week or month that both cadences have.
pub(crate) fn is_same_period(cadences: [Cadence; 2], days: [u64; 2]) -> bool {
    let [one, other] = days.map(date_of);
    match cadences {
        [Cadence::Weekly(_), Cadence::Weekly(_)] => {
            let week = |day: Date| (day.iso_week_date().year(), day.iso_week_date().week());
            week(one) == week(other)
        }
        [Cadence::Monthly(_), Cadence::Monthly(_)] => one.first_of_month() == other.first_of_month(),
        _ => one == other,
    }
}
