//! Hash examples for the records of the core tables, and for replies. Each name identifies an entry of the golden file.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::Tables;
use berth_state::testing::Fixture;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{
    AttemptHandle, ClassHandle, JobHandle, JournalId, NodeEpoch, NodeHandle, RequestId, ResourceHandle,
    RunHandle, RunId, SpecHandle, StepHandle, TaskHandle, TenantHandle, TenantId,
};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{
    Attempt, AttemptState, ChangedInput, ClockHistory, Counters, Cursor, Drain, ExecutorStatus, FileLocation,
    Header, Interval, Isolation, Job, KeptResult, LatestJoin, MaintenanceWindow, Mark, Node, NodeFacts,
    NodeState, Outcome, OutcomeKind, Outputs, ParamsKey, PastSchedule, Pause, Previous, PreviousTasks,
    RemovedNode, RequestClass, RequestRecord, Retention, RootCause, Run, RunCause, RunRetries, RunState,
    RunSummary, RunWait, SpecRecord, Step, StepRetries, StepState, Stopping, Task, TaskState, Tenant,
    TimeGap, Timer, Unhealthy, Usage,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use crate::{Hashes, specs};

pub(crate) const RUN_ID: RunId = RunId(0x1234_5678_9abc_def0_1122_3344_5566_7788);
pub(crate) const KEY: RequestId = RequestId(0x0fed_cba9_8765_4321_8877_6655_4433_2211);

pub(crate) fn add(hashes: &mut Hashes) {
    add_jobs_and_runs(hashes);
    add_steps_and_tasks(hashes);
    add_cluster(hashes);
    add_reasons(hashes);
    add_replies(hashes);
    add_tables(hashes);
}

fn add_jobs_and_runs(hashes: &mut Hashes) {
    hashes.add("spec", &a_spec());
    hashes.add("job", &a_job());
    hashes.add("cursor", &a_cursor());

    hashes.add("outcome", &an_outcome());
    let kinds = [OutcomeKind::Run(RUN_ID), OutcomeKind::Skipped(SkipReason::Full)];
    hashes.add_all("outcome-kind", &kinds);

    hashes.add("run", &a_run());
    hashes.add("run repeated", &Run { retries: Some(Arc::new(run_retries())), ..a_run() });
    hashes.add_all(
        "cause",
        &[
            RunCause::Manual(KEY),
            RunCause::Schedule { generation: 3 },
            RunCause::After(RootCause::Backfill),
            RunCause::Backfill { id: 4, round: 5 },
        ],
    );
    hashes.add_all(
        "root-cause",
        &[
            RootCause::Manual,
            RootCause::Schedule,
            RootCause::Backfill,
            RootCause::Inputs,
            RootCause::Repair,
            RootCause::TriggerEvents,
        ],
    );

    let until = RunWait::Until(Timestamp(1));
    hashes.add_all("run-wait", &[RunWait::Queued, until, RunWait::Interval, RunWait::Runs, RunWait::Paused]);

    let timezone = Some(Arc::new("Europe/Berlin".into()));
    hashes
        .add("latest-join", &LatestJoin { succeeded: 1, logical_date: Timestamp(2), timezone, ad_hoc: true });

    let ended = RunState::Ended { reason: EndReason::TimedOut, at: Timestamp(9) };
    hashes.add_all(
        "run-state",
        &[
            RunState::Active,
            RunState::Cancelling { by: "ann".into(), timed_out: false, runs_finally: false },
            ended,
        ],
    );
    hashes.add_all("files", &[FileLocation::Node(NodeHandle(4)), FileLocation::Shared("nfs".into())]);
    hashes.add("summary", &a_summary());
}

fn add_steps_and_tasks(hashes: &mut Hashes) {
    hashes.add("step", &a_step());
    hashes.add("step lacking-everywhere", &Step { missing_everywhere: true, ..a_step() });
    hashes.add("step done", &Step { done: 3, ..a_step() });
    hashes.add("step attempts", &Step { attempts: 3, ..a_step() });
    hashes.add("step repeated", &Step { retries: Some(Arc::new(step_retries())), ..a_step() });
    hashes.add("step checking", &Step { checked_node: Some(NodeHandle(3)), ..a_step() });
    let mut marked = a_step();
    marked.add_item_mark(1, Mark { by: "ann".into(), note: "by hand".into(), at: Timestamp(2) });
    hashes.add("step item-marked", &marked);
    let states =
        [StepState::Waiting, StepState::Open, StepState::Succeeded, StepState::Failed, StepState::Skipped];
    hashes.add_all("step-state", &states);

    hashes.add("task", &a_task());
    hashes.add("task after node failures", &Task { node_failures: 1, ..a_task() });
    hashes.add("task after an interrupted start", &Task { interrupted_starts: 1, ..a_task() });
    hashes.add("task lacked", &Task { missing_program_failures: 1, ..a_task() });
    let backoff = TaskState::Backoff { until: Timestamp(9) };
    let ended = TaskState::Ended(EndReason::Succeeded);
    hashes.add_all("task-state", &[TaskState::Ready, TaskState::Live, backoff, ended]);

    hashes.add("attempt", &an_attempt());
    let stopping = AttemptState::Stopping(EndReason::Preempted);
    let ended = AttemptState::Ended { reason: EndReason::Preempted, at: Timestamp(9) };
    hashes.add_all("attempt-state", &[AttemptState::Starting, AttemptState::Running, stopping, ended]);

    hashes.add("previous none", &Previous::from(None));
    hashes.add("previous first", &Previous::from(Some(AttemptHandle(0))));
    hashes.add("usage", &a_usage());
    hashes.add("outputs", &outputs());
}

fn add_cluster(hashes: &mut Hashes) {
    hashes.add("tenant", &a_tenant());
    hashes.add("class", &a_class());

    hashes.add("node", &a_node());
    hashes.add("facts", &facts());
    hashes.add_all(
        "isolation",
        &[Isolation::Cgroups, Isolation::PidNamespace, Isolation::Sandbox, Isolation::Network],
    );
    let at = Timestamp(9);
    let states = [NodeState::Ready, NodeState::Lost { at }, NodeState::Replaced { at }, NodeState::Dead];
    hashes.add_all("node-state", &states);
    hashes.add("drain", &a_drain());

    hashes.add_all("timer", &timers());
    hashes.add("timer compact", &Timer::CompactArray { step: StepHandle(1), from: 2 });
    hashes.add("timer forget-details", &Timer::ExpireDetails);

    let retention = Some(Retention { succeeded: Millis(1), failed: Millis(2), bytes: 3 });
    hashes.add("header keep", &Header { retention, ..a_header() });
    hashes.add("timer repeat", &Timer::RetryStep(StepHandle(1)));
    hashes.add("request", &a_request());
    hashes.add("header", &a_header());
}

fn add_reasons(hashes: &mut Hashes) {
    let skipped = [
        SkipReason::Overlap,
        SkipReason::CatchUp,
        SkipReason::Full,
        SkipReason::Superseded,
        SkipReason::Upstream,
        SkipReason::Paused,
        SkipReason::AlreadySucceeded,
    ];
    hashes.add_all("skipped", &skipped);

    let reasons = [
        EndReason::Succeeded,
        EndReason::FailedExit(-1),
        EndReason::FailedSignal(9),
        EndReason::OomKilled,
        EndReason::DiskExceeded,
        EndReason::Fenced,
        EndReason::TimedOut,
        EndReason::Cancelled("ann".into()),
        EndReason::Preempted,
        EndReason::NodeLost,
        EndReason::StartFailed("no image".into()),
        EndReason::InvalidOutput("no file".into()),
        EndReason::UpstreamFailed,
        EndReason::Skipped(SkipReason::Overlap),
        EndReason::PostconditionFailed,
        EndReason::Failed("marked".into()),
    ];
    hashes.add_all("reason", &reasons);
}

fn add_replies(hashes: &mut Hashes) {
    let run = Some(RUN_ID);
    let replies = [
        Reply::Done,
        Reply::Submitted { job: JobHandle(1), version: 2, changed: true, run },
        Reply::Registered { node: NodeHandle(1), epoch: NodeEpoch(2) },
        Reply::Placed { rejected: vec![(1, Rejection::NotReady), (0, Rejection::StaleEpoch)] },
        Reply::Reported { up_to: 7 },
        Reply::Fired { rejected: vec![0, 2] },
        Reply::Rejected(Rejection::KeyReused),
    ];
    hashes.add_all("reply", &replies);

    let [tenant, task, resource] = ["acme", "load", "cpu"].map(str::to_owned);
    let rejections = [
        Rejection::StaleTerm,
        Rejection::StaleClusterEpoch,
        Rejection::KeyReused,
        Rejection::UnknownTenant(tenant.clone()),
        Rejection::UnknownJob { tenant: tenant.clone(), job: "orders".into() },
        Rejection::UnknownRun(RUN_ID),
        Rejection::UnknownNode("n1".into()),
        Rejection::NeverFits {
            tenant: tenant.clone(),
            task,
            resource: resource.clone(),
            requested: 2,
            limit: 1,
        },
        Rejection::Invalid("what".into()),
        Rejection::Full { what: "jobs".into(), limit: 3 },
        Rejection::OverShare {
            tenant: "a".into(),
            resource: "b".into(),
            held: "1".into(),
            share: "2".into(),
        },
        Rejection::StaleEpoch,
        Rejection::ReportMissing { expected: 4 },
        Rejection::NodeUnschedulable("lost".into()),
        Rejection::NodeBusy { node: "n1".into(), attempts: 5 },
        Rejection::NodeHasFiles { node: "n1".into(), runs: 6 },
        Rejection::NodeInService("n1".into()),
        Rejection::DoesNotFit("cpu".into()),
        Rejection::OverLimit { tenant, resource },
        Rejection::NotReady,
        Rejection::NodeRemoved("n1".into()),
        Rejection::JobBusy { job: "acme/orders".into(), runs: 2 },
        Rejection::JobHasDownstream("who".into()),
        Rejection::UnknownBatch(7),
        Rejection::UnknownVolume { tenant: "acme".into(), volume: "data".into() },
        Rejection::InUse("what".into()),
        Rejection::Denied("what".into()),
        Rejection::UnknownToken("ann".into()),
        Rejection::UnknownSecret("db".into()),
    ];
    hashes.add_all("refusal", &rejections);

    let rejections = [
        Rejection::RunNotFinished(RUN_ID),
        Rejection::NothingFailed(RUN_ID),
        Rejection::FilesUnavailable { run: RUN_ID, node: "n1".into(), from: "load".into() },
        Rejection::SpecDiffers { version: 2, what: "what".into() },
        Rejection::DetailsExpired(RUN_ID),
    ];
    hashes.add_all("refusal to-retry", &rejections);
}

/// Adds the hash of a state that has one record in each table. This is the state hash that is stored at the
/// end of a snapshot.
fn add_tables(hashes: &mut Hashes) {
    let mut all = Tables::new();
    hashes.0.insert("tables empty".into(), all.hash());

    all.header = a_header();
    Fixture(&mut all).resources().insert(ResourceHandle(0), "cpu".into());
    Fixture(&mut all).classes().insert(ClassHandle(1), a_class());
    Fixture(&mut all).tenants().insert(TenantHandle(2), a_tenant());
    Fixture(&mut all).specs().insert(SpecHandle(3), a_spec());
    Fixture(&mut all).jobs().insert(JobHandle(4), a_job());
    Fixture(&mut all).outcomes().insert((JobHandle(4), Timestamp(5)), an_outcome());
    Fixture(&mut all).runs().insert(RunHandle(6), a_run());
    Fixture(&mut all).summaries().insert(RUN_ID, a_summary());
    Fixture(&mut all).steps().insert(StepHandle(7), a_step());
    Fixture(&mut all).tasks().insert(TaskHandle(8), a_task());
    Fixture(&mut all).attempts().insert(AttemptHandle(9), an_attempt());
    Fixture(&mut all).usages().insert(AttemptHandle(9), a_usage());
    Fixture(&mut all).outputs().insert(TaskHandle(8), Arc::new(outputs()));
    Fixture(&mut all).nodes().insert(NodeHandle(10), Arc::new(a_node()));
    for timer in timers() {
        Fixture(&mut all).timers().insert((Timestamp(11), timer), ());
    }
    Fixture(&mut all).requests().insert(KEY, a_request());
    Fixture(&mut all).removed().insert(JournalId(12), RemovedNode { name: "n1".into(), at: Timestamp(13) });

    hashes.0.insert("tables full".into(), all.hash());
}

fn a_spec() -> SpecRecord {
    SpecRecord::new(Arc::new(specs::a_job()), 3, vec![ClassHandle(0), ClassHandle(2)])
}

pub(crate) fn a_job() -> Job {
    Job {
        tenant: TenantHandle(1),
        name: "orders".into(),
        version: 2,
        spec: SpecHandle(3),
        enabled: true,
        draft: false,
        generation: 4,
        cursor: Some(a_cursor()),
        updated: Timestamp(5),
        author: None,
        source: None,
        stopping: Some(Arc::new(Stopping { by: "ann".into(), from: RunHandle(6), until: RunHandle(7) })),
        superseded: Vec::new(),
        pause: Some(Arc::new(Pause {
            by: "ann".into(),
            note: "why".into(),
            since: Timestamp(8),
            until: Some(Timestamp(9)),
        })),
        deleted: true,
        failing: None,
        health_date: Timestamp(10),
        stalls: None,
        retimed: Timestamp(0),
        created: Timestamp(11),
        past_schedules: vec![PastSchedule { when: None, until: Timestamp(12) }],
        suspended_count: Some(13),
        template: None,
        evicted_until: Some(Timestamp(14)),
        has_chosen_overlap: false,
    }
}

fn a_cursor() -> Cursor {
    Cursor { generation: 1, last: Timestamp(2), next: Some(Timestamp(3)), remaining: Some(4) }
}

fn an_outcome() -> Outcome {
    Outcome {
        kind: OutcomeKind::Skipped(SkipReason::CatchUp),
        count: 4,
        succeeded: true,
        succeeded_tasks: Some(Arc::new(vec!["orders".into()])),
        params: Some(Arc::new([("day".into(), "1".into())].into())),
        stale: false,
        no_downstream: false,
        params_key: ParamsKey(5),
        ad_hoc: true,
        variant: true,
        timezone: Some(Arc::new("Asia/Tokyo".into())),
    }
}

fn a_run() -> Run {
    Run {
        moved_to: Some(Arc::new(Timestamp(9))),
        id: RUN_ID,
        job: JobHandle(1),
        spec: SpecHandle(2),
        version: 3,
        started_by: None,
        cause: RunCause::Manual(KEY),
        logical_date: Timestamp(4),
        created: Timestamp(5),
        first_step: StepHandle(6),
        steps: 7,
        steps_open: 8,
        state: RunState::Cancelling { by: "ann".into(), timed_out: false, runs_finally: false },
        compacting: true,
        files: Some(FileLocation::Shared("nfs".into())),
        output_bytes: 9,
        output_memory: 900,
        params: Some(Arc::new([("day".into(), "2026-01-31".into())].into())),
        outdated: true,
        retries: None,
        started: None,
        upstream: None,
        no_downstream: false,
        retry_pending: false,
        alerts: None,
        target: None,
        user: None,
        timezone: Some(Arc::new("Europe/Berlin".into())),
        forced: true,
        pinned: true,
        ad_hoc: true,
        interval: Some(Arc::new(an_interval())),
    }
}

pub(crate) fn an_interval() -> Interval {
    Interval {
        retimed: Timestamp(9),
        from: Timestamp(1),
        times: vec![vec![Timestamp(2)]],
        overflowed: true,
        previous: Some(Timestamp(3)),
    }
}

fn a_summary() -> RunSummary {
    RunSummary {
        job: JobHandle(1),
        started_by: None,
        version: 2,
        cause: RunCause::Schedule { generation: 3 },
        logical_date: Timestamp(4),
        created: Timestamp(5),
        ended: Timestamp(6),
        reason: EndReason::FailedExit(7),
        tasks: 8,
        succeeded: 9,
        skipped: 0,
        failed: 0,
        tolerated: 0,
    }
}

fn a_step() -> Step {
    Step {
        was_ready: false,
        restarting: false,
        released: false,
        run: RunHandle(1),
        position: 2,
        state: StepState::Open,
        times: Default::default(),
        waits_for: 3,
        size: 4,
        first_task: TaskHandle(5),
        opened: 6,
        live: 7,
        backoff: 8,
        succeeded: 9,
        failed: 10,
        skipped: 0,
        blocked: 0,
        not_run: 0,
        rejected: 0,
        not_approved: 0,
        awaits_condition: false,
        tolerated: false,
        skip_reason: None,
        first_failure: Some(EndReason::OomKilled),
        missing_on: Some(Arc::new(vec![NodeHandle(1)])),
        missing_everywhere: false,
        cleanup_until: None,
        checked_node: None,
        retries: None,
        attempts: 0,
        done: 0,
        mark: None,
    }
}

fn run_retries() -> RunRetries {
    RunRetries {
        setup: vec![1],
        setup_failed: true,
        kept: [ChangedInput::Files, ChangedInput::Image, ChangedInput::ChildJob]
            .map(|input| KeptResult { position: 1, input })
            .into(),
        count: 1,
        at: Timestamp(2),
        by: "ann".into(),
        new_dirs: 3,
        needs_dir: true,
        downstream: false,
        automatic: true,
    }
}

fn step_retries() -> StepRetries {
    StepRetries {
        remaining: 1,
        from: 2,
        previous: vec![PreviousTasks { first: TaskHandle(3), opened: 4 }],
        item_marks: Vec::new(),
    }
}

fn a_task() -> Task {
    Task {
        step: StepHandle(1),
        index: 2,
        attempts: 3,
        uncounted: 4,
        state: TaskState::Backoff { until: Timestamp(5) },
        latest: AttemptHandle(6),
        missing_program_failures: 0,
        node_failures: 0,
        interrupted_starts: 0,
    }
}

fn an_attempt() -> Attempt {
    Attempt {
        task: TaskHandle(1),
        number: 2,
        node: NodeHandle(3),
        class: ClassHandle(4),
        stop_after_s: 600,
        previous: Some(AttemptHandle(5)).into(),
        placed: Timestamp(6),
        started: Some(Timestamp(7)),
        state: AttemptState::Ended { reason: EndReason::NodeLost, at: Timestamp(8) },
    }
}

pub(crate) fn a_usage() -> Usage {
    Usage { memory_peak_kib: 1, cpu_ms: 2, log_lost_kib: 3 }
}

fn outputs() -> Outputs {
    Outputs::parse(b"parts=one\nparts=two\nsize=3\n").expect("lines of key=value")
}

pub(crate) fn a_tenant() -> Tenant {
    Tenant {
        policy: Default::default(),
        deletion: None,
        id: TenantId(6),
        name: "acme".into(),
        parent: Some(TenantHandle(1)),
        weight: 2,
        limit: [("cpu".into(), 3), ("memory".into(), 4)].into(),
        grants: 5,
        notify: Vec::new(),
    }
}

fn a_class() -> RequestClass {
    RequestClass {
        resources: amounts(),
        executor: ExecutorKind::Container,
        uses_run_dir: true,
        constraints: Vec::new(),
        burst: 7,
    }
}

fn amounts() -> Resources {
    [(ResourceHandle(0), 500), (ResourceHandle(1), 1 << 30)].into_iter().collect()
}

fn a_node() -> Node {
    Node {
        recovery: berth_types::model::RecoveryState::Adopted,
        name: "n1".into(),
        epoch: NodeEpoch(1),
        journal: JournalId(2 << 64),
        facts: facts().into(),
        capacity: amounts(),
        state: NodeState::Lost { at: Timestamp(3) },
        drain: Some(a_drain()),
        reported: 4,
        unhealthy: Some(Unhealthy { text: "no room".into(), since: Timestamp(5) }),
    }
}

pub(crate) fn facts() -> NodeFacts {
    let missing = [Isolation::Cgroups, Isolation::PidNamespace].into();
    let offer = ExecutorStatus { ready: true, detail: "cgroup v2".into(), missing };
    NodeFacts {
        capacity: [("cpu".into(), 8000), ("memory".into(), 1 << 34)].into(),
        attributes: [("kernel.version".into(), "6.1".into()), ("zone".into(), "a".into())].into(),
        executors: BTreeMap::from([
            (ExecutorKind::Exec, offer),
            (ExecutorKind::Fake, ExecutorStatus::default()),
        ]),
        run_dirs: "/var/lib/berth/runs".into(),
        shared: Some("nfs".into()),
        unhealthy: Some("no room on /var/lib/berth".into()),
        shutting_down: false,
        over_disk_quota: [].into(),
        tenants: [].into(),
    }
}

fn a_drain() -> Drain {
    Drain { by: "ops".into(), since: Timestamp(1), deadline: Some(Timestamp(2)), force: false, cordon: false }
}

fn timers() -> [Timer; 10] {
    [
        Timer::Fire(JobHandle(1)),
        Timer::Retry(TaskHandle(1)),
        Timer::Cancel(RunHandle(1)),
        Timer::Kill(RunHandle(1)),
        Timer::Evacuate(NodeHandle(1)),
        Timer::DrainDeadline(NodeHandle(1)),
        Timer::StopJob(JobHandle(1)),
        Timer::CompactRun(RunHandle(1)),
        Timer::ExpireRun(RunId(1)),
        Timer::ExpireRequest(RequestId(1)),
    ]
}

fn a_request() -> RequestRecord {
    let reply = Reply::Submitted { job: JobHandle(1), version: 2, changed: true, run: Some(RUN_ID) };
    RequestRecord { fingerprint: 1 << 100, reply, at: Timestamp(3), payer: Some(TenantHandle(1)) }
}

fn a_header() -> Header {
    let next = Counters {
        resource: 1,
        class: 2,
        tenant: 3,
        spec: 4,
        job: 5,
        run: 6,
        step: 7,
        task: 8,
        attempt: 9,
        node: 10,
        batch: 11,
        notification: 0,
        revision: 0,
        user: 0,
    };
    let maintenance =
        Some(MaintenanceWindow { until: Timestamp(2), announced: Timestamp(3), started: Timestamp(1) });

    Header {
        restore: None,
        time: Timestamp(1),
        cluster_epoch: 2,
        feature_level: 3,
        next,
        stop_after_s: 600,
        maintenance,
        grace_extended_until: Timestamp(8),
        first_node_returned: Timestamp(9),
        term: 10,
        leader_change: Some(TimeGap { from: Timestamp(11), to: Timestamp(12) }),
        retention: None,
        user_ids: None,
        auth_required: false,
        data_time: Timestamp(0),
        ad_hoc_date: Timestamp(4),
        clock: ClockHistory {
            rewound: Millis(5),
            gap: Some(TimeGap { from: Timestamp(6), to: Timestamp(7) }),
        },
        state_memory: None,
        blob_space: None,
        backups: None,
    }
}
