mod disconnect;
mod faults;

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{AttemptReport, AttemptUpdate, Command, DrainRequest, NodeReport, Placement};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{JournalId, NodeEpoch};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ExecutorKind, ProgramSpec, TaskSpec};
use berth_types::model::{Files, NodeState, TaskState};
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Millis;

use crate::testing::{Cluster, submit};

#[test]
fn a_lost_node_returns_its_tasks_to_the_queue() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[])]));
    let task = cluster.task(run, 0, 0);
    let attempt = cluster.place(task, node).unwrap();
    let epoch = cluster.state.node(node).epoch;
    cluster.ask(Command::LoseNode { node, epoch });
    assert_eq!(cluster.state.task(task).state, TaskState::Ready);
    assert!(!cluster.state.attempt(attempt).is_live());
    assert_eq!(cluster.place(task, node), None, "a lost node takes nothing");
    let other = cluster.node("n2");
    let second = cluster.place(task, other).unwrap();
    cluster.end(second, EndReason::FailedExit(1));
    assert_eq!(cluster.end_of(run), Some(EndReason::FailedExit(1)), "the lost attempt did not count");
}

#[test]
fn an_agent_that_comes_back_keeps_its_attempts_under_a_new_epoch() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let old = cluster.state.node(node).epoch;
    assert_eq!(cluster.node("n1"), node);
    assert!(cluster.state.attempt(attempt).is_live());
    let lost = cluster.ask(Command::LoseNode { node, epoch: old });
    assert_eq!(lost, Reply::Refused(Refusal::StaleEpoch));
    let ended = AttemptUpdate::Ended {
        reason: EndReason::Succeeded,
        started: None,
        at: cluster.now,
        output: vec![],
        usage: berth_types::model::Usage::default(),
        fault: Fault::Task,
        stopped: false,
        progress: None,
    };
    let report = NodeReport {
        node,
        epoch: old,
        journal: JournalId(1),
        reports: vec![AttemptReport { sequence: 1, attempt, update: ended }],
    };
    assert_eq!(cluster.ask(Command::Report(report)), Reply::Refused(Refusal::StaleEpoch));
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn reports_behind_a_missing_one_are_refused_whole_until_it_is_sent() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[])]));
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
            fault: Fault::Task,
            stopped: false,
            progress: None,
        },
    };
    let missing = |expected| Reply::Refused(Refusal::ReportMissing { expected });
    assert_eq!(cluster.report_all(node, vec![report(2, second)]), missing(1));
    assert_eq!(cluster.report_all(node, vec![report(1, first), report(3, second)]), missing(2));
    assert!(cluster.state.attempt(first).is_live(), "nothing of it is taken");
    assert_eq!(cluster.state.node(node).reported, 0);
    assert_eq!(cluster.report_all(node, vec![report(1, first)]), Reply::Reported { up_to: 1 });
    let both = vec![report(1, first), report(2, second)];
    assert_eq!(cluster.report_all(node, both), Reply::Reported { up_to: 2 });
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn another_journal_counts_its_reports_from_one() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.report(attempt, AttemptUpdate::Started { at: cluster.now, ports: Vec::new() });
    cluster.end(attempt, EndReason::Succeeded);
    let wiped = berth_types::command::Registration { journal: JournalId(2), ..a_node("n1") };
    cluster.ask(Command::RegisterNode(wiped));
    let again = cluster.place(cluster.task(run, 1, 0), node).unwrap();
    let update = AttemptUpdate::Started { at: cluster.now, ports: Vec::new() };
    let next = AttemptReport { sequence: 2, attempt: again, update: update.clone() };
    assert_eq!(cluster.report_all(node, vec![next]), Reply::Refused(Refusal::ReportMissing { expected: 1 }));
    assert_eq!(cluster.report(again, update), Reply::Reported { up_to: 1 });
}

#[test]
fn a_placement_of_an_older_epoch_is_refused_singly() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[])]));
    let epoch = cluster.state.node(node).epoch;
    let placements = vec![
        Placement { task: cluster.task(run, 0, 0), node, epoch: NodeEpoch(epoch.0 - 1) },
        Placement { task: cluster.task(run, 1, 0), node, epoch },
    ];
    let reply = cluster.ask(Command::Place(placements));
    assert_eq!(reply, Reply::Placed { refused: vec![(0, Refusal::StaleEpoch)] });
}

#[test]
fn a_node_takes_no_more_than_its_capacity_and_only_what_it_can_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let big = TaskSpec { resources: [("cpu".into(), 3000)].into(), ..a_task("a", &[]) };
    let exec = ProgramSpec::Exec { command: vec![Template::literal("/bin/true")], image: None };
    let run = cluster.run(a_job(
        "j",
        vec![
            big.clone(),
            TaskSpec { name: "b".into(), ..big },
            TaskSpec { program: exec, ..a_task("c", &[]) },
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
fn a_draining_node_takes_nothing_and_gives_back_its_attempts_at_the_deadline() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[])]));
    let task = cluster.task(run, 0, 0);
    let attempt = cluster.place(task, node).unwrap();
    let drain = Some(DrainRequest { stop_after: Some(Millis(1000)) });
    cluster.ask(Command::DrainNode { node: "n1".into(), drain });
    assert_eq!(cluster.place(cluster.task(run, 1, 0), node), None);
    cluster.pass(Millis(1000));
    cluster.advance();
    assert!(!cluster.may_be_stopped(attempt));
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(cluster.state.task(task).state, TaskState::Ready, "preempted, not failed");
    cluster.ask(Command::DrainNode { node: "n1".into(), drain: None });
    assert!(cluster.place(task, node).is_some());
}

#[test]
fn a_node_can_be_removed_only_when_it_is_out_of_service_and_empty_and_its_name_can_return() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let remove = Command::RemoveNode { node: "n1".into(), dead: false };
    assert_eq!(cluster.ask(remove.clone()), Reply::Refused(Refusal::NodeInService("n1".into())));
    cluster.ask(Command::DrainNode { node: "n1".into(), drain: Some(DrainRequest { stop_after: None }) });
    assert!(matches!(cluster.ask(remove.clone()), Reply::Refused(Refusal::NodeBusy { attempts: 1, .. })));
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.ask(remove), Reply::Done);
    cluster.ask(Command::AdmitNode { node: "n1".into() });
    let again = cluster.node("n1");
    assert_ne!(again, node);
    assert_eq!(cluster.state.node(again).state, NodeState::Ready);
}

#[test]
fn tasks_that_use_the_run_directory_stay_where_the_files_are() {
    let mut cluster = Cluster::new();
    let (first, second) = (cluster.node("n1"), cluster.node("n2"));
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let task = |name| TaskSpec { env: env.clone(), ..a_task(name, &[]) };
    let run = cluster.run(a_job("j", vec![task("a"), task("b"), a_task("c", &[])]));
    cluster.place(cluster.task(run, 0, 0), first).unwrap();
    assert_eq!(cluster.state.run(run).files, Some(Files::Node(first)));
    assert_eq!(cluster.place(cluster.task(run, 1, 0), second), None);
    assert!(cluster.place(cluster.task(run, 2, 0), second).is_some(), "it does not use the directory");
    assert!(cluster.place(cluster.task(run, 1, 0), first).is_some());
}

#[test]
fn a_drain_that_is_called_off_stops_nothing_of_a_later_gentle_one() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.transitions = 2;
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", (0..4).map(|place| a_task(&format!("t{place}"), &[])).collect()));
    let attempts: Vec<_> =
        (0..4).map(|place| cluster.place(cluster.task(run, place, 0), node).unwrap()).collect();
    let drain =
        |stop_after| Command::DrainNode { node: "n1".into(), drain: Some(DrainRequest { stop_after }) };
    cluster.ask(drain(Some(Millis(0))));
    let stopped =
        |cluster: &Cluster| attempts.iter().filter(|attempt| !cluster.may_be_stopped(**attempt)).count();
    assert_eq!(stopped(&cluster), 2, "the others are left to a timer");
    cluster.ask(Command::DrainNode { node: "n1".into(), drain: None });
    cluster.ask(drain(None));
    cluster.advance_all();
    assert_eq!(stopped(&cluster), 2);
    cluster.ask(drain(Some(Millis(0))));
    cluster.advance_all();
    assert_eq!(stopped(&cluster), 4);
}

#[test]
fn a_node_that_alone_has_the_files_of_an_active_run_is_not_removed() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let task = |name, after: &[u16]| TaskSpec { env: env.clone(), ..a_task(name, after) };
    let run = cluster.run(a_job("j", vec![task("a", &[]), task("b", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    let epoch = cluster.state.node(node).epoch;
    cluster.ask(Command::LoseNode { node, epoch });
    let remove = || Command::RemoveNode { node: "n1".into(), dead: false };
    let refused = Refusal::NodeHasFiles { node: "n1".into(), runs: 1 };
    assert_eq!(cluster.ask(remove()), Reply::Refused(refused));
    cluster.ask(Command::CancelRun { run: cluster.state.run(run).id });
    assert_eq!(cluster.ask(remove()), Reply::Done);
}

#[test]
fn names_of_resources_have_an_end_and_a_refused_registration_leaves_none() {
    let mut cluster = Cluster::new();
    cluster.node("n1");
    let known = cluster.state.tables().resources.len();
    cluster.state.ceilings.resources = known + 1;
    let mut wide = a_node("n2");
    wide.facts.capacity.extend([("gpu".to_owned(), 1), ("tpu".to_owned(), 1)]);
    assert!(matches!(cluster.ask(Command::RegisterNode(wide)), Reply::Refused(Refusal::Full { .. })));
    assert_eq!(cluster.state.tables().resources.len(), known);
    cluster.node("n2");
    let asks = |name: &str| {
        let task = TaskSpec { resources: [(name.to_owned(), 1)].into(), ..a_task("a", &[]) };
        submit(a_job(name, vec![task]), None)
    };
    assert!(matches!(cluster.ask(asks("gpu")), Reply::Submitted { .. }));
    assert!(matches!(cluster.ask(asks("tpu")), Reply::Refused(Refusal::Full { .. })));
}
