//! `berth agent`

use std::path::PathBuf;

use berth_daemon::config::Flag;
use berth_daemon::shutdown;
use berth_daemon::tasks::Tasks;
use berth_executors::cgroups;
use berth_shim::fault;
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};

use crate::commands::shutdown::{SHUTDOWN_TIMEOUT, wait_for_shutdown};
use crate::daemons::{self, TaskLifetime};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::session::global::Global;

/// Specify the servers with --server or BERTH_SERVER. Flags override BERTH_* environment variables, which
/// override the configuration file; see `berth config show`.
#[derive(Debug, Args)]
pub(crate) struct Agent {
    /// Configuration file
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE", value_parser = crate::config::path_parser())]
    config: Option<PathBuf>,
    /// Node name [default: the hostname]
    #[arg(long)]
    name: Option<String>,
    /// Node pool to join [default: default]
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Directory for the journal, attempts and logs
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Join token from `berth operator join-token agent`; use BERTH_AGENT_JOIN to hide it from other users
    #[arg(long, value_name = "TOKEN")]
    join: Option<String>,
    /// Directory shared with other nodes, for run directories
    #[arg(long, value_name = "DIR")]
    shared_dir: Option<String>,
    /// Address to serve /metrics on
    #[arg(long, value_name = "IP:PORT")]
    metrics_listen: Option<String>,
    /// Allow serving metrics on non-loopback addresses
    #[arg(long)]
    insecure: bool,
}

impl Agent {
    pub(crate) async fn run(self, _session: &Session, global: &Global) -> Result<Exit, Failure> {
        let config = self.config.clone();
        let loaded = crate::config::load_and_start_log(config.as_deref(), self.flags(global))?;

        // The configuration may contain a join token, with which a host can receive any tenant's secrets.
        let mut policy = loaded.node_policy();
        if let Some(file) = config.filter(|path| !path.as_os_str().is_empty()) {
            policy.private_files.push(std::path::absolute(file)?);
        }
        let auth_files = policy.registries.iter().filter_map(|registry| registry.auth_file.as_ref());
        for file in auth_files.chain(&loaded.agent.join_file) {
            policy.private_files.push(std::path::absolute(file)?);
        }

        if loaded.agent.cgroup.is_none()
            && let Err(error) = fault::retry(cgroups::nest_in_container)
        {
            // After a node error, the agent could still create cgroups, but outside the container's limits.
            if fault::is_node_error(&error) {
                return Err(Failure::other(format!("cannot start the agent: {error}")));
            }
            tracing::warn!(%error, "cannot use the container's cgroup; run the container as privileged root");
        }

        let tasks = Tasks::new();
        shutdown::on_signals(&tasks)?;
        let mut host_shutdown = signal(SignalKind::user_defined1())?;

        // An agent may wait for its cluster for any length of time, and must not hold up a shutdown meanwhile.
        let starting =
            daemons::start_agent(&loaded.agent, &policy, &loaded.log, TaskLifetime::OutliveAgent, &tasks);
        let stopping = tasks.token();
        let started = tokio::select! {
            biased;
            started = Box::pin(starting) => started.map_err(|failure| daemons::first_cause(&tasks, failure))?,
            () = stopping.cancelled() => return wait_for_shutdown(&tasks, SHUTDOWN_TIMEOUT).await,
            _ = host_shutdown.recv() => {
                tasks.begin_shutdown();
                return wait_for_shutdown(&tasks, SHUTDOWN_TIMEOUT).await;
            }
        };

        for missing in &started.missing {
            tracing::warn!(missing, "task isolation is reduced on this node");
        }
        for capability in policy.open_network_capabilities() {
            tracing::warn!(
                capability,
                "every tenant may use this capability, and can then bypass network isolation; list the trusted \
                 ones under `tenants` in `policy.capabilities`"
            );
        }
        tracing::info!(node.id = started.name, metrics = %started.metrics, "agent started");

        if tasks.token().run_until_cancelled(host_shutdown.recv()).await.is_some() {
            tracing::info!(signal = "SIGUSR1", "the host is shutting down; stopping all tasks");
            started.handle.shut_down().await;
        }

        let result = wait_for_shutdown(&tasks, SHUTDOWN_TIMEOUT).await;
        tokio::task::block_in_place(|| started.firewall.shut_down());
        result
    }

    fn flags(self, global: &Global) -> Vec<Flag> {
        let mut flags = Vec::new();
        let mut flag =
            |key, name, value: Option<String>| flags.extend(value.map(|value| Flag::new(key, name, value)));

        flag("agent.name", "--name", self.name);
        flag("agent.pool", "--pool", self.pool);
        flag("agent.data_dir", "--data-dir", self.data_dir);
        flag("agent.join", "--join", self.join);
        flag("agent.shared_dir", "--shared-dir", self.shared_dir);
        flag("agent.metrics_listen", "--metrics-listen", self.metrics_listen);
        flag("agent.insecure", "--insecure", self.insecure.then(|| "true".to_owned()));
        for server in &global.server {
            flag("agent.servers", "--server", Some(server.clone()));
        }
        flags
    }
}
