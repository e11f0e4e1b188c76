//! Folders that came along with specs.

use crate::encoding::canonical::canonical;
use crate::id::JobHandle;
use crate::time::Timestamp;

/// What is known of a folder. Its parts are in a table of their own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upload {
    /// The number of its parts.
    pub parts: u32,
    /// How many of them are there.
    pub here: u32,
    pub bytes: u64,
    /// When it came or a spec named it last.
    pub used: Timestamp,
    /// The jobs whose specs have named it.
    pub jobs: Vec<JobHandle>,
}

canonical!(Upload { 1: parts, 2: here, 3: bytes, 4: used, 5: jobs });
