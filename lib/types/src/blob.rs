//! Blobs: immutable byte strings that the servers store outside the Raft log, named by their SHA-256 hash.

use std::str::FromStr;
use std::{fmt, io};

use ring::digest::{Context, SHA256};

use crate::encoding::canonical::{Canonical, canonical, of_bytes};
use crate::encoding::stored::{self, Reader, Stored, Writer};
use crate::id::TenantHandle;

/// The maximum size of a blob, in bytes.
pub const BLOB_BYTES_MAX: u64 = 1 << 30;
/// The maximum number of blobs that are reserved or committed together: the largest upload and its manifest.
pub const BLOBS_MAX: usize = crate::job_spec::upload::ENTRIES_MAX + 1;
/// The maximum size of the ranges that one request reads or writes, in bytes.
pub const BATCH_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of ranges in one request. Writing each one costs an fsync.
pub const BATCH_RANGES_MAX: usize = 64;

/// A SHA-256 hash. Its text form is lowercase hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    pub fn of(bytes: &[u8]) -> Digest {
        Blob::of(bytes).digest
    }
}

/// Identifies a blob in the cluster. Tenants never share blobs, so none can probe for another's content.
pub type BlobKey = (TenantHandle, Digest);

/// A blob's digest and size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blob {
    pub digest: Digest,
    /// In bytes.
    pub size: u64,
}

canonical!(Blob { 1: digest, 2: size });

impl Blob {
    pub fn of(bytes: &[u8]) -> Blob {
        let mut hasher = Hasher::default();
        hasher.update(bytes);
        hasher.finish()
    }

    /// Hashes everything that `reader` yields.
    ///
    /// # Errors
    /// Returns the reader's error.
    pub fn of_reader(mut reader: impl io::Read) -> io::Result<Blob> {
        let mut hasher = Hasher::default();
        io::copy(&mut reader, &mut hasher)?;
        Ok(hasher.finish())
    }

    /// Returns the longest range at `offset` that fits in a request.
    pub fn range_at(self, offset: u64) -> BlobRange {
        let rest = u32::try_from(self.size.saturating_sub(offset)).unwrap_or(u32::MAX);
        BlobRange { digest: self.digest, offset, length: rest.min(BATCH_BYTES_MAX) }
    }

    /// Splits the blob into ranges that each fit in a request. An empty blob has one empty range.
    pub fn ranges(self) -> impl Iterator<Item = BlobRange> {
        (0..self.size.max(1)).step_by(BATCH_BYTES_MAX as usize).map(move |offset| self.range_at(offset))
    }
}

/// A part of a blob, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlobRange {
    pub digest: Digest,
    pub offset: u64,
    pub length: u32,
}

impl BlobRange {
    pub fn end(self) -> u64 {
        self.offset.saturating_add(self.length.into())
    }

    /// Returns this range of a blob's content, or `None` if the content is too short.
    pub fn slice(self, content: &[u8]) -> Option<&[u8]> {
        content.get(usize::try_from(self.offset).ok()?..usize::try_from(self.end()).ok()?)
    }
}

/// Packs the ranges of the blobs, in order, into batches that each fit in a request.
pub fn batches(blobs: &[Blob]) -> Vec<Vec<BlobRange>> {
    let mut batches = Vec::<Vec<BlobRange>>::new();
    let mut bytes = 0;
    for range in blobs.iter().flat_map(|blob| blob.ranges()) {
        bytes += range.length;
        match batches.last_mut() {
            Some(batch) if bytes <= BATCH_BYTES_MAX && batch.len() < BATCH_RANGES_MAX => batch.push(range),
            Some(_) | None => {
                batches.push(vec![range]);
                bytes = range.length;
            }
        }
    }
    batches
}

/// Computes a [`Blob`] incrementally.
#[derive(Clone)]
pub struct Hasher {
    context: Context,
    size: u64,
}

impl Hasher {
    pub fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
        self.size += bytes.len() as u64;
    }

    pub fn finish(self) -> Blob {
        let hash = self.context.finish().as_ref().try_into().expect("a SHA-256 hash has 32 bytes");
        Blob { digest: Digest(hash), size: self.size }
    }
}

impl Default for Hasher {
    fn default() -> Hasher {
        Hasher { context: Context::new(&SHA256), size: 0 }
    }
}

impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl fmt::Debug for Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hasher").field("size", &self.size).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid digest: expected a SHA-256 hash as 64 lowercase hexadecimal digits")]
pub struct ParseDigestError;

impl FromStr for Digest {
    type Err = ParseDigestError;

    fn from_str(text: &str) -> Result<Digest, ParseDigestError> {
        let value = |digit: u8| match digit {
            b'0'..=b'9' => Ok(digit - b'0'),
            b'a'..=b'f' => Ok(digit - b'a' + 10),
            _ => Err(ParseDigestError),
        };
        let digits: &[u8; 64] = text.as_bytes().try_into().map_err(|_| ParseDigestError)?;
        let mut hash = [0; 32];
        for (index, byte) in hash.iter_mut().enumerate() {
            *byte = (value(digits[2 * index])? << 4) | value(digits[2 * index + 1])?;
        }
        Ok(Digest(hash))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (halves, _) = self.0.as_chunks::<16>();
        halves.iter().try_for_each(|half| write!(f, "{:032x}", u128::from_be_bytes(*half)))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({self})")
    }
}

impl Canonical for Digest {
    fn digest(&self) -> u128 {
        if *self == Digest::default() { 0 } else { of_bytes(&self.0) }
    }
}

impl Stored for Digest {
    fn write(&self, to: &mut Writer) {
        // An omitted field decodes from a short run of zeros, so the default must be short too.
        (*self != Digest::default()).write(to);
        if *self != Digest::default() {
            to.bytes.extend_from_slice(&self.0);
        }
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, stored::Error> {
        if !bool::read(from)? {
            return Ok(Digest::default());
        }
        from.take(32)?.try_into().map(Digest).map_err(|_| stored::Error::Truncated)
    }
}

impl stored::sampled::Sampled for Digest {
    fn sample(from: &mut stored::sampled::Random) -> Self {
        Digest::of(&u64::sample(from).to_le_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_is_sha256_in_lowercase_hex() {
        // FIPS 180-2, appendix B.1.
        let text = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Digest::of(b"abc").to_string(), text);
        assert_eq!(text.parse(), Ok(Digest::of(b"abc")));
        for invalid in [text[1..].to_owned(), text.to_uppercase(), "é".repeat(32)] {
            assert_eq!(invalid.parse::<Digest>(), Err(ParseDigestError));
        }
    }

    #[test]
    fn batches_cover_each_blob_within_the_limits() {
        let full = u64::from(BATCH_BYTES_MAX);
        let sizes = [0, full, 2 * full + 1].into_iter().chain(1..200);
        let blobs: Vec<_> =
            sizes.map(|size| Blob { digest: Digest::of(&size.to_le_bytes()), size }).collect();
        let batches = batches(&blobs);
        for batch in &batches {
            assert!(batch.len() <= BATCH_RANGES_MAX);
            assert!(batch.iter().map(|range| range.length).sum::<u32>() <= BATCH_BYTES_MAX);
        }
        for blob in blobs {
            let mut end = None;
            for range in batches.iter().flatten().filter(|range| range.digest == blob.digest) {
                assert_eq!(end.replace(range.end()).unwrap_or(0), range.offset);
            }
            assert_eq!(end, Some(blob.size));
        }
    }
}
