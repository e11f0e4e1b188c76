//! A member in production: the driver on its own thread, and threads for disk, state and snapshots.
//!
//! ```text
//!   node thread    inputs (bounded) -> Driver -> outputs; ticks by time-out; never blocks on another thread
//!   writer thread  WriteBatch, all that wait together -> one durable transaction -> messages, Persisted
//!   apply thread   committed entries -> StateMachine -> Observer, watch of the applied entry -> Applied
//!   peers thread   the connections to other members, on a runtime of their own
//!   builder        a view -> SnapshotStore; lives as long as one snapshot takes
//! ```
//!
//! A disk error ends the member. A panic on any of its threads ends the process, because a half-dead member
//! is worse than none.

mod apply;
mod budget;
mod handle;
mod inbox;
mod log_file;
pub mod offline;
mod threads;
mod event_loop;
mod writer;

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use berth_tls::Peering;
use redb::DatabaseError;
use redb::backends::FileBackend;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::Settings;
use crate::driver::{self, Driver, ProposalBatcher};
use crate::machine::{Observer, StateMachine, TooOld};
use crate::membership::MemberId;
use crate::metrics::Metrics;
use crate::storage::recovery::{self, Birth};
use crate::storage::{log, snapshots};
use crate::transport::{self, Admission, ForwardHandler, Refusal, Tasks, Transport};

pub use budget::Class;
pub use handle::NodeHandle;

/// The most inputs that wait for the node thread. Above this, raft messages are dropped and requests are
/// refused as busy. Other limits bound the bytes: [`budget::Budget`] those of proposals, [`inbox`] those of
/// raft messages.
const INBOX_MAX: usize = 16_384;
/// A file in the directory. It exists once the directory belongs to a member.
pub const FOUNDED: &str = "raft-founded";
const LOG: &str = "raft-log.redb";
const SNAPSHOTS: &str = "raft-snapshots.redb";
/// Capacity of the apply thread's queue. The driver hands out at most four pieces of work at a time.
const APPLY_QUEUE: usize = 64;

/// The configuration of a member.
#[derive(Debug, Clone)]
pub struct Config {
    /// Holds `raft-log.redb` and `raft-snapshots.redb`. Created if missing.
    pub directory: PathBuf,
    /// How a new directory becomes a member's directory.
    pub birth: Birth,
    /// The address of this member for peers, as `host:port`.
    pub address: String,
    /// Members that are known before the log names them. A joining member needs them.
    pub peers: Vec<(MemberId, String)>,
    pub settings: Settings,
    /// Determines the election time-outs, and tells this start from others. Drawn from the operating system
    /// at each start.
    pub seed: u64,
    /// Runs [`Deps::forward`].
    pub runtime: tokio::runtime::Handle,
    pub shutdown: CancellationToken,
}

/// The dependencies of a member.
pub struct Deps<M, W> {
    /// The first state of the cluster: the same on all first members.
    pub initial: M,
    pub observer: W,
    /// Accepts connections from peers.
    pub listener: TcpListener,
    /// How this member and its peers know each other.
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

/// A running member. Dropping the value does not end the member; the shutdown token does.
#[derive(Debug)]
pub struct Node {
    threads: Vec<JoinHandle<()>>,
    tasks: Tasks,
    fatal: Arc<OnceLock<Fatal>>,
}

impl Node {
    /// Opens and checks the files, rebuilds the state and joins the consensus. Blocks until this is done.
    pub fn start<M: StateMachine, W: Observer<M>>(
        config: Config,
        deps: Deps<M, W>,
    ) -> Result<(Self, NodeHandle<M::Outcome>), StartError> {
        let Deps { initial, mut observer, listener, peering, forward, metrics } = deps;
        make_directory(&config.directory)?;
        // A log that is empty but was once in use has lost its votes. If only the first start was
        // interrupted, the start begins again.
        let founded = config.directory.join(FOUNDED);
        let birth = if founded.exists() { &Birth::Existing } else { &config.birth };
        let opened = recovery::open(
            file(&config.directory.join(LOG), log_file::LogFile::new)?,
            file(&config.directory.join(SNAPSHOTS), FileBackend::new)?,
            birth,
            initial,
            &config.settings,
            config.seed,
        )?;
        recovery::check(&opened.identity, &config.birth)?;
        mark(&founded)?;
        let identity = opened.identity.clone();
        if !opened.start.unmet.is_empty() {
            tracing::info!(members = ?opened.start.unmet, "this member waits to meet these first members");
        }
        let (log, snapshots) = (Arc::new(opened.log), Arc::new(opened.snapshots));
        observer.on_restored(opened.applier.machine(), opened.applier.applied());
        let driver = Driver::new(opened.start)?;

        let (inbox, inputs) = sync_channel(INBOX_MAX);
        let (write_queue, writes) = sync_channel(config.settings.writes_max * 2 + 16);
        let (apply_queue, work) = sync_channel(APPLY_QUEUE);
        let (status_in, status) = watch::channel(driver.status().clone());
        let (applied_in, applied) = watch::channel(opened.applier.applied());
        let dialer = peering.dialer().map_err(StartError::Keys)?;
        let (peers, tasks, listener) = threads::start_peers(&config, listener)?;
        let budget = budget::Budget::new(&config.settings);
        let inbox = inbox::Inbox::new(inbox, budget, Arc::clone(&metrics));
        let admission =
            Admission::new(identity.clone(), peering.keys.clone(), Arc::clone(&log), status.clone());
        let local = Arc::new(inbox.clone());
        let own = transport::Own { identity: &identity, address: &config.address, start: config.seed };
        let transport = Transport::new(own, admission, local, dialer, tasks.clone());
        transport.set_members(&driver.status().membership, &config.peers);
        transport::serve(&transport, (listener, peering), Arc::clone(&snapshots), forward);

        let fatal = Arc::new(OnceLock::new());
        let end = threads::End { fatal: Arc::clone(&fatal), shutdown: config.shutdown.clone() };
        let hold_snapshots = Arc::new(AtomicBool::new(false));
        let snapshot_wanted = Arc::new(AtomicBool::new(false));
        let event_loop = event_loop::EventLoop {
            driver,
            inputs,
            inbox: inbox.clone(),
            write_queue,
            apply_queue: apply_queue.clone(),
            status: status_in,
            fetcher: transport.fetcher(Arc::clone(&snapshots)),
            transport: transport.clone(),
            member: identity.member,
            known: config.peers.clone(),
            hold_snapshots: Arc::clone(&hold_snapshots),
            snapshot_wanted: Arc::clone(&snapshot_wanted),
            metrics: Arc::clone(&metrics),
            end: end.clone(),
            tick: std::time::Duration::from_millis(config.settings.tick_ms),
            waiting: event_loop::Waiting::default(),
            batcher: ProposalBatcher::new(&config.settings),
        };
        let writer = writer::Writer {
            log,
            writes,
            transport: transport.clone(),
            inbox: inbox.clone(),
            metrics: Arc::clone(&metrics),
            end: end.clone(),
        };
        let apply = apply::Apply {
            applier: opened.applier,
            observer,
            snapshots,
            work,
            queue: apply_queue,
            applied: applied_in,
            inbox: inbox.clone(),
            hold_snapshots,
            snapshot_wanted,
            metrics,
            end,
        };
        let threads = vec![
            threads::start("raft-writer", move || writer.run())?,
            threads::start("raft-apply", move || apply.run())?,
            threads::start("raft-node", move || event_loop.run())?,
            peers,
        ];
        let handle = NodeHandle::new(inbox, status, applied, transport, identity);
        Ok((Self { threads, tasks, fatal }, handle))
    }

    /// Waits until the member has ended. Returns the reason if the member ended by itself. The files are
    /// closed once all handles are gone.
    pub async fn ended(self) -> Result<(), Fatal> {
        let Self { threads, tasks, fatal } = self;
        tasks.shutdown.cancelled().await;
        let joined = tasks.server.spawn_blocking(move || {
            for thread in threads {
                // A panic on the thread has already ended the process.
                let _ = thread.join();
            }
        });
        let _ = joined.await;
        match Arc::try_unwrap(fatal).ok().and_then(OnceLock::into_inner) {
            Some(fatal) => Err(fatal),
            None => Ok(()),
        }
    }
}

fn make_directory(path: &Path) -> Result<(), StartError> {
    std::fs::create_dir_all(path).map_err(|source| StartError::File { path: path.to_owned(), source })
}

fn mark(path: &Path) -> Result<(), StartError> {
    let made = OpenOptions::new().write(true).create(true).truncate(false).open(path);
    let failed = |source| StartError::File { path: path.to_owned(), source };
    made.and_then(|file| file.sync_all()).map_err(failed)
}

fn file<B>(path: &Path, backend: fn(File) -> Result<B, DatabaseError>) -> Result<B, StartError> {
    let failed = |source| StartError::File { path: path.to_owned(), source };
    let file =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).map_err(failed)?;
    backend(file).map_err(|error| failed(std::io::Error::other(error)))
}

/// Why a member did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot open {path}")]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The files do not hold a valid member.
    #[error(transparent)]
    Recovery(#[from] recovery::Error),
    #[error(transparent)]
    TooOld(#[from] TooOld),
    /// Raft refuses the recovered state.
    #[error(transparent)]
    Driver(#[from] driver::StartError),
    #[error("cannot start a thread")]
    Thread(#[source] std::io::Error),
    #[error("the keys for connections to other servers cannot be used")]
    Keys(#[source] std::io::Error),
}

/// Why a running member ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The log could not be written. The member has confirmed only what was durable.
    #[error("the log could not be written; this member stops and may be started again")]
    Log(#[source] log::Error),
    #[error("a snapshot could not be written or read; this member stops")]
    Snapshots(#[source] snapshots::Error),
    #[error(transparent)]
    TooOld(TooOld),
    /// The log says that this member was removed from the cluster.
    #[error(
        "member {member} was removed from the cluster; to bring this machine back empty its data directory, and \
         let it join anew: `berth operator join-token server`"
    )]
    Removed { member: MemberId },
    /// A peer says that this member may no longer act under its id.
    #[error("member {by} refuses this member")]
    Refused {
        by: MemberId,
        #[source]
        refusal: Refusal,
    },
}

#[cfg(test)]
mod tests;
