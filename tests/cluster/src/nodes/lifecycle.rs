//! Nodes joining and leaving the cluster.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::Client;

use crate::harness::cluster::with_cluster;
use crate::harness::waiting::until;
use crate::harness::{exit, specs};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn new_node_takes_backlog_and_removed_name_can_be_reused() {
    with_cluster(3, async |cluster| {
        for name in ["a", "b"] {
            cluster.add_agent(name, "200m")?;
            cluster.wait_for_node(name).await?;
        }
        let client = cluster.client()?;

        // Each node fits two tasks, so 500 tasks of a second each keep all nodes busy throughout the test.
        let backlog = specs::shell("backlog", 500, "100m", "sleep 1")?;
        let run = client.submit(specs::submit(backlog).start()).await?.run.context("no run was started")?;
        until("two busy nodes", MINUTE, async || {
            Ok(some(is_busy(&client, "a").await? && is_busy(&client, "b").await?))
        })
        .await?;

        let c = cluster.add_agent("c", "200m")?;
        until("work for node c", MINUTE, async || is_busy(&client, "c").await.map(some)).await?;

        // With a deadline of zero, the drain stops the tasks at once. Only the drained node can be removed.
        client.drain("c", Some(Duration::ZERO)).await?;
        ensure!(
            cluster.berth(&["node", "remove", "a"])?.status.code() == Some(exit::CONFLICT),
            "removing an active node must fail"
        );
        until("an empty node", MINUTE, async || Ok((!is_busy(&client, "c").await?).then_some(()))).await?;
        cluster.agents[c].daemon.as_mut().context("the agent is not running")?.stop().await?;
        let removed = cluster.berth(&["node", "remove", "c"])?;
        ensure!(removed.status.success(), "{}", String::from_utf8_lossy(&removed.stderr));
        ensure!(
            cluster.berth(&["node", "show", "c"])?.status.code() == Some(exit::NOT_FOUND),
            "the removed node must not be found"
        );

        // Start the agent with a new data directory, as if it ran on a different host.
        cluster.add_agent("c", "200m")?;
        until("work for the new node c", MINUTE, async || is_busy(&client, "c").await.map(some)).await?;
        client.cancel(&run).await?;
        client.wait(&run).await?;
        Ok(())
    });
}

async fn is_busy(client: &Client, node: &str) -> Result<bool> {
    Ok(client.node(node).await?.attempts > 0)
}

fn some(condition: bool) -> Option<()> {
    condition.then_some(())
}
