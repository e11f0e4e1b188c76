//! The outputs of a task that is marked as succeeded are unknown, unless the mark supplies them.
//!
//! In each scenario, the array `count` has three indexes. The first and the last have written `n=10` and `n=12`, and
//! the one in between has failed. The task `next` reads them.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, MarkTask, RetryRun};
use berth_types::fixtures::test_node;
use berth_types::id::{EntryId, NodeHandle, RunHandle};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::StepState;
use berth_types::reason::EndReason;

use crate::runs::assignment::tests::launch_of;
use crate::runs::assignment::{date_in_utc, resolve};
use crate::runs::assume_succeeded;
use crate::runs::outputs::StepOutput;
use crate::store::Change;
use crate::testing::{Cluster, parse_job};

const COLLECTS: &str = "env: { ALL: '${tasks.count.outputs.n}' }";

struct Scenario {
    cluster: Cluster,
    node: NodeHandle,
    run: RunHandle,
}

impl Scenario {
    /// Starts the run. `reader` has the fields with which `next` reads the outputs.
    fn start(size: u32, reader: &str) -> Scenario {
        let mut cluster = Cluster::new();
        let mut node = test_node("n1");
        node.facts.capacity.insert("memory".into(), 1 << 40);
        node.facts.executors.insert(ExecutorKind::Exec, node.facts.executors[&ExecutorKind::Fake].clone());
        let Reply::Registered { node, .. } = cluster.execute(Command::RegisterNode(node)) else { panic!() };

        let program = "exec: { command: [x] }, resources: { cpu: 1m, memory: 1Mi }";
        let tasks = format!(
            "tasks: [{{ name: count, count: {size}, {program} }}, {{ name: next, after: [count], {reader}, {program} }}]"
        );
        let run = cluster.run(parse_job("j", &tasks));
        Scenario { cluster, node, run }
    }

    fn new(reader: &str) -> Scenario {
        let mut scenario = Scenario::start(3, reader);
        scenario.end(0, EndReason::Succeeded, "n=10\n");
        scenario.end(1, EndReason::FailedExit(1), "");
        scenario.end(2, EndReason::Succeeded, "n=12\n");
        scenario
    }

    fn end(&mut self, index: u32, reason: EndReason, output: &str) {
        let attempt = self.cluster.place(self.cluster.task(self.run, 0, index), self.node).unwrap();
        self.cluster.end_with_output(attempt, reason, output);
    }

    fn mark(&mut self, task: &str, outputs: &[&str]) -> Reply {
        let run = self.cluster.state.run(self.run).id;
        let outputs = outputs.iter().map(|&line| line.to_owned()).collect();
        let mark = MarkTask { run, task: task.into(), succeeded: true, note: String::new(), outputs };
        self.cluster.execute(Command::MarkTask(mark))
    }

    fn retry(&mut self, from: &[&str]) {
        let run = self.cluster.state.run(self.run).id;
        let from = from.iter().map(|&task| task.to_owned()).collect();
        let retry = RetryRun { run, from, current: false, downstream: false, repair: None };
        assert_eq!(self.cluster.execute(Command::RetryRun(retry)), Reply::Done);
    }

    /// Starts `next`, and returns its launch spec as text, or the reason for which the run has failed.
    fn read(&mut self) -> Result<String, String> {
        self.cluster.resolve_conditions();
        self.cluster.restore();
        let is_open = self.cluster.state.step(self.cluster.step(self.run, 1)).state == StepState::Open;
        let attempt = is_open.then(|| self.cluster.place(self.cluster.task(self.run, 1, 0), self.node));
        if let Some(reason) = self.cluster.result_of(self.run) {
            return Err(reason.to_string());
        }

        let assignment = resolve(&self.cluster.state, attempt.flatten().unwrap(), date_in_utc).unwrap();
        Ok(format!("{:?}", launch_of(assignment)))
    }
}

#[test]
fn every_reader_of_unknown_outputs_fails() {
    for reader in [
        COLLECTS,
        "env: { ONE: '${tasks.count.outputs.n[1]}' }",
        "for_each: '${tasks.count.outputs.n}'",
        "files: { all: { outputs: tasks.count.outputs.n } }",
        "if: \"tasks.count.outputs.n == '10 12'\"",
    ] {
        for task in ["count[1]", "count"] {
            let mut scenario = Scenario::new(reader);
            assert_eq!(scenario.mark(task, &[]), Reply::Done);
            let error = scenario.read().unwrap_err();
            assert!(error.contains(&format!("outputs of task `{task}` are unknown")), "{reader}: {error}");
        }
    }
}

#[test]
fn reader_of_another_index_is_not_affected() {
    for task in ["count[1]", "count"] {
        let mut scenario = Scenario::new("env: { ONE: 'is ${tasks.count.outputs.n[2]}' }");
        scenario.mark(task, &[]);
        assert!(scenario.read().unwrap().contains("is 12"));
    }
}

#[test]
fn mark_supplies_or_waives_the_outputs() {
    for (output, all) in [("n=11", "\"10 11 12\""), ("n=", "\"10 12\"")] {
        let mut scenario = Scenario::new(COLLECTS);
        assert_eq!(scenario.mark("count[1]", &[output]), Reply::Done);
        assert!(scenario.read().unwrap().contains(all));
    }

    let mut scenario = Scenario::new(COLLECTS);
    for (task, output) in
        [("count", "n=1"), ("count[0]", "n=1"), ("count[1]", "n<x"), ("count[1]", "n=1\nm=2")]
    {
        assert!(matches!(scenario.mark(task, &[output]), Reply::Rejected(_)), "{task} {output}");
    }
}

#[test]
fn both_remedies_work() {
    let failed = || {
        let mut scenario = Scenario::new(COLLECTS);
        scenario.mark("count[1]", &[]);
        scenario.read().unwrap_err();
        scenario
    };

    let mut supplied = failed();
    assert_eq!(supplied.mark("count[1]", &["n=11"]), Reply::Done);
    supplied.retry(&[]);
    assert!(supplied.read().unwrap().contains("10 11 12"));

    let mut rerun = failed();
    rerun.retry(&["count[1]"]);
    rerun.end(1, EndReason::Succeeded, "n=11\n");
    assert!(rerun.read().unwrap().contains("10 11 12"));
}

#[test]
fn outputs_stay_unknown_after_their_mark_is_no_longer_listed() {
    let mut scenario = Scenario::start(40, COLLECTS);
    (0..40).for_each(|index| scenario.end(index, EndReason::FailedExit(1), ""));
    scenario.mark("count[0]", &[]);
    for index in 1..40 {
        assert_eq!(scenario.mark(&format!("count[{index}]"), &["n=1"]), Reply::Done);
    }
    assert!(scenario.read().unwrap_err().contains("`count[0]` are unknown"));
}

#[test]
fn success_that_a_restore_assumes_has_unknown_outputs() {
    // The second index is either running or has never been placed.
    for is_running in [true, false] {
        let mut scenario = Scenario::start(2, COLLECTS);
        scenario.end(0, EndReason::Succeeded, "n=10\n");
        if is_running {
            scenario.cluster.place(scenario.cluster.task(scenario.run, 0, 1), scenario.node).unwrap();
        }

        let step = scenario.cluster.step(scenario.run, 0);
        let mut state = scenario.cluster.state.clone();
        assume_succeeded(&mut Change::new(&mut state, EntryId::default(), String::new()), step, "next");
        let error = StepOutput::new(&state, state.step(step), "n").array_size().unwrap_err();
        assert!(error.to_string().contains("are unknown"), "{error}");
    }
}
