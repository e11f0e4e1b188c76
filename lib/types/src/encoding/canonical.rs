//! The numbers of a type's fields. The hash of a value depends only on these numbers and on the contents of
//! the fields. The bytes in the log and in snapshots follow from the same list ([`crate::encoding::stored`]).
//!
//! ```text
//!   field 1 ── digest ─┐
//!   field 4 ── digest ─┼─ each mixed with its number ──> sum = digest of the record
//!   field 7 ── digest ─┘
//! ```
//! A field with its default (zero, empty or absent) adds nothing to the hash. So when a later release adds a
//! field, all values that do not use it keep their hashes, and members of both releases agree. Names and the
//! order of declaration do not matter. A number keeps its meaning for ever, and a field keeps the form of its
//! digest. A new form needs a new number.

/// Has a digest that is the same on every machine and in every release.
pub trait Canonical {
    /// Returns the digest from which [`crate::encoding::hash::of`] makes the hash. It is zero for the default. Another
    /// value has the digest zero only by accident. Digests distinguish only values of the same type.
    fn digest(&self) -> u128;
}

/// The name of an enum's variant without its data, for log fields. Every enum in a `canonical!` list has it.
pub trait VariantName {
    fn variant_name(&self) -> &'static str;
}

/// Lists the numbers by which a type is hashed and stored. The code does not compile if a field is left out.
///
/// ```text
/// canonical!(Task { 1: step, 2: index, 3: colour since 2 });     a record: its fields by number
/// canonical!(enum Count { 1: Single, 2: Fixed(number), 3: LengthOf { 1: task, 2: key } });
/// canonical!(Millis(_));                                         as what it wraps
/// ```
/// Numbers begin with 1 and rise. The number of a removed field is never used again. A variant with the
/// number 0 is the default of its type. It is for an enum that becomes a new field of an existing record.
/// `since` names the feature level that added a field or a variant, if that is not the first: see
/// [`crate::encoding::stored`].
macro_rules! canonical {
    ($($list:tt)+) => {
        $crate::encoding::canonical::digest!($($list)+);
        $crate::encoding::stored::stored!($($list)+);
        #[cfg(any(test, feature = "fixtures"))]
        $crate::encoding::stored::sampled::sampled!($($list)+);
    };
}

/// The part of [`canonical`] that makes a type [`Canonical`]. It is used alone for a record that has another
/// form as bytes. It can name fields that are not hashed: `digest!(Record { 1: users } without { derived })`.
macro_rules! digest {
    (enum $name:ident { $(
        $number:literal: $variant:ident
        $(($inner:ident))?
        $({ $($place:literal: $field:ident $(since $field_level:literal)?),+ $(,)? })?
        $(since $level:literal)?
    ),+ $(,)? }) => {
        const _: () = assert!($crate::encoding::canonical::rise(&[$($number),+]), "numbers rise");
        $($(const _: () = assert!($crate::encoding::canonical::rise(&[0, $($place),+]), "numbers rise from 1");)?)+

        impl $crate::encoding::canonical::Canonical for $name {
            #[inline]
            fn digest(&self) -> u128 {
                match self {$(
                    $name::$variant $(($inner))? $({ $($field),+ })? => $crate::encoding::canonical::variant(
                        $number,
                        0u128
                            $(.wrapping_add($crate::encoding::canonical::Canonical::digest($inner)))?
                            $($(.wrapping_add($crate::encoding::canonical::field($place, $field)))+)?
                    ),
                )+}
            }
        }

        impl $crate::encoding::canonical::VariantName for $name {
            fn variant_name(&self) -> &'static str {
                match self {
                    $($name::$variant { .. } => stringify!($variant),)+
                }
            }
        }
    };
    ($name:ident { $($number:literal: $field:ident $(since $level:literal)?),+ $(,)? } $(without { $($derived:ident),+ })?) => {
        const _: () = assert!($crate::encoding::canonical::rise(&[0, $($number),+]), "numbers rise from 1");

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

/// "Nothing up my sleeve" numbers: digits of the golden ratio, pi and e, made odd.
const GOLDEN: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
const PI: u128 = 0x243f_6a88_85a3_08d3_1319_8a2e_0370_7345;
const E: u128 = 0xb7e1_5162_8aed_2a6a_bf71_5880_9cf4_f3c7;

/// Mixes a value with a number, in the manner of SplitMix64 (Steele, Lea, Flood 2014) at twice the width.
/// With the same number, different values give different results. It guards against accidents, not against an
/// adversary.
#[inline]
pub(crate) const fn mix(number: u64, value: u128) -> u128 {
    let mut z = value ^ GOLDEN.wrapping_mul(number as u128 + 1);
    z = (z ^ (z >> 64)).wrapping_mul(PI);
    z = (z ^ (z >> 59)).wrapping_mul(E);
    z ^ (z >> 64)
}

/// What a field adds to the digest of its record.
#[inline]
pub(crate) fn field<T: Canonical + ?Sized>(number: u64, value: &T) -> u128 {
    match value.digest() {
        0 => 0,
        digest => mix(number, digest),
    }
}

/// The digest of an enum's variant with its content. Variant 0 adds nothing to its content.
#[inline]
pub(crate) const fn variant(number: u64, content: u128) -> u128 {
    match number {
        0 => content,
        number => mix(number, content),
    }
}

/// True when each number is larger than the one before.
pub(crate) const fn rise(numbers: &[u64]) -> bool {
    let mut at = 1;
    while at < numbers.len() {
        if numbers[at - 1] >= numbers[at] {
            return false;
        }
        at += 1;
    }
    true
}

mod digested;
mod standard;

pub use digested::Digested;
pub(crate) use standard::of_bytes;

#[cfg(test)]
mod tests;
