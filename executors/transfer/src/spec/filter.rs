//! Include and exclude patterns for the files of a directory.

use std::time::Duration;

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};

use crate::error::Error;
use crate::spec::options::{Limits, Options};
use crate::store::{Entries, Entry, Source, now_ns};

/// Patterns for paths below the folder. `*` stays within a folder, `**` does not. A pattern without `/` is for names.
#[derive(Debug)]
pub(crate) struct Filter {
    include: Option<GlobSet>,
    exclude: GlobSet,
    limits: Limits,
    /// Nanoseconds since the Unix epoch. Ages are counted until then, so that they do not change while a copy runs.
    now_ns: u64,
}

impl Filter {
    /// # Errors
    /// A pattern is none.
    pub(crate) fn new(options: &Options) -> Result<Filter, Error> {
        let include = (!options.include.is_empty()).then(|| set(&options.include)).transpose()?;
        Ok(Filter {
            include,
            exclude: set(&options.exclude)?,
            limits: options.limits.clone(),
            now_ns: now_ns(),
        })
    }

    /// The files of a source whose paths, sizes and ages fit.
    pub(crate) fn of(self, source: &dyn Source) -> Entries<'_> {
        let fits = move |entry: &Entry| self.takes(&entry.path) && self.wants(entry);
        Box::new(source.list().filter(move |entry| entry.as_ref().map_or(true, &fits)))
    }

    /// Whether the size and the age of a file fit. An age that nobody knows does.
    pub(crate) fn wants(&self, entry: &Entry) -> bool {
        let Limits { min_size, max_size, newer_than, older_than } = &self.limits;
        let age = self.now_ns.saturating_sub(entry.modified_ns);
        let fits = entry.modified_ns == 0
            || (newer_than.is_none_or(|span| age <= nanos(span))
                && older_than.is_none_or(|span| age >= nanos(span)));
        fits && entry.size >= *min_size && max_size.is_none_or(|max| entry.size <= max)
    }

    pub(crate) fn takes(&self, path: &str) -> bool {
        self.include.as_ref().is_none_or(|include| include.is_match(path)) && !self.exclude.is_match(path)
    }
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

fn set(patterns: &[String]) -> Result<GlobSet, Error> {
    let wrong = |error: &globset::Error| Error::invalid(format!("a pattern cannot be used: {error}"));
    let mut set = GlobSetBuilder::new();
    for pattern in patterns {
        let anywhere = if pattern.contains('/') { pattern.clone() } else { format!("**/{pattern}") };
        let below = if anywhere.ends_with('/') { format!("{anywhere}**") } else { anywhere };
        let glob = GlobBuilder::new(below.trim_start_matches('/')).literal_separator(true).build();
        set.add(glob.map_err(|error| wrong(&error))?);
    }
    set.build().map_err(|error| wrong(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_for_names_or_for_paths() {
        let select = |include: &[&str], exclude: &[&str]| {
            let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
            Filter::new(&Options { include: texts(include), exclude: texts(exclude), ..Options::default() })
                .unwrap()
        };
        let some = select(&["*.gz", "raw/*.csv"], &["_tmp/", "**/old/**"]);
        for (path, taken) in [
            ("a.gz", true),
            ("deep/b.gz", true),
            ("raw/c.csv", true),
            ("raw/more/c.csv", false),
            ("c.csv", false),
            ("_tmp/a.gz", false),
            ("x/old/y/a.gz", false),
        ] {
            assert_eq!(some.takes(path), taken, "{path}");
        }
        assert!(select(&[], &[]).takes("anything"));
        let minute = Duration::from_secs(60);
        let limits = Limits { min_size: 2, max_size: Some(4), newer_than: Some(minute), older_than: None };
        let select = Filter::new(&Options { limits, ..Options::default() }).unwrap();
        let file = |size, modified_ns| Entry { size, modified_ns, ..Entry::default() };
        for (size, modified_ns, wanted) in
            [(1, 0, false), (2, 0, true), (5, 0, false), (3, select.now_ns - 1, true), (3, 1, false)]
        {
            assert_eq!(select.wants(&file(size, modified_ns)), wanted, "{size} {modified_ns}");
        }
        assert!(Filter::new(&Options { include: vec!["[".into()], ..Options::default() }).is_err());
    }
}
