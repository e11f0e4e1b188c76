//! Backups of files by a job, and restores without the cluster.
//!
//! `with_cluster(0, ..)` provides only a directory. `server.local(..)` runs `berth` in `server.dir`.

use std::fs;

use anyhow::{Result, ensure};

use super::transfers::StoreServer;
use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;

const LOCATION: &str = "az://lake/backups/orders/";
const JOB: &str = "apiVersion: berth/v1
kind: Job
name: backup
tasks:
  - name: backup
    network: host
    transfer:
      from: 'pipe:echo confidential'
      to: az://lake/backups/orders/
      backup: { generations: 2, encryption_key: backup-key }
";

#[test]
fn key_file_restores_what_a_job_has_encrypted_with_a_secret() {
    with_cluster(0, async |cluster| {
        let Some(store) = StoreServer::azurite(cluster.path()).await? else { return Ok(()) };
        let mut server = SecureServer::start(cluster).await?;
        let _node = server.node("a").await?;
        store.connect(&server, &[])?;
        store.connect(&server, &["--local"])?;
        let run = |server: &SecureServer, line: &str, code: i32, parts: &[&str]| -> Result<()> {
            check_output(&server.local(&Vec::from_iter(line.split(' ')))?, code, parts)
        };

        run(&server, "transfer keygen backup.key", exit::OK, &[])?;
        run(&server, "secret set backup-key --file backup.key", exit::OK, &[])?;
        fs::write(server.dir.join("job.yaml"), JOB)?;
        run(&server, "job run job.yaml --wait", exit::OK, &["succeeded"])?;
        server.daemon.stop().await?;

        run(&server, "transfer keygen other.key", exit::OK, &[])?;
        for (command, expected) in [
            (format!("transfer ls --generation latest {LOCATION}"), "output"),
            (format!("transfer check {LOCATION}"), "verified: 1 file"),
            (format!("cp --restore {LOCATION} restored/"), "1 file"),
        ] {
            run(&server, &command, exit::USAGE, &["is encrypted"])?;
            run(&server, &format!("{command} --key-file other.key"), exit::USAGE, &["has another key"])?;
            run(&server, &format!("{command} --key-file backup.key"), exit::OK, &[expected])?;
        }

        ensure!(fs::read_to_string(server.dir.join("restored/output"))? == "confidential\n");
        Ok(())
    });
}
