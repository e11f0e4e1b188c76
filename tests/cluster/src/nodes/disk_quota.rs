//! Tests that when one tenant fills the small disk of a node with default settings, another tenant is
//! unaffected.
//!
//! A tenant's quota is 64 MiB here, and is enforced only when the disk runs low. The agent then kills the
//! tenant's tasks and deletes their leftover files, but never a volume. It also deletes its *reserve* of
//! preallocated space (`reserve`) or inodes (`reserve-inodes`), so that other tenants can keep working.
//!
//! `with_volume(spec, read_only)` mounts the tenant's volume at `/data`.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::TenantSpec;
use berth_test_support::Capability;
use berth_types::job_spec::{JobSpec, VolumeMount};
use berth_types::reason::EndReason;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;
use tokio::time::timeout;

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::daemon::signal;
use crate::harness::waiting::until;
use crate::harness::{attempts, specs};

const TIMEOUT: Duration = Duration::from_secs(90);
const GREEDY: &str = "greedy";

/// A 128 MiB tmpfs, unmounted on drop.
struct Disk(PathBuf);

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[test]
fn full_volume_is_kept_and_blocks_node_only_for_its_tenant() {
    with_small_node(async |cluster, disk| {
        // The tenant fills the disk through its volume. Its next writer must wait, while others can work.
        let writes = start(cluster, with_volume(job(GREEDY, "echo precious > /data/word")?, false)).await?;
        check_result(cluster, &writes, EndReason::Succeeded).await?;
        let fills = fill(cluster, disk, "/data").await?;
        wait_for_output(cluster, &fills, "disk quota").await?;
        let waits = start(cluster, with_volume(job(GREEDY, "test ! -e /data/word")?, false)).await?;
        check_other_tenant_works(cluster).await?;
        ensure!(!disk.join("reserve").exists(), "the disk was never full");
        wait_for_output(cluster, &waits, "over its disk quota of 64Mi; `berth volume delete greedy/data`")
            .await?;

        // After a restart of the agent, the data is intact and can still be mounted read-only.
        cluster.kill_agent(0)?;
        cluster.start_agent(0)?;
        check_other_tenant_works(cluster).await?;
        let reads = start(cluster, with_volume(job(GREEDY, "grep precious /data/word")?, true)).await?;
        check_result(cluster, &reads, EndReason::Succeeded).await?;
        let node = format!("{:?}", cluster.client()?.node("a").await?);
        ensure!(!node.contains(GREEDY), "the node view leaks the tenant's name: {node}");

        // Deleting the volume lets the waiting run start with an empty one, and the reserve returns.
        ensure!(cluster.berth(&["volume", "delete", "greedy/data"])?.status.success());
        check_result(cluster, &waits, EndReason::Succeeded).await?;
        until("the reserve", TIMEOUT, async || Ok(disk.join("reserve").exists().then_some(()))).await
    });
}

#[test]
fn volume_that_takes_all_inodes_blocks_node_only_for_its_tenant() {
    with_small_node(async |cluster, disk| {
        let reserve = disk.join("reserve-inodes");
        until("the reserve", TIMEOUT, async || Ok(reserve.exists().then_some(()))).await?;

        // The disk has only 4,096 inodes.
        let script = "cd /data; seq 5000 | xargs touch 2> /dev/null; sleep 600";
        let fills = start(cluster, with_volume(job(GREEDY, script)?, false)).await?;
        check_result(cluster, &fills, EndReason::DiskExceeded).await?;
        check_other_tenant_works(cluster).await.map(drop)
    });
}

#[test]
fn non_volume_files_are_reclaimed_automatically() {
    with_small_node(async |cluster, disk| {
        // The tenant fills the disk through its run directory and then its working directory, and finally
        // takes 3,700 of the 4,096 inodes. Each time, only its own files are deleted.
        let innocent = check_other_tenant_works(cluster).await?;
        let large = fill(cluster, disk, "${run.dir}").await?;
        check_tenant_recovers(cluster, disk, &large).await?;
        let own = fill(cluster, disk, ".").await?;
        check_tenant_recovers(cluster, disk, &own).await?;
        let many = start(cluster, job(GREEDY, "cd ${run.dir}; seq 3700 | xargs touch; sleep 600")?).await?;
        check_result(cluster, &many, EndReason::DiskExceeded).await?;
        check_tenant_recovers(cluster, disk, &many).await?;
        ensure!(disk.join("runs").join(specs::run_dir(innocent)).join("file").exists());
        check_other_tenant_works(cluster).await.map(drop)
    });
}

#[test]
fn quota_applies_only_when_disk_is_low_and_hint_names_right_directory() {
    with_small_node(async |cluster, disk| {
        let writes = |script| job(GREEDY, script).map(|spec| with_volume(spec, false));
        check_result(
            cluster,
            &start(cluster, writes("echo precious > /data/word")?).await?,
            EndReason::Succeeded,
        )
        .await?;
        // Simulate an orphaned volume directory, which a restore can leave next to a volume of the same name.
        let known =
            find_entry(&disk.join("volumes"), "greedy.data.")?.context("the volume has no directory")?;
        let orphan = Path::new("volumes").join(known).with_extension("999999");
        let unknown = disk.join(&orphan);
        fs::create_dir(&unknown)?;
        fs::write(unknown.join("most"), vec![1; 80 << 20])?;
        // After a large change such as this 80 MiB write, the agent rescans the disk within a second.
        check_result(cluster, &start(cluster, writes("sleep 4")?).await?, EndReason::Succeeded).await?;

        // The 80 MiB were over the quota, but tolerated. Another 26 MiB make the disk run low. The hint must
        // name the orphan, which is most of the usage, and not the volume with the real data.
        let fills = start(cluster, writes("head -c 26M /dev/zero > /data/more; sleep 600")?).await?;
        check_result(cluster, &fills, EndReason::DiskExceeded).await?;
        let log = cluster.agents[0].daemon.as_ref().context("the agent is not running")?.log()?;
        ensure!(
            log.contains(&format!("removing `{}` on the node", orphan.display()))
                && !log.contains("volume delete"),
            "{log}"
        );
        Ok(())
    });
}

/// Runs a test with one node, whose data directory is a disk of 128 MiB and 4,096 inodes.
fn with_small_node(test: impl AsyncFnOnce(&mut Cluster, &Path) -> Result<()>) {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(1, async |cluster| {
        // This is the path that the harness will choose for the first agent's data.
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
        client.apply_tenant(TenantSpec { name: GREEDY.to_owned(), ..TenantSpec::default() }).await?;
        until("the node", TIMEOUT, async || {
            Ok(client.node("a").await?.facts.filter(|facts| facts.shared.is_none()))
        })
        .await?;

        let result = test(cluster, &disk.0).await;
        attempts::kill_all(&disk.0);
        result
    });
}

/// Runs a task that fills the disk while the agent is paused, consumes any freed space, and ignores SIGTERM.
/// Returns the run ID once the task has been killed and the disk has free space again.
async fn fill(cluster: &Cluster, disk: &Path, dir: &str) -> Result<String> {
    let gate = cluster.directory("gate")?;
    let script = format!(
        "trap '' TERM; touch {0}/shut; while [ -e {0}/shut ]; do sleep 0.1; done; \
         while true; do cat /dev/zero >> {dir}/all; sleep 0.1; done",
        gate.display()
    );
    let run = start(cluster, with_volume(job(GREEDY, &script)?, false)).await?;
    until("the task", TIMEOUT, async || Ok(gate.join("shut").exists().then_some(()))).await?;

    let agent = cluster.agents[0].daemon.as_ref().context("the agent is not running")?.pid();
    let free_mib = || statvfs(disk).map(|space| (space.blocks_available() * space.fragment_size()) >> 20);

    // Pause the agent, so that it cannot stop the task before the disk is full.
    signal(agent, Signal::SIGSTOP)?;
    fs::remove_file(gate.join("shut"))?;
    until("a full disk", TIMEOUT, async || Ok((free_mib()? == 0).then_some(()))).await?;
    signal(agent, Signal::SIGCONT)?;

    check_result(cluster, &run, EndReason::DiskExceeded).await?;
    until("free disk space", TIMEOUT, async || Ok((free_mib()? >= 10).then_some(()))).await?;
    Ok(run)
}

/// Waits until a run's directory is removed, and checks that its tenant can write files again.
async fn check_tenant_recovers(cluster: &Cluster, disk: &Path, run: &str) -> Result<()> {
    let runs = disk.join("runs");
    until("the run directory to be removed", TIMEOUT, async || {
        Ok(find_entry(&runs, run)?.is_none().then_some(()))
    })
    .await?;
    let modest = start(cluster, job(GREEDY, "echo little > ${run.dir}/file")?).await?;
    check_result(cluster, &modest, EndReason::Succeeded).await
}

/// Returns the name of an entry of `dir` that contains `part`.
fn find_entry(dir: &Path, part: &str) -> Result<Option<String>> {
    let mut names =
        fs::read_dir(dir)?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.find(|name| name.contains(part)))
}

/// Checks that the tenant `default` can write to its volume and run directory. Returns the run's ID.
async fn check_other_tenant_works(cluster: &Cluster) -> Result<String> {
    let script = "head -c 500000 /dev/zero | tee /data/file > ${run.dir}/file";
    let run = start(cluster, with_volume(job("default", script)?, false)).await?;
    check_result(cluster, &run, EndReason::Succeeded).await?;
    Ok(run)
}

fn job(tenant: &str, script: &str) -> Result<JobSpec> {
    let mut spec = JobSpec { tenant: tenant.to_owned(), ..specs::shell("job", 1, "10m", script)? };
    // Raise the memory limit, because files on tmpfs count toward the task's memory usage.
    spec.tasks[0].memory_max = Some(256 << 20);
    Ok(spec)
}

fn with_volume(mut spec: JobSpec, read_only: bool) -> JobSpec {
    spec.tasks[0].volumes =
        vec![VolumeMount { name: "data".into(), path: "/data".into(), read_only, shared: false }];
    spec
}

async fn start(cluster: &Cluster, spec: JobSpec) -> Result<String> {
    cluster.client()?.submit(specs::submit(spec).start()).await?.run.context("a run")
}

async fn check_result(cluster: &Cluster, run: &str, expected: EndReason) -> Result<()> {
    let result = timeout(TIMEOUT, cluster.client()?.wait(run)).await;
    ensure!(
        matches!(result, Ok(Ok(result)) if specs::end_reason(&result)? == expected),
        "expected {expected}: {}",
        show_run(cluster, run)?
    );
    Ok(())
}

async fn wait_for_output(cluster: &Cluster, run: &str, text: &str) -> Result<()> {
    until(text, TIMEOUT, async || {
        let shown = show_run(cluster, run)?;
        ensure!(shown.contains(text), "{shown}");
        Ok(Some(()))
    })
    .await
}

fn show_run(cluster: &Cluster, run: &str) -> Result<String> {
    Ok(String::from_utf8(cluster.berth(&["run", "show", run])?.stdout)?)
}
