//! Tests of registering, losing, draining and removing nodes, and of their reports.
//!
//! `cluster.node(name)` registers a node. Each registration gives it a new epoch, and commands with an older
//! one are rejected. Reports are numbered from 1 within the agent's journal, its record of attempts on disk.
//! `is_stoppable(attempt)` turns false once the attempt has been told to stop.
//!
//! A test node has 4 CPUs. `test_task(name, after)` needs 1 CPU and depends on the tasks at the positions
//! `after`. `cluster.task(run, position, index)` is one array index of the task at that position in the job.
//! `cluster.place(task, node)` returns the new attempt, or `None` if the placement is rejected.

mod disconnect;
mod failures;
mod identity;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptReport, AttemptUpdate, Command, DrainRequest, NodeReport, Placement};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{JournalId, NodeEpoch, NodeHandle, TaskHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ExecutorKind, ProgramSpec, TaskSpec};
use berth_types::model::{FileLocation, NodeState, TaskState};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::testing::Cluster;

#[test]
fn lost_node_requeues_its_tasks() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
    let task = cluster.task(run, 0, 0);
    let attempt = cluster.place(task, node).unwrap();

    let epoch = cluster.state.node(node).epoch;
    cluster.execute(Command::MarkNodeLost { node, epoch });
    assert_eq!(cluster.state.task(task).state, TaskState::Ready);
    assert!(!cluster.state.attempt(attempt).is_live());
    assert_eq!(cluster.place(task, node), None, "a lost node accepts no tasks");

    let other = cluster.node("n2");
    let second = cluster.place(task, other).unwrap();
    cluster.end(second, EndReason::FailedExit(1));
    assert_eq!(cluster.result_of(run), Some(EndReason::FailedExit(1)), "the lost attempt did not count");
}

#[test]
fn reconnected_agent_keeps_attempts_under_new_epoch() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();

    let old = cluster.state.node(node).epoch;
    assert_eq!(cluster.node("n1"), node);
    assert!(cluster.state.attempt(attempt).is_live());

    // Registering again began a new epoch, so commands with the old one are rejected.
    let lost = cluster.execute(Command::MarkNodeLost { node, epoch: old });
    assert_eq!(lost, Reply::Rejected(Rejection::StaleEpoch));

    let ended = AttemptUpdate::Ended {
        reason: EndReason::Succeeded,
        started: None,
        at: cluster.now,
        output: vec![],
        usage: berth_types::model::Usage::default(),
        failure_source: FailureSource::Task,
        stopped: false,
        progress: None,
    };
    let report = NodeReport {
        node,
        epoch: old,
        journal: JournalId(1),
        reports: vec![AttemptReport { sequence: 1, attempt, update: ended }],
    };
    assert_eq!(cluster.execute(Command::Report(report)), Reply::Rejected(Rejection::StaleEpoch));

    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn rejects_report_batch_with_sequence_gap() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[])]));
    let first = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let second = cluster.place(cluster.task(run, 1, 0), node).unwrap();

    let at = cluster.now;
    let report = |sequence, attempt| AttemptReport {
        sequence,
        attempt,
        update: AttemptUpdate::Ended {
            reason: EndReason::Succeeded,
            started: None,
            at,
            output: vec![],
            usage: berth_types::model::Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress: None,
        },
    };
    let missing = |expected| Reply::Rejected(Rejection::ReportMissing { expected });

    assert_eq!(cluster.report_all(node, vec![report(2, second)]), missing(1));
    assert_eq!(cluster.report_all(node, vec![report(1, first), report(3, second)]), missing(2));
    assert!(cluster.state.attempt(first).is_live(), "no report in the batch was applied");
    assert_eq!(cluster.state.node(node).reported, 0);

    assert_eq!(cluster.report_all(node, vec![report(1, first)]), Reply::Reported { up_to: 1 });
    let both = vec![report(1, first), report(2, second)];
    assert_eq!(cluster.report_all(node, both), Reply::Reported { up_to: 2 });
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn ignores_report_about_an_attempt_on_another_node() {
    let mut cluster = Cluster::new();
    let owner = cluster.node("n1");
    let other = cluster.node("n2");
    let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), owner).unwrap();
    let update = AttemptUpdate::Ended {
        reason: EndReason::Succeeded,
        started: None,
        at: cluster.now,
        output: vec![],
        usage: berth_types::model::Usage::default(),
        failure_source: FailureSource::Task,
        stopped: false,
        progress: None,
    };
    let forged = vec![AttemptReport { sequence: 1, attempt, update }];
    assert_eq!(cluster.report_all(other, forged), Reply::Reported { up_to: 1 });
    assert!(cluster.state.attempt(attempt).is_live());
    assert_eq!(cluster.result_of(run), None);
}

#[test]
fn new_journal_restarts_report_sequence() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.report(attempt, AttemptUpdate::Started { at: cluster.now, ports: Vec::new() });
    cluster.end(attempt, EndReason::Succeeded);

    let wiped = berth_types::command::Registration { journal: JournalId(2), ..test_node("n1") };
    cluster.execute(Command::RegisterNode(wiped));

    let again = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    let update = AttemptUpdate::Started { at: cluster.now, ports: Vec::new() };
    let next = AttemptReport { sequence: 2, attempt: again, update: update.clone() };
    assert_eq!(
        cluster.report_all(node, vec![next]),
        Reply::Rejected(Rejection::ReportMissing { expected: 1 })
    );
    assert_eq!(cluster.report(again, update), Reply::Reported { up_to: 1 });
}

#[test]
fn rejects_only_placement_with_stale_epoch() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[])]));
    let epoch = cluster.state.node(node).epoch;
    let placements = vec![
        Placement { task: cluster.task(run, 0, 0), node, epoch: NodeEpoch(epoch.0 - 1) },
        Placement { task: cluster.task(run, 1, 0), node, epoch },
    ];
    let reply = cluster.execute(Command::Place(placements));
    assert_eq!(reply, Reply::Placed { rejected: vec![(0, Rejection::StaleEpoch)] });
}

#[test]
fn placement_respects_capacity_and_executors() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let big = TaskSpec { resources: [("cpu".into(), 3000)].into(), ..test_task("a", &[]) };
    let exec = ProgramSpec::Exec { command: vec![Template::literal("/bin/true")] };
    let run = cluster.run(test_job(
        "j",
        vec![
            big.clone(),
            TaskSpec { name: "b".into(), ..big },
            TaskSpec { program: exec, ..test_task("c", &[]) },
        ],
    ));
    assert!(cluster.place(cluster.task(run, 0, 0), node).is_some());
    assert_eq!(cluster.place(cluster.task(run, 1, 0), node), None);
    assert_eq!(
        cluster.state.class(cluster.state.step_class(cluster.state.step(cluster.step(run, 2)))).executor,
        ExecutorKind::Exec
    );
    assert_eq!(cluster.place(cluster.task(run, 2, 0), node), None);
}

#[test]
fn draining_node_rejects_placements_and_preempts_at_deadline() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[]), test_task("b", &[])]));
    let task = cluster.task(run, 0, 0);
    let attempt = cluster.place(task, node).unwrap();

    let drain = Some(DrainRequest { stop_after: Some(Millis(1000)), force: false });
    cluster.execute(Command::DrainNode { node: "n1".into(), drain });
    assert_eq!(cluster.place(cluster.task(run, 1, 0), node), None);

    cluster.sleep(Millis(1000));
    cluster.advance();
    assert!(!cluster.is_stoppable(attempt));
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(cluster.state.task(task).state, TaskState::Ready, "preempted, not failed");

    cluster.execute(Command::DrainNode { node: "n1".into(), drain: None });
    assert!(cluster.place(task, node).is_some());
}

#[test]
fn removes_only_drained_empty_node_and_allows_readmission() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();

    let remove = Command::RemoveNode { node: "n1".into(), dead: false };
    assert_eq!(cluster.execute(remove.clone()), Reply::Rejected(Rejection::NodeInService("n1".into())));

    cluster.execute(Command::DrainNode {
        node: "n1".into(),
        drain: Some(DrainRequest { stop_after: None, force: false }),
    });
    assert!(matches!(
        cluster.execute(remove.clone()),
        Reply::Rejected(Rejection::NodeBusy { attempts: 1, .. })
    ));

    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.execute(remove), Reply::Done);

    cluster.execute(Command::AdmitNode { node: "n1".into() });
    let again = cluster.node("n1");
    assert_ne!(again, node);
    assert_eq!(cluster.state.node(again).state, NodeState::Ready);
}

#[test]
fn run_directory_pins_tasks_to_node() {
    let mut cluster = Cluster::new();
    let first = cluster.node("n1");
    let second = cluster.node("n2");
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let task = |name| TaskSpec { env: env.clone(), ..test_task(name, &[]) };
    let run = cluster.run(test_job("j", vec![task("a"), task("b"), test_task("c", &[])]));

    cluster.place(cluster.task(run, 0, 0), first).unwrap();
    assert_eq!(cluster.state.run(run).files, Some(FileLocation::Node(first)));

    assert_eq!(cluster.place(cluster.task(run, 1, 0), second), None);
    assert!(cluster.place(cluster.task(run, 2, 0), second).is_some(), "it does not use the directory");
    assert!(cluster.place(cluster.task(run, 1, 0), first).is_some());
}

#[test]
fn cancelled_drain_does_not_affect_later_graceful_drain() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run =
        cluster.run(test_job("j", (0..4).map(|position| test_task(&format!("t{position}"), &[])).collect()));
    let attempts: Vec<_> =
        (0..4).map(|position| cluster.place(cluster.task(run, position, 0), node).unwrap()).collect();

    // With a budget of two transitions per log entry, an immediate drain stops only two attempts at first.
    cluster.state.limits.transitions = 2;
    let drain = |stop_after| Command::DrainNode {
        node: "n1".into(),
        drain: Some(DrainRequest { stop_after, force: false }),
    };
    cluster.execute(drain(Some(Millis(0))));
    let stopped =
        |cluster: &Cluster| attempts.iter().filter(|attempt| !cluster.is_stoppable(**attempt)).count();
    assert_eq!(stopped(&cluster), 2, "a timer stops the rest");

    // The leftover timer must not stop the others under a new drain that has no deadline.
    cluster.execute(Command::DrainNode { node: "n1".into(), drain: None });
    cluster.execute(drain(None));
    cluster.advance_all();
    assert_eq!(stopped(&cluster), 2);
    cluster.execute(drain(Some(Millis(0))));
    cluster.advance_all();
    assert_eq!(stopped(&cluster), 4);
}

#[test]
fn rejects_removing_node_with_files_of_active_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let task = |name, after: &[u16]| TaskSpec { env: env.clone(), ..test_task(name, after) };
    let run = cluster.run(test_job("j", vec![task("a", &[]), task("b", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);

    let epoch = cluster.state.node(node).epoch;
    cluster.execute(Command::MarkNodeLost { node, epoch });
    let remove = || Command::RemoveNode { node: "n1".into(), dead: false };
    let rejected = Rejection::NodeHasFiles { node: "n1".into(), runs: 1 };
    assert_eq!(cluster.execute(remove()), Reply::Rejected(rejected));

    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
    assert_eq!(cluster.execute(remove()), Reply::Done);
}

/// Starts a run whose directory is on `node`, and returns a pending task that needs the directory.
fn pin_task_to(cluster: &mut Cluster, node: NodeHandle) -> TaskHandle {
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let task = |name, after: &[u16]| TaskSpec { env: env.clone(), ..test_task(name, after) };
    let run = cluster.run(test_job("pinned", vec![task("a", &[]), task("b", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    cluster.task(run, 1, 0)
}

/// A cordoned node accepts nothing. A draining node accepts the tasks that need its files, so that their runs
/// can finish.
#[test]
fn draining_node_accepts_tasks_of_its_runs_until_the_deadline() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let task = pin_task_to(&mut cluster, node);
    cluster.execute(Command::CordonNode { node: "n1".into() });
    assert_eq!(cluster.place(task, node), None);

    let drain = Some(DrainRequest { stop_after: Some(Millis(1000)), force: false });
    cluster.execute(Command::DrainNode { node: "n1".into(), drain });
    assert!(!cluster.state.is_drained(node));
    let attempt = cluster.place(task, node).unwrap();

    cluster.sleep(Millis(1000));
    cluster.advance();
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert!(cluster.state.is_drained(node));
    assert_eq!(cluster.place(task, node), None);

    cluster.execute(Command::DrainNode { node: "n1".into(), drain: None });
    assert!(cluster.place(task, node).is_some());
}

#[test]
fn shutdown_stops_attempts_like_a_drain_and_ends_with_the_next_registration() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let task = pin_task_to(&mut cluster, node);
    let attempt = cluster.place(task, node).unwrap();

    for (shutting_down, keeps_running) in [(false, true), (true, false)] {
        let mut registration = test_node("n1");
        registration.facts.unhealthy = Some("it is shutting down".to_owned());
        registration.facts.shutting_down = shutting_down;
        cluster.execute(Command::RegisterNode(registration));
        assert_eq!(cluster.is_stoppable(attempt), keeps_running);
    }

    cluster.end(attempt, EndReason::FailedExit(1));
    assert_eq!(cluster.place(task, node), None);
    cluster.node("n1");
    assert!(cluster.place(task, node).is_some());
}
