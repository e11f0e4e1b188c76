//! Scheduled backups of the cluster's own state.
//!
//! Each backup is a *generation*, with one manifest file. `start_all(cluster, location, interval)` configures
//! the servers to keep two generations.
//!
//! `with_cluster(n, ..)` starts `n` servers.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::Value;

use super::transfers::StoreServer;
use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::{eventually, observe};
use crate::harness::{exit, ports};
use crate::observability::endpoints;

const LOCATION: &str = "az://lake/backups/berth/";
const JOB: &str = "apiVersion: berth/v1
kind: Job
name: check
tasks:
  - name: check
    env: { PASSWORD: '${secrets.password}' }
    exec: { command: [sh, '${spec.dir}/check.sh'] }
";

#[test]
fn restores_jobs_secrets_and_uploads_from_an_object_store() {
    with_cluster(0, async |cluster| {
        let Some(store) = StoreServer::azurite(cluster.path()).await? else { return Ok(()) };
        let run = |server: &SecureServer, line: &str| {
            check_output(&server.local(&Vec::from_iter(line.split(' ')))?, exit::OK, &[])
        };

        // Apply a job that succeeds only with its uploaded script and its secret.
        let mut server = SecureServer::start(cluster).await?;
        let dir = server.dir.clone();
        store.connect(&server, &["--local"])?;

        fs::create_dir(dir.join("code"))?;
        fs::write(dir.join("code/check.sh"), "test \"$PASSWORD\" = swordfish")?;
        fs::write(dir.join("code/check.yaml"), JOB)?;
        fs::write(dir.join("password"), "swordfish")?;

        let mut command = server.command(&server.socket);
        command.args(["secret", "set", "password"]).stdin(fs::File::open(dir.join("password"))?);
        check_output(&command.output()?, exit::OK, &[])?;

        run(&server, "job apply code/check.yaml --upload")?;

        let keygen = ["transfer", "keygen", "backup.key"];
        check_output(&server.local(&keygen)?, exit::OK, &["outside the cluster"])?;
        ensure!(!server.local(&keygen)?.status.success(), "the key was replaced");
        server.daemon.stop().await?;

        // Restart with backups enabled. After the first one, lose everything but the keys.
        let connection = dir.join(".config/berth/connections/lake").display().to_string();
        let key = dir.join("backup.key").display().to_string();
        let mut settings = vec![
            ("BERTH_SERVER_BACKUP_TO", LOCATION),
            ("BERTH_SERVER_BACKUP_CONNECTION_FILE", &*connection),
            ("BERTH_SERVER_BACKUP_KEY_FILE", &*key),
        ];
        let generations = |server: &SecureServer| -> Result<usize> {
            let output =
                server.local(&["transfer", "generations", LOCATION, "--key-file", &key, "-o", "json"])?;
            Ok(serde_json::from_slice::<Value>(&output.stdout)?["generations"].as_array().map_or(0, Vec::len))
        };
        let mut server = SecureServer::start_with(cluster, &settings).await?;
        eventually("a backup", || Ok(generations(&server)? == 1)).await?;
        server.daemon.kill_with_children()?;
        fs::rename(dir.join("server/keys"), dir.join("keys"))?;
        fs::remove_dir_all(dir.join("server"))?;
        fs::remove_dir_all(dir.join("code"))?;

        // A restored cluster takes no backups until the operator resumes it.
        check_output(
            &server.local(&["cp", "--restore", LOCATION, "fetched/"])?,
            exit::USAGE,
            &["is encrypted"],
        )?;
        run(&server, &format!("cp --restore --key-file backup.key {LOCATION} fetched/"))?;
        let flags = format!("--keys keys --data-dir server --peer-listen {} --yes", ports::free());
        run(&server, &format!("operator snapshot restore fetched/berth.backup {flags}"))?;

        settings.push(("BERTH_SERVER_BACKUP_INTERVAL", "1s"));
        let server = SecureServer::start_with(cluster, &settings).await?;
        observe(2, || {
            ensure!(generations(&server)? == 1, "a backup was taken before `resume`");
            Ok(())
        })
        .await?;

        run(&server, "operator resume --yes")?;
        let _node = server.node("a").await?;
        run(&server, "job run check --wait")?;
        eventually("a backup of the restored cluster", || Ok(generations(&server)? > 1)).await
    });
}

#[test]
fn schedule_and_retention_survive_failures() {
    with_cluster(3, async |cluster| {
        let disk = cluster.path().join("disk");
        let to = disk.join("backups/");
        let has_alarm = |cluster: &Cluster, text: &str| -> Result<bool> {
            Ok(String::from_utf8(cluster.berth(&["operator", "status"])?.stdout)?.contains(text))
        };

        // A file in place of the destination's parent makes backups fail, until it is removed.
        fs::write(&disk, "not a directory")?;
        kill_all(cluster)?;
        start_all(cluster, &to, "1s")?;
        eventually("the leader's alarm", || has_alarm(cluster, "cannot back up to")).await?;
        eventually("the followers' alarm", || has_alarm(cluster, "backups are overdue")).await?;
        fs::remove_file(&disk)?;
        eventually("the alarm to clear", || Ok(!has_alarm(cluster, "cannot back up to")?)).await?;
        eventually("two backups", || Ok(manifests(&to)?.len() == 2)).await?;
        eventually("the warning about the disk", || has_alarm(cluster, "server's own disk")).await?;

        // A new leader continues to take backups and to expire the old ones.
        let leader = cluster.leader().await?;
        cluster.kill_server(leader)?;
        wait_until_expired(&to, &manifests(&to)?).await?;

        // The next leader knows that no backup is due.
        kill_all(cluster)?;
        let kept = manifests(&to)?;
        ensure!(kept.len() == 2, "{kept:?}");
        start_all(cluster, &to, "1h")?;
        cluster.wait_for_convergence().await?;
        for server in &cluster.servers {
            eventually("the time of the newest backup", || {
                let metrics = endpoints::get(server.metrics, "/metrics")?;
                let mut values = metrics
                    .lines()
                    .filter_map(|line| line.strip_prefix("berth_backup_newest_timestamp_seconds "));
                Ok(values.any(|seconds| seconds != "0"))
            })
            .await?;
        }
        observe(2, || {
            ensure!(manifests(&to)? == kept, "a backup was taken early");
            Ok(())
        })
        .await?;

        // These servers have the same cluster ID, but no state.
        kill_all(cluster)?;
        cluster.servers.iter().try_for_each(|server| fs::remove_dir_all(&server.data_dir))?;
        start_all(cluster, &to, "1s")?;
        eventually("the refusal of the empty cluster", || has_alarm(cluster, "belongs to series")).await?;
        ensure!(manifests(&to)? == kept, "an empty cluster changed its predecessor's backups");
        Ok(())
    });
}

#[test]
fn incomplete_backups_expire_nothing() {
    with_cluster(1, async |cluster| {
        let code = cluster.path().join("code");
        let to = cluster.path().join("backups/");
        fs::create_dir(&code)?;
        fs::create_dir_all(to.join("generations"))?;
        fs::write(code.join("check.sh"), "true")?;
        fs::write(code.join("check.yaml"), JOB.replace("'${secrets.password}'", "none"))?;

        let spec = code.join("check.yaml").display().to_string();
        check_output(&cluster.berth(&["job", "apply", &spec, "--upload"])?, exit::OK, &[])?;

        kill_all(cluster)?;
        start_all(cluster, &to, "1s")?;
        eventually("two backups", || Ok(manifests(&to)?.len() == 2)).await?;

        kill_all(cluster)?;

        // Without the uploaded files, new backups are incomplete. They must not displace the complete ones.
        let complete = manifests(&to)?;
        fs::remove_dir_all(cluster.servers[0].data_dir.join("blobs"))?;
        start_all(cluster, &to, "1s")?;
        eventually("two more backups", || Ok((&manifests(&to)? - &complete).len() >= 2)).await?;
        ensure!(complete.is_subset(&manifests(&to)?), "a complete backup has expired");
        let status = String::from_utf8(cluster.berth(&["operator", "status"])?.stdout)?;
        ensure!(status.contains("the backup lacks"), "{status}");
        Ok(())
    });
}

/// Kills the servers and the transfers that they have started.
fn kill_all(cluster: &mut Cluster) -> Result<()> {
    for mut daemon in cluster.servers.iter_mut().filter_map(|server| server.daemon.take()) {
        daemon.kill_with_children()?;
    }
    Ok(())
}

fn start_all(cluster: &mut Cluster, to: &Path, interval: &str) -> Result<()> {
    (0..cluster.servers.len()).try_for_each(|at| {
        cluster.servers[at].env = vec![
            ("BERTH_SERVER_BACKUP_TO", to.into()),
            ("BERTH_SERVER_BACKUP_INTERVAL", interval.into()),
            ("BERTH_SERVER_BACKUP_GENERATIONS", "2".into()),
        ];
        cluster.start_server(at)
    })
}

fn manifests(location: &Path) -> Result<BTreeSet<PathBuf>> {
    let paths = fs::read_dir(location.join("generations"))?.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| path.extension().is_some_and(|extension| extension == "zst")).collect())
}

async fn wait_until_expired(location: &Path, older: &BTreeSet<PathBuf>) -> Result<()> {
    eventually("older backups to expire", || Ok(manifests(location)?.is_disjoint(older))).await
}
