//! Dry runs: report what a transfer would do and estimate its duration.
//!
//! A dry run is one ordinary pass of the transfer, in which the workers add each file to `Planned` instead of
//! copying it. The largest of those files are then read for about a second, to measure the source's
//! throughput. The destination's speed is not measured.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::Transfer;
use super::failures::Operation;
use super::shard::Share;
use crate::error::Error;
use crate::store::Entry;

/// Maximum number of file names in each of a plan's two lists: files to copy and files to delete.
const MAX_LISTED: usize = 100;
/// Line prefix for a file that would be deleted.
const DELETE: &str = "delete  ";
/// Line prefix for a file that would be copied.
const COPY: &str = "copy    ";
/// How long to read from the source when measuring its throughput.
const SAMPLE_DURATION: Duration = Duration::from_secs(1);
/// Maximum number of files to read when measuring throughput. The largest files are used.
const MAX_SAMPLE_FILES: usize = 32;

/// The result of a dry run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Number of files in the source.
    pub files: u64,
    /// Number of files that are missing or outdated at the destination.
    pub missing: u64,
    /// Total size of the missing or outdated files.
    pub bytes: u64,
    /// Number of files that mirroring would delete.
    pub surplus: u64,
    /// The error that the transfer would fail with, if it would delete more files than the `mirror` limit
    /// allows.
    pub rejection: Option<String>,
    /// Output lines that name the first files to delete or copy, and give the number of remaining files.
    pub lines: Vec<String>,
    /// Measured source throughput in bytes per second, capped by the rate limit. `None` if there was nothing
    /// to read.
    pub rate: Option<u64>,
}

/// The files that the workers of a dry run would have copied.
#[derive(Debug, Default)]
pub(super) struct Planned(Mutex<PlannedFiles>);

#[derive(Debug, Default)]
struct PlannedFiles {
    /// The files and bytes that this task would copy. It may be one of several shards of the transfer.
    share: Share,
    /// Number of files, including those of which this shard copies only some parts.
    count: u64,
    /// The first `MAX_LISTED` paths in sorted order, which is independent of the order in which workers add
    /// them.
    first_paths: BTreeSet<String>,
    /// The files from which to measure throughput, by descending size.
    largest: Vec<Entry>,
}

impl Planned {
    pub(super) fn add(&self, source: &Entry, share: Share) {
        let mut planned = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        planned.share.files += share.files;
        planned.share.bytes += share.bytes;
        planned.count += 1;

        planned.first_paths.insert(source.path.clone());
        if planned.first_paths.len() > MAX_LISTED {
            planned.first_paths.pop_last();
        }

        let index = planned.largest.partition_point(|other| other.size >= source.size);
        if index < MAX_SAMPLE_FILES {
            planned.largest.insert(index, source.clone());
            planned.largest.truncate(MAX_SAMPLE_FILES);
        }
    }
}

impl Transfer<'_> {
    /// Compares the source with the destination and reports what a transfer would do.
    ///
    /// # Errors
    /// Returns an error if the listings show an entry that the transfer would fail for.
    pub fn plan(&self) -> Result<Plan, Error> {
        let planned = Planned::default();
        let (found, tally) = self.run_pass(true, Some(&planned))?;
        if !tally.failures.is_empty() {
            return Err(tally.failures.to_error(Operation::Copy, false));
        }

        let planned = planned.0.into_inner().unwrap_or_else(PoisonError::into_inner);
        let rejection = self.deletion_error(&found).map(|error| error.message);
        let surplus = found.surplus.own_files;
        let others = |prefix: &str, count: u64| {
            let more = count.saturating_sub(MAX_LISTED as u64);
            (more > 0).then(|| format!("{prefix}{more} more"))
        };

        // List deletions first, because they cannot be undone.
        let is_left_out = |entry: &Entry| entry.is_dir() || !self.has_path(entry);
        let deleted = found.surplus.entries.finish()?.filter(|entry| !entry.as_ref().is_ok_and(is_left_out));
        let deleted = deleted.take(MAX_LISTED).map(|entry| Ok(format!("{DELETE}{}", entry?.path)));
        let mut lines = deleted.collect::<Result<Vec<String>, Error>>()?;
        lines.extend(others(DELETE, surplus));
        lines.extend(planned.first_paths.iter().map(|path| format!("{COPY}{path}")));
        lines.extend(others(COPY, planned.count));

        let limit = match self.options.shard_rate() {
            0 => u64::MAX,
            limit => limit,
        };
        let rate = self.sample_throughput(&planned.largest)?.map(|rate| rate.min(limit));
        let Share { files: missing, bytes } = planned.share;
        Ok(Plan { files: found.files, missing, bytes, surplus, rejection, lines, rate })
    }

    /// Reads files briefly, as a transfer would, and returns the throughput in bytes per second.
    fn sample_throughput(&self, files: &[Entry]) -> Result<Option<u64>, Error> {
        let next = AtomicUsize::new(0);
        let bytes = AtomicU64::new(0);
        let started = Instant::now();

        let work = || -> Result<(), Error> {
            let mut buffer = Vec::new();
            while let Some(file) = files.get(next.fetch_add(1, Relaxed)) {
                let mut at = 0;
                while at < file.size && started.elapsed() < SAMPLE_DURATION {
                    let length = self.part_size.min(file.size - at);
                    buffer.resize(usize::try_from(length).expect("a part fits in memory"), 0);
                    self.endpoints.source.read(file, at, &mut buffer)?;
                    bytes.fetch_add(length, Relaxed);
                    at += length;
                }
            }
            Ok(())
        };

        thread::scope(|scope| {
            let workers: Vec<_> = (0..self.workers()).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().unwrap_or(Ok(())))
        })?;

        let bytes = bytes.load(Relaxed);
        if bytes == 0 {
            return Ok(None);
        }

        let elapsed_ms = started.elapsed().as_millis().max(1);
        let bytes_per_second = u64::try_from(u128::from(bytes) * 1000 / elapsed_ms).unwrap_or(u64::MAX);
        Ok(Some(bytes_per_second.max(1)))
    }
}
