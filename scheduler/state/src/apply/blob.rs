//! Reserves, commits and collects blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::blob::{BLOB_BYTES_MAX, BLOBS_MAX, Blob, Digest};
use berth_types::command::CommitBlobs;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::model::{BlobHolder, BlobRecord};

use super::Change;
use crate::blobs::{HOLD_MEMORY, RECORD_MEMORY, disk_bytes, manifest_memory};
use crate::shares::SharedResource;

const BLOB_SPACE_MIN: u64 = 1 << 20;

impl Change<'_> {
    /// Sets the capacity from which tenants' shares are derived. A lower value deletes nothing.
    pub(super) fn set_blob_space(&mut self, bytes: u64) -> Result<Reply, Rejection> {
        if bytes < BLOB_SPACE_MIN {
            return Err(Rejection::Invalid("the blob space must be at least 1Mi".into()));
        }
        self.state.tables.header.blob_space = Some(bytes);
        Ok(Reply::Done)
    }

    /// Reserves all of the blobs or none, so that an upload that does not fit takes no space.
    pub(super) fn reserve_blobs(&mut self, tenant: &str, blobs: &[Blob]) -> Result<Reply, Rejection> {
        let tenant = self.state.resolve_tenant(tenant)?;
        check_count(blobs.len())?;
        let (mut new, mut known) = (BTreeMap::new(), Vec::new());
        for &Blob { digest, size } in blobs {
            let expected = match self.state.tables.blobs.get(&(tenant, digest)) {
                Some(record) => {
                    known.push(digest);
                    record.size
                }
                None => *new.entry(digest).or_insert(size),
            };
            if size != expected || size > BLOB_BYTES_MAX {
                return Err(Rejection::Invalid(format!(
                    "cannot reserve blob {digest}: its size is not {size}"
                )));
            }
        }
        let bytes = new.values().map(|size| disk_bytes(*size)).sum();
        self.state.check_share(tenant, SharedResource::Blobs, bytes)?;
        self.state.check_share(tenant, SharedResource::Memory, RECORD_MEMORY * new.len() as u64)?;
        let (leased, created_index) = (self.now, self.entry.index);
        for digest in known {
            self.state.update_blob((tenant, digest), |record| record.leased = leased);
        }
        for (digest, size) in new {
            let record = BlobRecord { size, created_index, committed: false, leased, users: 0 };
            self.state.index.charge_blob((tenant, digest), &record);
            self.state.tables.blobs.insert((tenant, digest), record);
        }
        self.spend_saturating(blobs.len());
        Ok(Reply::Done)
    }

    pub(super) fn commit_blobs(&mut self, commit: CommitBlobs) -> Result<Reply, Rejection> {
        let CommitBlobs { tenant, digests, confirmed_index, manifest, run } = commit;
        let (tenant, tables) = (self.state.resolve_tenant(&tenant)?, &self.state.tables);
        check_count(digests.len())?;
        let digests: BTreeSet<Digest> = digests.into_iter().chain(manifest).collect();
        for digest in &digests {
            if tables
                .blobs
                .get(&(tenant, *digest))
                .is_none_or(|record| record.created_index > confirmed_index)
            {
                let message =
                    format!("cannot commit blob {digest}: its reservation has expired; send it again");
                return Err(Rejection::Invalid(message));
            }
        }
        if run.is_some_and(|run| tables.runs.get(run).is_none_or(|run| run.compacting)) {
            return Err(Rejection::Invalid("cannot commit the blobs: their run no longer exists".into()));
        }
        let new_manifest = manifest.filter(|digest| tables.manifests.get(&(tenant, *digest)).is_none());
        let files: Vec<Digest> = digests.iter().copied().filter(|digest| Some(*digest) != manifest).collect();
        let memory = new_manifest.map_or(0, |_| manifest_memory(&files))
            + run.map_or(0, |_| HOLD_MEMORY * digests.len() as u64);
        self.state.check_share(tenant, SharedResource::Memory, memory)?;

        self.spend_saturating(digests.len());
        for digest in digests {
            let is_new_file = new_manifest.is_some_and(|manifest| manifest != digest);
            self.state.update_blob((tenant, digest), |record| {
                record.committed = true;
                record.users += u64::from(is_new_file);
            });
            if let Some(run) = run {
                self.state.hold_blob(BlobHolder::Run(run), (tenant, digest));
            }
        }
        if let Some(manifest) = new_manifest {
            self.state.index.charge(tenant, manifest_memory(&files));
            self.state.tables.manifests.insert((tenant, manifest), Arc::new(files));
        }
        Ok(Reply::Done)
    }

    /// Deletes expired blobs until the entry's budget is exhausted. The leader repeats the command for the rest.
    pub(super) fn collect_blobs(&mut self) -> Reply {
        while let Some(key) = self.state.expired_blob(self.now)
            && self.try_spend()
        {
            let record = self.state.tables.blobs.remove(&key).expect("an indexed blob exists");
            self.state.index.refund_blob(key, &record);
            if let Some(files) = self.state.tables.manifests.remove(&key) {
                self.state.index.refund(key.0, manifest_memory(&files));
                files
                    .iter()
                    .for_each(|file| self.state.update_blob((key.0, *file), |record| record.users -= 1));
                self.spend_saturating(files.len());
            }
        }
        Reply::Done
    }
}

/// Bounds the cost of a command, which is not split over several entries.
fn check_count(blobs: usize) -> Result<(), Rejection> {
    if blobs <= BLOBS_MAX {
        return Ok(());
    }
    Err(Rejection::Full { what: "blobs in one request".into(), limit: BLOBS_MAX as u64 })
}
