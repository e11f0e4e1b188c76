//! Tests of `notify` tasks, and of a job's own recipients.

use berth_types::command::{Command, Delivery, DeliveryResult};
use berth_types::id::{NotificationHandle, RunHandle};
use berth_types::model::{NotificationEvent, NotificationState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::testing::{Cluster, parse_job};

const TASKS: &str = "
tasks:
  - { name: count, fake: {} }
  - name: tell
    after: [count]
    notify: { channel: mail, to: '${vars.team}', subject: Rows, text: '${tasks.count.outputs.rows} rows' }";

fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.node("n");
    let value = "a@x.org, b@x.org".to_owned();
    cluster.execute(Command::SetVariable {
        tenant: "default".into(),
        name: "team".into(),
        value,
        shared: false,
    });
    cluster
}

fn run_first_task(cluster: &mut Cluster, fields: &str, reason: EndReason) -> RunHandle {
    let run = cluster.run(parse_job("j", fields));
    let attempt = cluster.place(cluster.task(run, 0, 0), cluster.state.node_named("n").unwrap()).unwrap();
    cluster.end_with_output(attempt, reason, "rows=7");
    run
}

/// Returns a run whose message is in the outbox.
fn sending() -> (Cluster, RunHandle, NotificationHandle) {
    let mut cluster = cluster();
    let run = run_first_task(&mut cluster, TASKS, EndReason::Succeeded);
    cluster.start_control_tasks();
    let handle = cluster.state.index.notifications_due(cluster.now).next().unwrap();
    (cluster, run, handle)
}

fn record(cluster: &mut Cluster, notification: NotificationHandle, result: DeliveryResult) {
    cluster.execute(Command::RecordDeliveries(vec![Delivery { notification, result }]));
}

#[test]
fn the_task_succeeds_once_its_message_is_delivered() {
    let (mut cluster, run, handle) = sending();
    let notification = cluster.state.tables.notifications().get(&handle).unwrap();
    let NotificationEvent::Message { task, .. } = notification.event else { panic!("{notification:?}") };
    assert_eq!(notification.to, ["a@x.org, b@x.org"]);
    assert_eq!(cluster.state.message_content(handle, task), Some(("Rows", "7 rows")));

    record(&mut cluster, handle, DeliveryResult::Failed { error: "down".into(), wait: Millis(0) });
    assert_eq!(cluster.result_of(run), None);
    record(&mut cluster, handle, DeliveryResult::Delivered);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn the_task_fails_unless_everyone_has_got_its_message() {
    let error = || "no such user".to_owned();
    for result in
        [DeliveryResult::Refused { error: error() }, DeliveryResult::PartlyDelivered { error: error() }]
    {
        let (mut cluster, run, handle) = sending();
        record(&mut cluster, handle, result);
        assert!(
            cluster.result_of(run).unwrap().to_string().contains("cannot deliver the message: no such user")
        );
    }
}

#[test]
fn a_cancelled_run_sends_nothing() {
    let (mut cluster, run, handle) = sending();
    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    cluster.execute(Command::RetryNotifications(vec![handle]));

    let state = cluster.state.tables.notifications().get(&handle).unwrap().state;
    assert!(matches!(state, NotificationState::Abandoned { .. }), "{state:?}");
}

#[test]
fn an_evicted_message_fails_its_task() {
    let (mut cluster, run, handle) = sending();
    record(&mut cluster, handle, DeliveryResult::Failed { error: "down".into(), wait: Millis(0) });
    cluster.state.limits.notifications = 1;
    cluster.execute(Command::TestChannel { channel: "mail".into(), tenant: "default".into() });
    assert!(cluster.result_of(run).unwrap().to_string().contains("the outbox is full"));
}

#[test]
fn a_rule_has_its_own_recipients() {
    let mut cluster = cluster();
    let rules = "notify: [{ channel: mail, to: ['${vars.team}', '${tenant}@x.org'] }, mail]";
    run_first_task(&mut cluster, &format!("{TASKS}\n{rules}"), EndReason::FailedExit(1));

    let recipients =
        Vec::from_iter(cluster.state.tables.notifications().iter().map(|(_, it)| it.to.join(" + ")));
    assert_eq!(recipients, ["a@x.org, b@x.org + default@x.org", ""]);
}
