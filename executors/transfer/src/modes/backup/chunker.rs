//! Content-defined chunking with FastCDC (Xia et al., IEEE TPDS 31(9), 2020).
//!
//! A piece ends where a rolling hash of the last bytes has a certain form, so an insertion moves no later boundary.

use std::sync::OnceLock;

use fastcdc::v2020::{Normalization, cut_gear, select_masks};

use super::keys::Keys;
use super::pieces::Digest;

/// The size from which a file has larger pieces, which keeps its record small enough for memory.
const HUGE_FILE_SIZE: u64 = 64 << 30;
/// The maximum length of a piece of an ordinary file, and of a huge one.
const MAX_LENGTHS: [usize; 2] = [4 << 20, 8 << 20];

/// The table of the rolling hash. All of it is derived from the key, whereas the library's own seed only masks a
/// public table with one number.
pub(super) struct Gear {
    table: Vec<u64>,
    /// The same numbers, shifted left by one bit.
    shifted: Vec<u64>,
}

impl Gear {
    pub(super) fn new(bytes: &[u8; 2048]) -> Gear {
        let table: Vec<u64> = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        Gear { shifted: table.iter().map(|number| number << 1).collect(), table }
    }
}

/// Recognizes the pieces into which a long hole is cut.
#[derive(Default)]
pub(super) struct Zeros([OnceLock<Digest>; 2]);

impl Zeros {
    pub(super) fn is_piece(&self, keys: &Keys, digest: Digest, length: u64) -> bool {
        let Some(index) = MAX_LENGTHS.iter().position(|max| *max as u64 == length) else { return false };
        *self.0[index].get_or_init(|| keys.digest(&vec![0; MAX_LENGTHS[index]])) == digest
    }
}

/// Cuts one file into pieces. The boundaries do not depend on the portions in which it arrives.
pub(super) struct Chunker<'a> {
    gear: &'a Gear,
    min: usize,
    average: usize,
    max: usize,
    buffer: Vec<u8>,
    /// The position in `buffer` at which the next piece starts.
    start: usize,
    /// Number of zeros at the start of the next piece that are only counted. While there are any, `buffer` is empty.
    zeros: usize,
}

impl<'a> Chunker<'a> {
    pub(super) fn new(gear: &'a Gear, file_size: u64) -> Chunker<'a> {
        let (min, average, max) = if file_size < HUGE_FILE_SIZE {
            (512 << 10, 1 << 20, MAX_LENGTHS[0])
        } else {
            (1 << 20, 4 << 20, MAX_LENGTHS[1])
        };
        Chunker { gear, min, average, max, buffer: Vec::new(), start: 0, zeros: 0 }
    }

    /// Adds the zeros of a hole, and returns how many pieces of [`Chunker::max`] zeros that completes.
    ///
    /// The rolling hash is constant over zeros, so it would all but never end a piece earlier.
    pub(super) fn push_hole(&mut self, length: usize) -> usize {
        let rest = &self.buffer[self.start..];
        if *rest != *vec![0; rest.len()] {
            self.push(vec![0; length]);
            return 0;
        }

        let zeros = self.zeros + rest.len() + length;
        self.buffer = Vec::new();
        self.start = 0;
        self.zeros = zeros % self.max;
        zeros / self.max
    }

    /// Returns the maximum length of a piece.
    pub(super) fn max(&self) -> usize {
        self.max
    }

    fn write_zeros(&mut self) {
        if self.zeros > 0 {
            self.buffer = vec![0; std::mem::take(&mut self.zeros)];
        }
    }

    pub(super) fn push(&mut self, bytes: Vec<u8>) {
        self.write_zeros();
        if self.buffer.is_empty() {
            self.buffer = bytes;
            return;
        }

        self.buffer.drain(..std::mem::take(&mut self.start));
        self.buffer.reserve_exact(bytes.len());
        self.buffer.extend_from_slice(&bytes);
    }

    /// Returns the next piece, if more input could not change it.
    pub(super) fn next_piece(&mut self) -> Option<Vec<u8>> {
        if self.buffer.len() - self.start < self.max { None } else { self.next_final_piece() }
    }

    /// Returns the next piece, after all of the file has been pushed.
    pub(super) fn next_final_piece(&mut self) -> Option<Vec<u8>> {
        self.write_zeros();
        let rest = &self.buffer[self.start..];
        if rest.is_empty() {
            return None;
        }

        let (strict, loose) = select_masks(self.average, Normalization::Level1);
        let Chunker { gear: Gear { table, shifted }, min, average, max, .. } = *self;
        let (_, length) =
            cut_gear(rest, min, average, max, strict, loose, strict << 1, loose << 1, table, shifted);
        self.start += length;
        Some(rest[..length].to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lengths(key: u8, content: &[u8], portion: usize) -> Vec<usize> {
        let keys = Keys::derive(Some(&[key; 32]));
        let mut chunker = Chunker::new(keys.gear(), content.len() as u64);
        let mut pieces = Vec::new();
        for bytes in content.chunks(portion) {
            chunker.push(bytes.to_vec());
            pieces.extend(std::iter::from_fn(|| chunker.next_piece()));
        }
        pieces.extend(std::iter::from_fn(|| chunker.next_final_piece()));

        assert!(pieces.concat() == content);
        pieces.iter().map(Vec::len).collect()
    }

    #[test]
    fn hole_is_cut_like_the_zeros_that_it_stands_for() {
        const BLOCK: usize = 3 << 20;
        let mut content = vec![0; 12 * BLOCK];
        content[5] = 1;
        content[7 * BLOCK + 5] = 1;

        let keys = Keys::derive(Some(&[1; 32]));
        let mut chunker = Chunker::new(keys.gear(), content.len() as u64);
        let mut pieces = Vec::new();
        for block in content.chunks(BLOCK) {
            if block[5] == 0 {
                let count = chunker.push_hole(BLOCK);
                pieces.extend(vec![vec![0; chunker.max()]; count]);
            } else {
                chunker.push(block.to_vec());
            }
            pieces.extend(std::iter::from_fn(|| chunker.next_piece()));
        }
        pieces.extend(std::iter::from_fn(|| chunker.next_final_piece()));

        assert!(pieces.concat() == content);
        assert_eq!(pieces.iter().map(Vec::len).collect::<Vec<_>>(), lengths(1, &content, BLOCK));
    }

    #[test]
    fn boundaries_depend_on_content_and_key_but_not_on_reads() {
        let mut content = vec![0; 12 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut content);

        let whole = lengths(1, &content, content.len());
        assert_eq!(lengths(1, &content, 1_000_001), whole);
        assert_eq!(lengths(1, &content[100..], 4 << 20)[1..], whole[1..]);
        assert_ne!(lengths(2, &content, content.len()), whole);
    }
}
