//! Selects the entries of a directory by path, size and age.
//!
//! `Filter` applies a spec's `include` and `exclude` patterns and its limits to each listed entry. `Prune`
//! uses the same patterns to tell a store which directories it need not list at all. Paths are relative to
//! the listed directory, and those of directories end with a slash.

use std::sync::Arc;

use berth_transfer_spec::{Store, patterns};
use globset::{Glob, GlobSet, GlobSetBuilder};
use jiff::{SignedDuration, Timestamp};

use crate::error::{Error, Kind, Origin};
use crate::report::Report;
use crate::spec::options::{Limits, Options};
use crate::spec::{TransferSpec, location};
use crate::store::{self, Entries, Entry, EntryKind, Source, sort};

/// Selects entries by glob patterns on their relative paths, and files also by size and age. An exclude
/// pattern that matches a directory excludes everything below it.
#[derive(Debug)]
pub(crate) struct Filter {
    patterns: Arc<Patterns>,
    limits: Limits,
    /// The time against which file ages are measured. It is fixed so that ages do not change during a
    /// transfer.
    now: Timestamp,
}

#[derive(Debug)]
struct Patterns {
    include: Option<GlobSet>,
    /// Where each include pattern can match.
    reaches: Vec<Reach>,
    exclude: GlobSet,
    /// Matches the directories that are excluded with all their contents, without the trailing slash.
    exclude_dirs: GlobSet,
}

/// The part of the tree in which a pattern can match.
///
/// For `logs/2026-*/*.gz`, the prefix is `logs/2026-` and the depth is 2. So `logs/` and `logs/2026-01/` must
/// be listed, but neither `tmp/` nor `logs/2026-01/old/`.
#[derive(Debug)]
struct Reach {
    /// The text before the first wildcard.
    prefix: String,
    /// The maximum number of slashes in a matching path, if there is one.
    depth: Option<usize>,
}

impl Reach {
    fn of(glob: &str) -> Reach {
        let prefix = glob.split(['*', '?', '[', '{', '\\']).next().unwrap_or_default().to_owned();
        // Both `**` and a character class can match a slash.
        let is_bounded = !glob.contains("**") && !glob.contains('[');
        Reach { prefix, depth: is_bounded.then(|| glob.matches('/').count()) }
    }

    /// Returns `true` if the pattern may match something below `dir`.
    fn includes(&self, dir: &str) -> bool {
        (self.prefix.starts_with(dir) || dir.starts_with(&self.prefix))
            && self.depth.is_none_or(|depth| dir.matches('/').count() <= depth)
    }
}

impl Patterns {
    fn new(options: &Options) -> Result<Patterns, Error> {
        let include = globs(&options.include)?;
        let exclude = globs(&options.exclude)?;
        // `tmp/**` also excludes the directory `tmp` itself. The patterns are compiled a second time, and the
        // leading slash anchors them at the root so that their meaning stays the same.
        let dirs = exclude.iter().map(|glob| format!("/{}", glob.glob().trim_end_matches("/**")));
        Ok(Patterns {
            reaches: include.iter().map(|glob| Reach::of(glob.glob())).collect(),
            include: if include.is_empty() { None } else { Some(glob_set(include)?) },
            exclude_dirs: glob_set(globs(&dirs.collect::<Vec<_>>())?)?,
            exclude: glob_set(exclude)?,
        })
    }

    /// Returns `true` if an exclude pattern matches the path or a directory above it.
    fn excludes(&self, path: &str) -> bool {
        if self.exclude.is_empty() {
            return false;
        }

        let mut dirs = path.match_indices('/').map(|(slash, _)| &path[..slash]);
        if dirs.any(|dir| self.exclude_dirs.is_match(dir)) {
            return true;
        }

        !path.ends_with('/') && self.exclude.is_match(path)
    }

    /// Returns `true` if a directory is excluded, or no include pattern can match below it.
    fn skips(&self, dir: &str) -> bool {
        if self.excludes(dir) {
            return true;
        }

        self.include.is_some() && !self.reaches.iter().any(|reach| reach.includes(dir))
    }
}

/// Tells a listing which directories it need not read. The default skips none.
#[derive(Debug, Clone, Default)]
pub struct Prune(Option<Arc<Patterns>>);

impl Prune {
    /// Returns `true` if nothing below a directory is selected. `dir` ends with a slash.
    pub fn skips(&self, dir: &str) -> bool {
        self.0.as_ref().is_some_and(|patterns| patterns.skips(dir))
    }
}

impl Filter {
    /// Creates a filter from the patterns and limits in `options`.
    ///
    /// # Errors
    /// Returns an error if a pattern is invalid.
    pub(crate) fn new(options: &Options) -> Result<Filter, Error> {
        let patterns = Arc::new(Patterns::new(options)?);
        Ok(Filter { patterns, limits: options.limits.clone(), now: Timestamp::now() })
    }

    pub(crate) fn prune(&self) -> Prune {
        Prune(Some(self.patterns.clone()))
    }

    /// Lists a transfer's source in any order, including entries that are not selected. A source that is
    /// missing or has no entries at all is an error, unless the spec allows it.
    pub(crate) fn source_entries<'a>(&self, source: &'a dyn Source, spec: &TransferSpec) -> Entries<'a> {
        let entries = store::without_root(source.list(self.prune()));
        if spec.options.allow_empty {
            return store::empty_if_missing(entries);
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
                Ok(!self.patterns.skips(&entry.path))
            }
            _ if !self.matches_path(&entry.path) => Ok(false),
            EntryKind::Unreadable { .. } => Ok(true),
            // Size and age limits select files, so directories are created only for those files.
            EntryKind::Directory => Ok(self.limits == Limits::default()),
            EntryKind::File | EntryKind::Symlink { .. } | EntryKind::Special { .. } => {
                self.matches_limits(entry)
            }
        }
    }

    /// Returns `true` if the patterns select a path. The path of a directory ends with a slash.
    pub(crate) fn matches_path(&self, path: &str) -> bool {
        let include = self.patterns.include.as_ref();
        include.is_none_or(|include| include.is_match(path)) && !self.patterns.excludes(path)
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

fn globs(texts: &[String]) -> Result<Vec<Glob>, Error> {
    texts.iter().map(|text| patterns::glob(text).map_err(|error| invalid_pattern(&error))).collect()
}

fn glob_set(globs: Vec<Glob>) -> Result<GlobSet, Error> {
    let mut builder = GlobSetBuilder::new();
    for glob in globs {
        builder.add(glob);
    }
    builder.build().map_err(|error| invalid_pattern(&error))
}

fn invalid_pattern(error: &globset::Error) -> Error {
    Error::invalid(format!("invalid pattern: {error}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn filter(include: &[&str], exclude: &[&str]) -> Filter {
        let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
        Filter::new(&Options { include: texts(include), exclude: texts(exclude), ..Options::default() })
            .unwrap()
    }

    #[test]
    fn matches_names_and_paths() {
        let some = filter(&["*.gz", "raw/*.csv"], &["_tmp/", "**/old/**", "cache"]);
        for path in ["a.gz", "deep/b.gz", "raw/c.csv"] {
            assert!(some.matches_path(path), "{path}");
        }
        for path in ["raw/more/c.csv", "c.csv", "_tmp/a.gz", "x/old/y/a.gz", "x/cache/a.gz"] {
            assert!(!some.matches_path(path), "{path}");
        }
        assert!(filter(&[], &["_tmp/"]).matches_path("_tmp"), "the pattern matches only directories");
        assert!(Filter::new(&Options { include: vec!["[".into()], ..Options::default() }).is_err());
    }

    #[test]
    fn prunes_only_directories_without_selected_entries() {
        for pattern in ["lost+found/", "lost+found", "/lost+found/**", "**/lost+found/**", "lost*/"] {
            let prune = filter(&[], &[pattern]).prune();
            assert!(prune.skips("lost+found/") && !prune.skips("data/"), "{pattern}");
        }
        let prune = filter(&["raw/2026-*/*.csv", "/*.txt"], &[]).prune();
        assert!(!prune.skips("raw/") && !prune.skips("raw/2026-01/"));
        assert!(prune.skips("other/") && prune.skips("raw/2025-01/") && prune.skips("raw/2026-01/deep/"));
        assert!(!filter(&["*.csv"], &[]).prune().skips("a/b/"));
    }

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
