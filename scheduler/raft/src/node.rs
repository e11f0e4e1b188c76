//! The production Raft node: runs the driver on its own thread, with separate threads for disk writes, apply
//! and snapshots.
//!
//! ```text
//!   node thread    inputs (bounded) -> Driver -> outputs; ticks on a timer; never blocks on another thread
//!   writer thread  all queued WriteBatches -> one durable transaction -> messages, Persisted
//!   apply thread   committed entries -> StateMachine -> Observer, applied-entry watch -> Applied
//!   peers thread   connections to other members, on a dedicated runtime
//!   builder        view -> SnapshotStore; spawned for each snapshot
//! ```
//!
//! A disk error stops the member. A panic on any of these threads aborts the process, because a partially
//! working member is worse than a missing one.

mod applied_hash;
mod apply;
mod budget;
mod handle;
mod input_queue;
mod log_file;
pub mod offline;
mod purge;
mod replay_cost;
mod threads;
mod event_loop;
mod writer;

use std::fs::{File, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;

use berth_tls::Peering;
use redb::DatabaseError;
use redb::backends::FileBackend;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::Settings;
use crate::driver::{self, Driver, ProposalBatcher};
use crate::machine::poison::{self, PoisonGuard};
use crate::machine::{Observer, StateMachine, TooOldError};
use crate::membership::MemberId;
use crate::metrics::Metrics;
use crate::storage::recovery::{self, Opened, StartMode};
use crate::storage::{log, snapshots};
use crate::transport::{self, Admission, ForwardHandler, Rejection, Tasks, Transport};

use applied_hash::AppliedHash;

pub use budget::Priority;
pub use handle::NodeHandle;
pub use purge::PurgeError;

/// Capacity of the node thread's input queue. When it is full, Raft messages are dropped and requests are
/// rejected as busy. Bytes are bounded separately: by [`budget::Budget`] for proposals and by [`input_queue`]
/// for Raft messages.
const INPUT_QUEUE_MAX: usize = 16_384;
/// Marker file that exists once the directory has been initialized for a member.
pub const INITIALIZED_MARKER: &str = "raft-founded";
const LOG: &str = "raft-log.redb";
const SNAPSHOTS: &str = "raft-snapshots.redb";
/// Capacity of the apply thread's queue. The driver dispatches at most four work items at a time.
const APPLY_QUEUE: usize = 64;

/// The configuration of a member.
#[derive(Debug, Clone)]
pub struct Config {
    /// Holds `raft-log.redb` and `raft-snapshots.redb`. Created if missing.
    pub directory: PathBuf,
    /// Determines how an empty directory is initialized.
    pub mode: StartMode,
    /// This member's peer address, as `host:port`.
    pub address: String,
    /// Addresses to try for members that the log does not list yet, or that do not respond at the address in
    /// the log. Required for a joining member.
    pub peers: Vec<(MemberId, String)>,
    /// The operator's list of peer addresses, which does not say who is where. A member that does not respond is
    /// looked for at each of them.
    pub listed: Vec<String>,
    pub settings: Settings,
    /// Random value generated at each start. Seeds the election timeouts and identifies this process.
    pub seed: u64,
    /// The runtime on which [`Deps::forward`] runs.
    pub runtime: tokio::runtime::Handle,
    pub shutdown: CancellationToken,
}

/// The dependencies of a member.
pub struct Deps<M, W> {
    /// The state of a new cluster.
    pub initial: M,
    pub observer: W,
    /// Accepts connections from peers.
    pub listener: TcpListener,
    /// Authentication settings for peer connections.
    pub peering: Peering,
    /// Handles requests that other members forward.
    pub forward: Arc<dyn ForwardHandler>,
    pub metrics: Arc<Metrics>,
}

impl<M, W> std::fmt::Debug for Deps<M, W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Deps").field("listener", &self.listener).finish_non_exhaustive()
    }
}

/// A running member. Dropping it does not stop the member; cancel the shutdown token instead.
#[derive(Debug)]
pub struct Node {
    threads: Vec<JoinHandle<()>>,
    tasks: Tasks,
    fatal: Arc<OnceLock<FatalError>>,
}

impl Node {
    /// Opens and validates the files, restores the state and starts the member. Blocks until it is running.
    pub fn start<M: StateMachine, W: Observer<M>>(
        config: Config,
        deps: Deps<M, W>,
    ) -> Result<(Self, NodeHandle<M::Outcome>), StartError> {
        let Deps { initial, mut observer, listener, peering, forward, metrics } = deps;
        let mut opened = open_storage(&config, initial)?;
        let applied_hash = AppliedHash::verify(&mut opened, &config.directory)?;

        let identity = opened.identity.clone();
        let log = Arc::new(opened.log);
        let snapshots = Arc::new(opened.snapshots);
        observer.on_restored(opened.applier.machine(), opened.applier.applied());

        let listen = listener.local_addr().map_err(StartError::Listener)?;
        let mut driver = Driver::new(opened.start)?;
        // An unspecified IP address cannot be used to reach this member.
        if !config.address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
            driver.step(driver::Input::Listening { address: config.address.clone() });
        }

        let (input_queue, inputs) = sync_channel(INPUT_QUEUE_MAX);
        // This exceeds the driver's limit on writes in flight, so that the node thread never blocks.
        let (write_queue, writes) = sync_channel(config.settings.writes_max * 2 + 16);
        let (apply_queue, work) = sync_channel(APPLY_QUEUE);
        let (status_tx, status) = watch::channel(driver.status().clone());
        let (applied_tx, applied) = watch::channel(opened.applier.applied());

        let dialer = peering.dialer().map_err(StartError::Tls)?;
        let (peers, tasks, listener) = threads::start_peers(&config, listener)?;
        let budget = budget::Budget::new(&config.settings);
        let input_queue = input_queue::InputQueue::new(input_queue, budget, Arc::clone(&metrics));

        let admission =
            Admission::new(identity.clone(), peering.keys.clone(), Arc::clone(&log), status.clone());
        let local = Arc::new(input_queue.clone());
        let local_identity = transport::LocalIdentity {
            identity: &identity,
            address: &config.address,
            listen,
            start: config.seed,
            configured_peers: &config.peers,
            listed: &config.listed,
        };
        let transport = Transport::new(local_identity, admission, local, dialer, tasks.clone());
        transport.set_members(&driver.status().membership);
        transport::serve(&transport, listener, peering, Arc::clone(&snapshots), forward);

        let fatal = Arc::new(OnceLock::new());
        let stop = threads::StopSignal { fatal: Arc::clone(&fatal), shutdown: config.shutdown.clone() };
        let defer_snapshots = Arc::new(AtomicBool::new(false));
        let snapshot_requested = Arc::new(AtomicBool::new(false));
        let purger = Arc::new(purge::Purger {
            directory: Mutex::new(config.directory.clone()),
            log: Arc::clone(&log),
            snapshots: Arc::clone(&snapshots),
            snapshot_requested: Arc::clone(&snapshot_requested),
            defer_snapshots: Arc::clone(&defer_snapshots),
        });
        let event_loop = event_loop::EventLoop {
            driver,
            inputs,
            input_queue: input_queue.clone(),
            write_queue,
            apply_queue: apply_queue.clone(),
            status: status_tx,
            fetcher: transport.fetcher(Arc::clone(&snapshots)),
            transport: transport.clone(),
            member: identity.member,
            defer_snapshots: Arc::clone(&defer_snapshots),
            snapshot_requested: Arc::clone(&snapshot_requested),
            metrics: Arc::clone(&metrics),
            stop: stop.clone(),
            tick: std::time::Duration::from_millis(config.settings.tick_ms),
            pending: event_loop::PendingRequests::default(),
            batcher: ProposalBatcher::new(&config.settings),
        };

        let writer = writer::Writer {
            log,
            writes,
            transport: transport.clone(),
            input_queue: input_queue.clone(),
            metrics: Arc::clone(&metrics),
            stop: stop.clone(),
        };

        let apply = apply::ApplyThread {
            applier: opened.applier,
            applied_hash,
            builder: None,
            replay_cost: replay_cost::ReplayCost::default(),
            observer,
            snapshots,
            work,
            queue: apply_queue,
            applied: applied_tx,
            input_queue: input_queue.clone(),
            defer_snapshots,
            snapshot_requested,
            metrics,
            stop,
        };

        let threads = vec![
            threads::start("raft-writer", move || writer.run())?,
            threads::start("raft-apply", move || apply.run())?,
            threads::start("raft-node", move || event_loop.run())?,
            peers,
        ];
        let handle = NodeHandle::new(input_queue, status, applied, transport, identity, purger);
        Ok((Self { threads, tasks, fatal }, handle))
    }

    /// Waits until the member has stopped, and returns the fatal error if there was one. The files are closed
    /// once all handles are dropped.
    pub async fn join(self) -> Result<(), FatalError> {
        let Self { threads, tasks, fatal } = self;
        tasks.shutdown.cancelled().await;

        let joined = tasks.server.spawn_blocking(move || {
            for thread in threads {
                // A panic on the thread would already have aborted the process.
                let _ = thread.join();
            }
        });
        // This fails only if the runtime is shutting down.
        let _ = joined.await;

        match Arc::try_unwrap(fatal).ok().and_then(OnceLock::into_inner) {
            Some(fatal) => Err(fatal),
            None => Ok(()),
        }
    }
}

/// Opens and validates the member's files, or initializes them at its first start.
fn open_storage<M: StateMachine>(config: &Config, initial: M) -> Result<Opened<M>, StartError> {
    create_directory(&config.directory)?;

    // If the marker file exists but the log is empty, the member has lost its persisted votes. If there
    // is no marker file, the first start was merely interrupted and can be repeated.
    let marker = config.directory.join(INITIALIZED_MARKER);
    let is_initialized =
        marker.try_exists().map_err(|source| StartError::File { path: marker.clone(), source })?;
    let mode = if is_initialized { &StartMode::Existing } else { &config.mode };
    let mut opened = recovery::open(
        open_backend(&config.directory.join(LOG), log_file::LogFile::new)?,
        open_backend(&config.directory.join(SNAPSHOTS), |file| Ok(FileBackend::new(file)))?,
        mode,
        initial,
        &config.settings,
        config.seed,
    )?;

    recovery::check(&opened.identity, &config.mode)?;
    create_marker(&marker)?;
    guard_against_poison(&mut opened, &config.directory)?;

    Ok(opened)
}

/// Makes the applier track and skip entries, and reports the entry at which the previous process ended. The applier
/// reports it again with the preceding state, but only gets that far once there is a quorum.
fn guard_against_poison<M: StateMachine>(opened: &mut Opened<M>, directory: &Path) -> Result<(), StartError> {
    let guard = PoisonGuard::open(directory).map_err(skip_list_error(directory))?;
    if let Some(suspect) = guard.suspect()
        && !guard.skips(suspect.index)
        && let Some(command) = opened.describe_entry(suspect.index)
    {
        suspect.report(&command);
    }
    opened.applier.set_guard(guard);
    Ok(())
}

fn skip_list_error(directory: &Path) -> impl FnOnce(std::io::Error) -> StartError {
    |source| StartError::File { path: directory.join(poison::SKIP_LIST), source }
}

fn create_directory(path: &Path) -> Result<(), StartError> {
    berth_durable::create_private_dir(path)
        .map_err(|source| StartError::File { path: path.to_owned(), source })
}

fn create_marker(path: &Path) -> Result<(), StartError> {
    let failed = |source| StartError::File { path: path.to_owned(), source };
    if berth_durable::exists(path).map_err(failed)? {
        return Ok(());
    }
    berth_durable::write_private_file(path, &[]).map_err(failed)
}

fn open_backend<B>(path: &Path, backend: fn(File) -> Result<B, DatabaseError>) -> Result<B, StartError> {
    let failed = |source| StartError::File { path: path.to_owned(), source };
    let file =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).map_err(failed)?;
    backend(file).map_err(|error| failed(std::io::Error::other(error)))
}

/// A member failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot open {path}")]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The files do not contain a valid member state.
    #[error(transparent)]
    Recovery(#[from] recovery::Error),
    #[error(transparent)]
    TooOld(#[from] TooOldError),
    /// Replaying the log has given another state hash than this member recorded for the same entry.
    #[error(
        "cannot start: replaying the log up to entry {index} gives a different state than this server had. Nothing \
         has been changed. If you have replaced the `berth` program, start the previous one on this data directory, \
         stop it with SIGTERM so that it writes a snapshot, and then upgrade. Otherwise this host's memory or disk is \
         faulty: run `berth operator remove` on a healthy server, and rejoin with an empty data directory. If this is \
         the only server, you can accept the replayed state by deleting `raft-applied` in its data directory"
    )]
    ReplayDiffers { index: u64 },
    /// raft-rs rejected the recovered state.
    #[error(transparent)]
    Driver(#[from] driver::StartError),
    #[error("cannot get the address of the peer listener")]
    Listener(#[source] std::io::Error),
    #[error("cannot start a thread")]
    Thread(#[source] std::io::Error),
    #[error("cannot use the TLS certificates for peer connections")]
    Tls(#[source] std::io::Error),
}

/// An error that stops a running member.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    /// A log write failed. The member has acknowledged only durable entries.
    #[error("cannot write the Raft log; this server is stopping and can be restarted")]
    Log(#[source] log::Error),
    #[error("cannot read or write a snapshot; this server is stopping")]
    Snapshots(#[source] snapshots::Error),
    #[error(transparent)]
    TooOld(TooOldError),
    /// The log records that this member was removed from the cluster.
    #[error(
        "server {member} was removed from the cluster; to add this host again, empty its data \
         directory and rejoin through `server.peers` or `berth operator join-token server`"
    )]
    Removed { member: MemberId },
    /// A peer reported that this member may no longer use its ID.
    #[error("server {by} rejected this server")]
    Rejected {
        by: MemberId,
        #[source]
        rejection: Rejection,
    },
}

#[cfg(test)]
mod tests;
