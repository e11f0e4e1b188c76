//! Tests of manual retries of a run.
//!
//! - `retry(run, from)` reruns the failed tasks, or the named tasks and everything after them.
//! - `run_task(run, position, index, node, reason)` runs a task, given by its position in the job and its
//!   array index. It outputs two values of `part`.
//! - `test_task("b", &[0])` is a task that needs one core and follows the task at position 0 of its job.
//! - A step is the record of one task of the spec, or of a whole array. It is `Open` once its tasks may
//!   start.
//! - `limits.transitions` is the work budget of one log entry. A low value spreads work over several entries.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, DrainRequest, RetryRun};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Count, JobSpec, Retry, TaskSpec};
use berth_types::model::{Retention, StepState, TaskState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::runs::assignment;
use crate::testing::{Cluster, submit};

impl Cluster {
    fn retry(&mut self, run: RunHandle, from: &[&str]) -> Reply {
        let from = from.iter().map(|name| (*name).to_owned()).collect();
        self.execute(Command::RetryRun(RetryRun {
            run: self.state.run(run).id,
            from,
            current: false,
            downstream: false,
            repair: None,
        }))
    }

    /// Places a task and ends its attempt. Returns the attempt.
    fn run_task(
        &mut self,
        run: RunHandle,
        position: u16,
        index: u32,
        node: NodeHandle,
        reason: EndReason,
    ) -> AttemptHandle {
        let attempt = self.place(self.task(run, position, index), node).unwrap();
        self.end_with_output(attempt, reason, "part=one\npart=two\n");
        attempt
    }

    fn launch(&self, attempt: AttemptHandle) -> berth_types::assignment::Launch {
        match assignment::resolve(&self.state, attempt, assignment::date_in_utc).unwrap().intent {
            berth_types::assignment::Intent::Start(launch) => *launch,
            berth_types::assignment::Intent::Stop { .. } => panic!("expected a start intent"),
        }
    }

    fn step_states(&self, run: RunHandle) -> Vec<StepState> {
        self.state.run(run).step_handles().map(|step| self.state.step(step).state).collect()
    }
}

const FAILED: EndReason = EndReason::FailedExit(1);
const DONE: EndReason = EndReason::Succeeded;

fn chain_job() -> JobSpec {
    test_job("chain", vec![test_task("a", &[]), test_task("b", &[0]), test_task("c", &[1])])
}

/// Makes a task use its run directory.
fn with_files(task: TaskSpec) -> TaskSpec {
    TaskSpec { env: vec![("DIR".into(), Template::parse("${run.dir}").unwrap())], ..task }
}

#[test]
fn retry_reruns_failed_tasks_and_keeps_outputs() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(chain_job());
    cluster.run_task(run, 0, 0, node, DONE);
    let first = cluster.run_task(run, 1, 0, node, FAILED);
    assert_eq!(cluster.result_of(run), Some(FAILED));
    cluster.sleep(Millis(5000));

    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    assert_eq!(cluster.step_states(run), [StepState::Succeeded, StepState::Open, StepState::Waiting]);

    let second = cluster.run_task(run, 1, 0, node, DONE);
    assert_eq!(cluster.state.attempt(second).number, 2);
    assert_eq!(cluster.state.attempt(second).previous.get(), Some(first));

    cluster.run_task(run, 2, 0, node, DONE);
    assert_eq!(cluster.result_of(run), Some(DONE));
    assert!(cluster.state.tables().outputs().get(&cluster.task(run, 0, 0)).is_some());

    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance_all();
    assert!(cluster.state.tables().runs().is_empty());
}

#[test]
fn retry_resets_attempt_limit() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 2, initial: Millis(500), ..Retry::default() };
    let run = cluster.run(test_job("r", vec![TaskSpec { retry, ..test_task("a", &[]) }]));

    // Attempts 1 and 2 use up the limit. The retry grants two more, and starts again from the initial
    // backoff.
    for number in [1, 2, 3, 4] {
        let attempt = cluster.run_task(run, 0, 0, node, FAILED);
        assert_eq!(cluster.state.attempt(attempt).number, number);
        match number {
            2 => assert_eq!(cluster.retry(run, &[]), Reply::Done),
            4 => assert_eq!(cluster.result_of(run), Some(FAILED)),
            _ => assert_eq!(
                cluster.state.task(cluster.task(run, 0, 0)).state,
                TaskState::Backoff { until: cluster.now + Millis(500) }
            ),
        }
        cluster.sleep(Millis(500));
        cluster.advance();
    }
}

#[test]
fn retry_of_cancelled_run_resumes_unstarted_tasks() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let array = TaskSpec { count: Count::Fixed(3), ..test_task("a", &[]) };
    let run = cluster.run(test_job("c", vec![array, test_task("b", &[0])]));
    cluster.run_task(run, 0, 0, node, DONE);
    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    assert_eq!(cluster.result_of(run), Some(EndReason::Cancelled("ann".into())));

    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    assert_eq!(cluster.place(cluster.task(run, 0, 0), node), None, "it has succeeded");
    cluster.run_task(run, 0, 1, node, DONE);
    cluster.run_task(run, 0, 2, node, DONE);
    cluster.run_task(run, 1, 0, node, DONE);
    assert_eq!(cluster.result_of(run), Some(DONE));
}

#[test]
fn retry_from_task_reruns_downstream_and_clears_outputs() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let each = TaskSpec { count: Count::LengthOf { task: 0, key: "part".into() }, ..test_task("each", &[0]) };
    let run = cluster.run(test_job("w", vec![test_task("split", &[]), each, test_task("other", &[])]));
    for (position, index) in [(0, 0), (1, 0), (1, 1), (2, 0)] {
        cluster.run_task(run, position, index, node, DONE);
    }
    assert_eq!(cluster.result_of(run), Some(DONE));
    assert!(matches!(cluster.retry(run, &[]), Reply::Rejected(Rejection::NothingFailed(_))));
    let before = cluster.state.run(run).output_bytes;

    assert_eq!(cluster.retry(run, &["split"]), Reply::Done);
    assert_eq!(cluster.step_states(run), [StepState::Open, StepState::Waiting, StepState::Succeeded]);

    // Four tasks wrote the same output, and only that of `other` remains.
    assert_eq!(cluster.state.tables().outputs().len(), 1);
    assert_eq!(cluster.state.run(run).output_bytes, before / 4);
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(cluster.state.attempt(attempt).number, 2);
    cluster.end_with_output(attempt, DONE, "part=1\npart=2\npart=3\n");
    assert_eq!(cluster.state.step(cluster.step(run, 1)).size, 3, "the array has the size of the new list");
    let numbers = [0, 1, 2].map(|index| {
        let attempt = cluster.run_task(run, 1, index, node, DONE);
        cluster.state.attempt(attempt).number
    });

    // Indexes 0 and 1 have run before, and index 2 is new.
    assert_eq!(numbers, [2, 2, 1]);
    assert_eq!(cluster.result_of(run), Some(DONE));
    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance_all();
    let tables = cluster.state.tables();
    assert_eq!((tables.tasks().len(), tables.attempts().len(), tables.outputs().len()), (0, 0, 0));
}

#[test]
fn large_array_retry_spans_entries_without_finishing_early() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let array = TaskSpec { count: Count::Fixed(40), ..test_task("a", &[]) };
    let run = cluster.run(test_job("big", vec![array, test_task("b", &[0])]));
    for index in 0..40 {
        cluster.run_task(run, 0, index, node, if index % 2 == 0 { FAILED } else { DONE });
    }
    cluster.state.limits.transitions = 4;
    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    // Make the tasks that were already requeued fail again, before the timer requeues the others.
    let next = |cluster: &Cluster| cluster.state.index().ready_tasks().iter().next();
    while let Some(task) = next(&cluster) {
        let attempt = cluster.place(task, node).unwrap();
        cluster.end(attempt, FAILED);
    }
    assert_eq!(cluster.result_of(run), None);
    let again = cluster.state.step(cluster.step(run, 0)).failed;
    assert!(again > 0);

    // Each of the 20 failed tasks is requeued once, so those that have failed again are not ready.
    cluster.advance_all();
    let ready: Vec<_> = cluster.state.index().ready_tasks().iter().collect();
    assert_eq!(ready.len(), 20 - again as usize);
    for task in ready {
        let attempt = cluster.place(task, node).unwrap();
        cluster.end(attempt, DONE);
    }
    assert_eq!(cluster.result_of(run), Some(FAILED));
}

#[test]
fn cancel_during_requeue_finishes_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("big", vec![TaskSpec { count: Count::Fixed(9), ..test_task("a", &[]) }]));
    for index in 0..9 {
        cluster.run_task(run, 0, index, node, FAILED);
    }
    cluster.state.limits.transitions = 3;
    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    assert!(cluster.state.step(cluster.step(run, 0)).to_retry() > 0);
    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    cluster.advance_all();
    assert_eq!(cluster.result_of(run), Some(EndReason::Cancelled("ann".into())));
}

#[test]
fn retry_rejects_active_or_compacted_run_and_is_idempotent() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(chain_job());
    let id = cluster.state.run(run).id;
    assert_eq!(cluster.retry(run, &[]), Reply::Rejected(Rejection::RunNotFinished(id)));

    cluster.run_task(run, 0, 0, node, FAILED);
    assert!(matches!(cluster.retry(run, &["x"]), Reply::Rejected(Rejection::Invalid(_))));

    let retry = Command::RetryRun(RetryRun {
        run: id,
        from: vec![],
        current: false,
        downstream: false,
        repair: None,
    });
    for _ in 0..2 {
        assert_eq!(cluster.apply(Some(RequestId(9)), retry.clone()).reply, Reply::Done);
    }

    cluster.run_task(run, 0, 0, node, FAILED);
    assert_eq!(cluster.apply(Some(RequestId(9)), retry.clone()).reply, Reply::Done);
    assert_eq!(cluster.result_of(run), Some(FAILED), "a duplicate request does not retry the run again");

    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance_all();
    assert_eq!(cluster.execute(retry), Reply::Rejected(Rejection::DetailsExpired(id)));
}

#[test]
fn retry_with_current_spec_requires_same_task_graph() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(chain_job());
    cluster.run_task(run, 0, 0, node, DONE);
    cluster.run_task(run, 1, 0, node, FAILED);
    let retry = Command::RetryRun(RetryRun {
        run: cluster.state.run(run).id,
        from: vec![],
        current: true,
        downstream: false,
        repair: None,
    });

    // Version 2 changes a dependency, and cannot be used.
    let mut spec = chain_job();
    spec.tasks[2].after = vec![0];
    cluster.execute(submit(spec, None));
    let Reply::Rejected(rejection) = cluster.execute(retry.clone()) else {
        panic!("the dependencies differ")
    };
    assert!(rejection.to_string().contains("version 2"), "{rejection}");
    assert!(rejection.to_string().contains("task `c` has different dependencies"), "{rejection}");

    // Version 3 changes only the resources and the size of the failed task.
    let mut spec = chain_job();
    spec.tasks[1].resources = [("cpu".to_owned(), 2000)].into();
    spec.tasks[1].count = Count::Fixed(2);
    cluster.execute(submit(spec, None));

    assert_eq!(cluster.execute(retry), Reply::Done);
    assert_eq!(cluster.state.run(run).version, 3);
    assert_eq!(cluster.step_states(run), [StepState::Succeeded, StepState::Open, StepState::Waiting]);
    assert_eq!(cluster.state.step(cluster.step(run, 1)).size, 2);

    let attempt = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    let class = cluster.state.class(cluster.state.attempt(attempt).class);
    assert!(class.resources.iter().any(|(_, amount)| amount == 2000));
}

#[test]
fn retry_after_losing_files_reruns_producers_in_new_directory() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let spec = test_job(
        "f",
        vec![test_task("a", &[]), with_files(test_task("b", &[0])), with_files(test_task("c", &[1]))],
    );
    let run = cluster.run(spec);
    cluster.run_task(run, 0, 0, node, DONE);
    cluster.run_task(run, 1, 0, node, DONE);
    cluster.run_task(run, 2, 0, node, FAILED);

    // Replace the node that has the run's directory.
    cluster.execute(Command::DrainNode {
        node: "n1".into(),
        drain: Some(DrainRequest { stop_after: None, force: false }),
    });
    assert_eq!(cluster.execute(Command::RemoveNode { node: "n1".into(), dead: false }), Reply::Done);
    let mut other = test_node("n2");
    other.journal = berth_types::id::JournalId(2);
    let Reply::Registered { node, .. } = cluster.execute(Command::RegisterNode(other)) else { panic!("n2") };

    // `c` needs the files of `b`, so the retry must start there. The new directory has the suffix `.1`.
    let Reply::Rejected(rejection) = cluster.retry(run, &[]) else { panic!("the files are gone") };
    let id = cluster.state.run(run).id;
    assert!(rejection.to_string().contains(&format!("berth run retry {id} --from b`")), "{rejection}");
    assert_eq!(cluster.retry(run, &["b"]), Reply::Done);
    let attempt = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    let launch = cluster.launch(attempt);
    assert!(!launch.needs_run_dir);
    assert!(launch.run_dir.unwrap().ends_with(&format!("{id}.1")));
    cluster.end(attempt, DONE);
    cluster.run_task(run, 2, 0, node, FAILED);

    // A further retry keeps that directory.
    assert_eq!(cluster.retry(run, &[]), Reply::Done);
    let attempt = cluster.place(cluster.task(run, 2, 0), node).unwrap();
    let launch = cluster.launch(attempt);
    assert!(launch.needs_run_dir, "`b` has left files there");
    assert!(launch.run_dir.unwrap().ends_with(&format!("{id}.1")));
}
