//! Images from a real registry, on each runtime and under `docker run`.

mod digests;
mod erasure;
mod kinds;
mod node;
mod parity;
pub(super) mod registry;
mod values;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{Capability, require_variable};
use berth_types::model::ContainerRuntime;
use serde_json::{Value, json};

use self::registry::Registry;
use crate::harness::cluster::{Cluster, with_cluster};

const RUNTIMES: [ContainerRuntime; 2] = [ContainerRuntime::Sandbox, ContainerRuntime::Engine];

/// A cluster with one agent, and a registry that it may pull from.
pub(super) struct Fixture<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) registry: Registry,
    engine_socket: &'a Path,
}

pub(super) fn with_fixture(test: impl AsyncFnOnce(&mut Fixture<'_>) -> Result<()>) {
    let Some(host) = require_variable("DOCKER_HOST") else { return };
    if !Capability::Sandboxes.require() {
        return;
    }

    let host = host.to_string_lossy();
    let engine_socket = Path::new(host.trim_start_matches("unix://"));
    with_cluster(1, async |cluster| {
        let registry = Registry::start().await?;
        cluster.add_agent("a", "4")?;
        cluster.wait_for_node("a").await?;
        test(&mut Fixture { cluster, registry, engine_socket }).await
    });
}

impl Fixture<'_> {
    /// Restarts the agent so that it chooses this runtime. For the sandbox, the node has no engine at all.
    async fn use_runtime(&mut self, runtime: ContainerRuntime) -> Result<()> {
        self.restart_agent(runtime, &[]).await
    }

    /// Like [`Fixture::use_runtime`], with environment variables that take precedence.
    pub(super) async fn restart_agent(
        &mut self,
        runtime: ContainerRuntime,
        env: &[(&'static str, String)],
    ) -> Result<()> {
        self.cluster.stop_agent(0).await?;

        let has_engine = runtime != ContainerRuntime::Sandbox;
        let agent = &mut self.cluster.agents[0];
        agent.docker =
            Some(if has_engine { self.engine_socket.to_owned() } else { agent.data_dir.join("no-engine") });
        agent.env = vec![
            ("BERTH_POLICY_DOCKER_ENGINE", (runtime == ContainerRuntime::Engine).to_string()),
            ("BERTH_POLICY_REGISTRIES", format!(r#"[{{ host = "{}" }}]"#, self.registry.address)),
        ];
        agent.env.extend_from_slice(env);
        self.cluster.start_agent(0)
    }

    /// Runs `berth`, which must succeed, and returns its stdout.
    fn berth(&self, arguments: &[&str]) -> Result<String> {
        stdout(self.cluster.command().args(arguments))
    }

    /// Starts a run of these tasks, and returns its ID.
    pub(super) fn start(&self, tasks: &[Value]) -> Result<String> {
        let defaults = json!({ "resources": { "cpu": "1", "memory": "256Mi" } });
        let spec = json!({ "apiVersion": "berth/v1", "kind": "Job", "name": "images", "defaults": defaults, "tasks": tasks });
        fs::write(self.cluster.path().join("job.json"), spec.to_string())?;
        Ok(self.berth(&["job", "run", "job.json"])?.trim().to_owned())
    }

    /// Waits for a run to succeed, and returns what `berth` prints about it.
    pub(super) fn wait(&self, run: &str) -> Result<String> {
        self.berth(&["run", "wait", run, "--timeout", "5m"])
    }

    /// Returns the stdout of one task.
    pub(super) fn output(&self, run: &str, task: &str) -> Result<String> {
        self.berth(&["logs", run, "--task", task, "--stream", "stdout"])
    }
}

pub(super) fn docker(arguments: &[&str]) -> Result<String> {
    stdout(Command::new("docker").args(arguments))
}

/// Runs a command that must succeed, and returns its stdout.
pub(super) fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    let [stdout, stderr] = [&*output.stdout, &*output.stderr].map(String::from_utf8_lossy);
    ensure!(output.status.success(), "{:?}: {}\n{stdout}{stderr}", command.get_args(), output.status);
    Ok(stdout.into_owned())
}
