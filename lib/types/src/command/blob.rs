//! Command payloads for the blob store.

use crate::blob::Digest;
use crate::encoding::canonical::canonical;
use crate::id::RunHandle;

/// Reports that a majority of the voters has stored reserved blobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitBlobs {
    pub tenant: String,
    pub digests: Vec<Digest>,
    /// The log index that the voters had applied when they confirmed their copies. A blob that has been collected
    /// and reserved again since then may have lost them.
    pub confirmed_index: u64,
    /// One of `digests` that is a valid manifest whose files are exactly the others.
    pub manifest: Option<Digest>,
    /// The run that is to hold the blobs.
    pub run: Option<RunHandle>,
}

canonical!(CommitBlobs { 1: tenant, 2: digests, 3: confirmed_index, 4: manifest, 5: run });
