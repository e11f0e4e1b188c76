//! Listings of remote directories and single files.
//!
//! Requests return two nested results. The outer error is a failure of the connection, and fails the listing.
//! The inner `Status` is the server's refusal for one path, which in a directory affects only that entry.

use std::collections::HashSet;

use jiff::Timestamp;
use rustix::fs::FileType;

use super::error::Status;
use super::session::{Attributes, Symlinks};
use super::{Sftp, version};
use crate::error::Error;
use crate::store::files::walk::{self, walk};
use crate::store::{Entries, Entry, EntryKind, Prune};

const OWNER_READ: u32 = 0o400;

impl Sftp {
    /// Lists the store. `symlinks` applies to a single file; those in a directory are never followed.
    pub(super) fn entries(&self, prune: Prune, symlinks: Symlinks) -> Entries<'_> {
        if let Err(error) = self.resolve_base() {
            return Box::new(std::iter::once(Err(error)));
        }

        match &self.only {
            Some(name) => Box::new(std::iter::once(self.single_entry(name, symlinks))),
            None => walk(prune, |dir| self.children(dir)),
        }
    }

    fn single_entry(&self, name: &str, symlinks: Symlinks) -> Result<Entry, Error> {
        let path = format!("{}{name}", self.dir);
        let failed = |status| self.server.status_error("read", &path, &status);
        let found = self.server.run(|session| session.stat(&path, symlinks))?.map_err(failed)?;

        match self.kind_of(&path, &found)?.map_err(failed)? {
            EntryKind::Directory => {
                Err(Error::invalid(format!("{path} is a directory; use `{path}/` to copy its contents")))
            }
            EntryKind::Special { description } => {
                Err(Error::invalid(format!("cannot use {path}: it is a {description}; name a regular file")))
            }
            kind => Ok(self.with_attributes(walk::child(b"", name.as_bytes(), kind), &path, &found)),
        }
    }

    /// Examines the target of a listed symlink. Returns `None` if the server refuses to.
    pub(super) fn target_of(&self, link: &Entry) -> Result<Option<Entry>, Error> {
        let path = format!("{}{}", self.dir, link.path);
        let Ok(found) = self.server.run(|session| session.stat(&path, Symlinks::Follow))? else {
            return Ok(None);
        };
        let Ok(kind) = self.kind_of(&path, &found)? else { return Ok(None) };

        Ok(Some(self.with_attributes(Entry { kind, ..Entry::default() }, &path, &found)))
    }

    fn children(&self, dir: &[u8]) -> Result<Entries<'_>, Error> {
        let dir = dir.to_vec();
        let prefix = format!("{}{}", self.dir, String::from_utf8_lossy(&dir));
        let path = if prefix.is_empty() { "." } else { &prefix };
        let found = self.server.run(|session| session.read_dir(path))?;
        let found = found.map_err(|status| self.server.status_error("read directory", path, &status))?;

        let mut suspect_names = HashSet::new();
        Ok(Box::new(found.into_iter().filter_map(move |(name, found)| {
            let path = format!("{prefix}{name}");

            // The library replaces invalid UTF-8 with U+FFFD, but a valid name can contain that character
            // too. If the same name comes twice, one of the two must have been altered. The first occurrence
            // is looked up on the server below, which succeeds only if a file really has that name.
            let is_suspect = name.contains(char::REPLACEMENT_CHARACTER);
            if is_suspect && !suspect_names.insert(name.clone()) {
                return Some(Ok(not_utf8(&dir, &name, &path)));
            }

            // Some servers leave attributes out of listings.
            let is_reliable = found.mode.is_some() && !found.is_incomplete && !is_suspect;
            let listed = if is_reliable { Some(found) } else { None };
            match self.examine(&path, listed) {
                Ok(Ok((kind, found))) => {
                    Some(Ok(self.with_attributes(walk::child(&dir, name.as_bytes(), kind), &path, &found)))
                }
                Ok(Err(_)) if is_suspect => Some(Ok(not_utf8(&dir, &name, &path))),
                // The entry was deleted after its directory was read.
                Ok(Err(status)) if status.is_not_found() => None,
                Ok(Err(status)) => {
                    let reason = self.server.status_error("read", &path, &status).message;
                    Some(Ok(walk::child(&dir, name.as_bytes(), EntryKind::Unreadable { reason })))
                }
                Err(error) => Some(Err(error)),
            }
        })))
    }

    /// Returns the kind and attributes of an entry, asking the server for what the listing did not tell.
    fn examine(
        &self,
        path: &str,
        listed: Option<Attributes>,
    ) -> Result<Result<(EntryKind, Attributes), Status>, Error> {
        let found = match listed {
            Some(found) => Ok(found),
            None => self.server.run(|session| session.stat(path, Symlinks::NoFollow))?,
        };

        match found {
            Ok(found) => Ok(self.kind_of(path, &found)?.map(|kind| (kind, found))),
            Err(status) => Ok(Err(status)),
        }
    }

    fn kind_of(&self, path: &str, found: &Attributes) -> Result<Result<EntryKind, Status>, Error> {
        let special = |description: &str| Ok(EntryKind::Special { description: description.to_owned() });
        Ok(match found.file_type() {
            FileType::RegularFile if found.is_incomplete => Ok(EntryKind::Unreadable {
                reason: format!("cannot read {path}: the server reports no size or modification time for it"),
            }),
            FileType::RegularFile => Ok(EntryKind::File),
            FileType::Directory => Ok(EntryKind::Directory),
            FileType::Symlink => self.server.run(|session| session.read_link(path))?.map(|target| {
                if target.contains(char::REPLACEMENT_CHARACTER) {
                    EntryKind::Unreadable {
                        reason: format!("cannot read {path}: its target is not valid UTF-8"),
                    }
                } else {
                    EntryKind::Symlink { target: target.into_bytes() }
                }
            }),
            FileType::Fifo => special("FIFO"),
            FileType::Socket => special("socket"),
            FileType::CharacterDevice | FileType::BlockDevice | FileType::Unknown => special("device"),
        })
    }

    fn with_attributes(&self, entry: Entry, path: &str, found: &Attributes) -> Entry {
        Entry {
            size: if entry.is_file() { found.size } else { 0 },
            version: self.version(path, found),
            modified: Timestamp::from_second(found.modified.into()).ok(),
            copied_from: version::stamp(found),
            mode: permissions(found),
            ..entry
        }
    }
}

/// Returns the permission bits of an entry. Servers without Unix permissions report none at all, even for readable
/// files.
pub(super) fn permissions(found: &Attributes) -> Option<u32> {
    found.mode.filter(|mode| mode & OWNER_READ != 0).map(|mode| mode & 0o7777)
}

/// Returns the entry for a name that cannot be addressed. Its path is invalid UTF-8 too, so that it is never
/// taken for another entry.
fn not_utf8(dir: &[u8], name: &str, path: &str) -> Entry {
    let name = name.split(char::REPLACEMENT_CHARACTER).map(str::as_bytes).collect::<Vec<_>>().join(&0xff);
    let reason = format!("cannot read {path}: the name is not valid UTF-8; rename or exclude it");
    walk::child(dir, &name, EntryKind::Unreadable { reason })
}
