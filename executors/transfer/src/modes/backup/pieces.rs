//! Content-addressed storage. An *object* holds a piece of a large file, or a bundle of small ones. It is named by a
//! hash of its content, compressed, and encrypted if there is a key.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, PoisonError};

use ring::digest::SHA256;
use serde::{Deserialize, Serialize};

use super::format1;
use super::keys::Keys;
use super::manifest::{Content, Manifest, buffer_of, temp_error};
use super::repository::{Directory, OBJECTS};
use crate::error::{Error, Kind, Origin};
use crate::store::{Entry, WriteOutcome};

/// Maximum length of an object's content in bytes. It is part of the format.
pub(super) const MAX_OBJECT_SIZE: u64 = 8 << 20;
/// Maximum length of an object in the store. Compression and encryption add far less than this margin.
const MAX_STORED_SIZE: u64 = MAX_OBJECT_SIZE + (64 << 10);
/// The Zstandard level of objects and manifests.
pub(super) const COMPRESSION_LEVEL: i32 = 3;
/// Number of times that an object is read or written before the failure counts.
const MAX_ATTEMPTS: u32 = 3;

/// A SHA-256 digest or an HMAC-SHA-256 tag, written as lowercase hexadecimal digits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Digest([u8; 32]);

impl Digest {
    /// Length of the text form.
    pub(super) const HEX_LEN: usize = 64;

    pub(super) fn of(bytes: &[u8]) -> Digest {
        ring::digest::digest(&SHA256, bytes).into()
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Digest {
        Digest(bytes.try_into().expect("the algorithm is SHA-256"))
    }

    /// Returns the first half of the text form, which suffices to compare two versions of one file.
    pub(super) fn abbreviated(self) -> String {
        self.to_string()[..Digest::HEX_LEN / 2].to_owned()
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
        Digest::from_bytes(digest.as_ref())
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

/// A reference to an object. A manifest has it as an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(Digest, u32, u32)", into = "(Digest, u32, u32)")]
pub(super) struct Piece {
    pub(super) digest: Digest,
    /// Length of the content in bytes.
    pub(super) size: u32,
    /// Length of the object in the store, by which a listing shows that it is truncated.
    stored_size: u32,
}

impl From<(Digest, u32, u32)> for Piece {
    fn from((digest, size, stored_size): (Digest, u32, u32)) -> Piece {
        Piece { digest, size, stored_size }
    }
}

impl From<Piece> for (Digest, u32, u32) {
    fn from(piece: Piece) -> (Digest, u32, u32) {
        (piece.digest, piece.size, piece.stored_size)
    }
}

/// An object that is yet to be stored.
pub(super) struct NewObject {
    content: Vec<u8>,
    /// Room for the compressed content. It is not allocated by the worker that stores the object, because the
    /// allocator keeps what each thread has needed at its peak.
    frame: Vec<u8>,
}

impl NewObject {
    pub(super) fn new(content: Vec<u8>) -> NewObject {
        NewObject { frame: Vec::with_capacity(zstd::zstd_safe::compress_bound(content.len())), content }
    }
}

/// A listed object, in 56 bytes. The rest of its entry is needed only to read or delete it, and is on disk.
#[derive(Debug)]
struct Slot {
    digest: Digest,
    /// Saturates, because no object is that large.
    stored_size: u32,
    /// Number of bytes of its content that the previous generation uses.
    used: u32,
    entry_len: u32,
    entry_offset: u64,
}

/// The objects of a backup location, as of one listing, and those that this process has added or checked since.
#[derive(Debug)]
pub(super) struct Pieces {
    directory: Directory,
    keys: Arc<Keys>,
    /// Sorted by digest.
    slots: Vec<Slot>,
    entries: File,
    added: Mutex<BTreeSet<Digest>>,
}

impl Pieces {
    pub(super) fn list(directory: Directory, keys: Arc<Keys>) -> Result<Pieces, Error> {
        let mut entries = BufWriter::new(tempfile::tempfile().map_err(temp_error)?);
        let mut slots = Vec::new();
        let mut entry_offset = 0;
        for file in directory.entries() {
            // An object that cannot be listed is not reused or deleted, and `read` looks it up by itself.
            let file = file?;
            if !file.is_file() {
                continue;
            }
            let Some(digest) = Digest::from_path(&file.path) else { continue };

            let json = serde_json::to_vec(&file).map_err(|error| temp_error(error.into()))?;
            entries.write_all(&json).map_err(temp_error)?;

            let stored_size = saturate(file.size);
            let entry_len = saturate(json.len() as u64);
            slots.push(Slot { digest, stored_size, used: 0, entry_len, entry_offset });
            entry_offset += json.len() as u64;
        }

        slots.sort_unstable_by_key(|slot| slot.digest);
        // An object is listed twice if it is replaced during the listing.
        slots.dedup_by_key(|slot| slot.digest);

        let entries = entries.into_inner().map_err(|error| temp_error(error.into_error()))?;
        Ok(Pieces { directory, keys, slots, entries, added: Mutex::default() })
    }

    /// Notes how much of each object the previous generation uses.
    pub(super) fn count_uses(&mut self, previous: &Manifest) -> Result<(), Error> {
        for record in previous.records() {
            let record = record?;
            for piece in &record.content.pieces {
                let Some(index) = self.index_of_intact(*piece) else { continue };
                let used = &mut self.slots[index].used;
                *used = used.saturating_add(piece.size.min(saturate(record.entry.size)));
            }
        }
        Ok(())
    }

    /// Returns `true` for a file in a bundle of which the previous generation uses less than half. Such files move
    /// to a new bundle, so that the old one is deleted in time without any compaction.
    pub(super) fn is_in_sparse_bundle(&self, content: &Content) -> bool {
        let (Some(_), [bundle]) = (&content.slice, content.pieces.as_slice()) else { return false };
        self.index_of(bundle.digest).is_some_and(|index| self.slots[index].used < bundle.size.div_ceil(2))
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the number of listed objects. Their indexes are below it.
    pub(super) fn count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the index of a listed object.
    pub(super) fn index_of(&self, digest: Digest) -> Option<usize> {
        self.slots.binary_search_by_key(&digest, |slot| slot.digest).ok()
    }

    fn index_of_intact(&self, piece: Piece) -> Option<usize> {
        self.index_of(piece.digest).filter(|index| self.slots[*index].stored_size == piece.stored_size)
    }

    /// Returns `true` if the listing has the object, with the right length.
    pub(super) fn contains(&self, piece: Piece) -> bool {
        self.index_of_intact(piece).is_some()
    }

    /// Returns `true` if the listing has all objects of a file.
    pub(super) fn contains_all(&self, content: &Content) -> bool {
        content.pieces.iter().all(|piece| self.contains(*piece))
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

    /// Stores an object unless it is there already.
    pub(super) fn store(&self, NewObject { content, mut frame }: NewObject) -> Result<Piece, Error> {
        let digest = self.keys.digest(&content);
        let size = saturate(content.len() as u64);
        let slot = self.index_of(digest).map(|index| &self.slots[index]);
        let listed = slot.map(|slot| Piece { digest, size, stored_size: slot.stored_size });
        if let Some(listed) = listed
            && slot.is_some_and(|slot| slot.used > 0)
        {
            return Ok(listed);
        }

        // Generations of format 1 may depend on the object, and not every store can replace it, or do so atomically.
        if let Some(listed) = listed
            && self.is_intact_in_format_1(listed)?
        {
            return Ok(listed);
        }

        // The previous generation does not vouch for the length of a listed object, so it is computed.
        let failed = |error| Error::new(Kind::Failed, format!("cannot encode an object: {error}"));
        let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL).map_err(failed)?;
        compressor.compress_to_buffer(&content, &mut frame).map_err(failed)?;
        drop(compressor);

        let stored_size = self.keys.sealed_len(frame.len());
        let piece = Piece { digest, size, stored_size: saturate(stored_size as u64) };

        // Another release of the compressor may have written an intact object of another length.
        if let Some(listed) = listed
            && listed != piece
            && self.read(digest).is_ok()
        {
            return Ok(listed);
        }

        // A thread that finds the digest need not wait for the upload, whose failure fails the whole backup.
        let is_first = self.added.lock().unwrap_or_else(PoisonError::into_inner).insert(digest);

        // After a power loss, a file that was never synced can have its name and its length, but not its content.
        let is_intact =
            || listed == Some(piece) && (!self.directory.is_file_system() || self.read(digest).is_ok());
        if is_first && !is_intact() {
            let mut stored = content;
            stored.clear();
            stored.reserve_exact(stored_size);
            self.keys
                .seal(&format!("{OBJECTS}{}", digest.path()), frame.as_slice(), &mut stored)
                .map_err(failed)?;
            drop(frame);
            self.upload(digest, &stored)?;
        }
        Ok(piece)
    }

    /// Returns `true` if a listed object is as long as its content, as those of format 1 are, and is intact.
    fn is_intact_in_format_1(&self, listed: Piece) -> Result<bool, Error> {
        if self.keys.id().is_some() || listed.stored_size != listed.size {
            return Ok(false);
        }

        match self.read(listed.digest) {
            Ok(_) => Ok(true),
            Err(error) if error.origin == Origin::IntegrityCheck => Ok(false),
            // An object that the store refuses to read may be intact.
            Err(error) => Err(error),
        }
    }

    fn upload(&self, digest: Digest, bytes: &[u8]) -> Result<(), Error> {
        let path = digest.path();
        let faulty = self.listed(digest)?;
        let mut existing = faulty.clone();
        let mut failure =
            Error::new(Kind::Conflict, format!("cannot write objects/{path}: it keeps changing"));
        for _ in 0..MAX_ATTEMPTS {
            // A concurrent backup may be storing the same object.
            match self.directory.put(&path, bytes, existing.as_ref()) {
                Ok(WriteOutcome::Done { .. }) => return Ok(()),
                Ok(WriteOutcome::Changed) => {}
                Err(error @ Error { kind: Kind::NotFound | Kind::Disk, .. }) => failure = error,
                Err(error) => return Err(error),
            }

            existing = self.directory.find(&path)?;
            let is_new = |file: &Entry| faulty.as_ref().is_none_or(|faulty| faulty.version != file.version);
            if existing.as_ref().is_some_and(|file| file.size == bytes.len() as u64 && is_new(file)) {
                return Ok(());
            }
        }
        Err(failure)
    }

    /// Returns the content of an object, which is checked against its name.
    ///
    /// # Errors
    /// The origin is [`Origin::IntegrityCheck`] only if the object is missing or damaged.
    pub(super) fn read(&self, digest: Digest) -> Result<Vec<u8>, Error> {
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
                None => {
                    self.directory.find(&path).map_err(lookup_error)?.ok_or_else(|| fault("is missing"))?
                }
            };

            if file.size > MAX_STORED_SIZE {
                continue;
            }

            let mut stored = buffer_of(file.size);
            if self.directory.read(&file, 0, &mut stored)?.is_some()
                && let Some(content) = self.decode(digest, stored)
            {
                return Ok(content);
            }
        }
        Err(fault("is damaged"))
    }

    /// Returns `None` unless `stored` is the object with this name.
    fn decode(&self, digest: Digest, stored: Vec<u8>) -> Option<Vec<u8>> {
        let mut frame = Vec::with_capacity(stored.len());
        self.keys.open(&format!("{OBJECTS}{}", digest.path()), stored.as_slice(), &mut frame).ok()?;
        drop(stored);

        // The content of an object of format 1 may itself be a frame, so only the digest tells the formats apart.
        if let Some(content) = self.decompress(digest, &frame) {
            return Some(content);
        }
        (self.keys.id().is_none() && format1::is_object(digest, &frame)).then_some(frame)
    }

    fn decompress(&self, digest: Digest, frame: &[u8]) -> Option<Vec<u8>> {
        // Decompression fails rather than exceed the capacity, whatever the frame claims.
        let claimed = zstd::zstd_safe::get_frame_content_size(frame).ok()?;
        let capacity = usize::try_from(claimed.unwrap_or(u64::MAX).min(MAX_OBJECT_SIZE)).ok()?;
        let content = zstd::bulk::decompress(frame, capacity).ok()?;
        (self.keys.digest(&content) == digest).then_some(content)
    }

    /// Deletes a listed object.
    pub(super) fn remove(&self, index: usize) -> Result<(), Error> {
        self.directory.remove(&self.entry(index)?)
    }

    /// Makes the stored objects durable.
    pub(super) fn sync(&self) -> Result<(), Error> {
        self.directory.sync()
    }
}

/// A failing directory affects only the objects in it, so its error must not stop a restore as a full disk does.
fn lookup_error(error: Error) -> Error {
    if error.kind == Kind::Disk { Error { kind: Kind::Rejected, ..error } } else { error }
}

fn saturate(length: u64) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
