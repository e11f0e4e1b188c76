//! Runs that begin again after their end.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::StepState;
use berth_client::{Retry, RunFilter, TaskFilter};
use serde_json::Value;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, with_cluster};

/// `load` fails until the file `ready` exists. Each task writes its name to the file `done`.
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
    exec: { command: ["sh", "-c", "echo load ${tasks.split.outputs.part} >> DIR/done; test -e DIR/ready"] }
    resources: { cpu: 100m, memory: 16Mi }
  - name: report
    after: [load]
    exec: { command: ["sh", "-c", "echo report >> DIR/done"] }
    resources: { cpu: 100m, memory: 16Mi }
"#;

#[test]
fn a_failed_run_is_repaired_and_only_what_failed_runs_again() {
    with_cluster(3, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.node_ready("a").await?;
        let dir = cluster.directory("data")?.display().to_string();
        fs::write(cluster.path().join("nightly.yaml"), SPEC.replace("DIR", &dir))?;
        let output = cluster.berth(&["job", "run", "nightly.yaml", "--wait", "-o", "json"])?;
        says(&output, 20, &[])?;
        let last = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().last();
        let run = last.context("it prints how the run ended")??["id"].as_str().context("an id")?.to_owned();
        says(
            &cluster.berth(&["run", "show", &run])?,
            0,
            &["exit code 1", &format!("berth run retry {}", &run[..12])],
        )?;

        // The leader is gone, and the cause of the failure is mended.
        let leader = cluster.leader().await?;
        cluster.kill_server(leader)?;
        fs::write(cluster.path().join("data/ready"), "")?;
        says(&cluster.berth(&["run", "retry", &run, "--wait"])?, 0, &["succeeded", "once by"])?;
        ensure!(done(cluster)? == ["split", "load one", "load one", "report"], "{:?}", done(cluster)?);

        says(&cluster.berth(&["run", "retry", &run])?, 6, &["E409", "nothing failed", "--from TASK"])?;
        says(&cluster.berth(&["run", "retry", &run, "--from", "nothing"])?, 4, &["split, load, report"])?;
        let client = cluster.client()?;
        client.retry(&*run, Retry { from: vec!["load".to_owned()], ..Retry::default() }).await?;
        ensure!(client.wait(&*run).await?.succeeded());
        ensure!(done(cluster)?[4..] == ["load one", "report"], "{:?}", done(cluster)?);
        let tasks = client.tasks(&*run, TaskFilter::default()).collect().await?;
        let attempts: Vec<usize> = tasks.iter().map(|task| task.attempts.len()).collect();
        ensure!(attempts == [1, 3, 2], "all attempts are kept: {attempts:?}");
        cluster.start_server(leader)?;
        cluster.agree().await
    });
}

/// What ran so far, in its order.
fn done(cluster: &Cluster) -> Result<Vec<String>> {
    let lines = fs::read_to_string(cluster.path().join("data/done"))?;
    Ok(lines.lines().map(str::to_owned).collect())
}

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
fn tasks_handle_a_failure_and_the_rest_goes_on_when_a_person_says_that_all_is_well() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.node_ready("a").await?;
        fs::write(cluster.path().join("handled.yaml"), HANDLED)?;
        says(&cluster.berth(&["job", "run", "handled.yaml", "--wait"])?, 20, &["exit code 1"])?;
        let client = cluster.client()?;
        let run = client.runs(RunFilter::default()).collect().await?.pop().context("a run")?.id;
        let states = async || {
            let steps = client.run(&*run).await?.steps;
            anyhow::Ok(steps.iter().map(|step| step.state()).collect::<Vec<_>>())
        };
        use StepState::{Failed, Succeeded};
        ensure!(states().await? == [Failed, Failed, Succeeded, Succeeded]);
        says(
            &cluster.berth(&["run", "mark", &run, "load", "succeeded", "--note", "by hand"])?,
            0,
            &["goes on"],
        )?;
        says(&cluster.berth(&["run", "wait", &run])?, 0, &["by hand"])?;
        ensure!(states().await? == [Succeeded; 4]);
        Ok(())
    });
}
