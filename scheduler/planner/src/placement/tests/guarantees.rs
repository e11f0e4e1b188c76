//! Which work is within a guarantee, and what reclaiming it costs.
//!
//! The harness is described in `tests.rs`. Amounts are written `cpu/memory/gpu`, and `settle()` returns the tenant of
//! each preempted task.

use super::*;
use crate::test_services::web;

const NOBODY: [&str; 0] = [];

#[test]
fn a_task_beyond_its_guarantee_preempts_nothing() {
    for (request, victims) in [("2", 0), ("1", 100)] {
        let mut leader = TestLeader::with(&["100"], &["a guarantee=1", "b guarantee=50"]);
        leader.start("b", gang(tasks(100, "1")));
        leader.submit("a", tasks(1, request));
        assert_eq!(leader.settle().len(), victims, "{request}");
    }
}

#[test]
fn an_array_beyond_its_guarantee_does_not_stop_a_service() {
    let mut leader = TestLeader::with(&["8"], &["a guarantee=1", "b"]);
    leader.apply(web("b", "replicas: 6"));
    leader.settle();
    leader.submit("a", tasks(20, "1"));
    assert_eq!(leader.settle(), NOBODY);
    assert_eq!(leader.running(["a", "b"]), [2, 6]);
}

#[test]
fn an_ancestors_guarantee_preempts_only_outside_its_subtree() {
    for (borrower, victims) in [("sibling", 0), ("outsider", 1)] {
        let tenants = ["p guarantee=2", "a parent=p", "sibling parent=p", "outsider"];
        let mut leader = TestLeader::with(&["2"], &tenants);
        leader.start(borrower, tasks(2, "1"));
        leader.submit("a", tasks(1, "1"));
        assert_eq!(leader.settle().len(), victims, "{borrower}");
    }
}

/// The sibling has used up the parent's guarantee, on a node that the task cannot use.
#[test]
fn a_tenants_own_guarantee_preempts_although_its_parent_borrows() {
    let tenants = ["p", "a parent=p guarantee=1", "sibling parent=p", "outsider"];
    let mut leader = TestLeader::with(&["2", "2"], &tenants);
    leader.start("sibling", on_node("n0", tasks(2, "1")));
    leader.start("outsider", tasks(2, "1"));
    leader.submit("a", on_node("n1", tasks(1, "1")));
    assert_eq!(leader.settle(), ["outsider"]);
}

#[test]
fn young_tasks_are_stopped_before_an_old_one() {
    let mut leader = TestLeader::with(&["4", "4"], &["a guarantee=2", "old", "young"]);
    leader.start("old", tasks(1, "4"));
    leader.cluster.sleep(HOUR);
    leader.start("young", tasks(4, "1"));
    leader.submit("a", tasks(1, "2"));
    assert_eq!(leader.settle(), ["young"; 2]);
}

/// The task of 2 CPUs has run longest, but only it can stop without taking `b` below its guarantee.
#[test]
fn a_tenant_falls_below_its_guarantee_only_as_a_last_resort() {
    for (sizes, left) in [(["2", "5", "5"], 10_000), (["4", "4", "4"], 8000)] {
        let mut leader = TestLeader::with(&["12"], &["a guarantee=2", "b guarantee=10"]);
        for size in sizes {
            leader.start("b", tasks(1, size));
            leader.cluster.sleep(HOUR);
        }
        leader.submit("a", tasks(1, "2"));
        assert_eq!(leader.settle(), ["b"]);

        let state = leader.state();
        let used = &state.index().quotas.account(state.tenant_named("b").unwrap()).own.used;
        assert_eq!(used.get(state.index().resources()["cpu"]), left);
    }
}

#[test]
fn repeated_preemption_is_reported() {
    let mut leader = TestLeader::with(&["8"], &["a guarantee=0.1", "b guarantee=7"]);
    let run = leader.start("b", tasks(1, "8"));
    for round in 1..=8 {
        let recurring = leader.submit("a", tasks(1, "0.1"));
        assert_eq!(leader.settle(), ["b"]);
        leader.run_for(1, SECOND, [(recurring, 1)]);

        let state = leader.state();
        let loss = state.repeated_preemption(state.step(leader.cluster.step(run, 0)));
        assert_eq!(loss.is_some(), round >= 3, "{round}");
        assert!(loss.is_none_or(|loss| loss.contains("8 cpu in the guarantee of tenant b")));
    }

    leader.finish(run, 1);
    assert_eq!(leader.state().repeated_preemption(leader.state().step(leader.cluster.step(run, 0))), None);
}

#[test]
fn a_cpu_guarantee_does_not_win_gpus() {
    for a in ["a", "a guarantee=8", "a guarantee=8 limit=8"] {
        let mut leader = TestLeader::with(&["64/0/8"], &[a, "b weight=3"]);
        let [a, b] = ["a", "b"].map(|tenant| leader.submit(tenant, tasks(999, "1/0/1")));
        assert_eq!(leader.run_for(20, SECOND, [(a, 2), (b, 2)]), [2 * 20, 6 * 20]);
    }
}

/// The borrower fills the node. CPU and memory come along with a guaranteed resource, but a GPU does not.
#[test]
fn a_guarantee_must_name_a_short_resource_and_each_short_device() {
    for (node, guarantee, request, victims) in [
        ("4/99", "2", "1/1", 1),
        ("99/4", "2", "1/1", 0),
        ("4/0/4", "2", "1/0/1", 0),
        ("4/4/4", "0/0/1", "1/1/1", 1),
        ("4/99", "2/0.5", "1/1", 1),
        ("4/4", "2/0.5", "1/1", 0),
    ] {
        let mut leader = TestLeader::with(&[node], &[&format!("a guarantee={guarantee}"), "b"]);
        leader.start("b", tasks(4, request));
        leader.submit("a", tasks(1, request));
        assert_eq!(leader.settle().len(), victims, "{node} {guarantee} {request}");
    }
}

#[test]
fn a_cpu_guarantee_goes_first_although_its_tasks_request_plentiful_memory() {
    let mut leader = TestLeader::with(&["12/99"], &["a guarantee=8", "b weight=9"]);
    for tenant in ["b", "a"] {
        leader.submit(tenant, tasks(99, "1/1"));
    }
    assert_eq!(leader.settle(), NOBODY);
    assert_eq!(leader.running(["a", "b"]), [8, 4]);
}

#[test]
fn a_gang_counts_with_all_its_tasks() {
    for task in [gang(tasks(4, "1")), tasks(1, "4")] {
        let mut leader = TestLeader::with(&["4"], &["a guarantee=1", "b weight=9"]);
        let small = [(); 40].map(|()| leader.submit("a", task.clone()));
        let b = leader.submit("b", tasks(999, "4"));
        let durations: [_; 41] = std::array::from_fn(|at| (small.get(at).copied().unwrap_or(b), 1));
        let [.., periods] = leader.run_for(100, SECOND, durations);
        assert!((82..=92).contains(&periods), "{periods}");
    }
}

#[test]
fn memory_max_under_a_shared_limit_is_reclaimed() {
    let bursting = |memory_max: u64| TaskSpec { memory_max: Some(memory_max * 1000), ..tasks(1, "1/1") };

    // A task whose own `memory_max` exceeds its guarantee reclaims nothing.
    for (own_max, victims) in [(1, 1), (4, 1), (5, 0)] {
        let tenants = ["p limit=99/8", "a parent=p guarantee=0/4", "b parent=p guarantee=0/4"];
        let mut leader = TestLeader::with(&["9/99"], &tenants);
        leader.start("b", bursting(8));
        leader.submit("a", bursting(own_max));
        assert_eq!((leader.settle().len(), leader.running(["a"])), (victims, [victims as u64]), "{own_max}");
    }
}

/// The node is held idle for a borrower. What the guaranteed task lacks there is CPU, although it requests a larger
/// part of the memory.
#[test]
fn a_reservation_yields_to_a_guarantee() {
    for (tenant, running) in [("a guarantee=1", 1), ("a", 0)] {
        let mut leader = TestLeader::with(&["16/16"], &[tenant, "b"]);
        leader.start("b", timeout(3600, tasks(2, "1")));
        leader.submit("b", tasks(1, "16"));
        leader.settle();
        leader.submit("a", tasks(1, "1/8"));
        leader.pass(9);
        assert_eq!(leader.running(["a"]), [running]);
    }
}

#[test]
fn a_gpu_guarantee_also_reclaims_the_cpus_that_its_task_needs() {
    let mut leader = TestLeader::with(&["8/0/1"], &["a guarantee=0/0/1", "b"]);
    leader.start("b", tasks(1, "1/0/1"));
    leader.start("b", tasks(7, "1"));
    leader.submit("a", tasks(1, "4/0/1"));
    assert_eq!((leader.settle().len(), leader.running(["a"])), (4, [1]));
}

/// Only one of the two guaranteed tasks fits, because of a resource that neither tenant is guaranteed.
#[test]
fn what_comes_along_is_not_taken_from_guaranteed_work() {
    for (node, guarantee, request, borrowed) in
        [("4/8", "2", "1/5", tasks(3, "1")), ("4/0/2", "0/0/1", "3/0/1", tasks(1, "1/0/1"))]
    {
        let [a, b] = ["a", "b"].map(|tenant| format!("{tenant} guarantee={guarantee}"));
        let mut leader = TestLeader::with(&[node], &[&a, &b, "borrower"]);
        leader.start("a", tasks(1, request));
        leader.start("borrower", borrowed);
        leader.submit("b", tasks(1, request));
        assert_eq!(leader.settle(), NOBODY, "{guarantee}");
    }
}

/// Stopping the small task first would leave `b` borrowing nothing, with too little room.
#[test]
fn one_large_victim_is_found_where_small_ones_are_not_enough() {
    let mut leader = TestLeader::with(&["5", "3"], &["a guarantee=4", "b guarantee=4"]);
    for request in ["1", "4"] {
        leader.start("b", on_node("n0", tasks(1, request)));
    }
    leader.submit("a", tasks(1, "4"));
    assert_eq!((leader.settle().len(), leader.running(["a", "b"])), (1, [1, 1]));
}

#[test]
fn victims_under_a_shared_limit_also_make_room() {
    let tenants = ["p limit=4", "a parent=p guarantee=2", "b parent=p guarantee=2", "outsider"];
    let mut leader = TestLeader::with(&["4", "4"], &tenants);
    leader.start("b", tasks(4, "1"));
    leader.cluster.sleep(HOUR);
    leader.start("outsider", tasks(4, "1"));
    leader.submit("a", tasks(1, "2"));
    assert_eq!(leader.settle(), ["b"; 2]);
}

#[test]
fn small_tasks_within_a_guarantee_do_not_starve_their_tenants_large_one() {
    for (node, tenant) in [("4", "a guarantee=4"), ("9", "a guarantee=4 limit=4")] {
        let mut leader = TestLeader::with(&[node], &[tenant]);
        let first = leader.start("a", tasks(2, "1"));
        let large = leader.submit("a", tasks(1, "4"));
        let stream = leader.submit("a", tasks(999, "1"));
        leader.run_for(6, SECOND, [(first, 3), (stream, 2)]);
        assert_eq!(leader.wait_reason(large), "", "{tenant}");
    }
}

/// The GPUs are held idle for `b`, while an unrelated task is stopping.
#[test]
fn a_cpu_guarantee_does_not_take_reserved_gpus() {
    let mut leader = TestLeader::with(&["64/0/8"], &["a guarantee=8", "b"]);
    leader.start("b", tasks(2, "1/0/1"));
    let unrelated = leader.start("b", tasks(1, "1"));
    leader.submit("b", tasks(1, "1/0/8"));
    leader.settle();

    leader.submit("a", tasks(8, "1/0/1"));
    leader.apply(Command::CancelRun { run: leader.state().run(unrelated).id, skip_finally: false });
    leader.settle();
    assert_eq!(leader.running(["a"]), [0]);
}
