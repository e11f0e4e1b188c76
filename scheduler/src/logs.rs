//! Stores task output, state events and audit events outside the Raft log (`docs/adr/0034`).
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
mod writer;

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
use writer::Writer;

/// The directory of the packs, in the data directory.
pub const DIR: &str = "task-logs";

#[derive(Debug, Clone)]
pub struct Config {
    pub limits: Limits,
    /// How much each tenant may add in a second. The rest waits on its nodes.
    pub rate: Weight,
    /// Where `berth-search` is or will be. Without it, searches read the chunks.
    pub search_program: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Config {
        Config { limits: Limits::default(), rate: 16 << 20, search_program: None }
    }
}

/// A store whose tasks do not run yet. Other members may already copy from it.
#[derive(Debug)]
pub(crate) struct Opened {
    config: Config,
    store: Store,
    catalog: watch::Sender<Catalog>,
    pub(crate) offer: SegmentSource,
}

/// What handlers use of the running store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TaskLogs {
    pub(crate) offer: SegmentSource,
    pub(crate) intake: Arc<Intake>,
    pub(crate) searcher: Arc<Searcher>,
    /// The bytes that another server has and this one lacks.
    uncopied: Gauge,
    failing: Gauge,
}

impl TaskLogs {
    /// Why this server may lack lines that nodes or other servers have.
    pub(crate) fn why_behind(&self) -> Option<&'static str> {
        let failing = (self.failing.get() > 0).then_some("cannot store logs just now");
        failing.or((self.uncopied.get() > 0).then_some("still copies logs from the others"))
    }
}

impl Opened {
    pub(crate) fn new(data_dir: &Path, config: Config, random: u128) -> Opened {
        let dir = data_dir.join(DIR);
        let store = Store::open(&dir, config.limits).unwrap_or_else(|error| {
            tracing::error!(dir = %dir.display(), %error, "the logs of tasks cannot be opened; mend that, and restart the server");
            Store::empty(&dir, config.limits)
        });
        let (catalog, latest) = watch::channel(store.catalog().clone());
        Opened { config, store, catalog, offer: SegmentSource::new(latest, random) }
    }

    pub(crate) fn start(
        self,
        log: &Log,
        vault: Option<Arc<Vault>>,
        registry: &Registry,
        tasks: &Tasks,
    ) -> TaskLogs {
        let Opened { config, store, catalog, offer } = self;
        let metrics = registry.component("logs");
        let uncopied = metrics
            .gauge("uncopied_bytes", "Compressed logs that this server has yet to copy from another one");
        let (writer, handle) = Writer::new(store, catalog, log.clone(), &metrics);
        let failing = writer.failing.clone();
        let searcher = Arc::new(Searcher::new(config.search_program, offer.clone(), &metrics));
        tasks.spawn("logs.writer", OnFailure::Log, writer.run(tasks.token()));
        let copies = replication::run(log.clone(), offer.clone(), handle.clone(), uncopied.clone());
        tasks.spawn_until_stop("logs.copies", OnFailure::Log, copies);
        let history = history::run(log.clone(), offer.clone(), handle.clone(), vault.clone());
        tasks.spawn_until_stop("logs.history", OnFailure::Log, history);
        tasks.spawn_until_stop("logs.index", OnFailure::Log, Arc::clone(&searcher).run());
        TaskLogs {
            offer,
            uncopied,
            failing,
            intake: Arc::new(Intake::new(handle, vault, config.rate, &metrics)),
            searcher,
        }
    }
}
