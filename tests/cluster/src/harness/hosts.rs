//! Servers and agents that use TLS, on simulated hosts with separate network namespaces.
//!
//! Hosts are numbered from 1. The server on host N has the address 10.99.0.N and the data directory `sN`.
//! `join` is a join token, which neither the first server nor a restarted daemon needs.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::daemon::Daemon;
use crate::harness::network::{FIRST_AGENT, Network, address};
use crate::harness::waiting::eventually;
use crate::harness::{attempts, cgroups, exit, programs};

pub(crate) struct Hosts {
    pub(crate) dir: PathBuf,
    pub(crate) network: Network,
    /// Extra environment variables for servers and agents started from now on.
    pub(crate) daemon_env: Vec<(&'static str, OsString)>,
    /// The names of the agents, in the order of their hosts.
    agents: Vec<String>,
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for name in &self.agents {
            attempts::kill_all(&self.dir.join(name));
            cgroups::remove(&self.cgroup(name));
            berth_executors::secrets::unmount(&self.dir.join(name).join("secrets"));
        }
    }
}

impl Hosts {
    /// Creates hosts that keep their files in `dir`. Returns `None` if the test must be skipped.
    pub(crate) fn new(dir: &Path) -> Result<Option<Hosts>> {
        let Some(network) = Network::new()? else { return Ok(None) };
        Ok(Some(Hosts { dir: dir.to_owned(), network, daemon_env: Vec::new(), agents: Vec::new() }))
    }

    pub(crate) fn server(&self, host: u32, join: Option<&str>) -> Result<Daemon> {
        self.server_with_flags(host, join, &[])
    }

    pub(crate) fn server_with_flags(&self, host: u32, join: Option<&str>, flags: &[&str]) -> Result<Daemon> {
        let name = format!("s{host}");
        let dir = &self.dir;
        let mut command = self.network.command_on(host, programs::program("berth"));
        command.args(["server", "--address", &address(host), "--metrics-listen", "127.0.0.1:0"]).args(flags);
        command.arg("--data-dir").arg(dir.join(&name)).arg("--socket").arg(dir.join(format!("{name}.sock")));
        command.args(join.iter().flat_map(|join| ["--join", join])).envs(self.daemon_env.clone());
        Daemon::start(&name, &mut command, &dir.join(format!("{name}.log")))
    }

    /// Starts an agent on the next free host, or restarts it.
    pub(crate) fn agent(&mut self, name: &str, join: Option<&str>) -> Result<Daemon> {
        if self.host_of(name).is_err() {
            self.agents.push(name.to_owned());
        }
        self.start_agent(name, join)
    }

    /// Starts an agent that already has a host.
    pub(crate) fn start_agent(&self, name: &str, join: Option<&str>) -> Result<Daemon> {
        let mut command = self.network.command_on(self.host_of(name)?, programs::program("berth"));
        command.args(["agent", "--name", name, "--metrics-listen", "127.0.0.1:0"]);
        command.arg("--data-dir").arg(self.dir.join(name));
        command
            .env("BERTH_AGENT_CGROUP", self.cgroup(name))
            .env("BERTH_AGENT_EXECUTORS", "exec")
            .env("BERTH_AGENT_ATTRIBUTES", format!(r#"{{ zone = "{name}" }}"#))
            .env("BERTH_AGENT_CPU", "1")
            .envs(programs::agent_policy())
            .env("BERTH_POLICY_WRITABLE_PATHS", self.dir.join("work"));
        command.args(join.iter().flat_map(|join| ["--join", join])).envs(self.daemon_env.clone());
        Daemon::start(name, &mut command, &self.dir.join(format!("{name}.log")))
    }

    pub(crate) fn host_of(&self, agent: &str) -> Result<u32> {
        let found = (FIRST_AGENT..).zip(&self.agents).find(|(_, name)| *name == agent);
        Ok(found.with_context(|| format!("no agent is named {agent}"))?.0)
    }

    fn cgroup(&self, agent: &str) -> String {
        format!("{}-{agent}-", self.network.name)
    }

    /// The address of a server's Unix socket.
    pub(crate) fn socket(&self, host: u32) -> String {
        format!("unix:{}/s{host}.sock", self.dir.display())
    }

    /// Runs an operator command through a server's Unix socket.
    pub(crate) fn run_local(&self, host: u32, arguments: &[&str]) -> Result<Output> {
        self.run_remote(&self.socket(host), "", arguments)
    }

    pub(crate) fn run_remote(&self, server: &str, token: &str, arguments: &[&str]) -> Result<Output> {
        let mut command = self.network.command();
        command.args(arguments).env("BERTH_SERVER", server).env("HOME", "/nowhere").env_remove("BERTH_TOKEN");
        if !token.is_empty() {
            command.env("BERTH_TOKEN", token);
        }
        Ok(command.current_dir(&self.dir).stdout(Stdio::piped()).output()?)
    }

    pub(crate) fn join_token(&self, host: u32, role: &str) -> Result<String> {
        let output = self.run_local(host, &["operator", "join-token", role, "-o", "json"])?;
        check_output(&output, exit::OK, &[])?;
        let output: Value = serde_json::from_slice(&output.stdout)?;
        Ok(output["join"].as_str().context("no join token in the output")?.to_owned())
    }

    /// Waits until the server on `host` lists exactly these member IDs as voters, including the leader.
    pub(crate) async fn wait_for_voters(&self, host: u32, ids: &[u64]) -> Result<()> {
        eventually("the members", || {
            let output: Value = serde_json::from_slice(
                &self.run_local(host, &["operator", "members", "-o", "json"])?.stdout,
            )?;
            let members = output["members"].as_array().context("members")?;
            let is_voter = |member: &&Value| member["role"] == "leader" || member["role"] == "voter";
            let found: Vec<u64> =
                members.iter().filter(is_voter).filter_map(|member| member["id"].as_u64()).collect();
            Ok(found == ids)
        })
        .await
    }

    /// Waits until the server on `host` lists exactly these nodes as ready.
    pub(crate) async fn wait_for_nodes(&self, host: u32, names: &[&str]) -> Result<()> {
        eventually("the nodes", || {
            let output: Value =
                serde_json::from_slice(&self.run_local(host, &["node", "list", "-o", "json"])?.stdout)?;
            let nodes = output["nodes"].as_array().context("nodes")?;
            let ready =
                nodes.iter().filter(|node| node["state"] == "ready").filter_map(|node| node["name"].as_str());
            Ok(ready.collect::<Vec<_>>() == names)
        })
        .await
    }
}
