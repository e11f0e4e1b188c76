//! Backups of files by a job, and restores without the cluster.
//!
//! `with_cluster(0, ..)` provides only a directory. `server.local(..)` runs `berth` in `server.dir`.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::transfers::StoreServer;
use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::{exit, ports, programs};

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

/// Backs up the name of its parameter, and the content of the file `state`.
const DUMP_JOB: &str = "apiVersion: berth/v1
kind: Job
name: dump
params: { db: { default: shop } }
tasks:
  - name: dump
    network: host
    env: { DB: '${params.db}' }
    transfer:
      from: 'pipe:echo $DB $(cat DIR/state)'
      to: az://lake/backups/orders/
      backup: { generations: 2 }
";

fn run_ok(server: &SecureServer, line: &str) -> Result<()> {
    check_output(&server.local(&Vec::from_iter(line.split(' ')))?, exit::OK, &[])
}

/// Runs a job after setting the state that it backs up.
fn back_up(server: &SecureServer, state: &str, arguments: &str) -> Result<()> {
    fs::write(server.dir.join("state"), state)?;
    run_ok(server, &format!("job run {arguments} --wait"))
}

/// Restores a generation, and returns its only file.
fn restore(server: &SecureServer, location: &str, flags: &str) -> Result<String> {
    let dir = tempfile::tempdir()?;
    run_ok(server, &format!("cp {flags} {location} {}/", dir.path().display()))?;
    Ok(fs::read_to_string(dir.path().join("output"))?.trim_end().to_owned())
}

fn generations(server: &SecureServer, location: &str) -> Result<Vec<Value>> {
    let output = server.local(&["transfer", "generations", location, "-o", "json"])?;
    let mut listing: Value = serde_json::from_slice(&output.stdout)?;
    Ok(serde_json::from_value(listing["generations"].take())?)
}

/// Fails unless the location has one generation with each of the `expected` contents, which are sorted.
fn ensure_contents(server: &SecureServer, location: &str, expected: &[&str]) -> Result<()> {
    let mut found = Vec::new();
    for generation in generations(server, location)? {
        let name = generation["name"].as_str().context("a generation has no name")?;
        found.push(restore(server, location, &format!("--restore={name}"))?);
    }
    found.sort();
    ensure!(found == expected, "the generations hold {found:?} instead of {expected:?}");
    Ok(())
}

#[test]
fn only_the_same_cluster_and_parameters_expire_a_generation() {
    with_cluster(0, async |cluster| {
        let Some(store) = StoreServer::azurite(cluster.path()).await? else { return Ok(()) };
        let deploy = |server: &SecureServer| -> Result<()> {
            store.connect(server, &[])?;
            fs::write(server.dir.join("job.yaml"), DUMP_JOB.replace("DIR", &server.dir.to_string_lossy()))?;
            run_ok(server, "job apply job.yaml")
        };

        // Production's runs with another parameter leave its other generations alone.
        let mut server = SecureServer::start(cluster).await?;
        let dir = server.dir.clone();
        let mut node = server.node("a").await?;
        store.connect(&server, &["--local"])?;
        deploy(&server)?;
        back_up(&server, "p1", "dump")?;
        back_up(&server, "p2", "dump")?;
        back_up(&server, "p3", "dump -p db=crm")?;
        back_up(&server, "p4", "dump -p db=crm")?;
        let mut expected = vec!["crm p3", "crm p4", "shop p1", "shop p2"];
        ensure_contents(&server, LOCATION, &expected)?;
        ensure!(restore(&server, LOCATION, "--restore")? == "shop p2");

        let series = generations(&server, LOCATION)?[0]["full_series"].clone();
        let of_production = format!("--restore --series {}", series.as_str().context("no full series")?);
        run_ok(&server, "operator snapshot save production")?;
        node.stop().await?;
        server.daemon.stop().await?;
        fs::rename(dir.join("server/keys"), dir.join("keys"))?;

        // So do a cluster with the same configuration, and a trial restore of production.
        let restore_cluster = |server: &SecureServer, flags: &str| {
            let flags = format!("--keys keys --data-dir server --peer-listen {} {flags}", ports::free());
            run_ok(server, &format!("operator snapshot restore production {flags}"))
        };
        for (name, kept) in [("s", ["shop s2", "shop s3"]), ("t", ["shop t2", "shop t3"])] {
            fs::remove_dir_all(dir.join("server"))?;
            if name == "s" {
                server = SecureServer::start(cluster).await?;
                deploy(&server)?;
            } else {
                restore_cluster(&server, "--trial --yes")?;
                server = SecureServer::start_with(cluster, &[]).await?;
                run_ok(&server, "operator resume --force --yes")?;
            }

            let mut node = server.node(name).await?;
            (1..=3).try_for_each(|run| back_up(&server, &format!("{name}{run}"), "dump"))?;
            expected.extend(kept);
            ensure_contents(&server, LOCATION, &expected)?;
            let ambiguous = server.local(&["cp", "--restore", LOCATION, "restored/"])?;
            check_output(&ambiguous, exit::USAGE, &["several series"])?;
            ensure!(restore(&server, LOCATION, &of_production)? == "shop p2");
            node.stop().await?;
            server.daemon.stop().await?;
        }

        // After a disaster, production continues its series.
        fs::remove_dir_all(dir.join("server"))?;
        restore_cluster(&server, "--yes")?;
        let server = SecureServer::start_with(cluster, &[]).await?;
        run_ok(&server, "operator resume --force --yes")?;
        let _node = server.node("b").await?;
        back_up(&server, "p5", "dump")?;
        expected.splice(2..4, ["shop p2", "shop p5"]);
        ensure_contents(&server, LOCATION, &expected)?;
        ensure!(restore(&server, LOCATION, &of_production)? == "shop p5");

        // A run for an earlier date has today's data.
        back_up(&server, "p6", "dump --as-of 2020-01-06")?;
        ensure!(restore(&server, LOCATION, &of_production)? == "shop p6");
        let dated = of_production.replace("--restore", "--restore=2020-01-07");
        let dated = Vec::from_iter(dated.split(' '));
        let dated = server.local(&[&["cp", LOCATION, "restored/"], &dated[..]].concat())?;
        check_output(&dated, exit::NOT_FOUND, &["no generation matches"])
    });
}

#[test]
fn script_of_a_trial_expires_nothing() {
    with_cluster(0, async |cluster| {
        let server = SecureServer::start(cluster).await?;
        let _node = server.node("a").await?;
        let dir = server.dir.display();
        let location = format!("{dir}/backups/");

        // The sandbox does not show the build directory.
        programs::install("berth", &server.dir)?;
        programs::install("berth-transfer", &server.dir)?;
        let write_job = |word: &str| {
            let command = format!(
                "[{dir}/berth, cp, --generations, '1', --series, orders, 'pipe:echo {word} $(cat {dir}/state)', {location}]"
            );
            let task = format!("{{ name: dump, exec: {{ command: {command} }} }}");
            let job = format!("apiVersion: berth/v1\nkind: Job\nname: dump\ntasks: [{task}]\n");
            fs::write(server.dir.join("job.yaml"), job)
        };

        write_job("real")?;
        run_ok(&server, "job apply job.yaml")?;
        back_up(&server, "1", "dump")?;
        back_up(&server, "2", "dump")?;

        write_job("trial")?;
        back_up(&server, "3", "job.yaml")?;
        back_up(&server, "4", "job.yaml")?;
        ensure_contents(&server, &location, &["real 2", "trial 3", "trial 4"])?;
        ensure!(restore(&server, &location, "--restore")? == "real 2");
        Ok(())
    });
}
