use berth_state::testing::Cluster;
use berth_types::command::{Command, TenantInTree};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::job_spec::{Constraint, Count, JobSpec, Spread, TaskSpec};
use berth_types::model::Terms;
use berth_types::time::Millis;

use crate::explain::{Obstacle, Why, misfits, step_waits, unknown_names, why};

fn task(cores: u64, gibibytes: u64) -> TaskSpec {
    let resources = [("cpu".into(), cores * 1000), ("memory".into(), gibibytes << 30)].into();
    TaskSpec { resources, ..a_task("a", &[]) }
}

fn guaranteed(cores: u64) -> Terms {
    Terms { guarantee: [("cpu".into(), cores * 1000)].into(), ..Terms::default() }
}

/// One node of 4 cores and 4Gi, on which the tenant `other` runs a task.
fn cluster(acme: Terms, other: Terms, running: TaskSpec) -> Cluster {
    let (mut cluster, mut node) = (Cluster::new(), a_node("n"));
    node.facts.capacity = task(4, 4).resources;
    cluster.ask(Command::RegisterNode(node));
    let tenants = [("acme", acme), ("other", other)]
        .map(|(name, terms)| TenantInTree { terms, ..TenantInTree::new(name) });
    cluster.ask(Command::ApplyTenants { tenants: tenants.into(), force: true });
    let run = cluster.run(JobSpec { tenant: "other".into(), ..a_job("holds", vec![running]) });
    cluster.place(cluster.task(run, 0, 0), cluster.state.node_named("n").unwrap()).unwrap();
    cluster
}

fn answer(mut cluster: Cluster, task: TaskSpec) -> (String, Why) {
    let run = cluster.run(JobSpec { tenant: "acme".into(), ..a_job("waits", vec![task]) });
    let step = cluster.step(run, 0);
    (step_waits(&cluster.state, step).unwrap().to_string(), why(&cluster.state, step).unwrap())
}

#[test]
fn a_guarantee_is_advised_only_of_what_is_short_and_borrowed() {
    let (_, why) = answer(cluster(guaranteed(2), Terms::default(), task(1, 4)), task(1, 1));
    assert!(why.advice[1].ends_with("`berth tenant apply acme --guarantee memory=1Gi`"), "{why:?}");
    let (_, why) = answer(cluster(Terms::default(), guaranteed(4), task(4, 1)), task(1, 1));
    assert_eq!(why.advice, ["1 more cpu free on node n, or another node"]);
}

#[test]
fn a_gang_that_is_larger_than_the_cluster_needs_more_nodes() {
    let mut gang = TaskSpec { count: Count::Fixed(5), ..task(1, 1) };
    gang.placing.gang = Some(Millis::from_secs(60));
    for used in [3, 4] {
        let cluster = cluster(Terms::default(), Terms::default(), task(used, 1));
        let misfits = misfits(&cluster.state, &a_job("gang", vec![gang.clone()]));
        assert_eq!(misfits[0].obstacle, Obstacle::Gang { tasks: 5, room: 4 });
        let (text, why) = answer(cluster, gang.clone());
        assert!(text.starts_with("the gang needs room for 5"), "{text}");
        assert_eq!((why.holders.len(), why.advice.len()), (1, 2));
        assert!(why.advice[0].contains("hold only 4") && why.advice[1].contains("ends at"), "{why:?}");
    }
}

#[test]
fn a_paused_tenant_is_called_so_and_may_lack_room_too() {
    let paused = Terms { running_max: Some(0), ..Terms::default() };
    let (text, why) = answer(cluster(paused, Terms::default(), task(4, 1)), task(1, 1));
    assert!(text.contains("acme is paused"), "{text}");
    assert!(why.advice[0].contains("--max-running none") && why.advice[1].contains("1 more cpu"), "{why:?}");
}

#[test]
fn a_tenant_that_keeps_room_idle_is_named() {
    let keeps = Terms { lending_limit: [("cpu".into(), 1000)].into(), ..guaranteed(4) };
    let cluster = cluster(Terms::default(), keeps, task(1, 1));
    let other = cluster.state.tenant_named("other").unwrap();
    assert_eq!(answer(cluster, task(2, 1)).1.keepers, [other]);
}

#[test]
fn misspelt_pools_and_attributes_are_found() {
    let cluster = cluster(Terms::default(), Terms::default(), task(1, 1));
    for (constraint, over, slips) in [("pool == brust", "dcc", 2), ("pool == default", "name", 0)] {
        let mut task = TaskSpec { constraints: vec![Constraint::parse(constraint).unwrap()], ..task(1, 1) };
        task.placing.spread = Some(Spread { over: over.into(), shares: [].into() });
        assert_eq!(unknown_names(&cluster.state, &task).len(), slips);
    }
}
