//! `berth server`

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use berth_daemon::config::Flag;
use berth_daemon::tasks::Tasks;
use berth_daemon::{shutdown, telemetry};
use clap::Args;

use crate::daemons::web_ui::ServerPage;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::{config, daemons};

/// The longest time for the orderly stop of a daemon.
pub(crate) const STOP_WITHIN: Duration = Duration::from_secs(15);

/// Flags override BERTH_SERVER_* variables, which override the file: `berth config show`.
#[derive(Debug, Args)]
pub(crate) struct Server {
    /// The configuration file
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Where log and snapshots are kept
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Listen at this address of the machine, on the usual ports, for clients, agents and other servers
    #[arg(long, value_name = "IP", conflicts_with_all = ["listen", "peer_listen"])]
    address: Option<IpAddr>,
    /// Where clients and agents reach this server
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<String>,
    /// The socket for users of this machine; there, root and the server's own user need no token
    #[arg(long, value_name = "PATH")]
    socket: Option<String>,
    /// Where the other servers reach this one
    #[arg(long, value_name = "IP:PORT")]
    peer_listen: Option<String>,
    /// Where /metrics is
    #[arg(long, value_name = "IP:PORT")]
    metrics_listen: Option<String>,
    /// Where the page and REST are; by default 127.0.0.1:7080, if that is free
    #[arg(long, value_name = "IP:PORT")]
    page_listen: Option<String>,
    /// The address of the page in browsers and in the links of messages
    #[arg(long, value_name = "URL")]
    page_url: Option<String>,
    /// A certificate for the page that browsers trust, with its chain, as PEM
    #[arg(long, value_name = "FILE")]
    page_certificate: Option<String>,
    /// The key of that certificate, as PEM
    #[arg(long, value_name = "FILE")]
    page_key: Option<String>,
    /// What clients are told to use instead of --listen
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Which member this is
    #[arg(long, value_name = "N")]
    id: Option<u64>,
    /// The first members with their peer listeners, all of them on each; repeat it or separate them with commas
    #[arg(long = "member", value_name = "ID=HOST:PORT")]
    members: Vec<String>,
    /// Join a cluster, with what `berth operator join-token server` has printed; in BERTH_SERVER_JOIN others do not see it
    #[arg(long, value_name = "WORD")]
    join: Option<String>,
    /// The time without a leader before an election, from 250ms to 3s; 500ms by default
    #[arg(long, value_name = "DURATION")]
    election_timeout: Option<String>,
    /// Where notices go; the file has secrets, so only this server may read it
    #[arg(long, value_name = "FILE")]
    channels: Option<String>,
    /// What adds and removes the machines of pools; only this server may read the file
    #[arg(long, value_name = "FILE")]
    providers: Option<String>,
    /// Make keys for a cluster that was begun without any; on one of its servers, once
    #[arg(long)]
    make_keys: bool,
    /// Let everyone who reaches this server do everything, and listen on addresses that other machines reach
    #[arg(long)]
    insecure: bool,
}

impl Server {
    pub(crate) async fn run(self, _session: &Session) -> Result<Exit, Failure> {
        let config = self.config.clone();
        let loaded = config::load(config.as_deref(), self.flags())?.value;
        telemetry::init(&loaded.log).map_err(|error| Failure::other(error.to_string()))?;
        let tasks = Tasks::new();
        shutdown::on_signals(&tasks)?;
        let page = ServerPage::prepare(&loaded.server)?;
        let started = daemons::start_server(&loaded.server, &tasks).await?;
        page.start(&tasks).await?;
        tracing::info!(clients = %started.clients, metrics = %started.metrics, "server is up");
        until_stopped(&tasks).await
    }

    fn flags(self) -> Vec<Flag> {
        let mut flags = Vec::new();
        let mut flag =
            |key, name, value: Option<String>| flags.extend(value.map(|value| Flag::new(key, name, value)));
        flag("server.data_dir", "--data-dir", self.data_dir);
        let usual = config::Server::default();
        let at = |port| self.address.map(|ip| SocketAddr::new(ip, port).to_string());
        flag("server.listen", "--address", at(usual.listen.port()));
        flag("server.peer_listen", "--address", at(usual.peer_listen.port()));
        flag("server.listen", "--listen", self.listen);
        flag("server.socket", "--socket", self.socket);
        flag("server.peer_listen", "--peer-listen", self.peer_listen);
        flag("server.metrics_listen", "--metrics-listen", self.metrics_listen);
        flag("server.page_listen", "--page-listen", self.page_listen);
        flag("server.page_url", "--page-url", self.page_url);
        flag("server.page_certificate", "--page-certificate", self.page_certificate);
        flag("server.page_key", "--page-key", self.page_key);
        flag("server.advertise", "--advertise", self.advertise);
        flag("server.id", "--id", self.id.map(|id| id.to_string()));
        flag("server.join", "--join", self.join);
        flag("server.election_timeout", "--election-timeout", self.election_timeout);
        flag("server.channels", "--channels", self.channels);
        flag("server.providers", "--providers", self.providers);
        flag("server.make_keys", "--make-keys", self.make_keys.then(|| "true".to_owned()));
        flag("server.insecure", "--insecure", self.insecure.then(|| "true".to_owned()));
        self.members.into_iter().for_each(|member| flag("server.members", "--member", Some(member)));
        flags
    }
}

/// Waits for a signal or a failed task, and then for the end of all tasks.
pub(crate) async fn until_stopped(tasks: &Tasks) -> Result<Exit, Failure> {
    tasks.stopping().await;
    let late = tasks.shutdown(STOP_WITHIN).await;
    if let Some(failure) = tasks.failure() {
        return Err(Failure::other(failure.to_string()));
    }
    late.map_err(|late| Failure::other(late.to_string()))?;
    Ok(Exit::Ok)
}
