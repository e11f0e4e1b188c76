//! Tests of setup tasks.
//!
//! A setup task creates something that the run's `finally` task removes, so a retry repeats it even if it had
//! succeeded. Here `net` and `up` are setup tasks, `test` is an array of two, and `down` cleans up.
//!
//! Tasks are named with their array index. `drain("test1")` runs everything and fails `test[1]`, and
//! `drain("")` fails nothing.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, RetryRun};
use berth_types::fixtures::{test_job, test_node, test_options, test_task};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Count, ExecutorKind, ProgramSpec, TaskRole, TaskSpec, Transfer, Trigger};
use berth_types::model::StepState;
use berth_types::reason::EndReason;

use crate::testing::Cluster;

struct Pipeline {
    cluster: Cluster,
    node: NodeHandle,
    run: RunHandle,
}

impl Pipeline {
    /// Starts a run of `net`, `up`, `build`, `test` and `down`.
    fn new(change: impl FnOnce(&mut [TaskSpec])) -> Pipeline {
        let mut tasks = vec![
            test_task("net", &[]),
            test_task("up", &[0]),
            test_task("build", &[1]),
            TaskSpec { count: Count::Fixed(2), ..test_task("test", &[2]) },
            TaskSpec {
                role: TaskRole::Finally,
                trigger: Trigger::AllDone,
                ..test_task("down", &[0, 1, 2, 3])
            },
        ];
        tasks[..2].iter_mut().for_each(|task| task.flow.setup = true);
        change(&mut tasks);
        let mut cluster = Cluster::new();
        let mut registration = test_node("n1");
        let ready = registration.facts.executors[&ExecutorKind::Fake].clone();
        registration.facts.executors.insert(ExecutorKind::Transfer, ready);
        cluster.execute(Command::RegisterNode(registration));
        let (node, _) = cluster.state.tables().nodes().iter().next().unwrap();
        let run = cluster.run(test_job("j", tasks));
        Pipeline { cluster, node, run }
    }

    /// Returns a run in which `test[1]` has failed.
    fn failed() -> Pipeline {
        let mut pipeline = Pipeline::new(|_| {});
        assert_eq!(pipeline.drain("test1"), ["net0", "up0", "build0", "test0", "test1", "down0"]);
        pipeline
    }

    fn retry(&mut self) -> Reply {
        let run = self.cluster.state.run(self.run).id;
        let retry = RetryRun { run, from: Vec::new(), current: false, downstream: false, repair: None };
        self.cluster.execute(Command::RetryRun(retry))
    }

    /// Runs whatever can be placed, trying the last step first, and returns the tasks that ran.
    fn drain(&mut self, failing: &str) -> Vec<String> {
        let mut ran = Vec::new();

        // Going backwards exposes a task that could start too early. A pass may then advance by only one of
        // the five steps.
        for position in (0..5).flat_map(|_| (0..5).rev()) {
            let step = self.cluster.state.step(self.cluster.step(self.run, position)).clone();
            if step.state != StepState::Open {
                continue;
            }

            for index in 0..step.size {
                let Some(attempt) = self.cluster.place(step.task(index), self.node) else { continue };
                let name = format!("{}{index}", self.cluster.state.task_spec(&step).name);
                self.cluster.end(
                    attempt,
                    if name == failing { EndReason::FailedExit(1) } else { EndReason::Succeeded },
                );
                ran.push(name);
            }
        }
        ran
    }

    fn assert_retry_repeats_only_setup_and_failure(mut self) {
        self.retry();
        self.cluster.restore();
        assert_eq!(self.drain(""), ["net0", "up0", "test1", "down0"]);
        assert_eq!(self.cluster.result_of(self.run), Some(EndReason::Succeeded));
    }
}

#[test]
fn retry_repeats_setup_and_keeps_successes() {
    Pipeline::failed().assert_retry_repeats_only_setup_and_failure();
}

#[test]
fn failed_setup_is_cleaned_up_and_can_be_retried() {
    for (failing, ran) in [("net0", &["net0", "down0"][..]), ("up0", &["net0", "up0", "down0"])] {
        let mut pipeline = Pipeline::failed();
        pipeline.retry();
        assert_eq!(pipeline.drain(failing), ran);
        assert_eq!(pipeline.cluster.result_of(pipeline.run), Some(EndReason::FailedExit(1)));
        pipeline.assert_retry_repeats_only_setup_and_failure();
    }
}

#[test]
fn cancelled_setup_is_cleaned_up_and_can_be_retried() {
    let mut pipeline = Pipeline::failed();
    pipeline.retry();
    let run = pipeline.cluster.state.run(pipeline.run).id;
    pipeline.cluster.execute(Command::CancelRun { run, skip_finally: false });
    assert_eq!(pipeline.drain(""), ["down0"]);
    pipeline.assert_retry_repeats_only_setup_and_failure();
}

#[test]
fn cancellation_during_setup_ends_a_mapped_group() {
    // `build` becomes a setup array, and each item of `test` follows the same item of `build`.
    let mut pipeline = Pipeline::new(|tasks| {
        (tasks[2].count, tasks[2].flow.setup) = (Count::Fixed(2), true);
        tasks[3].flow.after_each = vec![2];
    });
    pipeline.drain("test1");
    pipeline.retry();
    let run = pipeline.cluster.state.run(pipeline.run).id;
    pipeline.cluster.execute(Command::CancelRun { run, skip_finally: false });
    assert_eq!(pipeline.drain(""), ["down0"]);
    assert!(pipeline.cluster.result_of(pipeline.run).is_some());
}

#[test]
fn partly_failed_setup_array_is_repeated_in_full() {
    let mut pipeline = Pipeline::new(|tasks| tasks[0].count = Count::Fixed(2));
    assert_eq!(pipeline.drain("net1"), ["net0", "net1", "down0"]);
    pipeline.retry();
    assert_eq!(pipeline.drain("")[..2], ["net0", "net1"]);
}

/// `test` appends rows although `build` has failed. Retrying `build` would repeat `test`, so the retry is
/// rejected.
#[test]
fn retry_does_not_append_rows_again_unasked() {
    let mut pipeline = Pipeline::new(|tasks| {
        let [from, to] = ["/in.csv", "pg://db/t"].map(Template::literal);
        let options = test_options(r#"{"rows": {"mode": "append"}}"#);
        tasks[3].program = ProgramSpec::Transfer(Transfer { from, to, options, only: None });
        tasks[3].trigger = Trigger::AllDone;
    });
    assert!(pipeline.drain("build0").contains(&"test0".to_owned()));
    assert!(format!("{:?}", pipeline.retry()).contains("append its rows a second time"));
}
