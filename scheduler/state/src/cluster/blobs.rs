//! Reference counting for blobs, and their cost in disk space and memory (`docs/design/python.md#blobs`).
//!
//! A blob is an uploaded file or a large task output. Its content is on the servers' disks, and the
//! replicated state has only a record, keyed by tenant and SHA-256 digest. A manifest is a blob that lists
//! the files of an uploaded directory. Specs, job versions and runs are the "holders" that keep blobs alive:
//!
//! ```text
//!   spec, job version ──> manifest ──> files        run ──> outputs
//! ```
//! Each arrow counts as a user of the blob that it points to. A lease protects a blob until it has a user.
//!
//! A blob is reserved before its content is sent, which starts the lease, and committed once a majority of
//! the servers has stored it. It is deleted when it has no users and its lease has expired.

pub(super) mod commands;

use berth_types::blob::{Blob, BlobKey, Digest};
use berth_types::command::reply::Rejection;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{JobSpec, upload};
use berth_types::model::BlobHolder;
use berth_types::time::{Millis, Timestamp};

use super::tables;
use crate::State;

/// How long a reservation protects a blob from collection.
pub const LEASE: Millis = Millis::from_secs(3600);
/// The default of [`State::blob_space`].
const BLOB_SPACE_DEFAULT: u64 = 32 << 30;
/// The estimated memory of a blob's record, in bytes.
pub(super) const RECORD_MEMORY: u64 = 256;
/// The estimated memory of a hold, in bytes.
pub(super) const HOLD_MEMORY: u64 = 128;

/// Returns the disk space that a blob of this size is charged. The extra block stands for its inode and slack.
pub(super) fn disk_bytes(size: u64) -> u64 {
    size.saturating_add(4 << 10)
}

/// Returns the estimated memory of a manifest's record, in bytes.
pub(super) fn manifest_memory(files: &[Digest]) -> u64 {
    128 + 32 * files.len() as u64
}

impl State {
    /// Returns the disk space in bytes that all tenants' blobs may use on each server.
    pub fn blob_space(&self) -> u64 {
        self.tables.header.blob_space.unwrap_or(BLOB_SPACE_DEFAULT)
    }

    /// Returns the part of [`State::blob_space`] that is in use.
    pub fn blob_space_used(&self) -> u64 {
        self.index.ledger.blobs.total()
    }

    /// Returns a blob if it is committed.
    pub fn stored_blob(&self, key: BlobKey) -> Option<Blob> {
        let record = self.tables.blobs().get(&key).filter(|record| record.committed)?;
        Some(Blob { digest: key.1, size: record.size })
    }

    /// Iterates over the committed blobs, ordered by tenant.
    pub fn stored_blobs(&self) -> impl Iterator<Item = (TenantHandle, Blob)> {
        let committed = self.tables.blobs().iter().filter(|(_, record)| record.committed);
        committed.map(|(&(tenant, digest), record)| (tenant, Blob { digest, size: record.size }))
    }

    /// Returns the manifest of a spec's upload, if it is committed.
    pub fn manifest_of(&self, spec: &JobSpec) -> Option<BlobKey> {
        let (owner, digest) = upload::parse_name(spec.upload.as_deref()?)?;
        let key = (self.tenant_named(owner)?, digest);
        self.tables.manifests().get(&key).map(|_| key)
    }

    /// Returns the next blob that is due for collection at `now`.
    pub fn expired_blob(&self, now: Timestamp) -> Option<BlobKey> {
        let (leased, key) = self.index.unused_blobs().get_min()?;
        // After a restore from a backup, the cluster is frozen until it has learned from the nodes which
        // tasks ran after the backup. Those tasks may refer to any blob, so nothing is collected meanwhile.
        (*leased + LEASE <= now && !self.is_frozen()).then_some(*key)
    }

    pub fn holds_blob(&self, holder: BlobHolder, key: BlobKey) -> bool {
        self.tables.blob_holds().get(&(holder, key)).is_some()
    }
}

/// Rejects a spec whose upload is not one that `owner` has committed.
pub(crate) fn check_upload(state: &State, owner: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    if spec.upload.is_none() || state.manifest_of(spec).is_some_and(|(tenant, _)| tenant == owner) {
        return Ok(());
    }
    Err(Rejection::Invalid("the spec's upload is missing or incomplete; upload the directory again".into()))
}

/// Keeps a blob until the holder releases it. Returns false if the blob is not committed. Idempotent.
pub(crate) fn hold_blob(state: &mut State, holder: BlobHolder, key: BlobKey) -> bool {
    let is_stored = state.stored_blob(key).is_some();
    if is_stored && tables::blob_holds::insert(state, (holder, key), ()).is_none() {
        tables::blobs::update(state, &key, |record| record.users += 1);
    }
    is_stored
}

/// Keeps a spec's upload, if it has one, until the holder releases it.
pub(crate) fn hold_upload(state: &mut State, holder: BlobHolder, spec: &JobSpec) {
    if let Some(manifest) = state.manifest_of(spec) {
        hold_blob(state, holder, manifest);
    }
}

/// Releases one of a holder's blobs. Returns false if it has none.
pub(crate) fn release_one_blob(state: &mut State, holder: BlobHolder) -> bool {
    let lowest = (holder, (TenantHandle(0), Digest::default()));
    let first = state.tables.blob_holds().range(lowest..).next().map(|(hold, ())| *hold);
    let Some((_, key)) = first.filter(|(found, _)| *found == holder) else { return false };
    tables::blob_holds::remove(state, &(holder, key));
    tables::blobs::update(state, &key, |record| record.users -= 1);
    true
}

/// Releases all blobs of a holder that has only a few.
pub(crate) fn release_blobs(state: &mut State, holder: BlobHolder) {
    while release_one_blob(state, holder) {}
}
