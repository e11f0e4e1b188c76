//! Starts the current build on archived data directories: its own, and those of each release in
//! `tests/releases`. That directory does not exist until the first release.
//!
//! Each archive has a server with a snapshot and later log entries, and an agent with a volume and an attempt
//! result that it has not yet reported. `cargo xtask keep-release NAME` creates one.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, RetentionUpdate};
use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::Tasks;
use berth_raft::config::Settings;
use berth_scheduler::config::{Bootstrap, Config};
use berth_scheduler::server::Server;
use berth_test_support::Capability;
use berth_types::id::ClusterId;
use berth_types::job_spec::{JobSpec, VolumeMount};
use nix::unistd::Uid;
use tokio::time::timeout;

use crate::harness::cluster::{Cluster, READY_TIMEOUT, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{attempts, programs, specs};

/// File with one line per run: its ID and expected result.
const RUNS: &str = "runs.txt";
const YEARLY: &str = r#"apiVersion: berth/v1
kind: Job
name: yearly
tenant: default
schedule: { cron: "0 2 1 1 *", timezone: Europe/Berlin }
tasks:
  - name: first
    exec: { command: ["sh", "-c", "echo kept > ${run.dir}/word"] }
    resources: { cpu: 10m, memory: 16Mi }
  - name: second
    after: [first]
    count: 2
    exec: { command: ["grep", "kept", "${run.dir}/word"] }
    resources: { cpu: 10m, memory: 16Mi }
"#;

#[test]
fn starts_on_own_archive_and_release_archives() {
    // The archived files are owned by per-run user IDs.
    if !Capability::Sandboxes.require() {
        return;
    }
    let scratch = tempfile::tempdir().unwrap();
    let current = scratch.path().join("current.tar.zst");
    with_cluster(1, async |cluster| write_archive(cluster, &current).await);
    let mut archives = vec![current];
    if releases_dir().exists() {
        archives.extend(fs::read_dir(releases_dir()).unwrap().map(|entry| entry.unwrap().path()));
    }
    for archive in archives {
        with_cluster(1, async |cluster| {
            check_archive(cluster, &archive).await.context(archive.display().to_string())
        });
    }
}

/// Replaces the cluster's data with an archive, and checks that its runs, its job and its volume are intact.
async fn check_archive(cluster: &mut Cluster, archive: &Path) -> Result<()> {
    cluster.kill_server(0)?;
    fs::remove_dir_all(&cluster.servers[0].data_dir)?;
    let mut archive = tar::Archive::new(zstd::Decoder::new(File::open(archive)?)?);
    archive.set_preserve_ownerships(true);
    archive.set_preserve_permissions(true);
    archive.unpack(cluster.path())?;
    cluster.start_server(0)?;
    cluster.leader().await?;
    cluster.add_agent("a", "1")?;

    let client = cluster.client()?;
    for line in fs::read_to_string(cluster.path().join(RUNS))?.lines() {
        let (run, expected) = line.split_once(' ').context("expected a run ID and a result")?;
        let result = timeout(READY_TIMEOUT, client.wait(run)).await??;
        let reason = specs::end_reason(&result)?;
        ensure!(reason.as_str() == expected, "run {run}: {reason}");
    }
    let again = cluster.berth(&["job", "run", "yearly", "--wait"])?;
    ensure!(again.status.success(), "{again:?}");
    let read = run(&client, with_volume("read", "grep kept /data/word")?).await?;
    ensure!(read.ends_with(" succeeded"), "the volume has lost its file: {read}");
    Ok(())
}

#[test]
#[ignore = "creates an archive; run it with `cargo xtask keep-release NAME`"]
fn keep_this_release() {
    with_cluster(1, async |cluster| {
        ensure!(Uid::effective().is_root(), "creating a volume requires root");
        let path = releases_dir().join(format!("{}.tar.zst", std::env::var("BERTH_TEST_RELEASE")?));
        ensure!(!path.exists(), "{} already exists, and release archives are immutable", path.display());
        fs::create_dir_all(releases_dir())?;
        write_archive(cluster, &path).await
    });
}

/// Runs some jobs, stops the cluster and archives its data directories.
async fn write_archive(cluster: &mut Cluster, path: &Path) -> Result<()> {
    let runs = Box::pin(create_history(cluster)).await?;
    fs::write(cluster.path().join(RUNS), runs.join("\n"))?;
    let mut archive = tar::Builder::new(Vec::new());
    archive.follow_symlinks(false);
    for part in [&cluster.path().join(RUNS), &cluster.servers[0].data_dir, &cluster.agents[0].data_dir] {
        append(&mut archive, cluster.path(), part)?;
    }
    Ok(fs::write(path, zstd::encode_all(&*archive.into_inner()?, 19)?)?)
}

/// Runs jobs to populate the data directories, then stops the server and the agent. Returns the lines of
/// [`RUNS`].
async fn create_history(cluster: &mut Cluster) -> Result<Vec<String>> {
    cluster.add_agent("a", "1")?;
    let client = cluster.client()?;

    // The runs must not have expired when a later release opens the archive.
    let century = Some(Duration::from_hours(100 * 365 * 24));
    client.set_retention(RetentionUpdate { succeeded: century, failed: century, bytes: None }).await?;
    let yearly = specs::parse("yearly", YEARLY)?;
    Box::pin(client.submit(specs::submit(yearly.clone()))).await?;
    let mut runs = vec![
        run(&client, yearly).await?,
        run(&client, with_volume("write", "echo kept > /data/word")?).await?,
    ];

    // The first two runs go into a snapshot. The later ones exist only as log entries.
    cluster.stop_server(0).await?;
    take_snapshot(cluster).await?;
    cluster.start_server(0)?;
    cluster.leader().await?;
    runs.push(run(&client, specs::shell("fails", 1, "10m", "exit 3")?).await?);

    // This directory is not archived, so the task would fail if a later release restarted it.
    let gate = cluster.directory("gate")?;
    let line = format!("cd {} && until [ -e open ]; do sleep 0.1; done", gate.display());
    let unreported = client.submit(specs::submit(specs::shell("unheard", 1, "10m", &line)?).start()).await?;
    runs.push(format!("{} succeeded", unreported.run.context("a run")?));
    let agent = cluster.agents[0].data_dir.clone();
    let (name, _) =
        until("the task", READY_TIMEOUT, async || Ok(attempts::running(&agent)?.pop_first())).await?;
    cluster.stop_server(0).await?;

    // The task exits while the server is down, so only the agent's journal has its result.
    fs::write(gate.join("open"), "")?;
    let result = format!(r#""Ended":{{"name":"{name}""#);
    let has_result = || fs::read_to_string(agent.join("attempts.log")).is_ok_and(|log| log.contains(&result));
    until("the attempt's result in the journal", READY_TIMEOUT, async || Ok(has_result().then_some(())))
        .await?;
    cluster.stop_agent(0).await?;
    Ok(runs)
}

/// Runs the server in this process until it writes a snapshot. The `berth` binary would need far more log
/// entries before writing one.
async fn take_snapshot(cluster: &Cluster) -> Result<()> {
    let stopped = &cluster.servers[0];
    let mut raft = Settings::default();
    raft.snapshots.every_entries = 1;
    let config = Config {
        ui_url: None,
        sso: None,
        logs: Default::default(),
        data_dir: stopped.data_dir.clone(),
        listen: stopped.clients,
        socket: None,
        advertise: None,
        peer_listen: stopped.peers,
        insecure: true,
        init_tls: false,
        peer_advertise: None,
        formation: Default::default(),
        grpc_certificate: None,
        // The directory already has a cluster, so this ID is not used.
        bootstrap: Bootstrap::Found { cluster: ClusterId(0) },
        leader: Default::default(),
        raft,
        rate_limit: Default::default(),
        channels: None,
        providers: None,
        backup: None,
    };

    let tasks = Tasks::new();
    let registry = Registry::new();
    let server = Server::start(config, &tasks, &registry, &Health::new()).await?;
    let written = || !registry.encode().contains("berth_raft_stored_snapshots_total 0");
    until("a snapshot", READY_TIMEOUT, async || Ok((server.log().is_leader() && written()).then_some(())))
        .await?;

    tasks.begin_shutdown();
    server.join().await?;

    // This process may still hold locks on the files, so replace them with copies.
    for entry in fs::read_dir(&stopped.data_dir)?.collect::<Vec<_>>() {
        let file = entry?.path();
        let copy = cluster.path().join("copy");
        if file.is_file() {
            fs::copy(&file, &copy)?;
            fs::rename(copy, file)?;
        }
    }
    Ok(())
}

/// Archives a tree, except for sockets, pipes and the attempts' copies of the host's user database.
fn append(archive: &mut tar::Builder<Vec<u8>>, root: &Path, path: &Path) -> Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if (kind.is_dir() || kind.is_file() || kind.is_symlink()) && !path.ends_with("users") {
        archive.append_path_with_name(path, path.strip_prefix(root)?)?;
    }
    if kind.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| append(archive, root, &entry?.path()))?;
    }
    Ok(())
}

/// Runs a job, and returns its line for [`RUNS`].
async fn run(client: &Client, spec: JobSpec) -> Result<String> {
    let run = client.submit(specs::submit(spec).start()).await?.run.context("a run")?;
    let result = timeout(READY_TIMEOUT, client.wait(&run)).await??;
    Ok(format!("{run} {}", specs::end_reason(&result)?.as_str()))
}

fn with_volume(name: &str, line: &str) -> Result<JobSpec> {
    let mut spec = specs::shell(name, 1, "10m", line)?;
    spec.tasks[0].volumes =
        vec![VolumeMount { name: "data".into(), path: "/data".into(), read_only: false, shared: false }];
    Ok(spec)
}

fn releases_dir() -> PathBuf {
    programs::repository().join("tests/releases")
}
