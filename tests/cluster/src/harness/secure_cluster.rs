//! A server that asks who calls, and its nodes.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use anyhow::Result;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, READY_WITHIN};
use crate::harness::daemon::Daemon;
use crate::harness::waiting::until;
use crate::harness::{attempts, cgroups, ports, programs};

/// A server that asks who calls.
pub(crate) struct Guarded {
    pub(crate) place: PathBuf,
    pub(crate) socket: String,
    pub(crate) port: String,
    _server: Daemon,
}

impl Guarded {
    pub(crate) async fn start(cluster: &Cluster) -> Result<Guarded> {
        let place = cluster.directory("guarded")?;
        let (socket, port) = (place.join("server.sock"), ports::free().to_string());
        let mut command = programs::command("berth");
        command.args(["server", "--listen", &port, "--peer-listen", "127.0.0.1:0"]);
        command.args(["--metrics-listen", "127.0.0.1:0"]).arg("--socket").arg(&socket);
        command.arg("--data-dir").arg(place.join("server")).stdout(Stdio::null());
        let server = Daemon::start("the guarded server", &mut command, &place.join("server.log"))?;
        let socket = format!("unix:{}", socket.display());
        let guarded = Guarded { place, socket, port, _server: server };
        until("a leader", READY_WITHIN, async || {
            Ok(guarded.local(&["tenant", "list"])?.status.success().then_some(()))
        })
        .await?;
        Ok(guarded)
    }

    pub(crate) fn command(&self, server: &str) -> Command {
        let mut command = programs::command("berth");
        command.env("BERTH_SERVER", server).env("HOME", &self.place).current_dir(&self.place);
        command.stdin(Stdio::null());
        command
    }

    /// A command of the user who has started the server, at the socket.
    pub(crate) fn local(&self, arguments: &[&str]) -> Result<Output> {
        Ok(self.command(&self.socket).args(arguments).output()?)
    }

    /// A command at the port, with this token.
    pub(crate) fn with(&self, token: &str, arguments: &[&str]) -> Result<Output> {
        Ok(self.command(&self.port).env("BERTH_TOKEN", token).args(arguments).output()?)
    }

    pub(crate) fn token(&self, arguments: &[&str]) -> Result<String> {
        let made = self.local(&[&["token", "create"], arguments].concat())?;
        says(&made, 0, &[])?;
        Ok(String::from_utf8(made.stdout)?.trim().to_owned())
    }

    /// Starts an agent, and waits until its node is known.
    pub(crate) async fn node(&self, name: &str) -> Result<Node> {
        self.node_with(name, &[]).await
    }

    /// Starts an agent that has the directories of runs in common with others.
    pub(crate) async fn sharing_node(&self, name: &str) -> Result<Node> {
        let shared = self.place.join("shared").display().to_string();
        fs::create_dir_all(&shared)?;
        self.node_with(name, &[("BERTH_AGENT_SHARED_DIR", &shared)]).await
    }

    async fn node_with(&self, name: &str, variables: &[(&str, &str)]) -> Result<Node> {
        let data_dir = self.place.join(format!("agent-{name}"));
        let group = format!("berth-test-{}-guarded-{name}", std::process::id());
        let mut agent = programs::command("berth");
        agent.args(["agent", "--name", name, "--server", &self.socket, "--metrics-listen", "127.0.0.1:0"]);
        agent.arg("--data-dir").arg(&data_dir).stdout(Stdio::null());
        agent.env("BERTH_AGENT_CGROUP", &group).env("BERTH_AGENT_EXECUTORS", "exec");
        agent.env("BERTH_POLICY_HOST_NETWORK", "true").env("BERTH_POLICY_WRITABLE_PATHS", &self.place);
        agent.envs(variables.iter().copied());
        let daemon = Daemon::start(&format!("agent {name}"), &mut agent, &data_dir.with_extension("log"))?;
        until("a node", READY_WITHIN, async || {
            Ok(self.local(&["node", "show", name])?.status.success().then_some(()))
        })
        .await?;
        Ok(Node { data_dir, group, daemon })
    }
}

/// An agent, with all that runs at its node.
pub(crate) struct Node {
    pub(crate) data_dir: PathBuf,
    group: String,
    daemon: Daemon,
}

impl Node {
    /// Asks the agent to end, and ends its tasks.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.daemon.stop().await?;
        attempts::kill_all(&self.data_dir);
        Ok(())
    }

    /// Ends everything at once, as a loss of power does.
    pub(crate) fn lose(&mut self) -> Result<()> {
        self.daemon.kill()?;
        attempts::kill_all(&self.data_dir);
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Without the agent nothing new starts.
        let _ = self.lose();
        // A killed agent leaves the file system in memory where it has kept secrets.
        let _ = Command::new("umount").args(["-q", "-l"]).arg(self.data_dir.join("secrets")).output();
        cgroups::remove(&self.group);
    }
}
