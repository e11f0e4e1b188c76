//! Node selection, gangs and reservations.
//!
//! A task that does not fit reserves capacity, which later tasks may use only if they will end in time. A
//! prefix such as `p1_` refers to a worked example in `scheduler/planner/fair-share.md`.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `timeout(seconds, tasks)` gives tasks a known end. The tasks of a `gang` must all start together.
//! - `pass(max)` runs one placement pass for about `max` tasks at most, and returns the chosen nodes.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.
//! - `finish(run, n)` lets `n` running tasks succeed.
//! - `running(tenants)` counts the running tasks of each tenant.
//! - `wait_reason(run)` is empty once the run has no pending task.

use berth_state::forecast::simulate;
use berth_types::command::UpdateMask;
use berth_types::job_spec::{Constraint, Spread};
use berth_types::model::{Packing, PoolSpec};

use super::*;

fn spread(over: &str, shares: &[(&str, u32)], mut task: TaskSpec) -> TaskSpec {
    task.placement.spread = Some(Spread {
        over: over.into(),
        shares: shares.iter().map(|&(value, share)| (value.into(), share)).collect(),
    });
    task
}

#[test]
fn p1_best_fit_prefers_smaller_node_without_devices() {
    let mut leader = TestLeader::with(&["1/1024/1", "4/4096", "2/2048"], &["a"]);
    leader.submit("a", tasks(1, "1/1024"));
    assert_eq!(leader.pass(9), ["n2"]);
}

#[test]
fn spread_pool_picks_emptiest_node() {
    let mut leader = TestLeader::with(&[], &["a"]);
    (0..2).for_each(|at| leader.sized_node(at, "64", &[("pool", "wide")]));
    leader.submit("a", tasks(6, "0.1"));
    assert_eq!(leader.pass(2), ["n0", "n0"]);
    leader.apply(Command::ApplyPool {
        spec: PoolSpec { name: "wide".into(), packing: Packing::Spread, scaling: None },
        mask: UpdateMask::all(),
    });
    assert_eq!(leader.pass(4), ["n1", "n1", "n0", "n1"]);
}

#[test]
fn p2_constraints_compare_versions() {
    let mut leader = TestLeader::with(&[], &["a"]);
    for (at, version) in ["5.15", "6.1", "6.18"].into_iter().enumerate() {
        leader.sized_node(at, "1", &[("kernel.version", version)]);
    }
    let constraints = vec![Constraint::parse("kernel.version >= 6.1").unwrap()];
    leader.submit("a", TaskSpec { constraints, ..tasks(3, "1") });
    assert_eq!(leader.pass(9), ["n1", "n2"]);
}

/// 500 tasks on 100 racks of 100 nodes make 5 per rack, even if they are placed in two passes.
#[test]
fn p3_spreads_evenly_across_racks() {
    let mut leader = TestLeader::with(&[], &["a"]);
    for at in 0..10_000 {
        let mut node = test_node(&at.to_string());
        node.facts.attributes = [("rack".into(), (at / 100).to_string())].into();
        simulate(&mut leader.cluster.state, Command::RegisterNode(node), leader.cluster.now);
    }
    leader.planner = Planner::new(leader.state());
    leader.submit("a", spread("rack", &[], tasks(500, "1")));
    let mut racks = [0; 100];
    for node in [leader.pass(130), leader.pass(999)].concat() {
        racks[node.parse::<usize>().unwrap() / 100] += 1;
    }
    assert_eq!(racks, [5; 100]);
}

/// The first 10 tasks split 70:30. Of the other 12, ten fill up `dc1` and `dc2`, and two overflow to `dc0`.
#[test]
fn p4_spread_follows_weights_as_capacity_allows() {
    let mut leader = TestLeader::with(&[], &["a"]);
    (0..3).for_each(|at| leader.sized_node(at, "10", &[("dc", &format!("dc{at}"))]));
    leader.submit("a", spread("dc", &[("dc1", 70), ("dc2", 30)], tasks(22, "1")));
    let count =
        |nodes: Vec<String>| ["n0", "n1", "n2"].map(|name| nodes.iter().filter(|node| *node == name).count());
    assert_eq!(count(leader.pass(10)), [0, 7, 3]);
    assert_eq!(count(leader.pass(99)), [2, 3, 7]);
}

#[test]
fn p5_distinct_tasks_need_separate_nodes() {
    let mut leader = TestLeader::with(&["9"; 3], &["a"]);
    let run = leader.submit("a", TaskSpec { one_per_node: true, ..tasks(5, "1") });
    assert_eq!(leader.pass(9), ["n0", "n1", "n2"]);
    assert_eq!(leader.wait_reason(run), "3 nodes: 3 run another task of the array (`distinct`)");
}

#[test]
fn max_parallel_limits_placements_and_explains_wait() {
    let mut leader = TestLeader::with(&["9"], &["a"]);
    let mut task = tasks(5, "1");
    task.placement.max_parallel = Some(2);
    let run = leader.submit("a", task);
    // A limited array does not hold up the tasks that are queued behind it.
    leader.submit("a", tasks(1, "1"));
    assert_eq!((leader.pass(9).len(), leader.pass(9).len()), (3, 0));
    assert!(leader.wait_reason(run).contains("`max_parallel` of 2"));
    assert!(!leader.preemption_pass());
    for (finished, placed) in [(1, 1), (2, 2), (2, 0)] {
        leader.finish(run, finished);
        assert_eq!(leader.pass(9).len(), placed);
    }
    assert_eq!(leader.cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn p6_explanation_lists_nodes_closest_fit_and_holders() {
    let mut leader = TestLeader::with(&["1", "4", "5"], &["a", "b"]);
    leader.start("b", tasks(2, "3"));
    leader.submit("a", tasks(7, "4"));
    let run = leader.submit("a", tasks(1, "3"));
    let why = explain::explain_step(leader.state(), leader.cluster.step(run, 0)).unwrap();
    let excluded: Vec<_> =
        why.excluded.iter().map(|nodes| format!("{}: {}", nodes.text, nodes.nodes.join(" "))).collect();
    assert_eq!(
        excluded,
        ["1 has 1 cpu in total (3 requested): n0", "2 have at most 2 cpu free (3 requested): n2 n1"]
    );
    assert_eq!((why.tasks_ahead, why.holders[&leader.state().tenant_named("b").unwrap()].0), (7, 2));
    assert_eq!(why.advice[0], "free up 1 more cpu on node n2, or add a node");
}

/// Small tasks fill all 32 CPUs and end one by one. The freed CPUs must add up to 16 for the large request,
/// instead of going to further small tasks.
#[test]
fn p8_large_task_does_not_starve() {
    for (nodes, tenants, large) in [
        (&["16", "16"][..], ["p", "small", "large"], tasks(1, "16")),
        (&["16", "16"], ["p", "small", "large"], gang(TaskSpec { one_per_node: true, ..tasks(2, "8") })),
        (&["99"], ["p limit=32", "small parent=p", "large parent=p"], tasks(1, "16")),
    ] {
        let mut leader = TestLeader::with(nodes, &tenants);
        let small = leader.submit("small", tasks(9999, "1"));
        leader.settle();
        let large = leader.submit("large", large);
        let started = (0..50).any(|_| {
            leader.end(leader.attempts_of(small).into_iter().min().unwrap(), EndReason::Succeeded);
            assert_eq!(leader.settle(), [""; 0]);
            assert!(leader.running(["small"])[0] >= 14, "the rest of the cluster stays in use");
            leader.wait_reason(large).is_empty()
        });
        assert!(started, "{}", leader.wait_reason(large));
    }
}

/// `n0` is free in 500 s and `n1` in 100 s, so the large task reserves `n1`. Its two idle CPUs go only to
/// tasks with a timeout of at most 100 s.
#[test]
fn reserves_earliest_node_and_admits_only_short_tasks() {
    let mut leader = TestLeader::with(&["4", "4"], &["a", "b"]);
    leader.start("b", timeout(500, tasks(1, "4")));
    leader.start("b", timeout(100, tasks(1, "1")));

    let large = leader.submit("a", tasks(1, "4"));
    leader.start("b", timeout(50, tasks(1, "1")));
    leader.settle();
    assert!(
        leader
            .wait_reason(large)
            .starts_with("capacity is reserved on node n1; the tasks there will finish by")
    );

    let runs = [tasks(1, "1"), timeout(101, tasks(1, "1")), timeout(100, tasks(3, "1"))]
        .map(|task| leader.submit("b", task));
    assert_eq!(
        leader.wait_reason(runs[0]),
        "2 nodes: 1 has 0 cpu free (1 requested), 1 reserved for other tasks"
    );

    leader.settle();
    assert_eq!(runs.map(|run| leader.attempts_of(run).len()), [0, 0, 2]);
}

/// A small task gets past the reservation by a guarantee, by a higher priority in the same tenant, or after
/// ten minutes without progress. Only the wait takes more than one placement pass.
#[test]
fn reservation_yields_to_guarantee_priority_and_a_long_wait() {
    for (tenant, priority, wait_s) in [("sure", 50, 0), ("a", 90, 0), ("b", 50, 600)] {
        let mut leader = TestLeader::with(&["4"], &["a", "b", "sure guarantee=1"]);
        leader.start("b", tasks(2, "1"));
        let large = leader.submit("a", tasks(1, "4"));
        leader.settle();
        let small = leader.run(JobSpec { priority, ..leader.job(tenant, tasks(1, "1")) });
        assert_eq!(leader.pass(9).is_empty(), tenant == "b");
        leader.cluster.sleep(Millis::from_secs(wait_s));
        leader.apply(Command::Advance);
        assert_eq!(leader.settle(), [""; 0]);
        assert!(leader.wait_reason(small).is_empty() && !leader.wait_reason(large).is_empty(), "{tenant}");
    }
}

#[test]
fn gang_is_atomic_and_times_out() {
    let mut leader = TestLeader::with(&["2", "2"], &["a"]);
    let mut task = gang(tasks(5, "1"));
    task.placement.gang_timeout = Some(Millis::from_secs(3600));
    let too_large = leader.submit("a", task);
    assert_eq!(leader.wait_reason(too_large), "the gang needs capacity for 5 tasks, but only 4 fit now");

    // The state machine rejects a whole gang if one placement is missing, or if one overfills a node.
    let fits = leader.submit("a", gang(tasks(3, "1")));
    let mut placements = leader.planner.pass(&leader.cluster.state, 2);
    leader.apply(Command::Place(placements[..2].to_vec()));
    placements[2].node = placements[0].node;
    leader.apply(Command::Place(placements));
    assert_eq!(leader.running(["a"]), [0]);

    // The planner's own placements are accepted. The oversized gang reserves nothing, and times out.
    leader.settle();
    assert_eq!((leader.attempts_of(fits).len(), leader.state().reservations().len()), (3, 0));
    leader.cluster.sleep(Millis::from_secs(3600));
    leader.apply(Command::Advance);
    assert!(leader.cluster.result_of(too_large).unwrap().text().contains("gang_timeout"));
    assert!(leader.state().index().stopping().is_empty());
}

#[test]
fn gang_may_exceed_pass_size() {
    let mut leader = TestLeader::with(&["16"], &["a", "b"]);
    leader.submit("a", tasks(9, "1"));
    leader.submit("b", gang(tasks(5, "1")));
    assert_eq!(leader.pass(2).len(), 6);
    assert_eq!(leader.running(["a", "b"]), [1, 5]);
}

#[test]
fn reservation_above_guarantee_preserves_guarantee() {
    let mut leader = TestLeader::with(&["4"], &["a guarantee=2", "b"]);
    leader.start("b", tasks(2, "0.5"));
    leader.submit("a", tasks(1, "4"));
    leader.settle();
    let small = leader.submit("a", tasks(1, "1"));
    leader.pass(9);
    assert_eq!(leader.wait_reason(small), "");
}

#[test]
fn no_reservation_for_timed_out_run() {
    let mut leader = TestLeader::with(&["4"], &["a", "b weight=0.001"]);
    leader.start("b", tasks(1, "0.5"));
    leader.run(JobSpec { timeout: Some(Millis(5)), ..leader.job("a", tasks(2, "2")) });
    leader.submit("b", tasks(1, "0.5"));
    leader.pass(9);
    leader.cluster.sleep(Millis(5));
    leader.apply(Command::Advance);
    assert!(!leader.preemption_pass());
}

#[test]
fn a_node_with_busy_gpus_is_still_the_last_choice() {
    let mut leader = TestLeader::with(&["4/4/1", "8/8"], &["a"]);
    leader.start("a", tasks(1, "1/1/1"));
    leader.submit("a", tasks(3, "3"));
    assert_eq!(leader.pass(9), ["n1", "n1", "n0"]);
}
