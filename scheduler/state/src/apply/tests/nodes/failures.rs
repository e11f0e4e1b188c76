//! Tests for attributing failures to the task or the node.

use berth_types::command::{AttemptUpdate, Command, DrainRequest, Registration};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, RunHandle, TaskHandle};
use berth_types::job_spec::{Count, Retry, TaskSpec};
use berth_types::model::{NodeFacts, TaskState};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::testing::Cluster;

impl Cluster {
    fn end_with_source(&mut self, attempt: AttemptHandle, reason: EndReason, source: FailureSource) {
        self.end_as(attempt, reason, source, false);
    }

    fn end_as(&mut self, attempt: AttemptHandle, reason: EndReason, source: FailureSource, stopped: bool) {
        let at = self.now;
        let usage = berth_types::model::Usage::default();
        let update = AttemptUpdate::Ended {
            reason,
            started: None,
            at,
            output: vec![],
            usage,
            failure_source: source,
            stopped,
            progress: None,
        };
        self.report(attempt, update);
    }

    fn run_of(&mut self, task: TaskSpec) -> (RunHandle, TaskHandle) {
        let run = self.run(test_job("j", vec![task]));
        (run, self.task(run, 0, 0))
    }
}

fn missing_binary() -> EndReason {
    EndReason::StartFailed("no program /opt/x".into())
}

#[test]
fn one_task_marks_at_most_one_node_unhealthy() {
    let mut cluster = Cluster::new();
    let (bad, good) = (cluster.node("n1"), cluster.node("n2"));
    let (run, task) = cluster.run_of(test_task("a", &[]));
    let fails_on = |cluster: &mut Cluster, node| {
        let attempt = cluster.place(task, node).unwrap();
        cluster.end_with_source(
            attempt,
            EndReason::StartFailed("no space on /data".into()),
            FailureSource::Node,
        );
    };
    fails_on(&mut cluster, bad);
    assert_eq!(cluster.state.task(task).state, TaskState::Ready);
    assert_eq!(cluster.state.node(bad).unschedulable_reason(), Some("unhealthy"));
    assert_eq!(cluster.state.node(bad).unhealthy.as_ref().unwrap().text, "no space on /data");
    assert_eq!(cluster.place(task, bad), None);
    cluster.node("n1");
    assert_eq!(cluster.state.node(bad).unschedulable_reason(), None, "the agent reports no problem");
    for node in [good, bad].into_iter().cycle().take(20) {
        fails_on(&mut cluster, node);
        assert_eq!(
            cluster.state.node(node).unschedulable_reason(),
            None,
            "the failure is blamed on the task"
        );
        assert!(matches!(cluster.state.task(task).state, TaskState::Backoff { .. }));
        cluster.sleep(Millis::from_secs(60));
        cluster.advance_all();
        assert_eq!(cluster.state.task(task).state, TaskState::Ready);
    }
    let attempt = cluster.place(task, good).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    assert_eq!(cluster.result_of(run), Some(EndReason::FailedExit(1)), "only this attempt counted");
}

#[test]
fn unstarted_array_marks_at_most_one_node_unhealthy() {
    let mut cluster = Cluster::new();
    let nodes = ["n1", "n2", "n3"].map(|name| cluster.node(name));
    let (run, _) = cluster.run_of(TaskSpec { count: Count::Fixed(6), ..test_task("a", &[]) });
    let place = |cluster: &mut Cluster, index, node: usize| {
        cluster.place(cluster.task(run, 0, index), nodes[node]).unwrap()
    };
    let fail = |cluster: &mut Cluster, attempt| {
        cluster.end_with_source(attempt, EndReason::StartFailed("disk full".into()), FailureSource::Node);
    };
    let unschedulable =
        |cluster: &Cluster| nodes.map(|node| cluster.state.node(node).unschedulable_reason().is_some());
    let concurrent = [place(&mut cluster, 0, 0), place(&mut cluster, 1, 0)];
    concurrent.into_iter().for_each(|attempt| fail(&mut cluster, attempt));
    for index in 0..2 {
        assert_eq!(
            cluster.state.task(cluster.task(run, 0, index)).state,
            TaskState::Ready,
            "other nodes can run it"
        );
    }
    let attempt = place(&mut cluster, 2, 1);
    fail(&mut cluster, attempt);
    assert_eq!(unschedulable(&cluster), [true, false, false]);
    assert!(matches!(cluster.state.task(cluster.task(run, 0, 2)).state, TaskState::Backoff { .. }));

    let attempt = place(&mut cluster, 3, 2);
    cluster.end(attempt, EndReason::Succeeded);
    let attempt = place(&mut cluster, 4, 1);
    fail(&mut cluster, attempt);
    assert_eq!(
        unschedulable(&cluster),
        [true, true, false],
        "the task started elsewhere, so the node is at fault"
    );
}

#[test]
fn unhealthy_node_recovers_after_cooldown_unless_agent_reports_problem() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let (_, task) = cluster.run_of(test_task("a", &[]));
    let attempt = cluster.place(task, node).unwrap();
    cluster.end_with_source(attempt, EndReason::StartFailed("full".into()), FailureSource::Node);
    cluster.sleep(Millis(59_999));
    cluster.advance_all();
    assert!(cluster.state.node(node).unschedulable_reason().is_some());
    cluster.sleep(Millis(1));
    cluster.advance_all();
    assert_eq!(cluster.state.node(node).unschedulable_reason(), None);

    let attempt = cluster.place(task, node).unwrap();
    cluster.end_with_source(attempt, EndReason::StartFailed("full".into()), FailureSource::Node);
    let facts = NodeFacts { unhealthy: Some("/data is full".into()), ..test_node("n1").facts };
    cluster.execute(Command::RegisterNode(Registration { facts, ..test_node("n1") }));
    cluster.sleep(Millis::from_secs(86_400));
    cluster.advance_all();
    assert_eq!(cluster.state.node(node).unhealthy.as_ref().unwrap().text, "/data is full");
    cluster.node("n1");
    assert_eq!(cluster.state.node(node).unschedulable_reason(), None);
}

#[test]
fn missing_binary_is_tried_on_three_nodes_and_keeps_them_healthy() {
    let mut cluster = Cluster::new();
    let nodes = ["n1", "n2", "n3", "n4"].map(|name| cluster.node(name));
    let (run, task) = cluster.run_of(test_task("a", &[]));
    for node in &nodes[..3] {
        let attempt = cluster.place(task, *node).unwrap();
        cluster.end_with_source(attempt, missing_binary(), FailureSource::MissingProgram);
        assert_eq!(cluster.state.node(*node).unschedulable_reason(), None);
        assert_eq!(cluster.place(task, *node), None, "the binary is known to be missing there");
    }
    let message = "no program /opt/x; tried on n1, n2, n3";
    assert_eq!(cluster.result_of(run), Some(EndReason::StartFailed(message.into())));
}

#[test]
fn missing_binary_retries_elsewhere_without_counting_attempt() {
    let mut cluster = Cluster::new();
    let (first, second) = (cluster.node("n1"), cluster.node("n2"));
    let (run, task) = cluster.run_of(test_task("a", &[]));
    let attempt = cluster.place(task, first).unwrap();
    cluster.end_with_source(attempt, missing_binary(), FailureSource::MissingProgram);
    let attempt = cluster.place(task, second).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn waits_for_unhealthy_node_that_may_have_binary() {
    let mut cluster = Cluster::new();
    let (first, second) = (cluster.node("n1"), cluster.node("n2"));
    let (_, other) = cluster.run_of(test_task("a", &[]));
    let attempt = cluster.place(other, second).unwrap();
    cluster.end_with_source(attempt, missing_binary(), FailureSource::Node);
    let (run, task) = cluster.run_of(test_task("a", &[]));
    let attempt = cluster.place(task, first).unwrap();
    cluster.end_with_source(attempt, missing_binary(), FailureSource::MissingProgram);
    assert_eq!(cluster.result_of(run), None, "it waits for n2");
}

#[test]
fn array_fails_when_binary_is_missing_on_all_candidates() {
    let mut cluster = Cluster::new();
    let nodes = [cluster.node("n1"), cluster.node("n2")];
    cluster.execute(Command::DrainNode {
        node: "n2".into(),
        drain: Some(DrainRequest { stop_after: None, force: false }),
    });
    let (run, _) = cluster.run_of(TaskSpec { count: Count::Fixed(5), ..test_task("a", &[]) });
    for index in 0..5 {
        let attempt = cluster.place(cluster.task(run, 0, index), nodes[0]).unwrap();
        cluster.end_with_source(attempt, missing_binary(), FailureSource::MissingProgram);
    }
    let message = "no program /opt/x; tried on n1; not tried: n2 (draining)";
    assert_eq!(cluster.result_of(run), Some(EndReason::StartFailed(message.into())));
}

#[test]
fn array_task_tries_at_most_three_nodes_and_lists_them() {
    let mut cluster = Cluster::new();
    let nodes = ["n1", "n2", "n3"].map(|name| cluster.node(name));
    let (run, _) = cluster.run_of(TaskSpec { count: Count::Fixed(12), ..test_task("a", &[]) });
    // In each round, place all ready tasks concurrently and fail them.
    for round in 0.. {
        let open = (0..12).map(|index| cluster.task(run, 0, index));
        let open = open.filter(|task| match cluster.state.tables().tasks.get(*task) {
            Some(task) => task.state == TaskState::Ready,
            None => round == 0,
        });
        let mut live = Vec::new();
        for task in open.collect::<Vec<_>>() {
            let begin = usize::try_from(task.0).unwrap() + round;
            live.extend((0..3).find_map(|next| cluster.place(task, nodes[(begin + next) % 3])));
        }
        if live.is_empty() {
            break;
        }
        live.into_iter().for_each(|attempt| {
            cluster.end_with_source(attempt, missing_binary(), FailureSource::MissingProgram)
        });
    }
    for index in 0..12 {
        let task = cluster.state.task(cluster.task(run, 0, index));
        assert!(task.attempts <= 3, "task {index} was tried {} times", task.attempts);
        let TaskState::Ended(reason) = &task.state else { panic!("task {index}: {:?}", task.state) };
        for name in ["n1", "n2", "n3"] {
            assert!(reason.text().contains(name), "task {index}: {reason}");
        }
    }
}

#[test]
fn retry_after_backoff_considers_all_nodes_again() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let (run, task) = cluster.run_of(TaskSpec { retry, ..test_task("a", &[]) });
    let attempt = cluster.place(task, node).unwrap();
    cluster.end_with_source(attempt, missing_binary(), FailureSource::MissingProgram);
    assert!(matches!(cluster.state.task(task).state, TaskState::Backoff { .. }));
    cluster.sleep(Millis::from_secs(10));
    cluster.advance();
    let attempt = cluster.place(task, node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn exit_code_zero_after_stop_signal_is_not_success() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let (run, task) = cluster.run_of(test_task("a", &[]));
    let drain = |cluster: &mut Cluster, stop_after| {
        cluster.execute(Command::DrainNode {
            node: "n1".into(),
            drain: Some(DrainRequest { stop_after, force: false }),
        });
    };
    for _ in 0..20 {
        let attempt = cluster.place(task, node).unwrap();
        drain(&mut cluster, Some(Millis(0)));
        cluster.end_as(attempt, EndReason::Succeeded, FailureSource::Task, true);
        assert_eq!(cluster.state.task(task).state, TaskState::Ready, "it is requeued every time");
        cluster.execute(Command::DrainNode { node: "n1".into(), drain: None });
    }
    let attempt = cluster.place(task, node).unwrap();
    drain(&mut cluster, Some(Millis(0)));
    cluster.end_as(attempt, EndReason::Succeeded, FailureSource::Task, false);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded), "it finished before the signal was sent");
}
