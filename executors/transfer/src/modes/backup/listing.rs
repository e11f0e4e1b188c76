//! Lists what a backup selects, and pairs it with the records of an earlier generation. It also compares
//! the filters of a restore with those of the backup.
//!
//! A *generation* is the result of one backup, and its manifest has one record per entry, sorted by path.
//! `select` yields the source's entries in the same order, so a `Cursor` can find each entry's previous
//! record in a single pass, without holding either side in memory.

use std::iter::Peekable;
use std::sync::atomic::Ordering::Relaxed;

use berth_transfer_spec::selection;
use jiff::Timestamp;

use super::bookmark::is_bookmark;
use super::manifest::{Manifest, Record};
use super::owners;
use crate::error::{Error, Kind};
use crate::spec::filter::Filter;
use crate::spec::options::Options;
use crate::spec::{TransferSpec, location};
use crate::store::sort::{self, Sorter};
use crate::store::{Entries, Entry, EntryKind, Source};
use crate::task::progress::{self, Counts};

/// Lists the selected entries of the source and the directories above them, sorted by path.
///
/// # Errors
/// Returns [`Kind::NotFound`] if no file is selected and the spec does not allow that.
pub(super) fn select(spec: &TransferSpec, source: &dyn Source, counts: &Counts) -> Result<Selection, Error> {
    let filter = Filter::new(&spec.options)?;
    location::ensure_separate(spec, &filter.prune())?;

    // With `allow_empty`, a source that does not exist counts as empty.
    let mut listed = source.list(filter.prune()).peekable();
    listed.next_if(|first| {
        spec.options.allow_empty && matches!(first, Err(Error { kind: Kind::NotFound, .. }))
    });

    let mut sorter = Sorter::default();
    let mut is_empty = true;
    let mut ownerless = 0;
    for entry in listed {
        let mut entry = entry?;
        // Keep all directories for now: only the sorted listing shows which have selected contents. The
        // exception is the empty path, an object store's marker for the listed directory itself.
        let is_kept = if entry.is_dir() { !entry.path.is_empty() } else { filter.matches(&entry)? };
        if !is_kept {
            continue;
        }

        ownerless += u64::from(owners::forget_temporary(&mut entry.owner));
        is_empty &= entry.is_dir() || matches!(entry.kind, EntryKind::Special { .. });
        counts.files.fetch_add(is_counted(&entry).into(), Relaxed);
        counts.bytes.fetch_add(entry.size, Relaxed);
        sorter.push(&entry)?;
    }

    counts.is_listed.store(true, Relaxed);
    if ownerless > 0 {
        progress::warn(&format!(
            "entries that appear to belong to this run's temporary user are stored without an owner ({ownerless}); \
             they will belong to whoever restores them"
        ));
    }
    if is_empty {
        accept_empty(spec)?;
    }

    Ok(Selection {
        sorted: sorter.finish()?,
        filter,
        last_path: None,
        parents: Vec::new(),
        ready: Vec::new(),
    })
}

/// Fails unless the spec allows an empty generation. Empty generations would displace the good ones.
pub(super) fn accept_empty(spec: &TransferSpec) -> Result<(), Error> {
    if spec.options.allow_empty {
        return Ok(());
    }

    let cause = "it has no files, so the older generations were kept";
    let remedy = "check the name and the mount, or set `allow_empty` (`--allow-empty`)";
    Err(Error::new(
        Kind::NotFound,
        format!("cannot back up {}: {cause}; {remedy}", location::masked(&spec.from)),
    ))
}

/// Lists the selected files and symlinks of the generation that `spec` has as its source.
pub(crate) fn files_of_generation(spec: &TransferSpec) -> Result<Entries<'static>, Error> {
    let filter = Filter::new(&spec.options)?;
    let source = location::source(spec)?;

    let mut files = Sorter::default();
    for entry in source.list(filter.prune()) {
        let entry = entry?;
        if !filter.matches(&entry)? {
            continue;
        }

        super::capture::report_omission(&spec.report, &entry);
        if is_counted(&entry) {
            files.push(&entry)?;
        }
    }
    files.finish()
}

/// Fails if the filters of a restore match nothing in a generation that has files, and reports each `include`
/// pattern that matches nothing. It looks at the files of all shards, because one shard may well have none.
pub(super) fn ensure_matches(spec: &TransferSpec, manifest: &Manifest) -> Result<(), Error> {
    let Options { include, exclude, allow_empty, .. } = &spec.options;
    let filter = Filter::new(&spec.options)?;
    let has_filters = !include.is_empty() || !exclude.is_empty() || filter.has_limits();
    if !has_filters || *allow_empty || manifest.trailer.files == 0 {
        return Ok(());
    }

    let mut unmatched = Vec::new();
    for pattern in include {
        unmatched.push((pattern, selection::Selection::new(std::slice::from_ref(pattern), &[])?));
    }

    let mut has_match = false;
    for record in manifest.records() {
        let entry = record?.entry;
        // A directory is a match only if the user has asked for it, not if it is all that `exclude` has left.
        has_match |= filter.matches(&entry)? && (!entry.is_dir() || !include.is_empty());
        unmatched.retain(|(_, pattern)| !pattern.contains(&entry.path));
        if has_match && unmatched.is_empty() {
            return Ok(());
        }
    }

    let name = &manifest.name;
    if !has_match {
        let remedy = format!("list its files with `berth transfer ls --generation {name} {}`", spec.from);
        let message = format!("cannot restore generation {name}: the filters match nothing in it; {remedy}");
        return Err(Error::new(Kind::NotFound, message));
    }
    for (pattern, _) in unmatched {
        spec.report.notice_unless_exact(format_args!("`{pattern}` matches nothing in generation {name}"))?;
    }
    Ok(())
}

/// Tells which entries the backup of a generation has left out on purpose, so that a mirror keeps them.
#[derive(Debug)]
pub(super) struct Omissions(Filter);

impl Omissions {
    pub(super) fn of(Manifest { trailer, .. }: &Manifest) -> Result<Omissions, Error> {
        let started = Timestamp::from_nanosecond(trailer.started_ns.into()).unwrap_or_default();
        trailer.scope.filter(started).map(Omissions)
    }

    /// Returns `true` if the backup may have left out an entry of the destination.
    pub(super) fn may_contain(&self, entry: &Entry) -> bool {
        let Omissions(filter) = self;
        filter.has_limits() || !filter.matches_path(&entry.path)
    }

    /// Fails if a mirror cannot tell whether to delete a file: one that the generation lacks, and that is within the
    /// backup's size and age limits at the destination, but need not have been at the source.
    pub(super) fn ensure_decidable(&self, spec: &TransferSpec, manifest: &Manifest) -> Result<(), Error> {
        let Omissions(backed_up) = self;
        if spec.options.mirror.is_none() || !backed_up.has_limits() {
            return Ok(());
        }

        let restored = Filter::new(&spec.options)?;
        let sink = location::open(spec)?.sink;
        let mut cursor = Cursor::new(Some(manifest));
        for found in sort::sorted(sink.list(restored.prune()))? {
            let found = found?;
            let is_selected =
                is_counted(&found) && !is_bookmark(&found) && restored.matches_path(&found.path);
            if is_selected && backed_up.matches(&found)? && cursor.seek(&found)?.is_none() {
                let message = format!(
                    "cannot mirror generation {}: it lacks {}, which the backup's size or age limits may have left \
                     out; delete or exclude such files, or restore without `mirror`",
                    manifest.name, found.path
                );
                return Err(Error::new(Kind::Conflict, message));
            }
        }
        Ok(())
    }
}

/// Returns `true` for the entries that summaries count as files.
pub(super) fn is_counted(entry: &Entry) -> bool {
    matches!(entry.kind, EntryKind::File | EntryKind::Symlink { .. })
}

/// The entries of a backup. A directory that the filter does not select is included if something below it is
/// selected, so that it is restored with its mode.
pub(super) struct Selection {
    sorted: Entries<'static>,
    filter: Filter,
    last_path: Option<Vec<u8>>,
    /// The directories above the current position that have not been selected, from the top down.
    parents: Vec<Entry>,
    /// The next entries, in reverse order.
    ready: Vec<Entry>,
}

impl Selection {
    fn advance(&mut self) -> Result<Option<Entry>, Error> {
        while self.ready.is_empty() {
            let Some(entry) = self.sorted.next().transpose()? else { break };
            let path = entry.path_bytes();

            // A path is listed twice if its directory changes while it is read.
            if self.last_path.replace(path.to_vec()).is_some_and(|last| last == path) {
                continue;
            }

            // Hold back an unselected directory until something below it is selected, and forget it once the
            // listing has moved past it. With `include: "**/*.txt"`, `a/` is yielded just before `a/b.txt`.
            self.parents.retain(|dir| path.starts_with(dir.path_bytes()));
            if entry.is_dir() && !self.filter.matches(&entry)? {
                self.parents.push(entry);
            } else {
                self.ready.push(entry);
                self.ready.extend(self.parents.drain(..).rev());
            }
        }
        Ok(self.ready.pop())
    }
}

impl Iterator for Selection {
    type Item = Result<Entry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

/// One side of a merge join: finds the records of a manifest for paths that arrive in sorted order.
pub(super) struct Cursor<'a>(Peekable<Box<dyn Iterator<Item = Result<Record, Error>> + 'a>>);

impl<'a> Cursor<'a> {
    pub(super) fn new(manifest: Option<&'a Manifest>) -> Cursor<'a> {
        let records: Box<dyn Iterator<Item = _>> = Box::new(manifest.into_iter().flat_map(Manifest::records));
        Cursor(records.peekable())
    }

    /// Returns the record with the path of `entry`, skipping those before it.
    pub(super) fn seek(&mut self, entry: &Entry) -> Result<Option<Record>, Error> {
        let path = entry.path_bytes();
        let is_beyond =
            |next: &Result<Record, Error>| next.as_ref().is_ok_and(|it| it.entry.path_bytes() > path);
        while let Some(record) = self.0.next_if(|next| !is_beyond(next)).transpose()? {
            if record.entry.path_bytes() == path {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }
}
