//! The blob store: replicates the contents of uploads and large outputs outside the Raft log (`docs/design/python.md#blobs`).
//!
//! ```text
//!   reserve (log) ──> write (all voters) ──> confirm (a majority) ──> commit (log)
//! ```
//! The replicated state says which blobs exist, and each member makes its disk match it in the background. Blobs are
//! immutable and verifiable, so any member can coordinate a write and any copy can serve a read.
//!
//! A *blob* is a file named by its SHA-256 digest, and a *member* is a server. Reserving creates the blob's
//! record, without which members would delete its file as garbage. Committing makes it readable, once a
//! majority of the Raft voters has confirmed a durable copy. The API proposes those two commands; this module
//! moves the contents.

mod disk;
mod maintenance;
mod replica;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_daemon::metrics::Registry;
use berth_proto::convert::blob as convert;
use berth_proto::convert::status::{detail, from_invalid, from_status, to_status};
use berth_proto::peer::blob_request::Operation;
use berth_proto::peer::peer_reply::Response;
use berth_proto::peer::peer_request::PeerRequest;
use berth_proto::peer::{self, BlobReply, BlobRequest};
use berth_proto::v1::{BlobPart, ErrorCode, ErrorDetail};
use berth_raft::membership::MemberId;
use berth_raft::transport;
use berth_types::blob::{BLOBS_MAX, Blob, BlobKey, BlobRange, Digest, batches};
use berth_types::encoding::hash::TableHash;
use berth_types::id::TenantHandle;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use prost::Message as _;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::raft_log::Log;
pub(crate) use disk::Disk;
pub(crate) use maintenance::Maintenance;
use replica::Replica;

/// Timeout for another member's response. It is below the client's timeout of five seconds.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a read that first verifies whole blobs.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(20);
/// The size of the largest blob that is verified while a client waits.
const VERIFY_FIRST_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Malformed(#[from] berth_proto::convert::Error),
    #[error(
        "cannot store blob {0}: it is not reserved with this size, or its reservation has expired; start again"
    )]
    NotReserved(Digest),
    #[error("blob {0} not found")]
    NotFound(Digest),
    #[error(
        "cannot read blob {0}: no server has an intact copy; upload it again, or rerun the task that wrote it"
    )]
    Lost(Digest),
    #[error("cannot reach enough servers of the blob store; see `berth operator status`")]
    Unavailable,
    #[error("cannot store blobs: less than 10% of a server's disk is free; free up space on it")]
    DiskFull,
    #[error("cannot store a blob: {0}; check that its file does not change while it is sent")]
    Mismatch(#[source] io::Error),
    #[error("cannot access the blobs on a server's disk: {0}")]
    Io(#[source] io::Error),
    /// Another member returned one of these errors.
    #[error("{}", .0.message)]
    Peer(Box<ErrorDetail>),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        if error.kind() == io::ErrorKind::InvalidData { Error::Mismatch(error) } else { Error::Io(error) }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        let code = match &error {
            Error::Malformed(error) => return to_status(&from_invalid(error)),
            Error::Peer(error) => return to_status(error),
            Error::NotReserved(_) | Error::Mismatch(_) => ErrorCode::Invalid,
            Error::NotFound(_) | Error::Lost(_) => ErrorCode::UnknownBlob,
            // Clients then try another server.
            Error::Unavailable => ErrorCode::NoLeader,
            Error::DiskFull => ErrorCode::DiskFull,
            Error::Io(_) => ErrorCode::Internal,
        };
        to_status(&detail(code, error.to_string()))
    }
}

/// A handle to the blobs of the whole cluster. Cheap to clone. Callers authorize the access.
#[derive(Debug, Clone)]
pub struct BlobStore {
    log: Log,
    replica: Arc<Replica>,
    /// The peer that failed a read most recently. It is asked last.
    failed_peer: Arc<AtomicU64>,
    /// The log index and the hash of the blob table in the last view that this member's disk has matched.
    reconciled: watch::Sender<Option<(u64, TableHash)>>,
}

impl BlobStore {
    pub(crate) fn new(data_dir: &Path, log: Log, registry: &Registry) -> BlobStore {
        let help = "Copies of blobs that this server deleted because they were corrupt";
        let corrupt = registry.component("scheduler").counter("corrupt_blobs", help);
        let replica = Arc::new(Replica::new(Disk::new(data_dir), log.clone(), corrupt));
        BlobStore { log, replica, failed_peer: Arc::default(), reconciled: watch::Sender::new(None) }
    }

    /// Returns a log index whose blobs are all on this member's disk, except for those that no member has.
    pub(crate) fn complete_index(&self) -> u64 {
        let view = self.log.latest();
        let Some((index, hash)) = *self.reconciled.borrow() else { return 0 };

        // If the blob records have not changed since the disk last matched them, it matches the latest state
        // too.
        if hash == view.state.tables().blobs().hash() { view.applied.index } else { index }
    }

    /// Durably deletes this member's files of deleted tenants, unless the state still has their records.
    pub(crate) async fn erase(&self) -> io::Result<()> {
        let replica = Arc::clone(&self.replica);
        tokio::task::spawn_blocking(move || replica.erase()).await?
    }

    /// Serves another member's request.
    pub(crate) async fn serve(&self, request: BlobRequest) -> Result<BlobReply, Error> {
        self.replica.serve(request).await
    }

    /// Sends parts of blobs to all voters. The blobs must be reserved as of the log index `min_index`. A voter that
    /// has missed an earlier part ignores the later ones, so only [`BlobStore::missing`] tells what is stored.
    pub(crate) async fn write(
        &self,
        tenant: TenantHandle,
        min_index: u64,
        parts: Vec<BlobPart>,
    ) -> Result<(), Error> {
        let items = convert::ranges_of_parts(&parts)?.len();
        let operation = Some(Operation::Write(peer::WriteBlobs { parts }));
        let request = BlobRequest { tenant: tenant.0, min_index, operation };
        self.ask_majority(&self.voters(), request, items).await.map(drop)
    }

    /// Returns the blobs that no majority of the voters has stored durably.
    ///
    /// Each voter first applies the log up to `min_index`, so it knows the blobs' records. It keeps a copy
    /// that it has confirmed for as long as that record exists.
    pub(crate) async fn missing(
        &self,
        tenant: TenantHandle,
        min_index: u64,
        blobs: &[Blob],
    ) -> Result<Vec<Blob>, Error> {
        let stored =
            self.ask_majority(&self.voters(), confirmation(tenant, min_index, blobs), blobs.len()).await?;
        Ok(blobs.iter().zip(stored).filter(|(_, stored)| !stored).map(|(blob, _)| *blob).collect())
    }

    /// Returns true if `member` is running and may have a blob that no majority of the other voters confirms.
    ///
    /// The removal of a server is refused while this holds. A dead member yields false, because nothing can
    /// be copied from it and it must remain removable.
    pub(crate) async fn depends_on(&self, member: MemberId) -> bool {
        let others: Vec<MemberId> = self.voters().into_iter().filter(|voter| *voter != member).collect();
        let stored = by_tenant(self.log.latest().state.stored_blobs());

        for (tenant, blobs) in stored {
            for blobs in blobs.chunks(BLOBS_MAX) {
                let request = confirmation(tenant, 0, blobs);
                let copied = self.ask_majority(&others, request.clone(), blobs.len()).await;
                let copied = copied.unwrap_or_else(|_| vec![false; blobs.len()]);
                if !copied.contains(&false) {
                    continue;
                }

                // An empty request does not wait for the disk, so it tells a dead member from a busy one.
                if self.ask(member, BlobRequest::default(), PEER_TIMEOUT).await.is_err() {
                    return false;
                }

                let Ok(own) = self.ask(member, request, PEER_TIMEOUT).await else { return true };
                if own.present.into_iter().zip(copied).any(|(present, copied)| present && !copied) {
                    return true;
                }
            }
        }

        false
    }

    /// Reads one batch of ranges from this member's disk, or else from its peers. With `verify`, a member checks its
    /// whole copy before it serves a range at offset 0.
    pub(crate) async fn read(
        &self,
        tenant: TenantHandle,
        ranges: &[BlobRange],
        verify: bool,
    ) -> Result<Vec<Bytes>, Error> {
        self.read_each(tenant, ranges, verify).await.into_iter().collect()
    }

    /// Reads part of a blob for a client. Clients check the digest but cannot ask for a repair, so each download has
    /// this member verify its copy.
    pub(crate) async fn download(
        &self,
        tenant: TenantHandle,
        blob: Blob,
        offset: u64,
    ) -> Result<Bytes, Error> {
        let key = (tenant, blob.digest);
        if offset == 0 {
            // Verifying a large blob would keep the client waiting for too long.
            let is_small = blob.size <= VERIFY_FIRST_BYTES_MAX;
            let is_verified = is_small && self.verify(key).await.is_ok();
            if !is_verified {
                self.replica.verify_later(&[key]);
            }
        }

        let verify = false;
        let mut contents = self.read(tenant, &[blob.range_at(offset)], verify).await?;
        Ok(contents.pop().unwrap_or_default())
    }

    /// Deletes this member's copy of a blob if it is corrupt, so that it is fetched again.
    pub(crate) async fn verify(&self, key: BlobKey) -> Result<(), Error> {
        self.replica.verify(key).await
    }

    /// Opens this member's copy of a blob, after fetching it if necessary. The blob need not be committed yet.
    pub(crate) async fn open(&self, key: BlobKey) -> Result<File, Error> {
        let (tenant, digest) = key;
        let size = self.log.latest().state.tables().blobs().get(&key).ok_or(Error::NotFound(digest))?.size;
        if let Some(file) = self.replica.on_disk(tenant, move |disk| disk.open(key)).await? {
            return Ok(file);
        }

        self.fetch(tenant, &[Blob { digest, size }]).await?;
        self.replica.on_disk(tenant, move |disk| disk.open(key)).await?.ok_or(Error::Lost(digest))
    }

    /// Like [`BlobStore::open`], but first replaces a corrupt copy.
    pub(crate) async fn open_verified(&self, key: BlobKey) -> Result<File, Error> {
        self.verify(key).await?;
        self.open(key).await
    }

    /// Passes a blob to `work` on one of its tenant's threads, which bounds the work that abandoned requests leave.
    pub(crate) async fn with_file<T: Send + 'static>(
        &self,
        key: BlobKey,
        work: impl FnOnce(File) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let file = self.open(key).await?;
        self.replica
            .on_disk(key.0, move |_| work(file))
            .await
            .inspect_err(|_| self.replica.verify_later(&[key]))
    }

    /// Copies blobs from the peers to this member's disk. One that cannot be read does not stop the others.
    async fn fetch(&self, tenant: TenantHandle, blobs: &[Blob]) -> Result<(), Error> {
        let mut failed = BTreeSet::new();
        let mut result = Ok(());
        for mut ranges in batches(blobs) {
            ranges.retain(|range| !failed.contains(&range.digest));
            let verify = true;
            let contents = self.read_each(tenant, &ranges, verify).await;

            let mut parts = Vec::new();
            for (BlobRange { digest, offset, .. }, content) in ranges.into_iter().zip(contents) {
                match content {
                    Ok(data) => parts.push(BlobPart { digest: digest.to_string(), offset, data }),
                    Err(error) => {
                        failed.insert(digest);
                        result = combine(result, Err(error));
                    }
                }
            }

            if !parts.is_empty() {
                self.replica.write(tenant, parts).await?;
            }
        }

        self.replica.on_disk(tenant, move |disk| disk.sync(tenant)).await.and(result)
    }

    /// Returns this member, then its own site, then the other site. The peer that failed most recently comes last.
    fn members_in_read_order(&self) -> Vec<MemberId> {
        let own = self.log.node().identity().member;
        let failed_peer = self.failed_peer.load(Ordering::Relaxed);
        let mut members = self.log.members();
        let membership = self.log.membership();
        let is_remote = |member| membership.is_standby(member) != membership.is_standby(own);
        members.sort_by_key(|member| (*member != own, *member == failed_peer, is_remote(*member)));

        members
    }

    /// Reads each range from the first member that has it.
    async fn read_each(
        &self,
        tenant: TenantHandle,
        ranges: &[BlobRange],
        verify: bool,
    ) -> Vec<Result<Bytes, Error>> {
        let mut contents = vec![None::<Bytes>; ranges.len()];
        let mut all_responded = true;
        for member in self.members_in_read_order() {
            let unread: Vec<usize> = (0..ranges.len()).filter(|index| contents[*index].is_none()).collect();
            if unread.is_empty() {
                break;
            }

            let wanted: Vec<BlobRange> = unread.iter().map(|index| ranges[*index]).collect();
            let read = peer::ReadBlobs { ranges: convert::ranges_to_proto(&wanted), verify };
            let request =
                BlobRequest { tenant: tenant.0, min_index: 0, operation: Some(Operation::Read(read)) };
            let timeout = if verify { VERIFY_TIMEOUT } else { PEER_TIMEOUT };

            match self.ask(member, request, timeout).await {
                Ok(reply) => {
                    for ((index, present), data) in unread.into_iter().zip(reply.present).zip(reply.data) {
                        contents[index] = present.then_some(data);
                    }
                }
                Err(error) => {
                    tracing::debug!(member, %error, "cannot read blobs");
                    self.failed_peer.store(member, Ordering::Relaxed);
                    all_responded = false;
                }
            }
        }

        // A blob is lost only if every member has denied having it. A silent member may still have a copy.
        let error =
            |range: &BlobRange| if all_responded { Error::Lost(range.digest) } else { Error::Unavailable };
        contents.into_iter().zip(ranges).map(|(content, range)| content.ok_or_else(|| error(range))).collect()
    }

    /// Sends a request to all `voters`, and returns for each of its items whether a majority has it. Fails unless a
    /// majority responds.
    async fn ask_majority(
        &self,
        voters: &[MemberId],
        request: BlobRequest,
        items: usize,
    ) -> Result<Vec<bool>, Error> {
        let majority = voters.len() / 2 + 1;
        let started = Instant::now();
        let mut pending = FuturesUnordered::new();
        for voter in voters {
            pending.push(self.ask(*voter, request.clone(), PEER_TIMEOUT));
        }

        let mut copies = vec![0usize; items];
        let mut responses = 0;
        let mut refusals = Vec::new();
        let mut deadline = started + PEER_TIMEOUT;
        while let Ok(Some(reply)) = timeout_at(deadline, pending.next()).await {
            match reply {
                Ok(reply) => {
                    responses += 1;
                    for (count, present) in copies.iter_mut().zip(reply.present) {
                        *count += usize::from(present);
                    }
                }
                Err(Error::Unavailable) => {}
                Err(error) => refusals.push(error),
            }

            // An item is decided once a majority has it, or the outstanding replies can no longer make a
            // majority.
            let is_decided = |count: &usize| *count >= majority || count + pending.len() < majority;
            if responses >= majority && copies.iter().all(is_decided) {
                // The result is known, but returning would cancel the slower voters' requests, and they would
                // have to fetch the blobs later. Give them as much time again as has passed, so a dead voter
                // at most doubles the latency.
                deadline = deadline.min(Instant::now() + started.elapsed());
            }
        }

        if responses < majority {
            return Err(refusals.pop().unwrap_or(Error::Unavailable));
        }
        Ok(copies.into_iter().map(|count| count >= majority).collect())
    }

    async fn ask(
        &self,
        member: MemberId,
        request: BlobRequest,
        within: Duration,
    ) -> Result<BlobReply, Error> {
        if member == self.log.node().identity().member {
            return self.replica.serve(request).await;
        }

        let request = peer::PeerRequest { peer_request: Some(PeerRequest::Blobs(request)) }.encode_to_vec();
        match self.log.node().query_within(member, request.into(), within).await {
            Ok(reply) => match peer::PeerReply::decode(reply).ok().and_then(|reply| reply.response) {
                Some(Response::Blobs(reply)) => Ok(reply),
                _ => Err(Error::Unavailable),
            },
            Err(transport::Error::Failed { status, .. }) => {
                Err(from_status(&status).map_or(Error::Unavailable, |detail| Error::Peer(Box::new(detail))))
            }
            Err(error) => {
                tracing::debug!(member, %error, "cannot reach a peer's blob store");
                Err(Error::Unavailable)
            }
        }
    }

    fn voters(&self) -> Vec<MemberId> {
        self.log.node().status().borrow().membership.voters().collect()
    }
}

/// Combines the results of two fetches. It is [`Error::Lost`] only if nothing else went wrong.
fn combine(first: Result<(), Error>, second: Result<(), Error>) -> Result<(), Error> {
    if matches!(first, Err(Error::Lost(_))) { second.and(first) } else { first.and(second) }
}

fn confirmation(tenant: TenantHandle, min_index: u64, blobs: &[Blob]) -> BlobRequest {
    let operation = Some(Operation::Confirm(peer::ConfirmBlobs { blobs: convert::to_proto(blobs) }));
    BlobRequest { tenant: tenant.0, min_index, operation }
}

fn by_tenant(blobs: impl Iterator<Item = (TenantHandle, Blob)>) -> BTreeMap<TenantHandle, Vec<Blob>> {
    let mut grouped: BTreeMap<TenantHandle, Vec<Blob>> = BTreeMap::new();
    for (tenant, blob) in blobs {
        grouped.entry(tenant).or_default().push(blob);
    }
    grouped
}
