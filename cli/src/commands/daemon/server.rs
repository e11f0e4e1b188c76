//! `berth server`

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use berth_daemon::config::Flag;
use berth_daemon::shutdown;
use berth_daemon::tasks::Tasks;
use berth_scheduler::formation;
use berth_scheduler::recovery::restore::Plan;
use clap::Args;

use crate::commands::shutdown::{SERVER_SHUTDOWN_TIMEOUT, wait_for_shutdown};
use crate::daemons::web_ui::ServerUi;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::{config, daemons};

const FINISH_PROMOTION: &str = "--finish-promotion";

/// Flags override BERTH_SERVER_* environment variables, which override the configuration file; see `berth
/// config show`.
#[derive(Debug, Args)]
pub(crate) struct Server {
    /// Configuration file
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE", value_parser = config::path_parser())]
    config: Option<PathBuf>,
    /// Directory for the Raft log and snapshots
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// IP address to listen on for clients, agents and peers, using the default ports; a DNS name is
    /// advertised, and the server listens on all interfaces
    #[arg(long, value_name = "HOST", conflicts_with_all = ["listen", "peer_listen"], value_parser = parse_host)]
    address: Option<String>,
    /// Address to listen on for clients and agents
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<String>,
    /// Unix socket for local users; root and the server's own user need no token on it
    #[arg(long, value_name = "PATH")]
    socket: Option<String>,
    /// Address to listen on for other servers
    #[arg(long, value_name = "IP:PORT")]
    peer_listen: Option<String>,
    /// Address to serve /metrics on
    #[arg(long, value_name = "IP:PORT")]
    metrics_listen: Option<String>,
    /// Address to serve the web UI and REST API on [default: 127.0.0.1:7080, if available]
    #[arg(long, value_name = "IP:PORT")]
    ui_listen: Option<String>,
    /// External URL of the web UI, also used for links in notifications
    #[arg(long, value_name = "URL")]
    ui_url: Option<String>,
    /// Serve the web UI without TLS on any address, because a proxy terminates TLS for --ui-url
    #[arg(long)]
    ui_behind_proxy: bool,
    /// TLS certificate chain for the web UI (PEM)
    #[arg(long, value_name = "FILE")]
    ui_certificate: Option<String>,
    /// Private key for the web UI certificate (PEM)
    #[arg(long, value_name = "FILE")]
    ui_key: Option<String>,
    /// Certificate chain for gRPC clients that connect to one of its DNS names (PEM)
    #[arg(long, value_name = "FILE")]
    grpc_certificate: Option<String>,
    /// Private key for the gRPC certificate (PEM)
    #[arg(long, value_name = "FILE")]
    grpc_key: Option<String>,
    /// Address to advertise to clients instead of --listen
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Peer addresses of all servers, in the same order on each (repeatable or comma-separated)
    #[arg(long, value_name = "HOST:PORT")]
    peers: Vec<String>,
    /// Join token from `berth operator join-token server`; use BERTH_SERVER_JOIN to hide it from other users
    #[arg(long, value_name = "TOKEN")]
    join: Option<String>,
    /// Join the standby site, which replicates the cluster without voting; applies only to the first start
    #[arg(long)]
    standby: bool,
    /// Raft election timeout, from 250ms to 3s [default: 500ms]
    #[arg(long, value_name = "DURATION")]
    election_timeout: Option<String>,
    /// Notification channels file; it contains secrets, so it must be readable only by the server
    #[arg(long, value_name = "FILE")]
    channels: Option<String>,
    /// Autoscaling providers file; it must be readable only by the server
    #[arg(long, value_name = "FILE")]
    providers: Option<String>,
    /// Generate a CA and TLS certificates for a cluster that was started without them; use once, on one
    /// server
    #[arg(long)]
    init_tls: bool,
    /// Disable authentication and allow listening on non-loopback addresses
    #[arg(long)]
    insecure: bool,
    /// Recover the cluster from this standby's log before starting; a server passes this to itself
    #[arg(long, hide = true)]
    finish_promotion: bool,
}

impl Server {
    pub(crate) async fn run(self, _session: &Session) -> Result<Exit, Failure> {
        let config = self.config.clone();
        let finish_promotion = self.finish_promotion;
        let loaded = config::load_and_start_log(config.as_deref(), self.flags())?;

        if finish_promotion {
            let restored = Plan::recover(&loaded.server.data_dir, false)?.execute(None, 0)?;
            tracing::warn!(epoch = restored.epoch, "promoted this standby");
            return Err(restart(None));
        }

        let tasks = Tasks::new();
        shutdown::on_signals(&tasks)?;

        let ui = ServerUi::prepare(&loaded.server)?;
        let started = match daemons::start_server(&loaded.server, &tasks).await {
            Ok(started) => started,
            // A signal or a failed task has ended the start, which may have been waiting for the other servers.
            Err(_) if tasks.token().is_cancelled() => {
                return wait_for_shutdown(&tasks, SERVER_SHUTDOWN_TIMEOUT).await;
            }
            Err(failure) => return Err(failure),
        };
        if let Err(failure) = ui.start(&tasks).await {
            // A server that must stop closes its socket first, and reports why only once it has shut down.
            if let Err(error) = tasks.shutdown(SERVER_SHUTDOWN_TIMEOUT).await {
                tracing::debug!(%error, "incomplete shutdown after a failed start");
            }
            return Err(daemons::first_cause(&tasks, failure));
        }
        tracing::info!(clients = %started.clients, metrics = %started.metrics, "server started");

        // The promotion token is cancelled when an operator promotes this standby.
        let is_promoted = started.promotion.run_until_cancelled(tasks.stopping()).await.is_none();
        if !is_promoted {
            return wait_for_shutdown(&tasks, SERVER_SHUTDOWN_TIMEOUT).await;
        }

        if let Err(error) = tasks.shutdown(SERVER_SHUTDOWN_TIMEOUT).await {
            tracing::warn!(%error, "continuing the promotion after an incomplete shutdown");
        }
        Err(restart(Some(FINISH_PROMOTION)))
    }

    fn flags(self) -> Vec<Flag> {
        let mut flags = Vec::new();
        let mut flag =
            |key, name, value: Option<String>| flags.extend(value.map(|value| Flag::new(key, name, value)));
        flag("server.data_dir", "--data-dir", self.data_dir);

        let defaults = config::Server::default();
        let (ip, name) = match self.address.map(|host| (host.parse::<IpAddr>(), host)) {
            Some((Ok(ip), _)) => (Some(ip), None),
            Some((Err(_), name)) => (Some(Ipv4Addr::UNSPECIFIED.into()), Some(name)),
            None => (None, None),
        };
        let at = |port| ip.map(|ip| SocketAddr::new(ip, port).to_string());
        flag("server.listen", "--address", at(defaults.listen.port()));
        flag("server.peer_listen", "--address", at(defaults.peer_listen.port()));

        flag("server.listen", "--listen", self.listen);
        flag("server.socket", "--socket", self.socket);
        flag("server.peer_listen", "--peer-listen", self.peer_listen);
        flag("server.metrics_listen", "--metrics-listen", self.metrics_listen);

        flag("server.ui_listen", "--ui-listen", self.ui_listen);
        flag("server.ui_url", "--ui-url", self.ui_url);
        flag("server.ui_behind_proxy", "--ui-behind-proxy", self.ui_behind_proxy.then(|| "true".to_owned()));
        flag("server.ui_certificate", "--ui-certificate", self.ui_certificate);
        flag("server.ui_key", "--ui-key", self.ui_key);

        flag("server.grpc_certificate", "--grpc-certificate", self.grpc_certificate);
        flag("server.grpc_key", "--grpc-key", self.grpc_key);

        let named = name.map(|name| format!("{name}:{}", defaults.listen.port()));
        flag("server.advertise", "--advertise", self.advertise.or(named));
        flag("server.join", "--join", self.join);
        flag("server.standby", "--standby", self.standby.then(|| "true".to_owned()));
        flag("server.election_timeout", "--election-timeout", self.election_timeout);

        flag("server.channels", "--channels", self.channels);
        flag("server.providers", "--providers", self.providers);
        flag("server.init_tls", "--init-tls", self.init_tls.then(|| "true".to_owned()));
        flag("server.insecure", "--insecure", self.insecure.then(|| "true".to_owned()));

        for peer in self.peers {
            flag("server.peers", "--peers", Some(peer));
        }

        flags
    }
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    if text.parse::<IpAddr>().is_ok() || (!text.contains(':') && formation::is_address(&format!("{text}:1")))
    {
        return Ok(text.to_owned());
    }
    Err("expected an IP address or a DNS name, without a port")
}

/// Replaces this process with a new server, which releases all files and ports but keeps the PID for the service
/// manager. Returns only on failure.
fn restart(flag: Option<&str>) -> Failure {
    let mut args = std::env::args_os().filter(|arg| arg != FINISH_PROMOTION);
    let error = Command::new(args.next().unwrap_or_default()).args(args).args(flag).exec();
    Failure::other(format!("cannot restart the server for its promotion: {error}"))
        .help("run `berth operator recover` on this host, then start the server")
}
