//! Volumes, which persist data between a tenant's runs.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use berth_test_support::Capability;
use berth_types::job_spec::VolumeMount;

use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn volume_persists_on_its_node_until_deleted() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(1, async |cluster| {
        for name in ["a", "b"] {
            cluster.add_agent(name, "4")?;
            cluster.wait_for_node(name).await?;
        }
        let client = cluster.client()?;
        let results = cluster.directory("results")?;

        // Four jobs append to one volume. Although there are two nodes, all must run on the one that has it.
        for run in 1..=4 {
            let script = format!("echo {run} >> /data/runs && cp /data/runs {}/{run}", results.display());
            let mut spec = specs::shell(&format!("j{run}"), 1, "10m", &script)?;
            let path = "/data".to_owned();
            spec.tasks[0].volumes =
                vec![VolumeMount { name: "orders".into(), path, read_only: false, shared: false }];
            let run = client.submit(specs::submit(spec).start()).await?.run.unwrap_or_default();
            let result = client.wait(&*run).await?;
            ensure!(result.succeeded(), "{:?}", result.reason);
        }
        ensure!(fs::read_to_string(results.join("4"))? == "1\n2\n3\n4\n");

        // Exactly one node has a directory for the volume, until the volume is deleted.
        let listed = cluster.berth(&["volume", "list"])?;
        ensure!(String::from_utf8_lossy(&listed.stdout).contains("default/orders"), "{listed:?}");
        let files = || {
            let dirs = cluster.agents.iter().map(|agent| agent.data_dir.join("volumes"));
            dirs.flat_map(|dir| fs::read_dir(dir).into_iter().flatten()).count()
        };
        ensure!(files() == 1);
        ensure!(cluster.berth(&["volume", "delete", "orders"])?.status.success());
        until("the volume's files to be removed", TIMEOUT, async || Ok((files() == 0).then_some(()))).await
    });
}
