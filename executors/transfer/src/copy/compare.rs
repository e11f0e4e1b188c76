//! Compares the listings of both sides, and decides what to do with each entry.
//!
//! Each pass of a file transfer calls `compare` once, while workers copy the files that it queues. An entry
//! of the source is skipped, rejected, created at once (a directory), counted as present, or queued. A file
//! is also queued if the listings cannot tell whether its copy is current, so that the workers make the
//! necessary requests in parallel. Entries that only the destination has are the *surplus*, which mirroring
//! deletes later.
//!
//! If the transfer is divided among several tasks (*shards*), each sees all entries, but copies, counts and
//! reports only its own share.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};

use super::deliveries::Delivery;
use super::failures::concerns_one_entry;
use super::links::Links;
use super::listing::{Pair, Support};
use super::mirror::Surplus;
use super::queue::{FileJob, JobOutcome};
use super::{Pass, Transfer};
use crate::error::{Error, Kind};
use crate::privacy::{self, Narrowing};
use crate::spec::options::Verify;
use crate::store::sort::Sorter;
use crate::store::{Comparison, Entry, EntryKind, Loss};

/// Maximum number of confirmed copies that are remembered, in about 20 MiB. The sink is asked about others.
const MAX_CONFIRMED: usize = 1_800_000;

/// What one comparison found, apart from the files that it queued.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// True if any file of the source matches the patterns, in whichever shard.
    pub(super) has_files: bool,
    /// True if the destination may be written but not listed.
    pub(super) is_write_only: bool,
    pub(super) surplus: Surplus,
    /// The source's directories, whose attributes are set last.
    pub(super) directories: Sorter,
    /// The directories above the current entry that are created only for the sake of their contents, outermost first.
    missing_parents: Vec<FileJob>,
    pub(super) links: Links,
}

/// The copies that this attempt has written or inspected, so that later passes need no request for them. It
/// holds keyed hashes of the path and both versions, so a change on either side invalidates an entry.
#[derive(Debug, Default)]
pub(super) struct Confirmed {
    hasher: RandomState,
    hashes: Mutex<HashSet<u64>>,
}

impl Confirmed {
    pub(super) fn insert(&self, source: &Entry, version: &str) {
        let mut hashes = self.hashes.lock().unwrap_or_else(PoisonError::into_inner);
        if hashes.len() < MAX_CONFIRMED {
            hashes.insert(self.hash(source, version));
        }
    }

    pub(super) fn contains(&self, source: &Entry, version: &str) -> bool {
        self.hashes.lock().unwrap_or_else(PoisonError::into_inner).contains(&self.hash(source, version))
    }

    fn hash(&self, source: &Entry, version: &str) -> u64 {
        self.hasher.hash_one((source.path_bytes(), source.size, &source.version, version))
    }
}

impl Transfer<'_> {
    /// Lists both sides and queues each file that may differ.
    pub(super) fn compare(&self, pass: &Pass<'_>, found: &mut Findings) -> Result<(), Error> {
        // Without verification, mirroring or `overwrite: never`, a destination that refuses to be listed can be
        // treated as empty.
        let may_be_write_only =
            self.options.verify == Verify::None && self.options.mirror.is_none() && self.options.replace;
        let mut pairs = self.list_both(pass.is_first, || {
            let mut entries = self.endpoints.sink.list(self.filter.prune()).peekable();
            if may_be_write_only && let Some(Err(error)) = entries.peek() {
                found.is_write_only = error.kind == Kind::AccessDenied && concerns_one_entry(error);
            }
            if found.is_write_only {
                return Box::new(std::iter::empty());
            }
            Box::new(entries)
        })?;

        // Every pass checks this, because a server may ignore the mode of a directory that the first one creates.
        let mut narrowing = Narrowing::new(self.endpoints)?;

        let mut deliveries = self.deliveries.cursor()?;
        while let Some(pair) = pairs.next()? {
            match pair {
                Pair::Source { source, existing, has_children } => {
                    let delivery = deliveries.find(&source)?;
                    let job = FileJob { source, existing, delivery };
                    self.compare_entry(pass, found, &mut narrowing, job, has_children)?;
                }
                Pair::Added { .. } => {}
                Pair::Removed { source, existing } => {
                    let delivery = deliveries.find(&source)?;
                    self.record_removed(found, &FileJob { source, existing, delivery })?;
                }
                Pair::Surplus(existing) => self.record_surplus(pass, found, &existing)?,
            }
        }
        Ok(())
    }

    /// Skips or rejects an entry of the source, or passes it on as a directory or a file.
    fn compare_entry(
        &self,
        pass: &Pass<'_>,
        found: &mut Findings,
        narrowing: &mut Narrowing,
        mut job: FileJob,
        has_children: bool,
    ) -> Result<(), Error> {
        let is_narrowed = narrowing.visit(&mut job.source);
        if job.source.is_dir() && !self.close_directory(pass, &job)? {
            narrowing.leave_open(&job.source);
        }

        let FileJob { source, existing, .. } = &job;
        let is_own = self.is_in_shard(source);
        self.record_listed(found, &job)?;
        found.missing_parents.retain(|dir| source.path_bytes().starts_with(dir.source.path_bytes()));

        let belongs_at_destination = match self.admit(source, has_children) {
            Ok(belongs) => belongs,
            // An unreadable directory may contain files of any shard, whose copies would look like surplus.
            // So every shard records the failure, which keeps it from deleting them.
            Err(error) if is_own || is_unreadable(source) => return pass.work.reject(source, &error),
            Err(_) => return Ok(()),
        };
        if !belongs_at_destination {
            // Any existing copy is left in place.
            if self.is_missing_private_dir(&job) {
                found.missing_parents.push(job);
            }
            return Ok(());
        }

        if let Some(existing) = existing
            && let Some(error) = obstruction(existing)
        {
            return pass.work.reject(existing, &error);
        }

        if is_narrowed && is_own {
            self.protect_file(pass, &job)?;
        }

        // A directory that the receiver has taken away comes back only if something is written to it.
        if source.is_dir() && job.is_missing_after_delivery() {
            found.missing_parents.push(job);
            return Ok(());
        }

        // A write would create these directories with the default mode.
        if !job.is_missing_after_delivery() {
            for parent in found.missing_parents.drain(..) {
                self.create_directory(pass, &parent)?;
            }
        }

        if source.is_dir() {
            if is_own {
                self.report_losses(source);
            }
            return self.create_directory(pass, &job);
        }

        self.compare_file(pass, found, job)
    }

    /// Queues a selected file or symlink, unless it is left to another shard or its copy is up to date.
    fn compare_file(&self, pass: &Pass<'_>, found: &mut Findings, mut job: FileJob) -> Result<(), Error> {
        // Another shard's file concerns this one only if its parts are divided among all shards.
        let (is_own, own_parts) = self.shard_of(&job.source);
        if !is_own || own_parts.is_some() {
            self.record_awaited(found, &job)?;
        }

        // Include new files in the destination's total, so that a dry run, every pass and every shard compute the
        // same percentage of files to delete.
        found.surplus.total += u64::from(job.existing.is_none());
        if !is_own && own_parts.is_none() {
            return Ok(());
        }

        self.count_selected(found, &job);
        if pass.is_first && self.is_stale_symlink(&job) {
            job.existing = None;
        }
        if self.link(pass, &mut found.links, &job)? {
            return Ok(());
        }

        // With `exact`, a property that the destination cannot keep is an error, even if an earlier transfer
        // copied the file. A listing may lack some properties, so the first pass has a worker fetch them.
        let needs_all_properties = self.options.exact && pass.is_first;
        if self.comparison(&job) == Comparison::Same && !needs_all_properties {
            self.record_present(pass, &job.source);
            return self.record_found(&job);
        }
        pass.work.add(job)
    }

    /// Returns `true` if an existing symlink is to be replaced for the sake of its attributes. Only the first pass
    /// asks, because it may not be possible to set them.
    fn is_stale_symlink(&self, FileJob { source, existing, .. }: &FileJob) -> bool {
        let sink = &self.endpoints.sink;
        let is_stale = |existing: &Entry| sink.compare(existing, source) == Comparison::Different;
        sink.capabilities().attributes
            && self.options.replace
            && !source.is_file()
            && existing.as_ref().is_some_and(|existing| existing.kind == source.kind && is_stale(existing))
    }

    /// Records an entry of the source's listing, whether or not it will be copied.
    fn record_listed(&self, found: &mut Findings, job: &FileJob) -> Result<(), Error> {
        let FileJob { source, existing, .. } = job;
        if !source.is_dir() && self.filter.matches_path(&source.path) {
            found.has_files = true;
            found.surplus.total += u64::from(existing.is_some());
        }

        if source.is_dir()
            && self.endpoints.sink.capabilities().directories
            && !self.filter.prune().skips(&source.path)
        {
            found.directories.push(source)?;
        }
        Ok(())
    }

    /// Adds this shard's share of a selected file to the totals.
    fn count_selected(&self, found: &mut Findings, job: &FileJob) {
        let share = self.share_of(&job.source);
        found.files += share.files;
        found.bytes += share.bytes;
    }

    /// Counts a file that has left the source since the first listing, or reports it if it was not copied in time.
    /// Mirroring keeps its copy, because the file may have moved to a path that this transfer does not cover.
    fn record_removed(&self, found: &mut Findings, job: &FileJob) -> Result<(), Error> {
        let FileJob { source, existing, .. } = job;
        if source.is_dir() || !self.filter.matches(source)? || self.support(source) != Ok(Support::Copy) {
            return Ok(());
        }

        // For a plain copy, a file that has vanished shows that the source was not empty. A mirror ignores
        // it, so that its guard against an empty source also applies if the source was unmounted during the
        // transfer.
        found.has_files |= self.options.mirror.is_none();
        let is_copied = match (self.comparison(job), existing) {
            _ if job.delivery.has_arrived() => true,
            (Comparison::Unknown, Some(existing)) => self.endpoints.sink.inspect(existing, source)?,
            (comparison, _) => comparison == Comparison::Same,
        };

        let share = self.share_of(source);
        found.surplus.total += 1;
        if is_copied {
            found.files += share.files;
            found.bytes += share.bytes;
        } else if self.is_in_shard(source) {
            self.report.skipped(&source.path, "it was deleted or renamed during the transfer");
        }
        Ok(())
    }

    fn is_missing_private_dir(&self, job: &FileJob) -> bool {
        job.source.is_dir()
            && job.source.mode.is_some_and(privacy::is_private_dir)
            && job.existing.is_none()
            && self.support(&job.source) == Ok(Support::Copy)
    }

    /// Creates a directory before any file in it is queued, so that it is never less private than its source.
    fn create_directory(&self, pass: &Pass<'_>, job: &FileJob) -> Result<(), Error> {
        if job.existing.is_some() || pass.dry_run.is_some() {
            return Ok(());
        }

        let created = self.endpoints.sink.create(&job.source);
        let created = created.and_then(|()| self.deliveries.record(&job.source, Delivery::Written));
        pass.work.record(&job.source, created.map(|()| JobOutcome::Directory))
    }

    /// Compares a file or symlink with the destination's entry, without any I/O.
    pub(super) fn comparison(&self, job: &FileJob) -> Comparison {
        let FileJob { source, existing: Some(existing), .. } = job else { return Comparison::Different };
        if source.kind != existing.kind || source.size != existing.size {
            return Comparison::Different;
        }
        if !source.is_file() {
            return Comparison::Same;
        }

        let renamed = self.endpoints.renamed.as_ref().map(|_| self.at_destination(source.clone()));
        let source = renamed.as_ref().unwrap_or(source);
        let comparison = self.endpoints.sink.compare(existing, source);
        if comparison != Comparison::Same && self.confirmed.contains(source, &existing.version) {
            return Comparison::Same;
        }
        comparison
    }

    /// Remembers that the destination has had a current copy, so that it is not sent if its receiver takes it.
    pub(super) fn record_found(&self, job: &FileJob) -> Result<(), Error> {
        if job.delivery.has_arrived() {
            return Ok(());
        }
        self.deliveries.record(&job.source, Delivery::Found)
    }

    /// Counts a file that needs no copying.
    pub(super) fn record_present(&self, pass: &Pass<'_>, source: &Entry) {
        if !pass.is_first {
            return;
        }

        let share = self.share_of(source);
        self.counts.skipped_files.fetch_add(share.files, Relaxed);
        self.counts.done_files.fetch_add(share.files, Relaxed);
        self.add_progress(share.bytes);

        if self.is_in_shard(source) {
            self.report_losses(&source.clone().without_tier());
        }
    }

    /// Returns the properties of a file that the destination does not keep.
    pub(super) fn losses(&self, source: &Entry) -> Vec<Loss> {
        let mut losses = if source.is_file() { self.endpoints.sink.losses(source) } else { Vec::new() };
        losses.extend(source.properties.unsupported.iter().cloned().map(Loss::Other));
        if !self.endpoints.sink.capabilities().attributes {
            losses.extend(source.attributes.names().map(|name| Loss::Other(name.to_owned())));
        }
        losses
    }

    pub(super) fn report_losses(&self, source: &Entry) {
        let losses: Vec<String> = self.losses(source).iter().map(Loss::to_string).collect();
        if !losses.is_empty() {
            self.report.altered(
                &source.path,
                format_args!("the destination does not keep its {}", losses.join(", ")),
            );
        }
    }
}

pub(super) fn is_unreadable(entry: &Entry) -> bool {
    matches!(entry.kind, EntryKind::Unreadable { .. })
}

/// Returns the error for a destination entry that must not be replaced.
pub(super) fn obstruction(existing: &Entry) -> Option<Error> {
    let message = match &existing.kind {
        EntryKind::File | EntryKind::Directory | EntryKind::Symlink { .. } => return None,
        EntryKind::Special { description } => {
            format!("cannot replace {}: it is a {description}; delete or exclude it", existing.path)
        }
        EntryKind::Unreadable { reason } => reason.clone(),
    };
    Some(Error::new(Kind::Rejected, message))
}
