//! What a service says of the content of a file, and how a download is compared with it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use md5::{Digest, Md5};

use crate::error::{DAMAGED_MAX, Error};
use crate::http::Answer;

/// The MD5 sum of a content.
#[derive(Debug, Clone, Copy)]
pub struct Checksum {
    pub(crate) md5: [u8; 16],
    /// With a length, it is the sum of the sums of parts that are so long.
    pub(crate) part: Option<u64>,
    /// An entity tag may only look like a sum. So the content also counts as good if two readings agree.
    pub(crate) is_tag: bool,
}

impl Checksum {
    /// The `Content-MD5` of an answer, unless it is that of no bytes, as some servers say after `HEAD`.
    pub(super) fn of_header(answer: &Answer) -> Option<Checksum> {
        let md5 = BASE64.decode(answer.header("content-md5")?).ok()?.try_into().ok()?;
        (md5 != md5_of(&[])).then_some(Checksum { md5, part: None, is_tag: false })
    }

    pub(crate) fn begin(self) -> Adder {
        Adder { wanted: self, part: Md5::new(), length: 0, parts: Md5::new() }
    }

    /// Fills the buffer for the second or a later time. `read` takes an offset in it. Two readings that may have to agree ask for
    /// different ranges, so that they are not damaged in the same way.
    pub(crate) fn read_again<T>(
        self,
        reading: u32,
        buffer: &mut [u8],
        read: impl Fn(u64, &mut [u8]) -> Result<Option<T>, Error>,
    ) -> Result<Option<()>, Error> {
        let length = buffer.len().div_ceil(if self.is_tag { reading as usize } else { 1 });
        for (at, piece) in (0..).step_by(length).zip(buffer.chunks_mut(length)) {
            let Some(_) = read(at, piece)? else { return Ok(None) };
        }
        Ok(Some(()))
    }
}

/// Adds up a content from its beginning to its end.
#[derive(Debug)]
pub(crate) struct Adder {
    wanted: Checksum,
    /// The part that has begun, and how much of it has come.
    part: Md5,
    length: u64,
    parts: Md5,
}

impl Adder {
    pub(crate) fn add(mut self, mut bytes: &[u8]) -> Adder {
        let most = self.wanted.part.unwrap_or(u64::MAX);
        while !bytes.is_empty() {
            if self.length == most {
                self.parts.update(self.part.finalize_reset());
                self.length = 0;
            }
            let room = usize::try_from(most - self.length).unwrap_or(usize::MAX);
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.part.update(now);
            (self.length, bytes) = (self.length + now.len() as u64, later);
        }
        self
    }

    pub(crate) fn fits(self) -> bool {
        let last = self.part.finalize();
        let sum = if self.wanted.part.is_some() { self.parts.chain_update(last).finalize() } else { last };
        sum[..] == self.wanted.md5
    }
}

pub(crate) fn md5_of(bytes: &[u8]) -> [u8; 16] {
    Md5::digest(bytes).into()
}

/// Fills the buffer until it fits the checksum that `told` finds in the answer. `get` takes an offset in the buffer, and gives `None` if
/// the file is another one by now.
pub(super) fn read(
    name: &str,
    buffer: &mut [u8],
    get: impl Fn(u64, &mut [u8]) -> Result<Option<Answer>, Error>,
    told: impl FnOnce(&Answer) -> Result<Option<Checksum>, Error>,
) -> Result<Option<()>, Error> {
    if buffer.is_empty() {
        return Ok(Some(()));
    }
    let Some(answer) = get(0, buffer)? else { return Ok(None) };
    let Some(sum) = told(&answer)?.filter(|sum| !sum.begin().add(buffer).fits()) else { return Ok(Some(())) };
    for reading in 2..=DAMAGED_MAX {
        let before = blake3::hash(buffer);
        let Some(()) = sum.read_again(reading, buffer, &get)? else { return Ok(None) };
        if sum.begin().add(buffer).fits() || (sum.is_tag && before == blake3::hash(buffer)) {
            return Ok(Some(()));
        }
    }
    Err(Error::misread(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up_however_the_bytes_come() {
        for bytes in [&b"012"[..], b"01234567", b"0123456789"] {
            let sums: Vec<u8> = bytes.chunks(4).flat_map(md5_of).collect();
            let sum = Checksum { md5: md5_of(&sums), part: Some(4), is_tag: true };
            assert!((1..12).all(|length| bytes.chunks(length).fold(sum.begin(), Adder::add).fits()));
            assert!(!sum.begin().add(&bytes[1..]).fits());
        }
    }
}
