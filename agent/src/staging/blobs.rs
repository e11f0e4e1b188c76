//! The client of the servers' blob store. It follows the agent from session to session, so transfers survive a
//! leader change.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::agent::attempt_blobs_client::AttemptBlobsClient;
use berth_proto::agent::{AttemptBlobsRequest, ReadUploadRequest, WriteAttemptBlobsRequest};
use berth_proto::convert::{blob as convert, status};
use berth_proto::v1::{BlobPart, ErrorCode};
use berth_types::blob::{BLOB_BYTES_MAX, Blob, BlobRange, Digest, batches};
use berth_types::id::AttemptHandle;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};

use crate::servers::ServerChannel;

pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest expected rate at which a server searches blobs for secrets.
const SEARCH_BYTES_PER_SECOND: u64 = 256 << 10;
/// How long a request is retried. Long enough to outlast a leader change.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The number of times that a blob is written before giving up. A second time is needed if a server fails meanwhile.
const ROUNDS_MAX: usize = 3;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// Retrying will not help.
    #[error("{0}")]
    Refused(String),
    #[error("cannot reach the servers: {0}")]
    Unreachable(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The content of a blob to store.
#[derive(Debug)]
pub(super) enum Content {
    File(File),
    Bytes(Vec<u8>),
}

#[derive(Debug, Clone)]
pub(super) struct BlobClient {
    sessions: watch::Receiver<Option<ServerChannel>>,
}

impl BlobClient {
    pub(super) fn new(sessions: watch::Receiver<Option<ServerChannel>>) -> BlobClient {
        BlobClient { sessions }
    }

    /// Returns the channel of the latest session.
    pub(super) fn channel(&self) -> Option<ServerChannel> {
        self.sessions.borrow().clone()
    }

    /// Stores blobs on a majority of the servers, for as long as the attempt's run is retained. Returns them in order.
    pub(super) async fn put(
        &self,
        attempt: AttemptHandle,
        contents: Vec<Content>,
    ) -> Result<Vec<Blob>, Error> {
        let hash = move || {
            let blobs: Vec<Blob> = contents.iter().map(Content::hash).collect::<io::Result<_>>()?;
            let contents: BTreeMap<_, _> = blobs.iter().map(|blob| blob.digest).zip(contents).collect();
            io::Result::Ok((blobs, Arc::new(contents)))
        };
        let (blobs, contents) = spawn_blocking(hash).await.map_err(io::Error::other)??;

        // The replies to both `reserve` and `commit` list the blobs that the servers still lack.
        let all = AttemptBlobsRequest { attempt: attempt.0, blobs: convert::to_proto(&blobs) };
        let mut missing = self
            .call(&all, RESPONSE_TIMEOUT, |channel, all| async move {
                AttemptBlobsClient::new(channel).reserve(all).await
            })
            .await?;

        for _ in 0..ROUNDS_MAX {
            let wanted = convert::from_proto(&missing.blobs).map_err(io::Error::other)?;
            self.write(attempt, &contents, &wanted).await?;

            missing = self
                .call(&all, commit_timeout(&blobs), |channel, all| async move {
                    AttemptBlobsClient::new(channel).commit(all).await
                })
                .await?;
            if missing.blobs.is_empty() {
                return Ok(blobs);
            }
        }

        Err(Error::Unreachable("too few of them stayed up".to_owned()))
    }

    /// Sends the contents of the `wanted` blobs to the servers, one batch at a time.
    async fn write(
        &self,
        attempt: AttemptHandle,
        contents: &Arc<BTreeMap<Digest, Content>>,
        wanted: &[Blob],
    ) -> Result<(), Error> {
        for ranges in batches(wanted) {
            let contents = Arc::clone(contents);
            let read = move || read_parts(&contents, &ranges);
            let parts = spawn_blocking(read).await.map_err(io::Error::other)??;

            let write = WriteAttemptBlobsRequest { attempt: attempt.0, parts };
            self.call(&write, RESPONSE_TIMEOUT, |channel, write| async move {
                AttemptBlobsClient::new(channel).write(write).await
            })
            .await?;
        }
        Ok(())
    }

    /// Reads one batch of ranges of the attempt's upload. The caller checks the digests, and sets `verify` to have the
    /// servers replace a corrupt copy.
    pub(super) async fn read_upload(
        &self,
        attempt: AttemptHandle,
        ranges: &[BlobRange],
        verify: bool,
    ) -> Result<Vec<Bytes>, Error> {
        let read = ReadUploadRequest { attempt: attempt.0, ranges: convert::ranges_to_proto(ranges), verify };
        let reply = self
            .call(&read, RESPONSE_TIMEOUT, |channel, read| async move {
                AttemptBlobsClient::new(channel).read_upload(read).await
            })
            .await?;
        Ok(reply.data)
    }

    /// Sends an idempotent request, with retries.
    pub(super) async fn call<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        request: &Q,
        within: Duration,
        send: impl Fn(ServerChannel, Q) -> F,
    ) -> Result<R, Error> {
        let mut sessions = self.sessions.clone();
        let deadline = Instant::now() + RETRY_PERIOD;

        loop {
            let channel = sessions.borrow_and_update().clone();
            let cause = match channel {
                None => "the agent has no session".to_owned(),
                Some(channel) => tokio::select! {
                    result = timeout(within, send(channel, request.clone())) => {
                        match result {
                            Ok(Ok(reply)) => return Ok(reply.into_inner()),
                            Ok(Err(status)) if is_final(&status) => {
                                return Err(Error::Refused(status.message().to_owned()));
                            }
                            Ok(Err(status)) => status.message().to_owned(),
                            Err(_) => "the request timed out".to_owned(),
                        }
                    }
                    Ok(()) = sessions.changed() => "the session was replaced".to_owned(),
                },
            };

            if Instant::now() >= deadline {
                return Err(Error::Unreachable(cause));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Allows for the search for secrets, which a retry would start from the beginning.
fn commit_timeout(blobs: &[Blob]) -> Duration {
    let bytes: u64 = blobs.iter().map(|blob| blob.size).sum();
    RESPONSE_TIMEOUT + Duration::from_secs(bytes / SEARCH_BYTES_PER_SECOND)
}

/// Returns true if the servers reject the request itself. An attempt that they do not know is retried, because a
/// restored cluster may still adopt it, and otherwise has it stopped. A full disk is retried until space is freed.
fn is_final(status: &Status) -> bool {
    status::from_status(status).is_some_and(|detail| {
        matches!(detail.error(), ErrorCode::Invalid | ErrorCode::Full | ErrorCode::UnknownBlob)
    })
}

impl Content {
    fn hash(&self) -> io::Result<Blob> {
        match self {
            Content::Bytes(bytes) => Ok(Blob::of(bytes)),
            Content::File(file) => {
                let mut file = file;
                file.rewind()?;
                // A sparse file can have any size. The servers reject one that exceeds the limit.
                Blob::of_reader(file.take(BLOB_BYTES_MAX + 1))
            }
        }
    }
}

fn read_parts(contents: &BTreeMap<Digest, Content>, ranges: &[BlobRange]) -> io::Result<Vec<BlobPart>> {
    let unknown = || io::Error::other("the server asked for data that was not offered");
    let read = |range: &BlobRange| {
        let mut data = vec![0; range.length as usize];
        match contents.get(&range.digest).ok_or_else(unknown)? {
            Content::Bytes(bytes) => data.copy_from_slice(range.slice(bytes).ok_or_else(unknown)?),
            Content::File(file) => file.read_exact_at(&mut data, range.offset)?,
        }
        Ok(convert::part_to_proto(*range, data))
    };

    ranges.iter().map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_retried_but_full_quota_is_not() {
        let refusal = |code| status::to_status(&status::detail(code, String::new()));
        assert!(!is_final(&refusal(ErrorCode::DiskFull)));
        assert!(is_final(&refusal(ErrorCode::Full)));
    }
}
