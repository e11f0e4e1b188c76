//! Tests that a log entry does bounded work on a small stack, however large the cascade that it starts. Work is
//! measured as table accesses, independently of what `apply` charges to its budget.
//!
//! A cascade is the work that follows from one command, such as skipping all jobs downstream of a failure.
//! What exceeds the entry's budget is queued as work items for later entries, so `settle() > 1` shows that
//! the work was split. The sizes in the tests are chosen to exceed that budget. The tenant `evil` causes the
//! load.

mod fairness;
mod followers;
mod joins;
mod lineage;
mod templates;

use berth_types::command::reply::Reply;
use berth_types::command::{
    AttemptReport, AttemptUpdate, BackfillRequest, BatchAction, Command, Envelope, NodeReport, Origin,
    Placement, RetryRun, Submit, TenantSpec,
};
use berth_types::fixtures::{SimpleCalendar, test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, EntryId, JobHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::{Count, JobSpec, JoinPolicy, Overlap, Trigger, UpstreamJobs, UpstreamResult};
use berth_types::model::{OutcomeKind, RunState, Usage};
use berth_types::reason::{EndReason, FailureSource, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::apply::apply;
use crate::invariants;
use crate::store::table::ACCESSES;
use crate::testing::{Cluster, every, submit};
use crate::{due, timers};

/// The budget per entry, which is small so that the tests can be.
const TRANSITIONS: usize = 128;
/// The most table accesses that an entry may need with that budget.
const ACCESSES_MAX: usize = 64 * TRANSITIONS;
const STACK_BYTES: usize = 192 << 10;
const MINUTE: Millis = Millis(60_000);

/// Applies commands and checks the cost of each. It checks the invariants only in [`Metered::settle`], because they
/// scan the whole state.
struct Metered {
    cluster: Cluster,
    node: NodeHandle,
    accesses_max: usize,
}

impl Metered {
    fn new() -> Metered {
        let mut cluster = Cluster::new();
        let node = cluster.node("n");
        for name in ["evil", "good"] {
            let tenant = TenantSpec { name: name.into(), weight: 1, limit: [].into(), notify: Vec::new() };
            cluster.execute(Command::apply_tenant(tenant));
        }
        cluster.state.limits.transitions = TRANSITIONS;
        Metered { cluster, node, accesses_max: ACCESSES_MAX }
    }

    /// Applies a command that only prepares a test, whatever it costs. Returns the reply and the cost.
    fn prepare(&mut self, command: Command) -> (Reply, usize) {
        let Cluster { state, index, now, .. } = &mut self.cluster;
        *index += 1;
        let envelope = Envelope {
            feature_level: 1,
            cluster_epoch: 1,
            term: 1,
            time: *now,
            request: None,
            actor: "ann".into(),
            origin: Origin::Client,
            command,
            from: String::new(),
            audit_event: None,
        };
        ACCESSES.set(0);
        let reply = apply(state, EntryId { term: 1, index: *index }, envelope).reply;
        assert!(!matches!(reply, Reply::Rejected(_)), "{reply:?}");
        (reply, ACCESSES.get())
    }

    #[track_caller]
    fn execute(&mut self, command: Command) -> Reply {
        let (reply, accesses) = self.prepare(command);
        assert!(accesses <= self.accesses_max, "entry {} took {accesses} table accesses", self.cluster.index);
        reply
    }

    fn is_busy(&self) -> bool {
        timers::advance_needed(&self.cluster.state, self.cluster.now)
    }

    /// Continues all cascades until they end, as the leader does. Returns the number of entries that it took.
    #[track_caller]
    fn settle(&mut self) -> usize {
        invariants::check(&self.cluster.state).unwrap();
        // A cascade continues from the replicated tables alone.
        self.cluster.restore();
        let mut entries = 0;
        while self.is_busy() {
            entries += 1;
            assert!(entries < 10_000, "the cascade does not end");
            self.execute(Command::Advance);
        }
        invariants::check(&self.cluster.state).unwrap();
        entries
    }

    fn fire(&mut self) {
        let fires = due::fires(&self.cluster.state, &mut SimpleCalendar, self.cluster.now, usize::MAX);
        self.execute(Command::Fire(fires));
    }

    fn register(&mut self, spec: JobSpec) -> JobHandle {
        let (Reply::Submitted { job, .. }, _) = self.prepare(submit(spec, None)) else { panic!() };
        job
    }

    /// Starts a run of a registered job for a logical date, given in seconds.
    fn start(&mut self, job: JobHandle, date: u64) -> RunHandle {
        let state = &self.cluster.state;
        let tenant = state.tenant(state.job(job).tenant).name.clone();
        let job = state.job(job).name.clone();
        let start = Some(RequestId(self.cluster.index.into()));
        let as_of = Some(Timestamp(date * 1000));
        let request = Submit { tenant, job, start, as_of, ..Submit::default() };
        let (Reply::Submitted { run: Some(id), .. }, _) = self.prepare(Command::Submit(request)) else {
            panic!()
        };
        self.cluster.state.run_with_id(id).unwrap()
    }

    /// Places the first task of a run.
    fn place(&mut self, run: RunHandle) -> AttemptHandle {
        let task = self.cluster.task(run, 0, 0);
        let node = self.node;
        let epoch = self.cluster.state.node(node).epoch;
        let reply = self.execute(Command::Place(vec![Placement { task, node, epoch }]));
        assert_eq!(reply, Reply::Placed { rejected: Vec::new() });
        self.cluster.state.task(task).latest
    }

    /// Reports the same result for all attempts in one command. Returns how many reports it applied.
    #[track_caller]
    fn end(&mut self, attempts: &[AttemptHandle], reason: &EndReason) -> usize {
        let node = self.cluster.state.node(self.node);
        let at = self.cluster.now;
        let epoch = node.epoch;
        let journal = node.journal;
        let before = node.reported;
        let update = AttemptUpdate::Ended {
            reason: reason.clone(),
            started: Some(at),
            at,
            output: Vec::new(),
            usage: Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress: None,
        };
        let reports = (before + 1..).zip(attempts);
        let reports =
            reports.map(|(sequence, &attempt)| AttemptReport { sequence, attempt, update: update.clone() });
        let report = NodeReport { node: self.node, epoch, journal, reports: reports.collect() };
        let Reply::Reported { up_to } = self.execute(Command::Report(report)) else { panic!() };
        usize::try_from(up_to - before).unwrap()
    }

    #[track_caller]
    fn finish(&mut self, run: RunHandle, reason: &EndReason) {
        let attempt = self.place(run);
        self.end(&[attempt], reason);
    }

    fn count_runs(&self, is_counted: impl Fn(&RunState) -> bool) -> usize {
        self.cluster.state.tables.runs().iter().filter(|(_, run)| is_counted(&run.state)).count()
    }

    fn active_runs(&self) -> usize {
        self.cluster.state.index.active_runs().len()
    }

    /// Registers `length` jobs, each after the previous one. Returns the first and the last.
    fn chain(&mut self, length: usize, on: UpstreamResult, job: impl Fn(&str) -> JobSpec) -> [JobHandle; 2] {
        let first = self.register(evil_job("j0"));
        let jobs =
            (1..length).map(|at| self.register(after(job(&format!("j{at}")), &format!("j{}", at - 1), on)));
        [first, jobs.last().unwrap()]
    }
}

fn evil_job(name: &str) -> JobSpec {
    let mut spec = JobSpec { tenant: "evil".into(), ..test_job(name, vec![test_task("t", &[])]) };
    spec.tasks[0].resources.clear();
    spec
}

/// Returns a job whose runs finish as soon as they start.
fn instant_job(name: &str) -> JobSpec {
    let mut spec = evil_job(name);
    spec.tasks[0].count = Count::Each(Vec::new());
    spec
}

/// Returns a job whose tasks form a chain.
fn long_job(name: &str, tasks: u16) -> JobSpec {
    let mut spec = evil_job(name);
    spec.tasks.extend((1..tasks).map(|at| test_task(&format!("t{at}"), &[at - 1])));
    spec
}

fn after(spec: JobSpec, upstream: &str, on: UpstreamResult) -> JobSpec {
    let after = UpstreamJobs {
        jobs: vec![upstream.to_owned()],
        join: JoinPolicy::SameRun,
        on,
        ..UpstreamJobs::default()
    };
    JobSpec { after: Some(after), ..spec }
}

fn on_small_stack(test: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test).unwrap().join().unwrap();
}

#[test]
fn failure_skips_a_long_chain_of_jobs() {
    on_small_stack(|| {
        let mut metered = Metered::new();
        let [first, last] = metered.chain(3_000, UpstreamResult::Succeeded, evil_job);
        let run = metered.start(first, 1);
        metered.finish(run, &EndReason::FailedExit(1));
        assert!(metered.settle() > 1);
        let outcome = metered.cluster.state.tables.outcomes().get(&(last, Timestamp(1000))).unwrap();
        assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::Upstream));
    });
}

#[test]
fn long_chain_of_instant_runs_finishes_and_is_retried() {
    on_small_stack(|| {
        let mut metered = Metered::new();
        let [first, last] = metered.chain(500, UpstreamResult::Succeeded, instant_job);
        let run = metered.start(first, 1);
        metered.finish(run, &EndReason::Succeeded);
        metered.settle();
        assert_eq!(metered.count_runs(|state| matches!(state, RunState::Ended { .. })), 500);

        let id = metered.cluster.state.run(run).id;
        let from = vec!["t".to_owned()];
        metered.execute(Command::RetryRun(RetryRun {
            run: id,
            from,
            current: false,
            downstream: true,
            repair: None,
        }));
        metered.finish(run, &EndReason::Succeeded);
        metered.settle();
        let state = &metered.cluster.state;
        assert_eq!(state.run(state.index.runs_of(last).next().unwrap()).times_retried(), 1);
    });
}

#[test]
fn long_chain_of_empty_steps_finishes() {
    on_small_stack(|| {
        let mut metered = Metered::new();
        let mut spec = long_job("j", 600);
        spec.tasks
            .iter_mut()
            .skip(1)
            .for_each(|task| (task.count, task.trigger) = (Count::Each(Vec::new()), Trigger::NoneFailed));
        let job = metered.register(spec);
        let run = metered.start(job, 1);
        metered.settle();
        metered.finish(run, &EndReason::Succeeded);
        assert!(metered.settle() > 1);
        assert_eq!(metered.cluster.result_of(run), Some(EndReason::Succeeded));
    });
}

#[test]
fn long_chain_of_steps_is_skipped_or_failed_in_later_entries() {
    for (exit, result) in [(99, EndReason::Succeeded), (1, EndReason::FailedExit(1))] {
        let mut metered = Metered::new();
        let mut spec = long_job("j", 600);
        spec.tasks[0].flow.skip_exit_codes = vec![99];
        let job = metered.register(spec);
        let run = metered.start(job, 1);
        metered.settle();
        metered.finish(run, &EndReason::FailedExit(exit));
        assert!(metered.settle() > 1);
        assert_eq!(metered.cluster.result_of(run), Some(result));
    }
}

#[test]
fn large_downstream_runs_are_created_even_if_their_upstream_run_is_gone() {
    let mut metered = Metered::new();
    let upstream = metered.register(evil_job("up"));
    for at in 0..64 {
        metered.register(after(long_job(&format!("j{at}"), 200), "up", UpstreamResult::Ended));
    }
    let run = metered.start(upstream, 1);
    metered.finish(run, &EndReason::Succeeded);

    // After 80 days, the upstream run is past its retention while the cascade is still queued.
    metered.cluster.sleep(Millis::from_secs(80 * 86_400));
    metered.settle();
    assert!(metered.cluster.state.tables.runs().get(run).is_none());
    assert_eq!(metered.active_runs(), 64);
}

#[test]
fn upstream_runs_that_finish_together_trigger_one_current_run() {
    let mut metered = Metered::new();
    let upstream = ["a", "b"].map(|name| metered.register(evil_job(name)));
    let mut join = after(evil_job("join"), "a", UpstreamResult::Succeeded);
    join.after.as_mut().unwrap().jobs.push("b".into());
    let join = metered.register(join);
    let runs = upstream.map(|job| metered.start(job, 1));
    let attempts = runs.map(|run| metered.place(run));
    metered.end(&attempts, &EndReason::Succeeded);
    let state = &metered.cluster.state;
    assert_eq!(state.index.runs_of(join).map(|run| state.run(run).outdated).collect::<Vec<_>>(), [false]);
}

#[test]
fn full_queue_skips_downstream_runs() {
    let mut metered = Metered::new();
    metered.cluster.state.limits.queued_requests = 3;
    let upstream = metered.register(evil_job("up"));
    for at in 0..5 {
        metered.register(after(evil_job(&format!("j{at}")), "up", UpstreamResult::Succeeded));
    }
    let run = metered.start(upstream, 1);
    metered.finish(run, &EndReason::Succeeded);
    metered.settle();
    let outcomes = metered.cluster.state.tables.outcomes().iter();
    let skipped = outcomes.filter(|(_, outcome)| outcome.kind == OutcomeKind::Skipped(SkipReason::Full));
    assert_eq!((metered.active_runs(), skipped.count()), (3, 2));
}

#[test]
fn editing_a_job_wakes_its_waiting_runs_in_later_entries() {
    let mut metered = Metered::new();
    let spec = |limit| JobSpec { concurrency_limit: limit, ..evil_job("up") };
    let upstream = metered.register(spec(Some(1)));
    let downstream =
        ["a", "b"].map(|name| metered.register(after(evil_job(name), "up", UpstreamResult::Succeeded)));
    for job in [upstream, downstream[0], downstream[1]] {
        for date in 1..=1_000 {
            metered.start(job, date);
        }
    }
    metered.execute(submit(spec(None), None));
    assert!(metered.cluster.state.tables.work_items().len() <= TRANSITIONS + 4);
    metered.settle();
    assert_eq!(metered.count_runs(|state| *state == RunState::Active), 1_000);
}

#[test]
fn newer_run_cancels_many_earlier_ones_in_later_entries() {
    let mut metered = Metered::new();
    let job =
        metered.register(JobSpec { schedule: every(MINUTE, Overlap::CancelOther), ..long_job("j", 10) });
    for date in 1..=300 {
        metered.start(job, date);
    }
    metered.cluster.sleep(MINUTE);
    metered.fire();
    metered.settle();
    assert_eq!((metered.active_runs(), metered.count_runs(|state| *state == RunState::Active)), (1, 1));
}

#[test]
fn backfill_is_cancelled_and_compacted_in_later_entries() {
    let mut metered = Metered::new();
    let job = metered.register(long_job("j", 100));
    let unrelated = metered.start(job, 1_000);
    let logical_dates = (1..=100).map(|date| Timestamp(date * 1000)).collect();
    let tenant = "evil".into();
    let job = "j".into();
    let request = BackfillRequest {
        tenant,
        job,
        logical_dates,
        max_parallel: 100,
        no_downstream: false,
        rerun: false,
        params: [].into(),
    };
    let Reply::BatchStarted { id } = metered.execute(Command::Backfill(request)) else { panic!() };
    metered.settle();
    assert_eq!(metered.active_runs(), 101);

    metered.execute(Command::ControlBatch { id, action: BatchAction::Cancel });
    metered.settle();
    assert_eq!((metered.active_runs(), metered.cluster.result_of(unrelated)), (1, None));

    // After 80 days, the cancelled runs are compacted. Only the 100 steps of the unrelated run remain.
    metered.cluster.sleep(Millis::from_secs(80 * 86_400));
    metered.settle();
    assert_eq!(metered.cluster.state.tables.steps().len(), 100);
}

/// Starts runs of 100 steps, and places the first task of each.
fn place_long_runs(metered: &mut Metered, count: u64) -> Vec<AttemptHandle> {
    let job = metered.register(long_job("j", 100));
    let runs: Vec<RunHandle> = (1..=count).map(|date| metered.start(job, date)).collect();
    metered.settle();
    runs.into_iter().map(|run| metered.place(run)).collect()
}

#[test]
fn reports_that_finish_large_runs_are_applied_in_several_entries() {
    let mut metered = Metered::new();
    let mut attempts = place_long_runs(&mut metered, 40);
    while !attempts.is_empty() {
        let applied = metered.end(&attempts, &EndReason::FailedExit(1));
        assert_ne!(applied, 0);
        attempts.drain(..applied);
    }
    metered.settle();
    assert_eq!(metered.active_runs(), 0);
}

#[test]
fn lost_node_finishes_large_runs_in_later_entries() {
    let mut metered = Metered::new();
    place_long_runs(&mut metered, 40);
    metered.execute(Command::StopJob { tenant: "evil".into(), job: "j".into() });
    metered.settle();
    let node = metered.node;
    let epoch = metered.cluster.state.node(metered.node).epoch;
    metered.execute(Command::MarkNodeLost { node, epoch });
    metered.execute(Command::RemoveNode { node: test_node("n").name, dead: true });
    assert!(metered.settle() > 0);
    assert_eq!(metered.active_runs(), 0);
}

#[test]
fn cycle_through_a_long_chain_is_reported_briefly() {
    let mut metered = Metered::new();
    metered.chain(100, UpstreamResult::Succeeded, evil_job);
    let reply =
        metered.cluster.execute(submit(after(evil_job("j0"), "j99", UpstreamResult::Succeeded), None));
    let Reply::Rejected(rejection) = reply else { panic!("{reply:?}") };
    assert!(rejection.to_string().ends_with("after j93 after ... after j0"), "{rejection}");
}

#[test]
fn extending_a_long_chain_does_not_search_it() {
    let mut metered = Metered::new();
    metered.chain(1_000, UpstreamResult::Succeeded, evil_job);
    let (_, accesses) =
        metered.prepare(submit(after(evil_job("new"), "j999", UpstreamResult::Succeeded), None));
    assert!(accesses < 100, "{accesses}");
}

#[test]
fn a_large_gang_is_stopped_over_several_entries() {
    let mut metered = Metered::new();
    let mut spec = evil_job("gang");
    spec.tasks[0].count = Count::Fixed(300);
    spec.tasks[0].placement.gang = true;
    let job = metered.register(spec);
    let run = metered.start(job, 1);

    // A gang must be placed in one entry, so raise the budget for that command.
    let node = metered.node;
    let epoch = metered.cluster.state.node(node).epoch;
    let placements =
        (0..300).map(|index| Placement { task: metered.cluster.task(run, 0, index), node, epoch }).collect();
    metered.cluster.state.limits.transitions = 1000;
    metered.prepare(Command::Place(placements));
    metered.cluster.state.limits.transitions = TRANSITIONS;

    // Losing one member stops the other 299.
    let first = metered.cluster.state.index.live_attempts().next().unwrap();
    metered.end(&[first], &EndReason::NodeLost);
    assert!(metered.settle() > 0);
    assert_eq!(metered.cluster.state.index.stopping().len(), 299);
}
