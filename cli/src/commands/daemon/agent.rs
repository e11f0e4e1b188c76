//! `berth agent`

use std::path::PathBuf;

use berth_daemon::config::Flag;
use berth_daemon::tasks::Tasks;
use berth_daemon::{shutdown, telemetry};
use clap::Args;

use crate::args::global::Global;
use crate::commands::daemon::server::until_stopped;
use crate::daemons::{self, TasksOfAgent};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// The servers to dial are given with --server, or in BERTH_SERVER. Flags override BERTH_* variables, which override the
/// file: `berth config show`.
#[derive(Debug, Args)]
pub(crate) struct Agent {
    /// The configuration file
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The node's name [default: the host's name]
    #[arg(long)]
    name: Option<String>,
    /// The pool of the node [default: default]
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Where journal, attempts and logs are kept
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Join a cluster, with what `berth operator join-token agent` has printed; in BERTH_AGENT_JOIN others do not see it
    #[arg(long, value_name = "WORD")]
    join: Option<String>,
    /// The file with the agent's token, of the role node; not needed on the machine of a server
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// A directory that other nodes see too, for the directories of runs
    #[arg(long, value_name = "DIR")]
    shared_dir: Option<String>,
    /// Where /metrics is
    #[arg(long, value_name = "IP:PORT")]
    metrics_listen: Option<String>,
    /// Serve metrics on addresses that other machines reach
    #[arg(long)]
    insecure: bool,
}

impl Agent {
    pub(crate) async fn run(self, _session: &Session, global: &Global) -> Result<Exit, Failure> {
        let config = self.config.clone();
        let loaded = crate::config::load(config.as_deref(), self.flags(global))?.value;
        telemetry::init(&loaded.log).map_err(|error| Failure::other(error.to_string()))?;
        let tasks = Tasks::new();
        shutdown::on_signals(&tasks)?;
        let started =
            daemons::start_agent((&loaded.agent, &loaded.policy), TasksOfAgent::Outlive, &tasks).await?;
        for missing in &started.missing {
            tracing::warn!(missing, "tasks are less isolated here");
        }
        tracing::info!(node.id = started.name, metrics = %started.metrics, "agent is up");
        until_stopped(&tasks).await
    }

    fn flags(self, global: &Global) -> Vec<Flag> {
        let mut flags = Vec::new();
        let mut flag =
            |key, name, value: Option<String>| flags.extend(value.map(|value| Flag::new(key, name, value)));
        flag("agent.name", "--name", self.name);
        flag("agent.pool", "--pool", self.pool);
        flag("agent.data_dir", "--data-dir", self.data_dir);
        flag("agent.join", "--join", self.join);
        flag("agent.token_file", "--token-file", self.token_file);
        flag("agent.shared_dir", "--shared-dir", self.shared_dir);
        flag("agent.metrics_listen", "--metrics-listen", self.metrics_listen);
        flag("agent.insecure", "--insecure", self.insecure.then(|| "true".to_owned()));
        global.server.iter().for_each(|server| flag("agent.servers", "--server", Some(server.clone())));
        flags
    }
}
