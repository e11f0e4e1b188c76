//! Sharding of a transfer across the tasks of an array, so that several nodes work on it.
//!
//! Each file is assigned to one task by a hash of its path, so the tasks need no coordination. If the store
//! supports concurrent writers, each task uploads some of the parts of a large file, and the first task
//! completes the file.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::Transfer;
use super::multipart::PartLayout;
use crate::error::Error;
use crate::spec::options::Shard;
use crate::store::Entry;
use crate::task::shutdown;

/// Interval at which the array's first task checks whether the other tasks have uploaded their parts.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// If the other tasks upload no new part for this long, the array's first task uploads the remaining parts
/// itself.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Files with more parts than this are split across the tasks of an array.
const MIN_PARTS_TO_SPLIT: u64 = 8;

/// The part of an entry that counts toward this task's totals.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Share {
    pub(super) files: u64,
    pub(super) bytes: u64,
}

impl Transfer<'_> {
    /// Returns `true` if an entry of the source is assigned to this task.
    pub(super) fn is_in_shard(&self, entry: &Entry) -> bool {
        self.options
            .shard
            .is_none_or(|shard| shard.has_file(entry.shard_key(self.endpoints.sink.capabilities())))
    }

    /// Returns `true` if an entry of the destination is assigned to this task.
    pub(super) fn has_path(&self, entry: &Entry) -> bool {
        self.options.shard.is_none_or(|shard| shard.has_file(&entry.path))
    }

    /// Returns a pair: whether the file is assigned to this task, and, if the file's parts are split across
    /// tasks, this task's shard.
    pub(super) fn shard_of(&self, entry: &Entry) -> (bool, Option<Shard>) {
        let Some(shard) = self.options.shard else { return (true, None) };
        let is_split = self.endpoints.sink.capabilities().shared_upload
            && entry.size > self.part_size * MIN_PARTS_TO_SPLIT;
        let timed_out = self.other_shards.timed_out.load(Ordering::Relaxed);
        match (self.is_in_shard(entry), is_split) {
            // The other shards have timed out, so take over all parts.
            (has_file, true) if timed_out => (has_file, Some(Shard { index: 0, count: 1 })),
            (has_file, is_split) => (has_file, is_split.then_some(shard)),
        }
    }

    pub(super) fn share_of(&self, entry: &Entry) -> Share {
        let (has_file, split) = self.shard_of(entry);
        let bytes = match self.options.shard {
            Some(shard) if split.is_some() => {
                PartLayout::new(entry.size, self.part_size).bytes_of(Some(shard))
            }
            _ if has_file => entry.size,
            _ => 0,
        };
        Share { files: u64::from(has_file && !entry.is_dir()), bytes }
    }
}

/// The progress of the other shards, as seen by the array's first task.
#[derive(Debug)]
pub(super) struct OtherShards {
    /// The last observed number of missing parts, and when it last changed.
    seen: Mutex<(u64, Instant)>,
    /// True once the other shards have stalled for so long that they are presumed dead.
    pub(super) timed_out: AtomicBool,
    stall_timeout: Duration,
}

impl Default for OtherShards {
    fn default() -> OtherShards {
        let seen = Mutex::new((0, Instant::now()));
        OtherShards { seen, timed_out: AtomicBool::new(false), stall_timeout: STALL_TIMEOUT }
    }
}

impl OtherShards {
    #[cfg(test)]
    pub(super) fn with_zero_timeout() -> OtherShards {
        OtherShards { stall_timeout: Duration::ZERO, ..OtherShards::default() }
    }

    /// Waits briefly for the other shards to upload their `missing` parts.
    ///
    /// # Errors
    /// Returns an error if shutdown was requested.
    pub(super) fn wait(&self, missing: u64) -> Result<(), Error> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.0 != missing {
            *seen = (missing, Instant::now());
        }
        if seen.1.elapsed() >= self.stall_timeout {
            self.timed_out.store(true, Ordering::Relaxed);
            return Ok(());
        }
        drop(seen);
        shutdown::sleep(POLL_INTERVAL)
    }
}
