//! Golden tests for hash stability. Snapshots, cached replies and other members hold hashes computed by
//! earlier releases, so a hash in the golden file must never change. Each example sets every field, so that
//! all fields are covered.
//!
//! Each module adds named examples with arbitrary values. `golden.txt` has one line per example: the hash in
//! hexadecimal, and the name.

mod calendars;
mod commands;
mod control;
mod data;
mod identities;
mod kv;
mod ledgers;
mod notifications;
mod ownership;
mod params;
mod pools;
mod shares;
mod records;
mod restore;
mod specs;
mod service_records;
mod templates;
mod values;

use std::collections::BTreeMap;

use berth_types::encoding::canonical::Canonical;
use berth_types::encoding::hash;

const GOLDEN: &str = "tests/hashes/golden.txt";

/// The hashes of all examples, by name.
#[derive(Default)]
struct Hashes(BTreeMap<String, u128>);

impl Hashes {
    fn of_all() -> Hashes {
        let mut hashes = Hashes::default();
        specs::add(&mut hashes);
        calendars::add(&mut hashes);
        templates::add(&mut hashes);
        service_records::add(&mut hashes);
        params::add(&mut hashes);
        records::add(&mut hashes);
        commands::add(&mut hashes);
        control::add(&mut hashes);
        restore::add(&mut hashes);
        notifications::add(&mut hashes);
        pools::add(&mut hashes);
        shares::add(&mut hashes);
        data::add(&mut hashes);
        identities::add(&mut hashes);
        kv::add(&mut hashes);
        ledgers::add(&mut hashes);
        ownership::add(&mut hashes);
        values::add(&mut hashes);
        hashes
    }

    fn add<T: Canonical>(&mut self, name: &str, value: &T) {
        let hash = u128::from_str_radix(&format!("{:x}", hash::checksum(value)), 16)
            .expect("the text is hexadecimal");
        let before = self.0.insert(name.to_owned(), hash);
        assert!(before.is_none(), "two examples are named {name:?}");
    }

    /// Adds example values of one type. They are named by position, so renaming a variant in the source does
    /// not change the golden file.
    fn add_all<T: Canonical>(&mut self, kind: &str, values: &[T]) {
        (1..).zip(values).for_each(|(position, value)| self.add(&format!("{kind} {position}"), value));
    }
}

#[test]
fn hashes_match_earlier_releases() {
    let hashes = Hashes::of_all();
    let lines = |hashes: &BTreeMap<String, u128>| {
        hashes.iter().map(|(name, hash)| format!("{hash:032x} {name}\n")).collect::<String>()
    };
    let golden = std::fs::read_to_string(GOLDEN).unwrap();
    let golden: BTreeMap<String, u128> = golden
        .lines()
        .map(|line| line.split_once(' ').unwrap())
        .map(|(hash, name)| (name.to_owned(), u128::from_str_radix(hash, 16).unwrap()))
        .collect();
    let changed: Vec<&String> = golden
        .iter()
        .filter(|(name, hash)| hashes.0.get(*name) != Some(hash))
        .map(|(name, _)| name)
        .collect();
    assert!(
        changed.is_empty(),
        "these hashes changed or are missing compared with earlier releases: {changed:#?}\nA new \
         release would reject existing snapshots and repeated requests, and old and new members \
         would halt on a hash mismatch. Give each new field a new number and a default, and never \
         change existing numbers."
    );
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        // Existing entries were verified above, so this only adds new ones.
        std::fs::write(GOLDEN, lines(&hashes.0)).unwrap();
        return;
    }
    let new: BTreeMap<String, u128> =
        hashes.0.into_iter().filter(|(name, _)| !golden.contains_key(name)).collect();
    assert!(new.is_empty(), "new hashes; if they are intended, run with UPDATE_GOLDEN=1:\n{}", lines(&new));
}

/// Examples of one kind, which is the first word of their names, must differ. Equal hashes would mean that a
/// field or variant is left out of the hash.
#[test]
fn example_hashes_are_distinct() {
    let hashes = Hashes::of_all();
    let mut names = BTreeMap::new();
    for (name, hash) in hashes.0 {
        let kind = name.split(' ').next().unwrap().to_owned();
        assert_eq!(names.insert((kind, hash), name.clone()), None, "{name}");
    }
}
