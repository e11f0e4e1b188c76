//! Runs searches one at a time, and supervises the indexing process (`docs/adr/0035`).

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use berth_daemon::metrics::{Component, Gauge};
use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::Weight;
use berth_logstore::index::{Process, Question};
use berth_logstore::search;
use berth_logstore::tally::Tally;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::segments::SegmentSource;

/// A search reads so little in a moment, so a smaller store needs no index.
const INDEXED_MIN: Weight = 1 << 20;
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// A search that has not begun in this time is refused. This bounds the queue.
const WAIT_MAX: Duration = Duration::from_millis(1_500);

#[derive(Debug)]
pub(crate) struct Searcher {
    program: Option<PathBuf>,
    packs: SegmentSource,
    /// Held for a whole search, so that searches take at most one core from the server.
    index: Arc<Mutex<Option<Process>>>,
    /// The searches of one tenant wait for each other first, so that many of them do not keep others out.
    lanes: std::sync::Mutex<BTreeMap<String, Weak<Mutex<()>>>>,
    behind: Gauge,
}

impl Searcher {
    pub(super) fn new(program: Option<PathBuf>, packs: SegmentSource, metrics: &Component) -> Searcher {
        let behind = metrics.gauge("unindexed_bytes", "Compressed logs that the index does not have yet");
        Searcher { program, packs, index: Arc::default(), lanes: Default::default(), behind }
    }

    pub(crate) fn has_program(&self) -> bool {
        self.program.as_ref().is_some_and(|program| program.is_file())
    }

    /// Searches, and lets `show` read the hits on the same thread. `None` if too many searches wait.
    pub(crate) async fn find<T: Send + 'static>(
        &self,
        tenant: &str,
        question: Question,
        show: impl FnOnce(&Catalog, &Question, &Tally) -> T + Send + 'static,
    ) -> Option<T> {
        let turn =
            async { (self.lane(tenant).lock_owned().await, Arc::clone(&self.index).lock_owned().await) };
        let (lane, mut index) = tokio::time::timeout(WAIT_MAX, turn).await.ok()?;
        let packs = self.packs.clone();
        let search = move || {
            let _lane = lane;
            let answer =
                ask(&mut index, |process| process.ask(&question)).unwrap_or_else(|| question.unanswered());
            let catalog = packs.catalog();
            show(&catalog, &question, &search::complete(&catalog, &question, answer))
        };
        spawn_blocking(search).await.ok()
    }

    /// Starts the process when it is needed, and again when it has ended.
    pub(super) async fn run(self: Arc<Searcher>) {
        loop {
            let searcher = Arc::clone(&self);
            // It fails only when the server stops.
            let _ = spawn_blocking(move || searcher.look()).await;
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    fn look(&self) {
        let (mut index, catalog) = (self.index.blocking_lock(), self.packs.catalog());
        // An index that is there must forget the packs that go.
        let is_needed =
            catalog.weight() >= INDEXED_MIN || catalog.dir().join(berth_logstore::index::DIR).exists();
        if let Some(program) =
            self.program.as_ref().filter(|_| index.is_none() && is_needed && self.has_program())
        {
            match Process::start(program, catalog.dir()) {
                Ok(process) => *index = Some(process),
                Err(error) => {
                    tracing::warn!(program = %program.display(), %error, "the index cannot be started")
                }
            }
        }
        let covered = ask(&mut index, Process::covered).unwrap_or_default();
        let behind = catalog
            .packs()
            .map(|pack| pack.last.end.saturating_sub(*covered.get(&pack.name.id).unwrap_or(&0)));
        self.behind.set(behind.map(i64::from).sum());
    }

    fn lane(&self, tenant: &str) -> Arc<Mutex<()>> {
        let mut lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        lanes.retain(|_, lane| lane.strong_count() > 0);
        let lane = lanes.get(tenant).and_then(Weak::upgrade).unwrap_or_default();
        lanes.insert(tenant.to_owned(), Arc::downgrade(&lane));
        lane
    }
}

/// Ends a process that does not answer.
fn ask<T>(
    index: &mut Option<Process>,
    question: impl FnOnce(&mut Process) -> io::Result<Option<T>>,
) -> Option<T> {
    let answer = question(index.as_mut()?);
    if let Err(error) = &answer {
        tracing::warn!(%error, "berth-search does not answer; searches are slow until it has started again");
        *index = None;
    }
    answer.ok()?
}
