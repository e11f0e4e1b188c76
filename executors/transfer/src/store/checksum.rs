//! Verifies downloads against the checksum that a service reports.
//!
//! A checksum is an MD5 of the content, a CRC32C, or an MD5 of the MD5s of its parts, as in the ETag of an S3
//! multipart upload. There are three ways to check one:
//!
//! - `read` fills one buffer, and downloads it again if it does not match.
//! - `of_part` and `is_sum_of` check a large file whose parts are downloaded in any order.
//! - `Verifier` hashes content in order, which also works if the parts' checksums cannot be combined.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use md5::{Digest, Md5};

use crate::error::{Error, MAX_CORRUPTION_ATTEMPTS};
use crate::http::Response;

/// A checksum of a file.
#[derive(Debug, Clone, Copy)]
pub enum Checksum {
    Md5 {
        md5: [u8; 16],
        /// If set, `md5` is the MD5 of the concatenated MD5s of parts of this size.
        part: Option<u64>,
        /// True if the checksum came from an ETag. An ETag can look like an MD5 without being one, so the
        /// content is also accepted if two reads return the same data.
        is_etag: bool,
    },
    Crc32c(u32),
}

/// What one part contributes to the [`Checksum`] of its file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PartChecksum {
    Md5([u8; 16]),
    Crc32c { crc32c: u32, length: usize },
}

impl Checksum {
    /// Returns a response's `Content-MD5`, ignoring the MD5 of an empty body, which some servers send for
    /// `HEAD`.
    pub(super) fn from_header(response: &Response) -> Option<Checksum> {
        let md5 = BASE64.decode(response.header("content-md5")?).ok()?.try_into().ok()?;
        if md5 == md5_of(&[]) {
            return None;
        }
        Some(Checksum::Md5 { md5, part: None, is_etag: false })
    }

    /// Returns the MD5 of the whole content, if that is what this is.
    pub(super) fn md5(self) -> Option<[u8; 16]> {
        if let Checksum::Md5 { md5, part: None, is_etag: false } = self { Some(md5) } else { None }
    }

    pub(crate) fn is_etag(self) -> bool {
        matches!(self, Checksum::Md5 { is_etag: true, .. })
    }

    pub(crate) fn verifier(self) -> Verifier {
        Verifier { expected: self, part: Md5::new(), length: 0, parts: Md5::new(), crc32c: 0 }
    }

    /// Returns the checksum of one part, if this checksum can be computed from parts of `part_size` bytes.
    pub(crate) fn of_part(self, part_size: u64, bytes: &[u8]) -> Option<PartChecksum> {
        match self {
            Checksum::Md5 { part, .. } => (part == Some(part_size)).then(|| PartChecksum::Md5(md5_of(bytes))),
            Checksum::Crc32c(_) => {
                Some(PartChecksum::Crc32c { crc32c: crc32c::crc32c(bytes), length: bytes.len() })
            }
        }
    }

    /// Returns `true` if `parts`, in the order of the file, add up to this checksum.
    pub(crate) fn is_sum_of(self, parts: impl IntoIterator<Item = PartChecksum>) -> bool {
        let mut md5s = Md5::new();
        let mut whole = 0;
        for part in parts {
            match part {
                PartChecksum::Md5(md5) => md5s.update(md5),
                PartChecksum::Crc32c { crc32c, length } => {
                    whole = crc32c::crc32c_combine(whole, crc32c, length)
                }
            }
        }
        match self {
            Checksum::Md5 { md5, .. } => md5s.finalize()[..] == md5,
            Checksum::Crc32c(crc32c) => whole == crc32c,
        }
    }

    /// Reads the buffer's data again by calling `read` with offsets within the buffer. If the checksum is an
    /// ETag, successive reads are compared with each other, so each round uses different byte ranges to avoid
    /// repeating the same corruption.
    ///
    /// For an ETag, round 2 reads the buffer in two halves, round 3 in thirds, and so on. Returns `None` if
    /// the file has changed.
    pub(crate) fn read_again<T>(
        self,
        round: u32,
        buffer: &mut [u8],
        read: impl Fn(u64, &mut [u8]) -> Result<Option<T>, Error>,
    ) -> Result<Option<()>, Error> {
        let read_count = if self.is_etag() { round as usize } else { 1 };
        let length = buffer.len().div_ceil(read_count);

        for (at, chunk) in (0..).step_by(length).zip(buffer.chunks_mut(length)) {
            let Some(_) = read(at, chunk)? else { return Ok(None) };
        }
        Ok(Some(()))
    }
}

/// Computes a checksum incrementally, from the start of the content.
#[derive(Debug)]
pub(crate) struct Verifier {
    expected: Checksum,
    /// The hash state of the current part.
    part: Md5,
    /// The number of bytes in the current part so far.
    length: u64,
    /// The hash state of the MD5s of the finished parts.
    parts: Md5,
    crc32c: u32,
}

impl Verifier {
    pub(crate) fn update(mut self, mut bytes: &[u8]) -> Verifier {
        let Checksum::Md5 { part, .. } = self.expected else {
            return Verifier { crc32c: crc32c::crc32c_append(self.crc32c, bytes), ..self };
        };

        let part_size = part.unwrap_or(u64::MAX);
        while !bytes.is_empty() {
            if self.length == part_size {
                self.parts.update(self.part.finalize_reset());
                self.length = 0;
            }

            let remaining = usize::try_from(part_size - self.length).unwrap_or(usize::MAX);
            let (now, later) = bytes.split_at(remaining.min(bytes.len()));
            self.part.update(now);
            self.length += now.len() as u64;
            bytes = later;
        }
        self
    }

    pub(crate) fn matches(self) -> bool {
        let last = self.part.finalize();
        match self.expected {
            Checksum::Md5 { md5, part: None, .. } => last[..] == md5,
            Checksum::Md5 { md5, .. } => self.parts.chain_update(last).finalize()[..] == md5,
            Checksum::Crc32c(crc32c) => self.crc32c == crc32c,
        }
    }
}

pub(crate) fn md5_of(bytes: &[u8]) -> [u8; 16] {
    Md5::digest(bytes).into()
}

/// Fills the buffer, retrying until it matches the checksum that `expected` extracts from the response. `get`
/// takes an offset within the buffer and returns `None` if the file has changed.
pub(super) fn read(
    name: &str,
    buffer: &mut [u8],
    get: impl Fn(u64, &mut [u8]) -> Result<Option<Response>, Error>,
    expected: impl FnOnce(&Response) -> Result<Option<Checksum>, Error>,
) -> Result<Option<()>, Error> {
    if buffer.is_empty() {
        return Ok(Some(()));
    }

    let Some(response) = get(0, buffer)? else { return Ok(None) };
    let Some(sum) = expected(&response)? else { return Ok(Some(())) };
    if sum.verifier().update(buffer).matches() {
        return Ok(Some(()));
    }

    for round in 2..=MAX_CORRUPTION_ATTEMPTS {
        let before = blake3::hash(buffer);
        let Some(()) = sum.read_again(round, buffer, &get)? else { return Ok(None) };
        if sum.verifier().update(buffer).matches() || (sum.is_etag() && before == blake3::hash(buffer)) {
            return Ok(Some(()));
        }
    }

    Err(Error::checksum_mismatch(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_is_independent_of_chunking() {
        for bytes in [&b"012"[..], b"01234567", b"0123456789"] {
            let sums: Vec<u8> = bytes.chunks(4).flat_map(md5_of).collect();
            let multipart = Checksum::Md5 { md5: md5_of(&sums), part: Some(4), is_etag: true };
            for sum in [multipart, Checksum::Crc32c(crc32c::crc32c(bytes))] {
                assert!(
                    (1..12)
                        .all(|length| bytes.chunks(length).fold(sum.verifier(), Verifier::update).matches())
                );
                assert!(!sum.verifier().update(&bytes[1..]).matches());
                let parts = || bytes.chunks(4).filter_map(|part| sum.of_part(4, part));
                assert!(sum.is_sum_of(parts()) && !sum.is_sum_of(parts().skip(1)));
            }
        }
    }
}
