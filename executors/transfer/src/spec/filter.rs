//! Include and exclude patterns for the files of a directory.

use std::time::Duration;

use berth_transfer_spec::patterns;
use globset::{GlobSet, GlobSetBuilder};

use crate::error::Error;
use crate::spec::options::{Limits, Options};
use crate::store::{Entries, Entry, Source, now_ns};

/// Selects files by glob patterns on their relative paths. `*` does not match across directories, but `**`
/// does. A pattern without `/` matches file names at any depth.
#[derive(Debug)]
pub(crate) struct Filter {
    include: Option<GlobSet>,
    exclude: GlobSet,
    limits: Limits,
    /// The time against which file ages are measured, in nanoseconds since the Unix epoch. It is fixed so
    /// that ages do not change during a transfer.
    now_ns: u64,
}

impl Filter {
    /// Creates a filter from the patterns and limits in `options`.
    ///
    /// # Errors
    /// Returns an error if a pattern is invalid.
    pub(crate) fn new(options: &Options) -> Result<Filter, Error> {
        let include = (!options.include.is_empty()).then(|| glob_set(&options.include)).transpose()?;
        Ok(Filter {
            include,
            exclude: glob_set(&options.exclude)?,
            limits: options.limits.clone(),
            now_ns: now_ns(),
        })
    }

    /// Lists the files of `source` that match by path, size and age.
    pub(crate) fn list(self, source: &dyn Source) -> Entries<'_> {
        let fits = move |entry: &Entry| self.matches_path(&entry.path) && self.matches_limits(entry);
        Box::new(source.list().filter(move |entry| entry.as_ref().map_or(true, &fits)))
    }

    /// Returns `true` if a file's size and age are within the limits. An unknown age always matches.
    pub(crate) fn matches_limits(&self, entry: &Entry) -> bool {
        let Limits { min_size, max_size, newer_than, older_than } = &self.limits;
        let age = self.now_ns.saturating_sub(entry.modified_ns);
        let fits = entry.modified_ns == 0
            || (newer_than.is_none_or(|duration| age <= nanos(duration))
                && older_than.is_none_or(|duration| age >= nanos(duration)));
        fits && entry.size >= *min_size && max_size.is_none_or(|max| entry.size <= max)
    }

    pub(crate) fn matches_path(&self, path: &str) -> bool {
        self.include.as_ref().is_none_or(|include| include.is_match(path)) && !self.exclude.is_match(path)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn glob_set(patterns: &[String]) -> Result<GlobSet, Error> {
    let invalid = |error: &globset::Error| Error::invalid(format!("invalid pattern: {error}"));
    let mut builder = GlobSetBuilder::new();
    for pattern in patterns {
        builder.add(patterns::glob(pattern).map_err(|error| invalid(&error))?);
    }
    builder.build().map_err(|error| invalid(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_names_paths_sizes_and_ages() {
        let filter = |include: &[&str], exclude: &[&str]| {
            let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
            Filter::new(&Options { include: texts(include), exclude: texts(exclude), ..Options::default() })
                .unwrap()
        };
        let some = filter(&["*.gz", "raw/*.csv"], &["_tmp/", "**/old/**"]);
        for (path, taken) in [
            ("a.gz", true),
            ("deep/b.gz", true),
            ("raw/c.csv", true),
            ("raw/more/c.csv", false),
            ("c.csv", false),
            ("_tmp/a.gz", false),
            ("x/old/y/a.gz", false),
        ] {
            assert_eq!(some.matches_path(path), taken, "{path}");
        }
        assert!(filter(&[], &[]).matches_path("anything"));
        let minute = Duration::from_secs(60);
        let limits = Limits { min_size: 2, max_size: Some(4), newer_than: Some(minute), older_than: None };
        let filter = Filter::new(&Options { limits, ..Options::default() }).unwrap();
        let file = |size, modified_ns| Entry { size, modified_ns, ..Entry::default() };
        for (size, modified_ns, expected) in
            [(1, 0, false), (2, 0, true), (5, 0, false), (3, filter.now_ns - 1, true), (3, 1, false)]
        {
            assert_eq!(filter.matches_limits(&file(size, modified_ns)), expected, "{size} {modified_ns}");
        }
        assert!(Filter::new(&Options { include: vec!["[".into()], ..Options::default() }).is_err());
    }
}
