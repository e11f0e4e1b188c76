//! Hash examples for the records and commands used after a restore.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use berth_types::command::{AttemptUpdate, Command, RecoveredAttempt, RecoveredAttempts};
use berth_types::id::{AttemptHandle, NodeEpoch, NodeHandle, RequestId, RunId, TenantId};
use berth_types::model::{
    Labels, Promotion, RecoveryState, ReplayedRun, Restore, RestorePhase, RootCause, RunCause, RunOrigin,
    SkippedEntry,
};
use berth_types::time::{Millis, Timestamp};

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    use RestorePhase::{Adopting, AdoptingLate, Resumed, Waiting};
    let restore = |phase| Restore {
        resumed: Some(Timestamp(2)),
        replayed: Some(ReplayedRun {
            run: berth_types::id::RunHandle(1),
            at: Timestamp(2),
            acknowledged: true,
            rounds: 3,
        }),
        as_of: Timestamp(1),
        lost_from: AttemptHandle(2),
        lost_until: AttemptHandle(3),
        phase,
        promotion: Some(Promotion { fence_after: Some(Millis(4)), catch_up: true }),
    };
    hashes.add_all("restore", &[Waiting, Adopting, Resumed, AdoptingLate].map(restore));
    hashes.add_all("node-traces", &[RecoveryState::Adopted, RecoveryState::Missing, RecoveryState::Received]);

    let request = Some(RequestId(2));
    let confirmed = Some(Timestamp(4));
    hashes.add("skipped-entry", &SkippedEntry { fingerprint: 1, request, hold: Millis(3), confirmed });
    hashes.add("confirm-skip", &Command::ConfirmSkip { index: 1 });

    let params = [("day".to_owned(), "monday".to_owned())].into();
    let origin = RunOrigin {
        cause: RunCause::After(RootCause::Schedule),
        logical_date: Timestamp(4),
        version: 5,
        params,
        no_downstream: true,
        upstream: Some(RunId(6)),
        step_size: 7,
        retries: 1,
        ad_hoc: true,
        timezone: Some(String::from("Europe/Berlin").into()),
    };

    let recovered = RecoveredAttempt {
        attempt: AttemptHandle(8),
        labels: Labels {
            tenant: "t".into(),
            tenant_id: TenantId(9),
            job: "j".into(),
            run: RunId(9),
            task: "a".into(),
            index: 10,
            number: 11,
        },
        origin: Some(origin),
        user: Some(12),
        update: Some(AttemptUpdate::Started { at: Timestamp(13), ports: Vec::new() }),
        acknowledged: true,
    };

    let batch = RecoveredAttempts {
        node: NodeHandle(14),
        epoch: NodeEpoch(15),
        attempts: vec![recovered],
        volumes: Some(vec!["t.v.1".into()]),
    };
    hashes.add_all(
        "restore-command",
        &[
            Command::RecordRecoveredAttempts(batch),
            Command::Resume { force: true, catch_up: true },
            Command::Adopt,
        ],
    );
}
