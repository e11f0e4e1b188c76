//! [`Canonical`] for integers, strings and collections.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;

use super::{Canonical, field, mix, variant};

/// The number passed to `mix` along with a string's length. It cannot collide with a field or block number.
const LENGTH: u64 = u64::MAX;

/// Mixes each item with its position. Default items contribute too, so the length affects the digest.
fn list<T: Canonical>(items: impl IntoIterator<Item = T>) -> u128 {
    let mixed = (1u64..).zip(items).map(|(position, item)| mix(position, item.digest()));
    mixed.fold(0, u128::wrapping_add)
}

macro_rules! numbers {
    ($($int:ty),+) => {$(
        impl Canonical for $int {
            #[inline]
            fn digest(&self) -> u128 {
                u128::from(*self)
            }
        }
    )+};
}

numbers!(bool, u8, u16, u32, u64, u128);

impl Canonical for NonZeroU32 {
    #[inline]
    fn digest(&self) -> u128 {
        self.get().digest()
    }
}

impl Canonical for i32 {
    #[inline]
    fn digest(&self) -> u128 {
        u128::from(self.cast_unsigned())
    }
}

impl Canonical for () {
    #[inline]
    fn digest(&self) -> u128 {
        0
    }
}

impl Canonical for str {
    fn digest(&self) -> u128 {
        of_bytes(self.as_bytes())
    }
}

/// Returns the digest of a byte string.
pub(crate) fn of_bytes(bytes: &[u8]) -> u128 {
    if bytes.is_empty() {
        return 0;
    }
    let blocks = bytes.chunks(16).map(|bytes| {
        let mut block = [0; 16];
        block[..bytes.len()].copy_from_slice(bytes);
        u128::from_le_bytes(block)
    });
    // The last block is zero-padded, so the length has to be mixed in separately.
    list(blocks).wrapping_add(mix(LENGTH, bytes.len() as u128))
}

impl Canonical for String {
    fn digest(&self) -> u128 {
        self.as_str().digest()
    }
}

impl<T: Canonical> Canonical for Option<T> {
    #[inline]
    fn digest(&self) -> u128 {
        match self {
            None => 0,
            Some(value) => variant(1, value.digest()),
        }
    }
}

impl<T: Canonical> Canonical for Vec<T> {
    fn digest(&self) -> u128 {
        list(self)
    }
}

impl<T: Canonical, const N: usize> Canonical for smallvec::SmallVec<T, N> {
    fn digest(&self) -> u128 {
        list(self)
    }
}

impl<T: Canonical> Canonical for BTreeSet<T> {
    fn digest(&self) -> u128 {
        list(self)
    }
}

impl<K: Canonical, V: Canonical> Canonical for BTreeMap<K, V> {
    fn digest(&self) -> u128 {
        list(self)
    }
}

impl<A: Canonical, B: Canonical> Canonical for (A, B) {
    #[inline]
    fn digest(&self) -> u128 {
        field(1, &self.0).wrapping_add(field(2, &self.1))
    }
}

impl<T: Canonical + ?Sized> Canonical for &T {
    #[inline]
    fn digest(&self) -> u128 {
        (**self).digest()
    }
}

impl<T: Canonical + ?Sized> Canonical for Arc<T> {
    #[inline]
    fn digest(&self) -> u128 {
        (**self).digest()
    }
}
