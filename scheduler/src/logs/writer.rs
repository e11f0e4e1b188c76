//! The actor that owns the log store. Chunks that are queued for the same retention group share one fsync.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use berth_daemon::metrics::{Component, Gauge};
use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::{Chunk, Piece};
use berth_logstore::disk::Disk;
use berth_logstore::pack::{PackName, Shelf};
use berth_logstore::store::Store;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::raft_log::Log;

/// The most writes that wait. When the queue is full, senders wait.
const QUEUE: usize = 64;
const TRIM_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum Write {
    Add(Shelf, Vec<Chunk>),
    Extend { name: PackName, from: u32, sealed: Vec<Vec<u8>> },
}

/// Hears that a write is on the disk and in the catalog. It is dropped if the write failed.
type Done = oneshot::Sender<()>;

#[derive(Debug, Clone)]
pub(super) struct WriterHandle(mpsc::Sender<(Write, Done)>);

pub(super) struct Writer {
    store: Store,
    queue: mpsc::Receiver<(Write, Done)>,
    catalog: watch::Sender<Catalog>,
    log: Log,
    weight: Gauge,
    pub(super) failing: Gauge,
}

impl WriterHandle {
    /// Returns false if the pieces were not stored.
    pub(super) async fn add(&self, shelf: Shelf, pieces: Vec<Piece>) -> bool {
        pieces.is_empty() || self.write(Write::Add(shelf, Chunk::gather(pieces))).await
    }

    /// See [`Store::extend`]. Returns false if it has failed.
    pub(super) async fn extend(&self, name: PackName, from: u32, sealed: Vec<Vec<u8>>) -> bool {
        self.write(Write::Extend { name, from, sealed }).await
    }

    async fn write(&self, write: Write) -> bool {
        let (done, written) = oneshot::channel();
        self.0.send((write, done)).await.is_ok() && written.await.is_ok()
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
        let weight = metrics.gauge("stored_bytes", "What the log store holds, as its limits count it");
        let failing = metrics.gauge("failing", "1 if the log store has not taken its last write");
        (Writer { store, queue, catalog, log, weight, failing }, WriterHandle(handle))
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut trims = tokio::time::interval(TRIM_EVERY);
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                _ = trims.tick() => {}
                1.. = self.queue.recv_many(&mut batch, QUEUE) => {}
            }
            let work = move || {
                if batch.is_empty() {
                    self.trim()
                } else {
                    self.write(batch)
                }
                self
            };
            let Ok(writer) = tokio::task::spawn_blocking(work).await else { return };
            self = writer;
        }
    }

    fn trim(&mut self) {
        // A wall clock that jumps ahead must not delete everything.
        let reading = self.log.time();
        let now = if reading.doubt.is_some() { self.log.latest().state.time() } else { reading.time };
        self.store.trim(now.0, Disk::of(self.store.catalog().dir()));
        self.catalog.send_replace(self.store.catalog().clone());
        self.weight.set(i64::try_from(self.store.catalog().weight()).unwrap_or(i64::MAX));
    }

    fn write(&mut self, batch: Vec<(Write, Done)>) {
        if Disk::of(self.store.catalog().dir()).is_full() {
            return self.answer(Err(io::Error::other("the disk is almost full")), []);
        }
        let mut shelves: BTreeMap<Shelf, (Vec<Chunk>, Vec<Done>)> = BTreeMap::new();
        for (write, done) in batch {
            match write {
                Write::Add(shelf, chunks) => {
                    let (all, waiting) = shelves.entry(shelf).or_default();
                    all.extend(chunks);
                    waiting.push(done);
                }
                Write::Extend { name, from, sealed } => {
                    let result = self.store.extend(name, from, sealed);
                    self.answer(result, [done]);
                }
            }
        }
        for (shelf, (chunks, waiting)) in shelves {
            let result = self.store.add(&shelf, chunks, self.log.time().time.0);
            self.answer(result, waiting);
        }
    }

    fn answer(&self, result: io::Result<()>, waiting: impl IntoIterator<Item = Done>) {
        let was_failing = self.failing.set(result.is_err().into()) > 0;
        match result {
            Ok(()) => {
                self.catalog.send_replace(self.store.catalog().clone());
                for done in waiting {
                    // An error means that nobody waits any more.
                    let _ = done.send(());
                }
            }
            Err(_) if was_failing => {}
            Err(error) => tracing::warn!(%error, "this server stores no logs of tasks for now"),
        }
    }
}
