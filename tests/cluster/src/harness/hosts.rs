//! Servers and agents with keys, each at an address of its own.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, READY_WITHIN};
use crate::harness::daemon::Daemon;
use crate::harness::waiting::until;
use crate::harness::{attempts, cgroups, programs};

/// A network of the test's own. Its machines are addresses.
pub(crate) struct Network(String);

impl Network {
    /// `None` if this user or machine cannot make one.
    pub(crate) fn new() -> Option<Network> {
        let network = Network(format!("berth-test-{}", std::process::id()));
        let ip = |arguments: &str| {
            let mut ip = Command::new("ip");
            ip.args(arguments.split(' ')).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
        };
        let name = &network.0;
        let made = ip(&format!("netns add {name}")) && ip(&format!("-n {name} link set lo up"));
        let all = (1..=5).all(|host| ip(&format!("-n {name} addr add 10.99.0.{host}/32 dev lo")));
        (made && all).then_some(network)
    }

    /// A command in this network.
    pub(crate) fn command(&self) -> Command {
        let mut command = programs::command_of("nsenter".as_ref());
        command.arg(format!("--net=/run/netns/{}", self.0)).arg(programs::program("berth"));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "del", &self.0]).status();
    }
}

pub(crate) struct Machines<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) network: Network,
    pub(crate) agents: Vec<(PathBuf, String)>,
}

impl Drop for Machines<'_> {
    fn drop(&mut self) {
        for (data_dir, group) in &self.agents {
            attempts::kill_all(data_dir);
            cgroups::remove(group);
        }
    }
}

impl Machines<'_> {
    pub(crate) fn server(&self, host: u32, join: Option<&str>) -> Result<Daemon> {
        let (name, mut command) = (format!("s{host}"), self.network.command());
        let dir = self.cluster.path();
        command.args(["server", "--address", &format!("10.99.0.{host}"), "--metrics-listen", "127.0.0.1:0"]);
        command.arg("--data-dir").arg(dir.join(&name)).arg("--socket").arg(dir.join(format!("{name}.sock")));
        command.args(join.iter().flat_map(|join| ["--join", join]));
        Daemon::start(&name, &mut command, &dir.join(format!("{name}.log")))
    }

    pub(crate) fn agent(&mut self, name: &str, join: Option<&str>) -> Result<Daemon> {
        let (data_dir, group) =
            (self.cluster.path().join(name), format!("berth-test-{}-{name}-", std::process::id()));
        let mut command = self.network.command();
        command
            .args(["agent", "--name", name, "--metrics-listen", "127.0.0.1:0"])
            .arg("--data-dir")
            .arg(&data_dir);
        command
            .env("BERTH_AGENT_CGROUP", &group)
            .env("BERTH_AGENT_EXECUTORS", "exec")
            .env("BERTH_AGENT_CPU", "1")
            .env("BERTH_POLICY_WRITABLE_PATHS", self.cluster.path().join("work"));
        command.args(join.iter().flat_map(|join| ["--join", join]));
        self.agents.push((data_dir, group));
        Daemon::start(name, &mut command, &self.cluster.path().join(format!("{name}.log")))
    }

    /// A command of the operator on the machine of a server.
    pub(crate) fn at(&self, host: u32, arguments: &[&str]) -> Result<Output> {
        let socket = self.cluster.path().join(format!("s{host}.sock"));
        self.from(&format!("unix:{}", socket.display()), "", arguments)
    }

    pub(crate) fn from(&self, server: &str, token: &str, arguments: &[&str]) -> Result<Output> {
        let mut command = self.network.command();
        command.args(arguments).env("BERTH_SERVER", server).env("BERTH_TOKEN", token).env("HOME", "/nowhere");
        Ok(command.current_dir(self.cluster.path()).stdout(Stdio::piped()).output()?)
    }

    pub(crate) fn word(&self, host: u32, who: &str) -> Result<String> {
        let told = self.at(host, &["operator", "join-token", who, "-o", "json"])?;
        says(&told, 0, &[])?;
        let told: Value = serde_json::from_slice(&told.stdout)?;
        Ok(told["join"].as_str().context("a word to join with")?.to_owned())
    }

    pub(crate) async fn has_voters(&self, host: u32, ids: &[u64]) -> Result<()> {
        until("the members", READY_WITHIN, async || {
            let told: Value =
                serde_json::from_slice(&self.at(host, &["operator", "members", "-o", "json"])?.stdout)?;
            let members = told["members"].as_array().context("members")?;
            let votes = |member: &&Value| member["role"] != "learner";
            let found: Vec<u64> =
                members.iter().filter(votes).filter_map(|member| member["id"].as_u64()).collect();
            Ok((found == ids).then_some(()))
        })
        .await
    }

    pub(crate) async fn nodes_are_ready(&self, host: u32, names: &[&str]) -> Result<()> {
        until("the nodes", READY_WITHIN, async || {
            let told: Value =
                serde_json::from_slice(&self.at(host, &["node", "list", "-o", "json"])?.stdout)?;
            let nodes = told["nodes"].as_array().context("nodes")?;
            let ready =
                nodes.iter().filter(|node| node["state"] == "ready").filter_map(|node| node["name"].as_str());
            Ok((ready.collect::<Vec<_>>() == names).then_some(()))
        })
        .await
    }
}
