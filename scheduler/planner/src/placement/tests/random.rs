//! Property tests with random tenant trees and workloads. Every command is checked against the invariants for
//! limits, capacity and guarantees.
//!
//! Strings that serve as strategies are regular expressions, from which proptest generates values.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.

use berth_types::command::DrainRequest;
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Op {
    Tenant(String),
    /// `kind` selects features: 0 and 1 are gangs, 1 and 2 need distinct nodes, and 2 and 3 set
    /// `max_parallel`.
    Run {
        tenant: u8,
        count: u32,
        request: String,
        kind: u8,
    },
    /// Lets the live attempt at this position succeed.
    End(usize),
    /// Starts (true) or cancels (false) the drain of a node.
    Drain(u8, bool),
    /// Sets the size of the tenant's semaphore.
    Resize {
        tenant: u8,
        permits: u32,
    },
    Pass,
    Preempt,
    Settle,
}

fn any_tenant() -> impl Strategy<Value = String> {
    let setting = |probability, pattern: &'static str| {
        weighted(probability, pattern).prop_map(Option::unwrap_or_default)
    };
    let settings = [
        setting(0.5, " parent=t[01]"),
        setting(0.7, " guarantee=[0-5](/[0-5]){0,2}"),
        setting(0.3, " weight=[1-3]"),
        setting(0.2, " limit=[4-9]"),
        setting(0.1, " running=[1-5]"),
    ];
    ("t[0-4]", settings).prop_map(|(name, settings)| name + &settings.concat())
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        1 => any_tenant().prop_map(Op::Tenant),
        6 => (0u8..5, 1u32..6, "[0-4]/[0-3]/[0-3]", 0u8..8).prop_map(|(tenant, count, request, kind)| Op::Run { tenant, count, request, kind }),
        4 => (0usize..8).prop_map(Op::End),
        1 => (0u8..5, 0u32..5).prop_map(|(tenant, permits)| Op::Resize { tenant, permits }),
        1 => (0u8..3, any::<bool>()).prop_map(|(node, on)| Op::Drain(node, on)),
        3 => Just(Op::Pass),
        3 => Just(Op::Preempt),
        2 => Just(Op::Settle),
    ]
}

fn apply_op(leader: &mut TestLeader, op: Op) {
    match op {
        Op::Tenant(text) => drop(leader.set(&[&text], true)),
        Op::Run { tenant, count, request, kind } => {
            let mut task = TaskSpec { one_per_node: kind == 1 || kind == 2, ..tasks(count, &request) };
            task.placement.max_parallel = (kind == 2 || kind == 3).then_some(2);
            if (u32::from(kind) + count).is_multiple_of(3) {
                task.placement.semaphores.insert("db".into(), 1 + u32::from(kind % 2));
            }
            let job = leader.job(&format!("t{tenant}"), if kind < 2 { gang(task) } else { task });
            leader.apply(submit(
                JobSpec { priority: kind % 2, ..job },
                Some(RequestId(leader.cluster.index.into())),
            ));
        }
        Op::End(which) => {
            let attempt = leader.state().index().live_attempts().nth(which);
            attempt.into_iter().for_each(|attempt| leader.end(attempt, EndReason::Succeeded));
        }
        Op::Drain(node, on) => {
            leader.apply(Command::DrainNode {
                node: format!("n{node}"),
                drain: on.then_some(DrainRequest { stop_after: None, force: false }),
            });
        }
        Op::Resize { tenant, permits } => leader.set_semaphore(&format!("t{tenant}"), "db", permits),
        Op::Pass => drop(leader.pass(3)),
        Op::Preempt => drop(leader.preemption_pass()),
        Op::Settle => {
            leader.settle();
            // Wait reasons are computed by checking each node independently of the planner, so they would
            // reveal capacity that a pass missed.
            for key in leader.state().index().queue() {
                let why = explain::step_wait_reason(leader.state(), key.step).unwrap().to_string();
                assert!(!why.contains("has capacity;") && !why.contains("in progress"), "{key:?}: {why}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn planner_converges_and_places_everything_that_fits(tenants in vec(any_tenant(), 8), turns in vec(any_op(), 1..50), has_pools: bool) {
        let mut leader = TestLeader::with(&["4/4/3", "6/4", "5/8/6"], &["t0", "t1", "t2", "t3", "t4"]);
        if has_pools {
            leader.sized_node(1, "6/4", &[("pool", "other")]);
        }
        (0..5).for_each(|tenant| apply_op(&mut leader, Op::Resize { tenant, permits: 3 }));
        for op in tenants.into_iter().map(Op::Tenant).chain(turns).chain([Op::Settle]) {
            apply_op(&mut leader, op);
        }
        while leader.state().index().live() > 0 {
            leader.end_all();
            apply_op(&mut leader, Op::Settle);
        }
        prop_assert_eq!(leader.state().reservations(), [], "an idle cluster has no reservations");
    }

    #[test]
    fn equal_tenants_converge_within_one_task(nodes in vec("[1-9]/[1-9]", 1..4), request in "[1-3]/[1-3]", terms in "( guarantee=[12]/[12])?") {
        let names = ["a", "b", "c"];
        let tenants = names.map(|name| format!("{name}{terms}"));
        let mut leader = TestLeader::with(&nodes.iter().map(String::as_str).collect::<Vec<_>>(), &tenants.each_ref().map(String::as_str));
        for name in names {
            leader.submit(name, tasks(999, &request));
            leader.settle();
        }

        // The first tenant had the cluster to itself. Replace every task once, oldest first, to undo that
        // lead.
        for _ in 0..leader.state().index().live() {
            leader.end(leader.state().index().live_attempts().min().unwrap(), EndReason::Succeeded);
            leader.settle();
        }
        let running = leader.running(names);
        prop_assert!(running.iter().max().unwrap() - running.iter().min().unwrap() <= 1, "{running:?}");
    }
}
