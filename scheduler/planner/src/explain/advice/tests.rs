//! Tests of the remedies that `berth why` suggests for a pending task.
//!
//! A tenant's guarantee is capacity that it can take back from tenants that borrow, that is, use more than
//! theirs.

use berth_state::testing::Cluster;
use berth_types::command::{Command, TenantInTree};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Constraint, Count, JobSpec, Spread, TaskSpec, VolumeMount};
use berth_types::model::TenantPolicy;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::explain::{
    Explanation, Obstacle, Trials, explain_step, explain_step_with, step_wait_reason, unknown_names,
    unschedulable_tasks,
};

fn task(cores: u64, gibibytes: u64) -> TaskSpec {
    let resources = [("cpu".into(), cores * 1000), ("memory".into(), gibibytes << 30)].into();
    TaskSpec { resources, ..test_task("a", &[]) }
}

fn guaranteed(cores: u64) -> TenantPolicy {
    TenantPolicy { guarantee: [("cpu".into(), cores * 1000)].into(), ..TenantPolicy::default() }
}

/// Creates a cluster with one node (4 cores, 4Gi) that is running a task of tenant `other`.
fn cluster(acme: TenantPolicy, other: TenantPolicy, running: TaskSpec) -> Cluster {
    let mut cluster = Cluster::new();
    let mut node = test_node("n");
    node.facts.capacity = task(4, 4).resources;
    cluster.execute(Command::RegisterNode(node));
    let tenants = [("acme", acme), ("other", other)]
        .map(|(name, terms)| TenantInTree { policy: terms, ..TenantInTree::new(name) });
    cluster.execute(Command::replace_tenants(tenants.into(), true));
    let run = cluster.run(JobSpec { tenant: "other".into(), ..test_job("holds", vec![running]) });
    cluster.place(cluster.task(run, 0, 0), cluster.state.node_named("n").unwrap()).unwrap();
    cluster
}

/// Submits a task as `acme`, and returns its one-line wait reason and its full explanation.
fn explain(mut cluster: Cluster, task: TaskSpec) -> (String, Explanation) {
    let run = cluster.run(JobSpec { tenant: "acme".into(), ..test_job("waits", vec![task]) });
    let step = cluster.step(run, 0);
    (step_wait_reason(&cluster.state, step).unwrap().to_string(), explain_step(&cluster.state, step).unwrap())
}

/// First, `other` borrows all the memory, which a guarantee would take back. Then it uses all CPUs within its
/// own guarantee, so nothing can be taken back.
#[test]
fn suggests_guarantee_only_for_borrowed_resources() {
    let (_, why) = explain(cluster(guaranteed(2), TenantPolicy::default(), task(1, 4)), task(1, 1));
    assert!(why.advice[1].ends_with("`berth tenant apply acme --guarantee memory=1Gi`"), "{why:?}");
    let (_, why) = explain(cluster(TenantPolicy::default(), guaranteed(4), task(4, 1)), task(1, 1));
    assert_eq!(why.advice, ["free up 1 more cpu on node n, or add a node"]);
}

#[test]
fn other_nodes_do_not_help_a_task_that_names_its_node() {
    let mut cluster = cluster(TenantPolicy::default(), guaranteed(4), task(4, 1));
    cluster.execute(Command::RegisterNode(test_node("idle")));

    let named = TaskSpec { constraints: vec![Constraint::parse("name == n").unwrap()], ..task(1, 1) };
    assert_eq!(explain(cluster, named).1.advice, ["free up 1 more cpu on node n"]);
}

#[test]
fn oversized_gang_needs_more_nodes() {
    let mut gang = TaskSpec { count: Count::Fixed(5), ..task(1, 1) };
    gang.placement.gang = true;
    gang.placement.gang_timeout = Some(Millis::from_secs(60));
    for used in [3, 4] {
        let cluster = cluster(TenantPolicy::default(), TenantPolicy::default(), task(used, 1));
        let misfits = unschedulable_tasks(&cluster.state, &test_job("gang", vec![gang.clone()]));
        assert_eq!(misfits[0].obstacle, Obstacle::Gang { tasks: 5, capacity: 4 });
        let (text, why) = explain(cluster, gang.clone());
        assert!(text.starts_with("the gang needs capacity for 5"), "{text}");
        assert_eq!((why.holders.len(), why.advice.len()), (1, 2));
        assert!(why.advice[0].contains("hold only 4") && why.advice[1].contains("expires at"), "{why:?}");
    }
}

#[test]
fn reports_paused_tenant_and_missing_capacity() {
    let paused = TenantPolicy { running_max: Some(0), ..TenantPolicy::default() };
    let (text, why) = explain(cluster(paused.clone(), TenantPolicy::default(), task(4, 1)), task(1, 1));
    assert!(text.contains("acme is paused"), "{text}");
    assert_eq!(why.advice[0], "raise the `max_running` of tenant acme");
    assert!(why.advice[1].starts_with("and also free up 1 more cpu"), "{why:?}");

    let (_, why) = explain(cluster(paused, TenantPolicy::default(), task(3, 1)), task(1, 1));
    assert_eq!(why.advice, ["run `berth tenant apply acme --max-running none`"]);
}

#[test]
fn detects_misspelled_pools_and_attributes() {
    let cluster = cluster(TenantPolicy::default(), TenantPolicy::default(), task(1, 1));

    // Columns: a constraint, the attribute to spread over, and the number of names reported as unknown.
    for (constraint, over, typos) in [
        ("pool == brust", "dcc", 2),
        ("pool == default", "name", 0),
        ("class == bd", "name", 1),
        ("class != bd", "name", 0),
    ] {
        let mut task = TaskSpec { constraints: vec![Constraint::parse(constraint).unwrap()], ..task(1, 1) };
        task.placement.spread = Some(Spread { over: over.into(), shares: [].into() });
        assert_eq!(unknown_names(&cluster.state, &task).len(), typos);
    }
}

#[test]
fn the_steps_of_one_request_share_a_budget_of_trials() {
    let paused = TenantPolicy { running_max: Some(0), ..TenantPolicy::default() };
    let mut cluster = cluster(paused, TenantPolicy::default(), task(1, 1));
    let run = cluster.run(JobSpec { tenant: "acme".into(), ..test_job("waits", vec![task(1, 1)]) });

    let mut trials = Trials::default();
    let all =
        (0..20).map(|_| explain_step_with(&cluster.state, cluster.step(run, 0), None, &mut trials).unwrap());
    assert_eq!(all.filter(|why| why.advice[0].contains("`berth tenant apply")).count(), 8);
}

fn with_volume(task: TaskSpec) -> TaskSpec {
    let mount = VolumeMount { name: "data".into(), path: "/data".into(), read_only: false, shared: false };
    TaskSpec { volumes: vec![mount], ..task }
}

fn with_run_dir(task: TaskSpec) -> TaskSpec {
    TaskSpec { env: vec![("DIR".into(), Template::parse("${run.dir}").unwrap())], ..task }
}

fn gang_of(count: u32, task: TaskSpec) -> TaskSpec {
    let mut gang = TaskSpec { count: Count::Fixed(count), ..task };
    gang.placement.gang = true;
    gang
}

#[test]
fn no_new_node_is_suggested_for_a_task_whose_files_are_on_one() {
    let second = test_task("b", &[0]);
    let elsewhere =
        TaskSpec { constraints: vec![Constraint::parse("name == n2").unwrap()], ..second.clone() };
    let cases = [
        (elsewhere, "remove the constraint `name == n2`: the task can run only on node n1"),
        (TaskSpec { resources: task(5, 1).resources, ..second.clone() }, "request less cpu"),
        (gang_of(5, second.clone()), "lower `count`, or remove `gang` from the spec"),
        (
            gang_of(2, TaskSpec { one_per_node: true, ..second }),
            "remove `distinct` or `gang` from the spec: tasks that share files run on one node",
        ),
    ];

    for (second, expected) in cases {
        for with_files in [with_volume, with_run_dir] {
            let mut cluster = Cluster::new();
            let home = cluster.node("n1");
            cluster.node("n2");
            let run = cluster.run(test_job("j", vec![with_files(task(1, 1)), with_files(second.clone())]));
            let attempt = cluster.place(cluster.task(run, 0, 0), home).unwrap();
            cluster.end(attempt, EndReason::Succeeded);
            assert_eq!(explain_step(&cluster.state, cluster.step(run, 1)).unwrap().advice, [expected]);
        }
    }
}

#[test]
fn a_distinct_gang_cannot_create_a_volume() {
    for nodes in [1, 2] {
        let mut cluster = cluster(TenantPolicy::default(), TenantPolicy::default(), task(1, 1));
        for number in 1..nodes {
            cluster.node(&format!("n{number}"));
        }

        let (text, why) =
            explain(cluster, with_volume(gang_of(2, TaskSpec { one_per_node: true, ..task(1, 1) })));
        assert!(
            text.starts_with("never fits") && why.advice[0].starts_with("remove `distinct`"),
            "{text} {why:?}"
        );
        assert_eq!(why.advice.len(), 1);
    }
}
