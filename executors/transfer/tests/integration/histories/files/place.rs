//! A directory in a store, which is read and written without Berth, and the model of its files.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::histories::{History, Random};
use crate::support::{AzureAccount, ObjectStore as _, Workspace};

/// One directory is named like a file and one file like a directory, because patterns must tell them apart.
pub(super) const DIRECTORIES: [&str; 5] = ["app", "cache", ".ssh", "d", "x.csv"];
pub(super) const FILES: [&str; 7] = ["a.csv", "b.csv", "c.log", "id", "tmp", "#1", "!2"];

/// The contents of files by their paths.
pub(super) type Tree = BTreeMap<String, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Store {
    Disk,
    Azure,
}

pub(super) struct Place<'a> {
    workspace: &'a Workspace,
    account: &'a AzureAccount,
    store: Store,
    name: String,
    /// What the directory should hold.
    pub(super) model: Tree,
}

pub(super) fn random_path(random: &mut Random) -> String {
    let mut names: Vec<&str> = (0..random.below(4)).map(|_| random.pick(&DIRECTORIES)).collect();
    names.push(random.pick(&FILES));
    names.join("/")
}

impl<'a> Place<'a> {
    pub(super) fn new(
        workspace: &'a Workspace,
        account: &'a AzureAccount,
        store: Store,
        name: String,
    ) -> Place<'a> {
        Place { workspace, account, store, name, model: Tree::new() }
    }

    pub(super) fn location(&self) -> String {
        match self.store {
            Store::Disk => format!("{}/", self.workspace.path(&self.name).display()),
            Store::Azure => format!("az://lake/raw/{}/", self.name),
        }
    }

    pub(super) fn has(&self, path: &str) -> bool {
        self.model.contains_key(path)
    }

    /// Creates, replaces or deletes a random file.
    pub(super) fn change(&mut self, history: &mut History) -> Result<()> {
        let existing: Vec<String> = self.model.keys().filter(|path| *path != "permanent").cloned().collect();
        if existing.is_empty() || history.random.one_in(2) {
            return self.write_random(&random_path(&mut history.random), history);
        }

        let path = history.random.pick(&existing);
        if history.random.one_in(2) {
            return self.write_random(&path, history);
        }

        history.step(format!("delete {}/{path}", self.name));
        self.delete(&path)
    }

    /// Writes new content. It always has the same size, so that a transfer cannot recognize a change by that.
    pub(super) fn write_random(&mut self, path: &str, history: &mut History) -> Result<()> {
        let content = format!("{:06}", history.steps.len());
        history.step(format!("write {content} to {}/{path}", self.name));
        self.write(path, &content)
    }

    pub(super) fn write(&mut self, path: &str, content: &str) -> Result<()> {
        match self.store {
            Store::Disk => drop(self.workspace.write(format!("{}/{path}", self.name), content)?),
            Store::Azure => self.account.put(&self.blob(path), &[], content.as_bytes())?,
        }
        self.model.insert(path.to_owned(), content.to_owned());
        Ok(())
    }

    fn delete(&mut self, path: &str) -> Result<()> {
        match self.store {
            Store::Disk => fs::remove_file(self.workspace.path(&self.name).join(path))?,
            Store::Azure => {
                drop(self.account.request("DELETE", &self.blob(path), &[], &[])?.ensure_success()?)
            }
        }
        self.model.remove(path);
        Ok(())
    }

    pub(super) fn rename(&mut self, old: &str, new: &str) -> Result<()> {
        let content = self.model.remove(old).context("the model has no such file")?;
        if self.store == Store::Azure {
            self.write(new, &content)?;
            return self.delete(old);
        }

        let dir = self.workspace.path(&self.name);
        fs::rename(dir.join(old), dir.join(new))?;
        self.model.insert(new.to_owned(), content);
        Ok(())
    }

    /// Returns an empty directory in the same store.
    pub(super) fn sibling(&self, suffix: &str) -> Place<'a> {
        Place::new(self.workspace, self.account, self.store, format!("{}-{suffix}", self.name))
    }

    /// Takes a file away if it is there, and returns its content.
    pub(super) fn take(&mut self, path: &str) -> Result<Option<String>> {
        let content = match self.store {
            Store::Disk => fs::read(self.workspace.path(&self.name).join(path)).ok(),
            Store::Azure => {
                let reply = self.account.request("GET", &self.blob(path), &[], &[])?;
                reply.ensure_success().ok().map(|reply| reply.body)
            }
        };
        let Some(content) = content else { return Ok(None) };

        self.delete(path)?;
        Ok(Some(String::from_utf8(content)?))
    }

    /// Makes the directory hold exactly these files.
    pub(super) fn replace_all(&mut self, tree: &Tree) -> Result<()> {
        fs::create_dir_all(self.workspace.path(&self.name))?;
        for path in self.read()?.keys() {
            self.delete(path)?;
        }
        tree.iter().try_for_each(|(path, content)| self.write(path, content))
    }

    /// Returns what the directory really holds.
    pub(super) fn read(&self) -> Result<Tree> {
        let mut tree = Tree::new();
        match self.store {
            Store::Disk => read_directory(&self.workspace.path(&self.name), "", &mut tree)?,
            Store::Azure => {
                let download = tempfile::tempdir()?;
                let from = format!("store:raw/{}", self.name);
                self.account.rclone(&["copy", "--fast-list", &from, &download.path().to_string_lossy()])?;
                read_directory(download.path(), "", &mut tree)?;
            }
        }
        Ok(tree)
    }

    fn blob(&self, path: &str) -> String {
        let encoded = utf8_percent_encode(path, NON_ALPHANUMERIC).to_string();
        format!("raw/{}/{}", self.name, encoded.replace("%2F", "/"))
    }
}

/// Adds the files below `dir` to `tree`, except for the partial files that a killed transfer leaves.
fn read_directory(dir: &Path, prefix: &str, tree: &mut Tree) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            read_directory(&entry.path(), &format!("{path}/"), tree)?;
        } else if !path.ends_with(".berth-part") {
            tree.insert(path, fs::read_to_string(entry.path())?);
        }
    }
    Ok(())
}
