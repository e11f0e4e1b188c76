//! Tests of queued runs.

use berth_types::command::reply::Reply;
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::{JobHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{JobSpec, Overlap, Schedule};
use berth_types::model::{OutcomeKind, RunState, RunWait};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Millis;

use crate::testing::{Cluster, every, submit};

const MINUTE: Millis = Millis(60_000);

struct Line {
    cluster: Cluster,
    job: JobHandle,
    node: NodeHandle,
}

impl Line {
    /// A job that fires every minute, with its first run at work.
    fn new(change: impl FnOnce(&mut Schedule)) -> Line {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let mut schedule = every(MINUTE, Overlap::Skip).unwrap();
        change(&mut schedule);
        let spec = JobSpec { schedule: Some(schedule), ..a_job("s", vec![a_task("a", &[])]) };
        let Reply::Submitted { job, .. } = cluster.ask(submit(spec, None)) else { panic!() };
        cluster.fire_all();
        let mut line = Line { cluster, job, node };
        line.minutes(1);
        line
    }

    fn minutes(&mut self, count: u64) {
        for _ in 0..count {
            self.cluster.pass(MINUTE);
            self.cluster.advance_all();
            self.cluster.fire_all();
        }
    }

    /// The runs by age, each with a letter for its state.
    fn runs(&self) -> String {
        let letter = |run: RunHandle| match &self.cluster.state.run(run).state {
            RunState::Waiting(RunWait::Turn) => 'w',
            RunState::Waiting(RunWait::Until(_) | RunWait::Period { .. } | RunWait::Inputs) => 'u',
            RunState::Active => 'a',
            RunState::Cancelling { .. } => 'c',
            RunState::Ended { reason: EndReason::Succeeded, .. } => 's',
            RunState::Ended { .. } => 'f',
        };
        self.cluster.state.index().runs_of(self.job).map(letter).collect()
    }

    /// Lets the only task of a run succeed.
    fn finish(&mut self, place: usize) {
        let run = self.cluster.state.index().runs_of(self.job).nth(place).unwrap();
        let attempt = self.cluster.place(self.cluster.task(run, 0, 0), self.node).unwrap();
        self.cluster.end(attempt, EndReason::Succeeded);
    }

    fn skipped(&self) -> usize {
        let outcomes = self.cluster.state.tables().outcomes.iter();
        outcomes.filter(|(_, outcome)| outcome.kind == OutcomeKind::Skipped(SkipReason::Overlap)).count()
    }
}

#[test]
fn one_run_waits_for_the_active_one_and_later_instants_are_skipped() {
    let mut line = Line::new(|schedule| schedule.overlap = Overlap::BufferOne);
    line.minutes(3);
    assert_eq!((line.runs().as_str(), line.skipped()), ("aw", 2));
    line.finish(0);
    assert_eq!(line.runs(), "sa");
    line.finish(1);
    assert_eq!(line.runs(), "ss");
}

#[test]
fn all_runs_wait_and_begin_in_their_order() {
    let mut line = Line::new(|schedule| schedule.overlap = Overlap::BufferAll);
    line.minutes(3);
    assert_eq!(line.runs(), "awww");
    line.cluster.restore();
    line.finish(0);
    assert_eq!(line.runs(), "saww");
    line.minutes(100);
    assert_eq!((line.runs().matches('w').count(), line.skipped()), (100, 2));
}

#[test]
fn the_newest_run_takes_the_place_of_the_others() {
    let mut line = Line::new(|schedule| schedule.overlap = Overlap::CancelOther);
    let first = line.cluster.state.index().runs_of(line.job).next().unwrap();
    let attempt = line.cluster.place(line.cluster.task(first, 0, 0), line.node).unwrap();
    line.minutes(2);
    assert_eq!(line.runs(), "cfw");
    line.cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(line.runs(), "ffa");
}

#[test]
fn as_many_runs_are_active_as_the_schedule_allows() {
    let mut line = Line::new(|schedule| schedule.max_parallel = 3);
    line.minutes(4);
    assert_eq!((line.runs().as_str(), line.skipped()), ("aaa", 2));
}

#[test]
fn jitter_delays_the_beginning_of_a_run_and_not_its_instant() {
    let mut line = Line::new(|schedule| {
        schedule.jitter = Millis(50_000);
        schedule.overlap = Overlap::AllowAll;
    });
    line.cluster.pass(Millis(50_000));
    line.cluster.advance_all();
    line.minutes(20);
    assert!(line.runs().starts_with('a'), "{}", line.runs());
    let begins = |run: RunHandle| match line.cluster.state.run(run).state {
        RunState::Waiting(RunWait::Until(at)) => Some(at.since(line.cluster.state.run(run).nominal)),
        _ => None,
    };
    let last = line.cluster.state.index().runs_of(line.job).next_back().unwrap();
    assert!(begins(last).is_none_or(|delay| delay <= Millis(50_000)));
    let nominal = line.cluster.state.run(last).nominal;
    assert!(nominal.0.is_multiple_of(60_000));
}
