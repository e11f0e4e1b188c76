//! `berth operator snapshot restore` and `berth operator recover`

use std::error::Error as _;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use berth_client::RequestKey;
use berth_daemon::config::Flag;
use berth_scheduler::recovery::restore::{Begun, Error, Plan, read_backup};
use clap::Args;
use serde_json::json;

use super::saved_logs;
use crate::config;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::terminal::confirm;
use crate::session::Session;

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// What `berth operator snapshot save` has written
    file: PathBuf,
    /// A copy of the directory `keys` of any server of the cluster
    #[arg(long, value_name = "DIR")]
    keys: Option<PathBuf>,
    /// What `berth operator snapshot save --logs` has written
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// The address with which the server will be started
    #[arg(long, value_name = "IP", conflicts_with = "peer_listen")]
    address: Option<IpAddr>,
    /// Where other servers will reach this one, if that is not the usual port
    #[arg(long, value_name = "IP:PORT")]
    peer_listen: Option<SocketAddr>,
    /// For practice: make another cluster, which the servers, agents and clients of the real one do not trust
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

/// The server that begins the new epoch.
#[derive(Debug, Args)]
struct Target {
    /// The configuration file of the server
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The data directory of the server
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// The new epoch, instead of the present second
    #[arg(long, value_name = "N")]
    epoch: Option<u64>,
    /// Do not ask: all other servers of the cluster are switched off
    #[arg(long)]
    yes: bool,
}

impl Restore {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let (server, backup) = (self.target.server()?, read_backup(&self.file)?);
        self.logs.as_deref().map(saved_logs::find).transpose()?;
        let usual = config::Server::default().peer_listen;
        let named = self.peer_listen.or(self.address.map(|ip| SocketAddr::new(ip, usual.port())));
        let address = named.unwrap_or(server.peer_listen);
        let was_usual = backup.about.members.values().any(|former| *former == usual.to_string());
        if named.is_none() && address == usual && !was_usual && !self.trial {
            return Err(Failure::usage("other servers must know where to reach this one")
                .help("give --address or --peer-listen, as you will to `berth server`"));
        }
        let member = (server.id, address.to_string());
        let plan = Plan::restore(backup, &server.data_dir, self.keys.as_deref(), member, self.trial)?;
        match self.trial {
            true => session
                .output
                .warn("the jobs of a trial are real: after `resume`, its agents write to the same stores"),
            false => self.target.check_others(&plan).await?,
        }
        let at =
            self.address.map_or_else(|| format!("--peer-listen {address}"), |ip| format!("--address {ip}"));
        let start = format!("start the server: berth server --data-dir {} {at}", server.data_dir.display());
        let exit = self.target.carry_out(session, plan, &start)?;
        self.logs.map_or(Ok(()), |dir| saved_logs::restore(&dir, &server.data_dir))?;
        Ok(exit)
    }
}

impl Recover {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let plan = Plan::recover(&self.target.server()?.data_dir, self.target.epoch.is_some())?;
        let (term, index, time) =
            (plan.backup.about.term, plan.backup.about.index, plan.backup.state.time().rfc3339());
        session
            .output
            .say(&format!("member {} has the log up to term {term}, entry {index}, of {time}", plan.member));
        self.target.check_others(&plan).await?;
        self.target.carry_out(session, plan, "start this server as before")
    }
}

impl Target {
    fn server(&self) -> Result<config::Server, Failure> {
        let flags = self.data_dir.iter().map(|dir| Flag::new("server.data_dir", "--data-dir", dir.clone()));
        let server = config::load(self.config.as_deref(), flags.collect())?.value.server;
        match server.data_dir.metadata().map(|dir| dir.uid()) {
            Ok(owner) if owner != nix::unistd::geteuid().as_raw() => {
                let why = format!(
                    "{} belongs to another user, who could not read the new files",
                    server.data_dir.display()
                );
                Err(Failure::usage(why).help(format!("run the command with `sudo -u '#{owner}'`")))
            }
            Ok(_) | Err(_) => Ok(server),
        }
    }

    async fn check_others(&self, plan: &Plan) -> Result<(), Failure> {
        let running = plan.still_running().await;
        if !running.is_empty() {
            let why = format!("servers of this cluster still run at {}", running.join(", "));
            return Err(Failure::new(Exit::QuotaOrConflict, None, why)
                .help("switch them off first; to practise beside them, use `berth operator snapshot restore --trial`"));
        }
        confirm(
            "The other servers of this cluster can never return after this. Are all of them switched off?",
            self.yes,
        )
    }

    fn carry_out(&self, session: &Session, plan: Plan, start: &str) -> Result<Exit, Failure> {
        let (member, as_of) = (plan.member, plan.backup.state.time());
        let Begun { cluster, epoch } =
            plan.carry_out(self.epoch, u128::from_be_bytes(RequestKey::random().bytes()))?;
        let text = format!(
            "cluster {cluster} begins epoch {epoch} with member {member} alone, and with the state of {}\n\
             1. {start}\n\
             2. when the agents have found it: berth operator resume\n\
             3. for each further server: berth operator join-token server\n",
            as_of.rfc3339()
        );
        let json = || json!({ "cluster_id": cluster.to_string(), "cluster_epoch": epoch, "member_id": member, "as_of_ms": as_of.0 });
        session.output.data(|| text, json)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let causes = std::iter::successors(error.source(), |cause| (*cause).source());
        Failure::other(causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}")))
    }
}
