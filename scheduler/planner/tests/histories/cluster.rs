//! Plays the leader, one node and a user, and tells the checker what happens.

use std::collections::{BTreeMap, BTreeSet};

use berth_calendar::{ScheduleCache, format_date};
use berth_planner::backfill::{self, Mode, Request};
use berth_planner::due::timetable::Timetable;
use berth_planner::health_checks::check_all;
use berth_planner::placement::Planner;
use berth_planner::{due, health};
use berth_state::forecast::simulate;
use berth_state::runs::{Timezone, timezone_of};
use berth_state::testing::submit;
use berth_state::{State, invariants, timers};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{
    AttemptReport, AttemptUpdate, BackfillRequest, Command, NodeReport, PauseRequest, RetryRun, Submit,
    TenantSpec,
};
use berth_types::encoding::level;
use berth_types::fixtures::test_node;
use berth_types::id::{AttemptHandle, JobHandle, NotificationHandle, RequestId};
use berth_types::job_spec::{NotificationTrigger, Notify};
use berth_types::model::{
    AttemptState, DateState, NotificationEvent, OutcomeKind, ParamsKey, Run, RunCause, RunState, RunWait,
    StalledDate, Usage,
};
use berth_types::reason::{EndReason, FailureSource, SkipReason};
use berth_types::time::{DayOrTime, RequestedDate, Timestamp};

use crate::checker::{Checker, Progress, Report, RunKey};
use crate::days::Slot;
use crate::model::{Cadence, DAY, Follows, Job, Rule, Unit, date_of, day_in, instant, millis};
use crate::{CHECK_INTERVAL, TICK};

const TENANT: &str = "default";

pub(crate) struct Cluster {
    pub(crate) now: u64,
    pub(crate) checker: Checker,
    state: State,
    planner: Planner,
    calendar: ScheduleCache,
    /// The jobs whose next run fails.
    doomed: BTreeSet<usize>,
    /// How long the next run of a job takes, if not a moment.
    durations: BTreeMap<usize, u64>,
    /// When each attempt that has started will end.
    endings: BTreeMap<AttemptHandle, u64>,
    /// The stopped jobs, each with the time at which the user resumes it.
    stopped: BTreeMap<usize, u64>,
    requests: u128,
    next_notification: NotificationHandle,
}

fn spec_text(position: usize, job: &Job) -> String {
    let mut lines = vec![format!("apiVersion: berth/v1\nkind: Job\nname: j{position}")];
    if let Some(Rule { cadence, hour, minute, zone }) = job.rule() {
        let rest = match cadence {
            Cadence::Hours(step) => format!("*/{step} * * *"),
            Cadence::Daily => format!("{hour} * * *"),
            Cadence::Weekly(day) => format!("{hour} * * {}", day.to_sunday_zero_offset()),
            Cadence::Monthly(day) => format!("{hour} {day} * *"),
        };
        lines.push(format!("schedule: {{ cron: '{minute} {rest}', timezone: {zone} }}"));
        if !job.has_default_overlap {
            lines.push("concurrency: { limit: 100, overlap: buffer_all }".to_owned());
        }
    }
    if job.has_customer {
        lines.push("params: { customer: { default: all } }".to_owned());
    }
    if job.depends_on_past {
        lines.push("depends_on_past: true".to_owned());
    }

    let names = |jobs: &[usize]| Vec::from_iter(jobs.iter().map(|job| format!("j{job}"))).join(", ");
    let mut wait = None;
    match &job.follows {
        Follows::Nothing => {}
        Follows::After(jobs) => lines.push(format!("after: [{}]", names(jobs))),
        Follows::Latest(jobs) => lines.push(format!("after: {{ jobs: [{}], join: latest }}", names(jobs))),
        Follows::Gaps(job) => lines.push(format!("after: {{ jobs: [j{job}], allow_gaps: true }}")),
        Follows::Failure(job) => lines.push(format!("after: {{ jobs: [j{job}], on: failed }}")),
        Follows::End(job) => lines.push(format!("after: {{ jobs: [j{job}], on: ended }}")),
        Follows::Day(job) => wait = Some(format!("{{ job: j{job}, date: '${{run.date}}' }}")),
        Follows::LastTime(job) => wait = Some(format!("j{job}")),
    }

    let work = "name: work, fake: {}, resources: { cpu: 100m, memory: 64Mi }";
    lines.push(match wait {
        Some(wait) => format!("tasks: [{{ name: wait, wait_for_run: {wait} }}, {{ {work}, after: [wait] }}]"),
        None => format!("tasks: [{{ {work} }}]"),
    });
    lines.join("\n")
}

fn position_of(name: &str) -> usize {
    name.rsplit('j').next().unwrap().parse().unwrap()
}

impl Cluster {
    /// Applies the jobs, and does what the warnings say.
    pub(crate) fn new(now: u64, jobs: Vec<Job>, feature_level: u32) -> Cluster {
        let state = State::new();
        let mut cluster = Cluster {
            now,
            checker: Checker::new(jobs, now),
            planner: Planner::new(&state),
            state,
            calendar: ScheduleCache::default(),
            doomed: BTreeSet::new(),
            durations: BTreeMap::new(),
            endings: BTreeMap::new(),
            stopped: BTreeMap::new(),
            requests: 0,
            next_notification: NotificationHandle(0),
        };

        let limit = [("cpu".to_owned(), 2000)].into();
        let on =
            NotificationTrigger::ALL.into_iter().filter(|trigger| *trigger != NotificationTrigger::Succeeded);
        let notify = vec![Notify { channel: "ops".into(), on: on.collect(), to: Vec::new() }];
        let tenant = TenantSpec { name: TENANT.into(), weight: 1, limit, notify };
        cluster.execute(Command::RaiseLevel(feature_level));
        cluster.checker.ledgers_since = if cluster.is_finalized() { 0 } else { u64::MAX };
        cluster.execute(Command::RegisterNode(test_node("n1")));
        cluster.execute(Command::apply_tenant(tenant));

        for job in 0..cluster.checker.days.jobs.len() {
            for warning in cluster.apply(job) {
                cluster.follow(&warning);
            }
        }
        cluster.checker.begin();
        cluster
    }

    pub(crate) fn is_finalized(&self) -> bool {
        !self.state.is_at_level_1()
    }

    pub(crate) fn finalize_upgrade(&mut self) {
        self.checker.count("upgrade");
        self.log("finalize");
        self.checker.ledgers_since = self.now;
        self.execute(Command::RaiseLevel(level::MAX_SUPPORTED));
        self.settle();
    }

    fn handle(&self, job: usize) -> JobHandle {
        self.state.job_named(self.state.tenant_named(TENANT).unwrap(), &format!("j{job}")).unwrap()
    }

    /// Returns the day that a logical date has in `${run.date}`, unless the job's work belongs to the date itself.
    fn slot_in(&self, job: usize, date: Timestamp, zone: Option<&String>) -> Slot {
        match self.checker.days.jobs[job].unit {
            Unit::Day => (job, day_in(zone.map_or("UTC", String::as_str), date.0)),
            Unit::Time => (job, date.0),
        }
    }

    /// Like `slot_in`, with the zone that a new run for the date would get.
    fn slot_of(&self, job: usize, date: Timestamp) -> Slot {
        let zone = timezone_of(&self.state, self.handle(job), date, Timezone::OfSource, &mut 0);
        self.slot_in(job, date, zone.as_deref())
    }

    fn key_of(&self, run: &Run) -> RunKey {
        let customer = run.params.as_ref().and_then(|values| values.get("customer")).cloned();
        let job = position_of(&self.state.job(run.job).name);
        (self.slot_in(job, run.logical_date, run.timezone.as_deref()), customer.unwrap_or_default())
    }

    fn log(&mut self, text: &str) {
        self.checker.log.push(format!("{} {text}", instant(self.now)));
    }

    fn log_entries(&mut self, command: &Command) {
        let Command::Fire(fires) = command else { return };
        for (job, entry) in fires.iter().filter_map(|fire| Some((fire.job, fire.entry.as_ref()?))) {
            let entered = entry.dates.iter().map(|date| ("enters", date.logical_date));
            for (verb, date) in entered.chain(entry.dropped.iter().map(|date| ("drops", *date))) {
                self.log(&format!("{} {verb} {}", self.state.job(job).name, date.rfc3339()));
            }
        }
    }

    fn execute(&mut self, command: Command) {
        self.log_entries(&command);
        let applied = simulate(&mut self.state, command.clone(), Timestamp(self.now));
        if let Reply::Rejected(rejection) = &applied.reply {
            self.checker.violate("rejected", &format!("{command:?}: {rejection}"));
        }

        self.planner.observe(&self.state, &applied.events);
        for event in applied.events {
            if let StateEvent::RunCreated { run, .. } = event {
                let run = self.state.run(run);
                let is_scheduled = matches!(run.cause, RunCause::Schedule { .. });
                self.checker.observe_request(&self.key_of(run), run.logical_date.0, is_scheduled);
            } else if let StateEvent::RunEnded { run, id } = event {
                let (key, date) = (self.key_of(self.state.run(run)), self.state.run(run).logical_date);
                let ending = match self.state.run_result(id).unwrap() {
                    EndReason::Succeeded => Progress::Succeeded,
                    EndReason::Cancelled(_) => Progress::Cancelled,
                    EndReason::Skipped(SkipReason::Upstream) => Progress::WithoutInput,
                    EndReason::Skipped(_) => continue,
                    _ => Progress::Failed,
                };
                let ((job, slot), customer) = &key;
                self.log(&format!(
                    "j{job} for {} ({}) {customer}: {ending:?}",
                    date.rfc3339(),
                    date_of(*slot)
                ));
                self.checker.observe_end(&key, date.0, ending, self.now);
            }
        }
        self.read_notifications();
    }

    fn read_notifications(&mut self) {
        let unread = self.state.tables().notifications().range(self.next_notification..);
        for (handle, notification) in Vec::from_iter(unread.map(|(handle, sent)| (*handle, sent.clone()))) {
            self.next_notification = NotificationHandle(handle.0 + 1);
            self.log(&format!("{} {:?}", notification.job, notification.event));
            let job = position_of(&notification.job);
            match &notification.event {
                NotificationEvent::Failed { run, .. } => {
                    let key = self.key_of(self.state.run(self.state.run_with_id(*run).unwrap()));
                    self.checker.sent_failures.insert(key);
                    self.checker
                        .failing
                        .extend(self.state.job(self.handle(job)).failing.is_some().then_some(job));
                }
                NotificationEvent::Recovered { .. } => drop(self.checker.failing.remove(&job)),
                NotificationEvent::NeverStarted { logical_date, .. } => {
                    self.checker.sent_drops.insert(self.slot_of(job, *logical_date));
                }
                NotificationEvent::Stalled { id, description, .. } => {
                    self.checker.observe_notification(*id, format!("j{job}: {description}"), self.now);
                }
                NotificationEvent::StallEnded { id, .. } => {
                    self.checker.count("resolution");
                    self.checker.sent.remove(id);
                }
                _ => {}
            }
        }
    }

    /// Does everything that is due. Most tasks take a moment.
    fn settle(&mut self) {
        self.checker.advance(self.now);
        for _ in 0..100_000 {
            if let Some(command) = self.leader_command() {
                self.execute(command);
                continue;
            }

            let mut live: Vec<AttemptHandle> = self.state.index().live_attempts().collect();
            live.retain(|attempt| self.ending_of(*attempt) <= self.now);
            if live.is_empty() {
                return;
            }
            self.now += 10;
            live.into_iter().for_each(|attempt| self.finish(attempt));
        }
        panic!("the leader is still busy at {}: {:?}", instant(self.now), self.leader_command());
    }

    /// Starts an attempt if it is new, and returns when it ends.
    fn ending_of(&mut self, attempt: AttemptHandle) -> u64 {
        if !self.endings.contains_key(&attempt) {
            let run = self.state.run(self.state.step_of_attempt(attempt).run);
            let key = self.key_of(run);
            self.checker.observe_start(&key, run.cause.is_explicit(), self.now);

            let duration = if key.1.is_empty() { self.durations.remove(&key.0.0) } else { None };
            self.endings.insert(attempt, self.now + duration.unwrap_or(0));
        }

        let is_stopping = matches!(self.state.attempt(attempt).state, AttemptState::Stopping(_));
        if is_stopping { self.now } else { self.endings[&attempt] }
    }

    fn leader_command(&mut self) -> Option<Command> {
        let now = Timestamp(self.now);
        let fires = due::fires(&self.state, &mut self.calendar, now, usize::MAX);
        if !fires.is_empty() {
            return Some(Command::Fire(fires));
        }
        if timers::advance_needed(&self.state, now) {
            return Some(Command::Advance);
        }

        let intervals = due::intervals(&self.state, &mut self.calendar);
        if !intervals.is_empty() {
            return Some(Command::SetIntervals(intervals));
        }
        let starts = due::control::starts(&self.state, format_date, &mut self.calendar, |_| true).starts;
        if !starts.is_empty() {
            return Some(Command::StartControlTasks(starts));
        }

        let placements = self.planner.pass(&self.state, 100);
        (!placements.is_empty()).then_some(Command::Place(placements))
    }

    fn finish(&mut self, attempt: AttemptHandle) {
        self.endings.remove(&attempt);
        let ((job, _), _) = self.key_of(self.state.run(self.state.step_of_attempt(attempt).run));
        let stopped = matches!(self.state.attempt(attempt).state, AttemptState::Stopping(_));
        let fails = stopped || self.doomed.remove(&job);
        if fails {
            self.checker.count("failure");
        }

        let at = Timestamp(self.now);
        let update = AttemptUpdate::Ended {
            reason: if fails { EndReason::FailedExit(1) } else { EndReason::Succeeded },
            started: Some(at),
            at,
            output: "".into(),
            usage: Usage::default(),
            failure_source: FailureSource::Task,
            stopped,
            progress: None,
        };
        let node = self.state.attempt(attempt).node;
        let record = self.state.node(node);
        let reports = vec![AttemptReport { sequence: record.reported + 1, attempt, update }];
        self.execute(Command::Report(NodeReport {
            node,
            epoch: record.epoch,
            journal: record.journal,
            reports,
        }));
    }

    /// Moves on to the next round of the leader.
    pub(crate) fn tick(&mut self) {
        self.now = (self.now / TICK + 1) * TICK;
        let is_check_due = self.now.is_multiple_of(CHECK_INTERVAL);
        let checks_invariants = self.now.is_multiple_of(5 * DAY);
        let had_slow_run = !self.endings.is_empty();
        self.settle();

        for (job, _) in
            self.stopped.clone().into_iter().filter(|(_, until)| *until <= self.now).collect::<Vec<_>>()
        {
            self.resume(job);
        }
        // A slow run can end, and the next one succeed, between two regular checks.
        if is_check_due || had_slow_run {
            self.check_health();
        }
        if checks_invariants {
            invariants::check(&self.state).unwrap();
        }
        self.now += 1000;
    }

    /// Checks all jobs until nothing changes, as the leader does within seconds, and shows the checker the result.
    fn check_health(&mut self) {
        for _ in 0..100 {
            let reports = check_all(&self.state, &mut self.calendar, Timestamp(self.now));
            if reports.is_empty() {
                return self.check_days();
            }
            self.execute(Command::RecordStalls(reports));
            self.settle();
        }
        panic!("the health check never comes to rest at {}", instant(self.now));
    }

    /// Shows the checker the stalls and the histories of all jobs.
    fn check_days(&mut self) {
        let mut reports = Vec::new();
        for job in
            (0..self.checker.days.jobs.len()).filter(|job| health::is_stalled(&self.state, self.handle(*job)))
        {
            for stall in self.state.job(self.handle(job)).stalls().iter().filter(|stall| stall.needs_person())
            {
                let culprit = position_of(&self.state.job(stall.cause.job).name);
                let lacking = (stall.cause.kind.is_about_times()
                    && stall.cause.key == 0
                    && !stall.dates.is_empty())
                .then(|| {
                    (self.slot_of(culprit, stall.cause.first).1, self.slot_of(culprit, stall.cause.last).1)
                });
                let slots =
                    stall.dates.iter().filter_map(|stalled| self.default_slot(job, stalled)).collect();
                reports.push(Report { id: stall.id, job, slots, culprit, lacking });
            }
        }

        let waiting = self.state.index().active_runs().iter().map(|(_, run)| self.state.run(*run));
        let queued =
            waiting.filter(|run| run.state == RunState::Waiting(RunWait::Queued) && run.params.is_none());
        self.checker.queued = queued.map(|run| self.key_of(run).0).collect();
        for (_, batch) in self.state.tables().batches().iter().filter(|(_, batch)| batch.ended.is_none()) {
            let job = position_of(&batch.job);
            let pending =
                batch.backfill().unwrap().dates.iter().filter(|(_, state)| *state == DateState::Pending);
            let slots = Vec::from_iter(pending.map(|(date, _)| self.slot_of(job, *date)));
            self.checker.queued.extend(slots);
        }

        let skips = BTreeSet::from_iter(self.checker.open_days().filter(|slot| self.shows_skip(*slot)));
        self.checker.check_days(self.now, &reports, |slot| skips.contains(&slot));
    }

    /// Returns the day of a stalled date, unless that is for a single customer.
    fn default_slot(&self, job: usize, stalled: &StalledDate) -> Option<u64> {
        let run = stalled.run.and_then(|run| self.state.run_with_id(run)).map(|run| self.state.run(run));
        let is_default = stalled.key == ParamsKey::DEFAULTS && run.is_none_or(|run| run.params.is_none());
        is_default.then(|| self.slot_of(job, stalled.date).1)
    }

    fn shows_skip(&self, (job, slot): Slot) -> bool {
        let handle = self.handle(job);
        self.state.outcomes_in(handle, Timestamp(slot - DAY)..=Timestamp(slot + 2 * DAY)).any(
            |(date, outcome)| {
                matches!(outcome.kind, OutcomeKind::Skipped(_)) && self.slot_of(job, date) == (job, slot)
            },
        )
    }

    /// Applies a job as the checker has it, and returns the warnings.
    fn apply(&mut self, job: usize) -> Vec<String> {
        let text = spec_text(job, &self.checker.days.jobs[job]);
        self.checker.log.push(format!("{} apply {text:?}", instant(self.now)));
        let parsed = berth_spec::parse(text.as_bytes(), "job.yaml");
        self.execute(submit(parsed.unwrap_or_else(|report| panic!("{}", report.render(false))).job, None));
        self.settle();

        let handle = self.handle(job);
        health::warnings(&self.state, &mut self.calendar, format_date, handle, Timestamp(self.now))
    }

    pub(crate) fn edit(&mut self, job: usize, rule: Option<Rule>, follows: Follows, kind: &'static str) {
        self.check_health();
        self.checker.count(kind);
        self.now += 1000;
        let dropped = self.checker.edit(job, rule, follows, self.now);
        self.apply(job);
        self.checker.check_dropped(&dropped);
    }

    pub(crate) fn slow_down_next_run(&mut self, job: usize, duration: u64) {
        self.checker.count("slow run");
        self.durations.insert(job, duration);
    }

    /// Repeats a day that has succeeded, unless its job is busy.
    pub(crate) fn rerun(&mut self, slot: Slot, duration: u64) {
        let is_idle = self.state.index().active_runs_of(self.handle(slot.0)).next().is_none();
        if is_idle && self.checker.is_done(slot) {
            self.checker.count("rerun");
            self.checker.reruns.insert(slot);
            self.durations.insert(slot.0, duration);
            self.run(slot.0, &self.as_of(slot), "");
        }
    }

    pub(crate) fn fail_next_run(&mut self, job: usize) {
        self.doomed.insert(job);
    }

    pub(crate) fn stop_servers(&mut self, duration: u64) {
        self.checker.count("outage");
        self.checker.log.push(format!("{} outage until {}", instant(self.now), instant(self.now + duration)));
        self.now += duration;
        self.settle();
        self.check_health();
    }

    pub(crate) fn pause(&mut self, job: usize, until: u64) {
        if self.state.job(self.handle(job)).pause.is_some() {
            return;
        }

        self.checker.count("pause");
        self.checker.log.push(format!("{} pause j{job} until {}", instant(self.now), instant(until)));
        self.checker.pauses.push((job, self.now..until));
        let pause = Some(PauseRequest { note: String::new(), until: Some(Timestamp(until)) });
        self.execute(Command::PauseJob { tenant: TENANT.into(), job: format!("j{job}"), pause });
    }

    pub(crate) fn is_stopped(&self, job: usize) -> bool {
        self.stopped.contains_key(&job)
    }

    pub(crate) fn stop_job(&mut self, job: usize, until: u64) {
        if self.state.job(self.handle(job)).pause.is_some() {
            return;
        }

        self.checker.count("stop");
        self.checker.log.push(format!("{} stop j{job}", instant(self.now)));
        self.checker.pauses.push((job, self.now..u64::MAX));
        self.stopped.insert(job, until);
        self.execute(Command::StopJob { tenant: TENANT.into(), job: format!("j{job}") });
        self.settle();
    }

    fn resume(&mut self, job: usize) {
        if self.stopped.remove(&job).is_none() {
            return;
        }

        self.checker.log.push(format!("{} resume j{job}", instant(self.now)));
        let (_, stop) = self.checker.pauses.iter_mut().rfind(|(stopped, _)| *stopped == job).unwrap();
        stop.end = self.now + 1;
        self.execute(Command::PauseJob { tenant: TENANT.into(), job: format!("j{job}"), pause: None });
        self.settle();
    }

    /// Gives up on all stalled dates of a job, if it has any.
    pub(crate) fn dismiss(&mut self, job: usize) {
        self.check_health();
        let handle = self.handle(job);
        if !health::is_stalled(&self.state, handle) {
            return;
        }

        self.checker.count("dismissal");
        self.checker.log.push(format!("{} dismiss j{job}", instant(self.now)));
        let stalls = self.state.job(handle).stalls().iter().filter(|stall| stall.needs_person());
        let dates =
            stalls.flat_map(|stall| &stall.dates).filter_map(|stalled| self.default_slot(job, stalled));
        for slot in Vec::from_iter(dates) {
            self.checker.observe_dismissal((job, slot));
        }

        let (from, until) = (Timestamp(0), Timestamp::LATEST);
        self.execute(Command::DismissDates {
            tenant: TENANT.into(),
            job: format!("j{job}"),
            from,
            until,
            stall: None,
        });
        self.settle();
        self.checker.close_dismissed_days();
    }

    /// Lets all pauses end, and no further run fail.
    pub(crate) fn end_trouble(&mut self) {
        self.doomed.clear();
        self.durations.clear();
        while self.checker.pauses.iter().any(|(_, pause)| pause.end > self.now) || !self.endings.is_empty() {
            self.tick();
        }
    }

    /// Does what `berth job backfill --mode failed` does.
    pub(crate) fn backfill(&mut self, job: usize, from: u64, until: u64) {
        let handle = self.handle(job);
        let [from, until] =
            [from, until].map(|time| RequestedDate::Absolute(DayOrTime::Time(Timestamp(time))));
        let request = Request {
            from,
            until: Some(until),
            mode: Mode::Failed,
            no_downstream: false,
            key: ParamsKey::DEFAULTS,
        };
        let logical_dates =
            match backfill::select(&self.state, &mut self.calendar, handle, request, Timestamp(self.now)) {
                Ok(selection) => selection.dates,
                Err(error) => {
                    return self.checker.violate("rejected", &format!("backfill of j{job}: {error}"));
                }
            };
        if logical_dates.is_empty() {
            return;
        }

        self.checker.count("backfill");
        self.checker.log.push(format!(
            "{} backfill j{job} from {}",
            instant(self.now),
            instant(logical_dates[0].0)
        ));
        self.execute(Command::Backfill(BackfillRequest {
            tenant: TENANT.into(),
            job: format!("j{job}"),
            logical_dates,
            max_parallel: 4,
            no_downstream: false,
            rerun: false,
            params: [].into(),
        }));
        self.settle();
    }

    pub(crate) fn run_for_customer(&mut self, slot: Slot, customer: &str) {
        let key = (slot, customer.to_owned());
        let mut active = self.state.index().active_runs_of(self.handle(slot.0));
        let is_repeated =
            self.checker.has_succeeded(&key) || active.any(|run| self.key_of(self.state.run(run)) == key);
        drop(active);

        if self.checker.days.jobs[slot.0].has_customer && !is_repeated {
            self.checker.count("run for a customer");
            self.run(slot.0, &self.as_of(slot), customer);
        }
    }

    /// Returns what a user types for a day or a time.
    fn as_of(&self, (job, slot): Slot) -> String {
        match self.checker.days.jobs[job].unit {
            Unit::Day => date_of(slot).to_string(),
            Unit::Time => instant(slot).to_string(),
        }
    }

    /// Does what `berth job run --as-of` does.
    fn run(&mut self, job: usize, as_of: &str, customer: &str) {
        self.log(&format!("run j{job} as of {as_of} {customer}"));
        let timetable = Timetable::of(&self.state, self.handle(job));
        let requested = RequestedDate::parse(as_of).unwrap();
        let Ok(date) = timetable.run_date(&mut self.calendar, requested, Timestamp(self.now)) else {
            return self.checker.violate("day with several times", &format!("j{job} on {as_of}"));
        };
        let ad_hoc = timetable.is_ad_hoc(date);

        self.requests += 1;
        self.execute(Command::Submit(Submit {
            tenant: TENANT.into(),
            job: format!("j{job}"),
            start: Some(RequestId(self.requests)),
            params: (!customer.is_empty())
                .then(|| ("customer".to_owned(), customer.to_owned()))
                .into_iter()
                .collect(),
            as_of: Some(date.time()),
            ad_hoc,
            ..Submit::default()
        }));
        self.settle();
    }

    /// Runs the commands that `berth why` shows for each stalled job.
    pub(crate) fn follow_reports(&mut self) {
        self.check_health();
        for job in 0..self.checker.days.jobs.len() {
            if let Some(health) = health::job_health(&self.state, self.handle(job)) {
                let message = health.describe(&self.state);
                self.checker.log.push(format!("{} follow j{job}: {message}", instant(self.now)));
                self.follow(&message);
                self.check_health();
            }
        }
    }

    /// Runs the commands in a message, except for those that give up on a date.
    fn follow(&mut self, message: &str) {
        let time = |text: &str| millis(text.parse().unwrap());
        for command in message.split('`').filter(|text| text.starts_with("berth ")) {
            match command.split(' ').collect::<Vec<_>>()[1..] {
                ["job", "run", job, "--as-of", date] => self.run(position_of(job), date, ""),
                ["job", "run", job, "--as-of", date, "-p", value] => {
                    self.run(position_of(job), date, value.split('\'').nth(1).unwrap());
                }
                ["job", "backfill", job, "--from", from, "--until", until, "--mode", "failed"] => {
                    self.backfill(position_of(job), time(from), time(until));
                }
                ["job", "resume", job] => self.resume(position_of(job)),
                ["run", "retry", id] => {
                    let run = id.parse().unwrap();
                    let key = self.key_of(self.state.run(self.state.run_with_id(run).unwrap()));
                    self.checker.observe_retry(&key);

                    let retry =
                        RetryRun { run, from: Vec::new(), current: false, downstream: false, repair: None };
                    self.execute(Command::RetryRun(retry));
                    self.settle();
                }
                _ => continue,
            }
            self.checker.count("remedy");
        }
    }
}
