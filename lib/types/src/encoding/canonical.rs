//! Stable field numbering. The hash of a value depends only on its field numbers and field contents. The same
//! numbering defines the encoding in the log and in snapshots ([`crate::encoding::stored`]).
//!
//! ```text
//!   field 1 ── digest ─┐
//!   field 4 ── digest ─┼─ each mixed with its number ──> sum = digest of the record
//!   field 7 ── digest ─┘
//! ```
//! A field with its default value (zero, empty or absent) does not contribute to the hash. When a later
//! release adds a field, values that do not use it therefore keep their hashes, and members of both releases
//! agree. Field names and declaration order are irrelevant. Never change the meaning of a number or the way a
//! field is digested; allocate a new number instead.

/// A type whose digest is identical across platforms and releases.
pub trait Canonical {
    /// Returns the digest that [`crate::encoding::hash::checksum`] is made of. The digest of the default
    /// value is zero; other values have a zero digest only by collision. Digests are comparable only within
    /// one type.
    fn digest(&self) -> u128;
}

/// The name and number of an enum variant. The name is a Rust identifier, so it may be logged but never stored.
/// `canonical!` implements it for every enum.
pub trait VariantName {
    /// The names of all variants.
    const VARIANT_NAMES: &'static [&'static str];

    fn variant_name(&self) -> &'static str;

    fn variant_number(&self) -> u32;
}

/// Declares the field numbers by which a type is hashed and encoded. Omitting a field is a compile error.
///
/// ```text
/// canonical!(Task { 1: step, 2: index, 3: color since 2 });      a struct
/// canonical!(enum Count { 1: Single, 2: Fixed(number), 3: LengthOf { 1: task, 2: key } });
/// canonical!(Millis(_));                                         a newtype, same as its inner value
/// canonical!(Task { 1: step, 3: color } retired [2, 4]);         fields 2 and 4 were removed
/// ```
/// Numbers count up from 1. An enum can also have a variant 0, the default of its type, which it needs in
/// order to become a new field of an existing struct. `since` gives the feature level that added a field or
/// variant; see [`crate::encoding::stored`].
///
/// `retired` follows the closing brace of a struct, an enum or a variant, and lists its removed numbers in
/// ascending order. Any other gap is a compile error, and so is reusing a retired number. Decoders reject a
/// retired number like an unknown one, so retire it only when no stored value can still have it (`docs/design/state-machine.md`).
macro_rules! canonical {
    ($($list:tt)+) => {
        $crate::encoding::canonical::digest!($($list)+);
        $crate::encoding::stored::stored!($($list)+);
        $crate::encoding::stored::sampled::sampled!($($list)+);
    };
}

/// The part of [`canonical`] that implements [`Canonical`]. Use it directly for a struct with a custom
/// encoding. Fields can be excluded from the hash: `digest!(Record { 1: users } without { derived })`.
macro_rules! digest {
    (enum $name:ident { $(
        $number:literal: $variant:ident
        $(($inner:ident))?
        $(
            { $($field_number:literal: $field:ident $(since $field_level:literal)?),+ $(,)? }
            $(retired [$($retired_field:literal),+])?
        )?
        $(since $level:literal)?
    ),+ $(,)? } $(retired [$($retired:literal),+])?) => {
        const _: () = $crate::encoding::canonical::check_variants(&[$($number),+], &[$($($retired),+)?]);
        $($(
            const _: () = $crate::encoding::canonical::check_fields(&[$($field_number),+], &[$($($retired_field),+)?]);
        )?)+

        impl $crate::encoding::canonical::Canonical for $name {
            #[inline]
            fn digest(&self) -> u128 {
                match self {$(
                    $name::$variant $(($inner))? $({ $($field),+ })? => $crate::encoding::canonical::variant(
                        $number,
                        0u128
                            $(.wrapping_add($crate::encoding::canonical::Canonical::digest($inner)))?
                            $($(.wrapping_add($crate::encoding::canonical::field($field_number, $field)))+)?
                    ),
                )+}
            }
        }

        impl $crate::encoding::canonical::VariantName for $name {
            const VARIANT_NAMES: &'static [&'static str] = &[$(stringify!($variant)),+];

            fn variant_name(&self) -> &'static str {
                match self {
                    $($name::$variant { .. } => stringify!($variant),)+
                }
            }

            fn variant_number(&self) -> u32 {
                match self {
                    $($name::$variant { .. } => $number,)+
                }
            }
        }
    };
    (
        $name:ident { $($number:literal: $field:ident $(since $level:literal)?),+ $(,)? }
        $(retired [$($retired:literal),+])?
        $(without { $($derived:ident),+ })?
    ) => {
        const _: () = $crate::encoding::canonical::check_fields(&[$($number),+], &[$($($retired),+)?]);

        impl $crate::encoding::canonical::Canonical for $name {
            #[inline]
            fn digest(&self) -> u128 {
                let $name { $($field,)+ $($($derived: _,)+)? } = self;
                0u128 $(.wrapping_add($crate::encoding::canonical::field($number, $field)))+
            }
        }
    };
    ($name:ident(_)) => {
        impl $crate::encoding::canonical::Canonical for $name {
            #[inline]
            fn digest(&self) -> u128 {
                let $name(inner) = self;
                $crate::encoding::canonical::Canonical::digest(inner)
            }
        }
    };
}

pub(crate) use {canonical, digest};

/// Mixing constants. They are "nothing up my sleeve" numbers: digits of the golden ratio, pi and e, made odd.
const GOLDEN: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
const PI: u128 = 0x243f_6a88_85a3_08d3_1319_8a2e_0370_7345;
const E: u128 = 0xb7e1_5162_8aed_2a6a_bf71_5880_9cf4_f3c7;

/// Mixes a value with a number, using a 128-bit variant of SplitMix64 (Steele, Lea, Flood 2014). For a fixed
/// number the function is a bijection. It is not cryptographically secure.
#[inline]
pub(crate) const fn mix(number: u64, value: u128) -> u128 {
    let mut z = value ^ GOLDEN.wrapping_mul(number as u128 + 1);
    z = (z ^ (z >> 64)).wrapping_mul(PI);
    z = (z ^ (z >> 59)).wrapping_mul(E);
    z ^ (z >> 64)
}

/// Returns a field's contribution to the digest of its struct.
#[inline]
pub(crate) fn field<T: Canonical + ?Sized>(number: u64, value: &T) -> u128 {
    match value.digest() {
        0 => 0,
        digest => mix(number, digest),
    }
}

/// Returns the digest of an enum variant. For variant 0, this is just the digest of its content.
#[inline]
pub(crate) const fn variant(number: u64, content: u128) -> u128 {
    match number {
        0 => content,
        number => mix(number, content),
    }
}

/// Checks the numbers of a record's fields. It runs in a constant, where a panic is a compile error.
pub(crate) const fn check_fields(used: &[u64], retired: &[u64]) {
    assert!(
        is_consecutive(1, used, retired),
        "field numbers must count up from 1, and each must be either used or listed in `retired [..]`"
    );
}

/// Like [`check_fields`], but for the variants of an enum.
pub(crate) const fn check_variants(used: &[u64], retired: &[u64]) {
    assert!(
        is_consecutive(0, used, retired) || is_consecutive(1, used, retired),
        "variant numbers must count up from 0 or 1, and each must be either used or listed in `retired [..]`"
    );
}

/// Returns whether both lists ascend, and together count up from `first` without a gap or a repetition.
const fn is_consecutive(first: u64, mut used: &[u64], mut retired: &[u64]) -> bool {
    let mut expected = first;
    loop {
        match (used, retired) {
            ([], []) => return true,
            ([number, rest @ ..], _) if *number == expected => used = rest,
            (_, [number, rest @ ..]) if *number == expected => retired = rest,
            _ => return false,
        }
        expected += 1;
    }
}

mod digested;
mod standard;

pub use digested::Digested;
pub(crate) use standard::of_bytes;

#[cfg(test)]
mod tests;
