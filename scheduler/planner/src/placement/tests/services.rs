//! Placement of services: kept capacity, spreading, `per_node`, preemption and reservations.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `pass(max)` runs one placement pass for about `max` tasks at most, and returns the chosen nodes.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.
//! - `running(tenants)` counts the running tasks of each tenant.

use super::*;
use crate::test_services::{health_reports, web};

const CRASH: EndReason = EndReason::FailedExit(1);

impl TestLeader {
    /// Applies the service `web` with these YAML fields. Each instance needs 1 CPU.
    fn deploy(&mut self, tenant: &str, fields: &str) {
        let reply = self.apply(web(tenant, fields));
        assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");
    }

    /// Makes the live instances ready, lets `min_healthy` and backoffs pass, and runs passes until nothing changes.
    fn proceed(&mut self) -> Vec<String> {
        for report in health_reports(self.state()) {
            self.apply(report);
        }
        self.cluster.sleep(Millis::from_secs(11));
        self.apply(Command::Advance);
        self.settle()
    }

    fn instances(&self) -> Vec<AttemptHandle> {
        self.state().tables().health().iter().map(|(attempt, _)| *attempt).collect()
    }

    /// Returns the nodes of the live instances, oldest attempt first.
    fn instance_nodes(&self) -> Vec<String> {
        let state = self.state();
        self.instances()
            .into_iter()
            .map(|attempt| state.node(state.attempt(attempt).node).name.clone())
            .collect()
    }
}

#[test]
fn crash_and_update_without_overlap_keep_node_and_quota() {
    // The queued tasks compete for the node, for the tenant's limit, or for its guarantee.
    let cases =
        [("a", "b"), ("a", "a"), ("a limit=2", "a"), ("a guarantee=2 limit=2", "a"), ("a guarantee=1", "b")];
    for (owner, rival) in cases {
        let mut leader = TestLeader::with(&["2", "2"], &[owner, "b weight=100"]);
        leader.deploy("a", "update: { overlap: false }");
        leader.settle();
        let queued = leader.run(JobSpec { priority: 100, ..leader.job(rival, tasks(1_000, "0.5")) });
        leader.proceed();
        let nodes = leader.instance_nodes();
        let others = leader.attempts_of(queued);

        // A crashed instance keeps its capacity during the backoff, even under a new leader's planner.
        leader.end(leader.instances()[0], CRASH);
        assert_eq!((leader.settle(), leader.instances()), (vec![], vec![]), "{owner}");
        assert!(leader.wait_reason(queued).contains("reserved"), "{owner}: {}", leader.wait_reason(queued));
        leader.planner = Planner::new(leader.state());
        leader.proceed();
        assert_eq!(leader.instance_nodes(), nodes, "{owner}");

        leader.proceed();

        // An update stops the old instance first, and no queued task slips into the gap.
        let old = leader.instances();
        leader.deploy("a", "update: { overlap: false }\nenv: { VERSION: two }");
        leader.settle();
        assert_ne!(leader.instances(), old, "{owner}");
        assert_eq!((leader.instance_nodes(), leader.attempts_of(queued)), (nodes, others.clone()), "{owner}");

        // Stopping the service releases the kept CPU, which fits two queued tasks.
        leader.end(leader.instances()[0], CRASH);
        leader.apply(Command::StopJob { tenant: "a".into(), job: "web".into() });
        leader.settle();
        assert_eq!(leader.attempts_of(queued).len(), others.len() + 2, "{owner}");
    }
}

#[test]
fn borrowed_capacity_is_reclaimed_during_backoff() {
    let mut leader = TestLeader::with(&["1"], &["a", "b guarantee=1"]);
    leader.deploy("a", "");
    leader.settle();
    leader.end(leader.instances()[0], CRASH);
    leader.submit("b", tasks(1, "1"));
    assert_eq!((leader.settle(), leader.running(["a", "b"])), (vec![], [0, 1]));
    assert_eq!((leader.proceed(), leader.running(["a", "b"])), (vec![], [0, 1]));
}

#[test]
fn instances_prefer_nodes_with_fewest_others() {
    for pass_size in [1, 100] {
        let mut leader = TestLeader::with(&["8", "8", "8"], &["a"]);
        leader.deploy("a", "replicas: 6");
        while !leader.pass(pass_size).is_empty() {}
        assert_eq!(leader.instance_nodes(), ["n0", "n1", "n2", "n0", "n1", "n2"]);
    }
}

#[test]
fn spread_counts_all_instances() {
    let mut leader = TestLeader::with(&[], &["a"]);
    for (number, zone) in ["x", "x", "x", "y"].into_iter().enumerate() {
        leader.sized_node(number, "8", &[("zone", zone)]);
    }
    leader.deploy("a", "replicas: 4\nspread: { over: zone }");
    assert_eq!(leader.pass(100), ["n0", "n3", "n1", "n3"]);
}

#[test]
fn distinct_excludes_other_indexes_but_not_the_replaced_run() {
    let mut leader = TestLeader::with(&["8", "8"], &["a"]);
    leader.deploy("a", "replicas: 3\ndistinct: node");
    assert_eq!(leader.pass(100), ["n0", "n1"]);
    let third = leader.state().step(leader.state().index().queue().get_min().unwrap().step).run;
    assert!(leader.wait_reason(third).contains("2 run another instance of the service"));
    let task = leader.cluster.task(third, 0, 0);
    let node = leader.state().node_named("n0").unwrap();
    assert_eq!(leader.cluster.place(task, node), None);

    leader.end(leader.instances()[1], CRASH);
    assert!(leader.pass(100).is_empty(), "a restarting instance keeps its node");
    leader.proceed();
    leader.proceed();
    leader.deploy("a", "replicas: 3\ndistinct: node\nenv: { VERSION: two }");
    assert_eq!(leader.pass(100), ["n0"]);
}

#[test]
fn per_node_instance_starts_on_new_node_ahead_of_queue() {
    let mut leader = TestLeader::with(&[], &["a"]);
    leader.sized_node(0, "2", &[("role", "web")]);
    leader.submit("a", tasks(100, "1"));
    leader.settle();

    leader.deploy("a", "replicas: per_node\nconstraints: [role == web]");
    leader.sized_node(1, "2", &[("role", "other")]);
    leader.sized_node(2, "2", &[("role", "web")]);
    leader.settle();
    assert_eq!(leader.instance_nodes(), ["n2"]);

    let waiting = leader.state().step(leader.state().index().queue().get_max().unwrap().step).run;
    assert!(leader.wait_reason(waiting).contains("only node n0"), "{}", leader.wait_reason(waiting));
}

/// The first CPU is reclaimed from the two batch tasks. Only the next two come from the instances.
#[test]
fn services_are_preempted_last_and_regardless_of_their_budget() {
    let mut leader = TestLeader::with(&["1", "1", "1"], &["a", "b guarantee=3"]);
    leader.start("a", tasks(2, "0.5"));
    leader.deploy("a", "replicas: 2");
    leader.proceed();
    leader.submit("b", tasks(1, "1"));
    assert_eq!((leader.proceed().len(), leader.instances().len()), (2, 2));
    leader.submit("b", tasks(2, "1"));
    assert_eq!((leader.settle().len(), leader.running(["a", "b"])), (2, [0, 3]));
}

/// The service holds 1 of the 4 usable CPUs indefinitely, so waiting can free 3 but never 4.
#[test]
fn reservations_never_wait_for_a_service() {
    for (node, tenant, large, reserves) in [
        ("4", "a", "3", true),
        ("4", "a", "4", false),
        ("8", "a limit=4", "3", true),
        ("8", "a limit=4", "4", false),
    ] {
        let mut leader = TestLeader::with(&[node], &[tenant]);
        leader.deploy("a", "");
        leader.start("a", tasks(1, "1"));
        leader.submit("a", tasks(1, large));
        leader.submit("a", tasks(10, "1"));
        leader.settle();
        assert_eq!(!leader.state().reservations().is_empty(), reserves, "{tenant} {large}");
    }
}

#[test]
fn an_instance_restarts_on_its_cordoned_node_only_if_it_fits_nowhere_else() {
    for (fields, node) in [("", "n1"), ("volumes: [data:/data]", "n0"), ("replicas: 2\ndistinct: node", "n0")]
    {
        let mut leader = TestLeader::with(&["2", "2"], &["a"]);
        leader.deploy("a", fields);
        leader.settle();
        leader.apply(Command::CordonNode { node: "n0".into() });
        leader.end(leader.instances()[0], CRASH);
        leader.proceed();
        assert_eq!(leader.instance_nodes().last().unwrap(), node, "{fields}");
    }
}

/// An instance moves after two consecutive crashes on a node.
#[test]
fn an_instance_that_keeps_crashing_tries_another_node() {
    let mut leader = TestLeader::with(&["2", "2"], &["a"]);
    leader.deploy("a", "");
    leader.settle();
    for node in ["n0", "n1"] {
        leader.end(leader.instances()[0], CRASH);
        leader.proceed();
        assert_eq!(leader.instance_nodes(), [node]);
    }
}
