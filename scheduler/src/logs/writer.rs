//! The actor that owns the log store. Chunks that are queued for the same retention group share one fsync.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use berth_daemon::metrics::{Component, Gauge};
use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::{Chunk, Fragment};
use berth_logstore::disk::Disk;
use berth_logstore::segment::{RetentionGroup, SegmentName};
use berth_logstore::store::Store;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::tenant;
use crate::raft_log::Log;

/// Capacity of the write queue. Senders wait when it is full.
const QUEUE: usize = 64;
const TRIM_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum Write {
    Add(RetentionGroup, Vec<Chunk>),
    Extend { name: SegmentName, from: u32, sealed: Vec<Vec<u8>> },
}

impl Write {
    fn group(&self) -> &RetentionGroup {
        match self {
            Write::Add(group, _) => group,
            Write::Extend { name, .. } => &name.group,
        }
    }
}

/// Signals that a write is durable and in the catalog. Dropped if the write fails.
type Done = oneshot::Sender<()>;

#[derive(Debug)]
enum Request {
    Write(Write, Done),
    Erase(oneshot::Sender<io::Result<()>>),
}

#[derive(Debug, Clone)]
pub(super) struct WriterHandle(mpsc::Sender<Request>);

pub(super) struct Writer {
    store: Store,
    queue: mpsc::Receiver<Request>,
    catalog: watch::Sender<Catalog>,
    log: Log,
    weight: Gauge,
    pub(super) failing: Gauge,
}

impl WriterHandle {
    /// Writes log fragments to the store. Returns `false` if they were not stored.
    pub(super) async fn add(&self, retention_group: RetentionGroup, pieces: Vec<Fragment>) -> bool {
        if pieces.is_empty() {
            return true;
        }

        self.write(Write::Add(retention_group, Chunk::batch(pieces))).await
    }

    /// See [`Store::extend`]. Returns `false` on failure.
    pub(super) async fn extend(&self, name: SegmentName, from: u32, sealed: Vec<Vec<u8>>) -> bool {
        self.write(Write::Extend { name, from, sealed }).await
    }

    /// Deletes the segments of all deleted tenants.
    pub(super) async fn erase(&self) -> io::Result<()> {
        let stopped = || io::Error::other("the log store has stopped");
        let (done, erased) = oneshot::channel();
        self.0.send(Request::Erase(done)).await.map_err(|_| stopped())?;
        erased.await.map_err(|_| stopped())?
    }

    async fn write(&self, write: Write) -> bool {
        let (done, written) = oneshot::channel();
        self.0.send(Request::Write(write, done)).await.is_ok() && written.await.is_ok()
    }
}

impl Writer {
    pub(super) fn new(
        store: Store,
        catalog: watch::Sender<Catalog>,
        log: Log,
        metrics: &Component,
    ) -> (Writer, WriterHandle) {
        let (handle, queue) = mpsc::channel(QUEUE);
        let weight =
            metrics.gauge("stored_bytes", "Size of the log store in bytes, as counted toward its limits");
        let failing = metrics.gauge("failing", "1 if the last write to the log store failed, otherwise 0");
        (Writer { store, queue, catalog, log, weight, failing }, WriterHandle(handle))
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut trims = tokio::time::interval(TRIM_INTERVAL);
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                _ = trims.tick() => {}
                1.. = self.queue.recv_many(&mut batch, QUEUE) => {}
            }

            // The store blocks, so the writer moves to another thread and back. An empty batch means a tick.
            let work = move || {
                if batch.is_empty() {
                    self.trim()
                } else {
                    self.serve(batch)
                }
                self
            };
            let Ok(writer) = tokio::task::spawn_blocking(work).await else { return };
            self = writer;
        }
    }

    fn trim(&mut self) {
        let now = self.log.latest().state.retention_time(self.log.time().time);
        self.store.trim(now.0, Disk::of(self.store.catalog().dir()));
        self.catalog.send_replace(self.store.catalog().clone());
        self.weight.set(i64::try_from(self.store.catalog().weight()).unwrap_or(i64::MAX));
    }

    /// Serves a batch of requests. Errors in sending the replies mean that their callers are no longer waiting.
    fn serve(&mut self, batch: Vec<Request>) {
        let view = self.log.latest();
        let is_deleted = |group: &RetentionGroup| tenant::is_deleted(&view.state, group);

        let mut writes = Vec::new();
        for request in batch {
            match request {
                // Late output, events and replicas are acknowledged but discarded, so that they cannot undo an erasure.
                Request::Write(write, done) if is_deleted(write.group()) => {
                    let _ = done.send(());
                }
                Request::Write(write, done) => writes.push((write, done)),
                Request::Erase(done) => {
                    let result = self.store.erase(is_deleted);
                    self.catalog.send_replace(self.store.catalog().clone());
                    let _ = done.send(result);
                }
            }
        }

        self.write(writes);
    }

    fn write(&mut self, batch: Vec<(Write, Done)>) {
        if Disk::of(self.store.catalog().dir()).is_full() {
            return self.complete(Err(io::Error::other("the disk is almost full")), []);
        }

        // Collect the chunks of each group, so that they share one fsync.
        let mut retention_groups: BTreeMap<RetentionGroup, (Vec<Chunk>, Vec<Done>)> = BTreeMap::new();
        for (write, done) in batch {
            match write {
                Write::Add(retention_group, chunks) => {
                    let (all, waiting) = retention_groups.entry(retention_group).or_default();
                    all.extend(chunks);
                    waiting.push(done);
                }
                Write::Extend { name, from, sealed } => {
                    let result = self.store.extend(name, from, sealed);
                    self.complete(result, [done]);
                }
            }
        }

        for (retention_group, (chunks, waiting)) in retention_groups {
            let result = self.store.add(&retention_group, chunks, self.log.time().time.0);
            self.complete(result, waiting);
        }
    }

    /// Publishes and acknowledges a successful write. Of consecutive failures, only the first is logged.
    fn complete(&self, result: io::Result<()>, waiting: impl IntoIterator<Item = Done>) {
        let was_failing = self.failing.set(result.is_err().into()) > 0;
        match result {
            Ok(()) => {
                self.catalog.send_replace(self.store.catalog().clone());
                for done in waiting {
                    // A send error means that the caller is no longer waiting.
                    let _ = done.send(());
                }
            }
            Err(_) if was_failing => {}
            Err(error) => {
                let path = self.store.catalog().dir().display();
                tracing::warn!(%path, %error, "cannot store task logs");
            }
        }
    }
}
