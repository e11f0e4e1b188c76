//! Incremental file transfer: copies only what the destination lacks.
//!
//! ```text
//! source ──list──┐
//!                ├─ compare ──> what is missing ──> workers: read, digest, write
//! sink ────list──┘
//! ```
//! A transfer stores no state of its own. After a crash, the next attempt compares both sides again to find
//! what is already done. The comparison also runs after the last file: a transfer is complete when a pass
//! finds nothing to do.

use std::iter::Peekable;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location::{self, Endpoints};
use crate::spec::options::{Options, Verify};
use crate::store::{Comparison, Entries, Entry, sort};
use crate::task::progress::Counts;
use crate::task::shutdown;
pub use plan::Plan;
use queue::{Job, WorkQueue};
pub(crate) use rate_limit::RateLimiter;
use shard::OtherShards;
pub use verify::Verification;

mod multipart;
mod rate_limit;
mod plan;
mod verify;
mod queue;
mod shard;
mod worker;
pub(crate) mod digest;
#[cfg(test)]
mod tests;

/// Maximum number of compare-and-copy passes. The transfer fails if files are still changing after that.
const MAX_PASSES: u32 = 5;
/// Part size for large files. Files up to this size are copied whole.
const PART_SIZE: u64 = 8 << 20;
/// Memory reserved for the process itself, in addition to its buffers.
const BASE_MEMORY: u64 = 64 << 20;

/// The result of a transfer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Summary {
    pub files: u64,
    pub bytes: u64,
    /// Number of files copied by this attempt.
    pub copied: u64,
    pub deleted: u64,
    /// For table transfers, the number of rows written.
    pub rows: Option<u64>,
    /// For table transfers, the number of rejected rows that were skipped.
    pub rejected_rows: u64,
    /// True if no rows were written because this run had already appended them.
    pub is_repeated: bool,
    /// True if the destination was verified by reading it back. `data_version` is then a digest of its entire
    /// content.
    pub is_verified: bool,
    pub data_version: Option<String>,
}

/// Copies the files that a spec selects.
pub(crate) fn files(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    Transfer::new(&location::open(spec)?, &spec.options, counts)?.run()
}

fn files_of(entries: Entries<'_>) -> Result<Entries<'static>, Error> {
    sort::sorted(entries.filter(|entry| entry.as_ref().map_or(true, Entry::is_file)))
}

/// A callback that receives a source file that needs copying and the destination entry that it replaces. It
/// returns `false` to stop the comparison.
type Enqueue<'g> = &'g mut dyn FnMut(Entry, Option<Entry>) -> bool;

#[derive(Debug)]
pub struct Transfer<'a> {
    endpoints: &'a Endpoints,
    options: &'a Options,
    filter: Filter,
    counts: &'a Counts,
    part_size: u64,
    rate_limiter: RateLimiter,
    other_shards: OtherShards,
}

/// The result of one pass that compares the source with the destination and copies the differences.
#[derive(Debug, Default)]
struct Pass {
    copied: u64,
    changed: u64,
    pending_parts: u64,
    files: u64,
    bytes: u64,
    /// Files that exist only at the destination, which mirroring deletes.
    surplus: Vec<Entry>,
    /// Total number of files at the destination.
    total: u64,
}

impl<'a> Transfer<'a> {
    /// Creates a transfer between `endpoints`.
    ///
    /// # Errors
    /// Returns an error if an include or exclude pattern is invalid.
    pub fn new(
        endpoints: &'a Endpoints,
        options: &'a Options,
        counts: &'a Counts,
    ) -> Result<Transfer<'a>, Error> {
        let (rate_limiter, other_shards) = (RateLimiter::new(options.shard_rate()), OtherShards::default());
        Ok(Transfer {
            endpoints,
            options,
            filter: Filter::new(options)?,
            counts,
            part_size: PART_SIZE,
            rate_limiter,
            other_shards,
        })
    }

    /// Copies until nothing is left to do.
    pub fn run(&self) -> Result<Summary, Error> {
        let mut summary = Summary::default();
        let (mut passes, mut is_first) = (0, true);
        while passes < MAX_PASSES {
            let found = self.run_pass(std::mem::take(&mut is_first))?;
            summary.copied += found.copied;
            (summary.files, summary.bytes) = (found.files, found.bytes);
            if found.pending_parts > 0 && self.options.shard.is_some_and(|share| share.index == 0) {
                self.other_shards.wait(found.pending_parts)?;
                continue;
            }
            passes += 1;
            if found.changed == 0 && (found.copied == 0 || self.options.verify == Verify::None) {
                // Count each file at most once, even if it was copied again after a change or was shared with
                // other shards.
                summary.copied = summary.copied.min(summary.files);
                summary.deleted = self.mirror(&found)?;
                self.endpoints.sink.sync()?;
                return Ok(summary);
            }
        }
        Err(Error::new(
            Kind::Conflict,
            format!(
                "the destination still differs from the source after {MAX_PASSES} passes: one of them is \
            being modified continuously"
            ),
        ))
    }

    /// Total buffer memory for all workers, in bytes.
    fn memory_max(&self) -> u64 {
        self.options.memory.saturating_sub(BASE_MEMORY)
    }

    fn workers(&self) -> usize {
        let buffers = (self.memory_max() / self.part_size).max(1);
        self.options.concurrency.min(usize::try_from(buffers).unwrap_or(usize::MAX))
    }

    /// Compares the source with the destination and copies what is missing.
    fn run_pass(&self, is_first: bool) -> Result<Pass, Error> {
        let work = WorkQueue { memory_max: self.memory_max(), ..WorkQueue::default() };
        let mut found = Pass::default();
        thread::scope(|scope| {
            for _ in 0..self.workers() {
                scope.spawn(|| self.work(&work));
            }
            let mut enqueue = |source, existing: Option<Entry>| {
                work.add(Job::Whole { source: Box::new(source), existing: existing.map(Box::new) })
            };
            let compared = self.compare(is_first, &mut found, &mut enqueue);
            let mut queue = work.queue();
            queue.is_listed = true;
            if let Err(error) = compared {
                queue.error.get_or_insert(error);
            }
            if is_first {
                self.counts.is_listed.store(true, Relaxed);
            }
            work.changed.notify_all();
        });
        let queue = std::mem::take(&mut *work.queue());
        if let Some(error) = queue.error {
            return Err(error);
        }
        if !queue.rejected.is_empty() {
            let (count, named) = (queue.rejected.count(), queue.rejected.examples());
            let text = match count.as_str() {
                "1" => named,
                _ => format!("cannot copy {count} files (all others were copied):\n  {named}"),
            };
            return Err(Error::new(Kind::Rejected, text));
        }
        (found.copied, found.changed, found.pending_parts) =
            (queue.copied, queue.changed, queue.pending_parts);
        Ok(found)
    }

    /// Merges the two sorted listings and passes each file that differs to `enqueue`.
    fn compare(&self, is_first: bool, found: &mut Pass, enqueue: Enqueue<'_>) -> Result<(), Error> {
        let Endpoints { source, sink, renamed } = self.endpoints;
        let mut destination = files_of(sink.list(self.filter.prune()))?.peekable();
        for entry in files_of(source.list(self.filter.prune()))? {
            let mut entry = entry?;
            if shutdown::is_requested() {
                return Err(Error::stopped());
            }
            if !self.filter.matches_path(&entry.path) {
                continue;
            }
            let path = renamed.clone().unwrap_or_else(|| entry.path.clone());
            let existing = self.advance(&mut destination, &path, found)?;
            let (has_file, share) = self.shard_of(&entry);
            // Skip files that are outside the size or age limits, or that belong to another task. Any
            // existing copy is left in place.
            if !self.filter.matches(&entry)? || (!has_file && share.is_none()) {
                continue;
            }
            let (file, bytes) = (u64::from(has_file), self.shard_bytes(&entry));
            (found.files, found.bytes) = (found.files + file, found.bytes + bytes);
            if is_first {
                self.counts.files.fetch_add(file, Relaxed);
                self.counts.bytes.fetch_add(bytes, Relaxed);
            }
            let is_done = existing.as_ref().is_some_and(|there| {
                !self.options.replace
                    || (there.size == entry.size && sink.compare(there, &entry) == Comparison::Same)
            });
            // Include new files in the destination's total, so that a dry run and every pass compute the same
            // percentage of files to delete.
            found.total += u64::from(has_file && existing.is_none());
            if !is_done {
                entry.copied_from.clear();
                if !enqueue(entry, existing) {
                    return Ok(());
                }
            } else if is_first {
                self.counts.skipped_files.fetch_add(file, Relaxed);
                self.add_progress(bytes);
                self.counts.done_files.fetch_add(file, Relaxed);
            }
        }
        for rest in destination {
            self.record_surplus(rest?, found);
        }
        Ok(())
    }

    /// Advances the destination listing to `path` and returns the entry for it, if any. Entries that sort
    /// before `path` do not exist in the source.
    fn advance(
        &self,
        destination: &mut Peekable<Entries<'_>>,
        path: &str,
        found: &mut Pass,
    ) -> Result<Option<Entry>, Error> {
        while let Some(next) = destination.next_if(|next| !next.as_ref().is_ok_and(|next| *next.path > *path))
        {
            let next = next?;
            if next.path == path {
                found.total += u64::from(self.options.shard.is_none_or(|share| share.has_file(path)));
                return Ok(Some(next));
            }
            self.record_surplus(next, found);
        }
        Ok(None)
    }

    fn record_surplus(&self, entry: Entry, found: &mut Pass) {
        if self.options.shard.is_some_and(|share| !share.has_file(&entry.path)) {
            return;
        }
        found.total += 1;
        if self.options.mirror.is_some() && self.filter.matches_path(&entry.path) {
            found.surplus.push(entry);
        }
    }

    /// Deletes the destination files that are not in the source.
    fn mirror(&self, found: &Pass) -> Result<u64, Error> {
        if let Some(reason) = self.deletion_limit_error(found) {
            return Err(Error::new(Kind::Conflict, format!("{reason}; nothing was deleted")));
        }
        found.surplus.iter().try_for_each(|entry| self.endpoints.sink.remove(entry))?;
        Ok(found.surplus.len() as u64)
    }

    /// Returns an error message if mirroring would delete a larger percentage of the files than the `mirror`
    /// option allows.
    fn deletion_limit_error(&self, found: &Pass) -> Option<String> {
        let (surplus, total, percent) = (found.surplus.len() as u64, found.total, self.options.mirror?);
        (surplus * 100 > total * percent).then(|| {
            format!(
                "{surplus} of the {total} files at the destination are not in the source, which is more \
             than {percent}%"
            )
        })
    }

    fn destination_name(&self, source: &Entry) -> String {
        self.endpoints.renamed.clone().unwrap_or_else(|| source.path.clone())
    }

    /// Adds `bytes` to the reported progress. The progress is capped at the total, because a file may be
    /// copied twice.
    fn add_progress(&self, bytes: u64) {
        let total = self.counts.bytes.load(Relaxed);
        let _ = self
            .counts
            .done_bytes
            .fetch_update(Relaxed, Relaxed, |done| Some((done + bytes).min(total.max(done))));
    }
}
