//! Incremental updates of the planner from state events.
//!
//! A test node has 4 CPUs and a test task needs 1, so each node runs four tasks. `test_task(name, after)`
//! depends on the tasks at the positions `after`. `pass(max)` places up to `max` tasks and returns their
//! nodes, and `end_all()` lets all running tasks succeed.

use std::collections::BTreeSet;

use berth_types::command::{DrainRequest, TenantSpec};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ExecutorKind, ProgramSpec, Retry, VolumeMount};
use berth_types::model::FileLocation;
use proptest::prelude::*;

use super::*;

impl Planner {
    /// Asserts that this planner, once refreshed, equals a freshly built one.
    fn assert_matches_fresh(&mut self, state: &State) {
        let mut fresh = Planner::new(state);
        fresh.credits = self.credits.clone();
        for max in [7, 100] {
            assert_eq!(self.pass(state, max), fresh.pass(state, max));
        }
        assert!(self.demand.same_as(&fresh.demand), "{:#?}\n{:#?}", self.demand, fresh.demand);
    }
}

/// Makes a task use the run's directory, which ties it to the nodes that have that directory.
fn with_files(task: TaskSpec) -> TaskSpec {
    TaskSpec { env: vec![("DIR".into(), Template::parse("${run.dir}").unwrap())], ..task }
}

fn shared_node(name: &str, shared: &str) -> Registration {
    let mut node = test_node(name);
    node.facts.shared = Some(shared.into());
    node
}

#[test]
fn array_fills_nodes_and_continues_as_they_free_up() {
    let mut leader = TestLeader::new();
    leader.node(test_node("n1"));
    leader.node(test_node("n2"));
    leader.run(test_job("j", vec![array("a", 10)]));
    assert_eq!(leader.pass(100).len(), 8);
    assert!(leader.pass(100).is_empty());
    leader.end_all();
    assert_eq!(leader.pass(100).len(), 2);
    leader.end_all();
    assert!(leader.cluster.state.index().active_runs().is_empty());
}

#[test]
fn requeued_tasks_precede_new_indexes() {
    let mut leader = TestLeader::new();
    leader.node(test_node("n1"));
    leader.run(test_job("j", vec![array("a", 10)]));
    leader.pass(4);

    // Losing the node requeues the tasks that were placed.
    let node = leader.cluster.state.node_named("n1").unwrap();
    let epoch = leader.cluster.state.node(node).epoch;
    leader.apply(Command::MarkNodeLost { node, epoch });
    leader.node(test_node("n1"));

    let placements = leader.planner.pass(&leader.cluster.state, 100);
    let first = leader.cluster.state.tables().tasks().iter().map(|(task, _)| task).collect::<Vec<_>>();
    assert_eq!(placements.iter().map(|placement| placement.task).collect::<Vec<_>>(), first);
}

#[test]
fn unapplied_pass_has_no_effect() {
    let mut leader = TestLeader::new();
    leader.node(test_node("n1"));
    leader.run(test_job("j", vec![array("a", 4)]));
    let planned = leader.planner.pass(&leader.cluster.state, 100);
    assert_eq!(planned.len(), 4);
    assert_eq!(leader.planner.pass(&leader.cluster.state, 100), planned);
    leader.planner.assert_matches_fresh(&leader.cluster.state);
}

#[test]
fn higher_priority_is_placed_first() {
    let mut leader = TestLeader::new();
    leader.run(test_job("low", vec![test_task("a", &[])]));
    leader.run(JobSpec { priority: 90, ..test_job("high", vec![test_task("a", &[])]) });
    leader.node(test_node("n1"));
    let placements = leader.planner.pass(&leader.cluster.state, 1);
    let step = leader.cluster.state.step(leader.cluster.state.step_of(placements[0].task).unwrap());
    assert_eq!(leader.cluster.state.job(leader.cluster.state.run(step.run).job).name, "high");
}

#[test]
fn run_is_pinned_to_its_files() {
    let mut leader = TestLeader::new();
    leader.node(test_node("n1"));
    leader.node(test_node("n2"));
    leader.run(test_job("j", vec![with_files(array("a", 6))]));
    assert_eq!(leader.pass(100), ["n1"; 4]);
    assert!(leader.pass(100).is_empty());
    leader.end_all();
    assert_eq!(leader.pass(100), ["n1"; 2]);
    let run = leader.cluster.state.tables().runs().iter().next().unwrap().1;
    assert!(matches!(run.files, Some(FileLocation::Node(_))));
}

#[test]
fn shared_directory_run_uses_all_nodes_with_it() {
    let mut leader = TestLeader::new();
    leader.node(shared_node("n1", "nfs"));
    leader.node(test_node("n2"));
    leader.node(shared_node("n3", "nfs"));
    leader.run(test_job("j", vec![with_files(array("a", 12))]));
    let nodes: BTreeSet<String> = leader.pass(100).into_iter().collect();
    assert_eq!(nodes, ["n1".to_owned(), "n3".to_owned()].into());
    assert_eq!(leader.cluster.state.index().live(), 8);
}

#[test]
fn placement_stops_at_tenant_limit() {
    let mut leader = TestLeader::new();
    leader.node(test_node("n1"));
    let limit = [("cpu".to_owned(), 2500)].into();
    leader.apply(Command::apply_tenant(TenantSpec {
        name: "acme".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));
    leader.run(JobSpec { tenant: "acme".into(), ..test_job("j", vec![array("a", 4)]) });
    assert_eq!(leader.pass(100).len(), 2);
    assert!(leader.pass(100).is_empty());
}

#[test]
fn missing_executor_does_not_block_other_tasks() {
    let mut leader = TestLeader::new();
    leader.node(test_node("n1"));
    let program = ProgramSpec::Exec { command: vec![Template::literal("true")] };
    leader.run(test_job("j", vec![TaskSpec { program, ..test_task("a", &[]) }, test_task("b", &[])]));
    assert_eq!(leader.pass(100), ["n1"]);
    let mut node = test_node("n2");
    let offer = node.facts.executors[&ExecutorKind::Fake].clone();
    node.facts.executors.insert(ExecutorKind::Exec, offer);
    leader.node(node);
    assert_eq!(leader.pass(100), ["n2"]);
}

#[test]
fn large_arrays_and_blocked_groups_are_cheap() {
    let mut leader = TestLeader::new();
    for at in 0..4 {
        leader.node(test_node(&format!("n{at}")));
    }
    leader.run(test_job("wide", vec![array("a", 1_000_000)]));
    let steps = (0..5000).map(|at| test_task(&format!("s{at}"), &[])).collect();
    leader.run(test_job("many", steps));
    assert_eq!(leader.pass(4096).len(), 16);
    assert!(leader.pass(4096).is_empty());
}

/// One operation in a random history.
#[derive(Debug, Clone)]
enum Op {
    Node { name: u8, cpu: u64, gpu: u64, shared: bool },
    Lose { name: u8 },
    Drain { name: u8, off: bool },
    Remove { name: u8 },
    Run { tenant: u8, count: u32, cpu: u64, gpu: u64, files: bool, priority: u8 },
    Cancel { which: usize },
    End { which: usize, fails: bool },
    Limit { tenant: u8, cpu: u64 },
    Pass { max: usize },
    Time,
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        3 => (0u8..4, 1u64..5, 0u64..3, prop::bool::ANY)
            .prop_map(|(name, cpu, gpu, shared)| Op::Node { name, cpu: cpu * 1000, gpu, shared }),
        1 => (0u8..4).prop_map(|name| Op::Lose { name }),
        1 => (0u8..4, prop::bool::ANY).prop_map(|(name, off)| Op::Drain { name, off }),
        1 => (0u8..4).prop_map(|name| Op::Remove { name }),
        4 => (0u8..3, 1u32..6, 1u64..4, 0u64..2, prop::bool::ANY, 49u8..52).prop_map(
            |(tenant, count, cpu, gpu, files, priority)| Op::Run {
                tenant, count, cpu: cpu * 500, gpu, files, priority,
            }
        ),
        1 => (0usize..10).prop_map(|which| Op::Cancel { which }),
        4 => (0usize..10, prop::bool::ANY).prop_map(|(which, fails)| Op::End { which, fails }),
        1 => (0u8..3, 0u64..8).prop_map(|(tenant, cpu)| Op::Limit { tenant, cpu: cpu * 500 }),
        6 => (1usize..12).prop_map(|max| Op::Pass { max }),
        1 => Just(Op::Time),
    ]
}

fn apply_op(leader: &mut TestLeader, op: &Op) {
    let node_name = |name: &u8| format!("n{name}");
    match op {
        Op::Node { name, cpu, gpu, shared } => {
            let mut node = test_node(&node_name(name));
            node.facts.capacity.insert("cpu".into(), *cpu);
            node.facts.capacity.insert("gpu".into(), *gpu);
            node.facts.attributes.insert("pool".into(), format!("p{gpu}"));
            node.facts.shared = shared.then(|| format!("d{}", name % 2));
            leader.node(node);
        }
        Op::Lose { name } => {
            if let Some(node) = leader.cluster.state.node_named(&node_name(name)) {
                let epoch = leader.cluster.state.node(node).epoch;
                leader.apply(Command::MarkNodeLost { node, epoch });
            }
        }
        Op::Drain { name, off } => {
            let drain = (!off).then_some(DrainRequest { stop_after: None, force: false });
            leader.apply(Command::DrainNode { node: node_name(name), drain });
        }
        Op::Remove { name } => {
            leader.apply(Command::RemoveNode { node: node_name(name), dead: false });
        }
        Op::Run { tenant, count, cpu, gpu, files, priority } => {
            let mut task = array("a", *count);
            task.resources = [("cpu".to_owned(), *cpu), ("gpu".to_owned(), *gpu)].into();
            task.resources.retain(|_, amount| *amount > 0);
            task.retry = Retry { max_attempts: 2, ..Retry::default() };

            // Tasks `a` and `b` may share the run's files. Task `c` follows `a` and mounts a volume.
            let first = if *files { with_files(task.clone()) } else { task.clone() };
            let second = TaskSpec { name: "b".into(), ..first.clone() };
            let path = "/data".to_owned();
            let volume = VolumeMount {
                name: format!("v{}", leader.cluster.index),
                path,
                read_only: false,
                shared: false,
            };
            let third = TaskSpec { name: "c".into(), after: vec![0], volumes: vec![volume], ..task };
            let job = test_job(&format!("j{}", leader.cluster.index), vec![first, second, third]);

            let tenant = format!("t{tenant}");
            let spec = TenantSpec { name: tenant.clone(), weight: 1, limit: [].into(), notify: Vec::new() };
            if leader.cluster.state.tenant_named(&tenant).is_none() {
                leader.apply(Command::apply_tenant(spec));
            }

            let key = RequestId(u128::from(leader.cluster.index) + 1);
            // The submission is rejected if one task exceeds the limit.
            leader.apply(submit(JobSpec { tenant, priority: *priority, ..job }, Some(key)));
        }
        Op::Cancel { which } => {
            let runs: Vec<_> =
                leader.cluster.state.index().active_runs().iter().map(|(_, run)| *run).collect();
            if let Some(run) = runs.get(*which) {
                let run = leader.cluster.state.run(*run).id;
                leader.apply(Command::CancelRun { run, skip_finally: false });
            }
        }
        Op::End { which, fails } => {
            let live = leader.cluster.state.index().live_attempts().nth(*which);
            if let Some(attempt) = live {
                leader.end(attempt, if *fails { EndReason::FailedExit(1) } else { EndReason::Succeeded });
            }
        }
        Op::Limit { tenant, cpu } => {
            let limit = [("cpu".to_owned(), *cpu)].into();
            leader.apply(Command::apply_tenant(TenantSpec {
                name: format!("t{tenant}"),
                weight: 2,
                limit,
                notify: Vec::new(),
            }));
        }
        Op::Pass { max } => {
            leader.pass(*max);
        }
        Op::Time => {
            leader.cluster.sleep(Millis::from_secs(20));
            leader.apply(Command::Advance);
            leader.preemption_pass();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn incremental_planner_matches_fresh_one(turns in prop::collection::vec(any_op(), 1..60)) {
        let mut leader = TestLeader::new();
        for op in &turns {
            apply_op(&mut leader, op);
            leader.planner.assert_matches_fresh(&leader.cluster.state);
        }
    }

    #[test]
    fn events_can_be_observed_late_in_batches(
        batches in prop::collection::vec(prop::collection::vec(any_op(), 1..12), 1..6),
    ) {
        let mut leader = TestLeader::new();
        let mut late = Planner::new(&leader.cluster.state);
        for batch in &batches {
            for op in batch {
                apply_op(&mut leader, op);
            }
            late.observe(&leader.cluster.state, &std::mem::take(&mut leader.events));
            late.assert_matches_fresh(&leader.cluster.state);
        }
    }
}

#[test]
fn distinct_array_waits_for_unused_node() {
    let mut leader = TestLeader::new();
    leader.node(test_node("n1"));
    leader.node(test_node("n2"));
    leader.run(test_job("j", vec![TaskSpec { one_per_node: true, ..array("a", 3) }]));

    let mut nodes: Vec<String> = (0..4).flat_map(|_| leader.pass(100)).collect();
    nodes.sort();
    assert_eq!(nodes, ["n1", "n2"]);

    let run = leader.cluster.state.index().active_runs().iter().next().map(|(_, run)| *run);
    let step = leader.cluster.step(run.unwrap(), 0);
    let why = explain::step_wait_reason(&leader.cluster.state, step).unwrap().to_string();
    assert!(why.contains("2 run another task of the array"), "{why}");

    // The third task takes the first node that becomes free.
    let first = leader.cluster.state.index().live_attempts().next().unwrap();
    let free = leader.cluster.state.node(leader.cluster.state.attempt(first).node).name.clone();
    leader.end(first, EndReason::Succeeded);
    leader.planner.assert_matches_fresh(&leader.cluster.state);
    assert_eq!(leader.pass(100), [free]);
}

/// Task `c` needs the files that `a` left on `n1`, so the drain waits for it. Task `b` in between needs no
/// files, and runs on the draining node only if there is no other.
#[test]
fn draining_node_finishes_its_runs_and_takes_no_others() {
    for (has_other_node, unpinned_on) in [(false, "n1"), (true, "n2")] {
        let mut leader = TestLeader::new();
        leader.node(test_node("n1"));
        let tasks =
            vec![with_files(test_task("a", &[])), test_task("b", &[0]), with_files(test_task("c", &[1]))];
        leader.run(test_job("j", tasks));
        assert_eq!(leader.pass(100), ["n1"]);
        leader.end_all();
        leader.planner.assert_matches_fresh(&leader.cluster.state);

        let drain = Some(DrainRequest { stop_after: None, force: false });
        leader.apply(Command::DrainNode { node: "n1".into(), drain });
        if has_other_node {
            leader.node(test_node("n2"));
        } else {
            leader.run(test_job("other", vec![test_task("a", &[]), with_files(test_task("b", &[]))]));
        }

        let node = leader.state().node_named("n1").unwrap();
        for expected in [unpinned_on, "n1"] {
            assert!(!leader.state().is_drained(node));
            assert_eq!(leader.pass(100), [expected]);
            leader.end_all();
        }
        assert!(leader.state().is_drained(node));
    }
}

#[test]
fn check_of_a_host_path_follows_its_task_until_the_node_is_removed() {
    let text =
        "apiVersion: berth/v1\nkind: Job\nname: j\ntasks: [{ name: a, fake: {}, postconditions: /data/a }]";
    let with_transfers = |name| {
        let mut node = test_node(name);
        let executor = node.facts.executors[&ExecutorKind::Fake].clone();
        node.facts.executors.insert(ExecutorKind::Transfer, executor);
        node
    };

    for (is_removed, expected) in [(false, "n1"), (true, "n2")] {
        let mut leader = TestLeader::new();
        leader.node(with_transfers("n1"));
        leader.run(berth_spec::parse(text.as_bytes(), "j").unwrap().job);
        assert_eq!(leader.pass(100), ["n1"]);
        leader.node(with_transfers("n2"));
        leader.end_all();
        leader.planner.assert_matches_fresh(&leader.cluster.state);

        let drain = Some(DrainRequest { stop_after: None, force: false });
        leader.apply(Command::DrainNode { node: "n1".into(), drain });
        leader.planner.assert_matches_fresh(&leader.cluster.state);
        if is_removed {
            leader.apply(Command::RemoveNode { node: "n1".into(), dead: false });
        }
        assert_eq!(leader.pass(100), [expected]);
    }
}

#[test]
fn draining_node_finishes_only_the_earlier_runs_that_use_its_volume() {
    let mount = VolumeMount { name: "data".into(), path: "/data".into(), read_only: false, shared: false };
    let mounting = |task: TaskSpec| TaskSpec { volumes: vec![mount.clone()], ..task };
    let mut leader = TestLeader::new();
    leader.node(test_node("n1"));
    let tasks = vec![mounting(test_task("a", &[])), test_task("b", &[0]), mounting(test_task("c", &[1]))];
    leader.run(test_job("earlier", tasks));
    assert_eq!(leader.pass(100), ["n1"]);
    leader.end_all();
    leader.planner.assert_matches_fresh(&leader.cluster.state);

    leader.cluster.sleep(Millis(1));
    let drain = Some(DrainRequest { stop_after: None, force: false });
    leader.apply(Command::DrainNode { node: "n1".into(), drain });
    leader.run(test_job("later", vec![mounting(test_task("a", &[]))]));

    // Repeating the request does not admit the later run.
    leader.cluster.sleep(Millis(1));
    let drain = Some(DrainRequest { stop_after: None, force: false });
    leader.apply(Command::DrainNode { node: "n1".into(), drain });

    let node = leader.state().node_named("n1").unwrap();
    for task in ["b", "c"] {
        assert!(!leader.state().is_drained(node), "before {task}");
        assert_eq!(leader.pass(100), ["n1"]);
        leader.end_all();
    }
    assert!(leader.state().is_drained(node));
    assert_eq!(leader.state().runs_held_by(node).count(), 1, "the later run is reported");
}
