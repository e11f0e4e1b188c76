//! Thousands of short tasks on one agent, which is also restarted while it launches them.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use crate::size;
use anyhow::{Context as _, ensure};
use berth_client::api::NodeState;
use berth_client::{EndReason, Submit};

use crate::harness::attempts;
use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

/// Room for many tasks at once, whatever the machine has.
const CPU: &str = "64";
const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn an_agent_that_is_restarted_while_it_launches_loses_no_task_and_starts_none_twice() {
    let (tasks, restarts) = (size(400, 10_000), size(6, 60));
    with_cluster(1, async |cluster| {
        let agent = cluster.add_agent("a", CPU)?;
        cluster.node_ready("a").await?;
        let client = cluster.client()?;
        let witness = cluster.directory("witness")?.join("starts");
        let line = format!("echo $BERTH_TASK_INDEX $BERTH_ATTEMPT >> {}", witness.display());
        let spec = specs::shell("busy", u32::try_from(tasks)?, "200m", &line)?;
        let run = client.submit(Submit::spec(spec).start()).await?.run.context("a run was asked for")?;
        let started = || fs::read_to_string(&witness).unwrap_or_default().lines().count();
        for restart in 0..restarts {
            // The agent is in the middle of its launches when some new tasks have started.
            let (before, all) = (started(), usize::try_from(tasks)?);
            until("tasks that start", MINUTE, async || {
                let now = started();
                Ok((now > before + 5 || now >= all).then_some(()))
            })
            .await?;
            match restart % 2 {
                0 => cluster.kill_agent(agent)?,
                _ => cluster.stop_agent(agent).await?,
            }
            cluster.start_agent(agent)?;
        }
        let result = client.wait(&run).await?;
        ensure!(result.reason == EndReason::Succeeded, "{}", result.reason);
        let starts = fs::read_to_string(&witness)?;
        let mut times: BTreeMap<&str, u32> = BTreeMap::new();
        starts.lines().for_each(|attempt| *times.entry(attempt).or_default() += 1);
        let twice: Vec<_> = times.iter().filter(|(_, times)| **times > 1).collect();
        ensure!(twice.is_empty(), "attempts that started twice: {twice:?}");
        ensure!(started() == usize::try_from(tasks)?, "{} starts of {tasks} tasks", started());
        Ok(())
    });
}

#[test]
fn a_node_stays_ready_through_a_burst_of_short_tasks() {
    let tasks = size(2_000, 100_000);
    with_cluster(1, async |cluster| {
        let agent = cluster.add_agent("a", CPU)?;
        cluster.node_ready("a").await?;
        let client = cluster.client()?;
        let spec = specs::shell("burst", u32::try_from(tasks)?, "1m", ":")?;
        let run = client.submit(Submit::spec(spec).start()).await?.run.context("a run was asked for")?;
        until("the end of the burst", 30 * MINUTE, async || {
            let node = client.node("a").await?;
            assert_eq!((node.state(), node.trouble), (NodeState::Ready, None), "it stays ready");
            Ok(client.run(&run).await?.reason)
        })
        .await?;
        let result = client.run(&run).await?;
        ensure!(result.tasks_succeeded == tasks, "{} of {tasks} succeeded", result.tasks_succeeded);
        ensure!(attempts::running(&cluster.agents[agent].data_dir)?.is_empty());
        Ok(())
    });
}
