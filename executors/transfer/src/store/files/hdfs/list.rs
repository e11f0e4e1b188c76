//! File statuses, and listings of directories and single files.

use jiff::Timestamp;
use serde::Deserialize;

use super::Hdfs;
use super::client::{Client, Operation};
use crate::error::Error;
use crate::store::files::walk::{self, walk};
use crate::store::{Entries, Entry, EntryKind, Prune};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Status {
    /// The name in a listing. Empty if the path itself is described.
    pub(super) path_suffix: String,
    #[serde(rename = "type")]
    kind: String,
    pub(super) length: u64,
    /// Milliseconds since the Unix epoch.
    modification_time: i64,
    /// The mode, in octal.
    permission: String,
    /// The inode number, which gateways may omit.
    #[serde(default)]
    file_id: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FileStatus<T> {
    file_status: T,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Batch {
    directory_listing: DirectoryListing,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DirectoryListing {
    partial_listing: PartialListing,
    remaining_entries: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PartialListing {
    file_statuses: FileStatus<Vec<Status>>,
}

impl Status {
    /// Requests the status of a path, without retrying.
    pub(super) fn fetch(client: &Client, path: &str) -> Result<Status, Error> {
        Ok(client.fetch_once::<FileStatus<Status>>(&Operation::get("GETFILESTATUS", path))?.file_status)
    }

    pub(super) fn is_dir(&self) -> bool {
        self.kind == "DIRECTORY"
    }

    pub(super) fn mode(&self) -> Option<u32> {
        u32::from_str_radix(&self.permission, 8).ok()
    }

    /// Returns the [version](Entry::version) of the file at `path`.
    pub(super) fn version(&self, path: &str) -> String {
        format!("{} {} {path}", self.file_id, self.modification_time)
    }
}

impl Hdfs {
    pub(super) fn entries(&self, prune: Prune) -> Entries<'_> {
        match &self.only {
            Some(name) => Box::new(std::iter::once(self.single_entry(name))),
            None => walk(prune, move |dir| {
                let dir = String::from_utf8_lossy(dir).into_owned();
                let children = self.children(format!("{}{dir}", self.dir))?;
                Ok(children.map(move |found| found.map(|found| self.entry(&dir, &found.path_suffix, &found))))
            }),
        }
    }

    fn single_entry(&self, name: &str) -> Result<Entry, Error> {
        let path = format!("{}{name}", self.dir);
        let entry = self.entry("", name, &self.status(&path)?);
        if entry.is_dir() {
            return Err(Error::invalid(format!("{path} is a directory; use `{path}/` to copy its contents")));
        }
        Ok(entry)
    }

    /// Lists a directory one batch at a time.
    pub(super) fn children(
        &self,
        path: String,
    ) -> Result<impl Iterator<Item = Result<Status, Error>>, Error> {
        let (first, mut last_name) = self.batch(&path, "")?;
        if first.iter().any(|found| found.path_suffix.is_empty()) {
            return Err(Error::invalid(format!(
                "cannot list {path}: it is a file; remove the trailing slash"
            )));
        }

        let mut batch = first.into_iter();
        Ok(std::iter::from_fn(move || {
            if batch.len() == 0 {
                // Without a name to continue from, the listing has ended.
                let after = last_name.take()?;
                match self.batch(&path, &after) {
                    Ok((next, name)) => {
                        batch = next.into_iter();
                        last_name = name;
                    }
                    Err(error) => return Some(Err(error)),
                }
            }
            batch.next().map(Ok)
        }))
    }

    /// Returns the entries that follow the name `after`, and the last name if more entries remain.
    fn batch(&self, path: &str, after: &str) -> Result<(Vec<Status>, Option<String>), Error> {
        let operation = Operation::get("LISTSTATUS_BATCH", path).with("startAfter", after);
        let listing = self.client.retry(|| self.client.fetch_once::<Batch>(&operation))?.directory_listing;
        let found = listing.partial_listing.file_statuses.file_status;
        if listing.remaining_entries == 0 {
            return Ok((found, None));
        }

        // A server that ignores `startAfter` would return the same batch forever.
        let last_name = found.last().map(|last| last.path_suffix.clone()).filter(|name| name != after);
        let stuck =
            || Error::invalid(format!("cannot list {path}: the server does not continue the listing"));
        Ok((found, Some(last_name.ok_or_else(stuck)?)))
    }

    fn entry(&self, dir: &str, name: &str, found: &Status) -> Entry {
        let kind = match found.kind.as_str() {
            "FILE" => EntryKind::File,
            // The parts of a large file are in a directory, which counts as one partial file.
            "DIRECTORY" if walk::is_partial(name.as_bytes()) => EntryKind::File,
            "DIRECTORY" => EntryKind::Directory,
            other => EntryKind::Special { description: other.to_lowercase() },
        };

        let entry = walk::child(dir.as_bytes(), name.as_bytes(), kind);
        Entry {
            size: if entry.is_file() { found.length } else { 0 },
            version: found.version(&format!("{}{}", self.dir, entry.path)),
            modified: Timestamp::from_millisecond(found.modification_time).ok(),
            mode: found.mode(),
            ..entry
        }
    }
}
