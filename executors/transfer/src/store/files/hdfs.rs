//! HDFS, through the [WebHDFS REST API](https://hadoop.apache.org/docs/stable/hadoop-project-dist/hadoop-hdfs/WebHDFS.html).
//!
//! A file is written under a hidden name (a *partial* file), and renamed once it is complete. HDFS's own
//! checksum depends on the block size, so it cannot show whether a copy is current. Instead, an extended
//! attribute records the source's *fingerprint*, a hash of its size and version (`docs/design/transfers.md#hdfs`).

mod client;
mod list;
mod parts;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use serde::Deserialize;

use super::walk::{self, PARTIAL_SUFFIX};
use crate::error::{Error, Kind};
use crate::privacy::{self, Audience};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::{
    Capabilities, Comparison, Entries, Entry, Loss, Parts, PrivateRoot, Prune, Sink, Source, WriteOutcome,
};
use client::{Client, Operation, unless};
use list::Status;

/// The extended attribute that holds the source's fingerprint.
const ORIGIN: &str = "user.berth.origin";
/// The setuid and setgid bits of a mode.
const SET_ID_BITS: u32 = 0o6000;

/// A directory or a single file in HDFS.
#[derive(Debug)]
pub(crate) struct Hdfs {
    client: Client,
    /// The absolute path of the directory, with a trailing slash.
    dir: String,
    /// Restricts the store to this one file in the directory.
    only: Option<String>,
    /// The directory must be private if a write creates it, and no write has seen to that yet.
    needs_private_root: AtomicBool,
}

impl Hdfs {
    /// Creates a store for a path below the root. A trailing slash marks the path as a directory.
    pub(crate) fn new(
        name: &str,
        connection: &Connection,
        path: &str,
        options: &Options,
    ) -> Result<Hdfs, Error> {
        if path.split_terminator('/').any(|name| matches!(name, "" | "." | "..") || name.contains(':')) {
            let remedy = "use hdfs://CONNECTION/PATH without `//`, `.`, `..` and `:` in PATH";
            return Err(Error::invalid(format!("cannot use hdfs://{name}/{path}: {remedy}")));
        }

        let (dir, file) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        Ok(Hdfs {
            client: Client::new(name, connection, options)?,
            dir: format!("/{dir}"),
            only: if file.is_empty() { None } else { Some(file.to_owned()) },
            needs_private_root: AtomicBool::new(false),
        })
    }

    /// Checks that a NameNode is active and accepts the credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        Hdfs::new(name, connection, "", options)?.status("/").map(drop)
    }

    /// Returns the absolute path of an entry, without a trailing slash. Paths from other stores are untrusted.
    fn path(&self, entry: &Entry) -> Result<String, Error> {
        walk::check_path(entry)?;
        if entry.path.contains(':') {
            let cause = "HDFS does not allow `:` in names; rename or exclude it";
            return Err(Error::new(Kind::Rejected, format!("cannot write `{}`: {cause}", entry.path)));
        }

        Ok(format!("{}{}", self.dir, entry.path.trim_end_matches('/')))
    }

    fn status(&self, path: &str) -> Result<Status, Error> {
        self.client.retry(|| Status::fetch(&self.client, path))
    }

    fn create_dir(&self, path: &str, mode: Option<u32>) -> Result<(), Error> {
        // HDFS would give missing parents the same mode, although they need not be private.
        if mode.is_some_and(privacy::is_private_dir)
            && let Some((parent, _)) = path.trim_end_matches('/').rsplit_once('/')
            && !parent.is_empty()
        {
            self.create_dir(parent, None)?;
        }

        self.client.run(&Operation::put("MKDIRS", path).with_mode(mode)).map_err(|error| match error.kind {
            // A file has that name.
            Kind::Conflict => Error { kind: Kind::Rejected, ..error },
            _ => error,
        })
    }

    /// Creates a private destination directory before a write would give it the default mode.
    fn create_root(&self) -> Result<(), Error> {
        if self.needs_private_root.load(Relaxed) {
            // This leaves an existing directory as it is.
            self.create_dir(&self.dir, Some(privacy::PRIVATE_DIR))?;
            self.needs_private_root.store(false, Relaxed);
        }
        Ok(())
    }

    /// Returns the mode of a directory, or `None` if there is none.
    fn dir_mode(&self, path: &str) -> Result<Option<u32>, Error> {
        Ok(unless(Kind::NotFound, self.status(path))?.filter(Status::is_dir).and_then(|found| found.mode()))
    }

    /// Returns the mode of the directory that the user named.
    fn root_mode(&self) -> Result<Option<u32>, Error> {
        if self.only.is_some() { Ok(None) } else { self.dir_mode(&self.dir) }
    }

    fn delete_partial(&self, path: &str) -> Result<(), Error> {
        self.client.run(&Operation::delete(path).with("recursive", true))
    }

    /// Deletes a partial file that was not published, if the cluster is available for that.
    fn discard_unless_published(&self, partial: &str, published: &Result<WriteOutcome, Error>) {
        if matches!(published, Ok(WriteOutcome::Done { .. }) | Err(Error { kind: Kind::Unavailable, .. })) {
            return;
        }
        if let Err(error) = self.delete_partial(partial) {
            tracing::debug!(kind = ?error.kind, "cannot delete the partial file");
        }
    }

    /// Gives a complete partial file the time and fingerprint of `source`, and renames it to `path`.
    fn publish(
        &self,
        partial: &str,
        path: &str,
        source: &Entry,
        replaces: bool,
    ) -> Result<WriteOutcome, Error> {
        let origin = Operation::put("SETXATTR", partial).with("xattr.name", ORIGIN);
        self.client.run(&origin.with("xattr.value", quoted_origin(source)).with("flag", "CREATE,REPLACE"))?;
        if let Some(time) = time_ms(source) {
            self.client.run(&Operation::put("SETTIMES", partial).with("modificationtime", time))?;
        }

        let written = self.status(partial)?;
        if written.length != source.size {
            return Ok(WriteOutcome::Changed);
        }

        // If the partial file has gone since, a try whose response was lost has renamed it.
        unless(Kind::NotFound, self.client.rename(partial, path, replaces))?;
        Ok(WriteOutcome::Done { version: Some(written.version(path)) })
    }
}

/// Returns the path under which a copy of `source` is completed. It depends on the fingerprint, so that concurrent
/// transfers from different sources do not write to the same file.
fn partial_path(path: &str, source: &Entry) -> String {
    let (dir, name) = path.rsplit_once('/').unwrap_or_default();
    let identity = format!("{name}/{}", source.fingerprint());
    format!("{dir}/{}", walk::partial_name(identity.as_bytes(), PARTIAL_SUFFIX))
}

/// Treats a partial file that is gone, or a destination that has appeared, as a change. Either another transfer
/// was faster, or a request was repeated after its response had been lost.
fn changed_if_overtaken(published: Result<WriteOutcome, Error>) -> Result<WriteOutcome, Error> {
    match published {
        Err(Error { kind: Kind::NotFound | Kind::Conflict, .. }) => Ok(WriteOutcome::Changed),
        published => published,
    }
}

/// Returns the modification time of a copy. HDFS has no times before 1970.
fn time_ms(source: &Entry) -> Option<i64> {
    source.file_time().map(jiff::Timestamp::as_millisecond).filter(|time| *time >= 0)
}

/// Returns the value of [`ORIGIN`] in the text encoding of extended attributes.
fn quoted_origin(source: &Entry) -> String {
    format!("\"{}\"", source.fingerprint())
}

impl Source for Hdfs {
    fn list(&self, prune: Prune) -> Entries<'_> {
        self.entries(prune)
    }

    fn private_root(&self) -> Result<Option<PrivateRoot>, Error> {
        Ok(self.root_mode()?.and_then(PrivateRoot::from_mode))
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let path = format!("{}{}", self.dir, entry.path);
        self.client.retry(|| {
            let read = self.client.read_once(&path, offset, buffer);

            // HDFS cannot make a read conditional on a version, so check the file afterwards. If it has
            // changed, discard the read's result, even if that is an error.
            let current = unless(Kind::NotFound, Status::fetch(&self.client, &path))?;
            let is_same = |now: Status| now.length == entry.size && now.version(&path) == entry.version;
            if !current.is_some_and(is_same) {
                return Ok(None);
            }
            let has_more = read?;

            // Data beyond the listed size means that the file is still open: the NameNode learns the length
            // of the last block only when the writer closes it.
            if has_more && offset + buffer.len() as u64 == entry.size {
                let remedy = "exclude it, or close it with `hdfs debug recoverLease` if its writer has died";
                return Err(Error::new(
                    Kind::Rejected,
                    format!("cannot read {path}: it is still being written; {remedy}"),
                ));
            }
            Ok(Some(()))
        })
    }
}

impl Sink for Hdfs {
    fn list(&self, prune: Prune) -> Entries<'_> {
        walk::without_partial_files(crate::store::empty_if_missing(self.entries(prune)))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { directories: true, ..Capabilities::default() }
    }

    fn inherit_root(&mut self, _: PrivateRoot) {
        self.needs_private_root = AtomicBool::new(true);
    }

    fn audience(&self) -> Result<Audience, Error> {
        Audience::of_remote_dir(&self.dir, |path| self.dir_mode(path))
    }

    fn compare(&self, existing: &Entry, source: &Entry) -> Comparison {
        // A listing lacks the fingerprint, so `inspect` has to fetch it. Check the time first, because a copy
        // that someone has appended to keeps its fingerprint.
        let modified = existing.modified.map(jiff::Timestamp::as_millisecond);
        if time_ms(source).is_none_or(|time| Some(time) == modified) {
            Comparison::Unknown
        } else {
            Comparison::Different
        }
    }

    fn inspect(&self, existing: &Entry, source: &Entry) -> Result<bool, Error> {
        #[derive(Deserialize)]
        struct Attributes {
            #[serde(rename = "XAttrs")]
            all: Vec<Attribute>,
        }

        #[derive(Deserialize)]
        struct Attribute {
            name: String,
            value: Option<String>,
        }

        // Asking for one attribute by name is an error if the file lacks it.
        let path = self.path(existing)?;
        let operation = Operation::get("GETXATTRS", &path).with("encoding", "TEXT");
        let found = self.client.retry(|| self.client.fetch_once::<Attributes>(&operation));

        let is_origin = |one: &Attribute| one.name == ORIGIN && one.value == Some(quoted_origin(source));
        Ok(unless(Kind::NotFound, found)?.is_some_and(|found| found.all.iter().any(is_origin)))
    }

    fn losses(&self, source: &Entry) -> Vec<Loss> {
        let mut losses = Loss::all_properties(source);
        if source.mode.is_some_and(|mode| mode & SET_ID_BITS != 0) {
            losses.push(Loss::Other("setuid or setgid bit".to_owned()));
        }
        if source.file_time().is_some() && time_ms(source).is_none() {
            losses.push(Loss::Other("modification time".to_owned()));
        }
        losses
    }

    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let path = self.path(source)?;
        self.create_root()?;

        let partial = partial_path(&path, source);
        let written = self.client.write(&partial, bytes, source.remote_mode());
        let published = written.and_then(|()| self.publish(&partial, &path, source, existing.is_some()));
        self.discard_unless_published(&partial, &published);
        changed_if_overtaken(published)
    }

    fn begin(
        &self,
        source: &Entry,
        part: u64,
        existing: Option<&Entry>,
    ) -> Result<Box<dyn Parts + '_>, Error> {
        self.create_root()?;
        Ok(Box::new(parts::Upload::begin(self, source, part, existing.is_some())?))
    }

    fn create(&self, source: &Entry) -> Result<(), Error> {
        self.create_root()?;
        self.create_dir(&self.path(source)?, source.remote_mode())
    }

    fn finish_directory(&self, source: &Entry) -> Result<(), Error> {
        // The source may have become private since its copy was created.
        let Some(mode) = source.remote_mode().filter(|mode| privacy::is_private_dir(*mode)) else {
            return Ok(());
        };
        let path = self.path(source)?;
        if self.dir_mode(&path)?.is_none_or(|found| found & 0o777 & !mode == 0) {
            return Ok(());
        }
        self.restrict(source, mode)
    }

    fn restrict(&self, existing: &Entry, mode: u32) -> Result<(), Error> {
        let path = self.path(existing)?;
        self.client.run(&Operation::put("SETPERMISSION", &path).with_mode(Some(mode))).map_err(|error| {
            match error.kind {
                // It belongs to another user.
                Kind::AccessDenied => Error { kind: Kind::Rejected, ..error },
                _ => error,
            }
        })
    }

    fn has(&self, entry: &Entry) -> Result<bool, Error> {
        Ok(unless(Kind::NotFound, self.status(&self.path(entry)?))?.is_some())
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        let path = self.path(existing)?;
        if walk::is_partial_file(existing) {
            return self.delete_partial(&path);
        }

        // Leave a directory in place if it is not empty, which the client reports as a conflict.
        unless(Kind::Conflict, self.client.run(&Operation::delete(&path))).map(drop)
    }
}
