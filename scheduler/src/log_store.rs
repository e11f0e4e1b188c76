//! Keeps what tasks wrote, what happened and who did what, beside the replicated log (`docs/adr/0034`).
//!
//! ```text
//!   shipments of nodes ──> intake ──┐
//!   events and deeds ──> history ───┼──> writer ──> packs ──> searcher, readers, other servers
//!   other servers ──> copies ───────┘
//! ```
//! Nothing here holds up the replicated log, and no failure here stops the server.

mod writer;
mod copies;
mod history;
mod intake;
mod searcher;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_daemon::metrics::Registry;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_logs::catalog::Catalog;
use berth_logs::chunk::Weight;
use berth_logs::limits::Limits;
use berth_logs::store::Store;
use tokio::sync::watch;

use crate::disk;
use crate::log::Log;
use crate::pack_offer::PackOffer;
use crate::vault::Vault;
use intake::Intake;
use searcher::Searcher;
use writer::Writer;

/// The directory of the packs, in the data directory.
pub const DIR: &str = "task-logs";
/// Logs never count for more than this part of their disk, whatever the limits say.
const DISK_PART: u64 = 4;

#[derive(Debug, Clone)]
pub struct Config {
    pub limits: Limits,
    /// How much each tenant may add in a second. The rest waits on its nodes.
    pub pace: Weight,
    /// Where `berth-search` is or will be. Without it, searches read the chunks.
    pub search_program: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Config {
        Config { limits: Limits::default(), pace: 16 << 20, search_program: None }
    }
}

/// A store whose tasks do not run yet. Other members may already copy from it.
#[derive(Debug)]
pub(crate) struct Opened {
    config: Config,
    store: Store,
    catalog: watch::Sender<Catalog>,
    pub(crate) offer: PackOffer,
}

/// What handlers use of the running store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LogStore {
    pub(crate) offer: PackOffer,
    pub(crate) intake: Arc<Intake>,
    pub(crate) searcher: Arc<Searcher>,
}

impl Opened {
    pub(crate) fn new(data_dir: &Path, mut config: Config, random: u128) -> io::Result<Opened> {
        let dir = data_dir.join(DIR);
        // An operator may have mounted another disk there.
        let (_, disk_bytes) = disk::measure(&dir).or_else(|_| disk::measure(data_dir))?;
        config.limits.total = config.limits.total.min(disk_bytes / DISK_PART);
        let store = Store::open(&dir, config.limits)?;
        let (catalog, latest) = watch::channel(store.catalog().clone());
        Ok(Opened { config, store, catalog, offer: PackOffer::new(latest, random) })
    }

    pub(crate) fn start(
        self,
        log: &Log,
        vault: Option<Arc<Vault>>,
        registry: &Registry,
        tasks: &Tasks,
    ) -> LogStore {
        let (Opened { config, store, catalog, offer }, metrics) = (self, registry.component("logs"));
        let (writer, handle) = Writer::new(store, catalog, log.clone(), &metrics);
        let searcher = Arc::new(Searcher::new(config.search_program, offer.clone(), &metrics));
        tasks.spawn("logs.writer", OnFailure::Log, writer.run(tasks.token()));
        until_stop(tasks, "logs.copies", copies::run(log.clone(), offer.clone(), handle.clone()));
        until_stop(
            tasks,
            "logs.history",
            history::run(log.clone(), offer.clone(), handle.clone(), vault.clone()),
        );
        until_stop(tasks, "logs.index", Arc::clone(&searcher).run());
        LogStore { offer, intake: Arc::new(Intake::new(handle, vault, config.pace, &metrics)), searcher }
    }
}

fn until_stop(tasks: &Tasks, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let stop = tasks.token();
    tasks.spawn(name, OnFailure::Log, async move {
        stop.run_until_cancelled(work).await;
    });
}
