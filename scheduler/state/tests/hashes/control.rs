//! Examples of semaphores, approvals and child jobs.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use std::sync::Arc;

use berth_types::command::reply::Rejection;
use berth_types::command::{Command, ControlInput, ControlStart, DecideApproval};
use berth_types::fixtures::test_job;
use berth_types::id::{RunHandle, RunId, TaskHandle, TenantHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Approval, ApprovalTimeout, ChildJob, Control, JobSpec, NotificationTrigger, Permits, PlacementOptions,
    ProgramSpec,
};
use berth_types::model::{
    ChildStop, ControlAttempt, ControlSubject, Decision, NotificationEvent, Role, RootCause, RunCause,
    Semaphore, Timer, WorkItem,
};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    add_semaphores(hashes);
    let run = RunId(1);
    let task = TaskHandle(2);

    let approval = |on_timeout| {
        Control::Approval(Approval { message: Template::literal("ok?"), role: Role::Admin, on_timeout })
    };
    hashes.add_all("approval", &ApprovalTimeout::ALL.map(approval).map(ProgramSpec::Control));

    let params = vec![("p".into(), Template::literal("v"))];
    hashes.add(
        "child-job",
        &Control::Job(ChildJob { name: "j".into(), params, outputs_from: Some("t".into()), detached: true }),
    );
    hashes.add("delay", &Control::Delay(berth_types::time::Millis(1)));

    let inputs = [
        ControlInput::Message("ok?".into()),
        ControlInput::Params([("p".into(), "v".into())].into()),
        ControlInput::Date(Timestamp(1)),
        ControlInput::Delay,
        ControlInput::Failed(EndReason::TimedOut),
    ];
    hashes.add(
        "control-start",
        &Command::StartControlTasks(inputs.map(|input| ControlStart { task, retried: 3, input }).into()),
    );

    hashes.add(
        "approval-decision",
        &Command::DecideApproval(DecideApproval {
            run,
            task: "t".into(),
            index: Some(2),
            approved: true,
            comment: "c".into(),
        }),
    );

    let child = |how| ControlSubject::Child { run, stop: Some((EndReason::TimedOut, how)) };
    let decision = Some(Decision { by: "ann".into(), comment: "c".into() });
    let subjects = [
        ControlSubject::None,
        ControlSubject::Approval { message: "ok?".into(), decision },
        child(ChildStop::Cancel),
        child(ChildStop::SkipFinally),
        child(ChildStop::Kill),
    ];
    let attempt = |subject| ControlAttempt {
        started: Timestamp(1),
        expires: Some(Timestamp(2)),
        ended: Some((EndReason::Succeeded, Timestamp(3))),
        subject,
    };
    hashes.add_all("control-attempt", &subjects.map(attempt));

    hashes.add_all(
        "control-reason",
        &[EndReason::Rejected("ann".into()), EndReason::ChildFailed("run".into())],
    );
    hashes.add("control-timer", &Timer::ControlTimeout(task));
    hashes.add("child-work", &WorkItem::SyncChild(task));
    hashes.add("child-cause", &RunCause::Parent { run, root: RootCause::Backfill });

    hashes.add("approval-trigger", &NotificationTrigger::ApprovalRequested);
    hashes.add(
        "approval-event",
        &NotificationEvent::ApprovalRequested {
            run,
            task: "t".into(),
            index: Some(2),
            message: "ok?".into(),
        },
    );
}

fn add_semaphores(hashes: &mut Hashes) {
    let semaphores = Permits::from([("db".into(), 2)]);
    hashes.add("semaphore", &Semaphore { permits: 2, description: "d".into() });
    hashes.add("semaphore-job", &JobSpec { semaphores: semaphores.clone(), ..test_job("j", Vec::new()) });
    hashes.add("semaphore-task", &PlacementOptions { semaphores, ..PlacementOptions::default() });
    hashes.add(
        "semaphore-set",
        &Command::SetSemaphore {
            tenant: "acme".into(),
            name: "db".into(),
            permits: Some(2),
            description: Some("d".into()),
        },
    );
    hashes.add("semaphore-delete", &Command::DeleteSemaphore { tenant: "acme".into(), name: "db".into() });
    hashes.add("semaphore-unknown", &Rejection::UnknownSemaphore("db".into()));
    hashes.add(
        "semaphore-work",
        &WorkItem::OfferPermits {
            tenant: TenantHandle(1),
            semaphore: Arc::new("db".into()),
            from: (2, RunHandle(3)),
        },
    );
}
