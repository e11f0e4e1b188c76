//! Tests for borrowing unused guarantees and reclaiming them by preemption.
//!
//! Usage above a tenant's guarantee is borrowed. Only work within a guarantee preempts, and only borrowers are
//! preempted. A prefix such as `d4_` refers to a worked example in
//! `scheduler/planner/fair-share.md`.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.
//! - `finish(run, n)` lets `n` running tasks succeed.
//! - `running(tenants)` counts the running tasks of each tenant.
//! - `set(tenants, force)` replaces the settings of tenants, and returns the rejection, or "" on success.
//! - `is_stoppable(attempt)` turns false once the attempt has been told to stop.

use super::*;
use crate::dry_run;

/// Creates two clusters in which three tenants, each guaranteed 3 CPUs, run these tasks. In the first, the
/// node has 9 CPUs. In the second, the tenants' parent is limited to 9 CPUs.
fn setups(running: &[(&str, u32, &str)]) -> [TestLeader; 2] {
    [("9", "p"), ("99", "p limit=9")].map(|(node, parent)| {
        let mut leader = TestLeader::with(
            &[node],
            &[parent, "a parent=p guarantee=3", "b parent=p guarantee=3", "c parent=p guarantee=3"],
        );
        for (tenant, count, request) in running {
            leader.start(tenant, tasks(*count, request));
        }
        leader
    })
}

impl TestLeader {
    /// Submits `task` and asserts that exactly `victims` are preempted. The task must start if and only if
    /// there are victims.
    #[track_caller]
    fn expect(&mut self, tenant: &str, task: TaskSpec, victims: &[&str]) {
        let run = self.submit(tenant, task);
        assert_eq!(self.settle(), victims);
        assert_eq!(self.wait_reason(run).is_empty(), !victims.is_empty(), "{}", self.wait_reason(run));
    }
}

/// Checks the victims of one task of `tenant` in both setups. `running` lists (tenant, tasks, CPUs per task).
#[track_caller]
fn case(running: &[(&str, u32, &str)], tenant: &str, request: &str, victims: &[&str]) {
    for mut leader in setups(running) {
        leader.expect(tenant, tasks(1, request), victims);
    }
}

#[test]
fn c6_reclaim_does_not_consume_victim_retry() {
    let mut leader = TestLeader::with(&["2/1024"], &["t guarantee=2/1024", "other"]);
    let lent = leader.start("other", tasks(1, "2/1024"));
    let run = leader.submit("t", tasks(1, "2/1024"));

    assert!(leader.preemption_pass());
    assert!(leader.wait_reason(run).starts_with("preemption in progress"));

    leader.planner = Planner::new(leader.state());
    assert!(!leader.preemption_pass() && leader.pass(9).is_empty(), "a new leader waits for the same victim");
    assert_eq!(leader.settle(), ["other"]);

    leader.finish(run, 1);
    leader.settle();
    leader.finish(lent, 1);
    assert_eq!(leader.cluster.result_of(lent), Some(EndReason::Succeeded));
}

#[test]
fn requeued_victim_is_not_started_only_to_be_preempted_again() {
    let mut leader = TestLeader::with(&["4"], &["shop guarantee=2 weight=0.5", "lab guarantee=2"]);
    leader.start("lab", tasks(4, "1"));
    let shop = leader.submit("shop", tasks(3, "1"));
    assert!(leader.preemption_pass());

    // The first victim reserves the node while the second is still stopping.
    for victim in leader.state().index().stopping().clone() {
        leader.end(victim, EndReason::FailedSignal(15));
        leader.pass(9);
        leader.preemption_pass();
    }
    assert_eq!(leader.running(["shop", "lab"]), [2, 2]);

    leader.finish(shop, 1);
    assert_eq!(leader.settle(), [""; 0]);
    assert_eq!(leader.running(["shop", "lab"]), [2, 2]);
}

#[test]
fn reservation_yields_to_a_guarantee_only_if_both_do_not_fit() {
    for (finished, running) in [(2, [1, 0]), (3, [1, 1])] {
        let mut leader = TestLeader::with(&["4"], &["owner guarantee=1", "large", "small"]);
        let small = leader.start("small", tasks(4, "1"));
        leader.submit("large", tasks(1, "2"));
        leader.settle();
        assert_eq!(leader.state().reservations().len(), 1);

        leader.finish(small, finished);
        leader.submit("owner", tasks(1, "1"));
        assert_eq!(leader.settle(), [""; 0]);
        assert_eq!(leader.running(["owner", "large"]), running);
    }
}

#[test]
fn d4_tenant_below_guarantee_reclaims() {
    case(&[("a", 3, "1"), ("b", 5, "1"), ("c", 1, "1")], "c", "1", &["b"]);
}

#[test]
fn d5_tenant_at_its_guarantee_preempts_nothing() {
    case(&[("a", 3, "1"), ("b", 5, "1"), ("c", 1, "1")], "a", "1", &[]);
}

#[test]
fn d6_no_preemption_within_guarantee() {
    case(&[("a", 3, "1"), ("b", 3, "1"), ("c", 3, "1")], "c", "1", &[]);
}

#[test]
fn d9_large_borrower_yields_only_to_a_guarantee() {
    case(&[("b", 1, "9")], "a", "2", &["b"]);
    case(&[("a", 2, "1"), ("b", 1, "7")], "a", "5", &[]);
}

#[test]
fn d11_weights_preempt_nothing() {
    for mut leader in setups(&[("a", 3, "1"), ("b", 6, "1")]) {
        leader.set(&["a parent=p guarantee=3 weight=2"], false);
        leader.expect("a", tasks(1, "2"), &[]);
    }
}

#[test]
fn d15_child_keeps_its_guarantee() {
    let mut leader = TestLeader::with(
        &["5", "5"],
        &["p guarantee=10", "one parent=p guarantee=5", "two parent=p guarantee=5"],
    );
    leader.start("one", tasks(2, "5"));
    leader.expect("two", tasks(1, "5"), &["one"]);
    leader.expect("two", tasks(1, "5"), &[]);
}

/// `b` borrows only 4 CPUs, so a request for 5 preempts nothing.
#[test]
fn d16_no_preemption_if_victims_are_insufficient() {
    let mut leader = TestLeader::with(&["9"], &["a guarantee=5", "b guarantee=5"]);
    leader.start("b", tasks(9, "1"));
    leader.expect("a", tasks(1, "5"), &[]);
    leader.expect("a", gang(tasks(5, "1")), &[]);
    leader.expect("a", gang(tasks(4, "1")), &["b"; 4]);
}

#[test]
fn no_preemption_without_guarantee() {
    let mut leader = TestLeader::with(&["4/4"], &["a", "b guarantee=1"]);
    leader.start("b", tasks(4, "1/1"));
    leader.expect("a", tasks(1, "1/1"), &[]);
    leader.set(&["a guarantee=1"], false);
    assert_eq!(leader.settle().len(), 1, "the victim's memory is freed along with its CPU");
}

/// The four runs start in the order listed. In `left`, 1 marks a run that is spared and 0 a victim. The low
/// priority goes first, and then whatever loses the least work for the CPUs that are still missing.
#[test]
fn victims_have_the_lowest_priority_and_lose_the_least_work() {
    for (requested, left) in [("1", [1, 0, 1, 1]), ("2", [1, 0, 1, 0]), ("3", [0, 0, 1, 0])] {
        let mut leader = TestLeader::with(&["6"], &["a guarantee=3", "b"]);
        let runs = [(50, "1"), (10, "1"), (50, "3"), (50, "1")].map(|(priority, request)| {
            leader.cluster.sleep(Millis(1));
            let run = leader.run(JobSpec { priority, ..leader.job("b", tasks(1, request)) });
            leader.pass(1);
            run
        });
        leader.submit("a", tasks(1, requested));
        leader.preemption_pass();
        assert_eq!(runs.map(|run| u8::from(leader.cluster.is_stoppable(leader.attempts_of(run)[0]))), left);
    }
}

#[test]
fn one_pass_reclaims_for_many_jobs() {
    let mut leader = TestLeader::with(&["4"; 5], &["a guarantee=10", "b"]);
    leader.start("b", tasks(20, "1"));
    for _ in 0..10 {
        leader.submit("a", tasks(1, "1"));
    }
    leader.preemption_pass();
    assert_eq!(leader.state().index().stopping().len(), 10);
    assert_eq!((leader.settle().len(), leader.running(["a", "b"])), (10, [10, 10]));
}

#[test]
fn victim_is_spared_once_tenant_stops_borrowing() {
    let mut leader = TestLeader::with(&["2"], &["a guarantee=1", "b guarantee=1"]);
    let run = leader.start("b", tasks(2, "1"));
    leader.submit("a", tasks(1, "1"));
    let late = leader.planner.preemption_pass(&leader.cluster.state, leader.cluster.now);
    assert_eq!(late[0].victims[0], leader.attempts_of(run)[1]);
    leader.finish(run, 1);
    leader.apply(Command::Reserve(late));
    assert_eq!((leader.settle(), leader.running(["a", "b"])), (vec![], [1, 1]));
}

#[test]
fn dry_run_matches_real_preemption() {
    let mut leader = TestLeader::with(&["4", "2"], &["a guarantee=3", "b guarantee=3"]);
    leader.start("b", tasks(5, "1"));
    let job = leader.job("a", tasks(4, "1"));
    let (planned, _) = dry_run::simulate_run(leader.state(), job.clone(), None, leader.cluster.now).unwrap();
    leader.run(job);
    assert_eq!(leader.settle().len(), 2);
    assert_eq!(planned.index().on_node(), leader.state().index().on_node());
}

#[test]
fn large_gang_reclaims() {
    let mut leader = TestLeader::with(&["8"], &["a guarantee=8", "b"]);
    leader.start("b", tasks(800, "0.01"));
    leader.submit("a", gang(tasks(700, "0.01")));
    assert_eq!(
        leader.planner.preemption_pass(&leader.cluster.state, leader.cluster.now)[0].victims.len(),
        700
    );
}

/// Each tenant's task borrows the resource that another is guaranteed, so they could preempt each other
/// forever.
#[test]
fn no_preemption_cycle_among_three_tenants() {
    let mut leader = TestLeader::with(&["1/1/1"], &["a guarantee=1", "b guarantee=0/1", "c guarantee=0/0/1"]);
    for (tenant, request) in [("a", "1/0/1"), ("b", "1/1"), ("c", "0/1/1")] {
        leader.submit(tenant, tasks(1, request));
    }
    assert!(leader.settle().len() <= 3);
}

/// The youngest task frees 1 CPU and the next frees 2, which makes the first victim unnecessary.
#[test]
fn redundant_victim_is_spared() {
    let mut leader = TestLeader::with(&["4"], &["a guarantee=2", "b"]);
    for (request, then) in [("1", HOUR), ("2", SECOND), ("1", Millis(1))] {
        leader.start("b", tasks(1, request));
        leader.cluster.sleep(then);
    }
    leader.expect("a", tasks(2, "1"), &["b"]);
}

#[test]
fn parent_limit_is_reclaimed_unless_forced_below_usage() {
    for (parent, victims) in [("p running=4", &["b"][..]), ("p limit=1", &[])] {
        let mut leader = TestLeader::with(&["8"], &["p", "a parent=p guarantee=1", "b parent=p"]);
        leader.start("b", tasks(4, "1"));
        leader.set(&[parent], true);
        leader.expect("a", tasks(1, "1"), victims);
    }
}

#[test]
fn prefers_victim_that_stops_quickly() {
    for is_cancelled in [false, true] {
        let mut leader = TestLeader::with(&["3"], &["a guarantee=1", "quick", "slow"]);
        let quick = leader.start("quick", tasks(1, "1"));
        let mut task = tasks(2, "1");
        task.runtime.stop_grace = Millis::from_secs(3600);
        let slow = leader.start("slow", task);
        if is_cancelled {
            leader.apply(Command::CancelRun { run: leader.state().run(slow).id, skip_finally: false });
        }
        leader.submit("a", tasks(1, "1"));
        leader.preemption_pass();
        assert!(!leader.cluster.is_stoppable(leader.attempts_of(quick)[0]));
    }
}

/// Priorities are compared only within a tenant. If `b` owns the urgent task, its four small tasks are
/// stopped instead. If `c` owns it, the node that loses less work is chosen.
#[test]
fn lower_priorities_go_first_within_a_tenant_even_if_more_are_needed() {
    for (owner, victims) in [("b", 4), ("c", 1)] {
        let mut leader = TestLeader::with(&["4", "4"], &["a guarantee=4", "b", "c"]);
        leader.start("b", tasks(4, "1"));
        leader.cluster.sleep(SECOND);
        leader.run(JobSpec { priority: 90, ..leader.job(owner, tasks(1, "4")) });
        leader.settle();
        leader.expect("a", tasks(1, "4"), &vec![owner; victims]);
    }
}
