//! Whose fault the end of an attempt is, and what follows.

use berth_types::command::{AttemptUpdate, Command, DrainRequest, Registration};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{AttemptHandle, RunHandle, TaskHandle};
use berth_types::job_spec::{Count, Retry, TaskSpec};
use berth_types::model::{NodeFacts, TaskState};
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Millis;

use crate::testing::Cluster;

impl Cluster {
    fn end_by_fault(&mut self, attempt: AttemptHandle, reason: EndReason, fault: Fault) {
        self.end_as(attempt, reason, fault, false);
    }

    fn end_as(&mut self, attempt: AttemptHandle, reason: EndReason, fault: Fault, stopped: bool) {
        let at = self.now;
        let usage = berth_types::model::Usage::default();
        let update = AttemptUpdate::Ended {
            reason,
            started: None,
            at,
            output: vec![],
            usage,
            fault,
            stopped,
            progress: None,
        };
        self.report(attempt, update);
    }

    fn run_of(&mut self, task: TaskSpec) -> (RunHandle, TaskHandle) {
        let run = self.run(a_job("j", vec![task]));
        (run, self.task(run, 0, 0))
    }
}

fn lacking() -> EndReason {
    EndReason::StartFailed("no program /opt/x".into())
}

#[test]
fn a_node_that_is_short_of_something_is_set_aside_but_one_task_closes_no_second_node() {
    let mut cluster = Cluster::new();
    let (bad, good) = (cluster.node("n1"), cluster.node("n2"));
    let (run, task) = cluster.run_of(a_task("a", &[]));
    let fails_on = |cluster: &mut Cluster, node| {
        let attempt = cluster.place(task, node).unwrap();
        cluster.end_by_fault(attempt, EndReason::StartFailed("no room on /data".into()), Fault::Node);
    };
    fails_on(&mut cluster, bad);
    assert_eq!(cluster.state.task(task).state, TaskState::Ready);
    assert_eq!(cluster.state.node(bad).closed(), Some("set aside"));
    assert_eq!(cluster.state.node(bad).trouble.as_ref().unwrap().text, "no room on /data");
    assert_eq!(cluster.place(task, bad), None);
    cluster.node("n1");
    assert_eq!(cluster.state.node(bad).closed(), None, "its agent says that all is well");
    for node in [good, bad].into_iter().cycle().take(20) {
        fails_on(&mut cluster, node);
        assert_eq!(cluster.state.node(node).closed(), None, "the cause is rather the task");
        assert!(matches!(cluster.state.task(task).state, TaskState::Backoff { .. }));
        cluster.pass(Millis::from_secs(60));
        cluster.advance_all();
        assert_eq!(cluster.state.task(task).state, TaskState::Ready);
    }
    let attempt = cluster.place(task, good).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    assert_eq!(cluster.end_of(run), Some(EndReason::FailedExit(1)), "that was the only try");
}

#[test]
fn an_array_of_which_nothing_has_begun_closes_no_second_node() {
    let mut cluster = Cluster::new();
    let nodes = ["n1", "n2", "n3"].map(|name| cluster.node(name));
    let (run, _) = cluster.run_of(TaskSpec { count: Count::Fixed(6), ..a_task("a", &[]) });
    let place = |cluster: &mut Cluster, index, node: usize| {
        cluster.place(cluster.task(run, 0, index), nodes[node]).unwrap()
    };
    let fail = |cluster: &mut Cluster, attempt| {
        cluster.end_by_fault(attempt, EndReason::StartFailed("no room".into()), Fault::Node);
    };
    let closed = |cluster: &Cluster| nodes.map(|node| cluster.state.node(node).closed().is_some());
    let side_by_side = [place(&mut cluster, 0, 0), place(&mut cluster, 1, 0)];
    side_by_side.into_iter().for_each(|attempt| fail(&mut cluster, attempt));
    for index in 0..2 {
        assert_eq!(
            cluster.state.task(cluster.task(run, 0, index)).state,
            TaskState::Ready,
            "others may take it"
        );
    }
    let attempt = place(&mut cluster, 2, 1);
    fail(&mut cluster, attempt);
    assert_eq!(closed(&cluster), [true, false, false]);
    assert!(matches!(cluster.state.task(cluster.task(run, 0, 2)).state, TaskState::Backoff { .. }));

    let attempt = place(&mut cluster, 3, 2);
    cluster.end(attempt, EndReason::Succeeded);
    let attempt = place(&mut cluster, 4, 1);
    fail(&mut cluster, attempt);
    assert_eq!(closed(&cluster), [true, true, false], "the program can begin, so it is the node");
}

#[test]
fn a_node_that_was_set_aside_is_tried_again_after_a_while_unless_its_agent_objects() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let (_, task) = cluster.run_of(a_task("a", &[]));
    let attempt = cluster.place(task, node).unwrap();
    cluster.end_by_fault(attempt, EndReason::StartFailed("full".into()), Fault::Node);
    cluster.pass(Millis(59_999));
    cluster.advance_all();
    assert!(cluster.state.node(node).closed().is_some());
    cluster.pass(Millis(1));
    cluster.advance_all();
    assert_eq!(cluster.state.node(node).closed(), None);

    let attempt = cluster.place(task, node).unwrap();
    cluster.end_by_fault(attempt, EndReason::StartFailed("full".into()), Fault::Node);
    let facts = NodeFacts { trouble: Some("/data is full".into()), ..a_node("n1").facts };
    cluster.ask(Command::RegisterNode(Registration { facts, ..a_node("n1") }));
    cluster.pass(Millis::from_secs(86_400));
    cluster.advance_all();
    assert_eq!(cluster.state.node(node).trouble.as_ref().unwrap().text, "/data is full");
    cluster.node("n1");
    assert_eq!(cluster.state.node(node).closed(), None);
}

#[test]
fn what_nodes_lack_is_tried_on_three_of_them_and_sets_none_aside() {
    let mut cluster = Cluster::new();
    let nodes = ["n1", "n2", "n3", "n4"].map(|name| cluster.node(name));
    let (run, task) = cluster.run_of(a_task("a", &[]));
    for node in &nodes[..3] {
        let attempt = cluster.place(task, *node).unwrap();
        cluster.end_by_fault(attempt, lacking(), Fault::Lacking);
        assert_eq!(cluster.state.node(*node).closed(), None);
        assert_eq!(cluster.place(task, *node), None, "it is known to lack it");
    }
    let why = "no program /opt/x; tried on n1, n2, n3";
    assert_eq!(cluster.end_of(run), Some(EndReason::StartFailed(why.into())));
}

#[test]
fn a_program_that_another_node_has_is_found_there_without_using_up_a_try() {
    let mut cluster = Cluster::new();
    let (first, second) = (cluster.node("n1"), cluster.node("n2"));
    let (run, task) = cluster.run_of(a_task("a", &[]));
    let attempt = cluster.place(task, first).unwrap();
    cluster.end_by_fault(attempt, lacking(), Fault::Lacking);
    let attempt = cluster.place(task, second).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn a_node_that_is_set_aside_may_have_the_program() {
    let mut cluster = Cluster::new();
    let (first, second) = (cluster.node("n1"), cluster.node("n2"));
    let (_, other) = cluster.run_of(a_task("a", &[]));
    let attempt = cluster.place(other, second).unwrap();
    cluster.end_by_fault(attempt, lacking(), Fault::Node);
    let (run, task) = cluster.run_of(a_task("a", &[]));
    let attempt = cluster.place(task, first).unwrap();
    cluster.end_by_fault(attempt, lacking(), Fault::Lacking);
    assert_eq!(cluster.end_of(run), None, "it waits for n2");
}

#[test]
fn an_array_ends_when_all_nodes_that_fit_lack_its_program() {
    let mut cluster = Cluster::new();
    let nodes = [cluster.node("n1"), cluster.node("n2")];
    cluster.ask(Command::DrainNode { node: "n2".into(), drain: Some(DrainRequest { stop_after: None }) });
    let (run, _) = cluster.run_of(TaskSpec { count: Count::Fixed(5), ..a_task("a", &[]) });
    for index in 0..5 {
        let attempt = cluster.place(cluster.task(run, 0, index), nodes[0]).unwrap();
        cluster.end_by_fault(attempt, lacking(), Fault::Lacking);
    }
    let why = "no program /opt/x; tried on n1; not tried: n2 (draining)";
    assert_eq!(cluster.end_of(run), Some(EndReason::StartFailed(why.into())));
}

#[test]
fn each_task_of_an_array_is_tried_on_three_nodes_at_most_and_says_where() {
    let mut cluster = Cluster::new();
    let nodes = ["n1", "n2", "n3"].map(|name| cluster.node(name));
    let (run, _) = cluster.run_of(TaskSpec { count: Count::Fixed(12), ..a_task("a", &[]) });
    // All of them fail side by side, as many times as they are placed.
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
        live.into_iter().for_each(|attempt| cluster.end_by_fault(attempt, lacking(), Fault::Lacking));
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
fn a_task_with_tries_left_looks_everywhere_again_after_its_pause() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let (run, task) = cluster.run_of(TaskSpec { retry, ..a_task("a", &[]) });
    let attempt = cluster.place(task, node).unwrap();
    cluster.end_by_fault(attempt, lacking(), Fault::Lacking);
    assert!(matches!(cluster.state.task(task).state, TaskState::Backoff { .. }));
    cluster.pass(Millis::from_secs(10));
    cluster.advance();
    let attempt = cluster.place(task, node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn exit_code_zero_after_the_signal_to_stop_is_no_success() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let (run, task) = cluster.run_of(a_task("a", &[]));
    let drain = |cluster: &mut Cluster, stop_after| {
        cluster.ask(Command::DrainNode { node: "n1".into(), drain: Some(DrainRequest { stop_after }) });
    };
    for _ in 0..20 {
        let attempt = cluster.place(task, node).unwrap();
        drain(&mut cluster, Some(Millis(0)));
        cluster.end_as(attempt, EndReason::Succeeded, Fault::Task, true);
        assert_eq!(cluster.state.task(task).state, TaskState::Ready, "it is placed again, however often");
        cluster.ask(Command::DrainNode { node: "n1".into(), drain: None });
    }
    let attempt = cluster.place(task, node).unwrap();
    drain(&mut cluster, Some(Millis(0)));
    cluster.end_as(attempt, EndReason::Succeeded, Fault::Task, false);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded), "it was done before the signal was sent");
}
