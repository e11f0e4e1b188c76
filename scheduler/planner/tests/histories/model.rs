//! What the documentation promises about timetables and periods, computed by brute force.
//!
//! Times are milliseconds since the Unix epoch, and jobs are named by their position.

use jiff::civil::{Date, Weekday};
use jiff::tz::TimeZone;

pub(crate) const HOUR: u64 = 3_600_000;
pub(crate) const DAY: u64 = 24 * HOUR;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cadence {
    /// Every so many hours, in UTC.
    Hours(i8),
    Daily,
    Mondays,
    Monthly,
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
    /// `wait_for_run` for the day of the run.
    Day(usize),
    /// `wait_for_run` without a date.
    LastTime(usize),
}

#[derive(Debug, Clone)]
pub(crate) struct Job {
    /// The schedules that the job has had, each with the time of its edit. Empty if it has none.
    pub(crate) rules: Vec<(u64, Rule)>,
    pub(crate) follows: Follows,
    /// Whether the job declares the parameter `customer`.
    pub(crate) has_customer: bool,
    pub(crate) depends_on_past: bool,
}

impl Job {
    pub(crate) fn rule(&self) -> Option<Rule> {
        self.rules.last().map(|(_, rule)| *rule)
    }

    /// Returns the upstream jobs whose successes start this one.
    pub(crate) fn joined(&self) -> &[usize] {
        match &self.follows {
            Follows::After(jobs) | Follows::Latest(jobs) if self.rules.is_empty() => jobs,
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

/// Returns when the wall clock shows a time of day, or has just skipped it.
fn local_time(zone: &str, day: Date, hour: i8, minute: i8) -> u64 {
    let time = day.at(hour, minute, 0, 0).to_zoned(TimeZone::get(zone).unwrap()).unwrap();
    let is_skipped = time.hour() != hour;
    let time = millis(time.timestamp());
    if is_skipped { time / HOUR * HOUR } else { time }
}

impl Rule {
    fn times_on(self, day: Date) -> Vec<u64> {
        let at = |hour| local_time(self.zone, day, hour, self.minute);
        match self.cadence {
            Cadence::Hours(step) => (0..24).filter(|hour| hour % step == 0).map(at).collect(),
            Cadence::Mondays if day.weekday() != Weekday::Monday => Vec::new(),
            Cadence::Monthly if day.day() != 1 => Vec::new(),
            Cadence::Daily | Cadence::Mondays | Cadence::Monthly => vec![at(self.hour)],
        }
    }
}

#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) jobs: Vec<Job>,
}

impl Model {
    fn zone(&self, job: usize) -> &'static str {
        match (self.jobs[job].rule(), self.jobs[job].joined().first()) {
            (Some(rule), _) => rule.zone,
            (None, Some(&first)) => self.zone(first),
            (None, None) => "UTC",
        }
    }

    pub(crate) fn day_of(&self, job: usize, time: u64) -> Date {
        instant(time).in_tz(self.zone(job)).unwrap().date()
    }

    /// Returns true if a job has one time on each day.
    pub(crate) fn is_daily(&self, job: usize) -> bool {
        let job = &self.jobs[job];
        job.rule().map_or(!job.joined().is_empty(), |rule| rule.cadence == Cadence::Daily)
    }

    /// Returns a job's scheduled times on one of its days.
    fn scheduled_on(&self, job: usize, day: Date) -> Vec<u64> {
        let Job { rules, .. } = &self.jobs[job];
        if let joined @ [first, ..] = self.jobs[job].joined() {
            let is_shared = joined.iter().all(|&upstream| !self.scheduled_on(upstream, day).is_empty());
            return if is_shared { vec![self.scheduled_on(*first, day)[0]] } else { Vec::new() };
        }

        let mut times = Vec::new();
        for (position, (since, rule)) in rules.iter().enumerate() {
            let until = rules.get(position + 1).map_or(u64::MAX, |(until, _)| *until);
            times.extend(rule.times_on(day).into_iter().filter(|time| since < time && *time <= until));
        }
        times
    }

    /// Like `scheduled_on`, but a day that has lost its time to an edit stands for its midnight, as does any day of a
    /// job that runs on demand.
    pub(crate) fn dates_on(&self, job: usize, day: Date) -> Vec<u64> {
        if let Some(&first) = self.jobs[job].joined().first() {
            return vec![self.dates_on(first, day)[0]];
        }

        let times = self.scheduled_on(job, day);
        if times.is_empty() && (self.is_daily(job) || self.jobs[job].rules.is_empty()) {
            return vec![local_time(self.zone(job), day, 0, 0)];
        }
        times
    }

    /// Returns a job's scheduled times after `from`, up to and including `until`.
    pub(crate) fn times(&self, job: usize, from: u64, until: u64) -> Vec<u64> {
        let last = self.day_of(job, until);
        let days = self.day_of(job, from).series(jiff::Span::new().days(1)).take_while(|day| *day <= last);
        days.flat_map(|day| self.scheduled_on(job, day))
            .filter(|time| from < *time && *time <= until)
            .collect()
    }

    pub(crate) fn last_time(&self, job: usize, until: u64) -> Option<u64> {
        [2, 40].into_iter().find_map(|days| self.times(job, until - days * DAY, until).pop())
    }

    /// Returns the upstream jobs and times without which the run of `job` for `date` must not do its work.
    pub(crate) fn needs(&self, job: usize, date: u64) -> Vec<(usize, u64)> {
        let day = self.day_of(job, date);
        let of = |upstream: usize, times: Vec<u64>| times.into_iter().map(move |time| (upstream, time));

        match &self.jobs[job].follows {
            Follows::Nothing => Vec::new(),
            Follows::After(jobs) if !self.jobs[job].rules.is_empty() => {
                let end = self.last_time(job, date).unwrap();
                let previous = self.last_time(job, end - 1).unwrap();
                jobs.iter().flat_map(|&upstream| of(upstream, self.times(upstream, previous, date))).collect()
            }
            Follows::After(jobs) | Follows::Latest(jobs) => {
                jobs.iter().flat_map(|&upstream| of(upstream, self.dates_on(upstream, day))).collect()
            }
            Follows::Day(upstream) => of(*upstream, self.dates_on(*upstream, day)).collect(),
            Follows::LastTime(upstream) => vec![(*upstream, self.last_time(*upstream, date).unwrap())],
        }
    }
}
