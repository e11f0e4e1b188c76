//! The BLAKE3 digest of a file whose parts are read at different times and in any order.

use std::fmt;

use blake3::Hasher;
use blake3::hazmat::{
    ChainingValue, HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root,
};

/// The bytes of a part's value.
pub(crate) const VALUE: usize = 32;

/// What the digest of a file needs to know of one of several parts. All parts but the last have the same length, a power of two.
pub(crate) fn part(offset: u64, bytes: &[u8]) -> ChainingValue {
    Hasher::new().set_input_offset(offset).update(bytes).finalize_non_root()
}

/// The digest of a file of `size` bytes from the values of its parts, which are more than one.
pub(crate) fn whole(values: &[ChainingValue], part: u64, size: u64) -> blake3::Hash {
    let (left, right) = halves(values, part, size);
    merge_subtrees_root(&left, &right, Mode::Hash)
}

fn halves(values: &[ChainingValue], part: u64, size: u64) -> (ChainingValue, ChainingValue) {
    let left = left_subtree_len(size);
    let (before, after) = values.split_at(usize::try_from(left / part).expect("there are not so many parts"));
    (subtree(before, part, left), subtree(after, part, size - left))
}

fn subtree(values: &[ChainingValue], part: u64, size: u64) -> ChainingValue {
    if let [value] = values {
        return *value;
    }
    let (left, right) = halves(values, part, size);
    merge_subtrees_non_root(&left, &right, Mode::Hash)
}

/// The sum of digests: the same ones give the same sum in any order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Sum([u64; 4]);

impl Sum {
    pub(crate) fn add(&mut self, digest: &blake3::Hash) {
        let (numbers, _) = digest.as_bytes().as_chunks::<8>();
        for (sum, number) in self.0.iter_mut().zip(numbers) {
            *sum = sum.wrapping_add(u64::from_le_bytes(*number));
        }
    }
}

impl fmt::Display for Sum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|number| write!(f, "{number:016x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_give_the_digest_of_the_whole() {
        let part_bytes = 4096;
        for size in [4097, 8192, 8193, 5 * 4096, 5 * 4096 + 1, 16 * 4096 - 1, 100_000] {
            let bytes: Vec<u8> = (0..=250).cycle().take(size).collect();
            let values: Vec<_> = bytes
                .chunks(part_bytes)
                .enumerate()
                .map(|(at, chunk)| part((at * part_bytes) as u64, chunk))
                .collect();
            assert_eq!(whole(&values, part_bytes as u64, size as u64), blake3::hash(&bytes), "{size}");
        }
    }
}
