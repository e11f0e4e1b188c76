//! Tests of notifications and the outbox.
//!
//! The outbox is the replicated table of notifications, which are numbered from 0. `Notify::always(channel)`
//! subscribes to the default triggers, which include the first failure of a streak and the recovery from it.
//! `cluster.task(run, 0, 0)` is a run's only task.

mod deadline;
mod messages;

use berth_types::command::reply::Reply;
use berth_types::command::{Command, Delivery, DeliveryResult, RetryRun, TenantSpec};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{NodeHandle, NotificationHandle};
use berth_types::job_spec::{JobSpec, NotificationTrigger, Notify};
use berth_types::model::{NotificationEvent, NotificationState};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::testing::Cluster;

const HOUR: Millis = Millis::from_secs(3600);

/// Returns a job that notifies `channel`, or uses its tenant's channels if that is `None`.
fn notifying(channel: Option<&str>) -> JobSpec {
    let notify = channel.map(|channel| vec![Notify::always(channel)]);
    JobSpec { notify, ..test_job("j", vec![test_task("a", &[])]) }
}

impl Cluster {
    /// Runs a job to completion with the given result. Returns the number of notifications in the outbox.
    fn run_to(&mut self, spec: JobSpec, node: NodeHandle, reason: EndReason) -> usize {
        let run = self.run(spec);
        let attempt = self.place(self.task(run, 0, 0), node).unwrap();
        self.end(attempt, reason);
        self.state.tables().notifications().len()
    }

    /// Returns the trigger of each notification, with the number of consecutive failed runs that it reports.
    fn sent(&self) -> Vec<(NotificationTrigger, u32)> {
        let notifications = self.state.tables().notifications().iter();
        let sent = |event: &NotificationEvent| match event {
            NotificationEvent::Failed { failing, .. } => (NotificationTrigger::Failed, failing.runs),
            NotificationEvent::Recovered { failing, .. } => (NotificationTrigger::Recovered, failing.runs),
            NotificationEvent::Succeeded { .. } => (NotificationTrigger::Succeeded, 0),
            NotificationEvent::Resolved { .. } => (NotificationTrigger::Resolved, 0),
            NotificationEvent::Late { .. }
            | NotificationEvent::ApprovalRequested { .. }
            | NotificationEvent::CrashLoop { .. }
            | NotificationEvent::CrashLoopEnded
            | NotificationEvent::Stalled { .. }
            | NotificationEvent::StallEnded { .. }
            | NotificationEvent::UpdateFailed { .. }
            | NotificationEvent::NeverStarted { .. }
            | NotificationEvent::Data(_)
            | NotificationEvent::Message { .. }
            | NotificationEvent::Test { .. } => {
                panic!("{event:?}")
            }
        };
        notifications.map(|(_, notification)| sent(&notification.event)).collect()
    }

    fn record_delivery(
        &mut self,
        notification: NotificationHandle,
        result: DeliveryResult,
    ) -> NotificationState {
        self.execute(Command::RecordDeliveries(vec![Delivery { notification, result }]));
        self.state.tables().notifications().get(&notification).unwrap().state
    }
}

fn failed() -> DeliveryResult {
    DeliveryResult::Failed { error: "500".into(), wait: Millis(0) }
}

#[test]
fn reports_every_failure_and_resolves_only_what_a_channel_received() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let on = vec![NotificationTrigger::EveryFailure, NotificationTrigger::Resolved];
    let notify = Some(vec![Notify { channel: "all".into(), on, to: Vec::new() }, Notify::always("ops")]);

    let finish = |cluster: &mut Cluster, run, reason| {
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end(attempt, reason);
    };

    let runs = [EndReason::FailedExit(1), EndReason::FailedExit(2), EndReason::Succeeded].map(|reason| {
        cluster.sleep(HOUR);
        let run = cluster.run(JobSpec { notify: notify.clone(), ..notifying(None) });
        finish(&mut cluster, run, reason);
        run
    });
    let ids = runs.map(|run| cluster.state.run(run).id);

    // Retry the second run twice. Its failure is resolved once, and only for `all`, because `ops` never got
    // it.
    for from in [vec![], vec!["a".to_owned()]] {
        let retry = RetryRun { run: ids[1], from, current: false, downstream: false, repair: None };
        cluster.execute(Command::RetryRun(retry));
        finish(&mut cluster, runs[1], EndReason::Succeeded);
    }
    let received = |channel: &str| -> Vec<_> {
        let sent = cluster.state.tables().notifications().iter().filter(|(_, sent)| sent.channel == channel);
        sent.map(|(_, sent)| (sent.event.as_str(), sent.event.run().unwrap())).collect()
    };
    assert_eq!(received("all"), [("failed", ids[0]), ("failed", ids[1]), ("resolved", ids[1])]);
    assert_eq!(received("ops"), [("failed", ids[0]), ("recovered", ids[2])]);
}

#[test]
fn notifies_successes_only_to_subscribers() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let report =
        Notify { channel: "people".into(), on: vec![NotificationTrigger::Succeeded], to: Vec::new() };
    let spec = JobSpec { notify: Some(vec![report, Notify::always("ops")]), ..notifying(None) };
    for reason in [EndReason::Succeeded, EndReason::FailedExit(1), EndReason::Succeeded] {
        cluster.run_to(spec.clone(), node, reason);
    }
    let notifications = cluster.state.tables().notifications().iter();
    let sent: Vec<(&str, &str)> = notifications
        .map(|(_, notification)| (&*notification.channel, notification.event.as_str()))
        .collect();
    assert_eq!(
        sent,
        [("people", "succeeded"), ("ops", "failed"), ("people", "recovered"), ("ops", "recovered")]
    );
}

#[test]
fn notifies_first_failure_and_recovery_with_failure_count() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let spec = notifying(Some("ops"));
    assert_eq!(cluster.run_to(spec.clone(), node, EndReason::Succeeded), 0);

    for reason in [EndReason::FailedExit(1), EndReason::OomKilled, EndReason::FailedExit(1)] {
        assert_eq!(cluster.run_to(spec.clone(), node, reason), 1);
    }

    let run = cluster.run(spec.clone());
    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    assert_eq!(
        cluster.sent(),
        [(NotificationTrigger::Failed, 1)],
        "a cancelled run is neither a failure nor a success"
    );

    cluster.run_to(spec.clone(), node, EndReason::Succeeded);
    cluster.run_to(spec.clone(), node, EndReason::Succeeded);
    assert_eq!(cluster.sent(), [(NotificationTrigger::Failed, 1), (NotificationTrigger::Recovered, 3)]);

    assert_eq!(cluster.run_to(spec, node, EndReason::FailedExit(1)), 3, "a new failure streak is reported");

    let first = cluster.state.tables().notifications().get(&NotificationHandle(0)).unwrap();
    assert_eq!((&*first.tenant, &*first.job), ("default", "j"));
    assert!(
        matches!(first.event, NotificationEvent::Failed { reason: EndReason::FailedExit(1), .. }),
        "{first:?}"
    );
}

#[test]
fn channels_default_to_tenant_and_empty_list_disables() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let notify =
        vec![Notify { channel: "acme".into(), on: vec![NotificationTrigger::Failed], to: Vec::new() }];
    let tenant = TenantSpec { name: "default".into(), weight: 1, limit: [].into(), notify };
    cluster.execute(Command::apply_tenant(tenant));

    let named = |name: &str, spec: JobSpec| JobSpec { name: name.into(), ..spec };
    let silent = JobSpec { notify: Some(Vec::new()), ..notifying(None) };

    assert_eq!(cluster.run_to(named("silent", silent), node, EndReason::OomKilled), 0);
    assert_eq!(cluster.run_to(named("own", notifying(Some("own"))), node, EndReason::OomKilled), 1);
    assert_eq!(cluster.run_to(named("left", notifying(None)), node, EndReason::OomKilled), 2);
    assert_eq!(
        cluster.run_to(named("left", notifying(None)), node, EndReason::Succeeded),
        2,
        "the channel is not subscribed to recoveries"
    );

    let channels: Vec<&str> = cluster
        .state
        .tables()
        .notifications()
        .iter()
        .map(|(_, notification)| notification.channel.as_str())
        .collect();
    assert_eq!(channels, ["own", "acme"]);
}

#[test]
fn delivery_backs_off_and_is_abandoned_after_one_day() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.run_to(notifying(Some("ops")), node, EndReason::OomKilled);
    let notification = NotificationHandle(0);
    let created = cluster.now;
    assert_eq!(cluster.state.index().notifications_due(cluster.now).collect::<Vec<_>>(), [notification]);

    let mut waits = Vec::new();
    let abandoned = loop {
        match cluster.record_delivery(notification, failed()) {
            NotificationState::Waiting { at } => {
                waits.push(at.since(cluster.now));
                assert_eq!(cluster.state.index().notifications_due(at - Millis(1)).count(), 0);
                cluster.now = at;
                assert_eq!(cluster.state.index().notifications_due(at).count(), 1);
            }
            NotificationState::Abandoned { at } => break at,
            NotificationState::Delivered { .. } => panic!("it was not delivered"),
        }
    };

    assert_eq!(waits[..4], [5, 10, 20, 40].map(Millis::from_secs));
    assert_eq!(waits.iter().max(), Some(&HOUR));
    assert!((Millis(24 * HOUR.0)..Millis(25 * HOUR.0)).contains(&abandoned.since(created)));

    // A late delivery result does not revive an abandoned notification.
    assert_eq!(
        cluster.record_delivery(notification, DeliveryResult::Delivered),
        NotificationState::Abandoned { at: abandoned }
    );
}

#[test]
fn partial_delivery_keeps_its_error_and_is_not_retried() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.run_to(notifying(Some("ops")), node, EndReason::OomKilled);

    let notification = NotificationHandle(0);
    let state =
        cluster.record_delivery(notification, DeliveryResult::PartlyDelivered { error: "550".into() });
    assert_eq!(state, NotificationState::Delivered { at: cluster.now });
    assert_eq!(cluster.state.tables().notifications().get(&notification).unwrap().error, "550");
}

/// The clock stands at 1,000 s, so a wait of 90 s ends at 1,090 s, and the cap of 3,600 s at 4,600 s.
#[test]
fn retry_after_is_capped_at_one_hour() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.run_to(notifying(Some("ops")), node, EndReason::OomKilled);
    let mut next = |wait| {
        let result = DeliveryResult::Failed { error: "429".into(), wait };
        cluster.record_delivery(NotificationHandle(0), result)
    };
    assert_eq!(next(Millis::from_secs(90)), NotificationState::Waiting { at: Timestamp(1_090_000) });
    assert_eq!(next(Millis::from_secs(1 << 40)), NotificationState::Waiting { at: Timestamp(4_600_000) });
}

#[test]
fn full_outbox_evicts_delivered_first_and_never_blocks_runs() {
    let mut cluster = Cluster::new();
    cluster.state.limits.notifications = 2;
    let node = cluster.node("n1");

    let fail = |cluster: &mut Cluster, name: &str| {
        let spec = JobSpec { name: name.into(), ..notifying(Some("ops")) };
        cluster.run_to(spec, node, EndReason::OomKilled);
        cluster
            .state
            .tables()
            .notifications()
            .iter()
            .map(|(_, notification)| notification.job.clone())
            .collect::<Vec<_>>()
    };

    assert_eq!(fail(&mut cluster, "a"), ["a"]);
    assert_eq!(fail(&mut cluster, "b"), ["a", "b"]);

    cluster.record_delivery(NotificationHandle(1), DeliveryResult::Delivered);
    assert_eq!(fail(&mut cluster, "c"), ["a", "c"]);

    cluster.record_delivery(NotificationHandle(0), failed());
    assert_eq!(fail(&mut cluster, "d"), ["c", "d"], "the notification with the longest backoff is evicted");
}

#[test]
fn manual_retry_resends_only_undelivered_notifications() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.run_to(notifying(Some("ops")), node, EndReason::OomKilled);

    // A notification is abandoned once it is a day old and has failed ten times.
    cluster.sleep(Millis(24 * HOUR.0));
    let abandoned = (0..10).map(|_| cluster.record_delivery(NotificationHandle(0), failed())).last();
    assert_eq!(abandoned, Some(NotificationState::Abandoned { at: cluster.now }));
    let unknown = NotificationHandle(9);
    cluster.execute(Command::RetryNotifications(vec![unknown, NotificationHandle(0)]));
    assert_eq!(cluster.state.index().notifications_due(cluster.now).count(), 1);
    let next = NotificationState::Waiting { at: cluster.now + Millis::from_secs(5) };
    assert_eq!(cluster.record_delivery(NotificationHandle(0), failed()), next, "the backoff is reset");

    cluster.execute(Command::RetryNotifications(vec![NotificationHandle(0)]));
    assert_eq!(
        cluster.state.index().notifications_due(cluster.now).count(),
        1,
        "the pending backoff is skipped"
    );
    cluster.record_delivery(NotificationHandle(0), DeliveryResult::Delivered);
    cluster.execute(Command::RetryNotifications(vec![NotificationHandle(0)]));
    assert_eq!(cluster.state.index().notifications_due(cluster.now).count(), 0);
}

#[test]
fn test_notification_is_not_retried() {
    let mut cluster = Cluster::new();
    let test = Command::TestChannel { channel: "ops".into(), tenant: "default".into() };
    let Reply::Enqueued { notification } = cluster.execute(test) else { panic!() };
    assert_eq!(cluster.state.index().notifications_due(cluster.now).collect::<Vec<_>>(), [notification]);
    assert_eq!(
        cluster.record_delivery(notification, failed()),
        NotificationState::Abandoned { at: cluster.now }
    );
}

#[test]
fn retrying_old_run_does_not_count_as_recovery() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let spec = notifying(Some("ops"));

    let old = cluster.run(spec.clone());
    let attempt = cluster.place(cluster.task(old, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    cluster.sleep(HOUR);
    assert_eq!(cluster.run_to(spec.clone(), node, EndReason::FailedExit(1)), 1);

    // The older run succeeds on a retry, but the latest run has still failed.
    let run = cluster.state.run(old).id;
    cluster.execute(Command::RetryRun(RetryRun {
        run,
        from: vec![],
        current: false,
        downstream: false,
        repair: None,
    }));
    let attempt = cluster.place(cluster.task(old, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.sent(), [(NotificationTrigger::Failed, 1)]);

    cluster.run_to(spec, node, EndReason::Succeeded);
    assert_eq!(cluster.sent(), [(NotificationTrigger::Failed, 1), (NotificationTrigger::Recovered, 2)]);
}
