//! Tests of notifications and the outbox.

mod deadline;

use berth_types::command::reply::Reply;
use berth_types::command::{Command, Delivery, DeliveryResult, RetryRun, TenantSpec};
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::{NodeHandle, NoticeHandle};
use berth_types::job_spec::{JobSpec, Notify, Occasion};
use berth_types::model::{News, NoticeState};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::testing::Cluster;

const HOUR: Millis = Millis::from_secs(3600);

/// A job that tells this channel, or leaves it to its tenant.
fn telling(channel: Option<&str>) -> JobSpec {
    let notify = channel.map(|channel| vec![Notify::always(channel)]);
    JobSpec { notify, ..a_job("j", vec![a_task("a", &[])]) }
}

impl Cluster {
    /// Runs a job to this end. Returns how many notices there are.
    fn run_to(&mut self, spec: JobSpec, node: NodeHandle, reason: EndReason) -> usize {
        let run = self.run(spec);
        let attempt = self.place(self.task(run, 0, 0), node).unwrap();
        self.end(attempt, reason);
        self.state.tables().notices.len()
    }

    fn told(&self) -> Vec<(Occasion, u32)> {
        let notices = self.state.tables().notices.iter();
        let told = |news: &News| match news {
            News::Failed { failing, .. } => (Occasion::Failed, failing.runs),
            News::Recovered { failing, .. } => (Occasion::Recovered, failing.runs),
            News::Succeeded { .. } => (Occasion::Succeeded, 0),
            News::Late { .. } | News::NeverStarted { .. } | News::Data(_) | News::Test { .. } => {
                panic!("{news:?}")
            }
        };
        notices.map(|(_, notice)| told(&notice.news)).collect()
    }

    fn note(&mut self, notice: NoticeHandle, result: DeliveryResult) -> NoticeState {
        self.ask(Command::NoteDeliveries(vec![Delivery { notice, result }]));
        self.state.tables().notices.get(&notice).unwrap().state
    }
}

fn failed() -> DeliveryResult {
    DeliveryResult::Failed { why: "500".into(), wait: Millis(0) }
}

#[test]
fn every_success_is_told_to_those_who_ask_for_it_and_only_to_them() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let report = Notify { channel: "people".into(), on: vec![Occasion::Succeeded] };
    let spec = JobSpec { notify: Some(vec![report, Notify::always("ops")]), ..telling(None) };
    for reason in [EndReason::Succeeded, EndReason::FailedExit(1), EndReason::Succeeded] {
        cluster.run_to(spec.clone(), node, reason);
    }
    let notices = cluster.state.tables().notices.iter();
    let told: Vec<(&str, &str)> = notices.map(|(_, notice)| (&*notice.channel, notice.news.word())).collect();
    assert_eq!(
        told,
        [("people", "succeeded"), ("ops", "failed"), ("people", "recovered"), ("ops", "recovered")]
    );
}

#[test]
fn the_first_failure_and_the_first_success_after_it_are_news_and_what_is_between_is_counted() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let spec = telling(Some("ops"));
    assert_eq!(cluster.run_to(spec.clone(), node, EndReason::Succeeded), 0);
    for reason in [EndReason::FailedExit(1), EndReason::OomKilled, EndReason::FailedExit(1)] {
        assert_eq!(cluster.run_to(spec.clone(), node, reason), 1);
    }
    let run = cluster.run(spec.clone());
    cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
    assert_eq!(cluster.told(), [(Occasion::Failed, 1)], "a cancel is neither a failure nor a success");
    cluster.run_to(spec.clone(), node, EndReason::Succeeded);
    cluster.run_to(spec.clone(), node, EndReason::Succeeded);
    assert_eq!(cluster.told(), [(Occasion::Failed, 1), (Occasion::Recovered, 3)]);
    assert_eq!(cluster.run_to(spec, node, EndReason::FailedExit(1)), 3, "it is news again");
    let first = cluster.state.tables().notices.get(&NoticeHandle(0)).unwrap();
    assert_eq!((&*first.tenant, &*first.job), ("default", "j"));
    assert!(matches!(first.news, News::Failed { reason: EndReason::FailedExit(1), .. }), "{first:?}");
}

#[test]
fn a_job_that_names_no_channel_leaves_it_to_its_tenant_and_an_empty_list_tells_nobody() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let notify = vec![Notify { channel: "acme".into(), on: vec![Occasion::Failed] }];
    let tenant = TenantSpec { name: "default".into(), weight: 1, limit: [].into(), notify };
    cluster.ask(Command::ApplyTenant(tenant));
    let named = |name: &str, spec: JobSpec| JobSpec { name: name.into(), ..spec };
    let silent = JobSpec { notify: Some(Vec::new()), ..telling(None) };
    assert_eq!(cluster.run_to(named("silent", silent), node, EndReason::OomKilled), 0);
    assert_eq!(cluster.run_to(named("own", telling(Some("own"))), node, EndReason::OomKilled), 1);
    assert_eq!(cluster.run_to(named("left", telling(None)), node, EndReason::OomKilled), 2);
    assert_eq!(cluster.run_to(named("left", telling(None)), node, EndReason::Succeeded), 2, "not on this");
    let channels: Vec<&str> =
        cluster.state.tables().notices.iter().map(|(_, notice)| notice.channel.as_str()).collect();
    assert_eq!(channels, ["own", "acme"]);
}

#[test]
fn a_notice_is_tried_again_after_growing_waits_and_given_up_after_a_day() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.run_to(telling(Some("ops")), node, EndReason::OomKilled);
    let (notice, made) = (NoticeHandle(0), cluster.now);
    assert_eq!(cluster.state.index().notices_due(cluster.now).collect::<Vec<_>>(), [notice]);
    let mut waits = Vec::new();
    let given_up = loop {
        match cluster.note(notice, failed()) {
            NoticeState::Waiting { at } => {
                waits.push(at.since(cluster.now));
                assert_eq!(cluster.state.index().notices_due(at - Millis(1)).count(), 0);
                cluster.now = at;
                assert_eq!(cluster.state.index().notices_due(at).count(), 1);
            }
            NoticeState::GivenUp { at } => break at,
            NoticeState::Delivered { .. } => panic!("it was not delivered"),
        }
    };
    assert_eq!(waits[..4], [5, 10, 20, 40].map(Millis::from_secs));
    assert_eq!(waits.iter().max(), Some(&HOUR));
    assert!((Millis(24 * HOUR.0)..Millis(25 * HOUR.0)).contains(&given_up.since(made)));
    assert_eq!(cluster.note(notice, DeliveryResult::Delivered), NoticeState::GivenUp { at: given_up });
}

#[test]
fn a_receiver_that_asks_for_time_gets_an_hour_at_most() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.run_to(telling(Some("ops")), node, EndReason::OomKilled);
    let mut next = |wait| {
        let result = DeliveryResult::Failed { why: "429".into(), wait };
        cluster.note(NoticeHandle(0), result)
    };
    assert_eq!(next(Millis::from_secs(90)), NoticeState::Waiting { at: Timestamp(1_090_000) });
    assert_eq!(next(Millis::from_secs(1 << 40)), NoticeState::Waiting { at: Timestamp(4_600_000) });
}

#[test]
fn a_full_outbox_forgets_what_was_delivered_first_and_never_keeps_a_run_from_ending() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.notices = 2;
    let node = cluster.node("n1");
    let fail = |cluster: &mut Cluster, name: &str| {
        let spec = JobSpec { name: name.into(), ..telling(Some("ops")) };
        cluster.run_to(spec, node, EndReason::OomKilled);
        cluster.state.tables().notices.iter().map(|(_, notice)| notice.job.clone()).collect::<Vec<_>>()
    };
    assert_eq!(fail(&mut cluster, "a"), ["a"]);
    assert_eq!(fail(&mut cluster, "b"), ["a", "b"]);
    cluster.note(NoticeHandle(1), DeliveryResult::Delivered);
    assert_eq!(fail(&mut cluster, "c"), ["a", "c"]);
    cluster.note(NoticeHandle(0), failed());
    assert_eq!(fail(&mut cluster, "d"), ["c", "d"], "the one with the longest wait goes");
}

#[test]
fn a_notice_that_was_given_up_is_tried_again_when_a_person_asks_and_a_delivered_one_is_not() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.run_to(telling(Some("ops")), node, EndReason::OomKilled);
    cluster.pass(Millis(24 * HOUR.0));
    let given_up = (0..10).map(|_| cluster.note(NoticeHandle(0), failed())).last();
    assert_eq!(given_up, Some(NoticeState::GivenUp { at: cluster.now }));
    let unknown = NoticeHandle(9);
    cluster.ask(Command::RetryNotices(vec![unknown, NoticeHandle(0)]));
    assert_eq!(cluster.state.index().notices_due(cluster.now).count(), 1);
    let next = NoticeState::Waiting { at: cluster.now + Millis::from_secs(5) };
    assert_eq!(cluster.note(NoticeHandle(0), failed()), next, "it begins anew with short waits");

    cluster.ask(Command::RetryNotices(vec![NoticeHandle(0)]));
    assert_eq!(
        cluster.state.index().notices_due(cluster.now).count(),
        1,
        "it need not wait for its next try"
    );
    cluster.note(NoticeHandle(0), DeliveryResult::Delivered);
    cluster.ask(Command::RetryNotices(vec![NoticeHandle(0)]));
    assert_eq!(cluster.state.index().notices_due(cluster.now).count(), 0);
}

#[test]
fn a_test_of_a_channel_is_sent_once() {
    let mut cluster = Cluster::new();
    let test = Command::TestChannel { channel: "ops".into(), tenant: "acme".into() };
    let Reply::Posted { notice } = cluster.ask(test) else { panic!() };
    assert_eq!(cluster.state.index().notices_due(cluster.now).collect::<Vec<_>>(), [notice]);
    assert_eq!(cluster.note(notice, failed()), NoticeState::GivenUp { at: cluster.now });
}

#[test]
fn a_job_does_not_work_again_when_only_an_old_run_of_it_was_repaired() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let spec = telling(Some("ops"));
    let old = cluster.run(spec.clone());
    let attempt = cluster.place(cluster.task(old, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    cluster.pass(HOUR);
    assert_eq!(cluster.run_to(spec.clone(), node, EndReason::FailedExit(1)), 1);
    let run = cluster.state.run(old).id;
    cluster.ask(Command::RetryRun(RetryRun {
        run,
        from: vec![],
        current: false,
        downstream: false,
        repair: None,
    }));
    let attempt = cluster.place(cluster.task(old, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.told(), [(Occasion::Failed, 1)]);
    cluster.run_to(spec, node, EndReason::Succeeded);
    assert_eq!(cluster.told(), [(Occasion::Failed, 1), (Occasion::Recovered, 2)]);
}
