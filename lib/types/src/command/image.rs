//! A node's report of the image that it has resolved for an attempt.

use crate::encoding::canonical::canonical;
use crate::id::AttemptHandle;
use crate::model::{ContainerRuntime, ImageDigest};

/// Proposes a digest for the image of an attempt that is about to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageReport {
    pub attempt: AttemptHandle,
    /// The image's canonical name. The server derives it from the attempt's spec, so a node cannot choose it.
    pub name: String,
    pub digest: ImageDigest,
    pub runtime: ContainerRuntime,
    /// Why the digest may be out of date.
    pub warning: Option<String>,
}

canonical!(ImageReport { 1: attempt, 2: name, 3: digest, 4: runtime, 5: warning });

impl ImageReport {
    pub const WARNING_BYTES_MAX: usize = 400;
}
