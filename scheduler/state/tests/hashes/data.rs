//! Hash examples for data lineage, batches and trigger events.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use std::sync::Arc;

use berth_types::command::reply::Reply;
use berth_types::command::{BatchAction, Command, Emit, RepairRequest, ResolvedData, WindowSelector};
use berth_types::id::{DatasetHandle, JobHandle, RunHandle, RunId, StepHandle, TenantHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ConditionKind, Data, Events, Input, NotificationTrigger, Output, Uri};
use berth_types::model::{
    Backfill, Batch, BatchState, BatchWork, CancelCause, Cost, DataVersion, Dataset, DatasetEvent,
    DatasetInput, DatasetOutput, DatasetRevision, DateState, DownstreamRequest, EventQueue, Materialization,
    NotificationEvent, OutcomeRef, ParamsKey, Rebuild, RebuildState, Repair, RevisionId, RootCause, RunCause,
    RunWait, Stale, StaleCause, TargetWindow, TenantScope, Timer, TriggerEvent, Window, WorkItem,
};
use berth_types::time::window::Size;
use berth_types::time::{Millis, Timestamp};

use crate::Hashes;

const WINDOW: Window = Window { dataset: DatasetHandle(1), number: 2 };
const SCOPE: TenantScope = TenantScope(Some(TenantHandle(1)));

pub(crate) fn add(hashes: &mut Hashes) {
    specs(hashes);
    commands(hashes);
    windows(hashes);
    batches(hashes);
    trigger_events(hashes);
    work_items(hashes);
}

fn trigger_events(hashes: &mut Hashes) {
    let at = Timestamp(1);
    let job = JobHandle(1);

    hashes.add("inbox", &EventQueue { first: 1, first_waiting: 2, next: 3, due: Some(at) });
    hashes.add(
        "trigger-event",
        &TriggerEvent {
            name: "n".into(),
            id: "i".into(),
            data: "d".into(),
            at,
            received: at,
            run: Some(RunId(2)),
        },
    );

    hashes.add_all(
        "data-cause",
        &[RunCause::Inputs { at }, RunCause::Repair { id: 2, at }, RunCause::TriggerEvents { at }],
    );
    hashes.add_all("data-timer", &[Timer::WorkItems, Timer::EventQueue(job)]);
    hashes.add("inputs-wait", &RunWait::Inputs);
}

fn work_items(hashes: &mut Hashes) {
    let at = Timestamp(1);
    let job = JobHandle(1);
    let from = RevisionId { dataset: WINDOW.dataset, number: 2 };
    let wake = WorkItem::Wake { window: WINDOW, starts: true, from };
    let run = RunHandle(1);
    let timezone = Some(Arc::new("Europe/Berlin".to_owned()));
    let request = DownstreamRequest {
        upstream: run,
        inherits_params: true,
        partners: vec![OutcomeRef { job, date: at, key: ParamsKey(3) }],
        ad_hoc: true,
        job,
        id: RunId(2),
        root: RootCause::Manual,
        logical_date: at,
        timezone,
        inherits_timezone: true,
    };
    let cancel = |cause| WorkItem::CancelRuns { job, from: run, until: RunHandle(2), cause };

    hashes.add_all(
        "work-item",
        &[
            WorkItem::MarkReaders { window: WINDOW, from },
            wake,
            WorkItem::Check(WINDOW),
            WorkItem::Batch(1),
            WorkItem::Start(WINDOW),
            WorkItem::EventQueue(job),
            WorkItem::StartQueued(WINDOW.dataset),
            WorkItem::Admit(RunHandle(1)),
            WorkItem::Dispatch(job),
            WorkItem::Open(StepHandle(1)),
            cancel(CancelCause::NewerRun(run)),
            cancel(CancelCause::Backfill(1)),
            cancel(CancelCause::Repair(1)),
            WorkItem::SkipDownstream { logical_date: at, job },
            WorkItem::Request(Arc::new(request)),
            WorkItem::Retry(run),
            WorkItem::Link(WINDOW.dataset),
            WorkItem::Recheck { from: WINDOW, until: 9 },
            WorkItem::WakeRuns { job, date: at, from: run, until: Timestamp(2) },
            WorkItem::Join { upstream: run, job, logical_date: at, ad_hoc: true, is_new: true },
        ],
    );
}

fn specs(hashes: &mut Hashes) {
    let template =
        Template::parse("/${window:%Y/%m}/${window.start}/${window.end}").expect("the template is valid");
    let inputs = vec![Input { uri: Uri(template.clone()), from: "a".into(), lookback: 1, optional: true }];
    let outputs = vec![Output { uri: Uri(template.clone()), readers: vec!["b".into()], shared: true }];
    let data = |size| Data {
        size,
        timezone: "z".into(),
        inputs: inputs.clone(),
        outputs: outputs.clone(),
        rebuilds: true,
    };
    hashes.add_all("data", &Size::ALL.map(data));

    let names = vec!["n".into()];
    let files = Some(template);
    hashes.add(
        "events",
        &Events {
            names,
            files,
            queue: None,
            every: Millis(1),
            quiet: Millis(2),
            max_wait: Millis(3),
            max: 4,
        },
    );
    hashes.add("new-files", &ConditionKind::New);
}

fn commands(hashes: &mut Hashes) {
    let windows = WindowSelector { tenant: "t".into(), job: "j".into(), text: "w".into() };
    hashes.add("accept", &Command::Accept(windows.clone()));
    hashes.add(
        "repair-request",
        &Command::Repair(RepairRequest { windows, only_stale: true, max_parallel: 2, scope: SCOPE }),
    );
    hashes.add_all("steer", &BatchAction::ALL.map(|action| Command::ControlBatch { id: 1, action }));

    hashes.add(
        "emit",
        &Command::Emit(Emit { tenant: "t".into(), name: "n".into(), id: "i".into(), data: "d".into() }),
    );
    hashes.add(
        "data-facts",
        &ResolvedData { offsets: vec![(Timestamp(1), -2)], stores: vec![("c".into(), "s".into())] },
    );

    hashes.add_all(
        "data-reply",
        &[
            Reply::BatchStarted { id: 1 },
            Reply::Emitted { jobs: vec!["a".into()], duplicates: vec!["b".into()] },
        ],
    );
}

fn windows(hashes: &mut Hashes) {
    let begun = Timestamp(4);
    let ended = Timestamp(5);
    let cost = Cost { duration: Millis(5), core_ms: 6 };
    let tenant = TenantHandle(1);
    let name = "j".into();
    let timezone = "z".into();
    let job = Some(JobHandle(2));
    hashes.add(
        "stage",
        &Dataset {
            tenant,
            name,
            size: Size::Day,
            timezone,
            job,
            revision: 3,
            pages: 4,
            cost,
            notified: ended,
            since: begun,
            queued: 7,
        },
    );

    let reads = vec![DatasetInput {
        uri: "u".into(),
        address: "a".into(),
        producers: vec![WINDOW.dataset],
        lookback: 1,
        optional: true,
    }];
    let writes =
        vec![DatasetOutput { uri: "v".into(), address: "b".into(), readers: vec!["t".into()], shared: true }];
    hashes.add("recipe", &DatasetRevision { reads, writes });

    hashes.add("making", &TargetWindow { window: WINDOW, revision: 3, started: Some(begun) });
    hashes.add(
        "made",
        &Materialization {
            slot: 1,
            revision: 2,
            job_version: 3,
            run: RunId(6),
            started: begun,
            ended,
            data_version: DataVersion::of("more than eight"),
            unchanged_since: Timestamp(0),
            version_key: 0,
        },
    );

    let causes = [StaleCause::Input(WINDOW), StaleCause::Repair(1), StaleCause::Failed];
    hashes.add_all("stale", &causes.map(|cause| Stale { since: begun, cause }));

    let event = |trigger| {
        let outputs = vec!["o".into()];
        let what = "w".into();
        let command = "c".into();
        NotificationEvent::Data(Arc::new(DatasetEvent {
            trigger,
            from: begun,
            until: ended,
            outputs,
            description: what,
            command,
        }))
    };
    hashes.add_all(
        "data-news",
        &[NotificationTrigger::Stale, NotificationTrigger::Rebuilt, NotificationTrigger::RepairEnded]
            .map(event),
    );
}

fn batches(hashes: &mut Hashes) {
    use BatchState::{Cancelled, Failed, Paused, Running, Succeeded, Waiting};
    let repair = |state| Batch {
        tenant: TenantHandle(1),
        job: "orders".into(),
        by: "ann".into(),
        created: Timestamp(5),
        ended: Some(Timestamp(6)),
        state,
        max_parallel: 4,
        work: BatchWork::Repair(Repair { dataset: WINDOW.dataset, from: 2, until: 3, scope: SCOPE }),
    };
    hashes.add_all("repair", &[Running, Waiting, Paused, Failed, Succeeded, Cancelled].map(repair));

    let dates =
        [DateState::Pending, DateState::Running, DateState::Succeeded, DateState::Skipped, DateState::Failed];
    let dates = Arc::new((1..).map(Timestamp).zip(dates).collect());
    let backfill =
        Backfill { job: JobHandle(1), dates, round: 2, rerun: true, no_downstream: true, params: [].into() };
    hashes.add("backfill-batch", &BatchWork::Backfill(backfill));

    let states = [
        RebuildState::Waiting,
        RebuildState::Ready,
        RebuildState::Running,
        RebuildState::Failed,
        RebuildState::Done,
        RebuildState::LeftStale,
    ];
    hashes.add_all("rebuild", &states.map(|state| Rebuild { state, run: Some(RunId(1)) }));
}
