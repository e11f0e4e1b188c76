//! A directory or file on an SFTP server, as the source or destination of a file transfer.
//!
//! A file is uploaded under a hidden name (a partial file), and renamed into place once it is complete. SFTP
//! has no metadata in which to record the source's version, so a hash of that version, the stamp, is stored
//! as the file's access time (see the `version` module). A later transfer skips files whose stamp is current.
//!
//! `Server::run` returns two nested results. The outer error is a failure of the connection, and the inner
//! one is the status with which the server refused the request.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use russh_sftp::protocol::StatusCode;

use super::walk::{self, PARTIAL_SUFFIX};
use crate::error::{Error, Kind};
use crate::privacy::{self, Audience};
use crate::spec::Connection;
use crate::spec::options::{Mode, Options};
use crate::store::{
    Capabilities, Comparison, CurrentRead, Entries, Entry, Loss, Parts, PrivateRoot, Prune, Sink, Source,
    WriteOutcome,
};
use error::{SftpError, Status};
use handle::{FileHandle, OpenMode};
use partial::{PartialFile, hidden_sibling};
use server::Server;
use session::Symlinks;
use version::{Settling, TimeSupport};

mod adapter;
mod error;
mod handle;
mod list;
mod partial;
mod server;
mod session;
mod ssh;
mod version;

/// The setuid and setgid bits of a mode.
const SET_ID_BITS: u32 = 0o6000;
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
    /// The path of the directory or the single file, with its symlinks resolved.
    real_path: OnceLock<String>,
    /// Directories that are known to exist and are not symlinks.
    known_dirs: Mutex<HashSet<String>>,
    /// Which file times the server lets a client set. Probed when the first file without a stamp is compared.
    time_support: OnceLock<TimeSupport>,
    /// False in a dry run, because determining `time_support` takes a write.
    may_write: bool,
    /// Delays the reading of recently modified files. Times have whole seconds, so a second write within the
    /// same second would go unnoticed.
    settling: Settling,
    /// The mode that the directory gets if a write creates it.
    new_root_mode: Option<u32>,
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
            only: if name.is_empty() { None } else { Some(name.to_owned()) },
            real_path: OnceLock::new(),
            known_dirs: Mutex::default(),
            time_support: OnceLock::new(),
            may_write: options.mode == Mode::Copy,
            settling: Settling::default(),
            new_root_mode: None,
        })
    }

    /// Checks connectivity and credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        // The home directory exists for any user who can log in, even if it cannot be listed.
        let server = Server::new(name, connection, options)?;
        let found = server.run(|session| session.stat(".", Symlinks::Follow))?;
        found.map(drop).map_err(|status| server.status_error("read", "the home directory", &status))
    }

    /// Converts an entry's relative path to a remote path without a trailing slash. The path is validated
    /// first, because paths from other stores are untrusted.
    fn remote_path(&self, entry: &Entry) -> Result<String, Error> {
        walk::check_path(entry)?;
        if entry.raw_path.is_some() {
            let message =
                format!("cannot change {} over SFTP: the name is not valid UTF-8; rename it", entry.path);
            return Err(Error::new(Kind::Rejected, message));
        }

        Ok(format!("{}{}", self.dir, entry.path.trim_end_matches('/')))
    }

    /// Returns the path that the user named.
    fn base(&self) -> String {
        format!("{}{}", self.dir, self.only.as_deref().unwrap_or_default())
    }

    /// Resolves the symlinks in [`Sftp::base`], so that files get new versions when a symlink is switched.
    fn resolve_base(&self) -> Result<(), Error> {
        if self.real_path.get().is_some() {
            return Ok(());
        }

        let mut base = self.base();
        if base.is_empty() {
            base.push('.');
        }

        // A destination may not exist yet, and some servers do not resolve paths.
        let reply = self.server.run(|session| session.real_path(&base))?;
        let resolved = reply.unwrap_or(base);
        let separator = if self.only.is_none() { "/" } else { "" };
        self.real_path.get_or_init(|| format!("{}{separator}", resolved.trim_end_matches('/')));
        Ok(())
    }

    /// Returns the [version](Entry::version) of the file at `path`.
    fn version(&self, path: &str, found: &session::Attributes) -> String {
        let resolved = match (self.real_path.get(), path.strip_prefix(&self.base())) {
            (Some(base), Some(rest)) => format!("{base}{rest}"),
            _ => path.to_owned(),
        };
        self.server.version(&resolved, found)
    }

    fn known_dirs(&self) -> MutexGuard<'_, HashSet<String>> {
        self.known_dirs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a directory and its parents if they do not exist. Rejects symlinks, so that files are never
    /// written through them.
    fn create_dir_all(&self, dir: &str, mode: Option<u32>) -> Result<(), Error> {
        if dir.is_empty() || self.known_dirs().contains(dir) {
            return Ok(());
        }

        // Allow symlinks in the base path, since the user specified it explicitly.
        let is_user_specified = dir.len() < self.dir.len();
        if !is_user_specified {
            self.create_dir_all(parent(dir), None)?;
        }

        let symlinks = if is_user_specified { Symlinks::Follow } else { Symlinks::NoFollow };
        let stat = || self.server.run(|session| session.stat(dir, symlinks));

        // Each `?` returns a failure of the connection. What remains is the server's reply, which may be a refusal.
        let found = match stat()? {
            Err(status) if status.is_not_found() => {
                if is_user_specified {
                    self.create_dir_all(parent(dir), None)?;
                }

                let is_root = dir == self.dir.trim_end_matches('/');
                let mode = if is_root { self.new_root_mode } else { mode };
                let created = self.server.run(|session| session.create_dir(dir, mode))?;
                // A refusal does not matter if another writer has created the directory concurrently.
                match (created, stat()?) {
                    (Err(refusal), Err(_)) => Err(refusal),
                    (_, found) => found,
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

    /// Returns the mode of a directory, or `None` if there is none or the server does not tell.
    fn dir_mode(&self, path: &str, symlinks: Symlinks) -> Result<Option<u32>, Error> {
        let found = self.server.run(|session| session.stat(path, symlinks))?;
        Ok(found.ok().filter(|found| found.is_dir()).and_then(|found| list::permissions(&found)))
    }

    /// Returns the mode of the directory that the user named.
    fn root_mode(&self) -> Result<Option<u32>, Error> {
        if self.only.is_some() {
            return Ok(None);
        }
        self.dir_mode(if self.dir.is_empty() { "." } else { &self.dir }, Symlinks::Follow)
    }

    /// Finds out which times the server keeps, with an empty file next to `path`.
    fn time_support(&self, path: &str) -> Result<TimeSupport, Error> {
        if let Some(known) = self.time_support.get() {
            return Ok(*known);
        }
        if !self.may_write {
            return Ok(TimeSupport::Both);
        }

        let probe = hidden_sibling(path, "probe", PARTIAL_SUFFIX);
        let found = self.server.run(|session| {
            session.open_file(&probe, OpenMode::Truncate { mode: None })?.finish(TimeSupport::PROBE)?;
            let found = session.stat(&probe, Symlinks::NoFollow);
            session.remove(&probe)?;
            found
        })?;

        let found = found.map_err(|status| self.write_error(path, &status))?;
        Ok(*self.time_support.get_or_init(|| TimeSupport::from_probe(&found)))
    }

    /// Opens a listed file and calls `read`. Returns `None` if the file has been deleted.
    fn with_file<T>(
        &self,
        entry: &Entry,
        mut read: impl FnMut(&FileHandle<'_>) -> Result<Option<T>, SftpError>,
    ) -> Result<Option<T>, Error> {
        let path = format!("{}{}", self.dir, entry.path);
        match self.server.run(|session| read(&session.open_file(&path, OpenMode::Read)?))? {
            Ok(value) => Ok(value),
            Err(status) if status.is_not_found() => Ok(None),
            Err(status) => {
                let error = self.server.status_error("read", &path, &status);
                // One unreadable file does not stop the others.
                Err(if self.only.is_none() { Error { kind: Kind::Rejected, ..error } } else { error })
            }
        }
    }

    /// Renames a finished partial file into place. The outcome has the file's version, because a server may
    /// have rounded or ignored the time that was set.
    ///
    /// A lost connection repeats only this step. Repeating the upload would deliver the file twice.
    fn commit(&self, partial: &str, path: &str) -> Result<Result<WriteOutcome, Status>, Error> {
        let mut tries = 0;
        self.server.run(|session| {
            tries += 1;
            match session.rename(partial, path) {
                // An earlier try has succeeded, but its response was lost.
                Err(SftpError::Status(status)) if status.is_not_found() && tries > 1 => {}
                renamed => renamed?,
            }

            // An upload-only server may forbid `stat`, or may have moved the file away already.
            let found = session.stat(path, Symlinks::NoFollow).ok();
            Ok(WriteOutcome::Done { version: found.map(|found| self.version(path, &found)) })
        })
    }

    /// Converts the status of a failed write into an error that explains the cause.
    fn write_error(&self, path: &str, status: &Status) -> Error {
        let existing = self.server.run(|session| session.stat(path, Symlinks::NoFollow));
        match existing {
            Ok(Ok(found)) if found.is_dir() => {
                let why =
                    format!("cannot write {path}: the source has a file and a directory with the same name");
                Error::new(Kind::Rejected, why)
            }
            // OpenSSH returns this status for a name that is too long.
            _ if status.code == StatusCode::BadMessage => Error::new(
                Kind::Rejected,
                format!("{} rejected the file name {path}: {}", self.server.name, status.message),
            ),
            _ => self.server.status_error("write", path, status),
        }
    }
}

impl Source for Sftp {
    fn list(&self, prune: Prune) -> Entries<'_> {
        Box::new(self.entries(prune, Symlinks::Follow).map(|entry| {
            let entry = Entry { copied_from: String::new(), ..entry? };
            self.settling.record(&entry);
            Ok(entry)
        }))
    }

    fn follow(&self, link: &Entry) -> Result<Option<Entry>, Error> {
        self.target_of(link)
    }

    fn read(&self, expected: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        self.settling.wait(expected);
        self.with_file(expected, |file| {
            if !file.read(offset, buffer)? {
                return Ok(None);
            }

            // The data that was read is valid only if the file has not changed in the meantime.
            let found = file.stat()?;
            let modified = expected.modified.map(|time| time.as_second());
            let is_unchanged = modified == Some(found.modified.into()) && found.size == expected.size;
            Ok(is_unchanged.then_some(()))
        })
    }

    fn private_root(&self) -> Result<Option<PrivateRoot>, Error> {
        Ok(self.root_mode()?.and_then(PrivateRoot::from_mode))
    }

    fn read_current(
        &self,
        entry: &Entry,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<Option<CurrentRead>, Error> {
        self.with_file(entry, |file| {
            let size = file.stat()?.size;
            let length = buffer.len().min(size.saturating_sub(offset).try_into().unwrap_or(usize::MAX));
            // The protocol has nothing like an inode number.
            let current = CurrentRead { length: length as u64, size, is_replaced: false };
            Ok(file.read(offset, &mut buffer[..length])?.then_some(current))
        })
    }
}

impl Sink for Sftp {
    fn list(&self, prune: Prune) -> Entries<'_> {
        walk::without_partial_files(crate::store::empty_if_missing(self.entries(prune, Symlinks::NoFollow)))
    }

    fn capabilities(&self) -> Capabilities {
        // Servers disagree on the order of the arguments that create a symlink.
        Capabilities { directories: true, ..Capabilities::default() }
    }

    fn inherit_root(&mut self, _: PrivateRoot) {
        // The server has other users and groups than the source.
        self.new_root_mode = Some(privacy::PRIVATE_DIR);
    }

    fn audience(&self) -> Result<Audience, Error> {
        let dir = if self.dir.is_empty() { "." } else { &self.dir };
        let resolved = self.server.run(|session| session.real_path(dir))?;
        Audience::of_remote_dir(resolved.as_deref().unwrap_or(dir), |path| {
            self.dir_mode(path, Symlinks::Follow)
        })
    }

    fn compare(&self, existing: &Entry, source: &Entry) -> Comparison {
        version::compare(existing, source)
    }

    fn inspect(&self, existing: &Entry, source: &Entry) -> Result<bool, Error> {
        Ok(self.time_support(&self.remote_path(existing)?)?.is_copy(existing, source))
    }

    fn losses(&self, source: &Entry) -> Vec<Loss> {
        let mut losses = Loss::all_properties(source);
        if source.mode.is_some_and(|mode| mode & SET_ID_BITS != 0) {
            losses.push(Loss::Other("setuid or setgid bit".to_owned()));
        }
        if source.modified.is_some_and(|time| u32::try_from(time.as_second()).is_err()) {
            losses.push(Loss::Other("modification time".to_owned()));
        }
        if self.time_support.get().is_some_and(|support| *support != TimeSupport::Both) {
            losses.push(Loss::Other("source version, so only sizes and times were compared".to_owned()));
        }
        losses
    }

    fn put(&self, source: &Entry, bytes: &[u8], _: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let path = self.remote_path(source)?;
        self.create_dir_all(parent(&path), None)?;

        let partial = hidden_sibling(&path, &source.fingerprint(), PARTIAL_SUFFIX);

        let written = self.server.run(|session| {
            let file = session.open_file(&partial, OpenMode::Truncate { mode: source.remote_mode() })?;
            file.write(0, bytes)?;
            if source.modified.is_none() && source.version.is_empty() {
                // There is nothing to record, so the file keeps the server's time. Backup leases rely on that.
                file.sync()?;
                file.close()?;
            } else {
                file.finish(version::times_for(source))?;
            }
            Ok(())
        })?;

        let committed = match written {
            Ok(()) => self.commit(&partial, &path)?,
            Err(status) => Err(status),
        };
        committed.map_err(|status| {
            // The partial file may never have been created, and the error of the write matters more.
            let _ = self.server.run(|session| session.remove(&partial));
            self.write_error(&path, &status)
        })
    }

    fn begin(&self, source: &Entry, part: u64, _: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        let path = self.remote_path(source)?;
        self.create_dir_all(parent(&path), None)?;

        Ok(Box::new(PartialFile::begin(self, path, source, part)?))
    }

    fn create(&self, source: &Entry) -> Result<(), Error> {
        if !source.is_dir() {
            let message = format!("cannot create {}: SFTP takes only files and directories", source.path);
            return Err(Error::new(Kind::Rejected, message));
        }
        self.create_dir_all(&self.remote_path(source)?, source.remote_mode())
    }

    fn finish_directory(&self, source: &Entry) -> Result<(), Error> {
        // The source may have become private since its copy was created.
        let Some(mode) = source.remote_mode().filter(|mode| privacy::is_private_dir(*mode)) else {
            return Ok(());
        };
        let path = self.remote_path(source)?;
        if self.dir_mode(&path, Symlinks::NoFollow)?.is_none_or(|found| found & 0o777 & !mode == 0) {
            return Ok(());
        }
        self.restrict(source, mode)
    }

    fn restrict(&self, existing: &Entry, mode: u32) -> Result<(), Error> {
        let path = self.remote_path(existing)?;
        let changed = self.server.run(|session| session.set_mode(&path, mode))?;
        changed.map_err(|status| Error {
            kind: Kind::Rejected,
            ..self.server.status_error("restrict", &path, &status)
        })
    }

    fn has(&self, entry: &Entry) -> Result<bool, Error> {
        let path = self.remote_path(entry)?;
        // Servers disagree on the status for a missing file, and an upload-only one refuses the request.
        Ok(self.server.run(|session| session.stat(&path, Symlinks::NoFollow))?.is_ok())
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        let path = self.remote_path(existing)?;
        let is_dir = existing.path.ends_with('/');
        self.known_dirs().remove(&path);

        let removed = self
            .server
            .run(|session| if is_dir { session.remove_dir(&path) } else { session.remove(&path) })?;
        match removed {
            // Version 3 has no status for a directory that is not empty.
            Err(status) if is_dir && status.code == StatusCode::Failure => Ok(()),
            Err(status) if !status.is_not_found() => Err(self.server.status_error("delete", &path, &status)),
            _ => Ok(()),
        }
    }
}
