//! Reads ranges of the files of a generation.
//!
//! An *extent* is a part of a file that one object holds. The extents of a file are encoded as text of fixed width,
//! so that they fit in an entry's version, and a binary search finds the one for an offset.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use super::chunker::Zeros;
use super::manifest::Content;
use super::pieces::{Digest, Pieces};
use crate::error::{Error, Kind, Origin};

/// Number of hexadecimal digits of an extent's end in its file.
const END_LEN: usize = 16;
/// An extent is its object's name, its end, and its offset in a bundle.
const EXTENT_LEN: usize = Digest::HEX_LEN + END_LEN + OFFSET_LEN;
/// Number of characters of an extent's offset in its bundle.
const OFFSET_LEN: usize = 6;
/// Stands for the offset of an extent that is a whole object.
const WHOLE: &str = "------";
/// The cached objects may take the memory limit divided by this.
const CACHE_DIVISOR: u64 = 8;
const MAX_CACHED_OBJECTS: usize = 1024;

/// Encodes the extents of a file of `size` bytes.
pub(super) fn encode(content: &Content, size: u64) -> String {
    let mut text = String::with_capacity(content.pieces.len() * EXTENT_LEN);
    let mut end = 0;
    for piece in &content.pieces {
        end += u64::from(piece.size);
        let _ = match &content.slice {
            Some(slice) => write!(text, "{}{size:0END_LEN$x}{:0OFFSET_LEN$x}", piece.digest, slice.offset),
            None => write!(text, "{}{end:0END_LEN$x}{WHOLE}", piece.digest),
        };
    }
    text
}

struct Extent {
    object: Digest,
    /// The offsets in the file at which it starts and ends.
    start: u64,
    end: u64,
    bundle_offset: Option<u64>,
    /// The previous extent is the same object, as in a long run of zeros.
    is_repeated: bool,
}

/// Returns the extent that has the byte at `offset`.
fn find(extents: &str, offset: u64) -> Option<Extent> {
    let (extents, _) = extents.as_bytes().as_chunks::<EXTENT_LEN>();
    let number = |digits: &[u8]| u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    let end_of = |extent: &[u8; EXTENT_LEN]| number(&extent[Digest::HEX_LEN..][..END_LEN]);

    let index = extents.partition_point(|extent| end_of(extent) <= Some(offset));
    let extent = extents.get(index)?;
    let name = &extent[..Digest::HEX_LEN];
    let previous = extents[..index].last();
    Some(Extent {
        object: Digest::parse(str::from_utf8(name).ok()?)?,
        start: previous.map_or(Some(0), end_of)?,
        is_repeated: previous.is_some_and(|previous| previous.starts_with(name)),
        end: end_of(extent)?,
        bundle_offset: number(&extent[Digest::HEX_LEN + END_LEN..]),
    })
}

/// The result of reading an object. Threads that need it at the same time wait for one read.
type Cached = Arc<OnceLock<Result<Arc<Vec<u8>>, Error>>>;

pub(super) struct Reader {
    pieces: Pieces,
    /// The most recently used object is first. A restore goes by path, so it needs one bundle at a time of each
    /// backup that has contributed files.
    cache: Mutex<VecDeque<(Digest, Cached)>>,
    max_cached_bytes: u64,
    /// The bundle whose last file was read most recently.
    last_finished: Mutex<Option<Digest>>,
    zeros: Zeros,
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}

impl Reader {
    /// `memory` is the memory limit of the process in bytes.
    pub(super) fn new(pieces: Pieces, memory: u64) -> Reader {
        Reader {
            pieces,
            cache: Mutex::default(),
            max_cached_bytes: memory / CACHE_DIVISOR,
            last_finished: Mutex::default(),
            zeros: Zeros::default(),
        }
    }

    /// Fills `buffer` from `offset` of the file with these extents. Returns `None` if the file ends before.
    pub(super) fn read(
        &self,
        extents: &str,
        mut offset: u64,
        mut buffer: &mut [u8],
    ) -> Result<Option<()>, Error> {
        while !buffer.is_empty() {
            let Some(Extent { object, start, end, bundle_offset, is_repeated }) = find(extents, offset)
            else {
                return Ok(None);
            };

            // Only a whole object can be verified.
            let is_shared = bundle_offset.is_some() || is_repeated;
            let content =
                if is_shared { self.read_cached(object)? } else { Arc::new(self.pieces.read(object)?) };

            let index = |position: u64| usize::try_from(position).unwrap_or(usize::MAX);
            let first = bundle_offset.unwrap_or(0);
            let Some(rest) = content.get(index(first + (offset - start))..index(first + (end - start)))
            else {
                return Err(Error::new(
                    Kind::Rejected,
                    format!("object {object} is shorter than the manifest says"),
                ));
            };

            if bundle_offset.is_some() && index(first + (end - start)) == content.len() {
                self.finish(object);
            }

            let (part, remaining) = buffer.split_at_mut(buffer.len().min(rest.len()));
            part.copy_from_slice(&rest[..part.len()]);
            offset += part.len() as u64;
            buffer = remaining;
        }
        Ok(Some(()))
    }

    /// Returns the number of bytes from `offset` on that are in pieces of zeros, without reading them.
    pub(super) fn count_zeros(&self, extents: &str, offset: u64) -> u64 {
        let mut position = offset;
        while let Some(Extent { object, start, end, .. }) = find(extents, position)
            && self.zeros.is_piece(self.pieces.keys(), object, end - start)
        {
            position = end;
        }
        position - offset
    }

    fn read_cached(&self, digest: Digest) -> Result<Arc<Vec<u8>>, Error> {
        let slot = {
            let mut cache = self.cache();
            let position = cache.iter().position(|(cached, _)| *cached == digest);
            let slot = position.and_then(|position| cache.remove(position)).unwrap_or_default().1;
            cache.push_front((digest, slot.clone()));
            slot
        };
        if let Some(result) = slot.get() {
            return result.clone();
        }

        // Damage is remembered, so that not every file of the bundle reads it again. Other failures may pass.
        let result = slot.get_or_init(|| self.pieces.read(digest).map(Arc::new)).clone();
        if result.as_ref().is_err_and(|error| error.origin != Origin::IntegrityCheck) {
            self.cache().retain(|(cached, _)| *cached != digest);
        }
        self.evict();
        result
    }

    /// Notes that the last file of a bundle has been read. Other workers may still need it for earlier files, so only
    /// the bundle that was finished before it leaves the cache.
    fn finish(&self, bundle: Digest) {
        let previous = self.last_finished.lock().unwrap_or_else(PoisonError::into_inner).replace(bundle);
        if let Some(previous) = previous.filter(|previous| *previous != bundle) {
            self.cache().retain(|(cached, _)| *cached != previous);
        }
    }

    fn evict(&self) {
        let mut cache = self.cache();
        let mut bytes = 0;
        let fits = |(_, slot): &&(Digest, Cached)| {
            let has_room = bytes < self.max_cached_bytes;
            if let Some(Ok(content)) = slot.get() {
                bytes += content.len() as u64;
            }
            has_room
        };

        let kept = cache.iter().take(MAX_CACHED_OBJECTS).take_while(fits).count();
        cache.truncate(kept);
    }

    fn cache(&self) -> MutexGuard<'_, VecDeque<(Digest, Cached)>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
