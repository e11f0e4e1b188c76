//! Three servers on which every fsync takes 1.5 s, injected with `LD_PRELOAD`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::TenantSpec;

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::programs;
use crate::harness::waiting::until;
use crate::observability::endpoints;

const FSYNC_MS: u64 = 1_500;
const WRITE_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn servers_with_slow_disks_elect_a_leader_and_accept_writes() {
    with_cluster(3, async |cluster| {
        let library = compile_library(cluster.path())?;

        // The library delays fsyncs only while this file exists.
        let switch = cluster.path().join("slow-fsync");
        for at in 0..3 {
            cluster.kill_server(at)?;
            cluster.servers[at].env =
                vec![("LD_PRELOAD", library.clone()), ("SLOW_FSYNC_SWITCH", switch.clone())];
            cluster.start_server(at)?;
        }
        create_tenant(cluster, "before").await?;
        cluster.wait_for_convergence().await?;

        // With slow disks, both a write and an election must succeed.
        fs::write(&switch, "")?;
        create_tenant(cluster, "slow").await?;
        let leader = cluster.leader().await?;
        ensure!(has_slow_fsyncs(cluster, leader)?, "the library has not delayed any fsync");
        cluster.kill_server(leader)?;
        create_tenant(cluster, "after-failover").await?;

        // With fast disks again, the former leader catches up.
        fs::remove_file(&switch)?;
        cluster.start_server(leader)?;
        create_tenant(cluster, "recovered").await?;
        cluster.wait_for_convergence().await
    });
}

fn compile_library(directory: &Path) -> Result<PathBuf> {
    let library = directory.join("slow_fsync.so");
    let delay = format!("-DDELAY_MS={FSYNC_MS}");
    programs::compile_c(include_str!("slow_fsync.c"), &["-shared", "-fPIC", &delay], &library)?;
    Ok(library)
}

async fn create_tenant(cluster: &Cluster, name: &str) -> Result<()> {
    let client = cluster.client()?;
    let tenant = TenantSpec { name: name.to_owned(), ..TenantSpec::default() };
    let what = format!("tenant {name} to be created");
    until(&what, WRITE_TIMEOUT, async || Ok(Some(client.apply_tenant(tenant.clone()).await?))).await
}

/// Returns true if a server's fsync histogram has a sample above one second.
fn has_slow_fsyncs(cluster: &Cluster, at: usize) -> Result<bool> {
    let metrics = endpoints::get(cluster.servers[at].metrics, "/metrics")?;
    let bucket = |bound: &str| {
        let name = format!("berth_raft_fsync_seconds_bucket{{le=\"{bound}\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&name)).with_context(|| format!("no {name}"))
    };

    // Buckets are cumulative, so these two differ by the number of slower samples.
    Ok(bucket("1.0")? != bucket("+Inf")?)
}
