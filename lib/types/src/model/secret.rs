//! Secrets: values that tasks get and nobody is shown.

use crate::encoding::canonical::canonical;
use crate::job_spec::upload::Bytes;
use crate::time::Timestamp;

/// A secret of a tenant. The servers encrypt its value before it enters the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secret {
    pub sealed: Bytes,
    /// How often it was set.
    pub version: u64,
    pub changed: Timestamp,
    /// Who has set it last.
    pub by: String,
    /// The values before, the newest first. Old logs may have them, so they are hidden there.
    pub earlier: Vec<Bytes>,
}

canonical!(Secret { 1: sealed, 2: version, 3: changed, 4: by, 5: earlier });

/// The most earlier values that are kept.
pub const EARLIER_MAX: usize = 4;
