//! The checker's own list of due days. It grows as simulated time passes, and is never derived again from the jobs.

use std::collections::BTreeMap;

use crate::model::{Cadence, DAY, Follows, HOUR, Job, Rule, Unit, day_in, is_same_period, offset};

/// How long before the start of a history the jobs have days, which nobody owes but a period may need.
const PAST: u64 = 75 * DAY;
/// The longest time between two runs of a job that runs every day.
const DAILY_GAP: u64 = 26 * HOUR;

/// A job, and one of its days or, if it runs more often, times.
pub(crate) type Slot = (usize, u64);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Due {
    pub(crate) slot: u64,
    /// The time that it stands for.
    pub(crate) time: u64,
    /// When it became due. That is its time, unless an edit has put that into the past.
    pub(crate) at: u64,
    /// A pause skips it only by lasting until then.
    pub(crate) last_chance: u64,
    zone: &'static str,
    /// The cadence of the job's own schedule, if that has made it due.
    cadence: Option<Cadence>,
    pub(crate) has_run: bool,
    /// Set if an edit has taken it away, or has given its period a time that is still ahead.
    pub(crate) is_withdrawn: bool,
}

impl Due {
    fn scheduled(job: &Job, rule: Rule, (day, time): (u64, u64)) -> Due {
        Due {
            slot: if job.unit == Unit::Day { day } else { time },
            time,
            at: time,
            last_chance: time,
            zone: rule.zone,
            cadence: Some(rule.cadence),
            has_run: false,
            is_withdrawn: false,
        }
    }

    fn inherited(lead: Due, at: u64) -> Due {
        Due { at, last_chance: at, cadence: None, has_run: false, ..lead }
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.cadence.is_none()
    }

    fn counts(&self) -> bool {
        self.has_run || !self.is_withdrawn
    }

    fn shares_period(&self, other: &Due) -> bool {
        match (self.cadence, other.cadence) {
            (Some(Cadence::Hours(_)), _) | (None, _) | (_, None) => self.slot == other.slot,
            (Some(one), Some(theirs)) => is_same_period([one, theirs], [self.slot, other.slot]),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Days {
    pub(crate) jobs: Vec<Job>,
    pub(crate) start: u64,
    /// The list is complete up to this time.
    now: u64,
    listed: Vec<BTreeMap<u64, Due>>,
    /// The days that have been added or dropped since the checker last looked.
    pub(crate) added: Vec<Slot>,
    pub(crate) dropped: Vec<Slot>,
}

impl Days {
    pub(crate) fn new(jobs: Vec<Job>, start: u64) -> Days {
        let listed = vec![BTreeMap::new(); jobs.len()];
        let mut days =
            Days { jobs, start, now: start - PAST, listed, added: Vec::new(), dropped: Vec::new() };
        days.advance(start);
        days.added.clear();
        days
    }

    pub(crate) fn get(&self, (job, slot): Slot) -> Option<Due> {
        self.listed[job].get(&slot).copied().filter(Due::counts)
    }

    /// Returns a job's days around a span of time, including those that its present triggers will give it.
    fn near(&self, job: usize, from: u64, until: u64) -> Vec<Due> {
        let listed = self.listed[job].range(from - 35 * DAY..=until + 2 * DAY).map(|(_, due)| *due);
        let mut days = Vec::from_iter(listed.filter(|due| due.counts() && due.at.max(due.time) >= from));
        if until > self.now {
            days.extend(self.ahead(job, until));
        }
        days
    }

    /// Returns the days that will become due up to a time, unless something is edited.
    fn ahead(&self, job: usize, until: u64) -> Vec<Due> {
        let record = &self.jobs[job];
        if let Some(rule) = record.rule() {
            let times =
                rule.times(self.now, until).into_iter().map(|time| Due::scheduled(record, rule, time));
            return times.filter(|due| !self.is_taken(job, due)).collect();
        }

        let Some(&lead) = record.joined().first() else { return Vec::new() };
        let mut days = self.ahead(lead, until);
        days.retain(|due| !self.listed[job].contains_key(&due.slot) && self.is_shared(job, due.slot));
        days.into_iter().map(|due| Due::inherited(due, due.at)).collect()
    }

    /// Returns a day that a job has or will have.
    pub(crate) fn expected(&self, (job, slot): Slot) -> Option<Due> {
        let ahead = || self.ahead(job, slot + 2 * DAY).into_iter().find(|due| due.slot == slot);
        self.get((job, slot)).or_else(|| if slot + 2 * DAY > self.now { ahead() } else { None })
    }

    fn is_shared(&self, job: usize, slot: u64) -> bool {
        self.jobs[job].joined().iter().all(|&upstream| self.expected((upstream, slot)).is_some())
    }

    /// Returns true if the period of a scheduled time has had its run, or belongs to an inherited day.
    fn is_taken(&self, job: usize, due: &Due) -> bool {
        let mut recent = self.listed[job].values().rev().take(3);
        recent.any(|other| {
            other.shares_period(due) && (other.has_run || (other.is_inherited() && other.counts()))
        })
    }

    fn add(&mut self, job: usize, due: Due) {
        self.listed[job].insert(due.slot, due);
        self.added.push((job, due.slot));
    }

    /// Lists what has become due until `now`.
    pub(crate) fn advance(&mut self, now: u64) {
        let ahead = Vec::from_iter(
            (0..self.jobs.len()).map(|job| self.jobs[job].rule().map(|_| self.ahead(job, now))),
        );
        let before = std::mem::replace(&mut self.now, now);

        // Each job follows only earlier ones.
        let mut has_news = false;
        for (job, scheduled) in ahead.into_iter().enumerate() {
            match scheduled {
                Some(days) => {
                    has_news |= !days.is_empty();
                    days.into_iter().for_each(|due| self.add(job, due));
                }
                None if has_news => self.inherit(job, before, u64::MAX),
                None => {}
            }
        }
    }

    /// Gives a job the days that have just become due upstream, once they have in the first of its upstream jobs. That
    /// includes those from `expected` on, which were still ahead before an edit.
    fn inherit(&mut self, job: usize, before: u64, expected: u64) {
        let joined = self.jobs[job].joined().to_vec();
        let recent = before.min(self.now - DAY);
        let news = joined.iter().flat_map(|&upstream| self.near(upstream, recent - 2 * DAY, self.now));
        let news = Vec::from_iter(news.filter(|due| due.at > recent || due.slot >= expected));

        for slot in news.into_iter().map(|due| due.slot) {
            let Some(lead) = self.get((joined[0], slot)) else { continue };
            let is_before_job = lead.at <= self.start && self.now > self.start && slot < expected;
            if !is_before_job && !self.listed[job].contains_key(&slot) && self.is_shared(job, slot) {
                self.add(job, Due::inherited(lead, if lead.at > before { lead.at } else { self.now }));
            }
        }
    }

    /// Changes a job's triggers at the present time.
    pub(crate) fn edit(&mut self, edited: usize, rule: Option<Rule>, follows: Follows) {
        let now = self.now;
        let next_of =
            |job: usize| self.ahead(self.jobs[job].joined().first().copied().unwrap_or(job), now + 33 * DAY);
        let expected = Vec::from_iter((0..self.jobs.len()).map(next_of));

        let job = &mut self.jobs[edited];
        let was_inherited = job.rule().is_none();
        job.follows = follows;
        if job.rule() != rule {
            job.rules.push((now, rule));
            if let Some(rule) = rule {
                self.hand_over(edited, rule, &expected[edited], was_inherited);
            }
        }

        for (job, expected) in expected.iter().enumerate() {
            if !self.jobs[job].joined().is_empty() {
                self.follow_edit(job, expected.first().map_or(u64::MAX, |due| due.slot));
                self.drop_lacking(job);
            }
        }
    }

    /// Lets a new schedule take over, so that no period is repeated or left out.
    fn hand_over(&mut self, job: usize, rule: Rule, expected: &[Due], was_inherited: bool) {
        let now = self.now;
        if self.jobs[job].unit == Unit::Time {
            return;
        }

        // A job's first schedule also covers the time before the job existed.
        let start = self.start;
        let first = self.jobs[job].rules.iter().find_map(|(_, rule)| *rule).unwrap_or(rule);
        if was_inherited {
            self.listed[job].retain(|_, due| due.at > start || due.has_run);
            for time in first.times(start - PAST, start) {
                let due = Due::scheduled(&self.jobs[job], first, time);
                self.listed[job].entry(due.slot).or_insert(due);
            }
        }

        let passed = rule.times(now - 33 * DAY, now).into_iter();
        for due in Vec::from_iter(passed.map(|time| Due::scheduled(&self.jobs[job], rule, time))) {
            let is_owed =
                |old: &&Due| if was_inherited { old.slot <= due.slot } else { old.shares_period(&due) };
            let Some(old) = expected.iter().take(2).find(is_owed) else { continue };
            if !self.is_taken(job, &due) {
                self.listed[job].retain(|_, other| !other.shares_period(&due));
                let cadence = if was_inherited { None } else { due.cadence };
                let last_chance = if was_inherited { now } else { old.time };
                self.add(job, Due { at: now, last_chance, cadence, ..due });
            }
        }

        let ahead = self.ahead(job, now + 33 * DAY);
        let newest = self.listed[job].keys().next_back().copied().unwrap_or_default();
        for due in self.listed[job].values_mut().rev().take(3).filter(|due| !due.is_inherited()) {
            // One that a later time has replaced stays so.
            if due.slot == newest || !due.is_withdrawn {
                due.is_withdrawn = ahead.iter().any(|later| later.shares_period(due));
            }
        }
    }

    /// Updates a job that inherits its days, after an edit of itself or of another job.
    fn follow_edit(&mut self, job: usize, expected: u64) {
        // A day from before the job existed follows the present upstream jobs, unless it has had a run.
        let start = self.start;
        let lead = self.jobs[job].joined()[0];
        self.listed[job].retain(|_, due| due.at > start || due.has_run);
        for due in
            Vec::from_iter(self.listed[lead].values().copied().take_while(|due| due.slot <= start + DAY))
        {
            let is_past = due.at <= start && due.slot < expected && due.counts();
            if is_past && self.is_shared(job, due.slot) {
                self.listed[job].entry(due.slot).or_insert(Due::inherited(due, due.at));
            }
        }

        self.inherit(job, self.now, expected);
    }

    /// Takes away the inherited days without a run that a job's upstream jobs no longer have.
    pub(crate) fn drop_lacking(&mut self, job: usize) {
        let without_run = self.listed[job].values().filter(|due| !due.has_run && !due.is_withdrawn);
        let lacking = without_run.filter(|due| due.is_inherited() && !self.is_shared(job, due.slot));
        for slot in Vec::from_iter(lacking.map(|due| due.slot)) {
            self.listed[job].get_mut(&slot).unwrap().is_withdrawn = true;
            self.dropped.push((job, slot));
        }
    }

    /// Takes away a day whose scheduled run still waits, if the job now follows jobs that lack it. Returns true if so.
    pub(crate) fn drop_waiting(&mut self, (job, slot): Slot) -> bool {
        let is_lacking = !self.jobs[job].joined().is_empty() && !self.is_shared(job, slot);
        let Some(due) = self.listed[job].get_mut(&slot).filter(|_| is_lacking) else { return false };
        *due = Due { has_run: false, is_withdrawn: true, cadence: None, ..*due };
        true
    }

    /// Notes that a day has got a run with this logical date. Returns false if the job has no such day.
    pub(crate) fn observe_run(&mut self, (job, slot): Slot, time: u64) -> bool {
        let Some(due) = self.listed[job].get_mut(&slot) else { return false };
        due.has_run = true;
        due.time = time;
        true
    }

    /// Returns true if an upstream day is due no later than a time of `job`. Daylight saving time does not change the
    /// order that the two had when the job's schedule was applied.
    fn is_due_by(&self, upstream: usize, due: &Due, job: usize, end: &Due) -> bool {
        let is_near = self.jobs[upstream].unit == Unit::Day && due.at == due.time && !end.is_inherited();
        let Some((since, rule)) = self.jobs[job].rule_at(end.time).filter(|_| is_near) else {
            return due.at <= end.time;
        };

        let applied = since.max(self.start);
        let as_applied = |zone, time: u64| time.strict_add_signed(offset(zone, time) - offset(zone, applied));
        as_applied(due.zone, due.time) <= as_applied(rule.zone, end.time)
    }

    /// Returns the upstream days in the period that a day of `job` ends. If there is none although `upstream` runs every
    /// day, its next one stands in.
    fn period(&self, job: usize, end: &Due, upstream: usize) -> Vec<u64> {
        let own = self.near(job, end.time - 70 * DAY, end.time);
        let previous = own.iter().filter(|due| due.time < end.time).max_by_key(|due| due.time).unwrap();

        let mut days = self.near(upstream, previous.time - 2 * DAY, end.time + DAILY_GAP);
        days.sort_by_key(|due| (due.at, due.time));
        let (past, ahead): (Vec<Due>, Vec<Due>) =
            days.into_iter().partition(|due| self.is_due_by(upstream, due, job, end));

        let within = past.iter().filter(|due| !self.is_due_by(upstream, due, job, previous));
        let within = Vec::from_iter(within.map(|due| due.slot));
        match (past.last(), ahead.first()) {
            (Some(last), Some(next)) if within.is_empty() && next.at <= last.time + DAILY_GAP => {
                vec![next.slot]
            }
            _ => within,
        }
    }

    /// Returns the upstream days without which a job must not do the work of one of its own.
    pub(crate) fn needs(&self, (job, slot): Slot) -> Vec<Slot> {
        let record = &self.jobs[job];
        let of = |upstream: usize, slots: Vec<u64>| slots.into_iter().map(move |slot| (upstream, slot));
        if let joined @ [_, ..] = record.joined() {
            return joined.iter().map(|&upstream| (upstream, slot)).collect();
        }

        let due = self.listed[job].get(&slot).copied().or_else(|| self.expected((job, slot)));
        match (&record.follows, due) {
            (Follows::After(jobs), Some(due)) => {
                jobs.iter().flat_map(|&upstream| of(upstream, self.period(job, &due, upstream))).collect()
            }
            (&Follows::Gaps(upstream), Some(due)) => of(upstream, self.period(job, &due, upstream)).collect(),
            (&Follows::Day(upstream), _) => of(upstream, self.slots_of_day(upstream, slot)).collect(),
            (&Follows::LastTime(upstream), Some(due)) => {
                let days = self.near(upstream, due.time - 70 * DAY, due.time + 3 * HOUR).into_iter();
                let past = days
                    .filter(|other| self.is_due_by(upstream, &Due { at: other.time, ..*other }, job, &due));
                of(upstream, Vec::from_iter(past.max_by_key(|other| other.time).map(|last| last.slot)))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns what a job has on a day, or else its last day before that. One that runs on demand has every day.
    fn slots_of_day(&self, job: usize, day: u64) -> Vec<u64> {
        let record = &self.jobs[job];
        if record.rules.is_empty() {
            return vec![day];
        }

        let day_of = |due: &Due| if record.unit == Unit::Day { due.slot } else { day_in(due.zone, due.time) };
        let from = day - if record.unit == Unit::Day { 70 * DAY } else { 2 * DAY };
        let days = self.near(job, from, day + 2 * DAY);
        let last = days.iter().map(day_of).filter(|other| *other <= day).max();
        days.iter().filter(|due| Some(day_of(due)) == last).map(|due| due.slot).collect()
    }

    /// Returns the days of a job that were due in a span of time.
    pub(crate) fn due_between(&self, job: usize, from: u64, until: u64) -> Vec<Due> {
        let mut days = self.near(job, from, until.min(self.now));
        days.retain(|due| from < due.at && due.at <= until);
        days
    }
}
