//! Decides which files of a directory are uploaded. The Python SDK's `_selection.py` has the same rules,
//! and both run the cases in `sdk/tests/vectors/selection.toml`.
//!
//! For each path, the first of these that matches decides:
//!
//! 1. The `.berthignore` files, the nearest first. They have the syntax of gitignore(5).
//! 2. The built-in exclusions.
//! 3. Git's index: a tracked file is uploaded even if a pattern matches it.
//! 4. The `.gitignore` files, the nearest first, then the repository's and the user's excludes.
//!
//! A symlink is uploaded as its target's content, so the target must be selected too, or be tracked elsewhere in the
//! repository. Only a pattern that names the file includes another symlink, or a `.env` file.
#![allow(clippy::disallowed_methods, reason = "this is not a daemon, and its user sees the outcome")]

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use berth_api::upload::{ENTRIES_MAX, PINS_DIR};
use ignore::gitignore::{Gitignore, GitignoreBuilder, Glob};

use super::cannot_upload;
use crate::error::Error;

/// What tools generate, and tasks do not need.
const GENERATED: [&str; 10] = [
    ".DS_Store",
    ".git",
    ".mypy_cache",
    ".pytest_cache",
    ".ruff_cache",
    ".venv",
    "__pycache__",
    "node_modules",
    ".berth",
    PINS_DIR,
];

/// The result of searching a directory. Paths are relative to it.
#[derive(Debug, Default)]
pub(super) struct Selection {
    /// The search stops once there are too many.
    pub(super) files: Vec<PathBuf>,
    /// The files and whole directories that are not uploaded, except for caches and environments.
    pub(super) left_out: BTreeSet<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Upload,
    /// See [`list_files`].
    Listing,
}

struct Search<'a> {
    root: &'a Path,
    purpose: Purpose,
    /// The patterns of the directories around the current one, outermost first.
    berth_rules: Vec<Gitignore>,
    git_rules: Vec<Gitignore>,
    /// The files that Git tracks although it would ignore them, and their directories.
    tracked: BTreeSet<PathBuf>,
    /// The symlinks whose targets decide whether they are uploaded.
    links: Vec<PathBuf>,
    found: Selection,
}

pub(super) fn select(dir: &Path) -> Result<Selection, Error> {
    search(dir, Purpose::Upload)
}

/// The entries below a directory, split into those that an upload includes and excludes. Paths are relative to it.
#[derive(Debug)]
pub struct Listing {
    /// Everything but directories that the rules admit, including symlinks of any kind.
    pub files: Vec<PathBuf>,
    /// The files and whole directories that the rules exclude, except for caches and environments.
    pub ignored: BTreeSet<PathBuf>,
}

/// Lists a directory by the rules of an upload, but without its limits. The directory itself was asked for, so it does
/// not matter whether the ignore files above it exclude it.
///
/// # Errors
/// Returns [`Error::Invalid`] if a directory or an ignore file cannot be read.
pub fn list_files(dir: &Path) -> Result<Listing, Error> {
    let found = search(dir, Purpose::Listing)?;
    Ok(Listing { files: found.files, ignored: found.left_out })
}

fn search(dir: &Path, purpose: Purpose) -> Result<Selection, Error> {
    let root = dir.canonicalize().map_err(|error| cannot_upload(dir, error))?;
    let mut search = Search {
        root: &root,
        purpose,
        berth_rules: Vec::new(),
        git_rules: Vec::new(),
        tracked: BTreeSet::new(),
        links: Vec::new(),
        found: Selection::default(),
    };

    if let Some(top) = root.ancestors().find(|dir| dir.join(".git").exists()) {
        search.load_repository(top)?;
    }

    // Patterns such as `generated/*` exclude a whole directory, although they match only its entries. Such a pattern
    // matches a name that nobody has chosen. With exceptions for some entries, it is an allowlist, and stays.
    if purpose == Purpose::Listing {
        let any_entry = root.join("\u{1}");
        let entries = fs::read_dir(&root).map_err(|error| cannot_upload(dir, error))?.flatten();
        let visible: Vec<PathBuf> = entries
            .filter(|entry| !entry.file_name().as_bytes().starts_with(b"."))
            .map(|entry| entry.path())
            .collect();

        for rules in [&mut search.git_rules, &mut search.berth_rules] {
            let is_allowlist = visible
                .iter()
                .any(|path| matching(rules, path, path.is_dir()).is_some_and(Glob::is_whitelist));
            if !is_allowlist && matching(rules, &any_entry, false).is_some_and(|glob| !glob.is_whitelist()) {
                rules.clear();
            }
        }
    }

    search.visit(Path::new(""), false)?;
    Ok(search.add_links())
}

/// Selects every regular file of an untrusted directory, and interprets none of them (`docs/design/python.md`).
pub(super) fn select_data(root: &Path) -> Result<Selection, Error> {
    let mut found = Selection::default();
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        let absolute_dir = root.join(&dir);
        let failed = |error| cannot_upload(&absolute_dir, error);

        for entry in fs::read_dir(&absolute_dir).map_err(failed)? {
            if found.files.len() > ENTRIES_MAX {
                return Ok(found);
            }

            let entry = entry.map_err(failed)?;
            let path = dir.join(entry.file_name());
            // This is the type of a symlink itself, and not of its target.
            let kind = entry.file_type().map_err(failed)?;
            if kind.is_dir() {
                pending.push(path);
            } else if kind.is_file() {
                found.files.push(path);
            } else {
                found.left_out.insert(path);
            }
        }
    }
    Ok(found)
}

impl Search<'_> {
    /// Loads the rules and the index of the enclosing Git repository, whose top directory is `top`.
    fn load_repository(&mut self, top: &Path) -> Result<(), Error> {
        let root = self.root;
        let (user_excludes, _) = GitignoreBuilder::new(top).build_global();
        self.git_rules.push(user_excludes);

        // In a linked worktree, `.git` is a file, so ask Git where the excludes are.
        let excludes = match git(root, &["rev-parse", "--git-path", "info/exclude"]) {
            Some(path) => root.join(OsStr::from_bytes(path.trim_ascii_end())),
            None => top.join(".git/info/exclude"),
        };
        self.git_rules.push(read_rules(top, &excludes)?);

        let parents: Vec<&Path> = root.ancestors().skip(1).take_while(|dir| dir.starts_with(top)).collect();
        for parent in parents.into_iter().rev() {
            self.push_rules(parent)?;
        }

        let listing =
            git(root, &["ls-files", "-z", "--cached", "--ignored", "--exclude-standard"]).unwrap_or_default();
        let tracked = listing.split(|byte| *byte == 0).map(|path| Path::new(OsStr::from_bytes(path)));
        self.tracked = tracked.flat_map(Path::ancestors).map(Path::to_owned).collect();
        Ok(())
    }

    /// Completes the selection with the symlinks whose targets may be uploaded.
    fn add_links(mut self) -> Selection {
        let selected = BTreeSet::from_iter(self.found.files.iter().map(|path| self.root.join(path)));
        let is_tracked_outside = |target: &Path| {
            let arguments = ["--literal-pathspecs", "ls-files", "--error-unmatch", &target.to_string_lossy()];
            !target.starts_with(self.root) && !is_env_file(target) && git(self.root, &arguments).is_some()
        };

        for link in self.links {
            let target = self.root.join(&link).canonicalize();
            if target.is_ok_and(|target| selected.contains(&target) || is_tracked_outside(&target)) {
                self.found.files.push(link);
            } else {
                self.found.left_out.insert(link);
            }
        }
        self.found
    }

    /// `is_ignored` is set for a directory that Git ignores, and that is visited only for its tracked files.
    fn visit(&mut self, dir: &Path, is_ignored: bool) -> Result<(), Error> {
        let absolute_dir = self.root.join(dir);
        let failed = |error| cannot_upload(&absolute_dir, error);
        self.push_rules(&absolute_dir)?;

        for entry in fs::read_dir(&absolute_dir).map_err(failed)? {
            if self.purpose == Purpose::Upload && self.found.files.len() > ENTRIES_MAX {
                break;
            }

            let entry = entry.map_err(failed)?;
            let absolute = entry.path();
            let path = dir.join(entry.file_name());
            // As for Git, a symlink is never a directory.
            let is_dir = entry.file_type().map_err(failed)?.is_dir();
            let is_ignored = is_ignored
                || matching(&self.git_rules, &absolute, is_dir).is_some_and(|glob| !glob.is_whitelist());

            let berth_pattern = matching(&self.berth_rules, &absolute, is_dir);
            let is_named = berth_pattern.is_some_and(|glob| names(glob, &path));
            let is_included = berth_pattern.is_some_and(Glob::is_whitelist);
            if !is_included && is_generated(&absolute) {
                continue;
            }

            let is_excluded = match berth_pattern {
                Some(glob) => !glob.is_whitelist(),
                None => is_ignored && !self.tracked.contains(&path),
            };
            if is_excluded || (is_env_file(&path) && !is_named) {
                self.found.left_out.insert(path);
            } else if is_dir {
                self.visit(&path, is_ignored && !is_included)?;
            } else if self.purpose == Purpose::Listing {
                self.found.files.push(path);
            } else if absolute.is_symlink() && absolute.is_file() && !is_named {
                self.links.push(path);
            } else if absolute.is_file() {
                self.found.files.push(path);
            } else if absolute.is_dir() {
                return Err(cannot_upload(
                    &absolute,
                    "only symlinks to files are supported; list it in .berthignore",
                ));
            } else {
                // A socket, or a dangling symlink such as an editor's lock.
                self.found.left_out.insert(path);
            }
        }

        self.berth_rules.pop();
        self.git_rules.pop();
        Ok(())
    }

    fn push_rules(&mut self, dir: &Path) -> Result<(), Error> {
        self.berth_rules.push(read_rules(dir, &dir.join(".berthignore"))?);
        self.git_rules.push(read_rules(dir, &dir.join(".gitignore"))?);
        Ok(())
    }
}

/// Reads patterns that are relative to `dir`. A missing file has none.
fn read_rules(dir: &Path, file: &Path) -> Result<Gitignore, Error> {
    if !file.is_file() {
        return Ok(Gitignore::empty());
    }

    let text = fs::read(file).map_err(|error| cannot_upload(file, error))?;
    let mut builder = GitignoreBuilder::new(dir);
    for line in String::from_utf8_lossy(&text).trim_start_matches('\u{feff}').lines() {
        // Unlike Git, the library would read braces as alternatives.
        let pattern = line.replace("\\{", "{").replace("\\}", "}").replace('{', "[{]").replace('}', "[}]");
        // Git also skips a malformed pattern.
        let _ = builder.add_line(None, &pattern);
    }
    builder.build().map_err(|error| cannot_upload(file, error))
}

/// Returns the innermost pattern that matches a path.
fn matching<'a>(rules: &'a [Gitignore], path: &Path, is_dir: bool) -> Option<&'a Glob> {
    rules.iter().rev().find_map(|rules| rules.matched(path, is_dir).inner().copied())
}

/// Returns whether a matching pattern spells out the file's name, or at least its `.env`.
fn names(pattern: &Glob, path: &Path) -> bool {
    let last = pattern.original().trim_start_matches('!').trim_end_matches('/').rsplit('/').next();
    last.is_some_and(|last| last.starts_with(".env") || path.ends_with(last))
}

fn is_generated(path: &Path) -> bool {
    // `pyvenv.cfg` marks a virtual environment (PEP 405).
    GENERATED.iter().any(|name| path.ends_with(name))
        || path.extension().is_some_and(|extension| extension == "egg-info")
        || path.join("pyvenv.cfg").is_file()
}

/// Returns true for the files that dotenv libraries read, which usually contain credentials.
pub(super) fn is_env_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    name == b".env" || name.starts_with(b".env.")
}

/// Returns a Git command for the repository around `dir` that starts no program which the repository's configuration
/// names. That holds for subcommands that neither read the contents of tracked files nor write the index.
pub fn git_command(dir: &Path) -> Command {
    let mut command = Command::new("git");
    // With `current_dir`, a relative entry of PATH would find a `git` among the files.
    command.arg("-C").arg(dir).args(["-c", "core.fsmonitor="]).stdin(Stdio::null());
    // A partial clone fetches missing objects on demand, through a program of its choice.
    command.env("GIT_ALLOW_PROTOCOL", "").env("GIT_NO_LAZY_FETCH", "1");
    // Git sets GIT_DIR for its hooks, and it would override the directory.
    command.env_remove("GIT_DIR");
    command
}

/// Returns the output of a Git command, or `None` if Git is missing or fails.
fn git(dir: &Path, arguments: &[&str]) -> Option<Vec<u8>> {
    let output = git_command(dir).args(arguments).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VECTORS: &str = include_str!("../../../../tests/vectors/selection.toml");

    fn join<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> String {
        let names = BTreeSet::from_iter(paths.into_iter().map(|path| path.display().to_string()));
        Vec::from_iter(names).join(" ")
    }

    #[test]
    fn selects_the_files_of_the_shared_vectors() {
        let cases: toml::Table = toml::from_str(VECTORS).unwrap();
        for (name, case) in &cases {
            let text = |key: &str| case[key].as_str().unwrap();
            let home = tempfile::tempdir().unwrap();
            let script = format!("mkdir p; {}", text("script"));
            let status = Command::new("sh").args(["-ec", &script]).current_dir(&home).status().unwrap();
            assert!(status.success(), "{name}");

            let dir = home.path().join("p");
            let found = select(&dir).unwrap();
            assert_eq!(join(&found.files), text("files"), "{name}");
            assert_eq!(join(&found.left_out), text("left_out"), "{name}");
            if let Some(expected) = case.get("data") {
                let found = select_data(&dir).unwrap();
                assert_eq!(join(&found.files), expected.as_str().unwrap(), "{name}");
                assert_eq!(join(&found.left_out), text("data_left_out"), "{name}");
            }
            assert!(!home.path().join("ran").exists(), "{name}");
        }
    }
}
