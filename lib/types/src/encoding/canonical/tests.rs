//! Tests that hashes survive compatible changes to a type, and differ for different values.
//!
//! `digest!` gives each field a number, which is hashed instead of its name or position.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

fn of<T: Canonical + ?Sized>(value: &T) -> u128 {
    mix(0, value.digest())
}

/// A record as defined in an earlier release.
struct Before {
    name: String,
    size: u32,
}

digest!(Before { 1: name, 2: size });

/// The same record in a later release, with fields reordered, renamed and added.
#[derive(Default)]
struct After {
    color: Color,
    length: u32,
    parts: Vec<u64>,
    name: String,
    limit: Option<u64>,
    inner: Inner,
}

digest!(After { 1: name, 2: length, 3: parts, 4: limit, 5: inner, 6: color });

#[derive(Default)]
struct Inner {
    weight: u64,
    derived: u64,
}

digest!(Inner { 1: weight } without { derived });

#[derive(Default)]
enum Color {
    #[default]
    Plain,
    Mixed {
        red: u8,
        green: u8,
    },
    Named(String),
}

digest!(enum Color { 0: Plain, 1: Mixed { 1: red, 2: green }, 2: Named(name) });

/// Returns the hash of a sample record of the later release, with `change` applied.
fn after(change: impl FnOnce(&mut After)) -> u128 {
    let mut after = After { name: "quay".into(), length: 7, ..After::default() };
    change(&mut after);
    of(&after)
}

#[test]
fn reordering_fields_or_adding_defaults_keeps_hash() {
    let before = of(&Before { name: "quay".into(), size: 7 });
    assert_eq!(after(|_| {}), before);
    assert_eq!(after(|after| after.inner.derived = 9), before, "derived fields are not hashed");
}

#[test]
fn non_default_new_field_changes_hash() {
    let hashes = [
        after(|_| {}),
        after(|after| after.parts = vec![0]),
        after(|after| after.parts = vec![0, 0]),
        after(|after| after.limit = Some(0)),
        after(|after| after.limit = Some(1)),
        after(|after| after.inner.weight = 1),
        after(|after| after.color = Color::Mixed { red: 0, green: 0 }),
        after(|after| after.color = Color::Mixed { red: 1, green: 0 }),
        after(|after| after.color = Color::Mixed { red: 0, green: 1 }),
        after(|after| after.color = Color::Named(String::new())),
    ];
    assert_eq!(BTreeSet::from(hashes).len(), hashes.len());
}

#[test]
fn adjacent_strings_and_lists_do_not_collide() {
    let pair = |a: &str, b: &str| of(&(a.to_owned(), b.to_owned()));
    assert_ne!(pair("ab", "c"), pair("a", "bc"));
    assert_ne!(pair("ab", ""), pair("", "ab"));

    let lists = |a: &[u64], b: &[u64]| of(&(a.to_vec(), b.to_vec()));
    assert_ne!(lists(&[1, 2], &[]), lists(&[1], &[2]));
    assert_ne!(lists(&[1], &[2]), lists(&[], &[1, 2]));

    let nested = |lists: &[&[u64]]| of(&lists.iter().map(|list| list.to_vec()).collect::<Vec<_>>());
    assert_ne!(nested(&[&[1, 2]]), nested(&[&[1], &[2]]));
    assert_ne!(nested(&[&[], &[1]]), nested(&[&[1], &[]]));
    assert_ne!(nested(&[&[]]), nested(&[]));

    let map = |pairs: &[(&str, &str)]| {
        of(&pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect::<BTreeMap<_, _>>())
    };
    assert_ne!(map(&[("a", "b")]), map(&[("b", "a")]));
    assert_ne!(map(&[("a", "b"), ("c", "d")]), map(&[("a", "d"), ("c", "b")]));
    assert_ne!(map(&[("a", "")]), map(&[]));
}

#[test]
fn order_length_and_absence_affect_hash() {
    for (one, other) in [("ab", "ba"), ("ab", "ab\0"), ("", "\0"), ("0123456789abcdef", "0123456789abcdef\0")]
    {
        assert_ne!(of(one), of(other), "{one:?} {other:?}");
    }
    assert_ne!(of("0123456789abcdefFEDCBA9876543210"), of("FEDCBA98765432100123456789abcdef"));
    assert_ne!(of(&vec![1u64, 2]), of(&vec![2u64, 1]));
    assert_ne!(of(&vec![0u64; 3]), of(&vec![0u64; 4]));
    assert_ne!(of(&Some(0u64)), of(&None::<u64>));
    assert_ne!(of(&(1u64, 2u64)), of(&(2u64, 1u64)));
    assert_ne!(of(&-1i32), of(&1i32));
    assert_ne!(of(&(1u128 << 64)), of(&1u128));
}

/// Flipping one input bit should flip about 64 of the 128 output bits. The tolerance of 32 is more than five
/// standard deviations of a random function.
#[test]
fn mix_has_avalanche_effect() {
    for number in [0, 1, 2, 17] {
        for value in [0, 1, u128::from(u64::MAX), 0x0123_4567_89ab_cdef << 50] {
            for bit in 0..128 {
                let differing = (mix(number, value) ^ mix(number, value ^ (1 << bit))).count_ones();
                assert!((32..=96).contains(&differing), "{number} {value:x} {bit}: {differing} of 128");
            }
        }
    }
}

/// The arguments are the first number, the numbers in use and the retired numbers.
#[test]
fn each_number_is_either_used_or_retired() {
    assert!(is_consecutive(1, &[1, 2, 3], &[]));
    assert!(is_consecutive(1, &[2, 4], &[1, 3, 5]));

    assert!(!is_consecutive(1, &[1, 3], &[]), "a gap");
    assert!(!is_consecutive(1, &[1], &[3]), "a gap before a retired number");
    assert!(!is_consecutive(1, &[1, 2], &[2]), "a reused number");
    assert!(!is_consecutive(1, &[1, 1], &[]), "a repeated number");
    assert!(!is_consecutive(1, &[2, 1], &[]), "descending numbers");
}

#[test]
#[should_panic(expected = "field numbers must count up from 1")]
fn fields_cannot_start_at_zero() {
    check_fields(&[0, 1], &[]);
}

#[test]
#[should_panic(expected = "variant numbers must count up from 0 or 1")]
fn variants_cannot_start_at_two() {
    check_variants(&[2, 3], &[]);
}
