//! Thousands of short tasks on one agent, including restarts while it is launching them.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU. `specs::shell(name, count, cpu, script)` is a job of `count` tasks that each request `cpu` and run
//! the script. `size(default, long)` picks the second value if `BERTH_TEST_SIZE=long`.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use crate::size;
use anyhow::{Context as _, ensure};
use berth_client::api::NodeState;

use crate::harness::attempts;
use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

/// The agent's CPU capacity. Enough for many concurrent tasks, regardless of the host.
const CPU: &str = "64";
const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn restarts_during_launch_neither_lose_nor_duplicate_tasks() {
    let tasks = size(400, 10_000);
    let restarts = size(6, 60);
    with_cluster(1, async |cluster| {
        let agent = cluster.add_agent("a", CPU)?;
        cluster.wait_for_node("a").await?;
        let client = cluster.client()?;

        let start_log = cluster.directory("results")?.join("starts");
        let script = format!("echo $BERTH_TASK_INDEX $BERTH_ATTEMPT >> {}", start_log.display());
        let spec = specs::shell("busy", u32::try_from(tasks)?, "200m", &script)?;
        let run = client.submit(specs::submit(spec).start()).await?.run.context("no run was started")?;

        let started = || fs::read_to_string(&start_log).unwrap_or_default().lines().count();
        for restart in 0..restarts {
            // Wait for a few more tasks to start, so that the restart happens while the agent is launching
            // tasks.
            let before = started();
            let total = usize::try_from(tasks)?;
            until("more tasks to start", MINUTE, async || {
                let now = started();
                Ok((now > before + 5 || now >= total).then_some(()))
            })
            .await?;

            match restart % 2 {
                0 => cluster.kill_agent(agent)?,
                _ => cluster.stop_agent(agent).await?,
            }
            cluster.start_agent(agent)?;
        }

        let result = client.wait(&run).await?;
        ensure!(result.succeeded(), "{:?}", result.reason);

        let starts = fs::read_to_string(&start_log)?;
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        starts.lines().for_each(|attempt| *counts.entry(attempt).or_default() += 1);
        let duplicates: Vec<_> = counts.iter().filter(|(_, counts)| **counts > 1).collect();
        ensure!(duplicates.is_empty(), "attempts that started more than once: {duplicates:?}");
        ensure!(started() == usize::try_from(tasks)?, "{} starts of {tasks} tasks", started());
        Ok(())
    });
}

#[test]
fn node_stays_ready_during_burst_of_short_tasks() {
    let tasks = size(2_000, 100_000);
    with_cluster(1, async |cluster| {
        let agent = cluster.add_agent("a", CPU)?;
        cluster.wait_for_node("a").await?;
        let client = cluster.client()?;
        let spec = specs::shell("burst", u32::try_from(tasks)?, "1m", ":")?;
        let run = client.submit(specs::submit(spec).start()).await?.run.context("no run was started")?;
        until("the burst to finish", 30 * MINUTE, async || {
            // `until` retries errors, so the check below must panic to fail the test.
            let node = client.node("a").await?;
            assert_eq!((node.state(), node.unhealthy), (NodeState::Ready, None), "the node must stay ready");
            Ok(client.run(&run).await?.reason)
        })
        .await?;
        let result = client.run(&run).await?;
        ensure!(result.tasks_succeeded == tasks, "{} of {tasks} succeeded", result.tasks_succeeded);
        ensure!(attempts::running(&cluster.agents[agent].data_dir)?.is_empty());
        Ok(())
    });
}
