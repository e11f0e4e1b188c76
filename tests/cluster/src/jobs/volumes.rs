//! Volumes: what a run leaves for later runs of its tenant.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use berth_client::Submit;
use berth_types::job_spec::VolumeUse;
use nix::unistd::Uid;

use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn a_later_run_finds_the_volume_on_its_node_until_somebody_removes_it() {
    if !Uid::effective().is_root() {
        return;
    }
    with_cluster(1, async |cluster| {
        for name in ["a", "b"] {
            cluster.add_agent(name, "4")?;
            cluster.node_ready(name).await?;
        }
        let client = cluster.client()?;
        let witness = cluster.directory("witness")?;
        for run in 1..=4 {
            let line = format!("echo {run} >> /data/runs && cp /data/runs {}/{run}", witness.display());
            let mut spec = specs::shell(&format!("j{run}"), 1, "10m", &line)?;
            let path = "/data".to_owned();
            spec.tasks[0].volumes = vec![VolumeUse { name: "orders".into(), path, read_only: false }];
            let run = client.submit(Submit::spec(spec).start()).await?.run.unwrap_or_default();
            let end = client.wait(&*run).await?;
            ensure!(end.succeeded(), "{}", end.reason);
        }
        ensure!(fs::read_to_string(witness.join("4"))? == "1\n2\n3\n4\n");

        let listed = cluster.berth(&["volume", "list"])?;
        ensure!(String::from_utf8_lossy(&listed.stdout).contains("default/orders"), "{listed:?}");
        let files = || {
            let dirs = cluster.agents.iter().map(|agent| agent.data_dir.join("volumes"));
            dirs.flat_map(|dir| fs::read_dir(dir).into_iter().flatten()).count()
        };
        ensure!(files() == 1);
        ensure!(cluster.berth(&["volume", "delete", "orders"])?.status.success());
        until("the end of the volume's files", PATIENCE, async || Ok((files() == 0).then_some(()))).await
    });
}
