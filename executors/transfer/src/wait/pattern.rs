//! The files that the location of a condition or a file trigger matches (`docs/design/schedules.md#file-triggers`).
//!
//! A match counts as a file if a transfer that names it would read one, so a symlink stands for its target. Every other
//! match is recorded as skipped, except for directories and the partial files of transfers.

use std::path::Path;

use berth_transfer_spec::selection::Selection;

use super::RETRY_TIMEOUT;
use super::skipped::Skipped;
use crate::error::Error;
use crate::spec::filter::Filter;
use crate::spec::options::Options;
use crate::spec::{TransferSpec, location};
use crate::store::{self, Entries, Entry, EntryKind, Source, sort};

/// A file, a directory or a glob.
pub(super) struct Pattern<'a> {
    /// The location that is listed. The paths of a directory's entries are relative to it.
    pub(super) base: &'a str,
    /// The options of a transfer from `base` that selects the same entries.
    options: Options,
    selection: Selection,
    /// The glob must match a file's own path, and not only a directory above it.
    names_files: bool,
}

impl<'a> Pattern<'a> {
    pub(super) fn new(location: &'a str) -> Result<Pattern<'a>, Error> {
        let (base, include) = split(location);

        // As in a shell, `in/*` does not match the files in `in/old/`, which therefore need not be read.
        let names_files = !include.is_empty() && !location.ends_with('/');
        let is_bounded = names_files && !location.contains("**");
        let exclude =
            if is_bounded { include.iter().map(|glob| format!("{glob}/")).collect() } else { Vec::new() };
        let selection = Selection::new(&include, &exclude)?;

        let options =
            Options { concurrency: 1, retry_timeout: RETRY_TIMEOUT, include, exclude, ..Options::default() };
        Ok(Pattern { base, options, selection, names_files })
    }

    /// Lists the matching files, sorted by path, and adds the other matches to `skipped`. `dir` has the connections.
    pub(super) fn list(&self, dir: &Path, skipped: &mut Skipped) -> Result<Entries<'static>, Error> {
        let spec = TransferSpec {
            from: self.base.to_owned(),
            options: self.options.clone(),
            dir: dir.to_owned(),
            ..TransferSpec::default()
        };
        let source = location::source(&spec)?;
        let entries = source.list(Filter::new(&spec.options)?.prune());

        let mut select = |entry: Result<Entry, Error>| -> Result<Option<Entry>, Error> {
            let entry = self.resolve(&*source, entry?, skipped)?;
            Ok(entry.and_then(|entry| self.select(entry, skipped)))
        };
        sort::sorted(entries.filter_map(|entry| select(entry).transpose()))
    }

    /// Replaces a symlink with its target, under the path of the link. Returns `None` for one that leads to no match.
    fn resolve(
        &self,
        source: &dyn Source,
        entry: Entry,
        skipped: &mut Skipped,
    ) -> Result<Option<Entry>, Error> {
        if !matches!(entry.kind, EntryKind::Symlink { .. }) {
            return Ok(Some(entry));
        }
        if !self.matches(&entry.path) && self.selection.skips(&format!("{}/", entry.path)) {
            return Ok(None);
        }

        let Some(target) = source.follow(&entry)? else {
            skipped.add(&entry.path, "symlink to a missing or hidden target");
            return Ok(None);
        };
        // No transfer descends into a symlink either, because it may form a cycle.
        if target.is_dir() {
            skipped.add(&entry.path, "symlink to a directory");
            return Ok(None);
        }
        Ok(Some(Entry { path: entry.path, raw_path: entry.raw_path, ..target }))
    }

    /// Returns the entry if it is a matching file whose content is complete.
    fn select(&self, entry: Entry, skipped: &mut Skipped) -> Option<Entry> {
        let is_unlisted_dir = matches!(entry.kind, EntryKind::Unreadable { .. }) && entry.path.ends_with('/');
        let is_relevant =
            if is_unlisted_dir { !self.selection.skips(&entry.path) } else { self.matches(&entry.path) };
        if !is_relevant || store::is_partial_file(&entry) {
            return None;
        }

        match &entry.kind {
            EntryKind::File if entry.is_unfinished() => skipped.add(&entry.path, "pending or failed copy"),
            EntryKind::File => return Some(entry),
            EntryKind::Directory => {}
            EntryKind::Symlink { .. } => skipped.add(&entry.path, "symlink that the store does not follow"),
            EntryKind::Special { description } => skipped.add(&entry.path, description),
            EntryKind::Unreadable { reason } => skipped.add_unreadable(&entry.path, reason),
        }
        None
    }

    fn matches(&self, path: &str) -> bool {
        self.selection.contains(path) && (!self.names_files || self.selection.names(path))
    }
}

/// Splits a location into what is listed and the `include` patterns, of which there is at most one.
///
/// For example, `in/2026-*/a.csv` becomes `in/` and `/2026-*/a.csv`.
fn split(location: &str) -> (&str, Vec<String>) {
    let is_url = location.starts_with("http://") || location.starts_with("https://");
    let star = if is_url { None } else { location.find('*') };
    let Some(star) = star else { return (location, Vec::new()) };

    // The pattern starts at the last slash before the first `*`. Its leading slash anchors it to that
    // directory.
    match location[..star].rfind('/') {
        Some(slash) => (&location[..=slash], vec![location[slash..].to_owned()]),
        None => ("./", vec![format!("/{location}")]),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn star_is_a_pattern_except_in_a_web_address() {
        assert_eq!(split("httpd/*.log"), ("httpd/", vec!["/*.log".to_owned()]));
        assert_eq!(split("https://host/?q=*"), ("https://host/?q=*", Vec::new()));
    }

    #[test]
    fn glob_matches_the_files_of_a_directory_only_if_it_says_so() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join("b.csv")).unwrap();
        for path in ["a.csv", "b.csv/_SUCCESS", "b.csv/c.csv"] {
            fs::write(home.path().join(path), "").unwrap();
        }

        for (glob, expected) in [("*", 1), ("*.csv", 1), ("**/*.csv", 2), ("*.csv/", 2), ("**", 3)] {
            let location = format!("{}/{glob}", home.path().display());
            let files = Pattern::new(&location).unwrap().list(home.path(), &mut Skipped::default()).unwrap();
            assert_eq!(files.count(), expected, "{glob}");
        }
    }
}
