//! Examples of variables, previous successes, messages and the other values that reach a run from outside.

use std::sync::Arc;

use berth_types::command::reply::Rejection;
use berth_types::command::{Command, ControlInput, DeliveryResult};
use berth_types::id::{
    AttemptHandle, DatasetHandle, NodeHandle, NotificationHandle, RunId, StepHandle, TaskHandle,
    TenantHandle, TokenHash,
};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Control, Count, Message};
use berth_types::model::{
    ControlSubject, KeptSuccess, NotificationEvent, PostponedWork, RunValues, StaleCause, StepNodes, Success,
    TenantVariable, Window, WorkItem,
};
use berth_types::time::Timestamp;
use berth_types::time::window::Size;

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let (a, b) = (|| "a".to_owned(), || "b".to_owned());
    hashes.add("set-variable", &Command::SetVariable { tenant: a(), name: b(), value: a(), shared: true });
    hashes.add("delete-variable", &Command::DeleteVariable { tenant: a(), name: b() });
    hashes
        .add("issue-task-token", &Command::IssueTaskToken { attempt: AttemptHandle(1), hash: TokenHash(2) });
    hashes.add("unknown variable", &Rejection::UnknownVariable(a()));
    hashes
        .add("tenant variable", &TenantVariable { value: a(), shared: true, changed: Timestamp(1), by: b() });
    hashes.add("pass down", &WorkItem::PassDown { tenant: TenantHandle(1), from: TenantHandle(2) });

    let text = Template::parse("${vars.a}${previous.date-1d:-b}${previous.tasks.c.outputs.d:-e}")
        .expect("the text is valid");
    let success =
        Arc::new(Success { run: RunId(1), logical_date: Timestamp(2), outputs: [((a(), b()), a())].into() });
    hashes.add("outside variables", &text);
    hashes.add(
        "kept success",
        &KeptSuccess {
            success: Arc::clone(&success),
            is_latest: true,
            recorded: 3,
            defaults: [("shop".to_owned(), 4)].into(),
        },
    );
    hashes.add(
        "run values",
        &RunValues { variables: [(a(), b())].into(), is_previous_fixed: true, previous: Some(success) },
    );

    let message =
        Message { channel: a(), to: vec![Template::literal("b")], subject: Template::literal("c"), text };
    hashes.add("message task", &Control::Message(message));
    hashes.add("message input", &ControlInput::Notification { to: vec![a()], subject: b(), text: a() });
    hashes.add(
        "message subject",
        &ControlSubject::Message { notification: NotificationHandle(1), subject: a(), text: b() },
    );
    hashes
        .add("message event", &NotificationEvent::Message { run: RunId(1), name: a(), task: TaskHandle(2) });
    hashes.add("refused delivery", &DeliveryResult::Refused { error: a() });

    hashes.add("per node", &Count::PerNode);
    hashes.add("step nodes", &StepNodes { nodes: vec![NodeHandle(1)], unreached: vec![(a(), b())] });
    hashes.add("check nodes", &WorkItem::CheckNodes(StepHandle(1)));
    hashes.add("postponed check of nodes", &PostponedWork::CheckNodes(StepHandle(1)));

    let window = Window { dataset: DatasetHandle(1), number: 2 };
    hashes.add("whole dataset", &Size::Whole);
    hashes.add("overlapped input", &StaleCause::Overlap(window));
    hashes.add("newer input", &StaleCause::NewerInput(window));
    hashes.add("moved table", &StaleCause::Moved);
}
