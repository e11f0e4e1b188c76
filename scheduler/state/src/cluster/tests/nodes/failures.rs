//! Tests for attributing failures to the task or the node.
//!
//! A failure that the node caused is requeued without using a retry, but only a limited number of times,
//! because the task may be the real cause. A task fails once its start was interrupted 8 times, or on 3
//! nodes. Tasks have no retries by default. The sleeps let the delay before a requeue pass.
//!
//! A test node has 4 CPUs. `test_task(name, after)` needs 1 CPU and depends on the tasks at the positions
//! `after`. `cluster.task(run, position, index)` is one array index of the task at that position in the job.
//! `cluster.place(task, node)` returns the new attempt, or `None` if the placement is rejected.

use berth_types::command::{AttemptUpdate, Command, DrainRequest, Registration};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, RunHandle, TaskHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Count, Retry, TaskSpec};
use berth_types::model::{NodeFacts, TaskState};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::testing::Cluster;

impl Cluster {
    pub(crate) fn end_with_source(
        &mut self,
        attempt: AttemptHandle,
        reason: EndReason,
        source: FailureSource,
    ) {
        self.end_as(attempt, reason, source, false);
    }

    /// Reports the end of an attempt. `stopped` means that the agent had sent it the stop signal.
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

    fn report_problem(&mut self, node: &str) {
        let facts = NodeFacts { unhealthy: Some("/data is full".into()), ..test_node(node).facts };
        self.execute(Command::RegisterNode(Registration { facts, ..test_node(node) }));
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
fn failed_attempts_never_mark_a_node_unhealthy_and_use_up_retries_eventually() {
    let mut cluster = Cluster::new();
    let nodes = ["n1", "n2"].map(|name| cluster.node(name));
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let (run, task) = cluster.run_of(TaskSpec { retry, ..test_task("a", &[]) });
    // Each counted attempt takes six requeues and one more try on each node.
    for _ in 0..2 * (6 + nodes.len()) {
        cluster.sleep(Millis::from_secs(20));
        cluster.advance_all();
        assert_eq!(cluster.result_of(run), None);
        let attempt = nodes.iter().find_map(|node| cluster.place(task, *node)).unwrap();
        cluster.end_with_source(attempt, EndReason::StartFailed("bad input".into()), FailureSource::Node);
        assert!(nodes.iter().all(|node| cluster.state.node(*node).unschedulable_reason().is_none()));
    }
    assert_eq!(cluster.result_of(run), Some(EndReason::StartFailed("bad input; tried on n1, n2".into())));
}

#[test]
fn task_that_keeps_crashing_one_agent_fails_despite_its_retries() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 1_000, ..Retry::default() };
    let (run, task) = cluster.run_of(TaskSpec { retry, ..test_task("a", &[]) });
    for _ in 0..8 {
        cluster.sleep(Millis::from_secs(60));
        cluster.advance_all();
        let attempt = cluster.place(task, node).unwrap();
        cluster.end_with_source(attempt, EndReason::StartFailed("restarted".into()), FailureSource::Restart);
    }
    assert!(cluster.result_of(run).unwrap().to_string().contains("stopped 8 times"));
}

#[test]
fn task_that_crashes_agents_reaches_only_three_nodes() {
    let restarted = (EndReason::StartFailed("the agent restarted".into()), FailureSource::Restart);
    for (reason, source) in [restarted, (EndReason::NodeLost, FailureSource::Task)] {
        let mut cluster = Cluster::new();
        let retry = Retry { max_attempts: 1_000, ..Retry::default() };
        let (run, task) = cluster.run_of(TaskSpec { retry, ..test_task("a", &[]) });

        for name in ["n1", "n2", "n3"] {
            let node = cluster.node(name);
            cluster.sleep(Millis::from_secs(5));
            cluster.advance_all();
            assert_eq!(cluster.result_of(run), None);
            let attempt = cluster.place(task, node).unwrap();
            cluster.end_with_source(attempt, reason.clone(), source);
        }

        let result = cluster.result_of(run).unwrap().to_string();
        assert!(result.contains("stopped 3 times while it was starting this task"), "{result}");
    }
}

#[test]
fn occasional_node_failure_costs_no_retry() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let (run, task) = cluster.run_of(test_task("a", &[]));
    let attempt = cluster.place(task, node).unwrap();
    cluster.end_with_source(attempt, EndReason::StartFailed("disk full".into()), FailureSource::Node);
    let attempt = cluster.place(task, node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    assert_eq!(cluster.result_of(run), Some(EndReason::FailedExit(1)));
}

#[test]
fn node_is_unhealthy_while_its_agent_reports_a_problem() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.report_problem("n1");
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
    let first = cluster.node("n1");
    let second = cluster.node("n2");
    let (run, task) = cluster.run_of(test_task("a", &[]));
    let attempt = cluster.place(task, first).unwrap();
    cluster.end_with_source(attempt, missing_binary(), FailureSource::MissingProgram);
    let attempt = cluster.place(task, second).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn run_directory_moves_until_a_task_has_started_in_it() {
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let tasks = [test_task("a", &[]), test_task("b", &[0])].map(|task| TaskSpec { env: env.clone(), ..task });

    for source in [FailureSource::Node, FailureSource::MissingProgram] {
        let mut cluster = Cluster::new();
        let [broken, healthy, other] = ["n1", "n2", "n3"].map(|name| cluster.node(name));
        let run = cluster.run(test_job("j", tasks.to_vec()));
        let first = cluster.task(run, 0, 0);

        let attempt = cluster.place(first, broken).unwrap();
        cluster.end_with_source(attempt, missing_binary(), source);
        let attempt = cluster.place(first, healthy).unwrap();
        cluster.end(attempt, EndReason::Succeeded);

        let second = cluster.task(run, 1, 0);
        let attempt = cluster.place(second, healthy).unwrap();
        cluster.end_with_source(attempt, missing_binary(), source);
        assert_eq!(cluster.place(second, other), None);
    }
}

#[test]
fn waits_for_unhealthy_node_that_may_have_binary() {
    let mut cluster = Cluster::new();
    let first = cluster.node("n1");
    cluster.report_problem("n2");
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
        let open = open.filter(|task| match cluster.state.tables().tasks().get(*task) {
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

/// A task that exits cleanly on the stop signal has not finished its work. Twenty rounds exceed the limit of
/// 16 lost attempts per day, which must not apply to drains.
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
