//! Tests of queued runs.
//!
//! The overlap policy decides what happens when a scheduled time arrives while an earlier run is unfinished.
//! `runs()` shows each run as a letter: `a` active, `w` queued, `u` otherwise waiting, `c` being cancelled,
//! `s` succeeded, and `f` failed or cancelled. `finish(n)` lets run `n` succeed, counting from 0.

use berth_types::command::reply::Reply;
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{JobHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{JobSpec, Overlap, Schedule};
use berth_types::model::{OutcomeKind, RunState, RunWait};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Millis;

use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);

struct Fixture {
    cluster: Cluster,
    job: JobHandle,
    node: NodeHandle,
}

impl Fixture {
    /// Submits a job that fires every minute, and starts its first run.
    fn new(change: impl FnOnce(&mut Schedule)) -> Fixture {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let mut schedule = every(MINUTE, Overlap::Skip).unwrap();
        change(&mut schedule);
        let spec = JobSpec { schedule: Some(schedule), ..test_job("s", vec![test_task("a", &[])]) };
        let Reply::Submitted { job, .. } = cluster.execute(submit(spec, None)) else { panic!() };
        cluster.fire_all();
        let mut fixture = Fixture { cluster, job, node };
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

    /// Returns a string with one letter for the state of each run, oldest first.
    fn runs(&self) -> String {
        let letter = |run: RunHandle| match &self.cluster.state.run(run).state {
            RunState::Waiting(RunWait::Queued) => 'w',
            RunState::Waiting(_) => 'u',
            RunState::Active => 'a',
            RunState::Cancelling { .. } => 'c',
            RunState::Ended { reason: EndReason::Succeeded, .. } => 's',
            RunState::Ended { .. } => 'f',
        };
        self.cluster.state.index().runs_of(self.job).map(letter).collect()
    }

    /// Completes the run's only task successfully.
    fn finish(&mut self, index: usize) {
        let run = self.cluster.state.index().runs_of(self.job).nth(index).unwrap();
        let attempt = self.cluster.place(self.cluster.task(run, 0, 0), self.node).unwrap();
        self.cluster.end(attempt, EndReason::Succeeded);
    }

    fn skipped(&self) -> usize {
        let outcomes = self.cluster.state.tables().outcomes().iter();
        outcomes.filter(|(_, outcome)| outcome.kind == OutcomeKind::Skipped(SkipReason::Overlap)).count()
    }
}

#[test]
fn buffer_one_queues_one_run_and_skips_the_rest() {
    let mut fixture = Fixture::new(|schedule| schedule.overlap = Overlap::BufferOne);
    fixture.minutes(3);
    assert_eq!((fixture.runs().as_str(), fixture.skipped()), ("aw", 2));
    fixture.finish(0);
    assert_eq!(fixture.runs(), "sa");
    fixture.finish(1);
    assert_eq!(fixture.runs(), "ss");
}

#[test]
fn buffer_all_starts_runs_in_order() {
    let mut fixture = Fixture::new(|schedule| schedule.overlap = Overlap::BufferAll);
    fixture.minutes(3);
    assert_eq!(fixture.runs(), "awww");
    fixture.cluster.restore();
    fixture.finish(0);
    assert_eq!(fixture.runs(), "saww");

    // Another 100 runs join the 2 that are queued.
    fixture.minutes(100);
    assert_eq!((fixture.runs().matches('w').count(), fixture.skipped()), (102, 0));
}

#[test]
fn cancel_other_replaces_earlier_runs() {
    let mut fixture = Fixture::new(|schedule| schedule.overlap = Overlap::CancelOther);
    let first = fixture.cluster.state.index().runs_of(fixture.job).next().unwrap();
    let attempt = fixture.cluster.place(fixture.cluster.task(first, 0, 0), fixture.node).unwrap();

    // The first run is still stopping when the third arrives and cancels the queued second.
    fixture.minutes(2);
    assert_eq!(fixture.runs(), "cfw");
    fixture.cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(fixture.runs(), "ffa");
}

#[test]
fn jitter_delays_start_but_not_logical_date() {
    let mut fixture = Fixture::new(|schedule| {
        schedule.jitter = Millis(50_000);
        schedule.overlap = Overlap::AllowAll;
    });

    fixture.cluster.sleep(Millis(50_000));
    fixture.cluster.advance_all();
    fixture.minutes(20);
    assert!(fixture.runs().starts_with('a'), "{}", fixture.runs());

    let delay_of = |run: RunHandle| match fixture.cluster.state.run(run).state {
        RunState::Waiting(RunWait::Until(at)) => Some(at.since(fixture.cluster.state.run(run).logical_date)),
        _ => None,
    };
    let last = fixture.cluster.state.index().runs_of(fixture.job).next_back().unwrap();
    assert!(delay_of(last).is_none_or(|delay| delay <= Millis(50_000)));
    let logical_date = fixture.cluster.state.run(last).logical_date;
    assert!(logical_date.0.is_multiple_of(60_000));
}
