//! The paths that a transfer's `include` and `exclude` patterns select (`docs/design/transfers.md#selection`).
//!
//! Slashes and directories mean what they mean in [gitignore(5)](https://git-scm.com/docs/gitignore):
//!
//! - A pattern with a slash at its start or in its middle is anchored at the root. Any other matches at any depth.
//! - A pattern that ends with a slash matches only directories.
//! - A pattern that matches a directory covers everything below it.
//!
//! Unlike in Git, `{a,b}` matches either alternative, `./` anchors like `/`, and `#` and `!` are literal.
//!
//! Paths are relative to the transferred directory, and those of directories end with a slash.

use globset::{Glob, GlobBuilder, GlobSet, GlobSetBuilder};
use serde::{Deserialize, Serialize};

use crate::Error;

/// Selects the paths that an `include` pattern covers, or all if there is none, except those that an `exclude`
/// pattern covers. The default selects everything. It is serialized, and compared, as its patterns.
///
/// ```
/// # use berth_transfer_spec::selection::Selection;
/// let selection = Selection::new(&["app".to_owned()], &[".ssh/".to_owned()])?;
/// assert!(selection.contains("app/main.py"));
/// assert!(!selection.contains("app/.ssh/id"));
/// # Ok::<(), berth_transfer_spec::Error>(())
/// ```
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "Texts", into = "Texts")]
pub struct Selection {
    include: Patterns,
    exclude: Patterns,
}

impl Selection {
    /// # Errors
    /// Returns an error if a pattern is invalid.
    pub fn new(include: &[String], exclude: &[String]) -> Result<Selection, Error> {
        Ok(Selection {
            include: Patterns::new("include", include)?,
            exclude: Patterns::new("exclude", exclude)?,
        })
    }

    /// Returns `true` if a file or directory is selected.
    pub fn contains(&self, path: &str) -> bool {
        (self.include.is_empty() || self.include.covers(path)) && !self.exclude.covers(path)
    }

    /// Returns `true` if an `include` pattern matches the path itself, rather than a directory above it.
    pub fn names(&self, path: &str) -> bool {
        self.include.matches(path)
    }

    /// Returns `true` if neither a directory nor anything below it is selected, so that it need not be listed.
    pub fn skips(&self, dir: &str) -> bool {
        if self.exclude.covers(dir) {
            return true;
        }

        !self.include.is_empty() && !self.include.covers(dir) && !self.include.may_match_below(dir)
    }
}

impl PartialEq for Selection {
    fn eq(&self, other: &Selection) -> bool {
        self.include.texts == other.include.texts && self.exclude.texts == other.exclude.texts
    }
}

impl Eq for Selection {}

/// The serialized form of a [`Selection`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Texts {
    include: Vec<String>,
    exclude: Vec<String>,
}

impl TryFrom<Texts> for Selection {
    type Error = Error;

    fn try_from(texts: Texts) -> Result<Selection, Error> {
        Selection::new(&texts.include, &texts.exclude)
    }
}

impl From<Selection> for Texts {
    fn from(selection: Selection) -> Texts {
        Texts { include: selection.include.texts, exclude: selection.exclude.texts }
    }
}

/// The patterns of one option.
#[derive(Debug, Clone, Default)]
struct Patterns {
    texts: Vec<String>,
    files: GlobSet,
    /// Matches directories without their trailing slash.
    directories: GlobSet,
    reaches: Vec<Reach>,
}

impl Patterns {
    fn new(option: &str, texts: &[String]) -> Result<Patterns, Error> {
        let mut files = GlobSetBuilder::new();
        let mut directories = GlobSetBuilder::new();
        let mut reaches = Vec::new();
        for text in texts {
            let pattern = Pattern::parse(option, text)?;
            reaches.push(Reach::of(pattern.directories.glob()));
            directories.add(pattern.directories);
            if let Some(glob) = pattern.files {
                files.add(glob);
            }
        }

        let build = |set: GlobSetBuilder| {
            set.build().map_err(|error| Error::new(option, format!("invalid patterns: {}", error.kind())))
        };
        Ok(Patterns {
            texts: texts.to_vec(),
            files: build(files)?,
            directories: build(directories)?,
            reaches,
        })
    }

    fn is_empty(&self) -> bool {
        self.texts.is_empty()
    }

    fn matches(&self, path: &str) -> bool {
        match path.strip_suffix('/') {
            Some(dir) => self.directories.is_match(dir),
            None => self.files.is_match(path),
        }
    }

    /// Returns `true` if a pattern matches the path or a directory above it.
    fn covers(&self, path: &str) -> bool {
        if self.is_empty() {
            return false;
        }

        self.matches(path) || path.match_indices('/').any(|(slash, _)| self.matches(&path[..=slash]))
    }

    fn may_match_below(&self, dir: &str) -> bool {
        self.reaches.iter().any(|reach| reach.includes(dir))
    }
}

/// One pattern, as globs for whole paths.
pub(crate) struct Pattern {
    /// `None` if the pattern matches only directories.
    files: Option<Glob>,
    directories: Glob,
}

impl Pattern {
    /// Parses a value of `option`.
    pub(crate) fn parse(option: &str, text: &str) -> Result<Pattern, Error> {
        let invalid = |cause: &str| Error::new(option, format!("invalid pattern `{text}`: {cause}"));
        if text.is_empty() {
            return Err(invalid("it is empty"));
        }

        // No path ends with a slash when it is matched, so such an alternative would silently match nothing.
        if text.ends_with('}') && (text.contains("/,") || text.ends_with("/}")) {
            return Err(invalid("put the trailing slash after the braces, or use several patterns"));
        }

        let body = text.trim_end_matches('/');
        let relative = body.trim_start_matches("./").trim_start_matches('/');
        let is_root = matches!(relative, "" | ".");
        let glob = if is_root {
            "**".to_owned()
        } else if body.contains('/') {
            relative.to_owned()
        } else {
            format!("**/{relative}")
        };

        let compile = |glob: &str| {
            let built = GlobBuilder::new(glob).literal_separator(true).build();
            built.map_err(|error| invalid(&error.kind().to_string()))
        };
        if text.ends_with('/') && !is_root {
            return Ok(Pattern { files: None, directories: compile(&glob)? });
        }

        // `tmp/**` covers all of the directory `tmp`, which therefore need not be read if it is excluded.
        let directories = compile(glob.strip_suffix("/**").unwrap_or(&glob))?;
        Ok(Pattern { files: Some(compile(&glob)?), directories })
    }
}

/// The part of the tree in which a pattern can match.
///
/// For `logs/2026-*/*.gz`, the prefix is `logs/2026-` and the depth is 2. So `logs/` and `logs/2026-01/` must
/// be listed, but neither `tmp/` nor `logs/2026-01/old/`.
#[derive(Debug, Clone)]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_pattern_is_rejected() {
        assert!(Pattern::parse("exclude", "").is_err());
    }

    fn selection(include: &[&str], exclude: &[&str]) -> Result<Selection, Error> {
        let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        Selection::new(&texts(include), &texts(exclude))
    }

    #[test]
    fn pattern_covers_the_same_paths_in_both_options() {
        for (pattern, covered, others) in [
            ("cache/", "cache/ cache/k app/cache/k", "cache app/cache app/"),
            ("/cache/", "cache/k", "app/cache/k"),
            ("./cache", "cache cache/k", "app/cache"),
            ("d", "d d/a x/d/e/a", "da/a"),
            ("d/**", "d/ d/a d/e/a", "d x/d/a"),
            ("raw/*.csv", "raw/a.csv raw/a.csv/part", "raw/x/a.csv x/raw/a.csv"),
            ("{a,b}/", "a/x c/b/x", "a c/x"),
            ("#1", "#1 a/#1", "1"),
            ("!1", "!1", "1 2"),
            ("./", "a a/b", ""),
        ] {
            let included = selection(&[pattern], &[]).unwrap();
            let excluded = selection(&[], &[pattern]).unwrap();
            for path in covered.split_whitespace() {
                assert!(included.contains(path) && !excluded.contains(path), "{pattern} covers {path}");
            }
            for path in others.split_whitespace() {
                assert!(!included.contains(path) && excluded.contains(path), "{pattern} omits {path}");
            }
        }
    }

    #[test]
    fn skips_only_directories_without_selected_entries() {
        for pattern in ["lost+found/", "lost+found", "/lost+found/**", "**/lost+found/**", "lost*/"] {
            let selection = selection(&[], &[pattern]).unwrap();
            assert!(selection.skips("lost+found/") && !selection.skips("data/"), "{pattern}");
        }

        let some = selection(&["raw/2026-*/*.csv", "/*.txt", "/d"], &[]).unwrap();
        assert!(!some.skips("raw/") && !some.skips("raw/2026-01/") && !some.skips("d/e/f/"));
        assert!(some.skips("other/") && some.skips("raw/2025-01/") && some.skips("raw/2026-01/deep/"));
        assert!(!selection(&["*.csv"], &[]).unwrap().skips("a/b/"));
    }

    #[test]
    fn rejects_invalid_patterns() {
        for pattern in ["[", "{a/,b}", "{a,b/}"] {
            assert_eq!(selection(&[], &[pattern]).unwrap_err().option, "exclude", "{pattern}");
        }
    }

    #[test]
    fn is_stored_as_its_patterns() {
        let text = serde_json::to_string(&selection(&["db"], &["*.tmp"]).unwrap()).unwrap();
        assert_eq!(text, r#"{"include":["db"],"exclude":["*.tmp"]}"#);

        let stored: Selection = serde_json::from_str(&text).unwrap();
        assert!(stored.contains("db/a") && !stored.contains("db/a.tmp") && !stored.contains("a"));
        assert!(serde_json::from_str::<Selection>(r#"{"include":["["]}"#).is_err());
    }
}
