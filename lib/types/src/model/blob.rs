//! The records of the blob store. The blobs' contents are on the servers' disks.

use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, RunHandle, SpecHandle};
use crate::time::Timestamp;

/// A blob that a tenant has reserved space for. It is collected once it has no users and its lease has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlobRecord {
    /// In bytes.
    pub size: u64,
    /// The log index of the entry that created this record.
    pub created_index: u64,
    /// True once a majority of the voters has stored the content.
    pub committed: bool,
    /// When a writer last reserved the blob.
    pub leased: Timestamp,
    /// The number of holders and manifests that refer to the blob.
    pub users: u64,
}

canonical!(BlobRecord { 1: size, 2: created_index, 3: committed, 4: leased, 5: users });

/// A record that keeps blobs from being collected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlobHolder {
    /// A spec holds the manifest of its upload.
    Spec(SpecHandle),
    /// An earlier version of a job holds the manifest of its upload.
    Version { job: JobHandle, version: u64 },
    /// A run holds the outputs of its tasks.
    Run(RunHandle),
}

canonical!(enum BlobHolder { 1: Spec(spec), 2: Version { 1: job, 2: version }, 3: Run(run) });
