//! A server with authentication enabled, and its nodes.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, READY_TIMEOUT};
use crate::harness::daemon::Daemon;
use crate::harness::waiting::until;
use crate::harness::{attempts, cgroups, exit, ports, programs, tenants};

/// A server that requires authentication.
pub(crate) struct SecureServer {
    pub(crate) dir: PathBuf,
    /// The Unix socket as `unix:PATH`. On it, the server's own user is an operator without a token.
    pub(crate) socket: String,
    /// The TCP address for clients, as `HOST:PORT`.
    pub(crate) port: String,
    /// The address of the web UI and the REST API.
    pub(crate) ui: String,
    metrics: SocketAddr,
    pub(crate) daemon: Daemon,
}

impl SecureServer {
    pub(crate) async fn start(cluster: &Cluster) -> Result<SecureServer> {
        let secure = SecureServer::start_with(cluster, &[]).await?;
        check_output(
            &secure.local(&["tenant", "apply", "default", "--limit", tenants::LIMITS])?,
            exit::OK,
            &[],
        )?;
        Ok(secure)
    }

    /// Starts the server with settings from environment variables.
    pub(crate) async fn start_with(cluster: &Cluster, variables: &[(&str, &str)]) -> Result<SecureServer> {
        let dir = cluster.directory("secure")?;
        let socket = dir.join("server.sock");
        let port = ports::free().to_string();
        let ui = ports::free().to_string();
        let metrics = ports::free();

        let mut command = programs::command("berth");
        command.args(["server", "--listen", &port, "--ui-listen", &ui, "--peer-listen", "127.0.0.1:0"]);
        command.args(["--metrics-listen", &metrics.to_string()]).arg("--socket").arg(&socket);
        command
            .arg("--data-dir")
            .arg(dir.join("server"))
            .envs(variables.iter().copied())
            .stdout(Stdio::null());
        let server = Daemon::start("the secure server", &mut command, &dir.join("server.log"))?;

        let socket = format!("unix:{}", socket.display());
        let secure = SecureServer { dir, socket, port, ui, metrics, daemon: server };
        until("a leader", READY_TIMEOUT, async || {
            Ok(secure.local(&["tenant", "list"])?.status.success().then_some(()))
        })
        .await?;
        Ok(secure)
    }

    /// Returns a `berth` command that connects to `server`, usually `self.socket` or `self.port`.
    pub(crate) fn command(&self, server: &str) -> Command {
        let mut command = programs::command("berth");
        command.env("BERTH_SERVER", server).env("HOME", &self.dir).current_dir(&self.dir);
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command over the Unix socket, as the server's own user.
    pub(crate) fn local(&self, arguments: &[&str]) -> Result<Output> {
        Ok(self.command(&self.socket).args(arguments).output()?)
    }

    /// Runs a command over TCP, with this token unless it is empty. Fails if the command succeeds although the
    /// server denied a request.
    pub(crate) fn with_token(&self, token: &str, arguments: &[&str]) -> Result<Output> {
        let denied_before = tenants::denied_requests(self.metrics)?;
        let mut command = self.command(&self.port);
        if !token.is_empty() {
            command.env("BERTH_TOKEN", token);
        }
        let output = command.args(arguments).output()?;

        let is_consistent =
            !output.status.success() || tenants::denied_requests(self.metrics)? == denied_before;
        ensure!(
            is_consistent,
            "`berth {}` succeeded, but made a request that was denied",
            arguments.join(" ")
        );
        Ok(output)
    }

    /// Makes `tenant` a child tenant with limits. Returns a function that runs commands as one of its submitters.
    pub(crate) fn submitter(&self, tenant: &str) -> Result<impl Fn(&[&str]) -> Result<Output> + use<'_>> {
        let token = tenants::add_user(tenant, "submitter", |arguments| self.local(arguments))?;
        Ok(move |arguments: &[&str]| self.with_token(&token, arguments))
    }

    /// Runs `berth token create` with these arguments, and returns the new token.
    pub(crate) fn token(&self, arguments: &[&str]) -> Result<String> {
        let output = self.local(&[&["token", "create"], arguments].concat())?;
        check_output(&output, exit::OK, &[])?;
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Starts an agent and waits for its node to register.
    pub(crate) async fn node(&self, name: &str) -> Result<Node> {
        self.node_with(name, &[]).await
    }

    /// Starts an agent that shares its run directories with other nodes.
    pub(crate) async fn node_with_shared_dir(&self, name: &str) -> Result<Node> {
        let shared = self.dir.join("shared").display().to_string();
        fs::create_dir_all(&shared)?;
        self.node_with(name, &[("BERTH_AGENT_SHARED_DIR", &shared)]).await
    }

    /// Starts an agent with settings from environment variables.
    pub(crate) async fn node_with(&self, name: &str, variables: &[(&str, &str)]) -> Result<Node> {
        self.start_node(name, &["--server", &self.socket], variables).await
    }

    /// Starts an agent that connects over mTLS, with a new join token that has these options.
    pub(crate) async fn joined_node(&self, name: &str, options: &[&str]) -> Result<Node> {
        let output = self.local(&[&["operator", "join-token", "agent", "-o", "json"], options].concat())?;
        check_output(&output, exit::OK, &[])?;
        let output: Value = serde_json::from_slice(&output.stdout)?;
        self.start_node(name, &["--join", output["join"].as_str().context("no join token")?], &[]).await
    }

    async fn start_node(&self, name: &str, flags: &[&str], variables: &[(&str, &str)]) -> Result<Node> {
        let data_dir = self.dir.join(format!("agent-{name}"));
        let cgroup = cgroups::root_name(&self.dir, name);
        let mut agent = programs::command("berth");
        agent.args(["agent", "--name", name, "--metrics-listen", "127.0.0.1:0"]).args(flags);
        agent.arg("--data-dir").arg(&data_dir).stdout(Stdio::null());
        agent.env("BERTH_AGENT_CGROUP", &cgroup).env("BERTH_AGENT_EXECUTORS", "exec");
        agent.env("BERTH_POLICY_HOST_NETWORK", "true").env("BERTH_POLICY_WRITABLE_PATHS", &self.dir);
        agent.envs(programs::agent_policy()).envs(variables.iter().copied());
        let daemon = Daemon::start(&format!("agent {name}"), &mut agent, &data_dir.with_extension("log"))?;
        until("a node", READY_TIMEOUT, async || {
            Ok(self.local(&["node", "show", name])?.status.success().then_some(()))
        })
        .await?;
        Ok(Node { data_dir, cgroup, daemon })
    }
}

/// An agent and the tasks on its node.
pub(crate) struct Node {
    pub(crate) data_dir: PathBuf,
    cgroup: String,
    pub(crate) daemon: Daemon,
}

impl Node {
    /// Stops the agent gracefully, then kills its tasks.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.daemon.stop().await?;
        attempts::kill_all(&self.data_dir);
        Ok(())
    }

    /// Kills the agent, and leaves its tasks running.
    pub(crate) fn kill_agent(&mut self) -> Result<()> {
        self.daemon.kill()
    }

    /// Kills the agent and its tasks, simulating a power failure.
    pub(crate) fn crash(&mut self) -> Result<()> {
        self.daemon.kill()?;
        attempts::kill_all(&self.data_dir);
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Kill the agent first, so that it launches nothing new.
        let _ = self.crash();
        // A killed agent leaves its in-memory file system for secrets mounted.
        berth_executors::secrets::unmount(&self.data_dir.join("secrets"));
        cgroups::remove(&self.cgroup);
    }
}
