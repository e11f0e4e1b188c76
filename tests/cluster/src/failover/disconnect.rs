//! A machine that becomes silent, and what its tasks do.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::{AttemptView, NodeState};
use berth_client::{Client, Submit, TaskFilter};

use crate::harness::attempts;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::specs;
use crate::harness::waiting::until;

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn the_task_of_a_silent_node_waits_for_it_and_starts_elsewhere_when_an_operator_says_that_it_is_dead() {
    with_cluster(1, async |cluster| {
        let silent = cluster.add_agent("silent", "200m")?;
        cluster.node_ready("silent").await?;
        let client = cluster.client()?;
        let submit = Submit::spec(specs::shell("waits", 1, "200m", "sleep 600")?).start();
        let run = client.submit(submit).await?.run.context("a run was asked for")?;
        until("a running task", MINUTE, async || {
            Ok((attempts::running(&cluster.agents[silent].data_dir)?.len() == 1).then_some(()))
        })
        .await?;
        cluster.add_agent("other", "200m")?;
        cluster.node_ready("other").await?;

        cluster.kill_agent(silent)?;
        until("a lost node", MINUTE, async || {
            Ok((client.node("silent").await?.state() == NodeState::Lost).then_some(()))
        })
        .await?;
        let shown = said(cluster, &["run", "show", &run])?;
        ensure!(
            shown.contains(
                "at the earliest, or at once if its machine is dead: berth node remove --dead silent"
            ),
            "{shown}"
        );
        ensure!(tries(&client, &run).await?.len() == 1, "it may still run there");

        attempts::kill_all(&cluster.agents[silent].data_dir);
        said(cluster, &["node", "remove", "--dead", "silent"])?;
        let second =
            until("a second attempt", MINUTE, async || Ok(tries(&client, &run).await?.into_iter().nth(1)));
        ensure!(second.await?.node == "other");

        cluster.start_agent(silent)?;
        let log = cluster.agents[silent].data_dir.with_extension("log");
        until("a refusal", MINUTE, async || {
            Ok(std::fs::read_to_string(&log)?.contains("berth node admit silent").then_some(()))
        })
        .await?;
        ensure!(cluster.berth(&["node", "show", "silent"])?.status.code() == Some(4), "it is back by itself");
        said(cluster, &["node", "admit", "silent"])?;
        cluster.kill_agent(silent)?;
        cluster.start_agent(silent)?;
        cluster.node_ready("silent").await?;
        client.cancel(&run).await?;
        client.wait(&run).await?;
        Ok(())
    });
}

async fn tries(client: &Client, run: &str) -> Result<Vec<AttemptView>> {
    let tasks = client.tasks(run, TaskFilter::default()).collect().await?;
    Ok(tasks.into_iter().flat_map(|task| task.attempts).collect())
}

/// Runs a command that must succeed, and returns its output.
fn said(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let output = cluster.berth(arguments)?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
