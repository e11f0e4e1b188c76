//! Retrying finished runs.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::StepState;
use berth_client::{Retry, RunFilter, TaskFilter};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::exit;

/// A job whose `load` task fails until the file `ready` exists. Each task writes its name to the file `done`.
const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: nightly
tenant: default
tasks:
  - name: split
    exec: { command: ["sh", "-c", "echo split >> DIR/done; echo part=one > $BERTH_OUTPUT"] }
    resources: { cpu: 100m, memory: 16Mi }
  - name: load
    after: [split]
    env: { PART: "${tasks.split.outputs.part}" }
    exec: { command: ["sh", "-c", "echo load $PART >> DIR/done; test -e DIR/ready"] }
    resources: { cpu: 100m, memory: 16Mi }
  - name: report
    after: [load]
    exec: { command: ["sh", "-c", "echo report >> DIR/done"] }
    resources: { cpu: 100m, memory: 16Mi }
"#;

#[test]
fn retry_reruns_only_failed_tasks() {
    with_cluster(3, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        let dir = cluster.directory("data")?.display().to_string();
        fs::write(cluster.path().join("nightly.yaml"), SPEC.replace("DIR", &dir))?;

        // `load` fails, and `run show` suggests a retry with the run's abbreviated ID.
        let output = cluster.berth(&["job", "run", "nightly.yaml", "--wait", "-o", "json"])?;
        check_output(&output, exit::RUN_FAILED, &[])?;
        let last = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().last();
        let run = last.context("no result was printed")??["id"].as_str().context("an id")?.to_owned();
        check_output(
            &cluster.berth(&["run", "show", &run])?,
            exit::OK,
            &["exit code 1", &format!("berth run retry {}", &run[..12])],
        )?;

        // Kill the leader, and fix the cause of the failure.
        let leader = cluster.leader().await?;
        cluster.kill_server(leader)?;
        fs::write(cluster.path().join("data/ready"), "")?;
        check_output(
            &cluster.berth(&["run", "retry", &run, "--wait"])?,
            exit::OK,
            &["succeeded", "once by"],
        )?;
        ensure!(done(cluster)? == ["split", "load one", "load one", "report"], "{:?}", done(cluster)?);

        // The run has now succeeded, so another retry must name an existing task to start from.
        check_output(
            &cluster.berth(&["run", "retry", &run])?,
            exit::CONFLICT,
            &["E809", "has no failed tasks", "--from TASK"],
        )?;
        check_output(
            &cluster.berth(&["run", "retry", &run, "--from", "nothing"])?,
            exit::NOT_FOUND,
            &["split, load, report"],
        )?;
        let client = cluster.client()?;
        client.retry(&*run, Retry { from: vec!["load".to_owned()], ..Retry::default() }).await?;
        ensure!(client.wait(&*run).await?.succeeded());
        ensure!(done(cluster)?[4..] == ["load one", "report"], "{:?}", done(cluster)?);

        // `split` ran only at first, `load` at first and in both retries, and `report` in both retries.
        let tasks = client.tasks(&*run, TaskFilter::default()).collect().await?;
        let attempts: Vec<usize> = tasks.iter().map(|task| task.attempts.len()).collect();
        ensure!(attempts == [1, 3, 2], "earlier attempts were lost: {attempts:?}");
        cluster.start_server(leader)?;
        cluster.wait_for_convergence().await
    });
}

/// The tasks that have run so far, in order.
fn done(cluster: &Cluster) -> Result<Vec<String>> {
    let lines = fs::read_to_string(cluster.path().join("data/done"))?;
    Ok(lines.lines().map(str::to_owned).collect())
}

/// A job whose `load` task always fails, with a failure handler and a cleanup task.
const HANDLED: &str = r#"
apiVersion: berth/v1
kind: Job
name: handled
tasks:
  - { name: load, exec: { command: ["false"] }, resources: { memory: 16Mi } }
  - { name: report, after: [load], exec: { command: ["true"] }, resources: { memory: 16Mi } }
on_failure:
  - { name: rollback, exec: { command: ["true"] }, resources: { memory: 16Mi } }
finally:
  - { name: clean, exec: { command: ["true"] }, resources: { memory: 16Mi } }
"#;

#[test]
fn failure_handlers_run_and_marking_resumes_downstream_tasks() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        fs::write(cluster.path().join("handled.yaml"), HANDLED)?;
        check_output(
            &cluster.berth(&["job", "run", "handled.yaml", "--wait"])?,
            exit::RUN_FAILED,
            &["exit code 1"],
        )?;
        let client = cluster.client()?;
        let run = client.runs(RunFilter::default()).collect().await?.pop().context("a run")?.id;
        let states = async || {
            let steps = client.run(&*run).await?.steps;
            anyhow::Ok(steps.iter().map(|step| step.state()).collect::<Vec<_>>())
        };
        use StepState::{Failed, Succeeded};

        // The order is `load`, `report`, `rollback`, `clean`. `report` fails because it depends on `load`.
        ensure!(states().await? == [Failed, Failed, Succeeded, Succeeded]);

        // Marking `load` as succeeded lets `report` run.
        check_output(
            &cluster.berth(&["run", "mark", &run, "load", "succeeded", "--note", "by hand"])?,
            exit::OK,
            &["can now run"],
        )?;
        check_output(&cluster.berth(&["run", "wait", &run])?, exit::OK, &["by hand"])?;
        ensure!(states().await? == [Succeeded; 4]);
        Ok(())
    });
}
