//! Tests of the compaction of finished arrays.
//!
//! After `DETAILS_RETENTION_MIN`, one small record replaces the task and attempt records of each task that
//! succeeded at once. Every job here is a single array, at position 0. `counts()` is (compact records, full
//! task records, attempts).

use berth_types::command::reply::Reply;
use berth_types::command::{Command, RetryRun};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::job_spec::{Count, Retry, TaskSpec};
use berth_types::model::StepState;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::runs::retention::DETAILS_RETENTION_MIN;
use crate::testing::Cluster;

impl Cluster {
    fn run_attempt(&mut self, run: RunHandle, index: u32, node: NodeHandle, reason: EndReason) {
        let attempt = self.place(self.task(run, 0, index), node).unwrap();
        self.end_with_output(attempt, reason.clone(), if reason.is_success() { "k=v\n" } else { "" });
    }

    fn retry_from(&mut self, run: RunHandle, from: &[&str]) {
        let from = from.iter().map(|name| (*name).to_owned()).collect();
        let run = self.state.run(run).id;
        let retry = RetryRun { run, from, current: false, downstream: false, repair: None };
        assert_eq!(self.execute(Command::RetryRun(retry)), Reply::Done);
    }

    /// Returns the number of compact task records, full task records and attempts.
    fn counts(&self) -> (usize, usize, usize) {
        let tables = self.state.tables();
        (tables.done_tasks().len(), tables.tasks().len(), tables.attempts().len())
    }
}

/// Runs an array of four tasks. The second succeeds on its second attempt, and the third fails.
fn finished_array(cluster: &mut Cluster, node: NodeHandle) -> RunHandle {
    let retry = Retry { max_attempts: 2, initial: Millis(1000), ..Retry::default() };
    let array = TaskSpec { count: Count::Fixed(4), retry, ..test_task("a", &[]) };
    let run = cluster.run(test_job("j", vec![array]));
    let failed = EndReason::FailedExit(1);
    let succeeded = EndReason::Succeeded;

    // `ends` is the number of the attempt that would succeed. Only two are allowed, so index 2 fails.
    for (index, ends) in [(0, 1), (1, 2), (2, 3), (3, 1)] {
        for end in 1..=ends.min(2) {
            cluster.run_attempt(
                run,
                index,
                node,
                if end == ends { succeeded.clone() } else { failed.clone() },
            );
            cluster.sleep(Millis(1000));
            cluster.advance_all();
        }
    }
    assert_eq!(cluster.result_of(run), Some(failed));
    run
}

#[test]
fn compacts_only_tasks_that_succeeded_on_first_attempt() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.state.limits.transitions = 3;
    let run = finished_array(&mut cluster, node);
    let before = cluster.state.finished_run_memory();
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();

    // Indexes 0 and 3 are compacted. Indexes 1 and 2 keep their records, with two attempts each.
    assert_eq!(cluster.counts(), (2, 2, 4));
    assert!(cluster.state.finished_run_memory() < before);
    let step = cluster.state.step(cluster.step(run, 0));
    let done = cluster.state.done_task(step, 0).unwrap();
    assert_eq!((done.node, cluster.state.done_task(step, 1)), (node, None));

    // All three successful tasks keep their outputs.
    assert_eq!(cluster.state.outputs_of(step).count(), 3);
    cluster.restore();
    cluster.sleep(cluster.state.retention().failed);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (0, 0, 0));
}

#[test]
fn retries_run_with_compacted_tasks() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = finished_array(&mut cluster, node);
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();

    // A plain retry repeats only the failed index 2, which adds a fifth attempt record.
    cluster.retry_from(run, &[]);
    assert_eq!(cluster.state.step(cluster.step(run, 0)).ready(), 1);
    assert!(cluster.place(cluster.task(run, 0, 0), node).is_none(), "the task has already finished");
    cluster.run_attempt(run, 2, node, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (2, 2, 5));

    // Rerunning the array adds 4 task records and 4 attempts. The indexes have had 1, 2, 3 and 1 attempts so
    // far.
    cluster.retry_from(run, &["a"]);
    for index in 0..4 {
        cluster.run_attempt(run, index, node, EndReason::Succeeded);
        let latest = cluster.state.task(cluster.task(run, 0, index)).latest;
        let number = cluster.state.attempt(latest).number;
        assert_eq!(number, [2, 3, 4, 2][index as usize], "attempt numbers must not be reused");
    }
    assert_eq!(cluster.state.step(cluster.step(run, 0)).state, StepState::Succeeded);
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (2, 6, 9), "rerun tasks keep their full records");
}

#[test]
fn retried_item_keeps_its_compacted_attempt() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![TaskSpec { count: Count::Fixed(2), ..test_task("a", &[]) }]));
    for index in 0..2 {
        cluster.run_attempt(run, index, node, EndReason::Succeeded);
    }
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (2, 0, 0));
    let first = cluster.state.done_task(cluster.state.step(cluster.step(run, 0)), 1).unwrap().attempt;

    cluster.retry_from(run, &["a[1]"]);
    cluster.run_attempt(run, 1, node, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
    let second = cluster.state.attempt(cluster.state.task(cluster.task(run, 0, 1)).latest);
    assert_eq!((second.number, second.previous.get()), (2, Some(first)));

    cluster.restore();
    cluster.sleep(cluster.state.retention().succeeded);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (0, 0, 0));
}
