//! Hash examples for commands. Each name identifies an entry of the golden file.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. The values are arbitrary. Existing examples
//! must keep their values and names, even where a type now has another name.

use std::sync::Arc;

use berth_types::blob::Blob;
use berth_types::command::{
    AttemptReport, AttemptUpdate, BackfillRequest, Command, ConditionResult, Delivery, DeliveryResult,
    DrainRequest, Fire, FireDecision, FoundInterval, IntervalSubject, MarkTask, NodeReport, PauseRequest,
    Placement, Registration, RetentionUpdate, RetryRun, Submit, TenantSpec, Verdict,
};
use berth_types::id::{
    AttemptHandle, JobHandle, JournalId, NodeEpoch, NodeHandle, NotificationHandle, RunHandle, TaskHandle,
    TokenHash,
};
use berth_types::model::UserIds;
use berth_types::reason::{EndReason, FailureSource, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::records::{KEY, RUN_ID, a_usage, an_interval, facts};
use crate::{Hashes, specs};

pub(crate) fn add(hashes: &mut Hashes) {
    let [tenant, job, node] = ["acme", "orders", "n1"].map(str::to_owned);
    let limit = [("cpu".into(), 3), ("memory".into(), 4)].into();
    let spec = Some(Arc::new(specs::a_job()));
    let drain = DrainRequest { stop_after: Some(Millis(5)), force: false };

    let commands = [
        (
            "apply-tenant",
            Command::apply_tenant(TenantSpec { name: tenant.clone(), weight: 2, limit, notify: Vec::new() }),
        ),
        (
            "submit",
            Command::Submit(Submit {
                tenant: tenant.clone(),
                job: job.clone(),
                spec,
                start: Some(KEY),
                ..Submit::default()
            }),
        ),
        ("pause-job", Command::PauseJob { tenant: tenant.clone(), job: job.clone(), pause: Some(a_pause()) }),
        (
            "backfill",
            Command::Backfill(BackfillRequest {
                tenant: tenant.clone(),
                job: job.clone(),
                logical_dates: vec![Timestamp(1)],
                max_parallel: 2,
                no_downstream: false,
                rerun: true,
                params: [].into(),
            }),
        ),
        (
            "set-intervals",
            Command::SetIntervals(vec![FoundInterval {
                subject: IntervalSubject::Run { run: RunHandle(1), version: 2 },
                interval: an_interval(),
            }]),
        ),
        (
            "resolve-conditions",
            Command::ResolveConditions(vec![ConditionResult {
                step: berth_types::id::StepHandle(1),
                index: Some(2),
                retries: 3,
                verdict: Verdict::Error("e".into()),
            }]),
        ),
        ("delete-job", Command::DeleteJob { tenant: tenant.clone(), job: job.clone() }),
        ("stop-job", Command::StopJob { tenant, job }),
        ("kill-run", Command::KillRun { run: RUN_ID }),
        ("cancel-run", Command::CancelRun { run: RUN_ID, skip_finally: false }),
        (
            "register-node",
            Command::RegisterNode(Registration { name: node.clone(), journal: JournalId(7), facts: facts() }),
        ),
        ("lose-node", Command::MarkNodeLost { node: NodeHandle(1), epoch: NodeEpoch(2) }),
        ("drain-node", Command::DrainNode { node: node.clone(), drain: Some(drain) }),
        ("drain-node back", Command::DrainNode { node: node.clone(), drain: None }),
        ("remove-node", Command::RemoveNode { node: node.clone(), dead: false }),
        ("remove-node dead", Command::RemoveNode { node: node.clone(), dead: true }),
        ("place", Command::Place(vec![placement(1), placement(4)])),
        ("report", Command::Report(a_report())),
        ("fire", Command::Fire(vec![a_fire()])),
        ("advance", Command::Advance),
        ("check-hash", Command::CheckHash { index: 1, hash: 1 << 100 }),
        (
            "give-up",
            Command::AbandonAttempts {
                node: NodeHandle(1),
                epoch: NodeEpoch(2),
                disconnected_for: Millis(610_000),
                outage: Millis(5_000),
            },
        ),
        ("admit-node", Command::AdmitNode { node }),
        ("hold", Command::SetMaintenance { duration: Some(Millis(7_200_000)) }),
        ("apply-tenant notify", Command::apply_tenant(tenant_with_notifications())),
        ("note-deliveries", Command::RecordDeliveries(deliveries())),
        (
            "retry-notifications",
            Command::RetryNotifications(vec![NotificationHandle(1), NotificationHandle(2)]),
        ),
        ("test-channel", Command::TestChannel { channel: "ops".into(), tenant: "acme".into() }),
        (
            "set-keep",
            Command::SetRetention(RetentionUpdate {
                succeeded: Some(Millis(1)),
                failed: Some(Millis(2)),
                bytes: Some(3),
            }),
        ),
        ("record-token-use", Command::RecordTokenUse(vec![TokenHash(1), TokenHash(2)])),
        ("start-backups", Command::StartBackups),
        ("record-backup", Command::RecordBackup(Timestamp(7))),
        ("raise-level", Command::RaiseLevel(2)),
        ("reset-clock", Command::ResetClock(Timestamp(7))),
        ("reserve-blobs", Command::ReserveBlobs { tenant: "t".into(), blobs: vec![Blob::of(b"x")] }),
        ("set-blob-space", Command::SetBlobSpace { bytes: 1 << 30 }),
        ("set-state-memory", Command::SetStateMemory { bytes: 1 << 30 }),
        ("set-user-ids", Command::SetUserIds(UserIds { first: 70_000, count: 10_000 })),
        ("set-stop-after", Command::SetStopAfter { seconds: 60 }),
        (
            "retry-run",
            Command::RetryRun(RetryRun {
                run: RUN_ID,
                from: vec!["load".into()],
                current: true,
                downstream: false,
                repair: None,
            }),
        ),
        (
            "mark-task",
            Command::MarkTask(MarkTask {
                run: RUN_ID,
                task: "load".into(),
                succeeded: true,
                note: "ok".into(),
                outputs: Vec::new(),
            }),
        ),
    ];

    for (name, command) in commands {
        hashes.add(&format!("command {name}"), &command);
    }
}

fn a_pause() -> PauseRequest {
    PauseRequest { note: "why".into(), until: Some(Timestamp(9)) }
}

fn tenant_with_notifications() -> TenantSpec {
    TenantSpec { name: "acme".into(), weight: 2, limit: [].into(), notify: specs::notify() }
}

fn deliveries() -> Vec<Delivery> {
    let failed = DeliveryResult::Failed { error: "500".into(), wait: Millis(5) };
    vec![
        Delivery { notification: NotificationHandle(1), result: DeliveryResult::Delivered },
        Delivery { notification: NotificationHandle(2), result: failed },
    ]
}

fn placement(number: u64) -> Placement {
    Placement { task: TaskHandle(number), node: NodeHandle(2), epoch: NodeEpoch(3) }
}

fn a_report() -> NodeReport {
    let ended = AttemptUpdate::Ended {
        reason: EndReason::FailedExit(1),
        started: Some(Timestamp(2)),
        at: Timestamp(3),
        output: b"parts=1\n".to_vec(),
        usage: a_usage(),
        failure_source: FailureSource::MissingProgram,
        stopped: true,
        progress: None,
    };

    NodeReport {
        node: NodeHandle(1),
        epoch: NodeEpoch(2),
        journal: JournalId(3),
        reports: vec![
            AttemptReport {
                sequence: 4,
                attempt: AttemptHandle(5),
                update: AttemptUpdate::Started { at: Timestamp(6), ports: Vec::new() },
            },
            AttemptReport { sequence: 5, attempt: AttemptHandle(6), update: ended },
        ],
    }
}

fn a_fire() -> Fire {
    Fire {
        job: JobHandle(1),
        generation: 2,
        expected: Timestamp(3),
        entry: None,
        decisions: vec![
            FireDecision { logical_date: Timestamp(4), skip: None, count: 1, moved_to: None },
            FireDecision {
                logical_date: Timestamp(5),
                skip: Some(SkipReason::Overlap),
                count: 2,
                moved_to: Some(Timestamp(6)),
            },
        ],
        next: Some(Timestamp(6)),
    }
}
