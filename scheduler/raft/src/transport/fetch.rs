//! Fetching a snapshot from the leader, chunk by chunk.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::{TIMEOUT_MAX, Transport};
use crate::driver::Fetch;
use crate::peer::SnapshotChunkRequest;
use crate::storage::snapshots::{self, Manifest, SnapshotStore, StoredChunk};

/// The timeout of the first attempt to fetch a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts to fetch each chunk. After that, the fetch fails and the leader offers a
/// snapshot again.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a fetch.
#[derive(Debug)]
pub(crate) enum FetchResult {
    /// The snapshot is complete and durable.
    Complete(Manifest),
    /// The peer no longer has the snapshot, or is not responding.
    Unavailable,
    /// The local disk failed, or this release is too old to read the snapshot.
    Failed(snapshots::Error),
}

/// Fetches one snapshot at a time.
#[derive(Debug)]
pub(crate) struct Fetcher {
    transport: Transport,
    snapshots: Arc<SnapshotStore>,
    current: CancellationToken,
}

impl Fetcher {
    pub(super) fn new(transport: Transport, snapshots: Arc<SnapshotStore>) -> Self {
        Self { transport, snapshots, current: CancellationToken::new() }
    }

    /// Starts a fetch and cancels the previous one. Calls `done` once, unless the fetch is cancelled.
    pub(crate) fn start<D, F>(&mut self, fetch: Fetch, done: D)
    where
        D: FnOnce(FetchResult) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.current.cancel();
        self.current = CancellationToken::new();

        let current = self.current.clone();
        let transport = self.transport.clone();
        let snapshots = Arc::clone(&self.snapshots);
        self.transport.shared.tasks.spawn(async move {
            if let Some(result) = current.run_until_cancelled(run(&transport, &snapshots, &fetch)).await {
                done(classify(result, &fetch)).await;
            }
        });
    }
}

/// Separates the failures that another fetch can overcome from those that it cannot.
fn classify(result: Result<Option<Manifest>, snapshots::Error>, fetch: &Fetch) -> FetchResult {
    match result {
        Ok(Some(manifest)) => FetchResult::Complete(manifest),
        Ok(None) | Err(snapshots::Error::NotFound { .. } | snapshots::Error::BadChunk { .. }) => {
            FetchResult::Unavailable
        }
        // This release is too old to read the state, so fetching another snapshot would not help.
        Err(snapshots::Error::Unreadable { source, .. })
            if matches!(*source, snapshots::Error::TooOld(_)) =>
        {
            FetchResult::Failed(*source)
        }
        Err(error @ snapshots::Error::Unreadable { .. }) => {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                from = fetch.from,
                "discarding a fetched snapshot that failed verification"
            );
            FetchResult::Unavailable
        }
        Err(error) => FetchResult::Failed(error),
    }
}

/// Fetches and stores the missing chunks. Returns `None` if the peer does not supply one, or on shutdown.
async fn run(
    transport: &Transport,
    snapshots: &Arc<SnapshotStore>,
    fetch: &Fetch,
) -> Result<Option<Manifest>, snapshots::Error> {
    let tasks = &transport.shared.tasks;
    let disk = |work: DiskOperation| {
        let snapshots = Arc::clone(snapshots);
        let manifest = fetch.manifest.clone();
        tasks.blocking(move || match work {
            DiskOperation::Begin => snapshots.receive(&manifest),
            DiskOperation::Put(number, chunk) => snapshots.receive_chunk(&manifest, number, &chunk),
        })
    };

    // Each disk operation returns the number of the next chunk to fetch.
    let Some(begun) = disk(DiskOperation::Begin).await else { return Ok(None) };
    let mut next = begun?;
    while let Some(number) = next {
        let Some(chunk) = fetch_chunk(transport, fetch, number).await else { return Ok(None) };
        let Some(put) = disk(DiskOperation::Put(number, chunk)).await else { return Ok(None) };
        next = put?;
    }

    let snapshots = Arc::clone(snapshots);
    let manifest = fetch.manifest.clone();
    tasks.blocking(move || snapshots.finish_receiving(&manifest)).await.transpose()
}

enum DiskOperation {
    Begin,
    Put(u32, StoredChunk),
}

async fn fetch_chunk(transport: &Transport, fetch: &Fetch, number: u32) -> Option<StoredChunk> {
    let entry = fetch.manifest.header.entry;
    let mut timeout = CHUNK_TIMEOUT;

    for _ in 0..ATTEMPTS_MAX {
        let request = SnapshotChunkRequest {
            identity: Some(transport.shared.own.clone()),
            term: entry.term,
            index: entry.index,
            number,
        };
        let mut client = transport.client(fetch.from).ok()?;
        match tokio::time::timeout(timeout, client.snapshot_chunk(request)).await {
            Ok(Ok(reply)) => {
                let reply = reply.into_inner();
                return Some(StoredChunk { bytes: reply.chunk, crc32c: reply.crc32c });
            }
            Ok(Err(status)) if status.code() == tonic::Code::NotFound => return None,
            Ok(Err(status)) => {
                tracing::debug!(peer = fetch.from, number, %status, "cannot fetch a snapshot chunk");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(_) => timeout = (timeout * 2).min(TIMEOUT_MAX),
        }
    }

    None
}
