//! Judges a history by what users can see: which tasks ran, and which notifications were sent.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::model::{DAY, Follows, HOUR, Model, instant};
use crate::{CHECK_INTERVAL, Counts};

/// A date that needs a person must be reported after this long. The documentation promises seconds, which is the next check.
const REPORTED_WITHIN: u64 = CHECK_INTERVAL;
/// Maximum number of violations of one kind that are listed for a history.
const LISTED_MAX: u64 = 3;

/// A run, as its job, its logical date and its customer. The default customer is empty.
pub(crate) type RunKey = (usize, u64, String);

/// How a run has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Succeeded,
    Failed,
    Cancelled,
    /// It was skipped, because its period has no upstream run.
    WithoutInput,
}

/// What a date that has not succeeded is waiting for, from harmless to serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    /// It will run without anybody's help.
    Ordinary,
    /// A person has to run this job.
    Person(usize),
}

#[derive(Debug)]
pub(crate) struct Checker {
    pub(crate) model: Model,
    pub(crate) counts: Counts,
    pub(crate) violations: Vec<String>,
    /// What has happened, for a person who replays a seed.
    pub(crate) log: Vec<String>,
    /// The outages, and the pauses of each job. Their scheduled times may be skipped.
    pub(crate) outages: Vec<Range<u64>>,
    pub(crate) pauses: Vec<(usize, Range<u64>)>,
    /// The text of each report that has not been resolved, by its key.
    pub(crate) reports: BTreeMap<u64, String>,
    /// The jobs that have sent `failed`, and not yet `recovered`.
    pub(crate) failing: BTreeSet<usize>,
    /// Set while the runs that are cancelled are those of dismissed dates.
    pub(crate) is_dismissing: bool,
    start: u64,
    /// The dates for which a job has had a run with the default customer, whether or not it has started.
    requested: BTreeSet<(usize, u64)>,
    succeeded: BTreeSet<RunKey>,
    /// The runs whose inputs have been checked. A retry keeps the version of its job, whatever was edited since.
    started: BTreeSet<RunKey>,
    /// The runs that have started with a gap, each with the upstream job and time. Filling it outdates their results.
    gaps: BTreeSet<(RunKey, usize, u64)>,
    /// The runs that have ended in any other way.
    failed: BTreeSet<RunKey>,
    /// The dates that a user has given up on, or that have had no input. `depends_on_past` passes over them.
    given_up: BTreeSet<(usize, u64)>,
    /// The dates whose latest run was cancelled or skipped, which `allow_gaps` may take for gaps.
    abandoned: BTreeSet<(usize, u64)>,
    /// For each job with `on: failed` or `on: ended` and each date, the number of results that it has yet to run for.
    unhandled: BTreeMap<(usize, u64), i64>,
    /// The due dates that have not succeeded or been excused yet, up to `listed_until`.
    open: BTreeSet<(usize, u64)>,
    listed_until: u64,
    /// When an edit of `after` last changed each job's dates. It makes no earlier date due.
    rejoined: BTreeMap<usize, u64>,
    /// Since when each open date has needed a person without a report.
    unreported: BTreeMap<(usize, u64), u64>,
}

impl Checker {
    pub(crate) fn new(model: Model, start: u64) -> Checker {
        Checker {
            model,
            counts: Counts::new(),
            violations: Vec::new(),
            log: Vec::new(),
            outages: Vec::new(),
            pauses: Vec::new(),
            reports: BTreeMap::new(),
            failing: BTreeSet::new(),
            is_dismissing: false,
            start,
            requested: BTreeSet::new(),
            succeeded: BTreeSet::new(),
            started: BTreeSet::new(),
            gaps: BTreeSet::new(),
            failed: BTreeSet::new(),
            given_up: BTreeSet::new(),
            abandoned: BTreeSet::new(),
            unhandled: BTreeMap::new(),
            open: BTreeSet::new(),
            listed_until: start,
            rejoined: BTreeMap::new(),
            unreported: BTreeMap::new(),
        }
    }

    /// Forgets the results from before all jobs existed, to which some could not react.
    pub(crate) fn begin(&mut self) {
        self.unhandled.clear();
    }

    pub(crate) fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    pub(crate) fn violate(&mut self, rule: &'static str, details: &str) {
        self.count(rule);
        self.log.push(format!("violation: {rule}: {details}"));
        if self.counts[rule] <= LISTED_MAX {
            self.violations.push(format!("{rule}: {details}"));
        }
    }

    fn describe(&self, job: usize, date: u64) -> String {
        format!("j{job} ({:?}) for {}", self.model.jobs[job].follows, instant(date))
    }

    pub(crate) fn observe_request(&mut self, run: &RunKey) {
        let (job, date, customer) = run;
        self.started.remove(run);
        let is_join = !self.model.jobs[*job].joined().is_empty();
        if !customer.is_empty() {
            if is_join {
                self.model.fix_date_for_customer(*job, *date);
            }
            return;
        }

        self.requested.insert((*job, *date));
        self.failed.remove(&(*job, *date, String::new()));
        self.abandoned.remove(&(*job, *date));
        if is_join {
            self.model.fix_date(*job, *date);
        }
    }

    /// A run that is retried has no longer failed, and can wait for its inputs again.
    pub(crate) fn observe_retry(&mut self, run: &RunKey) {
        self.failed.remove(run);
    }

    /// Checks that a cause is reported once. Two reports that ask for the same commands have the same cause. The report
    /// of a job that is paused or stopped is not kept up to date, so another job may repeat it.
    pub(crate) fn observe_report(&mut self, key: u64, text: String, now: u64) {
        self.count("report");
        let remedy_of = |text: &str| text.split_once('`').map(|(_, remedy)| remedy.to_owned());
        let remedy = remedy_of(&text);
        let is_suspended = |text: &str| {
            self.pauses
                .iter()
                .any(|(job, pause)| pause.contains(&now) && text.starts_with(&format!("j{job}:")))
        };
        let is_repeated =
            |(other, old): (&u64, &String)| *other != key && remedy_of(old) == remedy && !is_suspended(old);
        if remedy.is_some() && self.reports.iter().any(is_repeated) {
            self.violate("reported twice", &text);
        }
        self.reports.insert(key, text);
    }

    pub(crate) fn observe_dismissal(&mut self, job: usize, date: u64) {
        if self.is_done(job, date) {
            self.violate("dismissed after its success", &self.describe(job, date));
        }
        self.given_up.insert((job, date));
        self.model.release_date(job, date);

        // A day without a run has no fixed date.
        if !self.model.jobs[job].joined().is_empty() {
            let dates = self.model.dates_on(job, self.model.day_of(job, date));
            self.given_up.extend(dates.into_iter().map(|date| (job, date)));
        }
    }

    /// Returns true if no run has done or attempted the work for a time, and none is going to.
    fn is_gap(&self, job: usize, time: u64) -> bool {
        let date = (job, time);
        !self.requested.contains(&date) || self.abandoned.contains(&date) || self.given_up.contains(&date)
    }

    /// Checks that a run may do its work. One that a user has requested may build on the default customer's runs.
    pub(crate) fn observe_start(&mut self, run: &RunKey, is_manual: bool, now: u64) {
        let (job, date, customer) = run;
        let record = &self.model.jobs[*job];
        let passes_customer = record.has_customer;
        let allows_gaps = matches!(record.follows, Follows::Gaps(_));
        match record.follows {
            Follows::Nothing => {}
            Follows::Failure(_) | Follows::End(_) => {
                *self.unhandled.entry((*job, *date)).or_default() -= 1;
                self.count("reaction");
            }
            Follows::Day(_) | Follows::LastTime(_) => self.count("wait"),
            Follows::SameTime(_) => self.count("join by time"),
            Follows::After(_) | Follows::Latest(_) if record.rules.is_empty() => self.count("join"),
            Follows::After(_) | Follows::Latest(_) | Follows::Gaps(_) => self.count("window"),
        }

        if !self.started.insert(run.clone()) {
            return;
        }

        for (upstream, time) in self.model.needs(*job, *date) {
            let is_shared = passes_customer && self.model.jobs[upstream].has_customer;
            let has = |customer: &str| self.succeeded.contains(&(upstream, time, customer.to_owned()));
            let is_met = if is_shared { has(customer) || (is_manual && has("")) } else { has("") };
            if !is_met && allows_gaps && time <= now && self.is_gap(upstream, time) {
                self.count("allowed gap");
                self.gaps.insert((run.clone(), upstream, time));
            } else if !is_met {
                let run = self.describe(*job, *date);
                let details =
                    format!("{run} and customer `{customer}` lacks j{upstream} for {}", instant(time));
                self.violate("started on incomplete input", &details);
            }
        }
    }

    pub(crate) fn observe_end(&mut self, run: RunKey, ending: Ending) {
        let (job, date, _) = run;
        for (handler, record) in self.model.jobs.iter().enumerate() {
            let reacts = (record.follows == Follows::Failure(job) && ending == Ending::Failed)
                || (record.follows == Follows::End(job) && ending != Ending::WithoutInput);
            if reacts {
                *self.unhandled.entry((handler, date)).or_default() += 1;
            }
        }

        if ending == Ending::Succeeded {
            return self.observe_success(run);
        }
        if ending == Ending::WithoutInput
            && self.model.needs(job, date).iter().any(|(job, time)| self.is_done(*job, *time))
        {
            self.violate("skipped although it had input", &self.describe(job, date));
        }

        if run.2.is_empty() && ending != Ending::Failed {
            self.abandoned.insert((job, date));
            if ending == Ending::WithoutInput || self.is_dismissing {
                self.given_up.insert((job, date));
            }
            if self.is_dismissing && !self.is_done(job, date) {
                self.model.release_date(job, date);
            }
        }
        self.failed.insert(run);
    }

    fn observe_success(&mut self, run: RunKey) {
        let (job, date, customer) = run.clone();
        if matches!(self.model.jobs[job].follows, Follows::Failure(_) | Follows::End(_)) {
            return;
        }

        let is_join = !self.model.jobs[job].joined().is_empty();
        let day = self.model.day_of(job, date);
        let mut nearby =
            self.succeeded.range((job, date - 2 * DAY, String::new())..(job, date + 2 * DAY, String::new()));
        let is_repeated = nearby.any(|(_, other, theirs)| {
            *theirs == customer && (*other == date || (is_join && self.model.day_of(job, *other) == day))
        });
        let gaps = Vec::from_iter(self.gaps.iter().filter(|(reader, ..)| *reader == run).cloned());
        let filled =
            Vec::from_iter(gaps.into_iter().filter(|(_, upstream, time)| self.is_done(*upstream, *time)));
        self.gaps.retain(|gap| !filled.contains(gap));
        if is_repeated && filled.is_empty() {
            self.violate("succeeded twice", &self.describe(job, date));
        }
        self.succeeded.insert(run);
    }

    pub(crate) fn has_succeeded(&self, run: &RunKey) -> bool {
        self.succeeded.contains(run)
    }

    fn is_done(&self, job: usize, date: u64) -> bool {
        self.succeeded.contains(&(job, date, String::new()))
    }

    fn has_failed(&self, job: usize, date: u64) -> bool {
        self.failed.contains(&(job, date, String::new()))
    }

    fn pauses_of(&self, job: usize) -> impl Iterator<Item = &Range<u64>> {
        self.pauses.iter().filter(move |(paused, _)| *paused == job).map(|(_, pause)| pause)
    }

    pub(crate) fn is_paused(&self, job: usize, time: u64) -> bool {
        self.pauses_of(job).any(|pause| pause.contains(&time))
    }

    /// Returns true if one of the schedules from which a job gets its dates has had a run for this one.
    fn has_source_run(&self, job: usize, date: u64) -> bool {
        if self.model.jobs[job].joined().is_empty() {
            return self.requested.contains(&(job, date));
        }
        self.model.needs(job, date).into_iter().any(|(upstream, time)| self.has_source_run(upstream, time))
    }

    /// Returns true if a user has given up on a date, or on one that would have started its run.
    fn is_given_up(&self, job: usize, date: u64) -> bool {
        let follows_dismissal = || {
            let mut needs = self.model.needs(job, date).into_iter();
            needs.any(|(upstream, time)| !self.is_done(upstream, time) && self.is_given_up(upstream, time))
        };
        self.given_up.contains(&(job, date))
            || (!self.model.jobs[job].joined().is_empty() && follows_dismissal())
    }

    /// Returns true if a user's decision, a job's own policy or its own failure, which was sent, explains why a date has not succeeded.
    fn is_excused(&self, job: usize, date: u64) -> bool {
        if self.has_failed(job, date) || self.is_given_up(job, date) {
            return true;
        }

        let record = &self.model.jobs[job];
        if record.joined().is_empty() {
            let mut gaps = self.outages.iter().chain(self.pauses_of(job));
            let is_skipped = !self.requested.contains(&(job, date)) && gaps.any(|gap| gap.contains(&date));
            let has_empty_period =
                record.follows != Follows::Nothing && self.model.needs(job, date).is_empty();
            return is_skipped || has_empty_period;
        }

        // A job that is paused when its upstream jobs succeed skips the date. So does one whose upstream jobs all skip it.
        let was_paused = |job| self.pauses_of(job).any(|pause| pause.end > date);
        let follows_skip = |(upstream, time): (usize, u64)| {
            !self.is_done(upstream, time)
                && !self.has_failed(upstream, time)
                && self.is_excused(upstream, time)
        };
        !self.requested.contains(&(job, date))
            && (!self.has_source_run(job, date)
                || was_paused(job)
                || self.model.needs(job, date).into_iter().all(follows_skip))
    }

    /// Returns what a date that has not succeeded is waiting for. The result is never empty.
    fn waits(&self, job: usize, date: u64, now: u64) -> BTreeSet<Wait> {
        if date > now || self.is_paused(job, now) {
            return [Wait::Ordinary].into();
        }

        let record = &self.model.jobs[job];
        let is_coming = self.requested.contains(&(job, date)) || !record.joined().is_empty();
        // A run that was cancelled before it started cannot be repeated without its inputs.
        let has_started = self.started.contains(&(job, date, String::new()));
        if (self.has_failed(job, date) && (has_started || record.joined().is_empty())) || !is_coming {
            return [Wait::Person(job)].into();
        }

        let mut needs = self.model.needs(job, date);
        if needs.iter().all(|(upstream, time)| self.is_done(*upstream, *time)) {
            let moved = self.model.moved_needs(job, date).into_iter();
            needs.extend(moved.filter(|(upstream, time)| !self.given_up.contains(&(*upstream, *time))));
        }
        if record.depends_on_past {
            let earlier = self.requested.range((job, 0)..(job, date));
            let earlier = earlier.rev().take_while(|(_, time)| !self.is_done(job, *time));
            needs.extend(earlier.filter(|date| !self.given_up.contains(date)));
        }
        if matches!(record.follows, Follows::Gaps(_)) {
            needs.retain(|(upstream, time)| *time > now || !self.is_gap(*upstream, *time));
        }

        let unmet = needs.into_iter().filter(|(upstream, time)| !self.is_done(*upstream, *time));
        let waits: BTreeSet<Wait> =
            unmet.flat_map(|(upstream, time)| self.waits(upstream, time, now)).collect();
        if waits.is_empty() { [Wait::Person(job)].into() } else { waits }
    }

    fn is_reported(&self, culprit: usize) -> bool {
        let name = format!("j{culprit}");
        let names_culprit =
            |text: &String| text.split(|c: char| !c.is_alphanumeric()).any(|word| word == name);
        self.failing.contains(&culprit) || self.reports.values().any(names_culprit)
    }

    fn list_dates(&mut self, now: u64) {
        for job in 0..self.model.jobs.len() {
            let from =
                self.rejoined.get(&job).unwrap_or(&self.start).max(&(self.listed_until - DAY)).to_owned();
            self.open.extend(self.model.times(job, from, now).into_iter().map(|time| (job, time)));
        }
        self.listed_until = now;
    }

    /// Gives a job other upstream jobs. The days that are open stay so, under their new dates.
    pub(crate) fn edit_upstream_jobs(&mut self, edited: usize, upstream: Vec<usize>, now: u64) {
        self.list_dates(now);
        let mut affected = BTreeSet::from([edited]);
        for (job, record) in self.model.jobs.iter().enumerate() {
            if record.joined().iter().any(|upstream| affected.contains(upstream)) {
                affected.insert(job);
            }
        }

        let open = self.open.extract_if(.., |(job, _)| affected.contains(job));
        let days = Vec::from_iter(open.map(|(job, date)| (job, date, self.model.day_of(job, date))));
        let days = Vec::from_iter(days.into_iter().filter(|(job, date, _)| !self.is_excused(*job, *date)));
        self.model.jobs[edited].follows = Follows::After(upstream);

        for (job, date, day) in days {
            if !self.is_done(job, date) {
                self.model.kept_days.insert((job, day));
            }
            self.open.extend(self.model.dates_on(job, day).into_iter().map(|date| (job, date)));
        }
        self.rejoined.extend(affected.into_iter().map(|job| (job, now)));
    }

    /// Checks that each due date has succeeded, is excused, waits in an ordinary way, or has been reported.
    /// `stalled` has the jobs that `berth job list` shows as such.
    pub(crate) fn check_dates(&mut self, now: u64, stalled: &BTreeSet<usize>) {
        if now >= self.listed_until + 8 * HOUR {
            self.list_dates(now);
        }

        for (job, date) in self.open.clone() {
            let is_due = || self.model.times(job, date - 1, date) == [date];
            if self.is_done(job, date) || !is_due() || self.is_excused(job, date) {
                self.open.remove(&(job, date));
                self.unreported.remove(&(job, date));
                continue;
            }

            // Until one of its upstream runs has ended, a join has nothing to report beyond their own dates.
            let has_ended = |(upstream, time): (usize, u64)| {
                self.is_done(upstream, time) || self.has_failed(upstream, time)
            };
            if !self.model.jobs[job].joined().is_empty()
                && !self.model.needs(job, date).into_iter().any(has_ended)
            {
                continue;
            }

            let is_hidden = self.requested.contains(&(job, date)) && !stalled.contains(&job);
            let is_silent = |wait: &Wait| matches!(wait, Wait::Person(culprit) if is_hidden || !self.is_reported(*culprit));
            let Some(wait) = self.waits(job, date, now).into_iter().find(is_silent) else {
                self.unreported.remove(&(job, date));
                continue;
            };

            let since = *self.unreported.entry((job, date)).or_insert(now);
            if now > since + REPORTED_WITHIN {
                let details = format!("{} waits for {wait:?} at {}", self.describe(job, date), instant(now));
                self.violate("not reported", &details);
                self.unreported.insert((job, date), now + 400 * DAY);
            }
        }
    }

    /// Checks a history in which every report has been acted on.
    pub(crate) fn check_end(&mut self, now: u64, has_trouble: bool) {
        for (job, date) in self.open.clone() {
            if date + 2 * DAY < now {
                self.violate("left open", &self.describe(job, date));
            }
        }

        for (job, record) in self.model.jobs.clone().into_iter().enumerate() {
            let Follows::SameTime([one, other]) = record.follows else { continue };
            let shared = self.model.times(other, self.start, now - DAY);
            for time in self.model.times(one, self.start, now - DAY) {
                let is_due = shared.contains(&time) && (self.is_done(one, time) || self.is_done(other, time));
                if is_due && !self.is_done(job, time) {
                    self.violate("left open", &self.describe(job, time));
                }
            }
        }

        for ((job, date), count) in self.unhandled.clone() {
            if count != 0 {
                self.violate(
                    "not one run per result",
                    &format!("{}: {count} too few", self.describe(job, date)),
                );
            }
        }

        for text in self.reports.clone().values() {
            self.violate("never resolved", text);
        }
        if !has_trouble && self.counts.contains_key("report") {
            self.violate("reported without trouble", &format!("{} reports", self.counts["report"]));
        }
    }
}
