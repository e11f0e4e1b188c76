//! The directory that is backed up, its changes, and the selections of its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::rc::Rc;

use anyhow::{Context as _, Result, ensure};

use crate::histories::{History, Random};
use crate::support::Workspace;

/// The content of each file. Snapshots share the contents that they have in common.
pub(super) type Tree = BTreeMap<String, Rc<Vec<u8>>>;

/// The name of the source directory in the workspace.
pub(super) const SOURCE: &str = "source";
/// Every selection has this file, and every change modifies it, so each expiry leaves an object to delete.
const DUMP: &str = "db/dump.sql";
/// No change deletes these, so that the selections always differ.
const PERMANENT: [&str; 3] = [DUMP, "docs/permanent.txt", "media/permanent.bin"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    Everything,
    Database,
    NoBinaries,
}

impl Selection {
    /// Returns the lines of a spec.
    pub(super) fn options(self) -> &'static str {
        match self {
            Selection::Everything => "",
            Selection::Database => "include db/**\n",
            Selection::NoBinaries => "exclude *.bin\n",
        }
    }

    pub(super) fn contains(self, path: &str) -> bool {
        match self {
            Selection::Everything => true,
            Selection::Database => path.starts_with("db/"),
            Selection::NoBinaries => !path.ends_with(".bin"),
        }
    }
}

pub(super) struct Source<'a> {
    workspace: &'a Workspace,
    files: Tree,
    /// What the directory has held before.
    earlier: Vec<Tree>,
}

impl<'a> Source<'a> {
    pub(super) fn create(workspace: &'a Workspace, random: &mut Random) -> Result<Source<'a>> {
        let mut files = Tree::new();
        for path in PERMANENT {
            files.insert(path.to_owned(), Rc::new(random.bytes(100)));
        }
        for _ in 0..20 {
            files.insert(random_path(random), small_content(random));
        }
        files.insert(random_path(random), large_content(random));

        let mut source = Source { workspace, files: Tree::new(), earlier: Vec::new() };
        source.write(files)?;
        Ok(source)
    }

    pub(super) fn snapshot(&self, selection: Selection) -> Tree {
        let mut files = self.files.clone();
        files.retain(|path, _| selection.contains(path));
        files
    }

    /// Modifies the dump, and up to three other files.
    pub(super) fn change(&mut self, history: &mut History) -> Result<()> {
        let mut files = self.files.clone();
        files.insert(DUMP.to_owned(), with_insertion(&self.files[DUMP], &mut history.random));
        for _ in 0..history.random.below(4) {
            let description = change_file(&mut files, &mut history.random);
            history.step(format!("  {description}"));
        }

        self.earlier.push(self.files.clone());
        self.write(files)
    }

    /// Goes back by some changes, so that a backup needs objects that may just be expiring.
    pub(super) fn revert(&mut self, changes: usize) -> Result<()> {
        let index = self.earlier.len().saturating_sub(changes);
        let files = self.earlier.get(index).context("the source has never changed")?.clone();
        self.write(files)
    }

    /// Puts a copy in the place of the directory, so that it can change without a paused backup noticing.
    /// Returns the argument of [`Source::put_back`].
    pub(super) fn set_aside(&mut self) -> Result<Tree> {
        fs::rename(self.workspace.path(SOURCE), self.workspace.path("aside"))?;
        let original = std::mem::take(&mut self.files);
        self.write(original.clone())?;
        Ok(original)
    }

    pub(super) fn put_back(&mut self, original: Tree) -> Result<()> {
        fs::remove_dir_all(self.workspace.path(SOURCE))?;
        fs::rename(self.workspace.path("aside"), self.workspace.path(SOURCE))?;
        self.files = original;
        Ok(())
    }

    /// Makes the directory hold `files`, and leaves the unchanged ones alone.
    fn write(&mut self, files: Tree) -> Result<()> {
        for path in self.files.keys().filter(|path| !files.contains_key(*path)) {
            fs::remove_file(self.workspace.path(SOURCE).join(path))?;
        }
        for (path, content) in &files {
            if self.files.get(path) != Some(content) {
                self.workspace.write(format!("{SOURCE}/{path}"), content.as_slice())?;
            }
        }
        self.files = files;
        Ok(())
    }
}

/// Makes one random change, and describes it.
fn change_file(files: &mut Tree, random: &mut Random) -> String {
    let new = random_path(random);
    let paths: Vec<String> =
        files.keys().filter(|path| !PERMANENT.contains(&path.as_str())).cloned().collect();
    if paths.is_empty() || random.one_in(3) {
        let content = if random.one_in(4) { large_content(random) } else { small_content(random) };
        let description = format!("write {} bytes to {new}", content.len());
        files.insert(new, content);
        return description;
    }

    // Large files are few, so they are preferred.
    let mut old = random.pick(&paths);
    if random.one_in(3) {
        old = paths.into_iter().max_by_key(|path| files[path].len()).unwrap_or(old);
    }

    let content = Rc::clone(&files[&old]);
    match random.below(5) {
        0 => {
            files.remove(&old);
            format!("delete {old}")
        }
        1 => {
            files.remove(&old);
            files.insert(new.clone(), content);
            format!("rename {old} to {new}")
        }
        2 => {
            files.insert(new.clone(), content);
            format!("copy {old} to {new}")
        }
        3 => {
            files.insert(old.clone(), Rc::new(random.bytes(content.len())));
            format!("overwrite {old} at the same length")
        }
        _ => {
            files.insert(old.clone(), with_insertion(&content, random));
            format!("insert into {old}")
        }
    }
}

fn random_path(random: &mut Random) -> String {
    let directory = random.pick(&["", "db/", "docs/", "docs/old/", "media/"]);
    format!("{directory}{}.{}", random.below(12), random.pick(&["txt", "bin"]))
}

/// Returns the content of a file that shares an object with others.
fn small_content(random: &mut Random) -> Rc<Vec<u8>> {
    let length = random.pick(&[0, 1, 300, 4_000, 60_000, (256 << 10) - 1]);
    Rc::new(if random.one_in(3) { vec![b'a'; length] } else { random.bytes(length) })
}

/// Returns the content of a file that has one or more objects of its own.
fn large_content(random: &mut Random) -> Rc<Vec<u8>> {
    let length = random.pick(&[256 << 10, 1 << 20, 3 << 20]);
    Rc::new(random.bytes(length))
}

fn with_insertion(content: &[u8], random: &mut Random) -> Rc<Vec<u8>> {
    let (before, after) = content.split_at(random.below(content.len() + 1));
    Rc::new([before, random.bytes(40).as_slice(), after].concat())
}

/// Returns the paths of the files in a directory of the workspace, which need not exist.
pub(super) fn list_files(workspace: &Workspace, dir: &str) -> Result<BTreeSet<String>> {
    let paths = workspace.sh(&format!("test ! -d {dir} || find {dir} -type f -printf '%P\\n'"))?;
    Ok(paths.lines().map(str::to_owned).collect())
}

/// Checks that a directory of the workspace has exactly these files.
pub(super) fn ensure_tree(workspace: &Workspace, dir: &str, expected: &Tree) -> Result<()> {
    let found = list_files(workspace, dir)?;
    ensure!(found.iter().eq(expected.keys()), "found {found:?} instead of {:?}", expected.keys());
    for (path, content) in expected {
        ensure!(workspace.read(format!("{dir}/{path}"))? == **content, "{path} has another content");
    }
    Ok(())
}
