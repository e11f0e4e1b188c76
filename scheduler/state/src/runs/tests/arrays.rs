//! Tests for trigger rules after arrays, and for `max_parallel`.
//!
//! A trigger rule decides from the results of a task's upstream tasks whether it runs.
//!
//! - `when(rule, name, after)` is a task with such a rule, which follows the tasks at the positions in
//!   `after`.
//! - `place(position, index)` starts a task, given by its position in the job and its array index. `end` also
//!   ends it.
//! - `states()` has one entry per position. `Open` means that the tasks there may start.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, MarkTask, RetryRun};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{Count, ExecutorKind, ProgramSpec, Retry, TaskSpec, Trigger, Wait};
use berth_types::model::StepState;
use berth_types::model::StepState::{Failed, Open, Skipped, Succeeded, Waiting};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::testing::Cluster;

const BAD: EndReason = EndReason::FailedExit(1);
const OK: EndReason = EndReason::Succeeded;
/// The result of a wait task that timed out.
const EXPIRED: EndReason = EndReason::FailedExit(80);

struct Scenario {
    cluster: Cluster,
    node: NodeHandle,
    run: RunHandle,
}

impl Scenario {
    fn of(tasks: Vec<TaskSpec>) -> Scenario {
        let mut cluster = Cluster::new();
        let mut node = test_node("n1");
        let executor = node.facts.executors[&ExecutorKind::Fake].clone();
        node.facts.executors.insert(ExecutorKind::Transfer, executor);
        cluster.execute(Command::RegisterNode(node));
        let node = cluster.state.node_named("n1").unwrap();
        let run = cluster.run(test_job("j", tasks));
        Scenario { cluster, node, run }
    }

    fn place(&mut self, position: u16, index: u32) -> Option<AttemptHandle> {
        self.cluster.place(self.cluster.task(self.run, position, index), self.node)
    }

    fn end(&mut self, position: u16, index: u32, reason: EndReason) {
        let attempt = self.place(position, index).unwrap();
        self.cluster.end(attempt, reason);
    }

    fn states(&self) -> Vec<StepState> {
        let state = &self.cluster.state;
        state.run(self.run).step_handles().map(|step| state.step(step).state).collect()
    }
}

fn array(size: u32) -> TaskSpec {
    TaskSpec { count: Count::Fixed(size), ..test_task("array", &[]) }
}

fn when(trigger: Trigger, name: &str, after: &[u16]) -> TaskSpec {
    TaskSpec { trigger, ..test_task(name, after) }
}

#[test]
fn retry_does_not_repeat_values_of_a_fan_out_unless_asked() {
    let count = Count::LengthOf { task: 0, key: "k".into() };
    let mut scenario =
        Scenario::of(vec![array(2), TaskSpec { count, ..when(Trigger::OneSuccess, "each", &[0]) }]);
    let attempt = scenario.place(0, 0).unwrap();
    scenario.cluster.end_with_output(attempt, OK, "k=a\n");
    scenario.end(0, 1, BAD);
    scenario.end(1, 0, OK);
    let run = scenario.cluster.state.run(scenario.run).id;
    let retry =
        |from| Command::RetryRun(RetryRun { run, from, current: false, downstream: false, repair: None });

    // Retrying `array[1]` could change the list, for which `each` has already processed `a`.
    let Reply::Rejected(rejection) = scenario.cluster.execute(retry(Vec::new())) else { panic!() };
    assert!(rejection.to_string().contains("--from each"), "{rejection}");
    assert_eq!(scenario.cluster.execute(retry(vec!["each".into()])), Reply::Done);
}

#[test]
fn every_rule_treats_array_like_separate_tasks() {
    for trigger in Trigger::ALL {
        for results in [[OK, OK], [OK, BAD], [BAD, OK], [BAD, BAD]] {
            let mut together = Scenario::of(vec![array(2), when(trigger, "next", &[0])]);
            let singles = vec![test_task("a", &[]), test_task("b", &[]), when(trigger, "next", &[0, 1])];
            let mut separate = Scenario::of(singles);
            for (index, result) in (0u16..).zip(&results) {
                together.end(0, index.into(), result.clone());
                separate.end(index, 0, result.clone());
                assert_eq!(
                    together.states()[1] == Open,
                    separate.states()[2] == Open,
                    "{trigger:?} {results:?}"
                );
            }
            assert_eq!(together.states()[1], separate.states()[2], "{trigger:?} {results:?}");
        }
    }
}

#[test]
fn marked_array_counts_as_one_task() {
    let mut scenario = Scenario::of(vec![array(2), test_task("next", &[0])]);
    scenario.end(0, 0, OK);
    scenario.end(0, 1, BAD);
    let run = scenario.cluster.state.run(scenario.run).id;
    let task = "array".to_owned();
    scenario.cluster.execute(Command::MarkTask(MarkTask {
        run,
        task,
        succeeded: true,
        note: String::new(),
        outputs: Vec::new(),
    }));
    assert_eq!(scenario.states(), [Succeeded, Open]);
}

#[test]
fn skipped_task_does_not_hide_failure_in_array() {
    // Columns: the results of the two waits, and the states of the array, `alert` and `load`. An expired wait
    // is skipped.
    for (results, states) in [
        ([EXPIRED, BAD], [Failed, Open, Failed]),
        ([BAD, EXPIRED], [Failed, Open, Failed]),
        ([EXPIRED, OK], [Succeeded, Skipped, Open]),
    ] {
        let wait =
            TaskSpec { program: ProgramSpec::Wait(Wait { skips: true, ..Wait::until(vec![]) }), ..array(2) };
        let alert = when(Trigger::OneFailed, "alert", &[0]);
        let load = when(Trigger::OneSuccess, "load", &[0]);
        let mut scenario = Scenario::of(vec![wait, alert, load]);
        for (index, result) in (0..).zip(results) {
            scenario.end(0, index, result);
        }
        assert_eq!(scenario.states(), states);
    }
}

#[test]
fn reader_of_outputs_waits_for_whole_array() {
    let count = Count::LengthOf { task: 0, key: "file".into() };
    let direct = TaskSpec { count: count.clone(), ..when(Trigger::OneSuccess, "direct", &[0]) };
    let indirect = TaskSpec { count, ..test_task("indirect", &[2]) };
    let mut scenario =
        Scenario::of(vec![array(2), direct, when(Trigger::OneSuccess, "early", &[0]), indirect]);
    let first = scenario.place(0, 0).unwrap();
    let second = scenario.place(0, 1).unwrap();

    // One success starts `early`. `direct` and `indirect` get their size from the array's outputs, so they
    // must wait.
    scenario.cluster.end_with_output(second, OK, "file=b\n");
    scenario.end(2, 0, OK);
    assert_eq!(scenario.states(), [Open, Waiting, Succeeded, Waiting]);
    scenario.cluster.end_with_output(first, OK, "file=a\n");
    assert_eq!(scenario.states(), [Succeeded, Open, Succeeded, Open]);
    for position in [1, 3] {
        assert_eq!(scenario.cluster.state.step(scenario.cluster.step(scenario.run, position)).size, 2);
    }
}

#[test]
fn max_parallel_holds_for_automatic_and_manual_retries() {
    let mut task = TaskSpec { retry: Retry { max_attempts: 2, ..Retry::default() }, ..array(2) };
    task.placement.max_parallel = Some(1);
    let mut scenario = Scenario::of(vec![task]);

    let fail_both = |scenario: &mut Scenario| {
        let attempt = scenario.place(0, 0).unwrap();
        assert!(scenario.cluster.state.index().queue().is_empty());
        assert_eq!(scenario.place(0, 1), None);

        scenario.cluster.end(attempt, BAD);
        scenario.end(0, 1, BAD);
        scenario.cluster.sleep(Millis::from_secs(600));
        scenario.cluster.advance_all();
    };

    // The three rounds are the first attempts, the automatic retries after their backoff, and a manual retry.
    fail_both(&mut scenario);
    fail_both(&mut scenario);
    let run = scenario.cluster.state.run(scenario.run).id;
    let retry = RetryRun { run, from: vec![], current: false, downstream: false, repair: None };
    assert_eq!(scenario.cluster.execute(Command::RetryRun(retry)), Reply::Done);
    fail_both(&mut scenario);
}
