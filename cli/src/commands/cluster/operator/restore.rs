//! `berth operator snapshot restore` and `berth operator recover`

use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use berth_client::IdempotencyKey;
use berth_daemon::config::Flag;
use berth_scheduler::config::FIRST_MEMBER;
use berth_scheduler::recovery::restore::{Error, Plan, Restored, read_backup};
use clap::Args;
use serde_json::json;

use super::saved_logs;
use crate::config;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::join;
use crate::output::terminal::confirm;
use crate::session::Session;

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// Backup file written by `berth operator snapshot save`
    file: PathBuf,
    /// Copy of the `keys` directory from any server of the cluster
    #[arg(long, value_name = "DIR")]
    keys: Option<PathBuf>,
    /// Log directory written by `berth operator snapshot save --logs`
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// IP address that you will pass to `berth server --address`
    #[arg(long, value_name = "IP", conflicts_with = "peer_listen")]
    address: Option<IpAddr>,
    /// Peer address of the server, if it does not use the default port
    #[arg(long, value_name = "IP:PORT")]
    peer_listen: Option<SocketAddr>,
    /// Practice a restore: create a separate cluster that the original cluster's servers, agents and clients
    /// do not trust
    #[arg(long)]
    trial: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    #[command(flatten)]
    target: Target,
}

/// Options that select the data directory of a stopped server.
#[derive(Debug, Args)]
pub(super) struct StoppedServer {
    /// Server configuration file
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE", value_parser = config::path_parser())]
    config: Option<PathBuf>,
    /// Server data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
}

/// Options for the server from which the restored or recovered cluster starts.
#[derive(Debug, Args)]
struct Target {
    #[command(flatten)]
    stopped: StoppedServer,
    /// New cluster epoch, which fences off the old servers [default: the current Unix time in seconds]
    #[arg(long, value_name = "N")]
    epoch: Option<u64>,
    /// Skip the prompt, confirming that all other servers of the cluster are shut down
    #[arg(long)]
    yes: bool,
}

impl Restore {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let server = self.target.stopped.config()?;
        let backup = read_backup(&self.file)?;
        super::snapshot::warn_of_missing_blobs(session, &backup);

        // Check the saved logs before anything is written.
        if let Some(dir) = &self.logs {
            saved_logs::find(dir)?;
        }

        // The default peer address is assumed only in a drill, or if the original cluster used it.
        let default_address = config::Server::default().peer_listen;
        let explicit =
            self.peer_listen.or(self.address.map(|ip| SocketAddr::new(ip, default_address.port())));
        let address = explicit.unwrap_or(server.peer_listen);
        let used_default =
            backup.metadata.members.values().any(|former| *former == default_address.to_string());
        if explicit.is_none() && address == default_address && !used_default && !self.trial {
            return Err(Failure::usage("the server's peer address is required")
                .help("pass the same --address or --peer-listen that you will pass to `berth server`"));
        }

        let advertised = config::Server { peer_listen: address, ..server.clone() }.advertised(None)?;
        let peer_address = advertised.for_peers.unwrap_or_else(|| address.to_string());
        let plan = Plan::restore(
            backup,
            &server.data_dir,
            self.keys.as_deref(),
            FIRST_MEMBER,
            peer_address,
            self.trial,
        )?;

        if self.trial {
            session.output.warn(
                "a restore drill runs real jobs: after `resume`, its agents write to the same data \
         stores as the original cluster",
            )
        } else {
            self.target.ensure_others_stopped(&plan).await?
        }

        // The restored server has a new identity, whichever one its directory had before.
        join::forget_member(&server.data_dir)?;

        let address_flag = match self.address {
            Some(ip) => format!("--address {ip}"),
            None => format!("--peer-listen {address}"),
        };
        let start =
            format!("start the server: berth server --data-dir {} {address_flag}", server.data_dir.display());
        let exit = self.target.execute(session, plan, &start)?;

        if let Some(dir) = &self.logs {
            saved_logs::restore(dir, &server.data_dir)?;
        }
        Ok(exit)
    }
}

impl Recover {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let plan = Plan::recover(&self.target.stopped.config()?.data_dir, self.target.epoch.is_some())?;

        let term = plan.backup.metadata.term;
        let index = plan.backup.metadata.index;
        let time = plan.backup.state.time().rfc3339();
        session
            .output
            .info(&format!("the log of server {} ends at term {term}, index {index} ({time})", plan.member));

        self.target.ensure_others_stopped(&plan).await?;
        self.target.execute(session, plan, "start this server as before")
    }
}

impl StoppedServer {
    /// Loads the server's configuration. Fails if another user owns its data directory.
    pub(super) fn config(&self) -> Result<config::Server, Failure> {
        let flags = self.data_dir.iter().map(|dir| Flag::new("server.data_dir", "--data-dir", dir.clone()));
        let server = config::load(self.config.as_deref(), flags.collect())?.value.server;

        match server.data_dir.metadata().map(|dir| dir.uid()) {
            Ok(owner) if owner != nix::unistd::geteuid().as_raw() => {
                let message = format!(
                    "{} is owned by another user, who would not be able to read the new files",
                    server.data_dir.display()
                );
                Err(Failure::usage(message).help(format!("run the command with `sudo -u '#{owner}'`")))
            }
            Ok(_) | Err(_) => Ok(server),
        }
    }
}

impl Target {
    async fn ensure_others_stopped(&self, plan: &Plan) -> Result<(), Failure> {
        let running = plan.still_running().await;
        if !running.is_empty() {
            let message = format!("servers of this cluster are still running at {}", running.join(", "));
            return Err(Failure::new(Exit::QuotaOrConflict, None, message).help(
                "shut them down first, or use `berth operator snapshot restore --trial` for a \
                 restore drill",
            ));
        }

        confirm(
            "The other servers of this cluster will never be able to rejoin. Are they all shut down?",
            self.yes,
        )
    }

    fn execute(&self, session: &Session, plan: Plan, start: &str) -> Result<Exit, Failure> {
        let member = plan.member;
        let as_of = plan.backup.state.time();
        let random = u128::from_be_bytes(IdempotencyKey::random().bytes());
        let Restored { cluster, epoch } = plan.execute(self.epoch, random)?;

        let text = format!(
            "cluster {cluster} will start at epoch {epoch}, with server {member} as its only server and \
            the state as of {}\n1. {start}\n2. once the agents have reconnected: berth operator \
            resume\n3. start the other servers with empty data directories; without `server.secret_file` or \
            --insecure, each needs a token from `berth operator join-token server`\n",
            as_of.rfc3339()
        );
        let json = || {
            json!({
                "cluster_id": cluster.to_string(),
                "cluster_epoch": epoch,
                "member_id": member,
                "as_of_ms": as_of.0,
            })
        };
        session.output.data(|| text, json)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        with_causes(&error)
    }
}

pub(super) fn with_causes(error: &dyn std::error::Error) -> Failure {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    Failure::other(causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}")))
}
