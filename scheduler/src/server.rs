//! Server startup and shutdown. The code in this file is laid out in the order in which components start and
//! then stop.
//!
//! `Server::start` locks the data directory, loads the keys, binds the ports and starts the Raft node. It
//! wraps the node in a `Log`, through which all subsystems read and change the replicated state, spawns their
//! background tasks, and serves the API last. In this file, "node" and "member" mean this server's Raft
//! participant, not a host that runs tasks.

mod keys;
mod peer_handler;
mod routes;

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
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
use berth_tls::{Accepted, Peering};
use futures_util::Stream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::api::{ExecBroker, ExposedKeys, Sampler, Subsystems};
use crate::auth::known_agents::KnownAgents;
use crate::auth::rotation::KeyringReplica;
use crate::auth::sso::Sso;
use crate::auth::vault;
use crate::auth::vault::Vault;
use crate::auth::{
    AccessLayer, Authenticator, Identify, LeaderProxyLayer, Rejections, TokenUse, keep_state_fresh, listener,
};
use crate::autoscaler::Autoscaler;
use crate::blobs::{self, BlobStore};
use crate::config::{self, Bootstrap, Config, FIRST_MEMBER};
use crate::erasure::Eraser;
use crate::formation::{self, Admitter};
use crate::health::clock_skew::ClockSkewMonitor;
use crate::health::disk::DiskMonitor;
use crate::health::state_hash::{self, StateHashCheck};
use crate::leader::runner::Runner;
use crate::leader::runner::addresses::AddressPoller;
use crate::logs::hub::LogHub;
use crate::notifier::{ChannelsInSpecs, Notifier};
use crate::raft_log::Log;
use crate::raft_log::state_machine::ClusterStateMachine;
use crate::raft_log::views::Publisher;
use crate::recovery::scheduled_backups::ScheduledBackups;
use crate::recovery::{backup, epoch_fencing, restore};
use crate::standby::LagMonitor;
use crate::{clock, logs, metrics};
use peer_handler::PeerHandler;
use routes::{ApiRouter, routes};

/// Maximum time that a leader waits for its successor during shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The server failed to start.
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
    /// The Raft log was written by an incompatible release.
    #[error(
        "this release cannot read the data directory. To migrate your jobs, start the release that \
         wrote it, export each job with `berth job show TENANT/JOB --spec > JOB.yaml`, then start \
         this release in an empty data directory and register them with `berth job apply JOB.yaml`"
    )]
    Format(#[source] node::StartError),
    #[error(transparent)]
    StateHash(#[from] state_hash::CheckError),
    #[error(transparent)]
    Fenced(#[from] epoch_fencing::FencedError),
    #[error(transparent)]
    Restore(#[from] restore::Error),
    #[error("cannot get random numbers from the operating system")]
    Random(#[source] std::io::Error),
    #[error("cannot use the server's TLS certificates: {0}")]
    Keys(#[from] berth_tls::Error),
    #[error("cannot use `grpc_certificate`: this cluster has no TLS; enable it with --init-tls first")]
    GrpcCertificateWithoutTls,
    #[error(
        "cannot use `grpc_certificate`: {0} has no DNS name among its subject alternative names, so no \
         client can request it; reissue it for the name that clients dial"
    )]
    GrpcCertificateWithoutName(PathBuf),
    #[error(
        "cannot use `secret_file`: this server has no TLS certificates; see docs/guides/access-control.md to enable TLS"
    )]
    SecretWithoutTls,
    #[error("cannot create the token `{0}`: each token file must have a different token")]
    FirstToken(&'static str),
    /// The server was stopped during startup.
    #[error("startup was cancelled")]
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

/// An error that stopped a running server.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    #[error("the server has failed")]
    Member(#[source] node::FatalError),
}

#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    log: Log,
    node: Node,
    member_stop: CancellationToken,
    promotion: CancellationToken,
    tasks: Tasks,
    // Holds the directory lock until the server is dropped.
    _data_dir: DataDir,
}

impl Server {
    /// Starts a server, which runs until `tasks` is stopped. Callers must authenticate unless
    /// `config.insecure` is set.
    ///
    /// # Errors
    /// Fails if the server cannot start, in which case no part of it is left running.
    pub async fn start(
        config: Config,
        tasks: &Tasks,
        registry: &Registry,
        health: &Health,
    ) -> Result<Server, StartError> {
        let insecure = config.insecure;
        let authenticator =
            |log: &Log| -> Arc<dyn Identify> { Arc::new(Authenticator::new(log.clone(), insecure)) };
        Server::start_with(config, authenticator, tasks, registry, health).await
    }

    /// Like [`Server::start`], with the custom authenticator that `authenticator` returns.
    ///
    /// # Errors
    /// See [`Server::start`].
    pub async fn start_with(
        config: Config,
        authenticator: impl FnOnce(&Log) -> Arc<dyn Identify>,
        tasks: &Tasks,
        registry: &Registry,
        health: &Health,
    ) -> Result<Server, StartError> {
        config.validate()?;
        let tasks = tasks.group();

        let data_dir = open_data_dir(&config)?;
        let keys = keys::open(&config)?;
        // Refuse to start if a restore elsewhere has replaced this server.
        epoch_fencing::check(keys.as_deref())?;
        let names = keys::server_names(&config, keys.as_deref())?;

        if config.insecure {
            tracing::warn!("anyone who can reach this server has full access (--insecure)");
        }
        let may_listen_publicly = config.insecure || keys.is_some();
        let (listener, address) =
            listen::bind("clients and agents", config.listen, may_listen_publicly).await?;
        let (peers, peer_address) = listen::bind("members", config.peer_listen, may_listen_publicly).await?;
        let socket = config.socket.as_deref().and_then(Socket::bind);

        // In mixed mode, peers without a TLS certificate are still accepted.
        let mixed = config.insecure || keys.as_ref().map_or(Ok(false), |keys| keys.is_mixed())?;
        let mixed = Arc::new(AtomicBool::new(mixed));

        let client_address = config.advertise.clone().unwrap_or_else(|| address.to_string());
        let logs = logs::OpenedLogStore::new(&config.data_dir, config.logs.clone(), random()?);
        let keyring = keys.clone().map(|keys| KeyringReplica { keys, mixed: Arc::clone(&mixed) });
        let peer_handler =
            PeerHandler::new(client_address.clone(), keyring.clone(), logs.segment_source.clone());
        let metrics = Arc::new(Metrics::default());
        let (mut publisher, views) = Publisher::new();
        if restore::is_trial(&config.data_dir)? {
            publisher.mark_as_trial();
        }
        let lag = publisher.lag();

        // The Raft node has its own cancellation token because it stops last, after transferring leadership.
        let member_stop = CancellationToken::new();
        let member = node_config(&config, peer_address, member_stop.clone())?;
        let peering = Peering { keys: keys.clone(), mixed: Arc::clone(&mixed), ..Peering::default() };
        let limiters = listener::Limiters::default();
        metrics::register_listeners(registry, limiters.clone(), peering.limiter.clone());
        let dialer = peering.dialer().map_err(node::StartError::Tls)?;
        let deps = Deps {
            initial: initial_state(&config)?,
            observer: publisher,
            listener: peers,
            peering,
            forward: Arc::new(peer_handler.clone()),
            metrics: Arc::clone(&metrics),
        };

        // Startup reads files and restores the state, so run it on the blocking thread pool.
        let started = tokio::task::spawn_blocking(move || Node::start(member, deps)).await;
        let (node, handle) = started.map_err(|_| StartError::Stopped)??;
        let transfer = transfer_on_shutdown(tasks.token(), member_stop.clone(), handle.clone());
        tasks.spawn("leadership-transfer", OnFailure::Log, transfer);

        // The log needs the disk and clock monitors, and everything below needs the log.
        let free = registry
            .component("scheduler")
            .gauge("free_disk_bytes", "Free space on the data directory's disk, in bytes");
        let (disk_monitor, disk_space) = DiskMonitor::new(config.data_dir.clone(), free);
        let standalone =
            handle.status().borrow().membership.active().all(|id| id == handle.identity().member);
        let (clock_monitor, clocks) = ClockSkewMonitor::new(standalone);
        let log = Log::new(handle, views, clocks, disk_space, config.rate_limit);
        tasks.spawn("disk", OnFailure::StopProcess, disk_monitor.run(log.clone(), tasks.token()));

        let blobs = BlobStore::new(&config.data_dir, log.clone(), registry);
        let blob_maintenance = blobs::Maintenance::new(blobs.clone(), registry);
        tasks.spawn_until_stop("blobs", OnFailure::StopProcess, blob_maintenance.run());
        tasks.spawn_until_stop("fresh-state", OnFailure::StopProcess, keep_state_fresh(log.clone()));
        let standby_lag = LagMonitor::new(log.clone(), blobs.clone(), registry);
        tasks.spawn_until_stop("standby-lag", OnFailure::StopProcess, standby_lag.clone().run());
        tasks.spawn("clock", OnFailure::StopProcess, clock_monitor.run(log.clone(), tasks.clone()));

        // Every member has a runner, which waits until the member is elected.
        let (addresses, servers) = AddressPoller::new(log.clone(), client_address.clone());
        tasks.spawn_until_stop("addresses", OnFailure::StopProcess, addresses.run());
        let (runner, connections, renewals) =
            Runner::new(config.leader, registry, log.clone(), servers.clone(), tasks.clone());
        tasks.spawn("leader", OnFailure::StopProcess, runner.run());
        peer_handler.attach(log.clone(), blobs.clone(), standby_lag.clone(), renewals.clone());

        // Stops the process if this member's state diverges from the majority.
        let hash_check = StateHashCheck::new(log.clone(), &config.data_dir);
        tasks.spawn_until_stop("state-hash", OnFailure::StopProcess, hash_check.run());
        tasks.spawn_until_stop("confirm-skips", OnFailure::Log, log.clone().confirm_skipped_entries());
        metrics::register(registry, &log, metrics, lag);

        // The leader admits the listed servers that wait for a cluster.
        metrics::register_formation(registry, config.formation.clone(), log.clone());
        if let Some(admitter) = Admitter::new(config.formation.clone(), log.clone(), keys.clone()) {
            tasks.spawn_until_stop("admission", OnFailure::StopProcess, admitter.run());
        }
        let ignored_tokens = formation::report_ignored_tokens(log.clone(), config.formation.tokens.clone());
        tasks.spawn_until_stop("first-tokens", OnFailure::Log, ignored_tokens);

        // Keep the certificates and keys current.
        let require_auth = keys::enforce_peer_tls(log.clone(), keys.clone(), Arc::clone(&mixed));
        tasks.spawn_until_stop("require-auth", OnFailure::Log, require_auth);
        let key_metrics = keys::Metrics::new(registry);
        let (on_former_server, former_server_seen) = watch::channel(Instant::now());
        let vault = keys.as_deref().and_then(Vault::new).map(Arc::new);
        if let Some((keyring, vault)) = keyring.clone().zip(vault.clone()) {
            let exposed = ExposedKeys::new(log.clone(), keyring, vault, config.insecure);
            tasks.spawn_until_stop("exposed-keys", OnFailure::Log, exposed.run());
        }
        if let Some(keyring) = keyring {
            epoch_fencing::watch(
                &tasks,
                Arc::clone(&keyring.keys),
                dialer.clone(),
                &config.data_dir,
                on_former_server,
            );
            let renewal =
                keys::renew(Arc::clone(&keyring.keys), names.public.clone(), log.clone(), key_metrics);
            tasks.spawn_until_stop("certificate-renewal", OnFailure::Log, renewal);
            tasks.spawn_until_stop("keyring", OnFailure::Log, keys::follow_rotations(keyring, log.clone()));
        }
        if let Some(certificate) = names.public.clone() {
            tasks.spawn_until_stop("grpc-certificate", OnFailure::Log, certificate.keep_current());
        }

        // Start the subsystems that act outside the cluster: notifications, autoscaling and backups.
        let hub = LogHub::default();
        let notifier =
            Notifier::new(log.clone(), hub.clone(), vault.clone(), config.channels.clone(), config.ui_url);
        tasks.spawn_until_stop("notifier", OnFailure::StopProcess, notifier.run());
        let autoscaler = Autoscaler::new(log.clone(), config.providers.clone());
        tasks.spawn_until_stop("autoscaler", OnFailure::StopProcess, autoscaler.run());

        let source = backup::Source {
            log: log.clone(),
            blobs: blobs.clone(),
            keys: keys.clone(),
            stop: tasks.token(),
        };
        let backup_alarm = ScheduledBackups::spawn(config.backup, &config.data_dir, source, registry, &tasks);

        let rejections = Rejections::new(registry);
        let token_use = TokenUse::default();
        tasks.spawn_until_stop("rejections", OnFailure::StopProcess, rejections.clone().run(log.clone()));
        tasks.spawn_until_stop("token-use", OnFailure::StopProcess, token_use.clone().run(log.clone()));
        let access = AccessLayer::new(authenticator(&log), rejections, token_use.clone());

        let exec_broker = ExecBroker::new(hub.clone());
        let (sampler, usage) = Sampler::new(log.clone(), exec_broker.clone());
        tasks.spawn_until_stop("usage-sampler", OnFailure::Log, sampler.run());

        let task_logs = logs.start(&log, vault.clone(), registry, &tasks);
        let eraser = Eraser::new(log.clone(), task_logs.clone(), blobs.clone());
        tasks.spawn_until_stop("erasure", OnFailure::StopProcess, eraser.run());
        tasks.spawn_until_stop(
            "retired-secrets",
            OnFailure::Log,
            vault::retired::forget_periodically(log.clone()),
        );

        // Serve the API last, when everything that its handlers use is running.
        let promotion = CancellationToken::new();
        let subsystems = Subsystems {
            log: log.clone(),
            address: client_address,
            servers,
            standby_lag,
            started: Instant::now(),
            former_server_seen,
            promotion: promotion.clone(),
            metrics: registry.clone(),
            channels: config.channels,
            channels_in_specs: ChannelsInSpecs::default(),
            providers: config.providers,
            backup_alarm,
            insecure: config.insecure,
            first_tokens: config.formation.tokens.iter().map(|token| token.hash).collect(),
            keys: keys.clone(),
            task_logs,
            vault,
            mixed,
            connections,
            renewals,
            known_agents: KnownAgents::default(),
            token_use,
            sso: config.sso.map(Sso::new),
            exec_broker,
            usage,
            blobs,
            hub,
            tasks: tasks.clone(),
        };

        let router = routes(subsystems, health, access, LeaderProxyLayer::new(log.clone(), dialer));
        let (socket, socket_file) = socket.map(Socket::into_parts).unzip();
        let incoming = listener::connections(listener, keys, names, socket, limiters, log.clone());
        serve(&tasks, incoming, socket_file, router);

        tracing::info!(%address, peer.address = %peer_address, "server started");
        Ok(Server { address, log, node, member_stop, promotion, tasks, _data_dir: data_dir })
    }

    /// The address for clients and agents.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a token that fires when an operator promotes this standby. The caller must then stop the server,
    /// execute [`restore::Plan::recover`], and start it again.
    pub fn promotion(&self) -> CancellationToken {
        self.promotion.clone()
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Waits until the server has stopped.
    ///
    /// # Errors
    /// Returns the fatal error if the server failed.
    pub async fn join(self) -> Result<(), FatalError> {
        let Server { log, node, member_stop, tasks, _data_dir, .. } = self;
        let token = tasks.token();
        let ended = node.join();
        token.cancelled().await;

        // Stop the API first. Clients and agents retry pending requests on another server.
        if let Err(late) = tasks.shutdown(config::STOP_DEADLINE).await {
            tracing::warn!(%late, "some background tasks did not stop in time");
        }

        member_stop.cancel();
        drop(log);
        ended.await.map_err(FatalError::Member)
    }
}

/// Locks the data directory, and checks that its state can be used.
fn open_data_dir(config: &Config) -> Result<DataDir, StartError> {
    // The log contains every tenant's specs, and an existing directory may be readable by others. If it cannot
    // be restricted, `DataDir::open` warns.
    if matches!(berth_durable::is_dir(&config.data_dir), Ok(true)) {
        let _ = fs::set_permissions(&config.data_dir, fs::Permissions::from_mode(0o700));
    }

    // Refuse a data directory that has diverged or is partly restored.
    let data_dir = DataDir::open(&config.data_dir)?;
    StateHashCheck::check(&config.data_dir)?;
    restore::check_finished(&config.data_dir)?;
    Ok(data_dir)
}

/// Links the lifetimes of the server and its Raft node: when either stops, so does the other. A leader first
/// transfers leadership, so that clients need not wait for an election.
async fn transfer_on_shutdown(
    stop: CancellationToken,
    member_stop: CancellationToken,
    handle: NodeHandle<Arc<berth_types::command::reply::Applied>>,
) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = member_stop.cancelled() => return stop.cancel(),
    }

    let transferred = async {
        // Fails if this member is not the leader or has no peers.
        if let Ok(successor) = handle.transfer_leadership(None).await {
            tracing::info!(member = successor, "transferring leadership");
            let _ = handle.status().wait_for(|status| status.role != Role::Leader).await;
        }
    };
    if tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await.is_err() {
        tracing::warn!("the leadership transfer timed out");
    }

    member_stop.cancel();
}

/// Returns the state for an empty data directory. Only a founder's has anything in it.
fn initial_state(config: &Config) -> Result<ClusterStateMachine, StartError> {
    let Bootstrap::Found { .. } = config.bootstrap else { return Ok(ClusterStateMachine::new()) };

    let state = formation::initial_state(&config.formation.tokens, clock::now().wall);
    state.map(ClusterStateMachine::from).map_err(StartError::FirstToken)
}

fn node_config(
    config: &Config,
    peer_address: SocketAddr,
    shutdown: CancellationToken,
) -> Result<node::Config, StartError> {
    let own = config.peer_advertise.clone().unwrap_or_else(|| peer_address.to_string());
    let (mode, peers) = match &config.bootstrap {
        Bootstrap::Standalone { cluster } => {
            let membership = Membership::founded(FIRST_MEMBER, own.clone(), 1);
            let members: Vec<_> = membership.members().cloned().collect();

            // The random suffix keeps two standalone servers with the same configuration from getting the same ID.
            let name = format!("{cluster}/{:032x}", random()?);
            let identity = identity(cluster_id(&name, &members), FIRST_MEMBER)?;
            (recovery::StartMode::Bootstrap { identity, membership }, Vec::new())
        }
        Bootstrap::Found { cluster } => {
            let identity = identity(ClusterId(cluster.0), FIRST_MEMBER)?;
            let membership = Membership::founded(FIRST_MEMBER, own.clone(), config.formation.peers.len());
            (recovery::StartMode::Bootstrap { identity, membership }, Vec::new())
        }
        Bootstrap::Join { id, cluster, members } => (join(ClusterId(cluster.0), *id)?, members.clone()),
    };

    Ok(node::Config {
        directory: config.data_dir.clone(),
        mode,
        address: own,
        peers,
        listed: config.formation.peers.clone(),
        settings: config.raft.clone(),
        seed: random_u64()?,
        runtime: tokio::runtime::Handle::current(),
        shutdown,
    })
}

fn join(cluster: ClusterId, id: MemberId) -> Result<recovery::StartMode, StartError> {
    Ok(recovery::StartMode::Join { identity: identity(cluster, id)? })
}

/// Creates the identity for an empty data directory; an existing directory keeps its stored one. The random
/// incarnation lets peers notice if this member ID later returns with a different directory.
fn identity(cluster: ClusterId, id: MemberId) -> Result<Identity, StartError> {
    Ok(Identity { cluster, member: id, incarnation: random_u64()? })
}

fn random_u64() -> Result<u64, StartError> {
    let entropy = random()?.to_be_bytes();
    Ok(u64::from_be_bytes(entropy[..8].try_into().expect("8 of 16 bytes")))
}

fn random() -> Result<u128, StartError> {
    use std::io::Read;
    let mut bytes = [0; 16];
    let entropy = fs::File::open(Path::new("/dev/urandom")).and_then(|mut file| file.read_exact(&mut bytes));
    entropy.map_err(StartError::Random)?;
    Ok(u128::from_be_bytes(bytes))
}

/// Serves the API on `incoming`. The Unix socket's file is removed when the server stops.
fn serve(
    tasks: &Tasks,
    incoming: impl Stream<Item = std::io::Result<Accepted<listener::ClientConnection>>> + Send + 'static,
    file: Option<listen::SocketFile>,
    router: ApiRouter,
) {
    let stop = tasks.child_token();
    tasks.spawn("api", OnFailure::StopProcess, async move {
        let _file = file;
        // A graceful shutdown would wait forever for watch streams, so drop the connections. Clients resume
        // on another server.
        tokio::select! {
            served = router.serve_with_incoming(incoming) => served,
            () = stop.cancelled() => Ok(()),
        }
    });
}
