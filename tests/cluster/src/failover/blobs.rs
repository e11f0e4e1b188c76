//! Uploads while servers and agents are killed, and while copies are lost or corrupted.
//!
//! Each server stores an uploaded file as a blob named by its SHA-256 hash, so equal files share a blob. An
//! incomplete copy has the extension `.partial`. `with_cluster(n, ..)` starts `n` server processes, and
//! `add_agent(name, cpu)` starts a node with that much CPU. `check_output(output, code, texts)` requires that
//! exit code, and each text in stdout or stderr.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::Upload;
use berth_test_support::Capability;
use berth_types::blob::Digest;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::exit;
use crate::harness::waiting::until;

/// Allows for the `long` size on a busy host.
const TIMEOUT: Duration = Duration::from_secs(300);
const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: check
tenant: default
tasks:
  - name: sums
    count: 2
    exec: { command: [sh, -c, "cd ${spec.dir} && sha256sum --quiet --check sums"] }
    resources: { cpu: 100m, memory: 64Mi }
"#;
const RUN: [&str; 5] = ["job", "run", "project/job.yaml", "--upload", "--wait"];

/// Creates a directory whose job checks its own files. Returns the digest of its large file.
fn create_project(cluster: &Cluster, small_files: usize, large_mib: usize) -> Result<String> {
    let dir = cluster.directory("project")?;
    fs::write(dir.join("job.yaml"), SPEC)?;
    let script = format!(
        "head -c {large_mib}M /dev/urandom > large; mkdir -p a/b; touch a/b/empty
         for n in $(seq {small_files}); do echo $n > a/b/$n; done; cp a/b/1 a/b/same; sha256sum large a/b/* > sums"
    );
    ensure!(Command::new("sh").args(["-ec", &script]).current_dir(&dir).status()?.success());

    // The file starts with the 64 hex digits of the hash of `large`.
    Ok(fs::read_to_string(dir.join("sums"))?[..64].to_owned())
}

/// Returns the directory of the only tenant's blobs on a server.
fn blob_dir(cluster: &Cluster, server: usize) -> Result<PathBuf> {
    entries(&cluster.servers[server].data_dir.join("blobs"))?.pop().context("no blobs")
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

/// Waits until every server has `count` blobs, each of which matches its name.
async fn wait_for_copies(cluster: &Cluster, count: usize) -> Result<()> {
    for server in 0..cluster.servers.len() {
        until("a server to repair its blobs", TIMEOUT, async || {
            let files = entries(&blob_dir(cluster, server)?)?;
            ensure!(
                files.iter().filter(|file| file.extension().is_none()).count() == count,
                "{} files",
                files.len()
            );
            for file in files {
                ensure!(
                    file.ends_with(Digest::of(&fs::read(&file)?).to_string()),
                    "{} is corrupt",
                    file.display()
                );
            }
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

#[test]
fn upload_survives_killed_leader_and_agent() {
    if !Capability::Sandboxes.require() {
        return;
    }
    let is_long = std::env::var("BERTH_TEST_SIZE").is_ok_and(|size| size == "long");
    let (small_files, large_mib) = if is_long { (9_000, 200) } else { (200, 32) };
    with_cluster(3, async |cluster| {
        let agent = cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        let large = create_project(cluster, small_files, large_mib)?;
        let leader = cluster.leader().await?;

        // Kill the leader during the upload, and then the agent during the download. The run must still
        // succeed.
        let client = cluster.command().args(RUN).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        until("the large file to be partly written", TIMEOUT, async || {
            Ok(blob_dir(cluster, leader)?.join(format!("{large}.partial")).exists().then_some(()))
        })
        .await?;
        cluster.kill_server(leader)?;

        let cache = cluster.agents[agent].data_dir.join("uploads");
        let downloaded = until("the download to start", TIMEOUT, async || {
            Ok(entries(&cache)?.pop().map(|dir| dir.join("files/large")).filter(|file| file.exists()))
        })
        .await?;
        cluster.kill_agent(agent)?;
        cluster.start_agent(agent)?;
        check_output(&client.wait_with_output()?, exit::OK, &[])?;

        cluster.start_server(leader)?;
        // The others are the large file, the empty file, the checksums, the spec and the manifest.
        wait_for_copies(cluster, small_files + 5).await?;

        // Sending the large file again would fail, because it is gone.
        let project = cluster.path().join("project");
        fs::write(project.join("new"), "new")?;
        let changed = Upload::read(&project)?;
        fs::rename(project.join("large"), cluster.path().join("large"))?;
        cluster.client()?.upload("default", &changed).await?;
        fs::rename(cluster.path().join("large"), project.join("large"))?;
        check_output(&cluster.berth(&RUN)?, exit::OK, &[])?;

        // The two uploads share the file through a hard link.
        ensure!(fs::metadata(downloaded)?.nlink() == 2, "the node downloaded the large file again");
        Ok(())
    });
}

#[test]
fn corrupt_copies_are_replaced_and_lost_blobs_are_reported() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(3, async |cluster| {
        let agent = cluster.add_agent("a", "1")?;

        // There are six blobs: one small file, the 3 MiB file, the empty file, the checksums, the spec and
        // the manifest.
        let large = create_project(cluster, 1, 3)?;
        let leader = cluster.leader().await?;
        check_output(&cluster.berth(&["job", "apply", "project/job.yaml", "--upload"])?, exit::OK, &[])?;
        wait_for_copies(cluster, 6).await?;

        // Corrupt the leader's copy without changing its size. The run succeeds, and the copy is repaired.
        fs::write(blob_dir(cluster, leader)?.join(&large), vec![0; 3 << 20])?;
        check_output(&cluster.berth(&["job", "run", "check", "--wait"])?, exit::OK, &[])?;
        wait_for_copies(cluster, 6).await?;

        // A directory in place of the partial file keeps a server from repairing its copy.
        let holder = (leader + 1) % 3;
        let mut obstacles = Vec::new();
        for server in [leader, (leader + 2) % 3] {
            let file = blob_dir(cluster, server)?.join(&large);
            fs::create_dir(file.with_extension("partial"))?;
            fs::remove_file(&file)?;
            obstacles.push(file.with_extension("partial"));
        }

        // The only remaining copy is readable, and its server cannot be removed.
        let client = cluster.client()?;
        ensure!(client.read_blob("default", &large).await?.len() == 3 << 20);
        let refusal =
            client.remove_member(cluster.servers[holder].id).await.err().context("it was removed")?;
        ensure!(refusal.to_string().contains("still copying"), "{refusal}");

        // Lose that copy and the node's cache too. Runs fail, and a backup has five of the six blobs, until
        // the project is uploaded again.
        fs::remove_file(blob_dir(cluster, holder)?.join(&large))?;
        obstacles.iter().try_for_each(fs::remove_dir)?;
        fs::remove_dir_all(cluster.agents[agent].data_dir.join("uploads"))?;
        check_output(
            &cluster.berth(&["job", "run", "check", "--wait"])?,
            exit::RUN_FAILED,
            &["upload it again"],
        )?;
        check_output(
            &cluster.berth(&["operator", "snapshot", "save", "backup"])?,
            exit::OK,
            &["lacks 1 ", "blobs 5"],
        )?;
        check_output(&cluster.berth(&RUN)?, exit::OK, &[]).map(drop)
    });
}
