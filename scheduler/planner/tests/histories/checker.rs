//! Judges a history by what users can see: which tasks ran, which dates are shown as stalled or skipped, and which
//! notifications were sent.
//!
//! A due day must succeed once. Until then it must wait in an ordinary way, or be reported by its date. [`Excuse`] lists
//! the only other ways in which it may end.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::days::{Days, Due, Slot};
use crate::model::{DAY, Follows, Job, Rule, Unit, day_in, instant};
use crate::{CHECK_INTERVAL, Counts};

/// A date that needs a person must be reported after this long. The documentation promises seconds, which is the next check.
const REPORTED_WITHIN: u64 = CHECK_INTERVAL;
/// Maximum number of violations of one kind that are listed for a history.
const LISTED_MAX: u64 = 3;

/// A run, as its job and day, and its customer. The default customer is empty.
pub(crate) type RunKey = (Slot, String);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    Requested,
    Working,
    Succeeded,
    Failed,
    /// The user has stopped the job or dismissed the date.
    Cancelled,
    /// It was skipped, because its period has no upstream run.
    WithoutInput,
}

/// Why a due day need not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Excuse {
    /// Its run has failed, and a notification has said so.
    Failed,
    /// The user has cancelled its run, or dismissed it or a day that would have started it.
    GivenUp,
    /// It became due while its job was paused or stopped.
    Paused,
    /// The catch-up policy has skipped it after an outage.
    Missed,
    /// Its job runs several times a day, and was still busy.
    Overlap,
    /// Its period has no upstream run.
    EmptyPeriod,
    /// None of the schedules from which it comes has had a run for it.
    Untriggered,
}

/// A day that will not succeed unless a person acts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cause {
    slot: Slot,
    /// Set if it may, but need not, be reported, as while a job on the way to it is paused.
    is_optional: bool,
}

/// A stall, as `berth why` shows it.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    pub(crate) id: u64,
    pub(crate) job: usize,
    pub(crate) slots: BTreeSet<u64>,
    /// The job that needs attention.
    pub(crate) culprit: usize,
    /// The first and the last of the culprit's days that lack a success, if the cause is that.
    pub(crate) lacking: Option<(u64, u64)>,
}

#[derive(Debug)]
pub(crate) struct Checker {
    pub(crate) days: Days,
    pub(crate) counts: Counts,
    pub(crate) violations: Vec<String>,
    /// What has happened, for a person who replays a seed.
    pub(crate) log: Vec<String>,
    pub(crate) pauses: Vec<(usize, Range<u64>)>,
    /// The text of each notification about a stall that has not been resolved, by its ID.
    pub(crate) sent: BTreeMap<u64, String>,
    /// The runs whose failure, and the days whose loss to an edit, a notification has named.
    pub(crate) sent_failures: BTreeSet<RunKey>,
    pub(crate) sent_drops: BTreeSet<Slot>,
    /// The jobs whose current streak of failures has been sent.
    pub(crate) failing: BTreeSet<usize>,
    /// The days that the user repeats on purpose.
    pub(crate) reruns: BTreeSet<Slot>,
    /// The days whose runs are shown as waiting for their job's concurrency limit, or for their turn in a backfill.
    pub(crate) queued: BTreeSet<Slot>,
    /// When the cluster left feature level 1.
    pub(crate) ledgers_since: u64,
    progress: BTreeMap<RunKey, Progress>,
    /// When each run that has succeeded began its work, and when it ended.
    successes: BTreeMap<RunKey, Range<u64>>,
    starts: BTreeMap<RunKey, u64>,
    /// What each run needed when it started, whatever was edited since.
    inputs: BTreeMap<RunKey, Vec<Slot>>,
    working: BTreeSet<RunKey>,
    /// The days for which a run has succeeded or failed.
    results: BTreeSet<Slot>,
    /// The runs that are being retried. They keep the version of their job, whatever was edited since.
    retried: BTreeSet<RunKey>,
    /// The days whose runs a schedule has requested, and that have yet to start.
    fired: BTreeSet<Slot>,
    dismissed: BTreeSet<Slot>,
    /// The days that have been shown as stalled.
    stalled: BTreeSet<Slot>,
    skipped: BTreeMap<Slot, Excuse>,
    /// For each job with `on: failed` or `on: ended` and each date, the number of results that it has yet to run for.
    unhandled: BTreeMap<Slot, i64>,
    /// The due days that have not succeeded or been excused yet.
    open: BTreeSet<Slot>,
    /// The days of frequent jobs of which `overlap` has skipped a time, and which have yet to be judged, with
    /// the zone that the job had then.
    thinned_days: BTreeSet<(Slot, &'static str)>,
    /// Since when each suspicion has lasted.
    suspicions: BTreeMap<(&'static str, Slot), u64>,
}

fn default_run(slot: Slot) -> RunKey {
    (slot, String::new())
}

impl Checker {
    pub(crate) fn new(jobs: Vec<Job>, start: u64) -> Checker {
        Checker {
            days: Days::new(jobs, start),
            counts: Counts::new(),
            violations: Vec::new(),
            log: Vec::new(),
            pauses: Vec::new(),
            sent: BTreeMap::new(),
            sent_failures: BTreeSet::new(),
            sent_drops: BTreeSet::new(),
            failing: BTreeSet::new(),
            reruns: BTreeSet::new(),
            queued: BTreeSet::new(),
            ledgers_since: 0,
            progress: BTreeMap::new(),
            successes: BTreeMap::new(),
            starts: BTreeMap::new(),
            inputs: BTreeMap::new(),
            working: BTreeSet::new(),
            results: BTreeSet::new(),
            retried: BTreeSet::new(),
            fired: BTreeSet::new(),
            dismissed: BTreeSet::new(),
            stalled: BTreeSet::new(),
            skipped: BTreeMap::new(),
            unhandled: BTreeMap::new(),
            open: BTreeSet::new(),
            thinned_days: BTreeSet::new(),
            suspicions: BTreeMap::new(),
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

    fn describe(&self, (job, slot): Slot) -> String {
        format!("j{job} ({:?}) for {}", self.days.jobs[job].follows, instant(slot))
    }

    fn progress(&self, slot: Slot) -> Option<Progress> {
        self.progress.get(&default_run(slot)).copied()
    }

    pub(crate) fn is_done(&self, slot: Slot) -> bool {
        self.progress(slot) == Some(Progress::Succeeded)
    }

    pub(crate) fn has_succeeded(&self, run: &RunKey) -> bool {
        self.successes.contains_key(run)
    }

    pub(crate) fn open_days(&self) -> impl Iterator<Item = Slot> {
        self.open.iter().copied()
    }

    pub(crate) fn is_paused(&self, job: usize, time: u64) -> bool {
        self.pauses.iter().any(|(paused, pause)| *paused == job && pause.contains(&time))
    }

    /// Lists the days that have become due. No server has run since the previous call, so the catch-up policy applies.
    pub(crate) fn advance(&mut self, now: u64) {
        self.days.advance(now);

        let added = std::mem::take(&mut self.days.added);
        for &(job, slot) in &added {
            let Some(due) = self.days.get((job, slot)).filter(|due| !due.is_inherited()) else { continue };
            let record = &self.days.jobs[job];
            let is_overtaken = |&(other, later): &Slot| {
                other == job
                    && later > slot
                    && self.days.get((job, later)).is_some_and(|due| !self.is_paused(job, due.at))
            };
            let is_missed =
                if record.depends_on_past { due.time + DAY < now } else { added.iter().any(is_overtaken) };

            let can_overlap = record.unit == Unit::Time && record.has_default_overlap;
            if is_missed {
                self.skipped.insert((job, slot), Excuse::Missed);
            } else if can_overlap && self.working.iter().any(|((other, _), _)| *other == job) {
                self.skipped.insert((job, slot), Excuse::Overlap);
                let zone = record.rule().unwrap().zone;
                self.thinned_days.insert(((job, day_in(zone, slot)), zone));
            }
        }
        self.open.extend(added);
    }

    /// Changes a job's triggers, and returns the owed days that this takes away.
    pub(crate) fn edit(&mut self, job: usize, rule: Option<Rule>, follows: Follows, now: u64) -> Vec<Slot> {
        self.advance(now);
        let owed =
            BTreeSet::from_iter(self.open.iter().copied().filter(|slot| self.excuse(*slot, now).is_none()));
        self.days.edit(job, rule, follows);

        for slot in std::mem::take(&mut self.days.added) {
            self.skipped.remove(&slot);
            self.open.insert(slot);
        }

        // A day that one job drops is lacking in the jobs after it.
        let mut dropped = Vec::new();
        for job in 0..self.days.jobs.len() {
            if self.days.jobs[job].joined().is_empty() {
                continue;
            }

            self.days.drop_lacking(job);
            for slot in Vec::from_iter(self.fired.iter().copied().filter(|slot| slot.0 == job)) {
                if self.days.drop_waiting(slot) {
                    self.fired.remove(&slot);
                    self.progress.remove(&default_run(slot));
                    dropped.push(slot);
                }
            }
        }
        dropped.extend(self.days.dropped.drain(..).filter(|slot| owed.contains(slot)));
        dropped
    }

    /// Checks that the user has been told of the days that an edit has taken away.
    pub(crate) fn check_dropped(&mut self, dropped: &[Slot]) {
        for slot in dropped {
            self.count("dropped day");
            if !self.sent_drops.contains(slot) {
                self.violate("dropped in silence", &self.describe(*slot));
            }
        }
    }

    pub(crate) fn observe_request(&mut self, run: &RunKey, date: u64, is_scheduled: bool) {
        let (slot, customer) = run;
        self.retried.remove(run);
        if self.progress.get(run) != Some(&Progress::Succeeded) {
            self.progress.insert(run.clone(), Progress::Requested);
        }

        if customer.is_empty() {
            self.dismissed.remove(slot);
            self.fired.extend(is_scheduled.then_some(*slot));
            if !self.days.observe_run(*slot, date) && is_scheduled {
                self.violate("fired although not due", &self.describe(*slot));
            }
        }
    }

    pub(crate) fn observe_retry(&mut self, run: &RunKey) {
        self.progress.insert(run.clone(), Progress::Requested);
        self.dismissed.remove(&run.0);
        self.retried.insert(run.clone());
    }

    /// Checks that a cause is sent once. Two notifications that ask for the same commands have the same cause. The stalls
    /// of a job that is paused or stopped are not kept up to date, so another job may repeat them.
    pub(crate) fn observe_notification(&mut self, id: u64, text: String, now: u64) {
        self.count("report");
        let remedy_of = |text: &str| text.split_once('`').map(|(_, remedy)| remedy.to_owned());
        let remedy = remedy_of(&text);
        let is_suspended = |text: &str| {
            self.pauses
                .iter()
                .any(|(job, pause)| pause.contains(&now) && text.starts_with(&format!("j{job}:")))
        };
        let is_repeated =
            |(other, old): (&u64, &String)| *other != id && remedy_of(old) == remedy && !is_suspended(old);

        // At feature level 1, a job can pass on the stall of a hung run just as it ends.
        let may_repeat = now < self.ledgers_since && text.contains("if it hangs");
        if remedy.is_some() && !may_repeat && self.sent.iter().any(is_repeated) {
            self.violate("reported twice", &text);
        }
        self.sent.insert(id, text);
    }

    pub(crate) fn observe_dismissal(&mut self, slot: Slot) {
        if self.is_done(slot) {
            self.violate("dismissed after its success", &self.describe(slot));
        }
        self.dismissed.insert(slot);
    }

    /// Notes that the days after a dismissed one are given up too, even if that one is run after all.
    pub(crate) fn close_dismissed_days(&mut self) {
        for slot in self.open.clone() {
            if self.is_given_up(slot) {
                self.close(slot, Excuse::GivenUp);
            }
        }
    }

    /// Stops watching a day. It keeps its excuse, whatever is edited later.
    fn close(&mut self, slot: Slot, excuse: Excuse) {
        self.open.remove(&slot);
        self.skipped.insert(slot, excuse);
    }

    /// Returns true if no run has done or attempted a day's work, and none is going to.
    fn is_gap(&self, slot: Slot, now: u64) -> bool {
        let Some(due) = self.days.get(slot) else { return false };
        match self.progress(slot) {
            _ if self.dismissed.contains(&slot) => true,
            None => due.at <= self.days.start || self.excuse(slot, now).is_some(),
            Some(Progress::Cancelled | Progress::WithoutInput) => true,
            Some(Progress::Requested | Progress::Working | Progress::Succeeded | Progress::Failed) => false,
        }
    }

    /// Returns true if a user has requested a day that an edit had dropped. A period may have ended without it meanwhile.
    fn is_revived(&self, slot: Slot) -> bool {
        self.days.get(slot).is_some_and(|due| due.is_withdrawn && due.is_inherited())
    }

    /// Returns true if a day can do without an upstream day that was never due or was dropped. That holds if it has had a
    /// result, or if a former schedule has made it due.
    fn may_lack(&self, slot: Slot, need: Slot) -> bool {
        let is_former =
            self.results.contains(&slot) || self.days.get(slot).is_some_and(|due| !due.is_inherited());
        is_former && !self.days.jobs[slot.0].joined().is_empty() && self.days.expected(need).is_none()
    }

    /// Checks that a run may do its work. One that a user has requested may build on the default customer's runs.
    pub(crate) fn observe_start(&mut self, run: &RunKey, is_manual: bool, now: u64) {
        let (slot, customer) = run;
        let record = self.days.jobs[slot.0].clone();
        match record.follows {
            Follows::Nothing => {}
            Follows::Failure(_) | Follows::End(_) => {
                *self.unhandled.entry(*slot).or_default() -= 1;
                self.count("reaction");
            }
            Follows::Day(_) | Follows::LastTime(_) => self.count("wait"),
            _ if record.rule().is_some() => self.count("window"),
            _ => self.count(if record.unit == Unit::Time { "join by time" } else { "join" }),
        }

        self.progress.insert(run.clone(), Progress::Working);
        self.starts.insert(run.clone(), now);
        self.working.insert(run.clone());
        self.fired.retain(|fired| fired != slot || !customer.is_empty());
        if self.retried.remove(run) {
            return;
        }

        self.inputs.entry(run.clone()).or_default().extend(self.days.needs(*slot));
        for need in self.days.needs(*slot) {
            if self.may_lack(*slot, need) || (self.is_revived(need) && record.rule().is_some()) {
                continue;
            }

            let is_shared = record.has_customer && self.days.jobs[need.0].has_customer;
            let has = |customer: &str| self.has_succeeded(&(need, customer.to_owned()));
            let is_met = if is_shared { has(customer) || (is_manual && has("")) } else { has("") };
            if !is_met && matches!(record.follows, Follows::Gaps(_)) && self.is_gap(need, now) {
                self.count("allowed gap");
            } else if !is_met {
                let details =
                    format!("{} and `{customer}` lacks {}", self.describe(*slot), self.describe(need));
                self.violate("started on incomplete input", &details);
            }
        }
    }

    pub(crate) fn observe_end(&mut self, run: &RunKey, date: u64, ending: Progress, now: u64) {
        let slot = run.0;
        for (handler, record) in self.days.jobs.iter().enumerate() {
            let reacts = (record.follows == Follows::Failure(slot.0) && ending == Progress::Failed)
                || (record.follows == Follows::End(slot.0) && ending != Progress::WithoutInput);
            if reacts {
                *self.unhandled.entry((handler, date)).or_default() += 1;
            }
        }

        if ending == Progress::WithoutInput
            && self.days.needs(slot).into_iter().any(|need| self.is_done(need))
        {
            self.violate("skipped although it had input", &self.describe(slot));
        }
        if matches!(ending, Progress::Succeeded | Progress::Failed) && run.1.is_empty() {
            self.results.insert(slot);
        }
        if ending == Progress::Succeeded {
            self.observe_success(run, now);
        }

        // A run that ends before it has started replaces no result.
        self.working.remove(run);
        self.retried.remove(run);
        self.fired.retain(|fired| *fired != slot || !run.1.is_empty());
        if self.progress.get(run) != Some(&Progress::Succeeded) {
            self.progress.insert(run.clone(), ending);
        }
    }

    fn observe_success(&mut self, run: &RunKey, now: u64) {
        let slot = run.0;
        if matches!(self.days.jobs[slot.0].follows, Follows::Failure(_) | Follows::End(_)) {
            return;
        }

        let is_requested = run.1.is_empty() && self.reruns.remove(&slot);
        if self.has_succeeded(run) && !is_requested && !self.is_stale(run) {
            self.violate("succeeded twice", &self.describe(slot));
        }
        self.successes.insert(run.clone(), self.starts[run]..now);
    }

    /// Returns true if an input of a successful run has succeeded since that began its work.
    fn is_stale(&self, run: &RunKey) -> bool {
        let Some(own) = self.successes.get(run) else { return false };
        let is_newer = |input: RunKey| self.successes.get(&input).is_some_and(|input| input.end > own.start);
        let former = self.inputs.get(run).into_iter().flatten().copied();
        former
            .chain(self.days.needs(run.0))
            .any(|need| is_newer(default_run(need)) || is_newer((need, run.1.clone())))
    }

    /// Returns true if a day, or one of those from which it comes, has had a run. `may_be_ahead` says whether one that is
    /// not due yet counts.
    fn is_triggered(&self, slot: Slot, may_be_ahead: bool) -> bool {
        let is_supplied = |need: Slot| match (self.days.get(need), self.progress(need)) {
            (_, Some(progress)) => progress != Progress::WithoutInput,
            (None, None) => may_be_ahead,
            (Some(due), None) => self.is_passed_on(need, &due) && self.is_triggered(need, may_be_ahead),
        };
        self.days.jobs[slot.0].joined().iter().any(|&upstream| is_supplied((upstream, slot.1)))
    }

    fn is_behind_pause(&self, slot: Slot, now: u64) -> bool {
        let mut needs = self.days.needs(slot).into_iter().filter(|need| !self.is_done(*need));
        needs.any(|need| self.is_paused(need.0, now) || self.is_behind_pause(need, now))
    }

    fn is_passed_on(&self, slot: Slot, due: &Due) -> bool {
        due.is_inherited() && !self.is_paused(slot.0, due.at) && !self.dismissed.contains(&slot)
    }

    fn is_given_up(&self, slot: Slot) -> bool {
        let mut needs = self.days.jobs[slot.0].joined().iter().map(|&upstream| (upstream, slot.1));
        self.dismissed.contains(&slot)
            || (self.progress(slot).is_none()
                && needs.any(|need| !self.is_done(need) && self.is_given_up(need)))
    }

    fn excuse(&self, slot: Slot, now: u64) -> Option<Excuse> {
        let due = self.days.get(slot)?;
        let is_within = |(job, pause): &(usize, Range<u64>)| {
            *job == slot.0
                && pause.contains(&due.at)
                && pause.contains(&due.last_chance)
                && due.last_chance <= now
        };

        match self.progress(slot) {
            _ if self.is_given_up(slot) => Some(Excuse::GivenUp),
            Some(Progress::Failed) => {
                self.sent_failures.contains(&default_run(slot)).then_some(Excuse::Failed)
            }
            Some(Progress::Cancelled) => Some(Excuse::GivenUp),
            Some(Progress::WithoutInput) => Some(Excuse::EmptyPeriod),
            Some(Progress::Requested | Progress::Working | Progress::Succeeded) => None,
            None if self.pauses.iter().any(is_within) => Some(Excuse::Paused),
            None if let Some(excuse) = self.skipped.get(&slot) => Some(*excuse),
            None if self.days.jobs[slot.0].joined().is_empty() => None,
            None => (!self.is_triggered(slot, true)).then_some(Excuse::Untriggered),
        }
    }

    /// Returns what keeps a day from succeeding without a person.
    fn causes(&self, slot: Slot, now: u64) -> BTreeSet<Cause> {
        let record = &self.days.jobs[slot.0];
        let itself = BTreeSet::from([Cause { slot, is_optional: false }]);
        let is_ahead = self.days.get(slot).is_none() && slot.1 + 2 * DAY > now && !record.rules.is_empty();

        // A queued run does not wait for its inputs yet. The run ahead of it is reported if it is stuck.
        let mut is_optional = self.is_paused(slot.0, now) || is_ahead || self.queued.contains(&slot);
        let causes = match self.progress(slot) {
            _ if self.dismissed.contains(&slot) && !record.joined().is_empty() => {
                is_optional = true;
                self.causes_upstream(slot, now).unwrap_or_default().into_iter().chain(itself).collect()
            }
            Some(Progress::Working) => BTreeSet::new(),
            Some(Progress::Succeeded) => {
                is_optional = true;
                if self.is_stale(&default_run(slot)) { itself } else { BTreeSet::new() }
            }
            Some(Progress::Requested) => {
                is_optional |= self.retried.contains(&default_run(slot));
                self.causes_upstream(slot, now).unwrap_or_default()
            }
            // A run that never started cannot be repeated without its inputs.
            Some(Progress::Cancelled | Progress::WithoutInput) if !record.joined().is_empty() => {
                is_optional = true;
                self.causes_upstream(slot, now).unwrap_or_default().into_iter().chain(itself).collect()
            }
            None if !record.joined().is_empty() => self.causes_upstream(slot, now).unwrap_or(itself),
            None | Some(Progress::Failed | Progress::Cancelled | Progress::WithoutInput) => itself,
        };
        causes
            .into_iter()
            .map(|cause| Cause { is_optional: cause.is_optional || is_optional, ..cause })
            .collect()
    }

    /// Returns the causes of what a day needs, or `None` if it lacks nothing.
    fn causes_upstream(&self, slot: Slot, now: u64) -> Option<BTreeSet<Cause>> {
        let (job, _) = slot;
        let record = &self.days.jobs[job];
        let mut needs = self.days.needs(slot);
        if record.depends_on_past {
            let earlier = self.progress.range(default_run((job, 0))..default_run(slot)).rev();
            let earlier =
                earlier.filter(|((_, customer), _)| customer.is_empty()).map(|((slot, _), _)| *slot);
            needs.extend(
                earlier.take_while(|slot| !self.is_done(*slot)).filter(|slot| !self.dismissed.contains(slot)),
            );
        }

        // A run that a user has requested also waits for the days before it that nobody has.
        let earlier = if record.depends_on_past {
            self.days.due_between(job, slot.1 - 9 * DAY, slot.1 + DAY)
        } else {
            Vec::new()
        };
        let earlier = earlier.into_iter().rev().map(|due| (job, due.slot)).filter(|other| *other < slot);
        let unrequested = Vec::from_iter(
            earlier.take_while(|other| !self.is_done(*other)).filter(|other| self.progress(*other).is_none()),
        );
        needs.extend(&unrequested);

        // Only `wait_for_run` waits for a result that is stale.
        let reads_stale = !matches!(record.follows, Follows::Day(_) | Follows::LastTime(_));
        needs.retain(|need| !self.is_done(*need) || (!reads_stale && self.is_stale(&default_run(*need))));

        // A run that was cancelled after it had started is no gap.
        let is_allowed = |need: Slot| matches!(record.follows, Follows::Gaps(_)) && self.is_gap(need, now);
        let causes_of = |need: Slot| {
            let causes = self.causes(need, now).into_iter();
            let is_optional = is_allowed(need)
                || self.is_revived(need)
                || self.may_lack(slot, need)
                || unrequested.contains(&need);
            causes.map(move |cause| Cause { is_optional: cause.is_optional || is_optional, ..cause })
        };
        let lacks_nothing = needs.iter().all(|need| self.may_lack(slot, *need));
        let itself = lacks_nothing.then_some(Cause { slot, is_optional: true });
        (!needs.is_empty()).then(|| needs.into_iter().flat_map(causes_of).chain(itself).collect())
    }

    /// Returns true if a job shows a day as stalled by a cause, and a channel has heard of that.
    fn is_reported(&self, slot: Slot, cause: Slot, reports: &[Report]) -> bool {
        let (culprit, lacking) = cause;
        let is_about_cause = |report: &&Report| {
            let Some((first, last)) = report.lacking.filter(|_| report.culprit == culprit) else {
                return false;
            };
            let between =
                default_run((culprit, last.min(lacking)))..default_run((culprit, first.max(lacking)));
            (first..=last).contains(&lacking)
                || !self.successes.range(between).any(|(run, _)| run.1.is_empty())
        };

        // With `depends_on_past`, the earlier date is shown in place of those that wait for it.
        let shown = if culprit == slot.0 { lacking } else { slot.1 };
        let is_shown = |report: &Report| report.job == slot.0 && report.slots.contains(&shown);
        let is_sent = |report: &Report| self.sent.contains_key(&report.id);
        let about_cause = || reports.iter().filter(is_about_cause);
        about_cause().any(is_shown) && (about_cause().any(is_sent) || self.failing.contains(&culprit))
    }

    /// Records a violation if a suspicion has lasted for longer than a report may take.
    fn suspect(
        &mut self,
        rule: &'static str,
        slot: Slot,
        details: &str,
        now: u64,
        earlier: &BTreeMap<(&str, Slot), u64>,
    ) {
        let mut since = earlier.get(&(rule, slot)).copied().unwrap_or(now);
        if now > since.saturating_add(REPORTED_WITHIN) {
            self.violate(rule, &format!("{} at {}: {details}", self.describe(slot), instant(now)));
            since = u64::MAX;
        }
        self.suspicions.insert((rule, slot), since);
    }

    /// Checks that each due day has succeeded, is excused, waits in an ordinary way, or has been reported, and that nothing
    /// else is. `shows_skip` tells whether the job's history has a reason for a day.
    pub(crate) fn check_days(&mut self, now: u64, reports: &[Report], shows_skip: impl Fn(Slot) -> bool) {
        let earlier = std::mem::take(&mut self.suspicions);
        self.stalled
            .extend(reports.iter().flat_map(|report| report.slots.iter().map(|slot| (report.job, *slot))));

        for slot in self.open.clone() {
            let Some(due) = self.days.get(slot).filter(|_| !self.is_done(slot)) else {
                self.open.remove(&slot);
                continue;
            };

            if let Some(excuse) = self.excuse(slot, now) {
                let needs_reason =
                    due.is_inherited() && self.progress(slot).is_none() && !self.is_paused(slot.0, now);
                if reports.iter().any(|report| report.job == slot.0 && report.slots.contains(&slot.1)) {
                    continue;
                }

                // A day that has stalled stays owed. While a job on the way to its cause is paused, nothing is reported.
                let is_behind_pause = || self.is_behind_pause(slot, now);
                if needs_reason && self.stalled.contains(&slot) && !shows_skip(slot) && is_behind_pause() {
                    continue;
                }
                if needs_reason && !shows_skip(slot) && due.at > self.ledgers_since {
                    self.suspect("no reason in the history", slot, &format!("{excuse:?}"), now, &earlier);
                } else if !self.is_paused(slot.0, now) {
                    self.close(slot, excuse);
                }
                continue;
            }

            let is_inherited = self.progress(slot).is_none() && !self.days.jobs[slot.0].joined().is_empty();
            if is_inherited && !self.is_triggered(slot, false) {
                continue;
            }

            let causes = self.causes(slot, now);
            let is_silent =
                |cause: &&Cause| !cause.is_optional && !self.is_reported(slot, cause.slot, reports);
            let Some(cause) = causes.iter().find(is_silent) else { continue };

            // Without a ledger, a job learns of a day only when a direct upstream job has had a run for it since.
            if is_inherited && now < self.ledgers_since {
                let needs = self.days.needs(slot);
                let is_before_job =
                    |need: &Slot| self.days.get(*need).is_some_and(|due| due.at <= self.days.start);
                let is_unknown = |need: &Slot| {
                    self.progress(*need).is_none()
                        && !self.open.contains(need)
                        && self.days.get(*need).is_some_and(|due| due.is_inherited())
                };
                if needs.iter().any(|need| is_before_job(need) || is_unknown(need)) {
                    self.open.remove(&slot);
                }
                if !needs.iter().any(|need| {
                    !is_before_job(need)
                        && matches!(self.progress(*need), Some(Progress::Succeeded | Progress::Failed))
                }) {
                    continue;
                }
            }

            let details = format!("it lacks {}", self.describe(cause.slot));
            self.suspect("not reported", slot, &details, now, &earlier);
        }

        self.check_reports(now, reports, &earlier);
        self.check_thinned_days(now, reports, &earlier);
    }

    /// Checks that a day is held up only by what it needs, so that no upstream day is in two periods.
    fn check_reports(&mut self, now: u64, reports: &[Report], earlier: &BTreeMap<(&str, Slot), u64>) {
        for report in reports {
            let Some((first, last)) = report.lacking else { continue };
            for slot in report.slots.iter().map(|slot| (report.job, *slot)) {
                let is_named =
                    |cause: &Cause| cause.slot.0 == report.culprit && (first..=last).contains(&cause.slot.1);
                let is_retried = self.retried.iter().any(|((job, _), _)| *job <= report.job);
                let is_extra = self.days.get(slot).is_none() && self.progress(slot).is_some();
                if !is_retried && !is_extra && !self.causes(slot, now).iter().any(is_named) {
                    let details = format!("it does not need {}", self.describe((report.culprit, first)));
                    self.suspect("reported without a cause", slot, &details, now, earlier);
                }
            }
        }
    }

    /// Checks that a frequent job of which `overlap` has skipped a whole day says so.
    fn check_thinned_days(&mut self, now: u64, reports: &[Report], earlier: &BTreeMap<(&str, Slot), u64>) {
        for ((job, day), zone) in
            self.thinned_days.clone().into_iter().filter(|((_, day), _)| day + 2 * DAY <= now)
        {
            let mut times = self.days.due_between(job, day - DAY, day + 2 * DAY);
            times.retain(|due| day_in(zone, due.time) == day);

            let is_skipped = |due: &Due| self.excuse((job, due.slot), now) == Some(Excuse::Overlap);
            let is_shown = |report: &Report| {
                report.job == job && times.iter().any(|due| report.slots.contains(&due.slot))
            };
            if !times.iter().all(is_skipped) {
                self.thinned_days.remove(&((job, day), zone));
            } else if reports.iter().any(is_shown) {
                self.count("lost day");
                self.thinned_days.remove(&((job, day), zone));
            } else if !self.is_paused(job, now) {
                self.suspect("lost a whole day in silence", (job, day), "", now, earlier);
            }
        }
    }

    /// Checks a history in which every report has been acted on.
    pub(crate) fn check_end(&mut self, now: u64, has_trouble: bool) {
        for slot in self.open.clone() {
            let is_old = self.days.get(slot).is_some_and(|due| due.at + 2 * DAY < now);
            if is_old && !self.is_done(slot) && self.excuse(slot, now).is_none() {
                self.violate("left open", &self.describe(slot));
            }
        }

        for (slot, count) in self.unhandled.clone() {
            if count != 0 {
                self.violate("not one run per result", &format!("{}: {count} too few", self.describe(slot)));
            }
        }

        for text in self.sent.clone().values() {
            self.violate("never resolved", text);
        }
        if !has_trouble && self.counts.contains_key("report") {
            self.violate("reported without trouble", &format!("{} reports", self.counts["report"]));
        }
    }
}
