//! Tests for deadline notifications.
//!
//! A deadline counts from the scheduled time. When it passes, an unfinished run is reported as `Late`, or as
//! `NeverStarted` if no task was placed. The clock starts at 1,000 s and the first full minute is at 1,020 s,
//! so a new fixture stands 40 s after `FIRST`. One more minute thus passes a deadline of 90 s.

use berth_types::command::reply::Reply;
use berth_types::command::{BackfillRequest, Command, Submit};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::{Deadline, JobSpec, NotificationTrigger, Notify, Overlap};
use berth_types::model::{NotificationEvent, Timer};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);
/// The job's first scheduled time.
const FIRST: Timestamp = Timestamp(1_020_000);

struct Fixture {
    cluster: Cluster,
    node: NodeHandle,
    job: JobHandle,
}

impl Fixture {
    /// Submits a job that fires every minute, and creates its first run.
    fn new(overlap: Overlap, deadline: Deadline) -> Fixture {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let spec = JobSpec {
            schedule: every(MINUTE, overlap),
            deadline: Some(deadline),
            notify: Some(vec![Notify::always("ops")]),
            ..test_job("s", vec![test_task("a", &[])])
        };
        let Reply::Submitted { job, .. } = cluster.execute(submit(spec, None)) else { panic!() };
        cluster.fire_all();
        let mut fixture = Fixture { cluster, node, job };
        fixture.minutes(1);
        fixture
    }

    fn minutes(&mut self, count: u64) {
        for _ in 0..count {
            self.cluster.sleep(MINUTE);
            self.cluster.advance_all();
            self.cluster.fire_all();
        }
    }

    fn run(&self, index: usize) -> RunHandle {
        self.cluster.state.index().runs_of(self.job).nth(index).unwrap()
    }

    /// Places the run's only task on the node.
    fn begin(&mut self, index: usize) -> AttemptHandle {
        self.cluster.place(self.cluster.task(self.run(index), 0, 0), self.node).unwrap()
    }

    /// Returns each notification's trigger and logical date, in minutes since `FIRST`.
    fn sent(&self) -> Vec<(NotificationTrigger, u64)> {
        let about = |event: &NotificationEvent| match event {
            NotificationEvent::Late { logical_date, .. }
            | NotificationEvent::NeverStarted { logical_date, .. } => {
                (event.trigger().unwrap(), logical_date.since(FIRST).0 / MINUTE.0)
            }
            NotificationEvent::Resolved { .. } => (NotificationTrigger::Resolved, 0),
            NotificationEvent::Failed { .. }
            | NotificationEvent::ApprovalRequested { .. }
            | NotificationEvent::CrashLoop { .. }
            | NotificationEvent::CrashLoopEnded
            | NotificationEvent::Stalled { .. }
            | NotificationEvent::StallEnded { .. }
            | NotificationEvent::UpdateFailed { .. }
            | NotificationEvent::Recovered { .. }
            | NotificationEvent::Succeeded { .. }
            | NotificationEvent::Data(_)
            | NotificationEvent::Message { .. }
            | NotificationEvent::Test { .. } => {
                panic!("{event:?}")
            }
        };
        self.cluster
            .state
            .tables()
            .notifications()
            .iter()
            .map(|(_, notification)| about(&notification.event))
            .collect()
    }

    fn timers(&self) -> usize {
        let timers = self.cluster.state.tables().timers().iter();
        timers.filter(|((_, timer), ())| matches!(timer, Timer::Deadline(_) | Timer::Missing { .. })).count()
    }
}

fn after(seconds: u64) -> Deadline {
    Deadline { after: Millis::from_secs(seconds), cancel: false }
}

#[test]
fn notifies_late_run_once_and_disarms_timer_on_finish() {
    let mut fixture = Fixture::new(Overlap::AllowAll, after(90));
    let attempt = fixture.begin(0);
    fixture.minutes(1);
    assert_eq!(fixture.sent(), [(NotificationTrigger::Late, 0)]);
    fixture.cluster.end(attempt, EndReason::Succeeded);
    let attempt = fixture.begin(1);
    fixture.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(fixture.sent(), [(NotificationTrigger::Late, 0), (NotificationTrigger::Resolved, 0)]);
    assert_eq!(fixture.timers(), 0);
}

#[test]
fn unplaced_and_queued_runs_report_never_started() {
    let mut fixture = Fixture::new(Overlap::BufferOne, after(90));
    fixture.minutes(1);
    assert_eq!(fixture.sent(), [(NotificationTrigger::NeverStarted, 0)]);
    fixture.begin(0);
    fixture.minutes(1);
    assert_eq!(fixture.sent()[1..], [(NotificationTrigger::NeverStarted, 1)]);
}

#[test]
fn notifies_first_skip_unless_later_run_succeeds() {
    // The first run hangs, so five scheduled times are skipped. Only the first of them is reported.
    let mut fixture = Fixture::new(Overlap::Skip, after(150));
    let attempt = fixture.begin(0);
    fixture.minutes(5);
    assert_eq!(fixture.sent(), [(NotificationTrigger::Late, 0), (NotificationTrigger::NeverStarted, 1)]);
    let NotificationEvent::NeverStarted { run: None, due, skipped, .. } =
        fixture.cluster.state.tables().notifications().iter().next_back().unwrap().1.event
    else {
        panic!()
    };
    assert_eq!((due, skipped), (FIRST + MINUTE + Millis(150_000), Some(SkipReason::Overlap)));
    fixture.cluster.end(attempt, EndReason::Succeeded);

    // A skipped time is not reported if a later run succeeds before its deadline.
    let mut fixture = Fixture::new(Overlap::Skip, after(150));
    let attempt = fixture.begin(0);
    fixture.minutes(1);
    fixture.cluster.end(attempt, EndReason::Succeeded);

    fixture.minutes(1);
    let attempt = fixture.begin(1);
    fixture.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(fixture.timers(), 1, "the second scheduled time was skipped");

    fixture.cluster.sleep(MINUTE);
    fixture.cluster.advance_all();
    assert_eq!((fixture.sent().len(), fixture.timers()), (0, 0));
}

#[test]
fn deadline_can_cancel_run() {
    let mut fixture = Fixture::new(Overlap::Skip, Deadline { cancel: true, ..after(90) });
    fixture.minutes(1);
    assert_eq!(fixture.sent(), [(NotificationTrigger::NeverStarted, 0)]);
    assert_eq!(fixture.cluster.result_of(fixture.run(0)).unwrap().to_string(), "cancelled(by its deadline)");
}

#[test]
fn manual_run_deadline_counts_from_creation_and_backfill_has_none() {
    let mut fixture = Fixture::new(Overlap::AllowAll, after(90));
    let attempt = fixture.begin(0);
    fixture.cluster.end(attempt, EndReason::Succeeded);

    let backfill = BackfillRequest {
        tenant: "default".into(),
        job: "s".into(),
        logical_dates: vec![Timestamp(60_000)],
        max_parallel: 1,
        no_downstream: false,
        rerun: false,
        params: [].into(),
    };
    fixture.cluster.execute(Command::Backfill(backfill));
    assert_eq!(fixture.timers(), 0);

    fixture.cluster.execute(Command::Submit(Submit {
        tenant: "default".into(),
        job: "s".into(),
        start: Some(RequestId(7)),
        as_of: Some(Timestamp(120_000)),
        ..Submit::default()
    }));
    fixture.cluster.advance_all();
    assert_eq!((fixture.sent().len(), fixture.timers()), (0, 1));

    fixture.cluster.sleep(Millis(90_000));
    fixture.cluster.advance_all();
    assert_eq!(fixture.sent().len(), 1);
}
