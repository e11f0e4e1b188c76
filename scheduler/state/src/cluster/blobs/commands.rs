//! Reserves, commits and collects blobs.
//!
//! A blob is an uploaded file or a large task output, named by its digest. Its content bypasses the Raft log,
//! so these commands only keep the records:
//!
//! 1. `reserve_blobs` charges the tenant for the space, and starts a lease that covers the upload.
//! 2. `commit_blobs` records that a majority of the servers has the content. It also adds the references that
//!    keep the blobs after the lease: from a run, or from a manifest (a blob that lists a directory's files).
//! 3. `collect_blobs` deletes the blobs that have no references and whose lease has expired.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::blob::{BLOB_BYTES_MAX, BLOBS_MAX, Blob, BlobKey, Digest};
use berth_types::command::CommitBlobs;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::TenantHandle;
use berth_types::model::{BlobHolder, BlobRecord};

use super::{HOLD_MEMORY, RECORD_MEMORY, disk_bytes, hold_blob, manifest_memory};
use crate::cluster::tables;
use crate::store;
use crate::store::{Change, SharedResource};

const BLOB_SPACE_MIN: u64 = 1 << 20;

/// Sets the capacity from which tenants' shares are derived. A lower value deletes nothing.
pub(crate) fn set_blob_space(cx: &mut Change<'_>, bytes: u64) -> Result<Reply, Rejection> {
    if bytes < BLOB_SPACE_MIN {
        return Err(Rejection::Invalid("the blob space must be at least 1Mi".into()));
    }

    cx.state.tables.header.blob_space = Some(bytes);
    Ok(Reply::Done)
}

/// Reserves all of the blobs or none, so that an upload that does not fit takes no space.
pub(crate) fn reserve_blobs(cx: &mut Change<'_>, tenant: &str, blobs: &[Blob]) -> Result<Reply, Rejection> {
    let tenant = cx.state.resolve_tenant(tenant)?;
    check_count(blobs.len())?;

    let mut new = BTreeMap::new();
    let mut known = Vec::new();
    for &Blob { digest, size } in blobs {
        let expected = match cx.state.tables.blobs().get(&(tenant, digest)) {
            Some(record) => {
                known.push(digest);
                record.size
            }
            None => *new.entry(digest).or_insert(size),
        };
        if size != expected || size > BLOB_BYTES_MAX {
            return Err(Rejection::Invalid(format!("cannot reserve blob {digest}: its size is not {size}")));
        }
    }

    let bytes = new.values().map(|size| disk_bytes(*size)).sum();
    store::check_share(cx.state, tenant, SharedResource::Blobs, bytes)?;
    store::check_share(cx.state, tenant, SharedResource::Memory, RECORD_MEMORY * new.len() as u64)?;

    let leased = cx.now;
    let created_index = cx.entry.index;
    for digest in known {
        tables::blobs::update(cx.state, &(tenant, digest), |record| record.leased = leased);
    }
    for (digest, size) in new {
        let record = BlobRecord { size, created_index, committed: false, leased, users: 0 };
        tables::blobs::insert(cx.state, (tenant, digest), record);
    }

    cx.spend_saturating(blobs.len());
    Ok(Reply::Done)
}

/// Marks reserved blobs as stored, and records the manifest or run that refers to them.
pub(crate) fn commit_blobs(cx: &mut Change<'_>, commit: CommitBlobs) -> Result<Reply, Rejection> {
    let CommitBlobs { tenant, digests, confirmed_index, manifest, run } = commit;
    let tenant = cx.state.resolve_tenant(&tenant)?;
    let tables = &cx.state.tables;
    check_count(digests.len())?;

    let digests: BTreeSet<Digest> = digests.into_iter().chain(manifest).collect();
    for digest in &digests {
        // The servers confirmed their copies at the log index `confirmed_index`. If the record is newer than
        // that, the blob may have been collected and reserved again in between, and the copies may be gone.
        let record = tables.blobs().get(&(tenant, *digest));
        let is_confirmed = record.is_some_and(|record| record.created_index <= confirmed_index);
        if !is_confirmed {
            let message = format!("cannot commit blob {digest}: its reservation has expired; send it again");
            return Err(Rejection::Invalid(message));
        }
    }
    if run.is_some_and(|run| tables.runs().get(run).is_none_or(|run| run.compacting)) {
        return Err(Rejection::Invalid("cannot commit the blobs: their run no longer exists".into()));
    }

    // A manifest holds one reference to each of its files. Committing it again must not add a second one.
    let new_manifest = manifest.filter(|digest| tables.manifests().get(&(tenant, *digest)).is_none());
    let files: Vec<Digest> = digests.iter().copied().filter(|digest| Some(*digest) != manifest).collect();
    let manifest_bytes = if new_manifest.is_some() { manifest_memory(&files) } else { 0 };
    let hold_bytes = if run.is_some() { HOLD_MEMORY * digests.len() as u64 } else { 0 };
    store::check_share(cx.state, tenant, SharedResource::Memory, manifest_bytes + hold_bytes)?;

    cx.spend_saturating(digests.len());
    for digest in digests {
        let is_new_file = new_manifest.is_some_and(|manifest| manifest != digest);
        tables::blobs::update(cx.state, &(tenant, digest), |record| {
            record.committed = true;
            record.users += u64::from(is_new_file);
        });
        if let Some(run) = run {
            hold_blob(cx.state, BlobHolder::Run(run), (tenant, digest));
        }
    }

    if let Some(manifest) = new_manifest {
        tables::manifests::insert(cx.state, (tenant, manifest), Arc::new(files));
    }
    Ok(Reply::Done)
}

/// Deletes expired blobs until the entry's budget is exhausted. The leader repeats the command for the rest.
pub(crate) fn collect_blobs(cx: &mut Change<'_>) -> Reply {
    while let Some(key) = cx.state.expired_blob(cx.now)
        && cx.try_spend()
    {
        remove_blob(cx, key);
    }
    Reply::Done
}

/// Removes one of a deleted tenant's blobs. Returns false if only those are left that another tenant uses, such as a
/// template's upload in the runs of a former child.
pub(crate) fn erase_blob(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let next = cx.state.index.unused_blobs_by_tenant().get_next(&(tenant, Digest::default())).copied();
    let Some(key) = next.filter(|(owner, _)| *owner == tenant) else { return false };

    remove_blob(cx, key);
    true
}

/// Deletes a blob's record. If the blob is a manifest, also drops its references to its files.
fn remove_blob(cx: &mut Change<'_>, key: BlobKey) {
    tables::blobs::remove(cx.state, &key).expect("an indexed blob exists");
    let Some(files) = tables::manifests::remove(cx.state, &key) else { return };

    let (tenant, _) = key;
    for file in files.iter() {
        tables::blobs::update(cx.state, &(tenant, *file), |record| record.users -= 1);
    }
    cx.spend_saturating(files.len());
}

/// Bounds the cost of a command, which is not split over several entries.
fn check_count(blobs: usize) -> Result<(), Rejection> {
    if blobs <= BLOBS_MAX {
        return Ok(());
    }
    Err(Rejection::Full { what: "blobs in one request".into(), limit: BLOBS_MAX as u64 })
}
