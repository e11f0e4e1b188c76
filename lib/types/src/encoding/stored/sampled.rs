//! Random values of every encodable type. The generators are derived from the `canonical!` lists, so new
//! fields are tested automatically.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;

/// A type that can generate random values for tests.
pub trait Sampled {
    fn sample(from: &mut Random) -> Self;
}

macro_rules! sampled {
    (enum $name:ident { $(
        $number:literal: $variant:ident
        $(($inner:ident))?
        $(
            { $($field_number:literal: $field:ident $(since $field_level:literal)?),+ $(,)? }
            $(retired [$($retired_field:literal),+])?
        )?
        $(since $level:literal)?
    ),+ $(,)? } $(retired [$($retired:literal),+])?) => {
        impl $crate::encoding::stored::sampled::Sampled for $name {
            fn sample(from: &mut $crate::encoding::stored::sampled::Random) -> Self {
                let numbers: &[u64] = &[$($number),+];
                match numbers[from.below(numbers.len())] {
                    $($number => {
                        $(let $inner = $crate::encoding::stored::sampled::Sampled::sample(from);)?
                        $($(let $field = $crate::encoding::stored::sampled::Sampled::sample(from);)+)?
                        $name::$variant $(($inner))? $({ $($field),+ })?
                    })+
                    _ => unreachable!(),
                }
            }
        }
    };
    (
        $name:ident { $($number:literal: $field:ident $(since $level:literal)?),+ $(,)? }
        $(retired [$($retired:literal),+])?
    ) => {
        impl $crate::encoding::stored::sampled::Sampled for $name {
            fn sample(from: &mut $crate::encoding::stored::sampled::Random) -> Self {
                $(let $field = $crate::encoding::stored::sampled::Sampled::sample(from);)+
                $name { $($field),+ }
            }
        }
    };
    ($name:ident(_)) => {
        impl $crate::encoding::stored::sampled::Sampled for $name {
            fn sample(from: &mut $crate::encoding::stored::sampled::Random) -> Self {
                $name($crate::encoding::stored::sampled::Sampled::sample(from))
            }
        }
    };
}

pub(crate) use sampled;

/// A seeded pseudorandom number generator based on SplitMix64.
#[derive(Debug)]
pub struct Random(pub u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed ^ (mixed >> 29)
    }

    pub fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.next() % end as u64).expect("the remainder fits in a usize")
    }

    /// Returns a number of random magnitude, biased toward zero.
    fn number(&mut self) -> u64 {
        match self.below(4) {
            0 => 0,
            _ => self.next() >> self.below(64),
        }
    }

    fn list<T: Sampled, L: FromIterator<T>>(&mut self) -> L {
        (0..self.below(4)).map(|_| T::sample(self)).collect()
    }
}

macro_rules! numbers {
    ($($int:ty),+) => {$(
        impl Sampled for $int {
            #[allow(clippy::cast_possible_truncation, reason = "truncation is harmless for a random value")]
            fn sample(from: &mut Random) -> Self {
                from.number() as $int
            }
        }
    )+};
}

numbers!(u8, u16, u32, u64, i32);

impl Sampled for NonZeroU32 {
    fn sample(from: &mut Random) -> Self {
        NonZeroU32::MIN.saturating_add(u32::sample(from))
    }
}

impl Sampled for u128 {
    fn sample(from: &mut Random) -> Self {
        u128::from(from.number()) << 64 | u128::from(from.number())
    }
}

impl Sampled for bool {
    fn sample(from: &mut Random) -> Self {
        from.below(2) == 1
    }
}

impl Sampled for () {
    fn sample(_: &mut Random) -> Self {}
}

impl Sampled for String {
    fn sample(from: &mut Random) -> Self {
        (0..from.below(20)).map(|_| ['a', '\0', '$', '\r', '\u{e4}', '\u{1f6a2}'][from.below(6)]).collect()
    }
}

impl<T: Sampled> Sampled for Option<T> {
    fn sample(from: &mut Random) -> Self {
        bool::sample(from).then(|| T::sample(from))
    }
}

impl<T: Sampled> Sampled for Vec<T> {
    fn sample(from: &mut Random) -> Self {
        from.list()
    }
}

impl<T: Sampled, const N: usize> Sampled for smallvec::SmallVec<T, N> {
    fn sample(from: &mut Random) -> Self {
        from.list()
    }
}

impl<T: Sampled + Ord> Sampled for BTreeSet<T> {
    fn sample(from: &mut Random) -> Self {
        from.list()
    }
}

impl<K: Sampled + Ord, V: Sampled> Sampled for BTreeMap<K, V> {
    fn sample(from: &mut Random) -> Self {
        from.list()
    }
}

impl<A: Sampled, B: Sampled> Sampled for (A, B) {
    fn sample(from: &mut Random) -> Self {
        (A::sample(from), B::sample(from))
    }
}

impl<T: Sampled> Sampled for Arc<T> {
    fn sample(from: &mut Random) -> Self {
        Arc::new(T::sample(from))
    }
}
