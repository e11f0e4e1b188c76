//! Runs searches one at a time, and supervises the indexing process (`docs/design/observability.md#search`).
//!
//! Task logs are stored in files called *segments*. An optional child process, `berth-search`, indexes them.
//! A search asks that process first and then scans whatever the index does not cover, so searches also work
//! without it, only more slowly.
//!
//! When a tenant is erased, its words must also be *purged* from the index files. The server requests that by
//! creating a file, which the indexer deletes when it is done. If the indexer is absent or hangs, the server
//! deletes the whole index instead.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;
use std::{fs, io};

use berth_daemon::metrics::{Component, Gauge};
use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::Weight;
use berth_logstore::index::{IndexRequest, Process, purge_request_path};
use berth_logstore::results::SearchResults;
use berth_logstore::search;
use berth_types::id::TenantHandle;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::segments::SegmentSource;

/// Minimum size of the log store for indexing. Smaller stores can be scanned quickly and need no index.
const INDEXED_MIN: Weight = 1 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const PURGE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// An indexer that takes longer to purge is presumed to hang.
const PURGE_TIMEOUT: Duration = Duration::from_secs(600);
/// A search that has not started within this time is rejected, which bounds the queue.
const WAIT_MAX: Duration = Duration::from_millis(1_500);

#[derive(Debug)]
pub(crate) struct Searcher {
    binary: Option<PathBuf>,
    segments: SegmentSource,
    /// The indexing process, if it is running. The lock is held for the duration of a search, so that
    /// searches use at most one core.
    index: Arc<Mutex<Option<Process>>>,
    /// A lock per top-level tenant (`None` for cluster-wide callers), acquired before `index`. Each tenant
    /// thus has at most one search queued for `index`, and tenants take turns.
    tenant_locks: std::sync::Mutex<BTreeMap<Option<TenantHandle>, Weak<Mutex<()>>>>,
    unindexed: Gauge,
}

impl Searcher {
    pub(super) fn new(binary: Option<PathBuf>, segments: SegmentSource, metrics: &Component) -> Searcher {
        let unindexed = metrics.gauge("unindexed_bytes", "Compressed log bytes that are not indexed yet");
        Searcher { binary, segments, index: Arc::default(), tenant_locks: Default::default(), unindexed }
    }

    pub(crate) fn has_binary(&self) -> bool {
        // If that is unknown, running the binary reports why.
        self.binary.as_ref().is_some_and(|binary| berth_durable::is_file(binary).unwrap_or(true))
    }

    /// Runs a search and calls `render` with the hits on the same thread. Returns `None` if it timed out in
    /// the queue.
    pub(crate) async fn find<T: Send + 'static>(
        &self,
        tenant: Option<TenantHandle>,
        request: IndexRequest,
        render: impl FnOnce(&Catalog, &IndexRequest, &SearchResults) -> T + Send + 'static,
    ) -> Option<T> {
        let locks = async {
            let tenant_lock = self.tenant_lock(tenant).lock_owned().await;
            let index = Arc::clone(&self.index).lock_owned().await;
            (tenant_lock, index)
        };
        let (tenant_lock, mut index) = tokio::time::timeout(WAIT_MAX, locks).await.ok()?;

        let segments = self.segments.clone();
        let search = move || {
            let _tenant_guard = tenant_lock;
            let response = call_index(&mut index, |process| process.query_index(&request))
                .unwrap_or_else(|| request.empty_response());
            let catalog = segments.catalog();
            render(&catalog, &request, &search::complete(&catalog, &request, response))
        };
        spawn_blocking(search).await.ok()
    }

    /// Removes the words of all deleted segments from the files of the index.
    pub(super) async fn purge(&self) -> io::Result<()> {
        if let Ok(result) = tokio::time::timeout(PURGE_TIMEOUT, self.request_purge()).await {
            return result;
        }

        tracing::warn!(
            "berth-search has not purged its index in time; searches are slow until it is rebuilt"
        );
        let mut index = Arc::clone(&self.index).lock_owned().await;
        let segments = self.segments.clone();
        let delete = move || {
            drop(index.take());
            delete_index(segments.catalog().dir())
        };
        spawn_blocking(delete).await?
    }

    async fn request_purge(&self) -> io::Result<()> {
        let request = purge_request_path(self.segments.catalog().dir());

        // A purge that was requested before a restart may have begun too early to cover the latest deletions.
        wait_until_deleted(&request).await?;

        match tokio::fs::write(&request, "").await {
            Ok(()) => wait_until_deleted(&request).await,
            // There is no index.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Starts the indexing process when it is needed, and restarts it if it exits.
    pub(super) async fn run(self: Arc<Searcher>) {
        loop {
            let searcher = Arc::clone(&self);
            // This fails only during shutdown.
            let _ = spawn_blocking(move || searcher.supervise()).await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn supervise(&self) {
        let mut index = self.index.blocking_lock();
        let catalog = self.segments.catalog();

        // Once an index exists, keep the indexing process running so that it removes deleted segments from
        // the index.
        let index_dir = catalog.dir().join(berth_logstore::index::DIR);
        let is_needed =
            catalog.weight() >= INDEXED_MIN || matches!(berth_durable::exists(&index_dir), Ok(true));
        if let Some(binary) = &self.binary
            && index.is_none()
            && is_needed
            && self.has_binary()
        {
            match Process::start(binary, catalog.dir()) {
                Ok(process) => *index = Some(process),
                Err(error) => {
                    tracing::warn!(program = %binary.display(), %error, "cannot start berth-search")
                }
            }
        }

        let covered = call_index(&mut index, Process::covered).unwrap_or_default();
        let unindexed = catalog.segments().map(|segment| {
            let indexed = covered.get(&segment.name.id).copied().unwrap_or(0);
            segment.last.end.saturating_sub(indexed)
        });
        self.unindexed.set(unindexed.map(i64::from).sum());

        // Without a working indexer, the only way to purge the index is to delete it.
        if index.is_none()
            && matches!(berth_durable::exists(purge_request_path(catalog.dir())), Ok(true))
            && let Err(error) = delete_index(catalog.dir())
        {
            tracing::warn!(dir = %index_dir.display(), %error, "cannot delete the search index");
        }
    }

    fn tenant_lock(&self, tenant: Option<TenantHandle>) -> Arc<Mutex<()>> {
        let mut tenant_locks = self.tenant_locks.lock().unwrap_or_else(PoisonError::into_inner);
        tenant_locks.retain(|_, tenant_lock| tenant_lock.strong_count() > 0);
        let tenant_lock = tenant_locks.get(&tenant).and_then(Weak::upgrade).unwrap_or_default();
        tenant_locks.insert(tenant, Arc::downgrade(&tenant_lock));
        tenant_lock
    }
}

async fn wait_until_deleted(path: &Path) -> io::Result<()> {
    while tokio::fs::try_exists(path).await? {
        tokio::time::sleep(PURGE_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Deletes the index. The purge request goes last, because its absence signals success.
fn delete_index(segments_dir: &Path) -> io::Result<()> {
    let dir = segments_dir.join(berth_logstore::index::DIR);
    let request = purge_request_path(segments_dir);
    for entry in fs::read_dir(&dir)? {
        let path = entry?.path();
        if path != request {
            fs::remove_file(path)?;
        }
    }

    fs::File::open(&dir)?.sync_all()?;
    fs::remove_dir_all(dir)
}

/// Calls the indexing process, and terminates it if it does not respond.
fn call_index<T>(
    index: &mut Option<Process>,
    call: impl FnOnce(&mut Process) -> io::Result<Option<T>>,
) -> Option<T> {
    let response = call(index.as_mut()?);
    if let Err(error) = &response {
        tracing::warn!(%error, "berth-search is not responding; searches are slow until it restarts");
        *index = None;
    }
    response.ok()?
}
