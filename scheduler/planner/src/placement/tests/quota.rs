//! Tenant limits and changes to the tenant tree.
//!
//! A `limit` caps the usage of a tenant and its descendants, and a `guarantee` is capacity that they always
//! get. A prefix such as `c2_` refers to a worked example in `scheduler/planner/fair-share.md`.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.
//! - `finish(run, n)` lets `n` running tasks succeed.
//! - `running(tenants)` counts the running tasks of each tenant.
//! - `set(tenants, force)` replaces the settings of tenants, and returns the rejection, or "" on success.

use berth_types::command::DeleteScope;

use super::*;

#[test]
fn c2_zero_limit_blocks_until_raised() {
    let mut leader = TestLeader::with(&["2/1024"], &["t", "other"]);
    leader.submit("t", tasks(9, "1/512"));
    let other = leader.submit("other", tasks(9, "1/512"));
    leader.set(&["t limit=0/0"], false);
    leader.settle();
    assert_eq!(leader.running(["t", "other"]), [0, 2]);
    leader.set(&["t limit=1/512"], false);
    leader.finish(other, 2);
    leader.settle();
    assert_eq!(leader.running(["t", "other"]), [1, 1]);
}

#[test]
fn c3_capacity_above_limit_goes_to_others() {
    let mut leader = TestLeader::with(&["1/512"], &["t limit=0.5/200", "other"]);
    leader.submit("t", tasks(99, "0.1/40"));
    leader.settle();
    leader.start("other", tasks(1, "0.5/312"));
    assert_eq!(leader.running(["t"]), [5]);
}

#[test]
fn c12_limit_below_usage_needs_force_and_stops_nothing() {
    let mut leader = TestLeader::with(&["9"], &["t"]);
    let run = leader.start("t", tasks(2, "1"));
    assert!(
        leader.set(&["t limit=1"], false).starts_with("tenant `t` is using 2 cpu, but its limit would be 1;")
    );
    assert!(leader.set(&["p limit=1", "t parent=p"], false).starts_with("tenant `p` is using 2 cpu"));
    assert!(leader.set(&["t running=1"], false).starts_with("tenant `t` is using 2 running tasks"));
    assert_eq!(leader.set(&["t limit=2"], false), "");
    assert_eq!(leader.set(&["t limit=1"], true), "");
    assert_eq!(leader.set(&["t limit=1 weight=2"], false), "", "the excess does not grow");

    // Both tasks keep running above the limit of 1, and a new one starts only when both have ended.
    let next = leader.submit("t", tasks(1, "1"));
    for running in [2, 1] {
        assert_eq!(
            (leader.settle(), leader.running(["t"]), leader.attempts_of(next).len()),
            (vec![], [running], 0)
        );
        leader.finish(run, 1);
    }
    assert_eq!(leader.pass(9).len(), 1);
}

#[test]
fn c13_guarantees_above_capacity_need_force() {
    let mut leader = TestLeader::with(&["4"], &[]);
    let tenants = ["a guarantee=2", "b guarantee=3"];
    assert!(
        leader.set(&tenants, false).starts_with("guarantees would total 5 cpu, but the cluster has only 4")
    );
    assert_eq!(leader.set(&tenants, true), "");
}

#[test]
fn c14_tenant_changes_are_atomic() {
    let mut leader = TestLeader::with(&["4"], &["a"]);
    assert_eq!(leader.set(&["a weight=2", "b parent=nobody"], false), "tenant `nobody` not found");
    assert_eq!(leader.set(&["a parent=b", "b parent=a"], true), "tenant `a` would be its own ancestor");
}

/// Memory is given in thousands of bytes, so the limit of 768 is shown as 750Ki.
#[test]
fn c16_child_guarantees_must_fit_parent() {
    let mut leader = TestLeader::with(&["9/9999"], &["p limit=2/768", "a parent=p guarantee=1/512"]);
    assert!(
        leader
            .set(&["b parent=p guarantee=1/512"], true)
            .starts_with("the limit of tenant `p` is 750Ki memory")
    );
    assert!(leader.set(&["p guarantee=0.5"], true).starts_with("the guarantee of tenant `p` is 500m cpu"));
}

#[test]
fn c19_each_limit_is_fully_used_and_reported() {
    for (tenants, why) in [
        (["p", "t limit=5"], "tenant t uses 5 of its 5 cpu; requested 1"),
        (["p limit=5", "t parent=p"], "tenant p has reached its limit on cpu; requested 1"),
        (["p running=5", "t parent=p"], "tenant p has reached its limit on running tasks; requested 1"),
    ] {
        let mut leader = TestLeader::with(&["9"], &tenants);
        leader.start("t", tasks(4, "1"));
        let run = leader.submit("t", tasks(2, "1"));
        leader.settle();
        assert_eq!((leader.running(["t"]), leader.wait_reason(run).as_str()), ([5], why));
    }
}

#[test]
fn full_queue_rejects_runs_of_whole_subtree() {
    let mut leader = TestLeader::with(&["2"], &["p queued=3", "a parent=p", "b parent=p"]);
    leader.submit("a", tasks(3, "1"));
    let more = submit(leader.job("b", tasks(2, "1")), Some(RequestId(999)));
    assert!(matches!(leader.apply(more.clone()), Reply::Rejected(_)));
    leader.settle();
    assert!(matches!(leader.apply(more), Reply::Submitted { .. }));
}

#[test]
fn only_empty_tenant_is_deleted_and_releases_guarantee() {
    let mut leader = TestLeader::with(&["4"], &["p", "a parent=p guarantee=4", "busy"]);
    leader.submit("busy", tasks(1, "1"));

    // `default` is permanent, `busy` has a job, and `p` has a child. After `a`, `p` can be deleted, once.
    let deleted = ["default", "busy", "p", "a", "p", "p"]
        .map(|name| leader.apply(Command::delete_tenant(name, DeleteScope::IfEmpty)) == Reply::Done);
    assert_eq!(deleted, [false, false, false, true, true, false]);
    assert_eq!(leader.set(&["b guarantee=4"], false), "");
}
