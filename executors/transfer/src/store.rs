//! What a copy needs of a store. A copy keeps no notes of its own: what is at the destination says how far it is.

use std::collections::BTreeMap;
use std::fmt;
use std::time::SystemTime;

use blake3::hazmat::ChainingValue;

use crate::error::{Error, Kind};
use checksum::Checksum;

pub(crate) mod aztable;
pub mod azure;
pub mod checksum;
pub mod files;
pub(crate) mod mysql;
mod objects;
pub(crate) mod postgres;
pub mod s3;
pub(crate) mod search;
pub mod sftp;
mod walk;
pub mod web;

/// A file or object, by its path below the folder that is copied.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entry {
    pub path: String,
    pub size: u64,
    /// Another one when the content is another one.
    pub version: String,
    /// When it was changed last, in nanoseconds since the Unix epoch; 0 if nobody knows.
    pub modified_ns: u64,
    /// The version of the source that a copy has noted beside it; empty if it comes from elsewhere.
    pub copied_from: String,
    /// The permission bits, if it is a file of this machine.
    pub mode: Option<u32>,
}

impl Entry {
    /// Names the content for notes at a destination.
    pub fn origin(&self) -> String {
        let of = format!("{} {}", self.size, self.version);
        blake3::hash(of.as_bytes()).to_hex()[..16].to_owned()
    }
}

/// The present time, in the form of [`Entry::modified_ns`].
pub(crate) fn now_ns() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_nanos()).unwrap_or(u64::MAX)
}

/// Entries by their paths, in the order of their bytes.
pub type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, Error>> + Send + 'a>;

/// The same entries, as long as they are in order. Of two lists that are not, a comparison would take files for missing that are there.
pub(crate) fn in_order<'a>(entries: Entries<'a>, whose: &'static str) -> Entries<'a> {
    let mut last: Option<String> = None;
    Box::new(entries.map(move |entry| {
        let entry = entry?;
        if let Some(last) = last.as_ref().filter(|last| **last >= entry.path) {
            let why = format!(
                "{whose} lists `{}` after `{last}`: its service does not sort its lists, and without that they cannot be compared",
                entry.path
            );
            return Err(Error::invalid(why));
        }
        last = Some(entry.path.clone());
        Ok(entry)
    }))
}

/// The entries of a destination, which has none if it is not there yet.
fn or_none(entries: Entries<'_>) -> Entries<'_> {
    let mut entries = entries.peekable();
    entries.next_if(|first| matches!(first, Err(Error { kind: Kind::Absent, .. })));
    Box::new(entries)
}

pub trait Source: fmt::Debug + Send + Sync {
    fn list(&self) -> Entries<'_>;

    /// Fills the buffer with what is from `offset` on. `None` if the file is another one by now, or gone.
    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error>;

    /// The checksum of a large file whose parts [`Source::read`] cannot check one by one.
    fn checksum(&self, _: &Entry) -> Result<Option<Checksum>, Error> {
        Ok(None)
    }
}

/// What became of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Written {
    Done,
    /// Something else is there than when the destination was looked at. That may be the work of an earlier try whose answer was
    /// lost, or of another copy. The next look tells.
    Changed,
}

pub trait Sink: fmt::Debug + Send + Sync {
    fn list(&self) -> Entries<'_>;

    /// Whether what is there is a whole copy of the source as it is now.
    fn holds(&self, there: &Entry, source: &Entry) -> bool;

    /// Whether several processes can write parts of the same file.
    fn is_divisible(&self) -> bool {
        false
    }

    /// Writes a file as a whole. `there` is what it replaces.
    fn put(&self, source: &Entry, bytes: &[u8], there: Option<&Entry>) -> Result<Written, Error>;

    /// Begins to write a file in parts of this length, or goes on with one that was begun.
    fn begin(&self, source: &Entry, part: u64, there: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error>;

    /// Deletes what the source does not have.
    fn remove(&self, there: &Entry) -> Result<(), Error>;

    /// Makes sure that what was written stays, also after a loss of power.
    fn settle(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// A file that is written in parts, in any order.
pub trait Parts: fmt::Debug + Send + Sync {
    /// The parts that an earlier attempt has written, with their values for the digest.
    fn kept(&self) -> BTreeMap<u32, ChainingValue>;

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error>;

    /// Fills the buffer with a part that was written. False if the store cannot do that.
    fn read(&self, _number: u32, _buffer: &mut [u8]) -> bool {
        false
    }

    /// Makes one file of all parts.
    fn finish(&self, values: &[ChainingValue], digest: &blake3::Hash) -> Result<Written, Error>;
}
