//! Lists both sides of a transfer, and pairs their entries by path with a merge join.
//!
//! A transfer lists both sides again in every pass. The source's first listing determines which paths the
//! transfer covers, so that it ends even if the source keeps receiving files. The join therefore has three
//! inputs:
//!
//! | in the source now | in its first listing | at the destination | result |
//! |---|---|---|---|
//! | yes | yes | either | `Pair::Source`: copied if necessary |
//! | yes | no | either | `Pair::Added`: left to the next transfer |
//! | no | yes | either | `Pair::Removed`: any copy is kept |
//! | no | no | yes | `Pair::Surplus`: deleted by a mirror |
//!
//! A mirror that has found files to delete extends the first listing once, with the paths of the next one.

use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use super::Transfer;
use super::compare::is_unreadable;
use crate::error::{Error, Kind};
use crate::store::sort::{self, SortedListing};
use crate::store::{Entries, Entry, EntryKind, without_root};
use crate::task::shutdown;

/// The entries that have the same path at the source and the destination.
#[derive(Debug)]
pub(super) enum Pair {
    /// An entry of the source. `has_children` is true for a directory that is not empty.
    Source { source: Entry, existing: Option<Entry>, has_children: bool },
    /// A path that has appeared in the source since the first listing.
    Added { existing: Option<Entry> },
    /// An entry of the first listing that the source no longer has.
    Removed { source: Entry, existing: Option<Entry> },
    /// An entry that only the destination has.
    Surplus(Entry),
}

/// Joins sorted listings.
pub(super) struct Pairs<'a> {
    source: Lookahead,
    /// The source's first listing, or `None` if `source` is that listing.
    first: Option<Lookahead>,
    destination: Lookahead,
    /// The destination's name for a single file.
    renamed: Option<&'a str>,
}

/// A sorted listing and its next entry.
struct Lookahead {
    entries: Entries<'static>,
    next: Option<Entry>,
}

impl Lookahead {
    fn new(mut entries: Entries<'static>) -> Result<Lookahead, Error> {
        Ok(Lookahead { next: entries.next().transpose()?, entries })
    }

    /// Takes the next entry and skips its duplicates, which occur if a directory changes while it is listed.
    fn take(&mut self) -> Result<Option<Entry>, Error> {
        let entry = self.next.take();
        loop {
            self.next = self.entries.next().transpose()?;
            if self.next.is_none() || self.path() != entry.as_ref().map(Entry::path_bytes) {
                return Ok(entry);
            }
        }
    }

    fn path(&self) -> Option<&[u8]> {
        self.next.as_ref().map(Entry::path_bytes)
    }

    /// Returns `true` if `dir` is a directory with the next entry below it.
    fn is_below(&self, dir: &Entry) -> bool {
        dir.path.ends_with('/') && self.path().is_some_and(|path| path.starts_with(dir.path_bytes()))
    }
}

impl Pairs<'_> {
    /// Takes the least path from each listing that has it. Returns `None` when all listings have ended.
    pub(super) fn next(&mut self) -> Result<Option<Pair>, Error> {
        loop {
            shutdown::check()?;

            let renamed = |path| self.renamed.map_or(path, str::as_bytes);
            let paths = [
                self.source.path().map(renamed),
                self.first.as_ref().unwrap_or(&self.source).path().map(renamed),
                self.destination.path(),
            ];
            let Some(least) = paths.into_iter().flatten().min() else { return Ok(None) };
            let [in_source, in_first, in_destination] = paths.map(|path| path == Some(least));

            let source = if in_source { self.source.take()? } else { None };
            let existing = if in_destination { self.destination.take()? } else { None };
            let original = match &mut self.first {
                Some(first) if in_first => first.take()?,
                _ => None,
            };

            return Ok(match (source, original) {
                // An unreadable entry is never ignored, because it may hide files of the first listing.
                (Some(source), _) if in_first || is_unreadable(&source) => {
                    Some(Pair::Source { has_children: self.has_children(&source), source, existing })
                }
                (Some(_), _) => Some(Pair::Added { existing }),
                (None, Some(source)) => Some(Pair::Removed { source, existing }),
                // An object store lists `a/b` without listing `a/`. The destination's directory `a/` is not
                // surplus as long as the source has something below it.
                (None, None)
                    if existing.as_ref().is_some_and(|dir| dir.is_dir() && self.has_children(dir)) =>
                {
                    continue;
                }
                (None, None) => existing.map(Pair::Surplus),
            });
        }
    }

    /// Returns `true` if the source has, or first had, an entry below the one that was just taken.
    fn has_children(&self, dir: &Entry) -> bool {
        self.source.is_below(dir) || self.first.as_ref().is_some_and(|first| first.is_below(dir))
    }
}

impl Transfer<'_> {
    /// Lists and sorts both sides concurrently. The first pass also counts the work, for the progress display.
    pub(super) fn list_both<'d>(
        &self,
        is_first: bool,
        destination: impl FnOnce() -> Entries<'d> + Send,
    ) -> Result<Pairs<'_>, Error> {
        let (source, destination) = thread::scope(|scope| {
            let lister = scope.spawn(|| sort::sorted(without_root(destination())));
            let source = self.list_source(is_first);
            let destination = lister.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            (source, destination)
        });

        let listing = source?;

        // A file that a mirror is about to delete may only have been renamed while the source was first
        // listed. Add the current paths to the covered ones, so that the new name is copied before the old
        // one is deleted.
        if let Some(first) = self.first_listing.get()
            && self.has_surplus.load(Relaxed)
            && self.extended_listing.get().is_none()
        {
            let union = SortedListing::new(first.entries()?.chain(listing.entries()?))?;
            self.extended_listing.get_or_init(|| union);
        }

        let first = self.extended_listing.get().or(self.first_listing.get());
        let first = first.map(|listing| Lookahead::new(listing.entries()?)).transpose()?;
        let source = Lookahead::new(listing.entries()?)?;
        let destination = Lookahead::new(destination?)?;

        self.first_listing.get_or_init(|| listing);
        Ok(Pairs { source, first, destination, renamed: self.endpoints.renamed.as_deref() })
    }

    fn list_source(&self, is_first: bool) -> Result<SortedListing, Error> {
        let entries = self.filter.source_entries(&*self.endpoints.source, self.spec);
        let sorted = SortedListing::new(entries.inspect(|entry| {
            if is_first
                && let Ok(entry) = entry
                && self.filter.matches(entry) == Ok(true)
                && matches!(self.support(entry), Ok(Support::Copy))
            {
                let share = self.share_of(entry);
                self.counts.files.fetch_add(share.files, Relaxed);
                self.counts.bytes.fetch_add(share.bytes, Relaxed);
            }
        }));

        self.counts.is_listed.store(true, Relaxed);
        sorted
    }

    /// Decides whether the destination can hold a source entry. Copying and verifying both ask here.
    ///
    /// # Errors
    /// Returns an error if the entry is unreadable, or its name cannot be written.
    pub(super) fn support(&self, source: &Entry) -> Result<Support, Error> {
        let capabilities = self.endpoints.sink.capabilities();
        let skip = |what: &str| Ok(Support::Skip { reason: format!("the destination cannot hold {what}") });
        match &source.kind {
            EntryKind::Unreadable { reason } => Err(Error::new(Kind::Rejected, reason)),
            EntryKind::Special { description } => {
                Ok(Support::Skip { reason: format!("it is a {description}") })
            }
            EntryKind::Symlink { .. } if !capabilities.symlinks => skip("a symlink"),
            EntryKind::Directory if !capabilities.directories => skip("an empty directory"),
            _ if source.raw_path.is_some() && !capabilities.raw_paths => {
                let cause =
                    "the name is not valid UTF-8, which the destination requires; rename or exclude it";
                Err(Error::new(Kind::Rejected, format!("cannot copy {}: {cause}", source.path)))
            }
            EntryKind::File | EntryKind::Symlink { .. } | EntryKind::Directory => Ok(Support::Copy),
        }
    }

    /// Returns `true` if a source entry must be at the destination, and reports it if it is selected but
    /// skipped.
    pub(super) fn admit(&self, source: &Entry, has_children: bool) -> Result<bool, Error> {
        if !self.filter.matches(source)? {
            return Ok(false);
        }

        let Support::Skip { reason } = self.support(source)? else { return Ok(true) };
        // A directory with children is not lost, because their paths imply it.
        if !has_children && self.is_in_shard(source) {
            self.report.skipped(&source.path, reason);
        }
        Ok(false)
    }
}

/// What a transfer does with a selected entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Support {
    Copy,
    Skip { reason: String },
}
