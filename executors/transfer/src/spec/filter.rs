//! Selects the entries of a directory by path, size and age.
//!
//! `Filter` applies a spec's [`Selection`] and its limits to each listed entry. `Prune` uses the same selection
//! to tell a store which directories it need not list at all. Paths are relative to the listed directory, and
//! those of directories end with a slash.

use std::sync::Arc;

use berth_transfer_spec::Store;
use berth_transfer_spec::selection::Selection;
use jiff::{SignedDuration, Timestamp};

use crate::error::{Error, Kind, Origin};
use crate::report::Report;
use crate::spec::options::{Limits, Options};
use crate::spec::{TransferSpec, location};
use crate::store::{self, Entries, Entry, EntryKind, Source, sort};

/// Selects entries by their relative paths, and files also by size and age.
#[derive(Debug)]
pub(crate) struct Filter {
    selection: Arc<Selection>,
    limits: Limits,
    /// The time against which file ages are measured. It is fixed so that ages do not change during a
    /// transfer.
    now: Timestamp,
}

/// Tells a listing which directories it need not read. The default skips none.
#[derive(Debug, Clone, Default)]
pub struct Prune(Arc<Selection>);

impl Prune {
    /// Returns `true` if nothing below a directory is selected. `dir` ends with a slash.
    pub fn skips(&self, dir: &str) -> bool {
        self.0.skips(dir)
    }
}

impl Filter {
    /// Creates a filter from the patterns and limits in `options`.
    ///
    /// # Errors
    /// Returns an error if a pattern is invalid.
    pub(crate) fn new(options: &Options) -> Result<Filter, Error> {
        let selection = Selection::new(&options.include, &options.exclude)?;
        Ok(Filter::as_of(selection, options.limits.clone(), Timestamp::now()))
    }

    /// Creates a filter that measures ages against `now`.
    pub(crate) fn as_of(selection: Selection, limits: Limits, now: Timestamp) -> Filter {
        Filter { selection: Arc::new(selection), limits, now }
    }

    /// Returns `true` if files are selected by size or age.
    pub(crate) fn has_limits(&self) -> bool {
        self.limits != Limits::default()
    }

    pub(crate) fn prune(&self) -> Prune {
        Prune(self.selection.clone())
    }

    /// Lists a transfer's source in any order, including entries that are not selected. A source that is
    /// missing or has no entries at all is an error, unless the spec allows it.
    pub(crate) fn source_entries<'a>(&self, source: &'a dyn Source, spec: &TransferSpec) -> Entries<'a> {
        let entries = store::without_root(source.list(self.prune()));
        if spec.options.allow_empty {
            return store::empty_if_missing(entries);
        }
        // A generation is empty only if its backup has allowed that.
        if spec.snapshot.is_some() {
            return entries;
        }

        let mut entries = entries.peekable();
        if entries.peek().is_none() {
            return Box::new(std::iter::once(Err(empty_source_error("copy", spec))));
        }
        Box::new(entries)
    }

    /// Like [`Filter::list`], but applies the spec's rule for an empty source.
    pub(crate) fn source_files(self, source: &dyn Source, spec: &TransferSpec) -> Entries<'static> {
        self.files(self.source_entries(source, spec), &spec.report)
    }

    /// Lists the selected regular files of `source`, sorted by path. Selected symlinks and special files are
    /// reported as skipped, and a selected entry that is unreadable is an error.
    pub(crate) fn list(self, source: &dyn Source, report: &Report) -> Entries<'static> {
        self.files(source.list(self.prune()), report)
    }

    /// Like [`Filter::list`], for a caller that only asks what has arrived. It skips unfinished copies.
    pub(crate) fn list_finished(self, source: &dyn Source, report: &Report) -> Entries<'static> {
        let entries = source.list(self.prune()).map(|entry| -> Result<Entry, Error> {
            let mut entry = entry?;
            if entry.is_unfinished() {
                entry.kind = EntryKind::Special { description: "pending or failed copy".to_owned() };
            }
            Ok(entry)
        });
        self.files(Box::new(entries), report)
    }

    fn files(&self, entries: Entries<'_>, report: &Report) -> Entries<'static> {
        let selected = entries.filter_map(|entry| match entry {
            Ok(entry) => self.select_file(entry, report).transpose(),
            Err(error) => Some(Err(error)),
        });
        sort::sorted(selected).unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
    }

    /// Returns the entry if it is a selected regular file. Reports a selected symlink or special file as skipped.
    fn select_file(&self, entry: Entry, report: &Report) -> Result<Option<Entry>, Error> {
        if !self.matches(&entry)? {
            return Ok(None);
        }

        match &entry.kind {
            EntryKind::File => return Ok(Some(entry)),
            EntryKind::Directory => {}
            EntryKind::Symlink { .. } => report.skipped(&entry.path, "it is a symlink"),
            EntryKind::Special { description } => {
                report.skipped(&entry.path, format_args!("it is a {description}"));
            }
            EntryKind::Unreadable { reason } => return Err(Error::new(Kind::Rejected, reason)),
        }
        Ok(None)
    }

    /// Returns `true` if an entry is selected by path, size and age.
    ///
    /// # Errors
    /// Returns an error if there is an age limit and the entry is a file without a modification time.
    pub(crate) fn matches(&self, entry: &Entry) -> Result<bool, Error> {
        match &entry.kind {
            // The contents of an unreadable directory are unknown, so it is selected if anything below it
            // could be.
            EntryKind::Unreadable { .. } if entry.path.ends_with('/') => {
                Ok(!self.selection.skips(&entry.path))
            }
            _ if !self.matches_path(&entry.path) => Ok(false),
            EntryKind::Unreadable { .. } => Ok(true),
            // Size and age limits select files, so directories are created only for those files.
            EntryKind::Directory => Ok(!self.has_limits()),
            EntryKind::File | EntryKind::Symlink { .. } | EntryKind::Special { .. } => {
                self.matches_limits(entry)
            }
        }
    }

    /// Returns `true` if the patterns select a path. This alone decides which entries of a destination a transfer
    /// may delete, count or verify, because the limits describe the files of the source.
    pub(crate) fn matches_path(&self, path: &str) -> bool {
        self.selection.contains(path)
    }

    fn matches_limits(&self, entry: &Entry) -> Result<bool, Error> {
        let Limits { min_size, max_size, newer_than, older_than } = self.limits;
        if entry.size < min_size || max_size.is_some_and(|max| entry.size > max) {
            return Ok(false);
        }
        if newer_than.is_none() && older_than.is_none() {
            return Ok(true);
        }

        let modified = entry.modified.ok_or_else(|| {
            let cause = "the source reports no modification time; remove `newer_than` and `older_than`";
            Error::new(Kind::Rejected, format!("cannot select {} by age: {cause}", entry.path))
        })?;
        let age = self.now.duration_since(modified).max(SignedDuration::ZERO).unsigned_abs();
        Ok(newer_than.is_none_or(|max| age <= max) && older_than.is_none_or(|min| age >= min))
    }
}

/// Returns the error for a source without files. `verb` completes the phrase "cannot ... SOURCE".
pub(crate) fn empty_source_error(verb: &str, spec: &TransferSpec) -> Error {
    let source = location::masked(&spec.from);
    let remedy = "check the name and the mount, or set `allow_empty` (`--allow-empty`)";
    let origin = if Store::of(&spec.from) == Some(Store::Disk) { Origin::FileSystem } else { Origin::Other };
    Error::new(Kind::NotFound, format!("cannot {verb} {source}: it has no files; {remedy}"))
        .with_origin(origin)
}

/// Lists all regular files of `source`, sorted by path, and ignores its other entries.
pub(crate) fn all_files(source: &dyn Source) -> Entries<'_> {
    match Filter::new(&Options::default()) {
        Ok(filter) => filter.list(source, &Report::default()),
        Err(error) => Box::new(std::iter::once(Err(error))),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn matches_sizes_and_known_ages() {
        let minute = Duration::from_secs(60);
        let limits = Limits { min_size: 2, max_size: Some(4), newer_than: Some(minute), older_than: None };
        let filter = Filter::new(&Options { limits, ..Options::default() }).unwrap();
        let matches = |size, modified| filter.matches(&Entry { size, modified, ..Entry::default() });
        assert_eq!(
            [1, 2, 4, 5].map(|size| matches(size, Some(filter.now)).unwrap()),
            [false, true, true, false]
        );
        assert_eq!(matches(3, Some(Timestamp::UNIX_EPOCH)), Ok(false));
        assert_eq!(matches(3, None).unwrap_err().kind, Kind::Rejected);
    }
}
