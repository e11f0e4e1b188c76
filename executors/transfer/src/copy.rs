//! Incremental file transfer: copies only what the destination lacks.
//!
//! ```text
//! source ──list──sort──┐
//!                      ├─ compare ──> what is missing ──> workers: read, digest, write
//! sink ────list──sort──┘
//! ```
//! A transfer stores no state of its own. After a crash, the next attempt compares both sides again to find
//! what is already done. The comparison also runs after the last file: a transfer is complete when a pass
//! finds nothing to do. Paths that appear in the source after its first listing are left to the next transfer.
//! One attempt delivers a version of a file at most once, even if its receiver takes it away between passes.
//!
//! A transfer can be divided among the tasks of an array, its *shards*. Each shard lists everything, but
//! copies only its own files, and its own parts of files that all shards upload together. With the `mirror`
//! option, the entries that exist only at the destination (the *surplus*) are deleted at the end.
//!
//! An entry that cannot be copied does not stop the others. One that the destination cannot hold, such as a
//! symlink in an object store, is reported as skipped. Any other fails the transfer at its end.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use jiff::Timestamp;

use crate::error::{Error, Kind, Origin, Rejections};
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location::{self, Endpoints};
use crate::spec::options::{Options, Verify};
use crate::store::PART_SIZE;
use crate::store::sort::SortedListing;
use crate::store::{Entry, Source};
use crate::task::RateLimiter;
use crate::task::progress::{self, Counts};
use compare::{Confirmed, Findings};
use deliveries::Deliveries;
use failures::Operation;
use mirror::Reach;
pub use plan::Plan;
use queue::{Tally, WorkQueue};
use shard::OtherShards;
pub use verify::Verification;

mod compare;
mod deliveries;
mod failures;
mod links;
mod listing;
mod mirror;
mod multipart;
mod ordered_md5;
mod plan;
mod private;
mod verify;
mod queue;
mod shard;
mod worker;
pub(crate) mod digest;
#[cfg(test)]
mod tests;

/// Maximum number of compare-and-copy passes. The transfer fails if files are still changing after that.
const MAX_PASSES: u32 = 5;
/// Memory reserved for the process itself and for sorting listings, in addition to the workers' buffers.
const BASE_MEMORY: u64 = 96 << 20;

/// The result of a transfer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Summary {
    pub files: u64,
    pub bytes: u64,
    /// Number of files copied by this attempt.
    pub copied: u64,
    /// Number of files that mirroring deleted, or of generations that a backup's retention deleted.
    pub deleted: u64,
    /// For table transfers, the number of rows written.
    pub rows: Option<u64>,
    /// For table transfers, the number of rejected rows that were skipped.
    pub rejected_rows: u64,
    /// For a split load, the number of splits that this attempt has read.
    pub splits_read: Option<u64>,
    /// True if no rows were written because this run had already appended them.
    pub is_repeated: bool,
    /// True if the destination was verified by reading it back. `data_version` is then a digest of its entire
    /// content.
    pub is_verified: bool,
    pub data_version: Option<String>,
    /// The backup generation that was written or restored.
    pub generation: Option<String>,
}

/// Copies the files that a spec selects, and reads them back if it says so.
pub(crate) fn files(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    with_transfer(location::open(spec)?, spec, counts, |transfer| {
        let mut summary = transfer.run()?;

        if spec.options.verify == Verify::ReadBack {
            // Verification reuses the transfer, so that it covers the same paths, measures ages from the same
            // instant, and sees the same download of a URL.
            let destination = location::open_destination(spec)?;
            let verification = transfer.verify(&*destination, true)?;
            summary.is_verified = true;
            summary.data_version = verification.data_version();
        }
        Ok(summary)
    })
}

/// Like [`files`], but the entries of `source` take the place of those in the spec's source directory.
pub(crate) fn files_from(
    source: Box<dyn Source>,
    spec: &TransferSpec,
    counts: &Counts,
) -> Result<Summary, Error> {
    let mut endpoints = Endpoints { source, ..location::open(spec)? };
    endpoints.inherit_root()?;
    with_transfer(endpoints, spec, counts, |transfer| transfer.run())
}

/// Reports what [`files`] would do.
pub(crate) fn plan(spec: &TransferSpec) -> Result<Plan, Error> {
    with_transfer(location::open(spec)?, spec, &Counts::default(), |transfer| transfer.plan())
}

fn with_transfer<T>(
    endpoints: Endpoints,
    spec: &TransferSpec,
    counts: &Counts,
    operation: impl FnOnce(&Transfer<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    if spec.options.mirror.is_some() && location::name_of(&spec.from).is_some() {
        let cause = "it is not a directory; end its name with `/`, or remove `mirror`";
        return Err(Error::invalid(format!("cannot mirror {}: {cause}", spec.from)));
    }

    let destination = if spec.options.replace { None } else { Some(location::open_destination(spec)?) };
    let transfer =
        Transfer { destination: destination.as_deref(), ..Transfer::new(&endpoints, spec, counts)? };
    location::ensure_separate(spec, &transfer.filter.prune())?;
    operation(&transfer)
}

/// One attempt to copy files from a source to a sink. Its workers share it.
#[derive(Debug)]
pub struct Transfer<'a> {
    endpoints: &'a Endpoints,
    /// Reads the destination, to find out whether a file that must not be overwritten differs.
    destination: Option<&'a dyn Source>,
    spec: &'a TransferSpec,
    options: &'a Options,
    report: &'a Report,
    filter: Filter,
    counts: &'a Counts,
    started: Timestamp,
    part_size: u64,
    rate_limiter: RateLimiter,
    /// Waits for the parts that other shards have yet to upload.
    other_shards: OtherShards,
    /// The copies that are known to be up to date, so that later passes need not ask the destination again.
    confirmed: Confirmed,
    deliveries: Deliveries,
    /// The source's first listing, which determines the paths to copy and to verify.
    first_listing: OnceLock<SortedListing>,
    /// A mirror has found files to delete.
    has_surplus: AtomicBool,
    /// A mirror has left some of them, because other shards have files to copy.
    has_kept_surplus: AtomicBool,
    /// The union of the first listing and the next one. It replaces `first_listing` once `has_surplus` is set.
    extended_listing: OnceLock<SortedListing>,
}

/// One comparison of both sides, with the work that results from it.
#[derive(Debug)]
struct Pass<'a> {
    /// Only the first pass reports progress for the files that are already present.
    is_first: bool,
    work: WorkQueue<'a>,
    /// In a dry run, collects the files instead of copying them.
    dry_run: Option<&'a plan::Planned>,
}

impl<'a> Transfer<'a> {
    /// Creates a transfer between `endpoints`, with the options and the report of `spec`.
    ///
    /// # Errors
    /// Returns an error if an include or exclude pattern is invalid.
    pub fn new(
        endpoints: &'a Endpoints,
        spec: &'a TransferSpec,
        counts: &'a Counts,
    ) -> Result<Transfer<'a>, Error> {
        let TransferSpec { options, report, .. } = spec;
        Ok(Transfer {
            endpoints,
            destination: None,
            spec,
            options,
            report,
            filter: Filter::new(options)?,
            counts,
            started: Timestamp::now(),
            part_size: PART_SIZE,
            rate_limiter: RateLimiter::new(options.shard_rate()),
            other_shards: OtherShards::default(),
            confirmed: Confirmed::default(),
            deliveries: Deliveries::default(),
            first_listing: OnceLock::new(),
            has_surplus: AtomicBool::new(false),
            has_kept_surplus: AtomicBool::new(false),
            extended_listing: OnceLock::new(),
        })
    }

    /// Copies until nothing is left to do.
    ///
    /// # Errors
    /// Returns an error that names the entries that could not be copied, or that keep changing.
    pub fn run(&self) -> Result<Summary, Error> {
        let mut summary = Summary::default();
        let mut passes = 0;
        let mut is_first = true;
        let mut reach = Reach::Own;

        loop {
            let (mut found, tally) =
                self.run_pass(is_first, None).map_err(|error| self.with_progress(error))?;
            is_first = false;
            summary.copied += tally.copied;
            summary.files = found.files;
            summary.bytes = found.bytes;

            // The first shard does not end before the files that all shards upload together are complete.
            let is_first_shard = self.options.shard.is_some_and(|shard| shard.index == 0);
            if tally.pending_parts > 0 && is_first_shard {
                self.other_shards.wait(tally.pending_parts)?;
                continue;
            }

            // If a file is renamed while the source is being listed, the listing can lack both its old and
            // its new name, and mirroring would delete its only copy. So the first time that there is
            // something to delete, run an extra pass, which can find and copy the new name.
            if found.surplus.files > 0 && !self.has_surplus.swap(true, Relaxed) && tally.failures.is_empty() {
                continue;
            }

            // The repetitions above do not count toward the limit. A destination that cannot be listed gets
            // only one pass, because a second one could not see what has been copied.
            passes += 1;
            let is_last = passes == MAX_PASSES || found.is_write_only;
            if !tally.failures.is_empty() {
                // A write fails if, say, a surplus file has the name of a new directory. A mirror deletes
                // such obstacles now, so that the next pass can succeed.
                let obstacles = self.remove_obstacles(&mut found, &tally.failures)?;
                summary.deleted += obstacles.files;

                let may_succeed_next = obstacles.any || tally.changed > 0 || found.links.has_deferred;
                if may_succeed_next && !is_last {
                    continue;
                }

                self.finish(found)?;
                return Err(self.failure(&tally));
            }

            // What this pass has written is "unsettled" until a later pass finds it up to date. Without
            // verification, that confirming pass is skipped, unless a shard has to see whether it is the last.
            let awaits_shards = self.options.shard.is_some() && found.surplus.files > 0;
            let is_settled =
                tally.unsettled.is_empty() || (self.options.verify == Verify::None && !awaits_shards);
            if tally.changed == 0 && is_settled && !found.links.has_deferred {
                // Other shards may have finished too early to delete their files. Another pass shows which remain.
                let has_foreign_files = reach == Reach::Own && found.surplus.has_foreign_files();
                let deleted = self.mirror(&mut found, reach);
                if has_foreign_files && let Ok(files) = &deleted {
                    summary.deleted += files;
                    reach = Reach::All;
                    passes -= 1;
                    continue;
                }

                // Count each file at most once, even if it was copied again after a change or was shared with
                // other shards.
                summary.copied = summary.copied.min(summary.files);
                self.explain_differences(&found, &tally);

                // Make the copies durable even if the deletion fails, and only then return its error.
                self.finish(found)?;
                summary.deleted += deleted?;
                self.rate_limiter.finish()?;
                return Ok(summary);
            }

            if is_last {
                let error = unsettled_error(&tally.unsettled, found.is_write_only);
                self.finish(found)?;
                return Err(error);
            }
        }
    }

    /// Compares the source with the destination and copies what is missing.
    fn run_pass(&self, is_first: bool, dry_run: Option<&plan::Planned>) -> Result<(Findings, Tally), Error> {
        tracing::debug!(is_first, workers = self.workers(), "comparing both sides and copying");
        let pass = Pass { is_first, work: WorkQueue::new(self.memory_max()), dry_run };
        let mut found = Findings::default();

        thread::scope(|scope| {
            for _ in 0..self.workers() {
                scope.spawn(|| self.work(&pass));
            }
            pass.work.close(self.compare(&pass, &mut found));
        });

        Ok((found, pass.work.into_tally()?))
    }

    /// Says why the destination of a complete transfer does not look like its source.
    fn explain_differences(&self, found: &Findings, tally: &Tally) {
        if !tally.taken.is_empty() && !found.is_write_only {
            let count = tally.taken.count();
            self.report.notice(format_args!(
                "another program has taken {count} of the delivered files from the destination"
            ));
        }

        // This is usual for every shard but the last, so it is not in the report.
        if self.has_kept_surplus.load(Relaxed) {
            progress::warn(
                "other tasks have files to copy; deleting is left to them, or to the next transfer",
            );
        }
    }

    /// Gives directories their attributes, and makes everything durable.
    fn finish(&self, found: Findings) -> Result<(), Error> {
        let sink = &self.endpoints.sink;
        for dir in found.directories.finish()? {
            let dir = dir?;
            match sink.finish_directory(&dir) {
                Err(error) if failures::concerns_one_entry(&error) => {
                    self.report.altered(&dir.path, format_args!("its mode or time was not kept: {error}"));
                }
                finished => finished?,
            }
        }

        sink.sync()
    }

    /// Adds how far the transfer had come when it lost access to a store.
    fn with_progress(&self, error: Error) -> Error {
        let present = self.counts.skipped_files.load(Relaxed);
        let copied = self.counts.done_files.load(Relaxed).saturating_sub(present);
        if error.origin != Origin::Account || copied == 0 {
            return error;
        }

        Error { message: format!("stopped after copying {copied} of the files: {error}"), ..error }
    }

    fn failure(&self, tally: &Tally) -> Error {
        let mut error = tally.failures.to_error(Operation::Copy, self.counts.done_files.load(Relaxed) > 0);
        if self.options.mirror.is_some() {
            error.message.push_str("\nmirroring was not completed because of this");
        }
        error
    }

    /// Total buffer memory for all workers, in bytes.
    fn memory_max(&self) -> u64 {
        self.options.memory.saturating_sub(BASE_MEMORY)
    }

    fn workers(&self) -> usize {
        let buffers = (self.memory_max() / self.part_size).max(1);
        self.options.concurrency.min(usize::try_from(buffers).unwrap_or(usize::MAX))
    }

    /// Returns a source entry with the path that it gets at the destination.
    fn at_destination(&self, mut source: Entry) -> Entry {
        if let Some(name) = &self.endpoints.renamed {
            source.path = name.clone();
            source.raw_path = None;
        }
        source
    }

    /// Adds `bytes` to the reported progress. The progress is capped at the total, because a file may be
    /// copied twice.
    fn add_progress(&self, bytes: u64) {
        let total = self.counts.bytes.load(Relaxed);
        let add = |done: u64| Some((done + bytes).min(total.max(done)));

        // The update cannot fail, because `add` always returns a value.
        let _ = self.counts.done_bytes.try_update(Relaxed, Relaxed, add);
    }
}

/// Returns the error for entries that still differed in the last pass.
fn unsettled_error(paths: &Rejections, is_write_only: bool) -> Error {
    let cause = if is_write_only {
        "exist already or have changed, and the destination cannot be listed; allow listing it, or use other names"
    } else {
        "keep changing, or the destination stores them under other names; exclude them by name or with \
            `older_than`, or back them up with `generations`"
    };
    let count = paths.count();
    let paths = paths.examples();
    Error::new(Kind::Conflict, format!("cannot copy {count} of the files, because they {cause}:\n  {paths}"))
}
