//! Tests of the Raft log's storage on a simulated disk.
//!
//! `SimDisk::new` takes a random seed, and `disk.crash()` is a power loss. Tests crash the disk before they
//! drop the store, so that the store cannot close cleanly.

use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::eraftpb::{Entry, HardState};

use super::compaction::SURPLUS_MAX;
use super::{Error, FORMAT, FORMAT_VERSION, LogStore, META, Recovered, WriteBatch, put};
use crate::entry::EntryId;
use crate::identity::ClusterId;
use crate::identity::Identity;
use crate::sim::disk::{Faults, SimDisk};

fn identity() -> Identity {
    Identity { cluster: ClusterId(9), member: 1, incarnation: 77 }
}

fn entries(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    indexes
        .map(|index| Entry {
            term,
            index,
            data: format!("{term}/{index}").repeat(20).into(),
            ..Entry::default()
        })
        .collect()
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState { term, vote: 1, commit, ..HardState::default() }
}

/// Returns a write of these entries that also marks everything before them as committed.
fn batch(term: u64, indexes: std::ops::RangeInclusive<u64>) -> WriteBatch {
    let commit = indexes.start() - 1;
    WriteBatch {
        number: 1,
        entries: entries(term, indexes),
        hard_state: Some(hard_state(term, commit)),
        ..WriteBatch::default()
    }
}

/// Returns the empty log of member 1, which awaits handshakes from members 2 and 3.
fn initialized(disk: &SimDisk) -> LogStore {
    let (store, recovered) = LogStore::open(disk.backend()).unwrap();
    assert_eq!(recovered.identity, None);
    store.initialize(&identity(), EntryId::default()).unwrap();
    store
}

fn reopened(disk: &SimDisk) -> Recovered {
    LogStore::open(disk.backend()).unwrap().1
}

/// The seed is also the number of disk operations before the power fails, so each round stops one later.
#[test]
fn acknowledged_writes_survive_power_loss_at_any_point() {
    for seed in 0..150 {
        let disk = SimDisk::new(seed);
        let store = initialized(&disk);

        let mut acknowledged = Vec::new();
        disk.set_faults(Faults { power_loss_after: Some(seed), ..Faults::default() });
        let mut attempted = Vec::new();
        for start in (1..200).step_by(5) {
            attempted = entries(2, start..=start + 4);
            if store.write(&[batch(2, start..=start + 4)]).is_err() {
                break;
            }
            acknowledged.append(&mut attempted);
        }

        disk.crash();
        drop(store);

        let recovered = reopened(&disk);
        assert_eq!(recovered.identity, Some(identity()));
        let (kept, more) = recovered.entries.split_at(acknowledged.len().min(recovered.entries.len()));
        assert_eq!(kept, acknowledged, "seed {seed}");
        assert!(more.is_empty() || more == attempted, "transactions are atomic");
    }
}

#[test]
fn overlapping_entries_replace_existing_ones() {
    let disk = SimDisk::new(1);
    let store = initialized(&disk);
    store.write(&[batch(2, 1..=10)]).unwrap();
    store.write(&[batch(3, 5..=6)]).unwrap();
    drop(store);
    let recovered = reopened(&disk);
    let expected = [entries(2, 1..=4), entries(3, 5..=6)].concat();
    assert_eq!(recovered.entries, expected);
    assert_eq!(recovered.hard_state, hard_state(3, 4));
}

#[test]
fn compacted_log_starts_after_snapshot() {
    let disk = SimDisk::new(1);
    let store = initialized(&disk);
    store.write(&[batch(2, 1..=10)]).unwrap();
    let upto = EntryId { term: 2, index: 7 };
    store.write(&[WriteBatch { compact: Some(upto), ..WriteBatch::default() }]).unwrap();
    drop(store);
    let recovered = reopened(&disk);
    assert_eq!(recovered.start, upto);
    assert_eq!(recovered.entries, entries(2, 8..=10));
}

/// A transaction deletes at most `SURPLUS_MAX` more entries than it appends. Compacting twice that many takes
/// one further write, and a second must not go past the target.
#[test]
fn large_compaction_is_incremental_and_consistent() {
    let upto = EntryId { term: 2, index: 2 * SURPLUS_MAX };
    for (writes, start) in [(0, SURPLUS_MAX), (1, upto.index), (2, upto.index)] {
        let disk = SimDisk::new(1);
        let store = initialized(&disk);
        let last = 3 * SURPLUS_MAX;
        store.write(&[batch(2, 1..=last)]).unwrap();

        store.write(&[WriteBatch { compact: Some(upto), ..WriteBatch::default() }]).unwrap();
        for index in last + 1..=last + writes {
            store.write(&[batch(2, index..=index)]).unwrap();
        }

        drop(store);
        let recovered = reopened(&disk);
        assert_eq!(recovered.start, EntryId { term: 2, index: start });
        assert_eq!(recovered.entries, entries(2, start + 1..=last + writes));
    }
}

#[test]
fn reset_discards_all_entries() {
    let disk = SimDisk::new(1);
    let store = initialized(&disk);
    store.write(&[batch(2, 1..=10)]).unwrap();
    let start = EntryId { term: 5, index: 500 };
    let reset =
        WriteBatch { reset: Some(start), hard_state: Some(hard_state(5, 500)), ..WriteBatch::default() };
    store.write(&[reset, batch(5, 501..=502)]).unwrap();
    drop(store);
    let recovered = reopened(&disk);
    assert_eq!(recovered.start, start);
    assert_eq!(recovered.entries, entries(5, 501..=502));
}

#[test]
fn bit_flip_is_detected_or_harmless() {
    let disk = SimDisk::new(1);
    let store = initialized(&disk);
    for start in (1..400).step_by(20) {
        store.write(&[batch(2, start..=start + 19)]).unwrap();
    }
    disk.kill();
    drop(store);
    let image = disk.bytes();
    let intact = {
        let copy = SimDisk::from_bytes(&image);
        reopened(&copy)
    };

    // Flip about 700 evenly spaced bits, one at a time. A flip in unused space is harmless, so the lower
    // bound on `detected` only shows that the test reaches real data.
    let mut detected = 0;
    let mut silent = Vec::new();
    let used = image.iter().rposition(|byte| *byte != 0).unwrap() * 8;
    for bit in (0..used).step_by(used / 700) {
        let copy = SimDisk::from_bytes(&image);
        copy.flip(bit);
        match LogStore::open(copy.backend()) {
            Ok((_, recovered)) if recovered == intact => {}
            Ok((_, recovered)) => silent.push((bit / 8, recovered.entries.len())),
            Err(_) => detected += 1,
        }
    }
    assert!(detected > 50, "{detected}");
    assert!(silent.is_empty(), "{silent:?}");
}

#[test]
fn failed_fsync_fails_the_write() {
    let disk = SimDisk::new(3);
    let store = initialized(&disk);
    store.write(&[batch(2, 1..=5)]).unwrap();
    disk.set_faults(Faults { fail_next_sync: true, ..Faults::default() });
    assert!(matches!(store.write(&[batch(2, 6..=9)]), Err(Error::Failed { .. })));
    assert!(store.write(&[batch(2, 6..=9)]).is_err(), "a failed store rejects further writes");
    disk.crash();
    drop(store);
    assert_eq!(reopened(&disk).entries[..5], entries(2, 1..=5));
}

#[test]
fn full_disk_loses_no_acknowledged_writes() {
    for seed in 0..10 {
        let disk = SimDisk::new(seed);
        let store = initialized(&disk);
        let capacity = u64::try_from(disk.bytes().len()).unwrap() + 64 * 1024 * seed;
        disk.set_faults(Faults { capacity: Some(capacity), ..Faults::default() });

        let mut acknowledged = Vec::new();
        let mut start = 1;
        while store.write(&[batch(2, start..=start + 99)]).is_ok() && start < 20_000 {
            acknowledged.extend(entries(2, start..=start + 99));
            start += 100;
        }
        assert!(start < 20_000, "the disk never filled up");

        disk.crash();
        drop(store);
        let recovered = reopened(&disk);
        assert_eq!(recovered.entries[..acknowledged.len()], acknowledged);
    }
}

#[test]
fn rejects_second_initialization() {
    let disk = SimDisk::new(4);
    let store = initialized(&disk);
    let other = Identity { member: 2, ..identity() };
    assert!(
        matches!(store.initialize(&other, EntryId::default()), Err(Error::AlreadyInitialized(owner)) if owner == identity())
    );
}

/// `record_incarnation(peer, incarnation)` returns the first incarnation ever recorded for that peer.
#[test]
fn keeps_first_incarnation_of_peer() {
    let disk = SimDisk::new(5);
    let store = initialized(&disk);
    assert_eq!(store.record_incarnation(2, 20).unwrap(), 20);
    assert_eq!(store.record_incarnation(2, 21).unwrap(), 20);
    disk.crash();
    drop(store);
    let (store, _) = LogStore::open(disk.backend()).unwrap();
    assert_eq!(store.record_incarnation(2, 22).unwrap(), 20);
}

#[test]
fn rejects_older_log_format() {
    let disk = SimDisk::new(6);
    let store = initialized(&disk);
    let before = FORMAT_VERSION - 1;
    store
        .transaction("ageing", |transaction| {
            put(&mut transaction.open_table(META).unwrap(), FORMAT, &[before], "ageing")
        })
        .unwrap();
    drop(store);
    let error = LogStore::open(disk.backend()).unwrap_err();
    assert!(matches!(error, Error::Format { found } if found == before), "{error}");
}

#[test]
fn rejects_garbage_file() {
    let disk = SimDisk::from_bytes(&[0x5a; 1 << 20]);
    let opened = catch_unwind(AssertUnwindSafe(|| LogStore::open(disk.backend()).err()));
    assert!(matches!(opened, Ok(Some(_))));
}
