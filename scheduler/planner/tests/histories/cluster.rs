//! Plays the leader, one node and a user, and tells the checker what happens.

use std::collections::{BTreeMap, BTreeSet};

use berth_calendar::{ScheduleCache, format_date};
use berth_planner::due::timetable::Timetable;
use berth_planner::health_checks::check_all;
use berth_planner::placement::Planner;
use berth_planner::{due, health};
use berth_state::forecast::simulate;
use berth_state::outcomes::DateStatus;
use berth_state::testing::submit;
use berth_state::{State, invariants, timers};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{
    AttemptReport, AttemptUpdate, BackfillRequest, Command, NodeReport, PauseRequest, RetryRun, Submit,
    TenantSpec,
};
use berth_types::fixtures::test_node;
use berth_types::id::{AttemptHandle, JobHandle, NotificationHandle, RequestId};
use berth_types::job_spec::Notify;
use berth_types::model::{NotificationEvent, ParamsKey, Run, Usage};
use berth_types::reason::{EndReason, FailureSource, SkipReason};
use berth_types::time::{RequestedDate, Timestamp};

use crate::checker::{Checker, Ending, RunKey};
use crate::model::{Cadence, DAY, Follows, Job, Model, Rule, instant, millis};
use crate::{CHECK_INTERVAL, TICK};

const TENANT: &str = "default";

pub(crate) struct Cluster {
    pub(crate) start: u64,
    pub(crate) now: u64,
    pub(crate) checker: Checker,
    state: State,
    planner: Planner,
    calendar: ScheduleCache,
    /// The jobs whose next run fails.
    doomed: BTreeSet<usize>,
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
            Cadence::Mondays => format!("{hour} * * MON"),
            Cadence::Monthly => format!("{hour} 1 * *"),
        };
        lines.push(format!("schedule: {{ cron: '{minute} {rest}', timezone: {zone} }}"));
        lines.push("concurrency: { limit: 100, overlap: buffer_all }".to_owned());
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
        Follows::SameTime(jobs) => lines.push(format!("after: [{}]", names(jobs))),
        Follows::Latest(jobs) => lines.push(format!("after: {{ jobs: [{}], join: latest }}", names(jobs))),
        Follows::Gaps(job) => lines.push(format!("after: {{ jobs: [j{job}], allow_gaps: true }}")),
        Follows::Failure(job) => lines.push(format!("after: {{ jobs: [j{job}], on: failed }}")),
        Follows::End(job) => lines.push(format!("after: {{ jobs: [j{job}], on: ended }}")),
        Follows::Day(job) => wait = Some(format!("{{ job: j{job}, date: '${{run.date}}' }}")),
        Follows::LastTime(job) => wait = Some(format!("j{job}")),
    }

    let work = "name: work, fake: {}, resources: { cpu: 1, memory: 64Mi }";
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
    /// Applies the jobs in a tenant that can run two tasks at a time, and does what the warnings say.
    pub(crate) fn new(now: u64, model: Model) -> Cluster {
        let state = State::new();
        let mut cluster = Cluster {
            start: now,
            now,
            checker: Checker::new(model, now),
            planner: Planner::new(&state),
            state,
            calendar: ScheduleCache::default(),
            doomed: BTreeSet::new(),
            stopped: BTreeMap::new(),
            requests: 0,
            next_notification: NotificationHandle(0),
        };

        let limit = [("cpu".to_owned(), 2000)].into();
        let tenant =
            TenantSpec { name: TENANT.into(), weight: 1, limit, notify: vec![Notify::always("ops")] };
        cluster.execute(Command::RegisterNode(test_node("n1")));
        cluster.execute(Command::apply_tenant(tenant));

        for job in 0..cluster.checker.model.jobs.len() {
            for warning in cluster.apply(job) {
                cluster.follow(&warning);
            }
        }
        cluster.checker.begin();
        cluster
    }

    fn handle(&self, job: usize) -> JobHandle {
        self.state.job_named(self.state.tenant_named(TENANT).unwrap(), &format!("j{job}")).unwrap()
    }

    fn key_of(&self, run: &Run) -> RunKey {
        let customer = run.params.as_ref().and_then(|values| values.get("customer")).cloned();
        (position_of(&self.state.job(run.job).name), run.logical_date.0, customer.unwrap_or_default())
    }

    fn execute(&mut self, command: Command) {
        let applied = simulate(&mut self.state, command.clone(), Timestamp(self.now));
        if let Reply::Rejected(rejection) = &applied.reply {
            self.checker.violate("rejected", &format!("{command:?}: {rejection}"));
        }

        self.planner.observe(&self.state, &applied.events);
        for event in applied.events {
            if let StateEvent::RunCreated { run, .. } = event {
                self.checker.observe_request(&self.key_of(self.state.run(run)));
            } else if let StateEvent::RunEnded { run, id } = event {
                let key = self.key_of(self.state.run(run));
                let ending = match self.state.run_result(id).unwrap() {
                    EndReason::Succeeded => Ending::Succeeded,
                    EndReason::Cancelled(_) => Ending::Cancelled,
                    EndReason::Skipped(SkipReason::Upstream) => Ending::WithoutInput,
                    EndReason::Skipped(_) => continue,
                    _ => Ending::Failed,
                };
                self.checker.log.push(format!(
                    "{} j{} for {} {}: {ending:?}",
                    instant(self.now),
                    key.0,
                    instant(key.1),
                    key.2
                ));
                self.checker.observe_end(key, ending);
            }
        }
        self.read_notifications();
    }

    fn read_notifications(&mut self) {
        for (handle, notification) in self.state.tables().notifications().range(self.next_notification..) {
            self.next_notification = NotificationHandle(handle.0 + 1);
            self.checker.log.push(format!(
                "{} {} {:?}",
                instant(self.now),
                notification.job,
                notification.event
            ));
            let job = position_of(&notification.job);
            match &notification.event {
                NotificationEvent::Failed { .. } => drop(self.checker.failing.insert(job)),
                NotificationEvent::Recovered { .. } => drop(self.checker.failing.remove(&job)),
                NotificationEvent::Stalled { id, description, .. } => {
                    self.checker.observe_report(*id, format!("j{job}: {description}"), self.now);
                }
                NotificationEvent::StallEnded { id, .. } => {
                    self.checker.count("resolution");
                    self.checker.reports.remove(id);
                }
                _ => {}
            }
        }
    }

    /// Does everything that is due, and checks the result. Tasks take a second.
    fn settle(&mut self) {
        for _ in 0..100_000 {
            if let Some(command) = self.leader_command() {
                self.execute(command);
                continue;
            }

            let live: Vec<AttemptHandle> = self.state.index().live_attempts().collect();
            if live.is_empty() {
                return;
            }
            self.now += 100;
            live.into_iter().for_each(|attempt| self.finish(attempt));
        }
        panic!("the leader is still busy at {}: {:?}", instant(self.now), self.leader_command());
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
        let run = self.state.run(self.state.step_of_attempt(attempt).run);
        let key = self.key_of(run);
        self.checker.observe_start(&key, run.cause.is_explicit(), self.now);

        let fails = self.doomed.remove(&key.0);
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
            stopped: false,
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
        self.settle();

        for (job, _) in
            self.stopped.clone().into_iter().filter(|(_, until)| *until <= self.now).collect::<Vec<_>>()
        {
            self.resume(job);
        }
        if is_check_due {
            self.check_health();
            let stalled = (0..self.checker.model.jobs.len())
                .filter(|job| health::is_stalled(&self.state, self.handle(*job)));
            let stalled = stalled.collect();
            self.checker.check_dates(self.now, &stalled);
        }
        if checks_invariants {
            invariants::check(&self.state).unwrap();
        }
        self.now += 1000;
    }

    fn check_health(&mut self) {
        let reports = check_all(&self.state, &mut self.calendar, Timestamp(self.now));
        if !reports.is_empty() {
            self.execute(Command::RecordStalls(reports));
        }
    }

    /// Applies a job as the model has it, and returns the warnings.
    fn apply(&mut self, job: usize) -> Vec<String> {
        let text = spec_text(job, &self.checker.model.jobs[job]);
        self.checker.log.push(format!("{} apply {text:?}", instant(self.now)));
        let parsed = berth_spec::parse(text.as_bytes(), "job.yaml");
        self.execute(submit(parsed.unwrap_or_else(|report| panic!("{}", report.render(false))).job, None));
        self.settle();

        let handle = self.handle(job);
        health::warnings(&self.state, &mut self.calendar, format_date, handle, Timestamp(self.now))
    }

    pub(crate) fn edit(&mut self, job: usize, rule: Rule, kind: &'static str) {
        self.checker.count(kind);
        self.checker.model.jobs[job].rules.push((self.now, rule));
        self.apply(job);
    }

    pub(crate) fn edit_upstream_jobs(&mut self, job: usize, upstream: Vec<usize>) {
        self.checker.count("edit of `after`");
        self.checker.edit_upstream_jobs(job, upstream, self.now);
        self.apply(job);
    }

    pub(crate) fn fail_next_run(&mut self, job: usize) {
        self.doomed.insert(job);
    }

    pub(crate) fn stop_servers(&mut self, duration: u64) {
        self.checker.count("outage");
        self.checker.log.push(format!("{} outage until {}", instant(self.now), instant(self.now + duration)));
        self.checker.outages.push(self.now..self.now + duration + TICK);
        self.now += duration;
        self.settle();
    }

    pub(crate) fn pause(&mut self, job: usize, until: u64) {
        if self.state.job(self.handle(job)).pause.is_some() {
            return;
        }

        self.checker.count("pause");
        self.checker.log.push(format!("{} pause j{job} until {}", instant(self.now), instant(until)));
        self.checker.pauses.push((job, self.now..until + TICK));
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
        let dates = stalls
            .flat_map(|stall| &stall.dates)
            .filter(|date| date.run.is_none() && date.key == ParamsKey::DEFAULTS);
        for date in dates {
            self.checker.observe_dismissal(job, date.date.0);
        }

        let (from, until) = (Timestamp(0), Timestamp::LATEST);
        self.checker.is_dismissing = true;
        self.execute(Command::DismissDates {
            tenant: TENANT.into(),
            job: format!("j{job}"),
            from,
            until,
            stall: None,
        });
        self.checker.is_dismissing = false;
        self.settle();
    }

    /// Lets all pauses end, and no further run fail.
    pub(crate) fn end_trouble(&mut self) {
        self.doomed.clear();
        while self.checker.pauses.iter().any(|(_, pause)| pause.end > self.now) {
            self.tick();
        }
    }

    /// Does what `berth job backfill --mode failed` does.
    pub(crate) fn backfill(&mut self, job: usize, from: u64, until: u64) {
        let handle = self.handle(job);
        let timetable = Timetable::of(&self.state, handle);
        let range = Timestamp(from)..=Timestamp(until);
        let mut logical_dates = timetable.requested_times(&mut self.calendar, range, usize::MAX).unwrap();
        let moved =
            timetable.former_times(&mut self.calendar, &logical_dates.iter().copied().collect()).unwrap();
        logical_dates.retain(|date| {
            !moved.contains_key(date)
                && matches!(
                    self.state.date_status(handle, *date),
                    DateStatus::Missing | DateStatus::Failed(_)
                )
        });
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
        }));
        self.settle();
    }

    pub(crate) fn run_for_customer(&mut self, job: usize, date: u64, customer: &str) {
        let key = (job, date, customer.to_owned());
        let mut active = self.state.index().active_runs_of(self.handle(job));
        let is_repeated =
            self.checker.has_succeeded(&key) || active.any(|run| self.key_of(self.state.run(run)) == key);
        drop(active);

        if self.checker.model.jobs[job].has_customer && !is_repeated && !self.is_ad_hoc(job, date) {
            self.checker.count("run for a customer");
            self.run(key);
        }
    }

    /// Returns true if `berth job run --as-of` would start a run that stands for none of the job's dates.
    fn is_ad_hoc(&mut self, job: usize, date: u64) -> bool {
        let timetable = Timetable::of(&self.state, self.handle(job));
        let requested = RequestedDate::parse(&instant(date).to_string()).unwrap();
        let resolved = timetable.run_date(&mut self.calendar, requested, Timestamp(self.now)).unwrap();
        timetable.is_ad_hoc(resolved)
    }

    /// Does what `berth job run --as-of` does.
    fn run(&mut self, (job, date, customer): RunKey) {
        let ad_hoc = self.is_ad_hoc(job, date);
        self.requests += 1;
        self.execute(Command::Submit(Submit {
            tenant: TENANT.into(),
            job: format!("j{job}"),
            start: Some(RequestId(self.requests)),
            params: (!customer.is_empty()).then(|| ("customer".to_owned(), customer)).into_iter().collect(),
            as_of: Some(Timestamp(date)),
            ad_hoc,
            ..Submit::default()
        }));
        self.settle();
    }

    /// Runs the commands that `berth why` shows for each stalled job.
    pub(crate) fn follow_reports(&mut self) {
        self.check_health();
        for job in 0..self.checker.model.jobs.len() {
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
                ["job", "run", job, "--as-of", date] => {
                    self.run((position_of(job), time(date), String::new()))
                }
                ["job", "run", job, "--as-of", date, "-p", value] => {
                    let customer = value.split('\'').nth(1).unwrap().to_owned();
                    self.run((position_of(job), time(date), customer));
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
