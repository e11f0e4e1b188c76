//! Tests of `count: per_node`, through the planner.

use berth_state::testing::{Cluster, upgraded};
use berth_types::command::{Command, RetryRun};
use berth_types::fixtures::test_node;
use berth_types::id::{AttemptHandle, RunHandle};
use berth_types::job_spec::JobSpec;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::placement::Planner;

const OK: EndReason = EndReason::Succeeded;

fn parse_job(name: &str, fields: &str) -> JobSpec {
    let text = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\n{fields}\n");
    berth_spec::parse(text.as_bytes(), name).unwrap_or_else(|report| panic!("{}", report.render(false))).job
}

fn cluster(nodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::new();
    for name in nodes {
        cluster.upgraded_node(name);
    }
    cluster
}

fn run_on_each(cluster: &mut Cluster, fields: &str) -> RunHandle {
    cluster.run(parse_job("each", &format!("tasks: [{{ name: t, fake: {{}}, count: per_node, {fields} }}]")))
}

/// Runs a placement pass, and returns the names of the chosen nodes with their new attempts.
fn pass(cluster: &mut Cluster) -> Vec<(String, AttemptHandle)> {
    let placements = Planner::new(&cluster.state).pass(&cluster.state, 100);
    let place = |cluster: &mut Cluster, task, node| {
        (cluster.state.node_name(node).to_owned(), cluster.place(task, node).unwrap())
    };
    let mut placed = Vec::from_iter(placements.iter().map(|it| place(cluster, it.task, it.node)));
    placed.sort();
    placed
}

fn finish_pass(cluster: &mut Cluster) -> Vec<String> {
    let placed = pass(cluster);
    for (_, attempt) in &placed {
        cluster.end(*attempt, OK);
    }
    placed.into_iter().map(|(node, _)| node).collect()
}

#[test]
fn a_busy_node_gets_its_task_later_and_no_other_takes_it() {
    let mut cluster = cluster(&["a", "b", "c"]);
    cluster.run(parse_job(
        "hog",
        "tasks: [{ name: t, fake: {}, resources: { cpu: 4 }, constraints: name == a }]",
    ));
    let hog = pass(&mut cluster)[0].1;

    let run = run_on_each(&mut cluster, "resources: { cpu: 1 }");
    assert_eq!(cluster.place(cluster.task(run, 0, 0), cluster.state.node_named("b").unwrap()), None);
    assert_eq!(finish_pass(&mut cluster), ["b", "c"]);

    cluster.upgraded_node("late");
    assert_eq!(finish_pass(&mut cluster), [""; 0]);
    cluster.end(hog, OK);
    assert_eq!(finish_pass(&mut cluster), ["a"]);
    assert_eq!(cluster.result_of(run), Some(OK));
}

#[test]
fn the_run_names_the_matching_nodes_that_are_not_ready() {
    let mut cluster = cluster(&["a", "b", "c"]);
    cluster.node("old");
    cluster.execute(Command::CordonNode { node: "b".into() });
    let run = run_on_each(&mut cluster, "constraints: name != c");
    assert_eq!(finish_pass(&mut cluster), ["a"]);
    assert_eq!(cluster.result_of(run), Some(OK));

    let nodes = cluster.state.step_nodes(cluster.state.step(cluster.step(run, 0))).unwrap();
    let unreached = Vec::from_iter(nodes.unreached.iter().map(|(name, reason)| format!("{name}: {reason}")));
    assert_eq!(unreached, ["b: cordoned", "old: running an agent that is too old"]);

    let run = run_on_each(&mut cluster, "constraints: name == b");
    assert!(cluster.result_of(run).unwrap().to_string().contains("no matching node is ready"));
}

#[test]
fn a_task_whose_node_cannot_run_it_fails_and_is_retried_there() {
    let mut cluster = cluster(&["a", "b"]);
    let run = run_on_each(&mut cluster, "max_parallel: 1");
    cluster.execute(Command::CordonNode { node: "a".into() });
    assert_eq!(finish_pass(&mut cluster), ["b"]);

    cluster.sleep(Millis::from_secs(60));
    cluster.advance_all();
    assert!(cluster.result_of(run).unwrap().to_string().contains("cannot run on node a: it is cordoned"));

    cluster.execute(Command::DrainNode { node: "a".into(), drain: None });
    let id = cluster.state.run(run).id;
    cluster.execute(Command::RetryRun(RetryRun {
        run: id,
        from: Vec::new(),
        current: false,
        downstream: false,
        repair: None,
    }));
    assert_eq!(finish_pass(&mut cluster), ["a"]);
    assert_eq!(cluster.result_of(run), Some(OK));
}

#[test]
fn a_node_that_is_too_small_fails_its_task() {
    let mut cluster = cluster(&["a"]);
    let mut small = upgraded(test_node("small"));
    small.facts.capacity.insert("cpu".into(), 500);
    cluster.execute(Command::RegisterNode(small));

    let run = run_on_each(&mut cluster, "resources: { cpu: 1 }");
    assert_eq!(finish_pass(&mut cluster), ["a"]);
    cluster.sleep(Millis::from_secs(60));
    cluster.advance_all();
    assert!(cluster.result_of(run).unwrap().to_string().contains("node small: the task requests more cpu"));
}
