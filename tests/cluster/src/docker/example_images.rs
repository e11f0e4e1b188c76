//! Runs the container examples on the images built for them.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::TaskFilter;
use berth_test_support::{require, require_variable};

use crate::docker::containers::wait_for_engine;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::programs;
use crate::harness::waiting::until;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs an example to completion and returns its logs.
fn run_example(cluster: &Cluster, name: &str) -> Result<String> {
    let spec = programs::repository().join(format!("examples/{name}.yaml")).display().to_string();
    let run = cluster.berth(&["job", "run", &spec, "--wait", "-o", "json"])?;
    let shown = String::from_utf8_lossy(&run.stdout).into_owned();
    ensure!(run.status.success(), "{name}: {shown}{}", String::from_utf8_lossy(&run.stderr));
    let runs = cluster.berth(&["run", "list", "-o", "json"])?;
    let runs: serde_json::Value = serde_json::from_slice(&runs.stdout)?;
    let id = runs["runs"][0]["id"].as_str().context("a run")?;
    Ok(String::from_utf8_lossy(&cluster.berth(&["logs", id])?.stdout).into_owned())
}

fn build_images(names: &[&str]) -> bool {
    // The first build may have to create the base image.
    static BUILDING: Mutex<()> = Mutex::new(());
    let _building = BUILDING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut script = Command::new(programs::repository().join("examples/images/build.sh"));
    script.args(names).status().is_ok_and(|status| status.success())
}

async fn start_agent(cluster: &mut Cluster, docker_host: &Path) -> Result<()> {
    let at = cluster.add_agent("a", "4")?;
    cluster.stop_agent(at).await?;
    cluster.agents[at].docker = docker_host.to_string_lossy().strip_prefix("unix://").map(PathBuf::from);
    cluster.start_agent(at)?;
    wait_for_engine(cluster, true).await?;
    cluster.sign_in("submitter").await
}

#[test]
fn container_examples_run_on_their_images() {
    let Some(host) = require_variable("DOCKER_HOST") else { return };
    assert!(build_images(&["python", "postgres", "nginx"]));
    with_cluster(1, async |cluster| {
        start_agent(cluster, &host).await?;
        let text = run_example(cluster, "python")?;
        ensure!(text.contains("the best customer is acme"), "{text}");

        // The database persists between runs, so the second one also counts the first.
        for run in 1..=2 {
            let text = run_example(cluster, "postgres")?;
            ensure!(text.contains(&format!("runs so far: {run}")), "{text}");
        }

        let site = programs::repository().join("examples/nginx.yaml").display().to_string();
        let started = cluster.berth(&["job", "run", &site])?;
        let run = String::from_utf8_lossy(&started.stdout).trim().to_owned();

        let client = cluster.client()?;
        let port = until("the port", TIMEOUT, async || {
            let tasks = client.tasks(&run, TaskFilter::default()).collect().await?;
            Ok(tasks.first().and_then(|task| task.attempts.last()?.ports.values().next().copied()))
        })
        .await?;

        let page = until("a response from nginx", TIMEOUT, async || {
            let mut page = String::new();
            let Ok(mut site) = TcpStream::connect(("127.0.0.1", u16::try_from(port)?)) else {
                return Ok(None);
            };
            site.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            site.read_to_string(&mut page)?;
            Ok((!page.is_empty()).then_some(page))
        })
        .await?;
        ensure!(page.ends_with(&format!("This is run {run}.\n")), "{page}");

        ensure!(cluster.berth(&["run", "cancel", &run])?.status.success());
        cluster.berth(&["run", "wait", &run])?;
        Ok(())
    });
}

#[test]
fn spark_example_runs_on_its_image() {
    let Some(host) = require_variable("DOCKER_HOST") else { return };
    assert!(build_images(&["python"]));
    // The image has no CA certificates until pip is installed.
    let request = "apt-get update && apt-get install --yes --no-install-recommends python3-pip \
                   && pip index versions pyspark";
    let mut probe = Command::new("docker");
    probe.args(["run", "--rm", "--network=host", "berth-example-python", "sh", "-c", request]);
    if !require(probe.output().unwrap().status.success(), "containers that can reach PyPI") {
        return;
    }
    assert!(build_images(&["spark"]));
    with_cluster(1, async |cluster| {
        start_agent(cluster, &host).await?;
        let text = run_example(cluster, "spark")?;

        // The example counts words, and prints each count before its word.
        ensure!(text.contains("5 a") && text.contains("3 rose"), "{text}");
        Ok(())
    });
}
