//! The stores, and the interface of those that hold files. File stores are in [`files`], and databases and search
//! engines in `rows`. A file transfer has no checkpoint of its own; its progress is derived from the destination.
//!
//! A listing may be in any order, and hides nothing: whatever is not a regular file is an entry of another
//! [`EntryKind`]. The engine sorts listings, and decides what to copy and what to report. A store for a single
//! file lists only that file, and needs no permission to list its directory.
//!
//! An error that concerns one entry, such as an invalid name, has the kind [`Kind::Rejected`]. The engine
//! then continues with the other entries.

use std::collections::BTreeMap;
use std::fmt;

use blake3::hazmat::ChainingValue;

use crate::access::Access;
use crate::error::{Error, Kind};
use crate::privacy::{self, Audience};
pub use crate::spec::filter::Prune;
pub use attributes::Attributes;
use checksum::Checksum;
pub use entry::{Entry, EntryKind, Owner};
pub(crate) use files::walk::is_partial_file;
pub use loss::{Loss, Property};
pub use properties::{BlobType, Properties};
pub(crate) use sequential::reader;

pub(crate) mod acl;
pub(crate) mod attributes;
pub(crate) mod azqueue;
pub mod checksum;
mod entry;
pub mod files;
mod loss;
mod properties;
pub(crate) mod rows;
mod sequential;
pub(crate) mod sort;

/// Part size for large files. Files up to this size are copied whole.
pub(crate) const PART_SIZE: u64 = 8 << 20;
/// Length of a BLAKE3 chaining value (the hash of a subtree), in bytes.
pub(crate) const CHAINING_VALUE_LEN: usize = 32;

/// The entries of a listing, in any order. An error means that the listing is incomplete.
pub type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, Error>> + Send + 'a>;

/// Treats a nonexistent destination as empty.
pub(crate) fn empty_if_missing(entries: Entries<'_>) -> Entries<'_> {
    let mut entries = entries.peekable();
    entries.next_if(|first| matches!(first, Err(Error { kind: Kind::NotFound, .. })));
    Box::new(entries)
}

/// Omits an object store's marker for the listed directory itself.
pub(crate) fn without_root(entries: Entries<'_>) -> Entries<'_> {
    let is_root = |entry: &Entry| entry.is_dir() && entry.path.is_empty();
    Box::new(entries.filter(move |entry| !entry.as_ref().is_ok_and(is_root)))
}

/// A directory or a single file from which a transfer reads.
pub trait Source: fmt::Debug + Send + Sync {
    /// Lists all entries. A store that has directories does not read those that `prune` skips.
    fn list(&self, prune: Prune) -> Entries<'_>;

    /// Describes the target of a listed symlink, except for its path. Returns `None` if the target is missing, or
    /// hidden from this process. A store that cannot follow symlinks returns the link.
    fn follow(&self, link: &Entry) -> Result<Option<Entry>, Error> {
        Ok(Some(link.clone()))
    }

    /// Fills `buffer` with the file's content, starting at `offset`. Returns `None` if the file has changed
    /// or been deleted.
    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error>;

    /// Returns all properties of a file, including those that the listing omits. Returns `None` if the file
    /// has changed or been deleted.
    fn properties(&self, entry: &Entry) -> Result<Option<Properties>, Error> {
        Ok(Some(entry.properties.clone()))
    }

    /// Combines [`Source::read`] of a whole file with [`Source::properties`], for stores that can do both in
    /// one request.
    fn read_whole(&self, entry: &Entry, buffer: &mut [u8]) -> Result<Option<Properties>, Error> {
        if self.read(entry, 0, buffer)?.is_none() { Ok(None) } else { self.properties(entry) }
    }

    /// Reads a file that has changed since it was listed, up to its end or that of `buffer`. Returns `None` if
    /// it has been deleted, or the store reads only listed versions.
    fn read_current(
        &self,
        _: &Entry,
        _offset: u64,
        _buffer: &mut [u8],
    ) -> Result<Option<CurrentRead>, Error> {
        Ok(None)
    }

    /// Returns the number of bytes from `offset` on that are a hole, and so are known to be zeros without being read.
    /// It is 0 if the file has changed.
    fn hole_length(&self, _: &Entry, _offset: u64) -> Result<u64, Error> {
        Ok(0)
    }

    /// Returns the checksum of a large file whose parts [`Source::read`] cannot verify individually.
    fn checksum(&self, _: &Entry) -> Result<Option<Checksum>, Error> {
        Ok(None)
    }

    /// Returns `true` if the parts of a file must be read one after another, in ascending order, to be read
    /// efficiently.
    fn is_sequential(&self) -> bool {
        false
    }

    /// Returns `true` if reading a file a second time causes no network traffic.
    fn is_local(&self) -> bool {
        false
    }

    /// Returns who may read the listed directory itself, if it is known to be closed to other users.
    ///
    /// # Errors
    /// Fails if the directory cannot be examined.
    fn private_root(&self) -> Result<Option<PrivateRoot>, Error> {
        Ok(None)
    }

    /// Returns the listed directory itself, if it is or was on a local disk.
    fn root(&self) -> Result<Option<Entry>, Error> {
        Ok(None)
    }

    /// Returns the name of this host if the files are on its own disk, so that their path means other files elsewhere.
    fn host(&self) -> Result<Option<String>, Error> {
        Ok(None)
    }

    /// Returns a reference with which another service can read the file, for [`Sink::copy_from`].
    fn reference(&self, _: &Entry) -> Result<Option<Reference>, Error> {
        Ok(None)
    }
}

/// The result of [`Source::private_root`]. Such a directory is often all that protects the files in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PrivateRoot {
    #[serde(rename = "mode")]
    pub mode: u32,
    /// `None` unless the directory is on the local disk.
    #[serde(rename = "owner")]
    pub owner: Option<Owner>,
}

impl PrivateRoot {
    /// Describes a directory whose owner is not a user of this system. Returns `None` if all users may read it.
    pub(crate) fn from_mode(mode: u32) -> Option<PrivateRoot> {
        privacy::is_private_dir(mode).then_some(PrivateRoot { mode: mode & 0o777, owner: None })
    }
}

/// The result of [`Source::read_current`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentRead {
    /// Number of bytes that were read.
    pub length: u64,
    /// The size of the file in bytes.
    pub size: u64,
    /// True if another file is known to have taken the place of the listed one.
    pub is_replaced: bool,
}

/// The location of an object, for a server-side copy.
#[derive(Clone, Default)]
pub struct Reference {
    /// The scheme of the source store, such as `az`.
    pub scheme: &'static str,
    /// The URL of the source service.
    pub endpoint: String,
    /// The container or bucket and the object's name, separated by a slash and not percent-encoded.
    pub path: String,
    /// The URL of the object. It may contain a signature.
    pub url: String,
    /// The signature in `url` is the connection's own secret, rather than one for this object alone.
    pub is_secret: bool,
    /// The source's credentials, if the destination may need their token. A copy can outlast any one token.
    pub(crate) access: Option<Access>,
}

impl fmt::Debug for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reference").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The outcome of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The entry was written. `version` is the [`Entry::version`] that listings will show for it, if known.
    /// It saves a call of [`Sink::inspect`] when the transfer is verified.
    Done { version: Option<String> },
    /// The destination has changed since it was listed, either through another transfer or through an earlier
    /// request whose response was lost. The transfer's next pass compares the file again.
    Changed,
}

impl WriteOutcome {
    /// A successful write whose version is not known.
    pub const DONE: WriteOutcome = WriteOutcome::Done { version: None };
}

/// The outcome of [`Sink::link`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkOutcome {
    /// `version` is the [`Entry::version`] that all names of the file now have.
    Done { version: String },
    /// The destination cannot link these names, for example because they are on different file systems.
    Refused { cause: String },
}

/// Whether a destination file is a copy of the current version of its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    Same,
    Different,
    /// The listing does not tell, so a worker calls [`Sink::inspect`].
    Unknown,
}

impl From<bool> for Comparison {
    fn from(is_same: bool) -> Comparison {
        if is_same { Comparison::Same } else { Comparison::Different }
    }
}

/// What a sink supports besides regular files with UTF-8 names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Capabilities {
    /// Paths that are not valid UTF-8.
    pub raw_paths: bool,
    /// [`Sink::create`] for symlinks.
    pub symlinks: bool,
    /// [`Sink::create`] for directories.
    pub directories: bool,
    /// Several processes can write parts of the same file.
    pub shared_upload: bool,
    /// [`Sink::copy_from`].
    pub server_side_copy: bool,
    /// Writes set the [`Attributes`] of their entries, and [`Sink::link`] creates hard links.
    pub attributes: bool,
}

/// A destination. In all writes, `source` is the source's entry with the destination's path and with all its
/// properties, and `existing` is the listed entry that it replaces.
pub trait Sink: fmt::Debug + Send + Sync {
    /// Like [`Source::list`], but a destination that does not exist is empty.
    fn list(&self, prune: Prune) -> Entries<'_>;

    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    /// Makes the destination directory as private as the source's, if a write creates it.
    fn inherit_root(&mut self, _source: PrivateRoot) {}

    /// Returns the users who can reach the entries of the destination directory, if it exists and has a mode.
    fn audience(&self) -> Result<Audience, Error> {
        Ok(Audience::Owner)
    }

    /// Compares two files of the same size without any I/O. A sink that keeps attributes also compares symlinks.
    fn compare(&self, existing: &Entry, source: &Entry) -> Comparison {
        Comparison::from(existing.copied_from == source.fingerprint())
    }

    /// Asks the store whether `existing` is a copy of `source`, after [`Sink::compare`] could not tell.
    /// By default it compares again, because `source` now has all its properties.
    fn inspect(&self, existing: &Entry, source: &Entry) -> Result<bool, Error> {
        Ok(self.compare(existing, source) == Comparison::Same)
    }

    /// Asks the store whether it has a file or symlink at the path of `entry`. Unlike a listing, this also finds
    /// one that it keeps under another spelling of that path.
    fn has(&self, entry: &Entry) -> Result<bool, Error>;

    /// Returns what this sink cannot keep of a file. The engine reports the loss.
    fn losses(&self, source: &Entry) -> Vec<Loss> {
        Loss::all_properties(source)
    }

    /// Writes a whole file.
    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error>;

    /// Starts or resumes a multipart write with parts of `part` bytes.
    fn begin(
        &self,
        source: &Entry,
        part: u64,
        existing: Option<&Entry>,
    ) -> Result<Box<dyn Parts + '_>, Error>;

    /// Makes the service copy a file of any size itself. Returns `None` if it cannot, in which case the
    /// engine copies the data.
    fn copy_from(
        &self,
        _reference: &Reference,
        _source: &Entry,
        _existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        Ok(None)
    }

    /// Creates a directory, or creates or replaces a symlink, if [`Sink::capabilities`] includes that kind.
    fn create(&self, source: &Entry) -> Result<(), Error> {
        let reason = format!("cannot create {}: the destination supports only files", source.path);
        Err(Error::new(Kind::Rejected, reason))
    }

    /// Makes the path of `source` another name of `original`, an entry of the destination's listing.
    fn link(&self, _original: &Entry, _source: &Entry) -> Result<LinkOutcome, Error> {
        Ok(LinkOutcome::Refused { cause: "the destination has no hard links".to_owned() })
    }

    /// Gives a listed file or directory a narrower mode, if the destination has [`Capabilities::directories`].
    fn restrict(&self, _existing: &Entry, _mode: u32) -> Result<(), Error> {
        Ok(())
    }

    /// Gives a directory the mode, owner and time of `source`, if it exists. It is called after the last
    /// change to the directory's contents.
    fn finish_directory(&self, _source: &Entry) -> Result<(), Error> {
        Ok(())
    }

    /// Deletes an entry. A directory that is not empty is left in place.
    fn remove(&self, existing: &Entry) -> Result<(), Error>;

    /// Makes all writes durable against power loss.
    fn sync(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// A multipart write, whose parts can be written in any order.
pub trait Parts: fmt::Debug + Send + Sync {
    /// Returns the parts written by earlier attempts, with their BLAKE3 chaining values.
    fn completed(&self) -> BTreeMap<u32, ChainingValue>;

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error>;

    /// Reads back a written part. Returns `false` if the store does not support that.
    fn read(&self, _number: u32, _buffer: &mut [u8]) -> bool {
        false
    }

    /// Returns `true` if a part that is never written is a hole, and [`Parts::finish`] needs no digests.
    fn has_holes(&self) -> bool {
        false
    }

    /// Returns `true` if the store keeps an MD5 of the whole file that it cannot compute itself.
    fn needs_md5(&self) -> bool {
        false
    }

    /// Supplies the MD5 of the whole file before [`Parts::finish`], if it is needed and known.
    fn set_md5(&self, _md5: [u8; 16]) {}

    /// Assembles the parts into the final file.
    fn finish(&self, values: &[ChainingValue], digest: &blake3::Hash) -> Result<WriteOutcome, Error>;
}
