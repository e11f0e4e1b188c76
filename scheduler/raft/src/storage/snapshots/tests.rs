//! Tests of writing, fetching and restoring snapshots on a simulated disk.
//!
//! `SimDisk::new` takes a random seed, and `disk.crash()` is a power loss. A snapshot is identified by its
//! log index: here 5 is an older one and 9 a newer one. `receive` returns the number of the first missing
//! chunk.

use super::{Error, Header, Manifest, SnapshotStore};
use crate::entry::EntryId;
use crate::identity::ClusterId;
use crate::machine::StateMachine;
use crate::machine::applier::SnapshotJob;
use crate::membership::Membership;
use crate::sim::disk::{Faults, SimDisk};
use crate::sim::test_machine::TestMachine;

fn test_state(lines: usize) -> TestMachine {
    TestMachine::new(3, (0..lines).map(|line| format!("line {line}").into_bytes()).collect())
}

/// Returns the job that writes a snapshot of `state` at this log index.
fn job(state: &TestMachine, index: u64) -> SnapshotJob<TestMachine> {
    let header = Header {
        cluster: ClusterId(1),
        entry: EntryId { term: 2, index },
        membership: Membership::initial([(1, "a:1".to_owned())]),
        feature_level: 1,
        state_hash: state.state_hash(),
    };
    SnapshotJob { header, view: state.view() }
}

fn open(disk: &SimDisk) -> SnapshotStore {
    SnapshotStore::open::<TestMachine>(disk.backend()).unwrap()
}

/// Copies chunks between stores until none is missing, or until `limit` have been copied.
fn fetch(from: &SnapshotStore, to: &SnapshotStore, manifest: &Manifest, limit: u32) -> Result<u32, Error> {
    let mut next = to.receive(manifest)?;
    let mut moved = 0;
    while let Some(number) = next
        && moved < limit
    {
        let chunk = from.chunk(manifest.header.entry.index, number)?;
        next = to.receive_chunk(manifest, number, &chunk)?;
        moved += 1;
    }
    if next.is_none() {
        to.finish_receiving(manifest)?;
    }
    Ok(moved)
}

#[test]
fn snapshot_round_trips_and_replaces_previous() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    job(&test_state(10), 5).write(&store).unwrap();
    let state = test_state(5_000);
    let manifest = job(&state, 9).write(&store).unwrap();

    disk.crash();
    drop(store);
    let store = open(&disk);

    assert_eq!(store.latest().unwrap(), Some(manifest.clone()));
    assert_eq!(store.restore::<TestMachine>(&manifest).unwrap(), state);
    assert!(matches!(store.chunk(5, 0), Err(Error::NotFound { index: 5 })));
}

#[test]
fn interrupted_snapshot_is_discarded() {
    for moment in 0..60 {
        let disk = SimDisk::new(moment);
        let store = open(&disk);
        let first = job(&test_state(100), 5).write(&store).unwrap();
        disk.set_faults(Faults { power_loss_after: Some(moment), ..Faults::default() });
        let second = job(&test_state(4_000), 9).write(&store);
        disk.crash();
        drop(store);
        let store = open(&disk);
        let newest = store.latest().unwrap().unwrap();
        match second {
            Ok(second) => assert_eq!(newest, second),
            // The snapshot may be marked complete on disk even though the call failed.
            Err(_) => assert!(newest == first || newest.header.entry.index == 9),
        }
        store.restore::<TestMachine>(&newest).unwrap();
    }
}

/// The state has 100 chunks of 64 lines. A fetch syncs every 16 chunks, so at least 48 of the first 50
/// survive.
#[test]
fn fetch_resumes_after_crash() {
    let source = open(&SimDisk::new(1));
    let state = test_state(64 * 100);
    let manifest = job(&state, 9).write(&source).unwrap();

    let disk = SimDisk::new(2);
    let store = open(&disk);
    fetch(&source, &store, &manifest, 50).unwrap();

    disk.crash();
    drop(store);
    let store = open(&disk);
    assert_eq!(store.latest().unwrap(), None);

    let moved = fetch(&source, &store, &manifest, u32::MAX).unwrap();
    assert!(moved <= manifest.chunks - 48, "{moved} of {} chunks were fetched again", manifest.chunks);
    assert_eq!(store.restore::<TestMachine>(&store.latest().unwrap().unwrap()).unwrap(), state);
}

#[test]
fn rejects_chunk_with_bad_checksum() {
    let source = open(&SimDisk::new(1));
    let manifest = job(&test_state(1_000), 9).write(&source).unwrap();
    let store = open(&SimDisk::new(2));
    store.receive(&manifest).unwrap();
    let mut chunk = source.chunk(9, 0).unwrap();
    chunk.crc32c ^= 1;
    assert!(matches!(store.receive_chunk(&manifest, 0, &chunk), Err(Error::BadChunk { number: 0 })));
}

#[test]
fn rejects_chunks_that_do_not_match_manifest() {
    let source = open(&SimDisk::new(1));
    let manifest = job(&test_state(1_000), 9).write(&source).unwrap();
    let announced = Manifest { blake3: [7; 32], ..manifest };
    let store = open(&SimDisk::new(2));
    assert!(matches!(fetch(&source, &store, &announced, u32::MAX), Err(Error::Unreadable { .. })));
    assert_eq!(store.latest().unwrap(), None);
    assert_eq!(store.receive(&announced).unwrap(), Some(0), "the fetch restarts at the first chunk");
}

#[test]
fn complete_snapshot_is_not_overwritten() {
    let source = open(&SimDisk::new(1));
    let state = test_state(1_000);
    let manifest = job(&state, 9).write(&source).unwrap();
    let disk = SimDisk::new(2);
    let store = open(&disk);
    job(&test_state(10), 5).write(&store).unwrap();
    fetch(&source, &store, &manifest, u32::MAX).unwrap();
    assert_eq!(store.receive(&manifest).unwrap(), None, "nothing is missing");
    // A different leader may split the same state into chunks differently.
    let other = Manifest { chunks: manifest.chunks + 1, blake3: [7; 32], ..manifest.clone() };
    assert_eq!(store.receive(&other).unwrap(), None, "nothing is missing");
    assert_eq!(store.finish_receiving(&other).unwrap(), manifest, "the local snapshot wins");
    assert_eq!(job(&state, 9).write(&store).unwrap(), manifest, "it is not overwritten");
    disk.crash();
    drop(store);
    let store = open(&disk);
    assert_eq!(store.latest().unwrap(), Some(manifest.clone()));
    assert_eq!(store.restore::<TestMachine>(&manifest).unwrap(), state);
}

#[test]
fn failed_verification_keeps_previous_snapshot() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let state = test_state(100);
    let good = job(&state, 5).write(&store).unwrap();

    let mut other = job(&test_state(200), 9);
    other.header.state_hash ^= 1;
    assert!(matches!(other.write(&store), Err(Error::Unreadable { index: 9, .. })));

    let mut garbled = store.write(other.header.clone()).unwrap();
    garbled.push(b"no state").unwrap();
    assert!(matches!(garbled.finish(), Err(Error::Unreadable { index: 9, .. })));

    disk.crash();
    drop(store);
    let store = open(&disk);
    assert_eq!(store.latest().unwrap(), Some(good.clone()));
    assert_eq!(store.restore::<TestMachine>(&good).unwrap(), state);

    job(&test_state(200), 9).write(&store).unwrap();
}

#[test]
fn rejects_different_state_at_same_index() {
    let store = open(&SimDisk::new(1));
    let state = test_state(100);
    let manifest = job(&state, 9).write(&store).unwrap();
    let mut mismatched = manifest.clone();
    mismatched.header.state_hash ^= 1;
    assert!(matches!(store.receive(&mismatched), Err(Error::NotFound { index: 9 })));
    assert_eq!(store.restore::<TestMachine>(&manifest).unwrap(), state);
}

#[test]
fn superseded_fetch_does_not_complete() {
    let source = open(&SimDisk::new(1));
    let first = job(&test_state(1_000), 9).write(&source).unwrap();
    let store = open(&SimDisk::new(2));
    store.receive(&first).unwrap();
    for number in 0..first.chunks {
        store.receive_chunk(&first, number, &source.chunk(9, number).unwrap()).unwrap();
    }
    let second = job(&test_state(2_000), 12).write(&source).unwrap();
    store.receive(&second).unwrap();
    assert!(matches!(store.finish_receiving(&first), Err(Error::NotFound { index: 9 })));
    assert_eq!(store.latest().unwrap(), None);
}

#[test]
fn discards_snapshot_older_than_fetched_one() {
    let source = open(&SimDisk::new(1));
    let fetched = job(&test_state(1_000), 9).write(&source).unwrap();
    let store = open(&SimDisk::new(2));
    let own = job(&test_state(10), 5);
    let mut writing = store.write(own.header.clone()).unwrap();
    fetch(&source, &store, &fetched, u32::MAX).unwrap();
    writing.push(b"late").unwrap();
    assert!(matches!(writing.finish(), Err(Error::NotFound { index: 5 })));
    assert_eq!(store.latest().unwrap(), Some(fetched));
}

#[test]
fn restore_rejects_state_hash_mismatch() {
    let store = open(&SimDisk::new(1));
    let mut manifest = job(&test_state(10), 5).write(&store).unwrap();
    manifest.header.state_hash ^= 1;
    assert!(matches!(store.restore::<TestMachine>(&manifest), Err(Error::Corrupt { .. })));
}
