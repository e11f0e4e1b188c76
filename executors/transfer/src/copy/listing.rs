//! Lists both sides of a transfer, and pairs their entries by path with a merge join.

use std::cmp::Ordering;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use super::Transfer;
use crate::error::{Error, Kind};
use crate::store::{Entries, Entry, EntryKind, sort, without_root};
use crate::task::shutdown;

/// The entries that have the same path at the source and the destination.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "pairs are consumed one at a time, and never stored")]
pub(super) enum Pair {
    /// An entry of the source. `has_children` is true for a directory that is not empty.
    Source { source: Entry, existing: Option<Entry>, has_children: bool },
    /// An entry that only the destination has.
    Surplus(Entry),
}

/// Joins two sorted listings.
pub(super) struct Pairs<'a> {
    source: Lookahead,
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

    /// Takes the next entry. A path is listed twice if its directory changes while it is read.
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
    pub(super) fn next(&mut self) -> Result<Option<Pair>, Error> {
        loop {
            if shutdown::is_requested() {
                return Err(Error::stopped());
            }
            let path = self.source.path().map(|path| self.renamed.map_or(path, str::as_bytes));
            let order = match (path, self.destination.path()) {
                (Some(source), Some(existing)) => source.cmp(existing),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            let existing = if order.is_ge() { self.destination.take()? } else { None };
            let source = if order.is_le() { self.source.take()? } else { None };
            match (source, existing) {
                (Some(source), existing) => {
                    return Ok(Some(Pair::Source {
                        has_children: self.source.is_below(&source),
                        source,
                        existing,
                    }));
                }
                // In an object store, a directory exists through the objects below it.
                (None, Some(existing)) if existing.is_dir() && self.source.is_below(&existing) => {}
                (None, existing) => return Ok(existing.map(Pair::Surplus)),
            }
        }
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
            let destination = scope.spawn(|| sort::sorted(without_root(destination())));
            (
                self.list_source(is_first),
                destination.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            )
        });
        let (source, destination) = (Lookahead::new(source?)?, Lookahead::new(destination?)?);
        Ok(Pairs { source, destination, renamed: self.endpoints.renamed.as_deref() })
    }

    fn list_source(&self, is_first: bool) -> Result<Entries<'static>, Error> {
        let entries = self.filter.source_entries(&*self.endpoints.source, self.spec);
        let sorted = sort::sorted(entries.inspect(|entry| {
            if let (true, Ok(entry)) = (is_first, entry)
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
