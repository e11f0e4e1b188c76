//! A store backed by an SFTP server.
//!
//! As on a local disk, a file is renamed into place once it is complete. It is given the source's mtime, so
//! that the next attempt can tell that it is up to date. SFTP timestamps have a resolution of one second.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::walk::{self, PARTIAL_SUFFIX, walk};
use super::{Comparison, Entries, Entry, EntryKind, Parts, Prune, Sink, Source, WriteOutcome};
use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::spec::options::Options;
use error::{SftpError, Status};
use opened::{FileHandle, OpenMode};
use packet::Attributes;
use partial::{PartialFile, hidden_sibling};
use server::Server;

mod partial;
mod error;
mod opened;
mod packet;
mod server;
mod session;
mod ssh;

/// Capacity of the cache of directories known to exist.
const DIR_CACHE_CAPACITY: usize = 100_000;

/// A directory or a single file on an SFTP server.
#[derive(Debug)]
pub struct Sftp {
    server: Server,
    /// The remote directory, with a trailing slash. Empty for the user's home directory.
    dir: String,
    /// Restricts the store to this one file in the directory.
    only: Option<String>,
    /// Directories that are known to exist and are not symlinks.
    known_dirs: Mutex<HashSet<String>>,
    /// Whether modification times can be set. Becomes `false` once the server rejects such a request.
    can_set_mtime: AtomicBool,
}

fn entry(path: String, found: &Attributes) -> Entry {
    let version = found.modified.to_string();
    Entry {
        path,
        size: found.size,
        version,
        modified: jiff::Timestamp::from_second(found.modified.into()).ok(),
        ..Entry::default()
    }
}

fn seconds(entry: &Entry) -> u32 {
    u32::try_from(entry.modified.unwrap_or_default().as_second().max(0)).unwrap_or(u32::MAX)
}

/// Returns the parent directory without a trailing slash.
fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

impl Sftp {
    /// Creates a store for a remote path. A trailing slash marks the path as a directory.
    pub fn new(
        connection_name: &str,
        connection: &Connection,
        path: &str,
        options: &Options,
    ) -> Result<Sftp, Error> {
        let (dir, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        Ok(Sftp {
            server: Server::new(connection_name, connection, options)?,
            dir: dir.to_owned(),
            only: Some(name).filter(|name| !name.is_empty()).map(str::to_owned),
            known_dirs: Mutex::default(),
            can_set_mtime: AtomicBool::new(true),
        })
    }

    /// Checks connectivity and credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        // List the home directory, which exists for any user who can log in.
        Sftp::new(name, connection, "", options)?.entries(Prune::default()).next().transpose().map(drop)
    }

    fn entries(&self, prune: Prune) -> Entries<'_> {
        let Some(name) = &self.only else {
            return walk(prune, |path| Ok(self.children(path)?.into_iter().map(Ok)));
        };
        let path = format!("{}{name}", self.dir);
        let found = self.server.run(|session| session.stat(&path, true)).and_then(|found| match found {
            Ok(found) if found.is_dir() => {
                Err(Error::invalid(format!("{path} is a directory; use `{path}/` to copy its contents")))
            }
            Ok(found) => Ok(entry(name.clone(), &found)),
            Err(status) => Err(self.server.status_error("read", &path, &status)),
        });
        Box::new(std::iter::once(found))
    }

    /// Lists a subdirectory.
    fn children(&self, path: &[u8]) -> Result<Vec<Entry>, Error> {
        let dir = match format!("{}{}", self.dir, String::from_utf8_lossy(path)) {
            home if home.is_empty() => ".".to_owned(),
            dir => dir,
        };
        let found = self.server.run(|session| session.read_dir(&dir))?;
        let found = found.map_err(|status| self.server.status_error("read directory", &dir, &status))?;
        let child = |(name, found): (Vec<u8>, Attributes)| {
            let kind = if found.is_dir() {
                EntryKind::Directory
            } else if found.is_file() {
                EntryKind::File
            } else {
                EntryKind::Special { description: "symlink or special file".to_owned() }
            };
            let Entry { path, raw_path, kind, .. } = walk::child(path, &name, kind);
            let size = if found.is_file() { found.size } else { 0 };
            Entry { raw_path, kind, size, ..entry(path, &found) }
        };
        Ok(found.into_iter().map(child).collect())
    }

    /// Converts a source file's relative path to a remote path and creates its parent directory. The path is
    /// validated first, because paths from other stores are untrusted.
    fn resolve(&self, path: &str) -> Result<String, Error> {
        if path.contains('\0') || path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            let why = format!("`{}` is not a valid file name", path.escape_debug());
            return Err(Error::new(Kind::Rejected, why));
        }
        let path = format!("{}{path}", self.dir);
        self.create_dir_all(parent(&path))?;
        Ok(path)
    }

    fn known_dirs(&self) -> MutexGuard<'_, HashSet<String>> {
        self.known_dirs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a directory and its parents if they do not exist. Rejects symlinks, so that files are never
    /// written through them.
    fn create_dir_all(&self, dir: &str) -> Result<(), Error> {
        if dir.is_empty() || self.known_dirs().contains(dir) {
            return Ok(());
        }
        // Allow symlinks in the base path, since the user specified it explicitly.
        let is_user_specified = dir.len() < self.dir.len();
        if !is_user_specified {
            self.create_dir_all(parent(dir))?;
        }
        let stat = || self.server.run(|session| session.stat(dir, is_user_specified));
        let found = match stat()? {
            Err(status) if status.is_not_found() => {
                if is_user_specified {
                    self.create_dir_all(parent(dir))?;
                }
                match self.server.run(|session| session.create_dir(dir))? {
                    Ok(()) => stat()?,
                    // Another writer may have created it concurrently.
                    Err(status) => stat()?.map_err(|_| status),
                }
            }
            found => found,
        };
        match found {
            Ok(found) if found.is_dir() => {}
            Ok(_) => {
                let why = format!("cannot write under {dir}: it is a file or a symlink, not a directory");
                return Err(Error::new(Kind::Rejected, why));
            }
            Err(status) => return Err(self.server.status_error("create directory", dir, &status)),
        }
        let mut known_dirs = self.known_dirs();
        if known_dirs.len() >= DIR_CACHE_CAPACITY {
            known_dirs.clear();
        }
        known_dirs.insert(dir.to_owned());
        Ok(())
    }

    /// Sets the mtime of a fully uploaded temporary file and syncs it to disk.
    fn complete(&self, partial: &FileHandle<'_>, source: &Entry) -> Result<(), SftpError> {
        match partial.set_mtime(seconds(source)) {
            Err(SftpError::Status(_)) => self.can_set_mtime.store(false, Relaxed),
            set => set?,
        }
        partial.sync()
    }

    /// Converts the status of a failed write into an error that explains the cause.
    fn write_error(&self, path: &str, status: &Status) -> Error {
        let is_dir = self.server.run(|session| session.stat(path, false));
        match is_dir {
            Ok(Ok(found)) if found.is_dir() => {
                let why =
                    format!("cannot write {path}: the source has a file and a directory with the same name");
                Error::new(Kind::Rejected, why)
            }
            _ if status.code == Status::BAD_MESSAGE => Error::new(
                Kind::Rejected,
                format!("{} rejected the file name {path}: {}", self.server.name, status.message),
            ),
            _ => self.server.status_error("write", path, status),
        }
    }
}

impl Source for Sftp {
    fn list(&self, prune: Prune) -> Entries<'_> {
        self.entries(prune)
    }

    fn read(&self, expected: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let path = format!("{}{}", self.dir, expected.path);
        let read = self.server.run(|session| {
            let file = session.open_file(&path, OpenMode::Read)?;
            if !file.read(offset, buffer)? {
                return Ok(false);
            }
            // The data that was read is valid only if the file has not changed in the meantime.
            let found = entry(String::new(), &file.stat()?);
            Ok(found.version == expected.version && found.size == expected.size)
        })?;
        match read {
            Ok(is_same) => Ok(is_same.then_some(())),
            Err(status) if status.is_not_found() => Ok(None),
            Err(status) => Err(self.server.status_error("read", &path, &status)),
        }
    }
}

impl Sink for Sftp {
    fn list(&self, prune: Prune) -> Entries<'_> {
        walk::without_partial_files(super::empty_if_missing(self.entries(prune)))
    }

    fn compare(&self, existing: &Entry, source: &Entry) -> Comparison {
        let is_current = if self.can_set_mtime.load(Relaxed) {
            seconds(existing) == seconds(source)
        } else {
            seconds(existing) >= seconds(source)
        };
        Comparison::from(is_current)
    }

    fn put(&self, source: &Entry, bytes: &[u8], _: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let path = self.resolve(&source.path)?;
        let partial = hidden_sibling(&path, &source.fingerprint(), PARTIAL_SUFFIX);
        let written = self.server.run(|session| {
            let file = session.open_file(&partial, OpenMode::Truncate)?;
            file.write(0, bytes)?;
            self.complete(&file, source)?;
            drop(file);
            session.rename(&partial, &path)
        })?;
        match written {
            Ok(()) => Ok(WriteOutcome::DONE),
            Err(status) => {
                let _ = self.server.run(|session| session.remove(&partial));
                Err(self.write_error(&path, &status))
            }
        }
    }

    fn begin(&self, source: &Entry, part: u64, _: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        let path = self.resolve(&source.path)?;
        Ok(Box::new(PartialFile::begin(self, path, source, part)?))
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        let path = format!("{}{}", self.dir, existing.path);
        match self.server.run(|session| session.remove(&path))? {
            Err(status) if !status.is_not_found() => Err(self.server.status_error("delete", &path, &status)),
            _ => Ok(()),
        }
    }
}
