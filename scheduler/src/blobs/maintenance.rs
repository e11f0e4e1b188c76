//! Garbage collection and repair of blobs (uploaded files and large task outputs).
//!
//! The replicated state has a *record* of each blob, and every server keeps the contents on its disk. Each
//! server runs four loops:
//!
//! - `collect`, on the leader only, proposes the deletion of expired records.
//! - `reconcile` deletes the files that have no record, and fetches missing ones from other servers.
//! - `scrub` hashes all files daily and deletes the corrupt ones, which `reconcile` then fetches again.
//! - `verify_suspects` does the same promptly for the files that readers have queued for verification.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use berth_daemon::metrics::Registry;
use berth_types::blob::{Blob, BlobKey};
use berth_types::command::Command;
use berth_types::id::TenantHandle;
use prometheus_client::metrics::gauge::Gauge;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{BlobStore, Error, by_tenant, combine};
use crate::raft_log::Request;
use crate::raft_log::views::View;

/// The interval at which the state is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between scans of the disk while nothing changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(600);
/// The pause between two verifications of all blobs.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The delay after a failed repair.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A scan or verification is followed by a pause that is this many times as long, which bounds its share of the disk.
const PAUSE_FACTOR: u32 = 20;

#[derive(Debug)]
pub(crate) struct Maintenance {
    store: BlobStore,
    missing: Gauge,
}

impl Maintenance {
    pub(crate) fn new(store: BlobStore, registry: &Registry) -> Maintenance {
        let help = "Blobs that this server has yet to copy from its peers";
        Maintenance { store, missing: registry.component("scheduler").gauge("missing_blobs", help) }
    }

    pub(crate) async fn run(self) {
        tokio::join!(self.collect(), self.reconcile(), self.scrub(), self.verify_suspects());
    }

    /// Deletes corrupt copies, so that they are repaired while the peers still have intact ones.
    async fn scrub(&self) {
        loop {
            sleep(SCRUB_INTERVAL).await;
            let stored: Vec<_> = self.store.log.latest().state.stored_blobs().collect();
            for (tenant, blob) in stored {
                self.verify((tenant, blob.digest)).await;
            }
        }
    }

    async fn verify_suspects(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            for key in self.store.replica.take_suspects() {
                self.verify(key).await;
            }
        }
    }

    async fn verify(&self, key: BlobKey) {
        let started = Instant::now();
        if let Err(error) = self.store.replica.verify(key).await {
            tracing::warn!(digest = %key.1, %error, "cannot verify a blob");
        }
        sleep(started.elapsed() * PAUSE_FACTOR).await;
    }

    /// While this server leads, proposes the deletion of expired records.
    async fn collect(&self) {
        let log = &self.store.log;
        loop {
            sleep(POLL_INTERVAL).await;
            let term = log.node().status().borrow().leader_ready_term;
            let view = log.latest();
            if let Some(term) = term
                && view.state.expired_blob(log.clocks().cluster_time(&view.state)).is_some()
                && let Err(error) = log.propose(term, Request::from_leader(Command::CollectBlobs)).await
            {
                tracing::debug!(%error, "cannot collect blobs");
            }
        }
    }

    /// Deletes unrecorded files and fetches missing ones, whenever the records change or a copy is found corrupt.
    async fn reconcile(&self) {
        let BlobStore { log, replica, .. } = &self.store;

        // After a restart, the state lacks recent records until the log has been replayed, so their files
        // would look like garbage. Wait for a linearizable read, which proves that the state has caught up.
        while log.read(false).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }

        let version = || (log.latest().state.tables().blobs().hash(), replica.corrupt.get());
        let mut has_warned = false;
        loop {
            let scanned = version();
            let started = Instant::now();
            let store = self.store.clone();
            let view = log.latest();
            let position = (view.applied.index, view.state.tables().blobs().hash());
            let Ok(missing) = spawn_blocking(move || scan(&store, &view)).await else { return };
            let pause = started.elapsed() * PAUSE_FACTOR;

            let repaired = match missing {
                Ok(missing) => self.repair(missing).await,
                Err(error) => Err(error.into()),
            };

            // A blob that no server has can never be fetched, so it does not keep this disk from being up to
            // date.
            if matches!(repaired, Ok(()) | Err(Error::Lost(_))) {
                self.store.reconciled.send_replace(Some(position));
            }

            // Warn only about the first of consecutive failures.
            if !has_warned && let Err(error) = &repaired {
                tracing::warn!(%error, "cannot bring this server's blobs up to date; retrying");
            }
            has_warned = repaired.is_err();

            let interval = if repaired.is_err() { RETRY_DELAY } else { SCAN_INTERVAL };
            let due = Instant::now() + interval;
            sleep(pause.clamp(POLL_INTERVAL, SCAN_INTERVAL)).await;
            while version() == scanned && Instant::now() < due {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn repair(&self, missing: BTreeMap<TenantHandle, Vec<Blob>>) -> Result<(), Error> {
        let count: usize = missing.values().map(Vec::len).sum();
        self.missing.set(i64::try_from(count).unwrap_or(i64::MAX));

        let mut result = Ok(());
        for (tenant, blobs) in missing {
            result = combine(result, self.store.fetch(tenant, &blobs).await);
        }

        if result.is_ok() {
            self.missing.set(0);
        }
        result
    }
}

/// Deletes the files that have no record, and returns the committed blobs that have no file.
fn scan(store: &BlobStore, view: &View) -> io::Result<BTreeMap<TenantHandle, Vec<Blob>>> {
    let disk = &store.replica.disk;
    let files = disk.list()?;

    // Delete nothing until a restored cluster is resumed. The operator may still restore a different backup,
    // which may need these files.
    if !view.state.is_frozen() {
        let on_disk = files.complete.union(&files.partial);
        let unrecorded = on_disk.filter(|key| view.state.tables().blobs().get(key).is_none());
        for key in unrecorded {
            // A new upload may have recreated the record since `view`, so check the latest state under the
            // blob's lock. That is enough, because an upload touches the file only after this server has
            // applied its record.
            disk.remove_unless(*key, || store.log.latest().state.tables().blobs().get(key).is_some())?;
        }
    }

    let missing =
        view.state.stored_blobs().filter(|(tenant, blob)| !files.complete.contains(&(*tenant, blob.digest)));
    Ok(by_tenant(missing))
}
