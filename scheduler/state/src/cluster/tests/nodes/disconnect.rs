//! Tests of disconnected nodes.
//!
//! A node is lost when its lease expires, but its tasks may still be running. They are abandoned, and can be
//! placed again, only as their `on_disconnect` policy allows. By default, that is after 610.6 s: a timeout of
//! 600 s, 0.1% for clock drift, and 10 s to stop. A host is identified by its journal ID, which is 1 for
//! `cluster.node(name)`. Calling that again reconnects the node.
//!
//! A test node has 4 CPUs. `test_task(name, after)` needs 1 CPU and depends on the tasks at the positions
//! `after`. `cluster.task(run, position, index)` is one array index of the task at that position in the job.
//! `cluster.place(task, node)` returns the new attempt, or `None` if the placement is rejected.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptUpdate, Command, DrainRequest, Registration, UpdateMask};
use berth_types::encoding::Bytes;
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, JournalId, NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Condition, ConditionKind, ExecutorKind, OnDisconnect, ProgramSpec, TaskSpec, Wait,
};
use berth_types::model::{NodeState, PoolSpec, Scaling, TaskState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::testing::Cluster;

const SECOND: u64 = 1_000;

fn with(on_disconnect: Option<OnDisconnect>) -> TaskSpec {
    TaskSpec { on_disconnect, ..test_task("a", &[]) }
}

/// Runs a task on `n1` while `n2` is idle.
fn running(task: TaskSpec) -> (Cluster, [NodeHandle; 2], RunHandle, AttemptHandle) {
    let mut cluster = Cluster::new();
    let nodes = [cluster.node("n1"), cluster.node("n2")];
    let run = cluster.run(test_job("j", vec![task]));
    let attempt = cluster.place(cluster.task(run, 0, 0), nodes[0]).unwrap();
    (cluster, nodes, run, attempt)
}

impl Cluster {
    pub(crate) fn lose(&mut self, node: NodeHandle) {
        let epoch = self.state.node(node).epoch;
        assert_eq!(self.execute(Command::MarkNodeLost { node, epoch }), Reply::Done);
    }

    /// Reports, as the leader does, that a node has been disconnected for this many milliseconds.
    fn abandon(&mut self, node: NodeHandle, disconnected_for: u64) -> Reply {
        let epoch = self.state.node(node).epoch;
        let disconnected_for = Millis(disconnected_for);
        self.execute(Command::AbandonAttempts { node, epoch, disconnected_for, outage: Millis(0) })
    }

    fn register_with_journal(&mut self, name: &str, journal: u128) -> Reply {
        self.execute(Command::RegisterNode(Registration { journal: JournalId(journal), ..test_node(name) }))
    }
}

#[test]
fn waits_for_disconnect_timeout_before_rescheduling() {
    let (mut cluster, [lost, other], run, attempt) =
        running(with(Some(OnDisconnect::StopAfter(Millis(30_000)))));
    let task = cluster.task(run, 0, 0);
    cluster.lose(lost);
    cluster.sleep(Millis::from_secs(86_400));
    cluster.advance_all();
    assert!(cluster.state.attempt(attempt).is_live(), "elapsed state time alone does not abandon an attempt");
    cluster.abandon(lost, 40_029);
    assert_eq!(cluster.place(task, other), None);
    // The 30 s timeout, plus 0.1% for clock drift, plus the grace period.
    cluster.abandon(lost, 40_030);
    assert!(cluster.place(task, other).is_some());
}

#[test]
fn attempt_on_lost_node_counts_toward_quota_and_can_finish() {
    let (mut cluster, [lost, _], run, attempt) = running(with(None));
    cluster.lose(lost);
    let tenant = cluster.state.tenant_named("default").unwrap();
    assert!(!cluster.state.index().used_by(tenant).is_empty());
    assert_eq!(cluster.node("n1"), lost);
    assert!(cluster.state.attempt(attempt).is_live());
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
    assert_eq!(cluster.state.task(cluster.task(run, 0, 0)).attempts, 1);
}

#[test]
fn replace_reschedules_on_lease_expiry_and_keep_running_on_death() {
    let (mut cluster, [lost, other], run, attempt) = running(with(Some(OnDisconnect::Replace)));
    cluster.lose(lost);
    assert!(!cluster.state.attempt(attempt).is_live());
    assert!(cluster.place(cluster.task(run, 0, 0), other).is_some());

    let (mut cluster, [lost, other], run, attempt) = running(with(Some(OnDisconnect::KeepRunning)));
    cluster.lose(lost);
    cluster.abandon(lost, u64::MAX);
    assert!(cluster.state.attempt(attempt).is_live());
    let dead = Command::RemoveNode { node: "n1".into(), dead: true };
    assert_eq!(cluster.execute(dead), Reply::Done);
    assert!(cluster.state.tables().nodes().get(lost).is_none());
    assert!(cluster.place(cluster.task(run, 0, 0), other).is_some());
}

#[test]
fn outage_keeps_an_attempt_unless_its_task_or_a_person_says_otherwise() {
    let is_kept = |on_disconnect, act: fn(&mut Cluster, RunHandle)| {
        let (mut cluster, nodes, run, attempt) = running(with(on_disconnect));
        nodes.iter().for_each(|node| cluster.lose(*node));
        act(&mut cluster, run);

        cluster.abandon(nodes[0], 86_400 * SECOND);
        cluster.state.attempt(attempt).is_live()
    };
    let cancel = |cluster: &mut Cluster, run| {
        let run = cluster.state.run(run).id;
        cluster.execute(Command::CancelRun { run, skip_finally: false });
    };
    let drain = |cluster: &mut Cluster, _| {
        let drain = Some(DrainRequest { stop_after: None, force: false });
        cluster.execute(Command::DrainNode { node: "n1".into(), drain });
    };
    let add_pool = |cluster: &mut Cluster, _| {
        let mut scaling = Scaling { provider: "cloud".into(), max: 1, ..Scaling::default() };
        scaling.shape.resources = test_node("n1").facts.capacity;
        let spec = PoolSpec { scaling: Some(scaling), ..PoolSpec::new("spare") };
        cluster.execute(Command::ApplyPool { spec, mask: UpdateMask::all() });
    };

    assert!(is_kept(None, |_, _| {}));
    assert!(!is_kept(Some(OnDisconnect::StopAfter(Millis(600 * SECOND))), |_, _| {}));
    assert!(!is_kept(None, cancel));
    assert!(!is_kept(None, drain));
    assert!(!is_kept(None, add_pool));
}

/// The grace period is 40 s, or 300 s if many nodes are silent, which points to a network problem.
#[test]
fn a_task_that_is_replaced_by_default_waits_for_the_grace_period() {
    for (silent, grace) in [(1, 40 * SECOND), (2, 300 * SECOND)] {
        let subject = Template::literal("/in/_SUCCESS");
        let condition = Condition { kind: ConditionKind::Exists, subject, settings: Default::default() };
        let wait = TaskSpec { program: ProgramSpec::Wait(Wait::until(vec![condition])), ..with(None) };
        let mut cluster = Cluster::new();
        let nodes = [cluster.node("n1"), cluster.node("n2"), cluster.node("n3")];
        let mut node = test_node("n1");
        let executor = node.facts.executors[&ExecutorKind::Fake].clone();
        node.facts.executors.insert(ExecutorKind::Transfer, executor);
        cluster.execute(Command::RegisterNode(node));

        let run = cluster.run(test_job("j", vec![wait]));
        let attempt = cluster.place(cluster.task(run, 0, 0), nodes[0]).unwrap();
        nodes[..silent].iter().for_each(|node| cluster.lose(*node));

        // Time in an outage does not count, however long that was.
        let epoch = cluster.state.node(nodes[0]).epoch;
        let outage = Millis(660 * SECOND);
        let disconnected_for = Millis(outage.0 + grace - 1);
        cluster.execute(Command::AbandonAttempts { node: nodes[0], epoch, disconnected_for, outage });
        cluster.abandon(nodes[0], grace - 1);
        assert!(cluster.state.attempt(attempt).is_live());
        cluster.abandon(nodes[0], grace);
        assert!(!cluster.state.attempt(attempt).is_live());
    }
}

/// Under the default policy, a disconnected node suspends the task for up to an hour instead of stopping it.
#[test]
fn only_the_default_timeout_freezes() {
    for (policy, limit) in [
        (None, Some(Millis(3_600 * SECOND))),
        (Some(OnDisconnect::StopAfter(Millis(600 * SECOND))), None),
        (Some(OnDisconnect::KeepRunning), None),
        (Some(OnDisconnect::Replace), None),
    ] {
        let (cluster, _, _, attempt) = running(with(policy));
        assert_eq!(cluster.state.freeze_limit(cluster.state.attempt(attempt)), limit, "{policy:?}");
    }
}

#[test]
fn task_with_a_connection_freezes_unless_that_is_to_a_database() {
    for is_database in [false, true] {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        cluster.execute(Command::SetSecret {
            tenant: "default".into(),
            name: "connections/crm".into(),
            ciphertext: Bytes(vec![1]),
            store: None,
            is_database,
            shared: false,
            source: None,
        });
        let password = Template::parse("${connections.crm.password}").unwrap();
        let task = TaskSpec { env: vec![("PASSWORD".to_owned(), password)], ..with(None) };
        let run = cluster.run(test_job("j", vec![task]));
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();

        assert_eq!(cluster.state.freeze_limit(cluster.state.attempt(attempt)).is_none(), is_database);
    }
}

/// With the new timeout of 60 s, the later attempt is abandoned after 70.06 s. A timeout of 4 s is too short.
#[test]
fn default_disconnect_timeout_applies_to_later_placements() {
    let (mut cluster, [lost, _], run, before) =
        running(TaskSpec { count: berth_types::job_spec::Count::Fixed(2), ..with(None) });
    assert_eq!(cluster.state.abandon_after(cluster.state.attempt(before), Millis(0)), Some(Millis(610_600)));
    assert_eq!(cluster.execute(Command::SetStopAfter { seconds: 60 }), Reply::Done);
    let after = cluster.place(cluster.task(run, 0, 1), lost).unwrap();
    cluster.lose(lost);
    cluster.abandon(lost, 71 * SECOND);
    assert!(cluster.state.attempt(before).is_live());
    assert!(!cluster.state.attempt(after).is_live());
    assert!(matches!(
        cluster.execute(Command::SetStopAfter { seconds: 4 }),
        Reply::Rejected(Rejection::Invalid(_))
    ));
}

#[test]
fn reconnected_node_keeps_its_attempts() {
    let (mut cluster, [lost, _], _, attempt) = running(with(None));
    let epoch = cluster.state.node(lost).epoch;
    let abandon = || Command::AbandonAttempts {
        node: lost,
        epoch,
        disconnected_for: Millis(u64::MAX),
        outage: Millis(0),
    };
    assert_eq!(cluster.execute(abandon()), Reply::Rejected(Rejection::StaleEpoch), "it is not lost");
    cluster.lose(lost);
    cluster.node("n1");
    assert_eq!(cluster.execute(abandon()), Reply::Rejected(Rejection::StaleEpoch));
    cluster.lose(lost);
    assert_eq!(
        cluster.execute(abandon()),
        Reply::Rejected(Rejection::StaleEpoch),
        "the command refers to an earlier disconnection"
    );
    assert!(cluster.state.attempt(attempt).is_live());
}

#[test]
fn new_host_takes_name_while_old_attempts_stay_live() {
    let (mut cluster, [first, _], run, attempt) = running(with(None));
    let task = cluster.task(run, 0, 0);
    let Reply::Registered { node: second, .. } = cluster.register_with_journal("n1", 2) else { panic!() };
    assert_ne!(second, first);
    assert_eq!(cluster.state.node_named("n1"), Some(second));
    assert!(cluster.state.attempt(attempt).is_live());
    assert_eq!(cluster.place(task, second), None, "the task may still be running on the first host");
    cluster.abandon(first, 611 * SECOND);
    assert!(
        cluster.state.tables().nodes().get(first).is_none(),
        "the record is removed with its last attempt"
    );
    assert!(cluster.place(task, second).is_some());
}

#[test]
fn returning_host_reclaims_name_and_tasks() {
    let (mut cluster, [first, _], run, attempt) = running(with(Some(OnDisconnect::KeepRunning)));
    cluster.lose(first);
    let Reply::Registered { node: second, .. } = cluster.register_with_journal("n1", 2) else { panic!() };
    let Reply::Registered { node: back, .. } = cluster.register_with_journal("n1", 1) else { panic!() };
    assert_eq!((back, cluster.state.node_named("n1")), (first, Some(first)));
    assert!(cluster.state.tables().nodes().get(second).is_none(), "it had no attempts or files");
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn replacing_host_fails_runs_that_need_its_files() {
    let mut cluster = Cluster::new();
    let first = cluster.node("n1");
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let files = |name: &str, after: &[u16]| TaskSpec { env: env.clone(), ..test_task(name, after) };
    let run = cluster.run(test_job("j", vec![files("split", &[]), files("clean", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), first).unwrap();
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.result_of(run), None);
    cluster.register_with_journal("n1", 2);
    assert!(
        matches!(cluster.result_of(run), Some(EndReason::StartFailed(_))),
        "{:?}",
        cluster.result_of(run)
    );
}

#[test]
fn declaring_name_dead_targets_replaced_host() {
    let (mut cluster, [first, _], run, _) = running(with(None));
    cluster.register_with_journal("n1", 2);
    let dead = || Command::RemoveNode { node: "n1".into(), dead: true };
    assert_eq!(cluster.execute(dead()), Reply::Done);
    assert!(cluster.state.tables().nodes().get(first).is_none());
    let second = cluster.state.node_named("n1").unwrap();
    assert!(cluster.place(cluster.task(run, 0, 0), second).is_some());
    assert_eq!(cluster.execute(dead()), Reply::Rejected(Rejection::NodeInService("n1".into())));
}

/// With a budget of two transitions per log entry, losing the node ends only two of its four attempts at
/// once.
#[test]
fn abandoning_attempts_spans_several_entries() {
    for dead in [false, true] {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let other = cluster.node("n2");
        let run = cluster
            .run(test_job("j", (0..4).map(|position| test_task(&format!("t{position}"), &[])).collect()));
        for position in 0..4 {
            cluster.place(cluster.task(run, position, 0), node).unwrap();
        }

        // One entry may abandon only two of the four attempts.
        cluster.state.limits.transitions = 2;
        cluster.lose(node);
        assert_eq!(cluster.state.index().attempts_on(node).count(), 2);

        if dead {
            cluster.execute(Command::RemoveNode { node: "n1".into(), dead });
        }
        cluster.advance_all();
        assert_eq!(cluster.state.index().attempts_on(node).count(), 0);
        assert_eq!(cluster.state.tables().nodes().get(node).is_none(), dead);
        assert!(cluster.place(cluster.task(run, 3, 0), other).is_some());
    }
}

#[test]
fn tasks_needing_files_of_dead_host_fail_with_reason() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let other = cluster.node("n2");
    let env = vec![("DIR".to_owned(), Template::parse("${run.dir}").unwrap())];
    let files = |name: &str, after: &[u16]| TaskSpec { env: env.clone(), ..test_task(name, after) };
    let run = cluster.run(test_job("j", vec![files("a", &[]), files("b", &[0]), test_task("c", &[])]));

    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let free = cluster.place(cluster.task(run, 2, 0), other).unwrap();

    cluster.lose(node);
    cluster.execute(Command::RemoveNode { node: "n1".into(), dead: true });
    assert!(cluster.state.attempt(free).is_live(), "it needs no files");

    cluster.end(free, EndReason::Succeeded);
    let Some(EndReason::StartFailed(message)) = cluster.result_of(run) else {
        panic!("{:?}", cluster.result_of(run))
    };
    assert_eq!(&*message, "the run's files were stored only on node n1, which is gone");
}

#[test]
fn removed_node_is_denied_until_admitted() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.lose(node);
    assert_eq!(cluster.execute(Command::RemoveNode { node: "n1".into(), dead: false }), Reply::Done);

    // Another host may take the name, but the removed one stays out.
    let again = || Command::RegisterNode(test_node("n1"));
    let out = Reply::Rejected(Rejection::NodeRemoved("n1".into()));
    assert_eq!(cluster.execute(again()), out);
    assert!(matches!(cluster.register_with_journal("n1", 2), Reply::Registered { .. }));
    assert_eq!(cluster.execute(again()), out);

    let admit = |name: &str| Command::AdmitNode { node: name.into() };
    assert_eq!(cluster.execute(admit("n1")), Reply::Done);
    assert_eq!(cluster.execute(admit("n1")), Reply::Done, "admitting a node is idempotent");
    assert!(matches!(cluster.execute(again()), Reply::Registered { .. }));
    assert_eq!(cluster.execute(admit("n7")), Reply::Rejected(Rejection::UnknownNode("n7".into())));
}

#[test]
fn deny_list_evicts_oldest_entry() {
    let mut cluster = Cluster::new();
    cluster.state.limits.removed = 2;
    for number in 1..=3 {
        let name = format!("n{number}");
        cluster.sleep(Millis(1));
        cluster.register_with_journal(&name, number);
        cluster.lose(cluster.state.node_named(&name).unwrap());
        cluster.execute(Command::RemoveNode { node: name, dead: true });
    }
    assert!(matches!(cluster.register_with_journal("n1", 1), Reply::Registered { .. }));
    assert!(matches!(cluster.register_with_journal("n2", 2), Reply::Rejected(Rejection::NodeRemoved(_))));
}

#[test]
fn task_fails_after_16_losses_per_day_but_drains_do_not_count() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(test_job("j", vec![with(Some(OnDisconnect::Replace)), test_task("b", &[])]));
    let lost = cluster.task(run, 0, 0);
    let drained = cluster.task(run, 1, 0);

    let lose = |cluster: &mut Cluster, times: usize| {
        for _ in 0..times {
            let attempt = cluster.place(lost, node).unwrap();
            cluster.report(attempt, AttemptUpdate::Started { at: cluster.now, ports: Vec::new() });
            cluster.lose(node);
            cluster.node("n1");
        }
    };

    lose(&mut cluster, 15);
    cluster.sleep(Millis::from_secs(86_401));
    lose(&mut cluster, 15);
    assert_eq!(
        cluster.state.task(lost).state,
        TaskState::Ready,
        "the first 15 losses are more than a day old"
    );

    for _ in 0..40 {
        let attempt = cluster.place(drained, node).unwrap();
        let drain = Some(DrainRequest { stop_after: Some(Millis(0)), force: false });
        cluster.execute(Command::DrainNode { node: "n1".into(), drain });
        cluster.end(attempt, EndReason::FailedSignal(15));
        cluster.execute(Command::DrainNode { node: "n1".into(), drain: None });
    }
    assert_eq!(cluster.state.task(drained).state, TaskState::Ready);

    // This is the 16th loss within a day.
    lose(&mut cluster, 1);
    assert_eq!(cluster.state.task(lost).state, TaskState::Ended(EndReason::NodeLost));
}

#[test]
fn maintenance_ended_early_keeps_announced_end() {
    let mut cluster = Cluster::new();
    let start = cluster.state.time();
    assert_eq!(cluster.execute(Command::SetMaintenance { duration: Some(Millis(7_200_000)) }), Reply::Done);
    let announced = cluster.state.tables().header.maintenance.unwrap();
    assert_eq!(announced.until, announced.announced);
    assert!(announced.until > start + Millis(7_199_999));

    cluster.sleep(Millis(60_000));
    cluster.execute(Command::SetMaintenance { duration: None });
    let ended = cluster.state.tables().header.maintenance.unwrap();
    assert_eq!((ended.until, ended.announced), (cluster.state.time(), announced.announced));

    let years = Millis(u64::MAX);
    assert!(matches!(
        cluster.execute(Command::SetMaintenance { duration: Some(years) }),
        Reply::Rejected(Rejection::Invalid(_))
    ));
}

#[test]
fn lost_node_with_attempts_can_only_be_removed_as_dead() {
    let (mut cluster, [lost, _], ..) = running(with(None));
    let remove = |dead| Command::RemoveNode { node: "n1".into(), dead };
    assert_eq!(cluster.execute(remove(true)), Reply::Rejected(Rejection::NodeInService("n1".into())));
    cluster.lose(lost);
    assert!(matches!(
        cluster.execute(remove(false)),
        Reply::Rejected(Rejection::NodeBusy { attempts: 1, .. })
    ));
    assert!(matches!(cluster.state.node(lost).state, NodeState::Lost { .. }));
    assert_eq!(cluster.execute(remove(true)), Reply::Done);
}
