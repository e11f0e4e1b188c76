//! Serves requests for this member's own copies of blobs, whether they come from a peer or from this server.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use berth_proto::convert::blob as convert;
use berth_proto::peer::blob_request::Operation;
use berth_proto::peer::{BlobReply, BlobRequest};
use berth_proto::v1::BlobPart;
use berth_types::blob::{Blob, BlobKey, BlobRange};
use berth_types::id::TenantHandle;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;

use super::disk::Part;
use super::{Disk, Error};
use crate::raft_log::Log;
use crate::raft_log::disk_space::DiskSpace;

/// The number of requests that access the disk for one top-level tenant. Further requests wait, within their shares.
const THREADS_PER_TENANT: usize = 4;

#[derive(Debug)]
pub(super) struct Replica {
    pub(super) disk: Arc<Disk>,
    log: Log,
    /// Entries are never removed, but only operators can add top-level tenants.
    threads: Mutex<BTreeMap<TenantHandle, Arc<Semaphore>>>,
    /// The copies to verify in the background.
    suspects: Mutex<BTreeSet<BlobKey>>,
    /// Counts the copies that were deleted because they were corrupt.
    pub(super) corrupt: Counter,
}

impl Replica {
    pub(super) fn new(disk: Disk, log: Log, corrupt: Counter) -> Replica {
        Replica { disk: Arc::new(disk), log, threads: Mutex::default(), suspects: Mutex::default(), corrupt }
    }

    pub(super) async fn serve(&self, request: BlobRequest) -> Result<BlobReply, Error> {
        self.log.views().at_least(request.min_index).await.ok_or(Error::Unavailable)?;

        let tenant = TenantHandle(request.tenant);
        let present = match request.operation {
            Some(Operation::Confirm(confirm)) => {
                let blobs = convert::from_proto(&confirm.blobs)?;
                self.on_disk(tenant, move |disk| disk.confirm(tenant, &blobs)).await?
            }
            Some(Operation::Write(write)) => self.write(tenant, write.parts).await?,
            Some(Operation::Read(read)) => {
                return self.read(tenant, convert::ranges_from_proto(&read.ranges)?, read.verify).await;
            }
            None => Vec::new(),
        };
        Ok(BlobReply { present, data: Vec::new() })
    }

    /// Writes parts of blobs. Only reserved bytes reach the disk, so the tenants' shares bound its use.
    pub(super) async fn write(&self, tenant: TenantHandle, parts: Vec<BlobPart>) -> Result<Vec<bool>, Error> {
        // Leave the last of the disk to the Raft log.
        if self.log.disk_space() != DiskSpace::Enough {
            return Err(Error::DiskFull);
        }

        let view = self.log.latest();
        let mut batch = Vec::new();
        for (range, part) in convert::ranges_of_parts(&parts)?.into_iter().zip(parts) {
            let record = view.state.tables().blobs().get(&(tenant, range.digest));
            let record = record.filter(|record| range.end() <= record.size);
            let size = record.ok_or(Error::NotReserved(range.digest))?.size;
            let blob = Blob { digest: range.digest, size };
            batch.push(Part { blob, offset: part.offset, data: part.data });
        }

        let log = self.log.clone();
        self.on_disk(tenant, move |disk| {
            let written = disk.write_batch(tenant, &batch);
            // The tenant may have been erased while this write was waiting for the disk.
            erase_among(disk, &log, batch.iter().map(|part| (tenant, part.blob.digest)))?;
            written
        })
        .await
    }

    /// See [`super::BlobStore::erase`]. This call blocks.
    pub(super) fn erase(&self) -> io::Result<()> {
        let files = self.disk.list()?;
        erase_among(&self.disk, &self.log, files.complete.union(&files.partial).copied())
    }

    async fn read(
        &self,
        tenant: TenantHandle,
        ranges: Vec<BlobRange>,
        verify: bool,
    ) -> Result<BlobReply, Error> {
        // Verification reads the whole blob, so only a blob's first range triggers it.
        for range in &ranges {
            if verify && range.offset == 0 {
                self.verify((tenant, range.digest)).await?;
            }
        }

        let keys: Vec<BlobKey> = ranges.iter().map(|range| (tenant, range.digest)).collect();
        self.on_disk(tenant, move |disk| {
            let mut reply = BlobReply::default();
            for range in ranges {
                let data = disk.read(tenant, range)?;
                reply.present.push(data.is_some());
                reply.data.push(data.unwrap_or_default().into());
            }
            Ok(reply)
        })
        .await
        .inspect_err(|_| self.verify_later(&keys))
    }

    pub(super) fn verify_later(&self, keys: &[BlobKey]) {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner).extend(keys);
    }

    pub(super) fn take_suspects(&self) -> BTreeSet<BlobKey> {
        std::mem::take(&mut *self.suspects.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Deletes this member's copy of a blob if it is corrupt.
    pub(super) async fn verify(&self, key: BlobKey) -> Result<(), Error> {
        let corrupt = self.corrupt.clone();
        self.on_disk(key.0, move |disk| {
            if disk.remove_if_corrupt(key)? {
                tracing::error!(digest = %key.1, "deleted a corrupt copy of a blob; check this server's disk");
                // This starts the repair, so it must happen even if the request has been cancelled.
                corrupt.inc();
            }
            Ok(())
        })
        .await
    }

    /// Runs blocking work on one of the tenant's threads.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        tenant: TenantHandle,
        work: impl FnOnce(&Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = self.threads_of(tenant).acquire_owned().await;
        let disk = Arc::clone(&self.disk);
        let done = tokio::task::spawn_blocking(move || {
            // The permit moves here, so that a client cannot free it early by cancelling its request.
            let _permit = permit;
            work(&disk)
        });
        Ok(done.await.map_err(|_| Error::Unavailable)??)
    }

    fn threads_of(&self, tenant: TenantHandle) -> Arc<Semaphore> {
        let view = self.log.latest();
        // A peer that is ahead may read the blobs of a tenant that this member does not know yet.
        let is_known = view.state.tables().tenants().get(&tenant).is_some();
        let top = if is_known { view.state.index().quotas.top(tenant) } else { tenant };

        let mut threads = self.threads.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(threads.entry(top).or_insert_with(|| Arc::new(Semaphore::new(THREADS_PER_TENANT))))
    }
}

/// Durably deletes those of the blobs that belong to a deleted tenant and have no record.
fn erase_among(disk: &Disk, log: &Log, keys: impl Iterator<Item = BlobKey>) -> io::Result<()> {
    let view = log.latest();
    let tables = view.state.tables();

    let mut changed = BTreeSet::new();
    for key @ (tenant, _) in keys {
        if tables.tenants().get(&tenant).is_some_and(|record| record.is_deleted()) {
            disk.remove_unless(key, || tables.blobs().get(&key).is_some())?;
            changed.insert(tenant);
        }
    }

    changed.into_iter().try_for_each(|tenant| disk.sync(tenant))
}
