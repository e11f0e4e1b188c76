//! One tenant fills the small disk of a node that has the default settings, and another goes on.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::TenantSpec;
use berth_client::{EndReason, JobSpec, Submit};
use berth_types::job_spec::VolumeUse;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;
use nix::unistd::Uid;
use tokio::time::timeout;

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::daemon::signal;
use crate::harness::waiting::until;
use crate::harness::{attempts, specs};

const PATIENCE: Duration = Duration::from_secs(90);
const GREEDY: &str = "greedy";

/// A file system of 128 MiB.
struct Disk(PathBuf);

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[test]
fn a_volume_that_fills_the_disk_stays_and_closes_the_node_only_for_its_tenant() {
    with_small_node(async |cluster, disk| {
        let writes = start(cluster, with_volume(job(GREEDY, "echo precious > /data/word")?, false)).await?;
        ends(cluster, &writes, EndReason::Succeeded).await?;
        let fills = fill(cluster, disk, "/data").await?;
        shows(cluster, &fills, "disk budget").await?;
        let waits = start(cluster, with_volume(job(GREEDY, "test ! -e /data/word")?, false)).await?;
        another_tenant_works(cluster).await?;
        ensure!(!disk.join("reserve").exists(), "the disk was never full");
        shows(cluster, &waits, "over its disk budget of 64Mi; `berth volume delete greedy/data`").await?;

        cluster.kill_agent(0)?;
        cluster.start_agent(0)?;
        another_tenant_works(cluster).await?;
        let reads = start(cluster, with_volume(job(GREEDY, "grep precious /data/word")?, true)).await?;
        ends(cluster, &reads, EndReason::Succeeded).await?;
        let node = format!("{:?}", cluster.client()?.node("a").await?);
        ensure!(!node.contains(GREEDY), "every tenant can read this: {node}");

        ensure!(cluster.berth(&["volume", "delete", "greedy/data"])?.status.success());
        ends(cluster, &waits, EndReason::Succeeded).await?;
        until("the reserve", PATIENCE, async || Ok(disk.join("reserve").exists().then_some(()))).await
    });
}

#[test]
fn other_files_that_fill_the_disk_go_without_a_person() {
    with_small_node(async |cluster, disk| {
        let innocent = another_tenant_works(cluster).await?;
        let large = fill(cluster, disk, "${run.dir}").await?;
        works_again(cluster, disk, &large).await?;
        let own = fill(cluster, disk, ".").await?;
        works_again(cluster, disk, &own).await?;
        let many = start(cluster, job(GREEDY, "cd ${run.dir}; seq 3700 | xargs touch; sleep 600")?).await?;
        ends(cluster, &many, EndReason::DiskExceeded).await?;
        works_again(cluster, disk, &many).await?;
        ensure!(disk.join("runs").join(innocent).join("file").exists());
        another_tenant_works(cluster).await.map(drop)
    });
}

#[test]
fn a_tenant_may_have_most_of_a_disk_until_it_is_short_and_is_not_told_to_delete_the_wrong_volume() {
    with_small_node(async |cluster, disk| {
        let writes = |line| job(GREEDY, line).map(|spec| with_volume(spec, false));
        ends(cluster, &start(cluster, writes("echo precious > /data/word")?).await?, EndReason::Succeeded)
            .await?;
        // A restore leaves such a directory beside the volume of the same name.
        let unknown = disk.join("volumes/greedy.data.999999");
        fs::create_dir(&unknown)?;
        fs::write(unknown.join("most"), vec![1; 80 << 20])?;
        // The agent looks at a disk within a second of such a change.
        ends(cluster, &start(cluster, writes("sleep 4")?).await?, EndReason::Succeeded).await?;

        let fills = start(cluster, writes("head -c 26M /dev/zero > /data/more; sleep 600")?).await?;
        ends(cluster, &fills, EndReason::DiskExceeded).await?;
        let log = cluster.agents[0].daemon.as_ref().context("the agent runs")?.log()?;
        ensure!(
            log.contains("removing `volumes/greedy.data.999999` on the node")
                && !log.contains("volume delete"),
            "{log}"
        );
        Ok(())
    });
}

fn with_small_node(test: impl AsyncFnOnce(&mut Cluster, &Path) -> Result<()>) {
    if !Uid::effective().is_root() {
        return;
    }
    with_cluster(1, async |cluster| {
        let disk = Disk(cluster.path().join("agent-a-0"));
        fs::create_dir(&disk.0)?;
        mount(
            Some("tmpfs"),
            &disk.0,
            Some("tmpfs"),
            MsFlags::empty(),
            Some("size=128m,nr_inodes=4096,mode=755"),
        )?;
        cluster.add_agent("a", "2")?;
        cluster.kill_agent(0)?;
        cluster.agents[0].own_disk = true;
        cluster.start_agent(0)?;
        let client = cluster.client()?;
        client
            .apply_tenant(TenantSpec { name: GREEDY.to_owned(), weight: 1, ..TenantSpec::default() })
            .await?;
        until("the node", PATIENCE, async || {
            Ok(client.node("a").await?.facts.filter(|facts| facts.shared.is_none()))
        })
        .await?;
        let result = test(cluster, &disk.0).await;
        attempts::kill_all(&disk.0);
        result
    });
}

/// Runs a task that fills the disk before the agent can look, takes all that becomes free, and ignores requests to stop.
/// Returns its run when it was killed and the disk has room again.
async fn fill(cluster: &Cluster, disk: &Path, dir: &str) -> Result<String> {
    let gate = cluster.directory("gate")?;
    let line = format!(
        "trap '' TERM; touch {0}/shut; while [ -e {0}/shut ]; do sleep 0.1; done; \
         while true; do cat /dev/zero >> {dir}/all; sleep 0.1; done",
        gate.display()
    );
    let run = start(cluster, with_volume(job(GREEDY, &line)?, false)).await?;
    until("the task", PATIENCE, async || Ok(gate.join("shut").exists().then_some(()))).await?;
    let agent = cluster.agents[0].daemon.as_ref().context("the agent runs")?.pid();
    let free_mib = || statvfs(disk).map(|space| (space.blocks_available() * space.fragment_size()) >> 20);
    signal(agent, Signal::SIGSTOP)?;
    fs::remove_file(gate.join("shut"))?;
    until("a full disk", PATIENCE, async || Ok((free_mib()? == 0).then_some(()))).await?;
    signal(agent, Signal::SIGCONT)?;
    ends(cluster, &run, EndReason::DiskExceeded).await?;
    until("room on the disk", PATIENCE, async || Ok((free_mib()? >= 10).then_some(()))).await?;
    Ok(run)
}

/// Waits until the directory of a run is gone, and checks that its tenant can leave files again.
async fn works_again(cluster: &Cluster, disk: &Path, run: &str) -> Result<()> {
    let dir = disk.join("runs").join(run);
    until("the end of its files", PATIENCE, async || Ok((!dir.exists()).then_some(()))).await?;
    let modest = start(cluster, job(GREEDY, "echo little > ${run.dir}/file")?).await?;
    ends(cluster, &modest, EndReason::Succeeded).await
}

async fn another_tenant_works(cluster: &Cluster) -> Result<String> {
    let line = "head -c 500000 /dev/zero | tee /data/file > ${run.dir}/file";
    let run = start(cluster, with_volume(job("default", line)?, false)).await?;
    ends(cluster, &run, EndReason::Succeeded).await?;
    Ok(run)
}

fn job(tenant: &str, line: &str) -> Result<JobSpec> {
    let mut spec = JobSpec { tenant: tenant.to_owned(), ..specs::shell("job", 1, "10m", line)? };
    // The files of this file system count as memory.
    spec.tasks[0].memory_max = Some(256 << 20);
    Ok(spec)
}

fn with_volume(mut spec: JobSpec, read_only: bool) -> JobSpec {
    spec.tasks[0].volumes = vec![VolumeUse { name: "data".into(), path: "/data".into(), read_only }];
    spec
}

async fn start(cluster: &Cluster, spec: JobSpec) -> Result<String> {
    cluster.client()?.submit(Submit::spec(spec).start()).await?.run.context("a run")
}

async fn ends(cluster: &Cluster, run: &str, expected: EndReason) -> Result<()> {
    let end = timeout(PATIENCE, cluster.client()?.wait(run)).await;
    ensure!(matches!(end, Ok(Ok(end)) if end.reason == expected), "not {expected}: {}", shown(cluster, run)?);
    Ok(())
}

async fn shows(cluster: &Cluster, run: &str, text: &str) -> Result<()> {
    until(text, PATIENCE, async || {
        let shown = shown(cluster, run)?;
        ensure!(shown.contains(text), "{shown}");
        Ok(Some(()))
    })
    .await
}

fn shown(cluster: &Cluster, run: &str) -> Result<String> {
    Ok(String::from_utf8(cluster.berth(&["run", "show", run])?.stdout)?)
}
