//! BLAKE3 digests of files whose parts are read at different times and in any order, built from subtree
//! chaining values.

use std::fmt;

use blake3::Hasher;
use blake3::hazmat::{
    ChainingValue, HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root,
};

/// Returns the BLAKE3 chaining value of one part of a multipart file. All parts except the last must have the
/// same length, which must be a power of two.
pub(crate) fn part(offset: u64, bytes: &[u8]) -> ChainingValue {
    Hasher::new().set_input_offset(offset).update(bytes).finalize_non_root()
}

/// Combines the chaining values of two or more parts into the digest of a file of `size` bytes.
pub(crate) fn combine(values: &[ChainingValue], part: u64, size: u64) -> blake3::Hash {
    let (left, right) = halves(values, part, size);
    merge_subtrees_root(&left, &right, Mode::Hash)
}

fn halves(values: &[ChainingValue], part: u64, size: u64) -> (ChainingValue, ChainingValue) {
    let left = left_subtree_len(size);
    let (before, after) =
        values.split_at(usize::try_from(left / part).expect("the part count fits in usize"));
    (subtree(before, part, left), subtree(after, part, size - left))
}

fn subtree(values: &[ChainingValue], part: u64, size: u64) -> ChainingValue {
    if let [value] = values {
        return *value;
    }
    let (left, right) = halves(values, part, size);
    merge_subtrees_non_root(&left, &right, Mode::Hash)
}

/// An order-independent sum of digests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DigestSum([u64; 4]);

impl DigestSum {
    pub(crate) fn add(&mut self, digest: &blake3::Hash) {
        let (numbers, _) = digest.as_bytes().as_chunks::<8>();
        for (sum, number) in self.0.iter_mut().zip(numbers) {
            *sum = sum.wrapping_add(u64::from_le_bytes(*number));
        }
    }
}

impl fmt::Display for DigestSum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|number| write!(f, "{number:016x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_parts_equal_whole_file_digest() {
        let part_bytes = 4096;
        for size in [4097, 8192, 8193, 5 * 4096, 5 * 4096 + 1, 16 * 4096 - 1, 100_000] {
            let bytes: Vec<u8> = (0..=250).cycle().take(size).collect();
            let values: Vec<_> = bytes
                .chunks(part_bytes)
                .enumerate()
                .map(|(at, chunk)| part((at * part_bytes) as u64, chunk))
                .collect();
            assert_eq!(combine(&values, part_bytes as u64, size as u64), blake3::hash(&bytes), "{size}");
        }
    }
}
