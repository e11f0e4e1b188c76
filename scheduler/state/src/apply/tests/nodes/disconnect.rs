//! Tests of disconnected nodes.

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, Registration};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{AttemptHandle, JournalId, NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{OnDisconnect, TaskSpec};
use berth_types::model::{NodeState, TaskState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::testing::Cluster;

const SECOND: u64 = 1_000;

fn with(on_disconnect: Option<OnDisconnect>) -> TaskSpec {
    TaskSpec { on_disconnect, ..a_task("a", &[]) }
}

/// Runs a task on `n1`, beside an idle `n2`.
fn running(task: TaskSpec) -> (Cluster, [NodeHandle; 2], RunHandle, AttemptHandle) {
    let mut cluster = Cluster::new();
    let nodes = [cluster.node("n1"), cluster.node("n2")];
    let run = cluster.run(a_job("j", vec![task]));
    let attempt = cluster.place(cluster.task(run, 0, 0), nodes[0]).unwrap();
    (cluster, nodes, run, attempt)
}

impl Cluster {
    pub(in crate::apply::tests) fn lose(&mut self, node: NodeHandle) {
        let epoch = self.state.node(node).epoch;
        assert_eq!(self.ask(Command::LoseNode { node, epoch }), Reply::Done);
    }

    fn give_up(&mut self, node: NodeHandle, silent_for: u64) -> Reply {
        let epoch = self.state.node(node).epoch;
        self.ask(Command::GiveUp { node, epoch, silent_for: Millis(silent_for) })
    }

    fn wiped(&mut self, name: &str, journal: u128) -> Reply {
        self.ask(Command::RegisterNode(Registration { journal: JournalId(journal), ..a_node(name) }))
    }
}

#[test]
fn what_a_lost_node_runs_is_waited_for_until_it_must_be_gone() {
    let (mut cluster, [lost, other], run, attempt) =
        running(with(Some(OnDisconnect::StopAfter(Millis(30_000)))));
    let task = cluster.task(run, 0, 0);
    cluster.lose(lost);
    cluster.pass(Millis::from_secs(86_400));
    cluster.advance_all();
    assert!(cluster.state.attempt(attempt).is_live(), "no time that passes here says anything of the node");
    cluster.give_up(lost, 40_029);
    assert_eq!(cluster.place(task, other), None);
    // Thirty seconds, a thousandth for clocks that differ, and the grace.
    cluster.give_up(lost, 40_030);
    assert!(cluster.place(task, other).is_some());
}

#[test]
fn what_a_lost_node_runs_still_counts_for_its_tenant_and_its_end_counts_when_it_is_back() {
    let (mut cluster, [lost, _], run, attempt) = running(with(None));
    cluster.lose(lost);
    let tenant = cluster.state.tenant_named("default").unwrap();
    assert!(!cluster.state.index().used_by(tenant).is_empty());
    assert_eq!(cluster.node("n1"), lost);
    assert!(cluster.state.attempt(attempt).is_live());
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
    assert_eq!(cluster.state.task(cluster.task(run, 0, 0)).attempts, 1);
}

#[test]
fn what_may_be_replaced_goes_elsewhere_with_the_lease_and_what_is_kept_when_its_machine_is_dead() {
    let (mut cluster, [lost, other], run, attempt) = running(with(Some(OnDisconnect::Replace)));
    cluster.lose(lost);
    assert!(!cluster.state.attempt(attempt).is_live());
    assert!(cluster.place(cluster.task(run, 0, 0), other).is_some());

    let (mut cluster, [lost, other], run, attempt) = running(with(Some(OnDisconnect::KeepRunning)));
    cluster.lose(lost);
    cluster.give_up(lost, u64::MAX);
    assert!(cluster.state.attempt(attempt).is_live());
    let dead = Command::RemoveNode { node: "n1".into(), dead: true };
    assert_eq!(cluster.ask(dead), Reply::Done);
    assert!(cluster.state.tables().nodes.get(lost).is_none());
    assert!(cluster.place(cluster.task(run, 0, 0), other).is_some());
}

#[test]
fn the_rule_of_the_cluster_holds_for_what_is_placed_after_it_was_set() {
    let (mut cluster, [lost, _], run, before) =
        running(TaskSpec { count: berth_types::job_spec::Count::Fixed(2), ..with(None) });
    assert_eq!(cluster.state.give_up_after(cluster.state.attempt(before)), Some(Millis(610_600)));
    assert_eq!(cluster.ask(Command::SetStopAfter { seconds: 60 }), Reply::Done);
    let after = cluster.place(cluster.task(run, 0, 1), lost).unwrap();
    cluster.lose(lost);
    cluster.give_up(lost, 71 * SECOND);
    assert!(cluster.state.attempt(before).is_live());
    assert!(!cluster.state.attempt(after).is_live());
    assert!(matches!(cluster.ask(Command::SetStopAfter { seconds: 4 }), Reply::Refused(Refusal::Invalid(_))));
}

#[test]
fn a_node_that_was_heard_of_again_gives_nothing_up() {
    let (mut cluster, [lost, _], _, attempt) = running(with(None));
    let epoch = cluster.state.node(lost).epoch;
    let give_up = || Command::GiveUp { node: lost, epoch, silent_for: Millis(u64::MAX) };
    assert_eq!(cluster.ask(give_up()), Reply::Refused(Refusal::StaleEpoch), "it is not lost");
    cluster.lose(lost);
    cluster.node("n1");
    assert_eq!(cluster.ask(give_up()), Reply::Refused(Refusal::StaleEpoch));
    cluster.lose(lost);
    assert_eq!(cluster.ask(give_up()), Reply::Refused(Refusal::StaleEpoch), "that was another silence");
    assert!(cluster.state.attempt(attempt).is_live());
}

#[test]
fn another_machine_may_take_the_name_while_the_first_one_may_still_run_tasks() {
    let (mut cluster, [first, _], run, attempt) = running(with(None));
    let task = cluster.task(run, 0, 0);
    let Reply::Registered { node: second, .. } = cluster.wiped("n1", 2) else { panic!() };
    assert_ne!(second, first);
    assert_eq!(cluster.state.node_named("n1"), Some(second));
    assert!(cluster.state.attempt(attempt).is_live());
    assert_eq!(cluster.place(task, second), None, "it may still run on the first one");
    cluster.give_up(first, 611 * SECOND);
    assert!(cluster.state.tables().nodes.get(first).is_none(), "its record goes with its last attempt");
    assert!(cluster.place(task, second).is_some());
}

#[test]
fn a_machine_that_returns_after_its_name_was_taken_keeps_its_tasks() {
    let (mut cluster, [first, _], run, attempt) = running(with(Some(OnDisconnect::KeepRunning)));
    cluster.lose(first);
    let Reply::Registered { node: second, .. } = cluster.wiped("n1", 2) else { panic!() };
    let Reply::Registered { node: back, .. } = cluster.wiped("n1", 1) else { panic!() };
    assert_eq!((back, cluster.state.node_named("n1")), (first, Some(first)));
    assert!(cluster.state.tables().nodes.get(second).is_none(), "it had nothing");
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), Some(EndReason::Succeeded));
}

#[test]
fn a_new_machine_does_not_go_on_with_runs_whose_files_the_old_one_had() {
    let mut cluster = Cluster::new();
    let first = cluster.node("n1");
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let files = |name: &str, after: &[u16]| TaskSpec { env: env.clone(), ..a_task(name, after) };
    let run = cluster.run(a_job("j", vec![files("split", &[]), files("clean", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), first).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.end_of(run), None);
    cluster.wiped("n1", 2);
    assert!(matches!(cluster.end_of(run), Some(EndReason::StartFailed(_))), "{:?}", cluster.end_of(run));
}

#[test]
fn a_dead_machine_whose_name_was_taken_is_named_by_it() {
    let (mut cluster, [first, _], run, _) = running(with(None));
    cluster.wiped("n1", 2);
    let dead = || Command::RemoveNode { node: "n1".into(), dead: true };
    assert_eq!(cluster.ask(dead()), Reply::Done);
    assert!(cluster.state.tables().nodes.get(first).is_none());
    let second = cluster.state.node_named("n1").unwrap();
    assert!(cluster.place(cluster.task(run, 0, 0), second).is_some());
    assert_eq!(cluster.ask(dead()), Reply::Refused(Refusal::NodeInService("n1".into())));
}

#[test]
fn more_than_fits_into_an_entry_is_given_up_in_several() {
    for dead in [false, true] {
        let mut cluster = Cluster::new();
        let (node, other) = (cluster.node("n1"), cluster.node("n2"));
        let run = cluster.run(a_job("j", (0..4).map(|place| a_task(&format!("t{place}"), &[])).collect()));
        for place in 0..4 {
            cluster.place(cluster.task(run, place, 0), node).unwrap();
        }
        cluster.state.ceilings.transitions = 2;
        cluster.lose(node);
        assert_eq!(cluster.state.index().attempts_on(node).count(), 2);
        if dead {
            cluster.ask(Command::RemoveNode { node: "n1".into(), dead });
        }
        cluster.advance_all();
        assert_eq!(cluster.state.index().attempts_on(node).count(), 0);
        assert_eq!(cluster.state.tables().nodes.get(node).is_none(), dead);
        assert!(cluster.place(cluster.task(run, 3, 0), other).is_some());
    }
}

#[test]
fn what_needs_files_of_a_dead_machine_ends_and_says_so() {
    let mut cluster = Cluster::new();
    let (node, other) = (cluster.node("n1"), cluster.node("n2"));
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let files = |name: &str, after: &[u16]| TaskSpec { env: env.clone(), ..a_task(name, after) };
    let run = cluster.run(a_job("j", vec![files("a", &[]), files("b", &[0]), a_task("c", &[])]));
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let free = cluster.place(cluster.task(run, 2, 0), other).unwrap();
    cluster.lose(node);
    cluster.ask(Command::RemoveNode { node: "n1".into(), dead: true });
    assert!(cluster.state.attempt(free).is_live(), "it needs no files");
    cluster.end(free, EndReason::Succeeded);
    let Some(EndReason::StartFailed(why)) = cluster.end_of(run) else { panic!("{:?}", cluster.end_of(run)) };
    assert_eq!(&*why, "the run's files were on node n1 alone, and that machine is gone");
}

#[test]
fn a_removed_node_stays_out_until_it_is_admitted_and_another_machine_may_take_its_name() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.lose(node);
    assert_eq!(cluster.ask(Command::RemoveNode { node: "n1".into(), dead: false }), Reply::Done);
    let again = || Command::RegisterNode(a_node("n1"));
    let out = Reply::Refused(Refusal::NodeRemoved("n1".into()));
    assert_eq!(cluster.ask(again()), out);
    assert!(matches!(cluster.wiped("n1", 2), Reply::Registered { .. }));
    assert_eq!(cluster.ask(again()), out);
    let admit = |name: &str| Command::AdmitNode { node: name.into() };
    assert_eq!(cluster.ask(admit("n1")), Reply::Done);
    assert_eq!(cluster.ask(admit("n1")), Reply::Done, "asked twice it is the same");
    assert!(matches!(cluster.ask(again()), Reply::Registered { .. }));
    assert_eq!(cluster.ask(admit("n7")), Reply::Refused(Refusal::UnknownNode("n7".into())));
}

#[test]
fn the_oldest_removal_is_forgotten_when_there_are_too_many() {
    let mut cluster = Cluster::new();
    cluster.state.ceilings.removed = 2;
    for number in 1..=3 {
        let name = format!("n{number}");
        cluster.pass(Millis(1));
        cluster.wiped(&name, number);
        cluster.lose(cluster.state.node_named(&name).unwrap());
        cluster.ask(Command::RemoveNode { node: name, dead: true });
    }
    assert!(matches!(cluster.wiped("n1", 1), Reply::Registered { .. }));
    assert!(matches!(cluster.wiped("n2", 2), Reply::Refused(Refusal::NodeRemoved(_))));
}

#[test]
fn a_task_that_is_lost_sixteen_times_in_a_day_ends_and_drains_never_end_one() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![with(Some(OnDisconnect::Replace)), a_task("b", &[])]));
    let (lost, drained) = (cluster.task(run, 0, 0), cluster.task(run, 1, 0));
    let lose = |cluster: &mut Cluster, times: usize| {
        for _ in 0..times {
            cluster.place(lost, node).unwrap();
            cluster.lose(node);
            cluster.node("n1");
        }
    };
    lose(&mut cluster, 15);
    cluster.pass(Millis::from_secs(86_401));
    lose(&mut cluster, 15);
    assert_eq!(cluster.state.task(lost).state, TaskState::Ready, "the first fifteen were long ago");
    for _ in 0..40 {
        let attempt = cluster.place(drained, node).unwrap();
        let drain = Some(berth_types::command::DrainRequest { stop_after: Some(Millis(0)) });
        cluster.ask(Command::DrainNode { node: "n1".into(), drain });
        cluster.end(attempt, EndReason::FailedSignal(15));
        cluster.ask(Command::DrainNode { node: "n1".into(), drain: None });
    }
    assert_eq!(cluster.state.task(drained).state, TaskState::Ready);
    lose(&mut cluster, 1);
    assert_eq!(cluster.state.task(lost).state, TaskState::Ended(EndReason::NodeLost));
}

#[test]
fn an_outage_that_is_ended_early_is_remembered_as_it_was_announced() {
    let mut cluster = Cluster::new();
    let start = cluster.state.time();
    assert_eq!(cluster.ask(Command::Hold { span: Some(Millis(7_200_000)) }), Reply::Done);
    let announced = cluster.state.tables().header.hold.unwrap();
    assert_eq!(announced.until, announced.announced);
    assert!(announced.until > start + Millis(7_199_999));
    cluster.pass(Millis(60_000));
    cluster.ask(Command::Hold { span: None });
    let ended = cluster.state.tables().header.hold.unwrap();
    assert_eq!((ended.until, ended.announced), (cluster.state.time(), announced.announced));
    let years = Millis(u64::MAX);
    assert!(matches!(cluster.ask(Command::Hold { span: Some(years) }), Reply::Refused(Refusal::Invalid(_))));
}

#[test]
fn a_lost_node_with_attempts_is_removed_only_as_a_dead_one() {
    let (mut cluster, [lost, _], ..) = running(with(None));
    let remove = |dead| Command::RemoveNode { node: "n1".into(), dead };
    assert_eq!(cluster.ask(remove(true)), Reply::Refused(Refusal::NodeInService("n1".into())));
    cluster.lose(lost);
    assert!(matches!(cluster.ask(remove(false)), Reply::Refused(Refusal::NodeBusy { attempts: 1, .. })));
    assert!(matches!(cluster.state.node(lost).state, NodeState::Lost { .. }));
    assert_eq!(cluster.ask(remove(true)), Reply::Done);
}
