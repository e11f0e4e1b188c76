use berth_types::command::reply::Reply;
use berth_types::command::{Command, RetryRun};
use berth_types::fixtures::{a_job, a_task};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::job_spec::{Count, Retry, TaskSpec};
use berth_types::model::StepState;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::state::DETAILS_KEPT_ALWAYS;
use crate::testing::Cluster;

impl Cluster {
    fn try_task(&mut self, run: RunHandle, index: u32, node: NodeHandle, reason: EndReason) {
        let attempt = self.place(self.task(run, 0, index), node).unwrap();
        self.end_with_output(attempt, reason.clone(), if reason.is_success() { "k=v\n" } else { "" });
    }

    fn retry_from(&mut self, run: RunHandle, from: &[&str]) {
        let from = from.iter().map(|name| (*name).to_owned()).collect();
        let run = self.state.run(run).id;
        let retry = RetryRun { run, from, current: false, downstream: false, repair: None };
        assert_eq!(self.ask(Command::RetryRun(retry)), Reply::Done);
    }

    /// The numbers of tasks with small and with complete records, and of attempts.
    fn counts(&self) -> (usize, usize, usize) {
        let tables = self.state.tables();
        (tables.done_tasks.len(), tables.tasks.len(), tables.attempts.len())
    }
}

/// Runs an array of four tasks. The second succeeds at its second try, and the third fails.
fn an_array_that_is_over(cluster: &mut Cluster, node: NodeHandle) -> RunHandle {
    let retry = Retry { max_attempts: 2, initial: Millis(1000), ..Retry::default() };
    let array = TaskSpec { count: Count::Fixed(4), retry, ..a_task("a", &[]) };
    let run = cluster.run(a_job("j", vec![array]));
    let (failed, succeeded) = (EndReason::FailedExit(1), EndReason::Succeeded);
    for (index, ends) in [(0, 1), (1, 2), (2, 3), (3, 1)] {
        for end in 1..=ends.min(2) {
            cluster.try_task(run, index, node, if end == ends { succeeded.clone() } else { failed.clone() });
            cluster.pass(Millis(1000));
            cluster.advance_all();
        }
    }
    assert_eq!(cluster.end_of(run), Some(failed));
    run
}

#[test]
fn tasks_that_succeeded_at_once_get_small_records_and_the_others_keep_theirs() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.state.ceilings.transitions = 3;
    let run = an_array_that_is_over(&mut cluster, node);
    let before = cluster.state.index().history.total();
    cluster.pass(DETAILS_KEPT_ALWAYS);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (2, 2, 4));
    assert!(cluster.state.index().history.total().bytes < before.bytes);
    let step = cluster.state.step(cluster.step(run, 0));
    let done = cluster.state.done_task(step, 0).unwrap();
    assert_eq!((done.node, cluster.state.done_task(step, 1)), (node, None));
    assert_eq!(cluster.state.outputs_of(step).count(), 3);
    cluster.restore();
    cluster.pass(cluster.state.keep().failed);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (0, 0, 0));
}

#[test]
fn a_run_with_small_records_can_be_retried() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = an_array_that_is_over(&mut cluster, node);
    cluster.pass(DETAILS_KEPT_ALWAYS);
    cluster.advance_all();

    cluster.retry_from(run, &[]);
    assert_eq!(cluster.state.step(cluster.step(run, 0)).ready(), 1);
    assert!(cluster.place(cluster.task(run, 0, 0), node).is_none(), "it is over");
    cluster.try_task(run, 2, node, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
    cluster.pass(DETAILS_KEPT_ALWAYS);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (2, 2, 5));

    cluster.retry_from(run, &["a"]);
    for index in 0..4 {
        cluster.try_task(run, index, node, EndReason::Succeeded);
        let latest = cluster.state.task(cluster.task(run, 0, index)).latest;
        let number = cluster.state.attempt(latest).number;
        assert_eq!(number, [2, 3, 4, 2][index as usize], "nodes know attempts by their numbers");
    }
    assert_eq!(cluster.state.step(cluster.step(run, 0)).state, StepState::Succeeded);
    cluster.pass(DETAILS_KEPT_ALWAYS);
    cluster.advance_all();
    assert_eq!(cluster.counts(), (2, 6, 9), "what was repeated keeps its records");
}
