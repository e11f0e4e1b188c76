//! Tasks on a disconnected node.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU. `specs::shell(name, count, cpu, script)` is a job of `count` tasks that each request `cpu` and run
//! the script.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::{AttemptView, NodeState};
use berth_client::{Client, TaskFilter};
use berth_test_support::Capability;
use berth_types::time::Millis;

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::specs;
use crate::harness::waiting::{eventually, observe, until};
use crate::harness::{attempts, exit};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn task_on_disconnected_node_is_rescheduled_once_node_is_declared_dead() {
    with_cluster(1, async |cluster| {
        let disconnected = cluster.add_agent("silent", "200m")?;
        cluster.wait_for_node("silent").await?;
        let client = cluster.client()?;
        let submit = specs::submit(specs::shell("waits", 1, "200m", "sleep 600")?).start();
        let run = client.submit(submit).await?.run.context("no run was started")?;
        until("a running task", MINUTE, async || {
            Ok((attempts::running(&cluster.agents[disconnected].data_dir)?.len() == 1).then_some(()))
        })
        .await?;
        cluster.add_agent("other", "200m")?;
        cluster.wait_for_node("other").await?;

        // The task outlives its agent. Although the node is lost and another is free, no second copy may
        // start yet.
        cluster.kill_agent(disconnected)?;
        until("a lost node", MINUTE, async || {
            Ok((client.node("silent").await?.state() == NodeState::Lost).then_some(()))
        })
        .await?;
        let shown = run_ok(cluster, &["run", "show", &run])?;
        ensure!(
            shown.contains(
                "at the earliest, or immediately if you declare the host dead: berth node remove --dead silent"
            ),
            "{shown}"
        );
        ensure!(list_attempts(&client, &run).await?.len() == 1, "rescheduled while it may still be running");

        // Once an operator declares the host dead, the task moves without further waiting.
        attempts::kill_all(&cluster.agents[disconnected].data_dir);
        run_ok(cluster, &["node", "remove", "--dead", "silent"])?;
        let second = until("a second attempt", MINUTE, async || {
            Ok(list_attempts(&client, &run).await?.into_iter().nth(1))
        });
        ensure!(second.await?.node == "other");

        // A removed node can return only after an operator has admitted it.
        cluster.start_agent(disconnected)?;
        let log = cluster.agents[disconnected].data_dir.with_extension("log");
        until("the agent to be rejected", MINUTE, async || {
            Ok(std::fs::read_to_string(&log)?.contains("berth node admit silent").then_some(()))
        })
        .await?;
        ensure!(
            cluster.berth(&["node", "show", "silent"])?.status.code() == Some(exit::NOT_FOUND),
            "the removed node rejoined without being admitted"
        );

        run_ok(cluster, &["node", "admit", "silent"])?;
        cluster.kill_agent(disconnected)?;
        cluster.start_agent(disconnected)?;
        cluster.wait_for_node("silent").await?;

        client.cancel(&run).await?;
        client.wait(&run).await?;
        Ok(())
    });
}

#[test]
fn task_is_frozen_during_an_outage_of_the_servers_and_then_finishes() {
    if !Capability::Cgroups.require() {
        return;
    }
    with_cluster(1, async |cluster| {
        let agent = cluster.add_agent("worker", "200m")?;
        cluster.wait_for_node("worker").await?;
        run_ok(cluster, &["operator", "stop-after", "5s"])?;
        let finish = cluster.directory("outage")?.join("finish");
        let script = format!("until [ -e {} ]; do sleep 0.1; done", finish.display());
        let client = cluster.client()?;
        let submit = specs::submit(specs::shell("waits", 1, "200m", &script)?).start();
        let run = client.submit(submit).await?.run.context("no run was started")?;
        let task = until("a running task", MINUTE, async || {
            Ok(attempts::running(&cluster.agents[agent].data_dir)?.into_values().next())
        })
        .await?;

        // After 5 s without a server, the node freezes the task. The task must survive a restart of the agent
        // in that state, and finish in the same attempt once the server is back.
        cluster.kill_server(0)?;
        until("the freeze", MINUTE, async || Ok(task.cgroups.is_frozen()?.then_some(()))).await?;
        std::fs::write(&finish, "")?;
        cluster.kill_agent(agent)?;
        cluster.start_agent(agent)?;

        cluster.start_server(0)?;
        cluster.wait_for_node("worker").await?;
        run_ok(cluster, &["run", "wait", &run])?;
        ensure!(list_attempts(&client, &run).await?.len() == 1, "the task started over");
        Ok(())
    });
}

#[test]
fn task_that_finishes_while_the_only_node_is_lost_does_not_run_again() {
    with_cluster(1, async |cluster| {
        let agent = cluster.add_agent("only", "200m")?;
        cluster.wait_for_node("only").await?;
        run_ok(cluster, &["operator", "stop-after", "5s"])?;
        let dir = cluster.directory("only")?;
        let script = format!("cd {}; echo >> starts; until [ -e finish ]; do sleep 0.1; done", dir.display());
        let mut job = specs::shell("kept", 1, "200m", &script)?;
        job.tasks[0].runtime.stop_grace = Millis(0);
        let client = cluster.client()?;
        let run = client.submit(specs::submit(job).start()).await?.run.context("no run was started")?;
        until("a running task", MINUTE, async || Ok(dir.join("starts").exists().then_some(()))).await?;

        cluster.kill_agent(agent)?;
        std::fs::write(dir.join("finish"), "")?;
        let is_kept = || Ok(run_ok(cluster, &["run", "show", &run])?.contains("no other node is connected"));
        eventually("a lost node", is_kept).await?;
        observe(7, || {
            ensure!(is_kept()?, "the attempt was abandoned at its timeout");
            Ok(())
        })
        .await?;

        cluster.start_agent(agent)?;
        run_ok(cluster, &["run", "wait", &run])?;
        ensure!(std::fs::read_to_string(dir.join("starts"))? == "\n", "the task ran again");
        Ok(())
    });
}

async fn list_attempts(client: &Client, run: &str) -> Result<Vec<AttemptView>> {
    let tasks = client.tasks(run, TaskFilter::default()).collect().await?;
    Ok(tasks.into_iter().flat_map(|task| task.attempts).collect())
}

/// Runs a command that must succeed, and returns its output.
fn run_ok(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let output = cluster.berth(arguments)?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
