//! A server, from its data directory to its last task. The code is in start order, then in stop order.

mod keys;
mod peer_handler;
mod routes;

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use berth_daemon::datadir::{self, DataDir};
use berth_daemon::listen::{self, Socket};
use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_raft::driver::Role;
use berth_raft::identity::{ClusterId, Identity, cluster_id};
use berth_raft::membership::{MemberId, Membership};
use berth_raft::metrics::Metrics;
use berth_raft::node::{self, Deps, Node, NodeHandle};
use berth_raft::storage::{self, recovery};
use berth_tls::{Keys, Peering};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::api::{ExecBroker, Parts};
use crate::auth::known_agents::KnownAgents;
use crate::auth::vault::Vault;
use crate::auth::{Bearers, Identify, LeaderProxyLayer, listener};
use crate::autoscaler::Autoscaler;
use crate::config::{self, Birth, Config};
use crate::health::clock_skew::ClockSkewMonitor;
use crate::health::disk::DiskMonitor;
use crate::health::state_hash::{self, StateHashCheck};
use crate::leader::runner::Runner;
use crate::leader::runner::addresses::Addresses;
use crate::logs::hub::LogHub;
use crate::notifier::{ChannelsInSpecs, Notifier};
use crate::raft_log::Log;
use crate::raft_log::state_machine::Machine;
use crate::raft_log::views::Publisher;
use crate::recovery::{epoch_fencing, restore};
use crate::{logs, metrics};
use peer_handler::PeerHandler;
use routes::{Guarded, routes};

/// How long a leader that stops waits for its successor.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(2);

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    #[error(transparent)]
    Listen(#[from] listen::Error),
    #[error(transparent)]
    Node(node::StartError),
    /// Another release wrote the log.
    #[error(
        "this release cannot read what is in the data directory. To take the jobs along, start the release that wrote it \
         there again, save each job with `berth job show TENANT/JOB --spec > JOB.yaml`, then start this one in an empty \
         data directory and register them with `berth job apply JOB.yaml`"
    )]
    Format(#[source] node::StartError),
    /// The state in the data directory differed from that of a majority.
    #[error(transparent)]
    Differs(#[from] state_hash::Differs),
    #[error(transparent)]
    Replaced(#[from] epoch_fencing::Replaced),
    #[error(transparent)]
    Restore(#[from] restore::Error),
    #[error("no random numbers from the operating system")]
    Random(#[source] std::io::Error),
    #[error("the server's keys cannot be used: {0}")]
    Keys(#[from] berth_tls::Error),
    /// The server was stopped during its start.
    #[error("the start was stopped")]
    Stopped,
}

impl From<node::StartError> for StartError {
    fn from(error: node::StartError) -> StartError {
        match error {
            node::StartError::Recovery(recovery::Error::Log(storage::log::Error::Format { .. })) => {
                StartError::Format(error)
            }
            error => StartError::Node(error),
        }
    }
}

/// Why a server ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    #[error("the server cannot go on")]
    Member(#[source] node::Fatal),
}

#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    log: Log,
    node: Node,
    member_stop: CancellationToken,
    tasks: Tasks,
    // Held until the end, because it locks the directory.
    _data_dir: DataDir,
}

impl Server {
    /// Starts a server. With `insecure` it lets every caller do everything; otherwise callers show tokens. The server runs
    /// until `tasks` is stopped.
    ///
    /// # Errors
    /// When the server cannot start. No part of the server runs then.
    pub async fn start(
        config: Config,
        tasks: &Tasks,
        registry: &Registry,
        health: &Health,
    ) -> Result<Server, StartError> {
        let insecure = config.insecure;
        let callers = |log: &Log| -> Arc<dyn Identify> { Arc::new(Bearers::new(log.clone(), insecure)) };
        Server::start_with(config, callers, tasks, registry, health).await
    }

    /// Like [`Server::start`], but what `callers` returns decides who a caller is and what the caller may do.
    ///
    /// # Errors
    /// Those of [`Server::start`].
    pub async fn start_with(
        config: Config,
        callers: impl FnOnce(&Log) -> Arc<dyn Identify>,
        tasks: &Tasks,
        registry: &Registry,
        health: &Health,
    ) -> Result<Server, StartError> {
        config.validate()?;
        let tasks = tasks.group();
        let data_dir = DataDir::open(&config.data_dir)?;
        // The log has what all tenants submit. Somebody may have made the directory before.
        let private = fs::Permissions::from_mode(0o700);
        if let Err(error) = fs::set_permissions(&config.data_dir, private) {
            tracing::warn!(%error, "other users of this machine may read the data directory");
        }
        StateHashCheck::check(&config.data_dir)?;
        restore::check_finished(&config.data_dir)?;
        let keys = keys::open(&config)?;
        epoch_fencing::check(keys.as_deref())?;
        if config.insecure {
            tracing::warn!("everybody who reaches this server may do everything (--insecure)");
        }
        let open = config.insecure || keys.is_some();
        let (listener, address) = listen::bind("clients and agents", config.listen, open).await?;
        let (peers, peer_address) = listen::bind("members", config.peer_listen, open).await?;
        let socket = config.socket.as_deref().and_then(Socket::bind);
        let mixed = config.insecure || keys.as_ref().is_some_and(|keys| keys.is_mixed());
        let mixed = Arc::new(AtomicBool::new(mixed));

        let reached_at = config.advertise.clone().unwrap_or_else(|| address.to_string());
        let logs = logs::Opened::new(&config.data_dir, config.logs.clone(), random()?);
        let forwarded = PeerHandler::new(reached_at.clone(), keys.is_some(), logs.offer.clone());
        let metrics = Arc::new(Metrics::default());
        let (publisher, views) = Publisher::new();
        let lag = publisher.lag();
        // The member has its own token, because it ends last: a leader first hands leadership over.
        let member_stop = CancellationToken::new();
        let member = node_config(&config, peer_address, member_stop.clone())?;
        let peering = Peering { keys: keys.clone(), mixed: Arc::clone(&mixed) };
        let dialer = peering.dialer().map_err(node::StartError::Keys)?;
        let deps = Deps {
            initial: Machine::new(),
            observer: publisher,
            listener: peers,
            peering,
            forward: Arc::new(forwarded.clone()),
            metrics: Arc::clone(&metrics),
        };
        // The start reads files and rebuilds the state. On a separate thread it does not block other tasks of
        // this runtime.
        let started = tokio::task::spawn_blocking(move || Node::start(member, deps)).await;
        let (node, handle) = started.map_err(|_| StartError::Stopped)??;
        let handing_over = hand_over(tasks.token(), member_stop.clone(), handle.clone());
        tasks.spawn("hand-over", OnFailure::Log, handing_over);
        let free = registry
            .component("scheduler")
            .gauge("free_disk_bytes", "Free space on the disk of the data directory");
        let (disk_monitor, room) = DiskMonitor::new(config.data_dir.clone(), free);
        let alone = handle.status().borrow().membership.members().count() <= 1;
        let (clock_monitor, clocks) = ClockSkewMonitor::new(alone);
        let log = Log::new(handle, views, clocks, room, config.pace);
        tasks.spawn("disk", OnFailure::StopProcess, disk_monitor.run(log.clone(), tasks.token()));
        forwarded.open(log.clone());
        tasks.spawn("clock", OnFailure::StopProcess, clock_monitor.run(log.clone(), tasks.clone()));

        let (addresses, servers) = Addresses::new(log.clone(), reached_at.clone());
        tasks.spawn_until_stop("addresses", OnFailure::StopProcess, addresses.run());
        let (lead, connections) = Runner::new(config.leader, registry, log.clone(), servers, tasks.clone());
        tasks.spawn("leader", OnFailure::StopProcess, lead.run());
        // Ends the process of a member whose state differs from that of a majority.
        let agreement = StateHashCheck::new(log.clone(), &config.data_dir);
        tasks.spawn_until_stop("agreement", OnFailure::StopProcess, agreement.run());
        metrics::register(registry, &log, metrics, lag);
        let closing = keys::close(log.clone(), keys.clone(), Arc::clone(&mixed));
        tasks.spawn_until_stop("door", OnFailure::Log, closing);
        if let Some(keys) = keys.clone() {
            epoch_fencing::watch(&tasks, Arc::clone(&keys), dialer.clone(), &config.data_dir);
            tasks.spawn_until_stop("keys", OnFailure::Log, keys::renew(keys));
        }
        let hub = LogHub::default();
        let vault = keys.as_deref().and_then(Vault::new).map(Arc::new);
        let notifier =
            Notifier::new(log.clone(), hub.clone(), vault.clone(), config.channels.clone(), config.page_url);
        tasks.spawn_until_stop("courier", OnFailure::StopProcess, notifier.run());
        let autoscaler = Autoscaler::new(log.clone(), config.providers.clone());
        tasks.spawn_until_stop("scaler", OnFailure::StopProcess, autoscaler.run());
        let parts = Parts {
            log: log.clone(),
            address: reached_at,
            started: Instant::now(),
            metrics: registry.clone(),
            channels: config.channels,
            channels_in_specs: ChannelsInSpecs::default(),
            providers: config.providers,
            insecure: config.insecure,
            keys: keys.clone(),
            task_logs: logs.start(&log, vault.clone(), registry, &tasks),
            vault,
            mixed,
            connections,
            known_agents: KnownAgents::default(),
            visits: ExecBroker::new(hub.clone()),
            hub,
            tasks: tasks.clone(),
        };
        let router = routes(parts, health, callers(&log), LeaderProxyLayer::new(log.clone(), dialer));
        serve(&tasks, (listener, keys), socket, router);
        tracing::info!(%address, peer.address = %peer_address, "the server is up");
        Ok(Server { address, log, node, member_stop, tasks, _data_dir: data_dir })
    }

    /// The address for clients and agents.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Waits until the server has ended, by a stop or by itself.
    ///
    /// # Errors
    /// The reason, when the server ended by itself.
    pub async fn ended(self) -> Result<(), Ended> {
        let Server { log, node, member_stop, tasks, _data_dir, .. } = self;
        let token = tasks.token();
        let ended = node.ended();
        token.cancelled().await;
        // Stop the services for clients and agents first. These repeat unanswered requests at another server.
        if let Err(late) = tasks.shutdown(config::STOP_DEADLINE).await {
            tracing::warn!(%late, "some tasks did not end in time");
        }
        member_stop.cancel();
        drop(log);
        ended.await.map_err(Ended::Member)
    }
}

/// Ends the member when the server stops, and the server when the member has ended by itself. A leader first
/// hands leadership to another member, so that clients need not wait for an election.
async fn hand_over(
    stop: CancellationToken,
    member_stop: CancellationToken,
    handle: NodeHandle<Arc<berth_types::command::reply::Applied>>,
) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = member_stop.cancelled() => return stop.cancel(),
    }
    let handed_over = async {
        // Refused if this member does not lead or is alone.
        if let Ok(successor) = handle.transfer_leadership(None).await {
            tracing::info!(member = successor, "handing leadership over");
            let _ = handle.status().wait_for(|status| status.role != Role::Leader).await;
        }
    };
    if tokio::time::timeout(HAND_OVER_WITHIN, handed_over).await.is_err() {
        tracing::warn!("nobody took over the leadership in time");
    }
    member_stop.cancel();
}

fn node_config(
    config: &Config,
    peer_address: SocketAddr,
    shutdown: CancellationToken,
) -> Result<node::Config, StartError> {
    let (birth, peers, address) = match &config.birth {
        Birth::Alone { cluster } => {
            let members = vec![(1, peer_address.to_string())];
            let name = format!("{cluster}/{:032x}", random()?);
            (bootstrap(&name, 1, &members)?, Vec::new(), peer_address.to_string())
        }
        Birth::Together { cluster, id, members } => {
            (bootstrap(cluster, *id, members)?, Vec::new(), address_of(*id, members, peer_address))
        }
        Birth::Join { id, cluster, members } => {
            (join(ClusterId(cluster.0), *id)?, members.clone(), address_of(*id, members, peer_address))
        }
    };
    Ok(node::Config {
        directory: config.data_dir.clone(),
        birth,
        address,
        peers,
        settings: config.raft.clone(),
        seed: u64::from_be_bytes(random()?.to_be_bytes()[..8].try_into().expect("8 of 16 bytes")),
        runtime: tokio::runtime::Handle::current(),
        shutdown,
    })
}

fn bootstrap(
    name: &str,
    id: MemberId,
    members: &[(MemberId, String)],
) -> Result<recovery::Birth, StartError> {
    let membership = Membership::first(members.iter().cloned());
    let all: Vec<_> = membership.members().cloned().collect();
    let identity = identity(cluster_id(name, &all), id)?;
    Ok(recovery::Birth::Bootstrap { identity, membership })
}

fn join(cluster: ClusterId, id: MemberId) -> Result<recovery::Birth, StartError> {
    Ok(recovery::Birth::Join { identity: identity(cluster, id)? })
}

fn identity(cluster: ClusterId, id: MemberId) -> Result<Identity, StartError> {
    let drawn = random()?.to_be_bytes();
    let incarnation = u64::from_be_bytes(drawn[..8].try_into().expect("8 of 16 bytes"));
    Ok(Identity { cluster, member: id, incarnation })
}

fn address_of(id: MemberId, members: &[(MemberId, String)], own: SocketAddr) -> String {
    members
        .iter()
        .find(|(listed, _)| *listed == id)
        .map_or_else(|| own.to_string(), |(_, address)| address.clone())
}

fn random() -> Result<u128, StartError> {
    use std::io::Read;
    let mut bytes = [0; 16];
    let drawn = fs::File::open(Path::new("/dev/urandom")).and_then(|mut file| file.read_exact(&mut bytes));
    drawn.map_err(StartError::Random)?;
    Ok(u128::from_be_bytes(bytes))
}

fn serve(
    tasks: &Tasks,
    (listener, keys): (TcpListener, Option<Arc<Keys>>),
    socket: Option<Socket>,
    router: Guarded,
) {
    let stop = tasks.child_token();
    let (socket, file) = socket.map(Socket::into_parts).unzip();
    let incoming = listener::connections(listener, keys, socket);
    tasks.spawn("api", OnFailure::StopProcess, async move {
        let _file = file;
        // An orderly stop would wait for watches, which never end. So their connections are cut, and clients
        // continue at another server.
        tokio::select! {
            served = router.serve_with_incoming(incoming) => served,
            () = stop.cancelled() => Ok(()),
        }
    });
}
