//! Verifies a finished transfer by reading the source and the destination again and comparing them. It relies
//! on none of the versions and fingerprints by which the copy recognizes unchanged files.
//!
//! The calling thread lists the files and sends them through a bounded channel to workers, which read them.
//! Differences are collected, and reported together at the end.
//!
//! Verification also yields the *data version*, a digest of the names and contents of the destination's
//! selected files. It is a sum of per-file digests, so the order in which workers finish does not matter.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;

use super::Transfer;
use super::compare::{is_unreadable, obstruction};
use super::deliveries::Delivery;
use super::failures::concerns_one_entry;
use super::listing::Pair;
use super::worker::resize;
use crate::copy::digest::DigestSum;
use crate::error::{Error, Kind, Rejections};
use crate::privacy::Narrowing;
use crate::store::{Entry, EntryKind, Source};
use crate::task::shutdown;

/// Why a file that its receiver has taken fails verification.
const TAKEN: &str =
    "it was delivered, and then taken away; remove `verify: read_back` if the receiver collects files";

/// The result of a successful verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Verification {
    pub files: u64,
    pub bytes: u64,
    /// Order-independent sum of one digest per file or symlink, covering its name and content.
    data_version: DigestSum,
    /// True if the destination has additional files, which are not included in `data_version`.
    has_extra_files: bool,
}

impl Verification {
    /// Returns the result of verifying something other than a plain copy. It has no data version.
    pub(crate) fn of(files: u64, bytes: u64) -> Verification {
        Verification { files, bytes, has_extra_files: true, ..Verification::default() }
    }

    fn add(&mut self, entry: &Entry, content: &blake3::Hash) {
        self.files += 1;
        self.bytes += entry.size;

        let file = blake3::Hasher::new().update(content.as_bytes()).update(entry.path_bytes()).finalize();
        self.data_version.add(&file);
    }

    /// Returns a digest of the entire destination, or `None` if it has files that were not compared.
    pub fn data_version(&self) -> Option<String> {
        (!self.has_extra_files).then(|| self.data_version.to_string())
    }
}

/// A file or symlink at the destination, and its source unless only the destination is read.
struct Check {
    source: Option<Entry>,
    copied: Entry,
}

/// The files that have passed and failed so far.
#[derive(Default)]
struct Checked {
    verification: Verification,
    rejections: Rejections,
}

/// The results so far, shared by the workers.
#[derive(Default)]
struct Results(Mutex<Checked>);

impl Results {
    fn lock(&self) -> MutexGuard<'_, Checked> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn reject(&self, entry: &Entry, reason: impl std::fmt::Display) {
        self.lock().rejections.add(format!("{}: {reason}", entry.path));
    }
}

impl Transfer<'_> {
    /// Reads the copied files back from the destination. If `with_source` is true, also compares them with
    /// the source files.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or, when comparing, if a source file is missing from the
    /// destination or differs from its copy.
    pub fn verify(&self, destination: &dyn Source, with_source: bool) -> Result<Verification, Error> {
        let (sender, receiver) = mpsc::sync_channel(self.workers());
        let results = Results::default();

        thread::scope(|scope| {
            // The receiver is dropped with the last worker, so the sender cannot block after all workers have
            // failed.
            let receivers = std::iter::repeat_n(Arc::new(Mutex::new(receiver)), self.workers());
            let results = &results;
            let spawn = |checks: Arc<_>| scope.spawn(move || self.run_checks(&checks, destination, results));
            let workers: Vec<_> = receivers.map(spawn).collect();

            let send = move |check| sender.send(check).map_err(|_| Error::stopped());
            let listed = if with_source {
                self.list_pairs(destination, results, send)
            } else {
                self.list_copies(destination, results, send)
            };

            // A worker's error comes first, because it may be the reason why sending failed.
            for worker in workers {
                worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            listed
        })?;

        let Checked { verification, rejections } = &*results.lock();
        if rejections.is_empty() {
            return Ok(*verification);
        }

        let count = rejections.count();
        let named = rejections.examples();
        let help = "to repair a file that differs, delete it at the destination and run the transfer again";
        let text = format!("{count} of the files at the destination failed verification:\n  {named}\n{help}");
        Err(Error::new(Kind::Rejected, text))
    }

    fn run_checks(
        &self,
        checks: &Mutex<mpsc::Receiver<Check>>,
        destination: &dyn Source,
        results: &Results,
    ) -> Result<(), Error> {
        let mut buffer = Vec::new();
        loop {
            let next = checks.lock().unwrap_or_else(PoisonError::into_inner).recv();
            let Ok(check) = next else { return Ok(()) };
            match self.check(&check, destination, &mut buffer) {
                Ok(content) => results.lock().verification.add(&check.copied, &content),
                Err(error) if concerns_one_entry(&error) => results.reject(&check.copied, error),
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends all files of the destination to the workers.
    fn list_copies(
        &self,
        destination: &dyn Source,
        results: &Results,
        send: impl Fn(Check) -> Result<(), Error>,
    ) -> Result<(), Error> {
        for copied in destination.list(self.filter.prune()) {
            let copied = copied?;
            match obstruction(&copied) {
                Some(error) if is_unreadable(&copied) && self.filter.matches(&copied)? => {
                    results.reject(&copied, error)
                }
                _ if self.is_in_data_version(&copied) => send(Check { source: None, copied })?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends the source's files and their copies to the workers.
    fn list_pairs(
        &self,
        destination: &dyn Source,
        results: &Results,
        send: impl Fn(Check) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let list = || crate::store::empty_if_missing(destination.list(self.filter.prune()));
        let mut pairs = self.list_both(false, list)?;
        let mut deliveries = self.deliveries.cursor()?;
        let mut narrowing = Narrowing::new(self.endpoints)?;
        while let Some(mut pair) = pairs.next()? {
            if let Pair::Source { source, .. } = &mut pair {
                narrowing.visit(source);
            }

            // `unchecked` is the destination's entry if it is neither verified nor rejected. Such a file is
            // no error, but the data version would not cover it, and is therefore withheld.
            let unchecked = match pair {
                Pair::Surplus(existing)
                    if self.options.mirror.is_some()
                        && !self.has_kept_surplus.load(Relaxed)
                        && self.is_in_data_version(&existing)
                        && !self.is_omitted_from_source(&existing) =>
                {
                    results.reject(&existing, "not in the source");
                    None
                }
                Pair::Surplus(existing) => Some(existing),
                Pair::Added { existing } | Pair::Removed { existing, .. } => existing,
                Pair::Source { source, existing, .. } if !self.should_verify(&source) => existing,
                Pair::Source { source, existing, has_children } => {
                    let delivery = deliveries.find(&source)?;
                    match (self.admit(&source, has_children), existing) {
                        (Ok(false), existing) => existing,
                        (Ok(true), existing) if delivery == Delivery::Withheld => existing,
                        (Ok(true), Some(copied)) if copied.is_dir() => None,
                        (Ok(true), Some(copied)) => {
                            // The data version goes by paths, whereas the names of one file share a shard.
                            results.lock().verification.has_extra_files |=
                                !self.is_in_data_version(&copied) && source.attributes.link.is_some();
                            send(Check { source: Some(source), copied })?;
                            None
                        }
                        (Ok(true), None) => {
                            let reason = if delivery.has_arrived() { TAKEN } else { "missing" };
                            results.reject(&self.at_destination(source), reason);
                            None
                        }
                        (Err(error), _) => {
                            results.reject(&source, error);
                            None
                        }
                    }
                }
            };

            let is_extra = unchecked.is_some_and(|entry| self.is_in_data_version(&entry));
            results.lock().verification.has_extra_files |= is_extra;
        }
        Ok(())
    }

    /// Returns true if the data version must cover this entry of the destination.
    fn is_in_data_version(&self, copied: &Entry) -> bool {
        matches!(copied.kind, EntryKind::File | EntryKind::Symlink { .. })
            && self.filter.matches_path(&copied.path)
            && self.should_verify(&Entry { size: copied.size, ..Entry::at(copied.path_bytes().to_vec()) })
    }

    /// Returns `true` if this task is responsible for verifying the file. A file that is split across tasks
    /// is verified by the array's first task, because it is complete only once that task has finished.
    fn should_verify(&self, entry: &Entry) -> bool {
        let Some(shard) = self.options.shard else { return true };
        let (has_file, split) = self.shard_of(entry);
        if split.is_some() { shard.index == 0 } else { has_file }
    }

    /// Returns the digest of a file or of a symlink's target, if the copy equals its source.
    fn check(
        &self,
        check: &Check,
        destination: &dyn Source,
        buffer: &mut Vec<u8>,
    ) -> Result<blake3::Hash, Error> {
        let Check { source, copied } = check;
        if let Some(error) = obstruction(copied) {
            return Err(error);
        }
        if source.as_ref().is_some_and(|source| source.kind != copied.kind) {
            return Err(difference("file type or symlink target differs"));
        }

        if let EntryKind::Symlink { target } = &copied.kind {
            return Ok(blake3::Hasher::new_derive_key("berth symlink target").update(target).finalize());
        }

        let digest = self.read_both(source.as_ref(), copied, destination, buffer)?;
        if let Some(source) = source {
            self.check_properties(source, copied, destination)?;
        }
        Ok(digest)
    }

    /// Checks that the copy has every property of its source that is not reported as lost.
    fn check_properties(
        &self,
        source: &Entry,
        copied: &Entry,
        destination: &dyn Source,
    ) -> Result<(), Error> {
        let source = self.with_properties(source)?.ok_or_else(|| difference("the source has changed"))?;
        let source = source.without_tier();
        self.report_losses(&source);

        if !source.properties.names(&source.path).is_empty() {
            let found = destination.properties(copied)?.unwrap_or_default();
            let losses = self.losses(&source);
            let mut changed = source.properties.missing_in(&found, &source.path).into_iter();
            if let Some(property) = changed.find(|property| !losses.iter().any(|loss| loss.covers(property)))
            {
                return Err(difference(&format!("{property} not as in the source")));
            }
        }

        // Only local files have both an owner and a mode, and some file systems ignore a change of mode.
        let permissions = |entry: &Entry| entry.owner.and(entry.mode).map(|mode| mode & 0o777);
        if let Some(expected) = permissions(&source)
            && let Some(found) = permissions(copied)
            && expected != found
        {
            self.report.altered(&source.path, format_args!("its mode is {found:o} instead of {expected:o}"));
        }
        Ok(())
    }

    /// Reads a file at the destination and returns its digest.
    ///
    /// # Errors
    /// Returns [`Kind::Rejected`] if there is a `source` and the file differs from it.
    pub(super) fn read_both(
        &self,
        source: Option<&Entry>,
        copied: &Entry,
        destination: &dyn Source,
        buffer: &mut Vec<u8>,
    ) -> Result<blake3::Hash, Error> {
        if source.is_some_and(|source| source.size != copied.size) {
            return Err(difference("size differs"));
        }

        let mut digest = blake3::Hasher::new();
        let mut at = 0;
        while at < copied.size {
            shutdown::check()?;
            // The two sides share the memory of one part.
            let length = (self.part_size / 2).min(copied.size - at);
            self.rate_limiter.acquire(length)?;
            let half = usize::try_from(length).expect("a part fits in memory");
            resize(buffer, 2 * half);
            let (found, expected) = buffer.split_at_mut(half);

            destination.read(copied, at, found)?.ok_or_else(|| difference("it changed while being read"))?;
            if let Some(source) = source {
                self.endpoints
                    .source
                    .read(source, at, expected)?
                    .ok_or_else(|| difference("the source has changed"))?;
                if found != expected {
                    return Err(difference("content differs"));
                }
            }

            digest.update(found);
            at += length;
        }
        Ok(digest.finalize())
    }
}

fn difference(text: &str) -> Error {
    Error::new(Kind::Rejected, text)
}
