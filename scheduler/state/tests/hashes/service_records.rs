//! Hash examples for the records and commands of services.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use berth_types::command::{Command, HealthReport, ServiceAction, ServiceDecision};
use berth_types::id::{AttemptHandle, JobHandle, NodeEpoch, NodeHandle, RunId, SpecHandle};
use berth_types::model::{
    AttemptHealth, Crashes, HealthStatus, Leadership, ProcessExit, Release, ReplaceCause, Rollout,
    RolloutFailure, RolloutState, RunCause, Service, ServiceInstance, Timer, WorkItem,
};
use berth_types::time::Timestamp;

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let job = JobHandle(1);
    let node = NodeHandle(2);
    let attempt = AttemptHandle(3);
    let at = Timestamp(4);

    let failure = Some(RolloutFailure { run: RunId(5), reason: "exited".into() });
    let service = Service {
        replicas: 3,
        scaled: at,
        next_serial: 6,
        stable: Some(Release { version: 2, spec: SpecHandle(7) }),
        previous: Some(1),
        rollout: Rollout { state: RolloutState::Paused, version: 3, started: at, promoted: true, failure },
        recycled: Timestamp(8),
        crash_looping: true,
        due: Some(Timestamp(9)),
        leadership: Leadership { holder: Some(attempt), since: at, elections: 2 },
        index_order: vec![1, 0],
    };
    hashes.add("service-record", &service);

    let restart = Some(ReplaceCause::Schedule);
    hashes.add(
        "service-instance",
        &ServiceInstance {
            node: Some(node),
            replaces_ready_on: Some(node),
            proven: true,
            restart,
            unknown_spec: true,
        },
    );

    let crashes = Some(Crashes::after(None, ProcessExit::Code(3)));
    hashes.add_all("process-exit", &[ProcessExit::Code(3), ProcessExit::Signal(9), ProcessExit::OutOfMemory]);
    let status = HealthStatus { ready: true, over_memory: true, message: "slow".into(), crashes };
    hashes.add("attempt-health", &AttemptHealth { status: status.clone(), since: at, was_ready: true });

    hashes.add("instance-cause", &RunCause::Instance { index: 1, serial: 2 });
    hashes.add("reconcile", &WorkItem::Reconcile(job));
    hashes.add_all(
        "service-timer",
        &[Timer::Service(job), Timer::PerNodeServices(job), Timer::Health(attempt)],
    );

    let actions = [
        ServiceAction::Scale { replicas: 1 },
        ServiceAction::Restart { index: Some(2) },
        ServiceAction::Promote { version: Some(2) },
        ServiceAction::Rollback { version: Some(3) },
    ];
    hashes.add_all(
        "control-service",
        &actions.map(|action| Command::ControlService {
            tenant: "acme".into(),
            service: "web".into(),
            action,
        }),
    );
    hashes.add(
        "decide-services",
        &Command::DecideServices(vec![
            ServiceDecision::Scale { job, from: 1, to: 2 },
            ServiceDecision::Recycle { job, at },
        ]),
    );
    hashes.add(
        "record-health",
        &Command::RecordHealth(HealthReport { node, epoch: NodeEpoch(1), attempts: vec![(attempt, status)] }),
    );
    hashes.add("cordon", &Command::CordonNode { node: "n1".into() });
}
