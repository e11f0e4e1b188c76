//! A test cluster: server and agent processes in one temporary directory.
//!
//! A parameter named `at` is an index into `servers` or `agents`. The server at index 0 starts with member ID
//! 1.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{PoisonError, RwLock};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::{MemberRole, NodeState, StatusReply, TenantSpec};
use berth_client::{Client, Config};
use tempfile::TempDir;

use crate::harness::daemon::Daemon;
use crate::harness::waiting::until;
use crate::harness::{attempts, cgroups, ports, programs, tenants};

/// Timeout for a cluster to become ready, allowing for a busy host.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// Clusters run concurrently and share this lock, except for those that need the host to themselves.
static HOST: RwLock<()> = RwLock::new(());

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) servers: Vec<Server>,
    pub(crate) agents: Vec<Agent>,
    /// Extra environment variables for servers and agents started from now on.
    pub(crate) daemon_env: Vec<(&'static str, &'static str)>,
    /// The token with which commands run. Without one, they are an operator's.
    token: Option<String>,
    dir: TempDir,
}

/// A server, running or not.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) id: u64,
    pub(crate) clients: SocketAddr,
    pub(crate) peers: SocketAddr,
    pub(crate) metrics: SocketAddr,
    pub(crate) data_dir: PathBuf,
    /// The `berth` binary to use the next time the server starts.
    pub(crate) program: PathBuf,
    /// Extra environment variables for the next time the server starts.
    pub(crate) env: Vec<(&'static str, PathBuf)>,
    pub(crate) daemon: Option<Daemon>,
}

/// An agent, running or not.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) metrics: SocketAddr,
    cpu: String,
    cgroup: String,
    /// The Docker socket, which enables the Docker executor. Must be set before the agent starts.
    pub(crate) docker: Option<PathBuf>,
    /// The join token. Must be set before the agent starts.
    pub(crate) join: Option<String>,
    /// If true, the agent has no shared directory and keeps its default reserve of free disk space. Must be
    /// set before the agent starts.
    pub(crate) own_disk: bool,
    /// The `berth` binary to use the next time the agent starts.
    pub(crate) program: PathBuf,
    /// Extra environment variables for the next time the agent starts.
    pub(crate) env: Vec<(&'static str, String)>,
    pub(crate) daemon: Option<Daemon>,
}

/// Runs a test against a new cluster with `servers` servers. Gives the tenant `default` limits unless `servers` is
/// 0. Prints the daemons' logs on failure.
pub(crate) fn with_cluster(servers: u64, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    let _shared = HOST.read().unwrap_or_else(PoisonError::into_inner);
    run(servers, test);
}

/// Like [`with_cluster`], while no other cluster runs. This is for a test that saturates the CPUs or depends on timing.
pub(crate) fn with_only_cluster(servers: u64, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    let _exclusive = HOST.write().unwrap_or_else(PoisonError::into_inner);
    run(servers, test);
}

fn run(servers: u64, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    // Build the binaries before any of the test's timeouts start.
    programs::program("berth");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("cannot build the runtime").block_on(async {
        let mut cluster = Cluster::new(servers).expect("cannot set up the cluster");
        let result = match cluster.start().await {
            Ok(()) => test(&mut cluster).await,
            Err(error) => Err(error),
        };
        if let Err(error) = result.and_then(|()| cluster.check_no_denials()) {
            panic!("{error:#}");
        }
    });
}

impl Cluster {
    fn new(servers: u64) -> Result<Cluster> {
        let mut dir = tempfile::Builder::new().prefix("berth-test-").tempdir()?;
        // Make the directory accessible to all users, because each run has a different user ID.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755))?;
        dir.disable_cleanup(std::env::var_os("BERTH_TEST_KEEP").is_some());
        let server = |id| Server {
            id,
            clients: ports::free(),
            peers: ports::free(),
            metrics: ports::free(),
            data_dir: dir.path().join(format!("server-{id}")),
            program: programs::program("berth"),
            env: Vec::new(),
            daemon: None,
        };
        let servers = (1..=servers).map(server).collect();
        Ok(Cluster { servers, agents: Vec::new(), daemon_env: Vec::new(), token: None, dir })
    }

    async fn start(&mut self) -> Result<()> {
        for at in 0..self.servers.len() {
            self.start_server(at)?;
        }
        if self.servers.is_empty() {
            return Ok(());
        }
        let client = self.client()?;
        let tenant =
            TenantSpec { name: "default".to_owned(), limit: tenants::limits()?, ..TenantSpec::default() };
        until("the first write", READY_TIMEOUT, async || Ok(Some(client.apply_tenant(tenant.clone()).await?)))
            .await
    }

    /// Runs later commands with this role in `default`, which becomes a child tenant. The test then fails if a server
    /// denies any request.
    pub(crate) async fn sign_in(&mut self, role: &str) -> Result<()> {
        self.token = Some(tenants::add_user("default", role, |arguments| self.berth(arguments))?);

        // An insecure server that does not know the token yet would take its user for an operator.
        self.wait_for_convergence().await
    }

    fn check_no_denials(&self) -> Result<()> {
        if self.token.is_none() {
            return Ok(());
        }

        for server in self.servers.iter().filter(|server| server.daemon.is_some()) {
            ensure!(tenants::denied_requests(server.metrics)? == 0, "server {} denied a request", server.id);
        }
        Ok(())
    }

    /// The cluster's root directory.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The shared directory that holds the run directories.
    pub(crate) fn shared(&self) -> PathBuf {
        self.path().join("shared")
    }

    /// The servers' notification channels file. It does not exist unless a test writes it.
    pub(crate) fn channels(&self) -> PathBuf {
        self.path().join("channels.toml")
    }

    /// The servers' pool providers file. It does not exist unless a test writes it.
    pub(crate) fn providers(&self) -> PathBuf {
        self.path().join("providers.toml")
    }

    /// Creates a directory that the test's tasks can write to.
    pub(crate) fn directory(&self, name: &str) -> Result<PathBuf> {
        let path = self.path().join(name);
        fs::create_dir_all(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o777))?;
        Ok(path)
    }

    /// The client addresses of all servers, formatted for `BERTH_SERVER`.
    pub(crate) fn endpoints(&self) -> String {
        self.servers.iter().map(|server| server.clients.to_string()).collect::<Vec<_>>().join(",")
    }

    /// A client for all servers.
    pub(crate) fn client(&self) -> Result<Client> {
        Ok(Client::connect(Config::new(self.servers.iter().map(|server| server.clients.to_string())))?)
    }

    /// A `berth` command configured for this cluster.
    pub(crate) fn command(&self) -> Command {
        let mut command = programs::command("berth");
        command.env("BERTH_SERVER", self.endpoints()).current_dir(self.path());
        command.envs(self.token.iter().map(|token| ("BERTH_TOKEN", token)));
        command
    }

    /// Runs `berth` to completion.
    pub(crate) fn berth(&self, arguments: &[&str]) -> Result<Output> {
        Ok(self.command().args(arguments).stdin(Stdio::null()).output()?)
    }

    /// Starts or restarts a server. Its list of peers has all `servers`.
    pub(crate) fn start_server(&mut self, at: usize) -> Result<()> {
        self.start_server_with(at, &[])
    }

    /// Gives the servers certificates, by restarting one at a time. Clients still need no token.
    pub(crate) async fn enable_tls(&mut self) -> Result<()> {
        self.kill_server(0)?;
        self.start_server_with(0, &["--init-tls"])?;
        self.wait_for_convergence().await?;

        for at in 1..self.servers.len() {
            let token = self.join_token("server")?;
            self.kill_server(at)?;
            self.start_server_with(at, &["--join", &token])?;
            self.wait_for_convergence().await?;
        }
        Ok(())
    }

    /// Creates a join token for a `server` or an `agent`.
    pub(crate) fn join_token(&self, role: &str) -> Result<String> {
        let output = self.berth(&["operator", "join-token", role, "-o", "json"])?;
        ensure!(output.status.success(), "{output:?}");

        let reply: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        Ok(reply["join"].as_str().context("no join token")?.to_owned())
    }

    /// Starts a server with the standard flags plus `flags`.
    fn start_server_with(&mut self, at: usize, flags: &[&str]) -> Result<()> {
        let peers: Vec<String> = self.servers.iter().map(|server| server.peers.to_string()).collect();
        let log = self.path().join(format!("server-{at}.log"));
        let channels = self.channels();
        let providers = self.providers();
        let server = &mut self.servers[at];
        let mut command = programs::command_at(&server.program);
        command
            .args(["server", "--insecure", "--listen", &server.clients.to_string()])
            .args(["--peer-listen", &peers[at], "--peers", &peers.join(",")])
            .args(flags)
            .envs(server.env.iter().cloned())
            .stdout(Stdio::null());
        command.arg("--socket").arg(server.data_dir.with_extension("sock"));
        command
            .args(["--metrics-listen", &server.metrics.to_string()])
            .arg("--data-dir")
            .arg(&server.data_dir)
            .arg("--channels")
            .arg(channels)
            .arg("--providers")
            .arg(providers);
        command.envs(self.daemon_env.iter().copied());
        server.daemon = Some(Daemon::start(&format!("server {}", server.id), &mut command, &log)?);
        Ok(())
    }

    /// Kills a server and its helper processes with SIGKILL.
    pub(crate) fn kill_server(&mut self, at: usize) -> Result<()> {
        self.servers[at].daemon.take().context("the server is not running")?.kill_with_children()
    }

    /// Stops a server with SIGTERM and waits for it to exit.
    pub(crate) async fn stop_server(&mut self, at: usize) -> Result<()> {
        self.servers[at].daemon.take().context("the server is not running")?.stop().await?;
        Ok(())
    }

    /// The status of each server, or `None` if it does not respond.
    pub(crate) async fn status(&self) -> Result<Vec<Option<StatusReply>>> {
        let responses = self.client()?.server_statuses().await;
        Ok(responses.into_iter().map(|(_, response)| response.ok()).collect())
    }

    /// The index of the leader in `servers`.
    pub(crate) async fn leader(&self) -> Result<usize> {
        until("a leader", READY_TIMEOUT, async || {
            let status = self.status().await?;
            let is_leader =
                |reply: &Option<StatusReply>| reply.as_ref().is_some_and(|r| r.role() == MemberRole::Leader);
            Ok(status.iter().position(is_leader))
        })
        .await
    }

    /// Waits until all servers have the same state.
    pub(crate) async fn wait_for_convergence(&self) -> Result<()> {
        until("the same state on all servers", READY_TIMEOUT, async || {
            let status: Option<Vec<StatusReply>> = self.status().await?.into_iter().collect();
            let Some(status) = status else { return Ok(None) };
            let same = status.windows(2).all(|pair| {
                (pair[0].applied_index, &pair[0].state_hash) == (pair[1].applied_index, &pair[1].state_hash)
            });
            Ok(same.then_some(()))
        })
        .await
    }

    /// Starts a new agent with this CPU capacity, such as `4` or `500m`. Returns its index in `agents`.
    pub(crate) fn add_agent(&mut self, name: &str, cpu: &str) -> Result<usize> {
        self.define_agent(name, cpu);
        let at = self.agents.len() - 1;
        self.start_agent(at)?;
        Ok(at)
    }

    /// Like [`Cluster::add_agent`], but does not start the agent.
    pub(crate) fn define_agent(&mut self, name: &str, cpu: &str) -> &mut Agent {
        let cgroup = cgroups::root_name(self.path(), name);
        let data_dir = self.path().join(format!("agent-{name}-{}", self.agents.len()));
        self.agents.push(Agent {
            name: name.to_owned(),
            data_dir,
            metrics: ports::free(),
            cpu: cpu.to_owned(),
            cgroup,
            docker: None,
            join: None,
            own_disk: false,
            env: Vec::new(),
            program: programs::program("berth"),
            daemon: None,
        });
        self.agents.last_mut().expect("an agent was just added")
    }

    /// Starts or restarts an agent.
    pub(crate) fn start_agent(&mut self, at: usize) -> Result<()> {
        let endpoints = self.endpoints();
        let shared = self.shared();
        let dir = self.path().to_owned();
        let agent = &mut self.agents[at];
        let log = agent.data_dir.with_extension("log");

        let mut command = programs::command_at(&agent.program);
        command.args(["agent", "--metrics-listen", &agent.metrics.to_string(), "--name", &agent.name]);
        command.arg("--data-dir").arg(&agent.data_dir).stdout(Stdio::null());
        if !agent.own_disk {
            command.arg("--shared-dir").arg(shared).env("BERTH_AGENT_DISK_RESERVE", "none");
        }

        command.env("BERTH_SERVER", endpoints).env("BERTH_AGENT_CPU", &agent.cpu);
        command.env("BERTH_POLICY_WRITABLE_PATHS", dir).envs(programs::agent_policy());
        command.env("BERTH_AGENT_CGROUP", &agent.cgroup).env("BERTH_AGENT_EXECUTORS", "exec");
        command.envs(agent.join.iter().map(|join| ("BERTH_AGENT_JOIN", join)));

        if let Some(socket) = &agent.docker {
            command.env("BERTH_AGENT_EXECUTORS", "exec,container").env("BERTH_AGENT_DOCKER_SOCKET", socket);
            command.env("BERTH_POLICY_IMAGES", r#"[{ name = "berth-*" }]"#);
        }

        command.envs(self.daemon_env.iter().copied()).envs(agent.env.iter().cloned());
        agent.daemon = Some(Daemon::start(&format!("agent {}", agent.name), &mut command, &log)?);
        Ok(())
    }

    /// Kills an agent with SIGKILL. Its tasks keep running.
    pub(crate) fn kill_agent(&mut self, at: usize) -> Result<()> {
        self.agents[at].daemon.take().context("the agent is not running")?.kill()
    }

    /// Stops an agent with SIGTERM and waits for it to exit. Its tasks keep running.
    pub(crate) async fn stop_agent(&mut self, at: usize) -> Result<()> {
        self.agents[at].daemon.take().context("the agent is not running")?.stop().await?;
        Ok(())
    }

    /// Waits until a node is ready.
    pub(crate) async fn wait_for_node(&self, name: &str) -> Result<()> {
        let client = self.client()?;
        until(&format!("node {name}"), READY_TIMEOUT, async || {
            Ok((client.node(name).await?.state() == NodeState::Ready).then_some(()))
        })
        .await
    }

    fn print_logs(&self) {
        let daemons = self.servers.iter().map(|server| &server.daemon);
        let daemons = daemons.chain(self.agents.iter().map(|agent| &agent.daemon));
        daemons.flatten().for_each(Daemon::print_log_tail);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            self.print_logs();
        }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // Kill the agent first, so that it launches nothing while its shims are being killed.
        self.daemon.take();
        attempts::kill_all(&self.data_dir);
        // A killed agent leaves its in-memory file system for secrets mounted.
        berth_executors::secrets::unmount(&self.data_dir.join("secrets"));
        cgroups::remove(&self.cgroup);
    }
}
