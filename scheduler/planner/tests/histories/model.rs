//! What the documentation promises about timetables and periods, computed by brute force.
//!
//! Times are milliseconds since the Unix epoch, and jobs are named by their position.

use std::collections::{BTreeMap, BTreeSet};

use jiff::civil::{Date, Weekday};
use jiff::tz::TimeZone;

pub(crate) const HOUR: u64 = 3_600_000;
pub(crate) const DAY: u64 = 24 * HOUR;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cadence {
    /// Every so many hours, in a zone without daylight saving time.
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
    /// `after`, on two jobs that run several times a day.
    SameTime([usize; 2]),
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

    /// Returns the schedule that was in force at a time.
    fn rule_at(&self, time: u64) -> Option<Rule> {
        self.rules.iter().rfind(|(since, _)| *since < time).map(|(_, rule)| *rule)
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
    let time = day.at(hour, minute, 0, 0).to_zoned_datetime(TimeZone::get(zone).unwrap()).unwrap();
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

#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) jobs: Vec<Job>,
    /// The days for which a job without a schedule has had a run. Each keeps that run's date, whatever is edited later.
    pub(crate) fixed_dates: BTreeMap<(usize, Date), u64>,
    /// The same, by date.
    fixed_days: BTreeMap<(usize, u64), Date>,
    /// The dates of runs for a single customer, which no dismissal replaces.
    customer_dates: BTreeSet<(usize, u64)>,
    /// The days whose run a dismissal has replaced with a skip. Their next run fixes their date anew.
    released_days: BTreeSet<(usize, Date)>,
    /// The days for which a job was due at an edit of `after`. They stay so, even if its schedules no longer share them.
    pub(crate) kept_days: BTreeSet<(usize, Date)>,
}

impl Model {
    /// Returns the day of a date. An inherited date is on the same day as upstream, where a run may have fixed it in a
    /// former time zone.
    pub(crate) fn day_of(&self, job: usize, time: u64) -> Date {
        if let Some(day) = self.fixed_days.get(&(job, time)) {
            return *day;
        }

        let zone = match (self.jobs[job].rule_at(time), self.jobs[job].joined().first()) {
            (Some(rule), _) => rule.zone,
            (None, Some(&first)) => return self.day_of(first, time),
            (None, None) => "UTC",
        };
        instant(time).in_tz(zone).unwrap().date()
    }

    pub(crate) fn fix_date(&mut self, job: usize, date: u64) {
        let day = self.day_of(job, date);
        self.fixed_days.insert((job, date), day);
        if self.released_days.remove(&(job, day)) {
            self.fixed_dates.remove(&(job, day));
        }
        self.fixed_dates.entry((job, day)).or_insert(date);
    }

    pub(crate) fn fix_date_for_customer(&mut self, job: usize, date: u64) {
        self.fix_date(job, date);
        self.customer_dates.insert((job, date));
    }

    pub(crate) fn release_date(&mut self, job: usize, date: u64) {
        let day = self.day_of(job, date);
        if self.fixed_dates.get(&(job, day)) == Some(&date) && !self.customer_dates.contains(&(job, date)) {
            self.released_days.insert((job, day));
        }
    }

    /// Returns true if a job has at most one time a day, and a date on every Monday.
    pub(crate) fn is_daily(&self, job: usize) -> bool {
        let job = &self.jobs[job];
        job.rule().map_or(!job.joined().is_empty(), |rule| {
            matches!(rule.cadence, Cadence::Daily | Cadence::Mondays)
        })
    }

    /// Returns a job's scheduled times on one of its days.
    fn scheduled_on(&self, job: usize, day: Date) -> Vec<u64> {
        let Job { rules, .. } = &self.jobs[job];
        if let joined @ [_, ..] = self.jobs[job].joined() {
            let is_shared = joined.iter().all(|&upstream| !self.scheduled_on(upstream, day).is_empty());
            return if is_shared { self.dates_on(job, day) } else { Vec::new() };
        }

        let mut times = Vec::new();
        for (position, (since, rule)) in rules.iter().enumerate() {
            let until = rules.get(position + 1).map_or(u64::MAX, |(until, _)| *until);
            if day_start(day) + 2 * DAY > *since && day_start(day) - DAY < until {
                times.extend(rule.times_on(day).into_iter().filter(|time| since < time && *time <= until));
            }
        }
        times
    }

    /// Like `scheduled_on`, but a day that has lost its time to an edit stands for its midnight, as does any day of a
    /// job that runs on demand.
    pub(crate) fn dates_on(&self, job: usize, day: Date) -> Vec<u64> {
        if let Some(date) = self.fixed_dates.get(&(job, day)) {
            return vec![*date];
        }
        if let joined @ [first, ..] = self.jobs[job].joined() {
            let is_shared = joined.iter().all(|&upstream| !self.dates_on(upstream, day).is_empty());
            return if is_shared { vec![self.dates_on(*first, day)[0]] } else { Vec::new() };
        }

        let times = self.scheduled_on(job, day);
        let rules = &self.jobs[job].rules;
        if rules.is_empty() {
            return vec![day_start(day)];
        }
        if !times.is_empty() {
            return times;
        }

        // The old schedule had the day's time after the edit, and the new one before.
        let has_lost = rules.windows(2).any(|pair| {
            let [(_, old), (edit, new)] = *pair else { unreachable!() };
            old.times_on(day).iter().any(|time| *time > edit)
                && new.times_on(day).iter().any(|time| *time <= edit)
        });
        if has_lost { vec![self.midnight(job, day)] } else { Vec::new() }
    }

    /// Returns a job's last scheduled time on a day, or the date of a run that former upstream jobs gave it on that day.
    fn last_date_on(&self, job: usize, day: Date) -> Option<u64> {
        let is_released = self.released_days.contains(&(job, day));
        let former = if is_released { None } else { self.fixed_dates.get(&(job, day)) };
        self.scheduled_on(job, day).pop().or(former.copied())
    }

    /// Returns true if all schedules from which a job now gets its dates have a day, or have lost it to an edit.
    fn schedules_share(&self, job: usize, day: Date) -> bool {
        match self.jobs[job].joined() {
            [] => !self.dates_on(job, day).is_empty(),
            joined => joined.iter().all(|&upstream| self.schedules_share(upstream, day)),
        }
    }

    /// Returns the first instant at which a job's wall clock shows a day.
    fn midnight(&self, job: usize, day: Date) -> u64 {
        let rules = &self.jobs[job].rules;
        let mut starts = rules.iter().enumerate().filter_map(|(position, (since, rule))| {
            let start = local_time(rule.zone, day, 0, 0);
            rules.get(position + 1).is_none_or(|(until, _)| start <= *until).then_some(start.max(since + 1))
        });
        starts.next().unwrap()
    }

    /// Returns a job's scheduled times after `from`, up to and including `until`.
    pub(crate) fn times(&self, job: usize, from: u64, until: u64) -> Vec<u64> {
        let utc_day = |time: u64| instant(time).to_zoned_datetime(TimeZone::UTC).date();
        let last = utc_day(until + 11 * HOUR);
        let days = utc_day(from - 5 * HOUR).series(jiff::Span::new().days(1)).take_while(|day| *day <= last);

        let mut times = Vec::from_iter(days.flat_map(|day| self.scheduled_on(job, day)));
        times.retain(|time| from < *time && *time <= until);
        times.sort_unstable();
        times
    }

    pub(crate) fn last_time(&self, job: usize, until: u64) -> Option<u64> {
        [2, 9, 70].into_iter().find_map(|days| self.times(job, until - days * DAY, until).pop())
    }

    /// Returns the times of `upstream` since the previous time of `job`. If there is none although `upstream` runs
    /// every day, its next time stands in, except for a second run on the day of an edit.
    fn period(&self, job: usize, date: u64, upstream: usize) -> Vec<u64> {
        let end = self.last_time(job, date).unwrap();
        let previous = self.last_time(job, end - 1).unwrap();
        let mut times = self.times(upstream, previous, date);
        let days = self.day_of(upstream, previous).yesterday().unwrap().series(jiff::Span::new().days(1));
        for day in days.take_while(|day| day_start(*day) < date + DAY) {
            let is_owed = self.fixed_dates.contains_key(&(upstream, day))
                || self.kept_days.contains(&(upstream, day))
                || self.schedules_share(upstream, day);
            if self.scheduled_on(upstream, day).is_empty() && self.is_daily(upstream) && is_owed {
                times.extend(
                    self.dates_on(upstream, day).into_iter().filter(|time| previous < *time && *time <= date),
                );
            }
        }
        if !times.is_empty() || self.day_of(job, previous) == self.day_of(job, date) {
            return times;
        }

        let last = self.last_time(upstream, date).unwrap();
        self.times(upstream, date, date.max(last + 26 * HOUR)).into_iter().take(1).collect()
    }

    /// Returns the days just before a run's period that an edit may have moved out of it. The run may wait for them too.
    pub(crate) fn moved_needs(&self, job: usize, date: u64) -> Vec<(usize, u64)> {
        let (Follows::After(jobs), Some(_)) = (&self.jobs[job].follows, self.jobs[job].rule()) else {
            return Vec::new();
        };
        let previous = self.last_time(job, self.last_time(job, date).unwrap() - 1).unwrap();

        let mut needs = Vec::new();
        for &upstream in jobs.iter().filter(|upstream| !self.jobs[**upstream].joined().is_empty()) {
            let last_day = self.day_of(upstream, previous);
            for day in [last_day.yesterday().unwrap(), last_day] {
                if self.is_edited_near(upstream, previous) || self.kept_days.contains(&(upstream, day)) {
                    needs.extend(self.dates_on(upstream, day).into_iter().map(|time| (upstream, time)));
                }
            }
        }
        needs
    }

    /// Returns true if one of the schedules from which a job gets its dates was edited within two days of a time.
    fn is_edited_near(&self, job: usize, time: u64) -> bool {
        self.jobs[job].rules.iter().any(|(since, _)| since.abs_diff(time) < 2 * DAY)
            || self.jobs[job].joined().iter().any(|upstream| self.is_edited_near(*upstream, time))
    }

    /// Returns the upstream jobs and times without which the run of `job` for `date` must not do its work.
    pub(crate) fn needs(&self, job: usize, date: u64) -> Vec<(usize, u64)> {
        let day = self.day_of(job, date);
        let of = |upstream: usize, times: Vec<u64>| times.into_iter().map(move |time| (upstream, time));

        match &self.jobs[job].follows {
            Follows::Nothing | Follows::Failure(_) | Follows::End(_) => Vec::new(),
            Follows::After(jobs) if !self.jobs[job].rules.is_empty() => {
                jobs.iter().flat_map(|&upstream| of(upstream, self.period(job, date, upstream))).collect()
            }
            Follows::SameTime(jobs) => jobs.iter().map(|&upstream| (upstream, date)).collect(),
            Follows::Gaps(upstream) => of(*upstream, self.period(job, date, *upstream)).collect(),
            Follows::After(jobs) | Follows::Latest(jobs) => {
                jobs.iter().flat_map(|&upstream| of(upstream, self.dates_on(upstream, day))).collect()
            }
            Follows::Day(upstream) => {
                let mut times = self.dates_on(*upstream, day);
                if times.is_empty() {
                    let mut earlier = day.series(jiff::Span::new().days(-1));
                    times.extend(earlier.find_map(|day| self.last_date_on(*upstream, day)));
                }
                of(*upstream, times).collect()
            }
            Follows::LastTime(upstream) => vec![(*upstream, self.last_time(*upstream, date).unwrap())],
        }
    }
}

/// Returns when a day begins in UTC.
fn day_start(day: Date) -> u64 {
    millis(day.to_zoned_datetime(TimeZone::UTC).unwrap().timestamp())
}
