//! Mirroring: deletes the entries that exist only at the destination.
//!
//! These entries are the *surplus*. The comparison collects them with `record_surplus`, and `mirror` deletes
//! them once everything has been copied. Only those that are in the way of a write are deleted earlier.
//!
//! Two checks guard against a wrong or unmounted source. Nothing is deleted if the source has no files
//! (unless `allow_empty` is set), or if the surplus exceeds the percentage in the `mirror` option. With a
//! limit of 10% and 200 selected files at the destination, 20 can be deleted, whereas 21 fail the transfer.
//!
//! The tasks of an array list the source at different times, so one may see a renamed file under its new name, while
//! the task that would copy that name has only seen the old one. A task therefore deletes only if its listings show
//! that the others have copied its source files too. The last one to finish deletes what the others have had to leave.

use std::sync::atomic::Ordering::Relaxed;

use jiff::Timestamp;

use super::compare::{Findings, is_unreadable, obstruction};
use super::failures::{Failures, Operation, concerns_one_entry};
use super::queue::FileJob;
use super::{Pass, Transfer};
use crate::error::{Error, Kind};
use crate::spec::filter::empty_source_error;
use crate::store::sort::Sorter;
use crate::store::{Comparison, Entry};

/// The entries that mirroring deletes.
#[derive(Debug, Default)]
pub(super) struct Surplus {
    pub(super) entries: Sorter,
    /// Number of entries other than directories.
    pub(super) files: u64,
    /// Number of selected files at the destination.
    pub(super) total: u64,
    /// Number of `files` that are assigned to this shard.
    pub(super) own_files: u64,
    awaited: Awaited,
}

/// The source files that other shards have yet to copy. A surplus file may be the only copy of one of them.
#[derive(Debug, Default)]
struct Awaited {
    /// One of them is missing although it is older than this attempt. Any surplus file may be a version of it.
    has_old_file: bool,
    /// The size of the largest of the others, which are new or replace a file. A source that is in use always has some,
    /// so they protect only the files that they may have grown from.
    largest_size: Option<u64>,
}

impl Awaited {
    fn protects(&self, surplus: &Entry) -> bool {
        self.has_old_file || (!surplus.is_dir() && self.largest_size.is_some_and(|size| surplus.size <= size))
    }
}

impl Surplus {
    /// Returns `true` if there are files of other shards that may be safe to delete.
    pub(super) fn has_foreign_files(&self) -> bool {
        self.files > self.own_files && !self.awaited.has_old_file
    }
}

/// The surplus entries that a shard deletes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// Those that are assigned to it, so that shards which finish together share the work.
    Own,
    All,
}

/// What a deletion removed.
#[derive(Debug, Default)]
pub(super) struct Removed {
    pub(super) files: u64,
    /// True if there was any entry to remove, including a directory.
    pub(super) any: bool,
}

impl Transfer<'_> {
    /// Counts an entry that exists only at the destination and marks it for deletion, if the filter selects it.
    pub(super) fn record_surplus(
        &self,
        pass: &Pass<'_>,
        found: &mut Findings,
        entry: &Entry,
    ) -> Result<(), Error> {
        if self.options.mirror.is_none() {
            return Ok(());
        }

        if self.is_omitted_from_source(entry) {
            return Ok(());
        }
        if is_unreadable(entry) {
            return match obstruction(entry) {
                Some(error) if self.filter.matches(entry)? => pass.work.reject(entry, &error),
                _ => Ok(()),
            };
        }
        if !self.filter.matches_path(&entry.path) {
            return Ok(());
        }

        let files = u64::from(!entry.is_dir());
        found.surplus.total += files;
        found.surplus.files += files;
        found.surplus.own_files += u64::from(!entry.is_dir() && self.has_path(entry));
        found.surplus.entries.push(entry)
    }

    /// Notes a selected file that another shard completes, if the destination does not have it yet.
    pub(super) fn record_awaited(&self, found: &mut Findings, job: &FileJob) -> Result<(), Error> {
        let FileJob { source, existing, .. } = job;
        let awaited = &mut found.surplus.awaited;
        if self.options.mirror.is_none() || awaited.has_old_file {
            return Ok(());
        }

        let is_old = source.modified.is_none_or(|modified| modified < self.started);
        if existing.is_none() && is_old {
            awaited.has_old_file = true;
        } else if existing.is_none() || (self.options.replace && self.is_outdated(job)?) {
            awaited.largest_size = awaited.largest_size.max(Some(source.size));
        }
        Ok(())
    }

    /// Returns `true` if another shard has yet to replace an existing file. The stores are asked only if something is
    /// to be deleted, and the times suggest it.
    fn is_outdated(&self, job: &FileJob) -> Result<bool, Error> {
        let FileJob { source, existing: Some(existing), .. } = job else { return Ok(false) };
        let comparison = self.comparison(job);
        if comparison != Comparison::Unknown {
            return Ok(comparison == Comparison::Different);
        }

        let millisecond = |entry: &Entry| entry.modified.map(Timestamp::as_millisecond);
        let is_suspect = millisecond(source) != millisecond(existing)
            && source.changed.or(source.modified) >= existing.modified;
        if !is_suspect || !self.has_surplus.load(Relaxed) {
            return Ok(false);
        }

        let Some(source) = self.with_properties(source)? else { return Ok(true) };
        Ok(!self.endpoints.sink.inspect(existing, &source)?)
    }

    /// Returns `true` for an entry that the backup which is being restored may have left out on purpose.
    pub(super) fn is_omitted_from_source(&self, entry: &Entry) -> bool {
        let Some(snapshot) = &self.spec.snapshot else { return false };
        self.filter.matches_path(&entry.path) && snapshot.may_omit(entry)
    }

    /// Returns the error for a deletion that the options do not allow.
    pub(super) fn deletion_error(&self, found: &Findings) -> Option<Error> {
        let Surplus { files, total, .. } = &found.surplus;
        let percent = self.options.mirror?;
        if *files > 0 && !found.has_files && !self.options.allow_empty {
            return Some(empty_source_error("mirror", self.spec));
        }
        if files * 100 <= total * percent {
            return None;
        }

        let has_patterns = !self.options.include.is_empty() || !self.options.exclude.is_empty();
        let noun = if has_patterns { "selected files" } else { "files" };
        let count = format!("{files} of the {total} {noun} at the destination");
        let message = format!("{count} are not in the source, which is more than {percent}%");
        Some(Error::new(Kind::Conflict, message))
    }

    /// Deletes the surplus entries that are safe to delete, and returns the number of files among them.
    pub(super) fn mirror(&self, found: &mut Findings, reach: Reach) -> Result<u64, Error> {
        let awaited = std::mem::take(&mut found.surplus.awaited);

        // Every shard tries to delete a directory, because any may be the one that empties it.
        let is_in_reach = |entry: &Entry| reach == Reach::All || entry.is_dir() || self.has_path(entry);
        let removed =
            self.remove_surplus(found, |entry| is_in_reach(entry) && !awaited.protects(entry))?.files;

        self.has_kept_surplus.store(removed < found.surplus.files, Relaxed);
        Ok(removed)
    }

    /// Deletes the surplus entries that prevented a write, because a file has become a directory or the reverse.
    pub(super) fn remove_obstacles(
        &self,
        found: &mut Findings,
        failures: &Failures,
    ) -> Result<Removed, Error> {
        // If a part of a listing was unreadable, entries may look like surplus although the source has them.
        if failures.has_unreadable || self.deletion_error(found).is_some() {
            return Ok(Removed::default());
        }

        let is_below =
            |path: &[u8], dir: &[u8]| path.strip_prefix(dir).is_some_and(|rest| rest.starts_with(b"/"));
        self.remove_surplus(found, |entry| {
            let surplus = entry.path_bytes();
            failures.unwritten.iter().any(|path| is_below(path, surplus) || is_below(surplus, path))
        })
    }

    fn remove_surplus(
        &self,
        found: &mut Findings,
        selects: impl Fn(&Entry) -> bool,
    ) -> Result<Removed, Error> {
        if let Some(error) = self.deletion_error(found) {
            return Err(Error::new(error.kind, format!("{error}; nothing was deleted")));
        }

        let mut removed = Removed::default();
        let mut failures = Failures::default();
        let mut remove = |entry: &Entry| -> Result<(), Error> {
            removed.any = true;
            // Continue after a failure of one entry, unless nothing could be deleted so far and the failures
            // suggest that the rest would fail too.
            let is_hopeless = removed.files == 0 && failures.is_systematic();
            match self.endpoints.sink.remove(entry) {
                Ok(()) => removed.files += u64::from(!entry.is_dir()),
                Err(error) if concerns_one_entry(&error) && !is_hopeless => failures.add(&entry.path, &error),
                Err(error) => return Err(error),
            }
            Ok(())
        };

        // Entries come in sorted order, so a directory precedes its contents, but it must be deleted after
        // them. It waits on this stack until an entry outside of it comes up.
        let mut dirs = Vec::<Entry>::new();
        for entry in std::mem::take(&mut found.surplus.entries).finish()? {
            let entry = entry?;
            if !selects(&entry) {
                continue;
            }
            while let Some(dir) = dirs.pop_if(|dir| !entry.path_bytes().starts_with(dir.path_bytes())) {
                remove(&dir)?;
            }
            if entry.is_dir() {
                dirs.push(entry);
            } else {
                remove(&entry)?;
            }
        }
        dirs.iter().rev().try_for_each(remove)?;

        if !failures.is_empty() {
            return Err(failures.to_error(Operation::Delete, removed.files > 0));
        }
        Ok(removed)
    }
}
