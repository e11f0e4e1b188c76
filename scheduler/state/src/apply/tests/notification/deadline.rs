//! Who is told at a deadline.

use berth_types::command::reply::Reply;
use berth_types::command::{BackfillRequest, Command, Submit};
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::{Deadline, JobSpec, Notify, Occasion, Overlap};
use berth_types::model::{News, Timer};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);
/// The first instant of the job.
const FIRST: Timestamp = Timestamp(1_020_000);

struct Watched {
    cluster: Cluster,
    node: NodeHandle,
    job: JobHandle,
}

impl Watched {
    /// A job that fires every minute, with its first run made.
    fn new(overlap: Overlap, deadline: Deadline) -> Watched {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let spec = JobSpec {
            schedule: every(MINUTE, overlap),
            deadline: Some(deadline),
            notify: Some(vec![Notify::always("ops")]),
            ..a_job("s", vec![a_task("a", &[])])
        };
        let Reply::Submitted { job, .. } = cluster.ask(submit(spec, None)) else { panic!() };
        cluster.fire_all();
        let mut watched = Watched { cluster, node, job };
        watched.minutes(1);
        watched
    }

    fn minutes(&mut self, count: u64) {
        for _ in 0..count {
            self.cluster.pass(MINUTE);
            self.cluster.advance_all();
            self.cluster.fire_all();
        }
    }

    fn run(&self, place: usize) -> RunHandle {
        self.cluster.state.index().runs_of(self.job).nth(place).unwrap()
    }

    /// Gives the only task of a run to the node.
    fn begin(&mut self, place: usize) -> AttemptHandle {
        self.cluster.place(self.cluster.task(self.run(place), 0, 0), self.node).unwrap()
    }

    /// What people were told, with the minutes from the first instant to the one that it is about.
    fn told(&self) -> Vec<(Occasion, u64)> {
        let about = |news: &News| match news {
            News::Late { nominal, .. } | News::NeverStarted { nominal, .. } => {
                (news.occasion().unwrap(), nominal.since(FIRST).0 / MINUTE.0)
            }
            News::Failed { .. }
            | News::Recovered { .. }
            | News::Succeeded { .. }
            | News::Data(_)
            | News::Test { .. } => {
                panic!("{news:?}")
            }
        };
        self.cluster.state.tables().notices.iter().map(|(_, notice)| about(&notice.news)).collect()
    }

    fn timers(&self) -> usize {
        let timers = self.cluster.state.tables().timers.iter();
        timers.filter(|((_, timer), ())| matches!(timer, Timer::Deadline(_) | Timer::Missing { .. })).count()
    }
}

fn after(seconds: u64) -> Deadline {
    Deadline { after: Millis::from_secs(seconds), cancel: false }
}

#[test]
fn a_run_that_is_not_over_in_time_is_told_once_and_one_that_is_over_leaves_no_timer() {
    let mut watched = Watched::new(Overlap::AllowAll, after(90));
    let attempt = watched.begin(0);
    watched.minutes(1);
    assert_eq!(watched.told(), [(Occasion::Late, 0)]);
    watched.cluster.end(attempt, EndReason::Succeeded);
    let attempt = watched.begin(1);
    watched.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!((watched.told().len(), watched.timers()), (1, 0));
}

#[test]
fn a_run_without_a_node_and_one_that_waits_for_an_earlier_one_have_never_started() {
    let mut watched = Watched::new(Overlap::BufferOne, after(90));
    watched.minutes(1);
    assert_eq!(watched.told(), [(Occasion::NeverStarted, 0)]);
    watched.begin(0);
    watched.minutes(1);
    assert_eq!(watched.told()[1..], [(Occasion::NeverStarted, 1)]);
}

#[test]
fn the_first_of_several_skipped_instants_is_told_unless_a_later_run_succeeds_in_time() {
    let mut watched = Watched::new(Overlap::Skip, after(150));
    let attempt = watched.begin(0);
    watched.minutes(5);
    assert_eq!(watched.told(), [(Occasion::Late, 0), (Occasion::NeverStarted, 1)]);
    let News::NeverStarted { run: None, due, skipped, .. } =
        watched.cluster.state.tables().notices.iter().next_back().unwrap().1.news
    else {
        panic!()
    };
    assert_eq!((due, skipped), (FIRST + MINUTE + Millis(150_000), Some(SkipReason::Overlap)));
    watched.cluster.end(attempt, EndReason::Succeeded);

    let mut watched = Watched::new(Overlap::Skip, after(150));
    let attempt = watched.begin(0);
    watched.minutes(1);
    watched.cluster.end(attempt, EndReason::Succeeded);
    watched.minutes(1);
    let attempt = watched.begin(1);
    watched.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(watched.timers(), 1, "the second instant was skipped");
    watched.cluster.pass(MINUTE);
    watched.cluster.advance_all();
    assert_eq!((watched.told().len(), watched.timers()), (0, 0));
}

#[test]
fn a_deadline_can_cancel_the_run() {
    let mut watched = Watched::new(Overlap::Skip, Deadline { cancel: true, ..after(90) });
    watched.minutes(1);
    assert_eq!(watched.told(), [(Occasion::NeverStarted, 0)]);
    assert_eq!(watched.cluster.end_of(watched.run(0)).unwrap().to_string(), "cancelled(by its deadline)");
}

#[test]
fn a_run_by_hand_has_its_time_from_when_it_is_asked_for_and_a_backfill_has_all_time() {
    let mut watched = Watched::new(Overlap::AllowAll, after(90));
    let attempt = watched.begin(0);
    watched.cluster.end(attempt, EndReason::Succeeded);
    let backfill = BackfillRequest {
        tenant: "default".into(),
        job: "s".into(),
        instants: vec![Timestamp(60_000)],
        max_parallel: 1,
        alone: false,
    };
    watched.cluster.ask(Command::Backfill(backfill));
    assert_eq!(watched.timers(), 0);
    watched.cluster.ask(Command::Submit(Submit {
        tenant: "default".into(),
        job: "s".into(),
        start: Some(RequestId(7)),
        as_of: Some(Timestamp(120_000)),
        ..Submit::default()
    }));
    watched.cluster.advance_all();
    assert_eq!((watched.told().len(), watched.timers()), (0, 1));
    watched.cluster.pass(Millis(90_000));
    watched.cluster.advance_all();
    assert_eq!(watched.told().len(), 1);
}
