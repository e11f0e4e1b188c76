//! Content-addressed storage: each piece of a file is an object named by its SHA-256.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use ring::digest::SHA256;
use serde::{Deserialize, Serialize};

use super::manifest::{buffer_of, temp_error};
use super::repository::Directory;
use crate::error::{Error, Kind, Origin};
use crate::store::{Entry, WriteOutcome};

/// Length in bytes of every piece of a file except the last. It is part of the format.
pub(super) const PIECE_SIZE: u64 = 8 << 20;
/// Number of times that an object is read or written before the failure counts.
const MAX_ATTEMPTS: u32 = 3;

/// A SHA-256 digest, written as lowercase hexadecimal digits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Digest([u8; 32]);

impl Digest {
    /// Length of the text form.
    pub(super) const HEX_LEN: usize = 64;

    pub(super) fn of(bytes: &[u8]) -> Digest {
        ring::digest::digest(&SHA256, bytes).into()
    }

    pub(super) fn parse(text: &str) -> Option<Digest> {
        // Only the hexadecimal codec of this type is used.
        blake3::Hash::from_hex(text).ok().map(|hash| Digest(hash.into()))
    }

    /// Returns the path of the object. The first two digits keep directories small.
    fn path(self) -> String {
        let name = self.to_string();
        format!("{}/{name}", &name[..2])
    }

    /// Returns the digest of the object at `path`, or `None` for an unrelated file.
    fn from_path(path: &str) -> Option<Digest> {
        let (_, name) = path.split_once('/')?;
        Digest::parse(name).filter(|digest| digest.path() == path)
    }
}

impl From<ring::digest::Digest> for Digest {
    fn from(digest: ring::digest::Digest) -> Digest {
        Digest(digest.as_ref().try_into().expect("the algorithm is SHA-256"))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        blake3::Hash::from(self.0).fmt(f)
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> String {
        digest.to_string()
    }
}

impl TryFrom<String> for Digest {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Digest, Self::Error> {
        Digest::parse(&text).ok_or("invalid SHA-256 digest")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) digest: Digest,
    pub(super) length: u64,
}

impl Piece {
    /// Returns the piece with the given number, from 0, of a file of `size` bytes.
    pub(super) fn of_file(size: u64, number: u64, digest: Digest) -> Piece {
        Piece { digest, length: Piece::length(size, number) }
    }

    pub(super) fn length(size: u64, number: u64) -> u64 {
        PIECE_SIZE.min(size.saturating_sub(number * PIECE_SIZE))
    }
}

/// A listed object, in 48 bytes. The rest of its entry is needed only to read or delete it, and is on disk.
#[derive(Debug)]
struct Slot {
    digest: Digest,
    /// Saturates, because no piece is that large.
    size: u32,
    entry_len: u32,
    entry_offset: u64,
}

/// The objects of a backup location, as of one listing, and those that this process has added since.
#[derive(Debug)]
pub(super) struct Pieces {
    directory: Directory,
    /// Sorted by digest.
    slots: Vec<Slot>,
    entries: File,
    added: Mutex<BTreeSet<Digest>>,
}

impl Pieces {
    pub(super) fn list(directory: Directory) -> Result<Pieces, Error> {
        let mut entries = BufWriter::new(tempfile::tempfile().map_err(temp_error)?);
        let mut slots = Vec::new();
        let mut entry_offset = 0;
        for file in directory.files() {
            let file = file?;
            let Some(digest) = Digest::from_path(&file.path) else { continue };

            let json = serde_json::to_vec(&file).map_err(|error| temp_error(error.into()))?;
            entries.write_all(&json).map_err(temp_error)?;

            let size = u32::try_from(file.size).unwrap_or(u32::MAX);
            let entry_len = u32::try_from(json.len()).unwrap_or(u32::MAX);
            slots.push(Slot { digest, size, entry_len, entry_offset });
            entry_offset += json.len() as u64;
        }

        slots.sort_unstable_by_key(|slot| slot.digest);
        // An object is listed twice if it is replaced during the listing.
        slots.dedup_by_key(|slot| slot.digest);

        let entries = entries.into_inner().map_err(|error| temp_error(error.into_error()))?;
        Ok(Pieces { directory, slots, entries, added: Mutex::default() })
    }

    /// Returns the number of listed objects. Their indexes are below it.
    pub(super) fn count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the index of a listed object.
    pub(super) fn index_of(&self, digest: Digest) -> Option<usize> {
        self.slots.binary_search_by_key(&digest, |slot| slot.digest).ok()
    }

    /// Returns `true` if the listing has the piece, with the right length.
    pub(super) fn contains(&self, piece: Piece) -> bool {
        self.index_of(piece.digest).is_some_and(|index| u64::from(self.slots[index].size) == piece.length)
    }

    fn entry(&self, index: usize) -> Result<Entry, Error> {
        let slot = &self.slots[index];
        let mut json = buffer_of(slot.entry_len.into());
        self.entries.read_exact_at(&mut json, slot.entry_offset).map_err(temp_error)?;
        serde_json::from_slice(&json).map_err(|error| temp_error(error.into()))
    }

    fn listed(&self, digest: Digest) -> Result<Option<Entry>, Error> {
        self.index_of(digest).map(|index| self.entry(index)).transpose()
    }

    /// Stores a piece unless it is there already.
    pub(super) fn store(&self, bytes: &[u8]) -> Result<Digest, Error> {
        let piece = Piece { digest: Digest::of(bytes), length: bytes.len() as u64 };
        // A thread that finds the digest need not wait for the upload, whose failure fails the whole backup.
        if !self.contains(piece) && self.added().insert(piece.digest) {
            self.upload(piece, bytes)?;
        }
        Ok(piece.digest)
    }

    fn added(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        self.added.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn upload(&self, piece: Piece, bytes: &[u8]) -> Result<(), Error> {
        let path = piece.digest.path();
        let mut existing = self.listed(piece.digest)?;
        let mut failure =
            Error::new(Kind::Conflict, format!("cannot write objects/{path}: it keeps changing"));
        for _ in 0..MAX_ATTEMPTS {
            // A concurrent backup may be storing the same piece.
            match self.directory.put(&path, bytes, existing.as_ref()) {
                Ok(WriteOutcome::Done { .. }) => return Ok(()),
                Ok(WriteOutcome::Changed) => {}
                Err(error @ Error { kind: Kind::NotFound | Kind::Disk, .. }) => failure = error,
                Err(error) => return Err(error),
            }

            existing = self.directory.find(&path)?;
            if existing.as_ref().is_some_and(|file| file.size == piece.length) {
                return Ok(());
            }
        }
        Err(failure)
    }

    /// Reads a whole piece into `buffer`, which has its length, and checks its digest.
    ///
    /// # Errors
    /// The origin is [`Origin::IntegrityCheck`] only if the object is missing or damaged.
    pub(super) fn read(&self, digest: Digest, buffer: &mut [u8]) -> Result<(), Error> {
        let path = digest.path();
        let fault = |cause| {
            Error::new(Kind::Rejected, format!("objects/{path} {cause} in the backup"))
                .with_origin(Origin::IntegrityCheck)
        };

        // The listing may be out of date, so later attempts look the object up again.
        let mut listed = self.listed(digest)?;
        for _ in 0..MAX_ATTEMPTS {
            let file = match listed.take() {
                Some(file) => file,
                None => self.directory.find(&path)?.ok_or_else(|| fault("is missing"))?,
            };

            if file.size == buffer.len() as u64
                && self.directory.read(&file, 0, buffer)?.is_some()
                && Digest::of(buffer) == digest
            {
                return Ok(());
            }
        }
        Err(fault("is damaged"))
    }

    /// Deletes a listed object.
    pub(super) fn remove(&self, index: usize) -> Result<(), Error> {
        self.directory.remove(&self.entry(index)?)
    }

    /// Makes the stored pieces durable.
    pub(super) fn sync(&self) -> Result<(), Error> {
        self.directory.sync()
    }
}
