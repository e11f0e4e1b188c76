//! Stores task output, state events and audit events outside the Raft log (`docs/design/observability.md#task-logs`).
//!
//! ```text
//!   log batches from nodes ──> intake ─────┐
//!   events ──> history ────────────────────┼──> writer ──> segments ──> searcher, readers, other servers
//!   other servers ──> replication ─────────┘
//! ```
//! [`hub`] reads output that is still on the nodes. Nothing here blocks the Raft log, and no failure here stops the server.

mod history;
pub mod hub;
mod intake;
mod replication;
mod searcher;
pub mod segments;
pub(crate) mod tenant;
mod writer;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_daemon::metrics::{Gauge, Registry};
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::Weight;
use berth_logstore::limits::Limits;
use berth_logstore::store::Store;
use tokio::sync::watch;

use crate::auth::vault::Vault;
use crate::raft_log::Log;
use intake::Intake;
use searcher::Searcher;
use segments::SegmentSource;
use writer::{Writer, WriterHandle};

/// The subdirectory of the data directory that holds the log segments.
pub const DIR: &str = "task-logs";

#[derive(Debug, Clone)]
pub struct Config {
    pub limits: Limits,
    /// The amount of log data that each top-level tenant may ingest per second. Excess output stays on the nodes until
    /// it can be ingested.
    pub rate: Weight,
    /// Path of the `berth-search` binary, which need not exist yet. Without it, searches scan the chunks.
    pub search_binary: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Config {
        Config { limits: Limits::default(), rate: 16 << 20, search_binary: None }
    }
}

/// An opened store whose background tasks have not started. Other members can already replicate from it.
#[derive(Debug)]
pub(crate) struct OpenedLogStore {
    config: Config,
    store: Store,
    catalog: watch::Sender<Catalog>,
    pub(crate) segment_source: SegmentSource,
}

/// A handle to the running log store, for request handlers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TaskLogs {
    pub(crate) segment_source: SegmentSource,
    pub(crate) intake: Arc<Intake>,
    pub(crate) searcher: Arc<Searcher>,
    writer: WriterHandle,
    /// Number of log bytes on another server that have not been replicated to this one yet.
    unreplicated: Gauge,
    failing: Gauge,
}

impl TaskLogs {
    /// Deletes the lines of all deleted tenants from this server's segments and index.
    pub(crate) async fn erase(&self) -> io::Result<()> {
        self.writer.erase().await?;
        self.searcher.purge().await
    }

    /// Returns the reason why this server may be missing lines, if any.
    pub(crate) fn lag_reason(&self) -> Option<&'static str> {
        if self.failing.get() > 0 {
            return Some("currently cannot store logs");
        }
        if self.unreplicated.get() > 0 {
            return Some("is still replicating logs from the other servers");
        }
        None
    }
}

impl OpenedLogStore {
    pub(crate) fn new(data_dir: &Path, config: Config, random: u128) -> OpenedLogStore {
        let dir = data_dir.join(DIR);
        let store = Store::open(&dir, config.limits).unwrap_or_else(|error| {
            tracing::error!(dir = %dir.display(), %error, "cannot open the task log store; fix the error and restart the server");
            Store::empty(&dir, config.limits)
        });

        let (catalog, latest) = watch::channel(store.catalog().clone());
        OpenedLogStore { config, store, catalog, segment_source: SegmentSource::new(latest, random) }
    }

    pub(crate) fn start(
        self,
        log: &Log,
        vault: Option<Arc<Vault>>,
        registry: &Registry,
        tasks: &Tasks,
    ) -> TaskLogs {
        let OpenedLogStore { config, store, catalog, segment_source } = self;
        let metrics = registry.component("logs");
        let unreplicated = metrics.gauge(
            "unreplicated_bytes",
            "Compressed log bytes that this server has yet to replicate from another server",
        );

        let (writer, handle) = Writer::new(store, catalog, log.clone(), &metrics);
        let failing = writer.failing.clone();
        let searcher = Arc::new(Searcher::new(config.search_binary, segment_source.clone(), &metrics));

        tasks.spawn("logs.writer", OnFailure::Log, writer.run(tasks.token()));
        let replicate =
            replication::run(log.clone(), segment_source.clone(), handle.clone(), unreplicated.clone());
        tasks.spawn_until_stop("logs.replication", OnFailure::Log, replicate);
        let history = history::run(log.clone(), segment_source.clone(), handle.clone(), vault.clone());
        tasks.spawn_until_stop("logs.history", OnFailure::Log, history);
        tasks.spawn_until_stop("logs.index", OnFailure::Log, Arc::clone(&searcher).run());

        TaskLogs {
            segment_source,
            unreplicated,
            failing,
            intake: Arc::new(Intake::new(handle.clone(), vault, config.rate, &metrics)),
            searcher,
            writer: handle,
        }
    }
}
