//! Hierarchical weighted dominant resource fairness.
//!
//! A tenant's share is the largest fraction that it uses of any resource, divided by its weight. The lowest
//! share is served first. A prefix such as `a1_` refers to a worked example in
//! `scheduler/planner/fair-share.md`.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `finish(run, n)` lets `n` running tasks succeed.
//! - `running(tenants)` counts the running tasks of each tenant.

use super::*;

impl TestLeader {
    /// Returns the order in which these tenants would be served if each submitted one small task.
    fn order(&self, tenants: &str) -> String {
        let cluster = self.cluster.with_state(self.state().clone());
        let mut leader = TestLeader { planner: Planner::new(&cluster.state), cluster, events: Vec::new() };
        for tenant in tenants.split(' ') {
            leader.submit(tenant, tasks(1, "0.001"));
        }
        let state = &leader.cluster.state;
        let steps =
            leader.planner.pass(state, 99).into_iter().map(|placed| state.step_of(placed.task).unwrap());
        let served: Vec<_> = steps.map(|step| state.tenant_of_step(state.step(step))).collect();
        for (at, tenant) in served.iter().enumerate() {
            let step = state.queue_of(*tenant).next().unwrap().step;
            assert_eq!(crate::placement::tenants_ahead(state, step), served[..at]);
        }
        served.iter().map(|tenant| &*state.tenant(*tenant).name).collect::<Vec<_>>().join(" ")
    }

    fn start_all(&mut self, running: &[(&str, &str)]) {
        for (tenant, request) in running {
            self.start(tenant, tasks(1, request));
        }
    }
}

#[test]
fn a1_a2_a3_a4_a5_lowest_dominant_share_is_served_first() {
    let mut leader = TestLeader::with(&["100/100"], &["a", "b", "c", "d", "e", "f"]);

    // Shares in percent: a 5 and b 6, then c 1 and d 3.
    let a = leader.start("a", tasks(1, "5/5"));
    let b = leader.start("b", tasks(3, "2/2"));
    assert_eq!(leader.order("b a"), "a b", "A1");
    leader.start_all(&[("c", "1/1"), ("d", "3/1")]);
    assert_eq!(leader.order("a b c d"), "c d a b", "A2");

    // b drops to 2.
    leader.finish(a, 1);
    leader.finish(b, 2);
    assert_eq!(leader.order("b c d"), "c b d", "A3");

    // Halving the node's CPUs gives c 2, b 4 and d 6. e has 5, by memory.
    leader.start_all(&[("e", "1/5")]);
    leader.sized_node(0, "50/100", &[]);
    assert_eq!(leader.order("b c d e"), "c b e d", "A4");

    // Doubling the memory gives e 2.5. With the new tasks, c has 8 by memory, and f 10 by CPU.
    leader.sized_node(0, "50/200", &[]);
    leader.start_all(&[("f", "5/1"), ("c", "0/15")]);
    assert_eq!(leader.order("b c d e f"), "e b d c f", "A5");
    assert_eq!(leader.order("b c e f"), "e b c f", "A5, with no demand from d");
}

/// The weighted shares are b 6 / 2 = 3, c 4, a 5 and e 1 / 0.1 = 10.
#[test]
fn a6_a8_share_is_divided_by_weight() {
    let mut leader = TestLeader::with(&["100/100"], &["a", "b weight=2", "c", "e weight=0.1"]);
    leader.start_all(&[("a", "5/5"), ("b", "6/6"), ("c", "4/4"), ("e", "1/1")]);
    assert_eq!(leader.order("a b c e"), "b c a e");
}

#[test]
fn a9_ties_break_by_age() {
    let mut leader = TestLeader::with(&["100/100"], &["a", "b", "c"]);
    leader.start_all(&[("b", "3/3"), ("a", "3/3")]);
    leader.start("c", tasks(3, "1/1"));
    assert_eq!(leader.order("c a b"), "c a b");
}

/// `c` and `d` each use less than the 6 of `a`, but their parent competes with their sum of 7.
#[test]
fn a10_subtree_competes_with_its_total_usage() {
    let mut leader = TestLeader::with(&["100/100"], &["a", "b", "c parent=b", "d parent=b"]);
    leader.start_all(&[("a", "6/6"), ("c", "4/4"), ("d", "3/3")]);
    assert_eq!(leader.order("a c d"), "a d c");
}

#[test]
fn a14_dominant_resource_depends_on_capacity() {
    let mut leader = TestLeader::with(&["10/100"], &["a", "b"]);
    leader.start_all(&[("a", "2/1"), ("b", "1/2")]);
    assert_eq!(leader.order("a b"), "b a");
    leader.sized_node(0, "100/10", &[]);
    assert_eq!(leader.order("a b"), "a b");
}

/// Both end up with a share of two thirds: `a` has 12 of 18 units of memory, and `b` 6 of 9 CPUs.
#[test]
fn a19_drf_paper_example() {
    let mut leader = TestLeader::with(&["9/18"], &["a", "b"]);
    leader.submit("a", tasks(99, "1/4"));
    leader.submit("b", tasks(99, "3/1"));
    leader.settle();
    assert_eq!(leader.running(["a", "b"]), [3, 2]);
}

/// Queues more tasks than fit for each tenant, and returns how many of each run.
fn shares<const N: usize>(mut leader: TestLeader, tenants: [&str; N], request: &str) -> [u64; N] {
    for tenant in tenants {
        leader.submit(tenant, tasks(999, request));
    }
    assert_eq!(leader.settle(), [""; 0]);
    leader.running(tenants)
}

#[test]
fn b3_equal_nodes_are_divided_by_weight() {
    let leader = || TestLeader::with(&["2/1024"; 6], &["a", "b", "two weight=2", "three weight=3"]);
    assert_eq!(shares(leader(), ["a", "b"], "2/1024"), [3, 3]);
    assert_eq!(shares(leader(), ["a", "two"], "2/1024"), [2, 4]);
    assert_eq!(shares(leader(), ["a", "two", "three"], "2/1024"), [1, 2, 3]);
}

/// Each parent gets 150 of the 300 GPUs, and the children of `p1` divide theirs 1:1:3.
#[test]
fn d13_each_level_is_divided_independently() {
    let tree = ["p1", "p2", "1a parent=p1", "1b parent=p1", "1c parent=p1 weight=3", "2a parent=p2"];
    assert_eq!(
        shares(TestLeader::with(&["0/0/300"], &tree), ["1a", "1b", "1c", "2a"], "0/0/1"),
        [30, 30, 90, 150]
    );
}

#[test]
fn parent_jobs_count_as_child_of_weight_one() {
    let leader = TestLeader::with(&["12"], &["p weight=5", "c parent=p weight=2"]);
    assert_eq!(shares(leader, ["p", "c"], "1"), [4, 8]);
}

/// `a` gets its 8 CPUs first, and the other 4 are divided evenly.
#[test]
fn guarantees_precede_weighted_sharing() {
    assert_eq!(shares(TestLeader::with(&["12"], &["a guarantee=8", "b"]), ["a", "b"], "1"), [10, 2]);
}

/// The flood fills all 40 CPUs, but the first one that it frees goes to `b`.
#[test]
fn p7_flood_does_not_delay_other_tenant() {
    let mut leader = TestLeader::with(&["4"; 10], &["a", "b"]);
    let flood = leader.submit("a", tasks(100_000, "1"));
    leader.pass(4096);
    leader.submit("b", tasks(1, "1"));
    leader.finish(flood, 1);
    leader.pass(4096);
    assert_eq!(leader.running(["a", "b"]), [39, 1]);
}
