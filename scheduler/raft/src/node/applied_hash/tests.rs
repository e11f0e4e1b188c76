//! Each test prepares the directory of a stopped member whose log has three entries that no snapshot covers.

use raft::eraftpb::{Entry, HardState};

use super::*;
use crate::identity::{ClusterId, Identity};
use crate::membership::Membership;
use crate::node::log_file::LogFile;
use crate::node::{LOG, offline, open_backend};
use crate::sim::test_machine::TestMachine;
use crate::storage::log::{LogStore, WriteBatch};

const ORIGIN: Origin = Origin { incarnation: 100, skipped_entries: 0 };
const LAST: EntryId = EntryId { term: 1, index: 4 };

fn stopped_member(recorded: &[u8]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let identity = Identity { cluster: ClusterId(7), member: 1, incarnation: ORIGIN.incarnation };
    let membership = Membership::single(1, "a:1".to_owned(), 2);
    let start = EntryId { term: 1, index: 1 };
    offline::initialize(directory.path(), identity, membership, start, TestMachine::default()).unwrap();

    let (log, _) = LogStore::open(open_backend(&directory.path().join(LOG), LogFile::new).unwrap()).unwrap();
    let entry = |index| Entry { term: 1, index, data: b"line".to_vec().into(), ..Entry::default() };
    let entries = (2..=LAST.index).map(entry).collect();
    let hard_state = Some(HardState { term: 1, commit: 1, ..HardState::default() });
    log.write(&[WriteBatch { entries, hard_state, ..WriteBatch::default() }]).unwrap();

    fs::write(directory.path().join(FILE), recorded).unwrap();
    directory
}

fn hash_of(lines: usize) -> u128 {
    TestMachine::new(0, vec![b"line".to_vec(); lines]).state_hash()
}

/// Returns the number of lines in the state that the member starts with.
fn replay(directory: &Path) -> Result<usize, StartError> {
    let (_, applier) = offline::read(directory, TestMachine::default())?;
    Ok(applier.machine().lines.len())
}

#[test]
fn starts_with_the_recorded_state_and_applies_each_entry_once() {
    for lines in 1..=3 {
        let entry = EntryId { term: 1, index: 1 + lines as u64 };
        let directory = stopped_member(&Record { origin: ORIGIN, entry, hash: hash_of(lines) }.encode());
        assert_eq!(replay(directory.path()).unwrap(), 3);
    }
}

#[test]
fn refuses_another_state_at_every_start() {
    let directory = stopped_member(&Record { origin: ORIGIN, entry: LAST, hash: hash_of(2) }.encode());
    for _ in 0..2 {
        assert!(matches!(replay(directory.path()), Err(StartError::ReplayDiffers { index: 4 })));
    }
}

#[test]
fn skipping_an_entry_voids_the_record() {
    let directory = stopped_member(&Record { origin: ORIGIN, entry: LAST, hash: hash_of(3) }.encode());
    offline::skip(directory.path(), 3).unwrap();
    assert_eq!(replay(directory.path()).unwrap(), 2);
}

#[test]
fn ignores_a_torn_record_and_that_of_another_log() {
    let wrong = Record { origin: ORIGIN, entry: LAST, hash: hash_of(2) };
    let before_restore = Record { origin: Origin { incarnation: 99, ..ORIGIN }, ..wrong };
    for recorded in [&wrong.encode()[1..], &before_restore.encode()[..]] {
        assert_eq!(replay(stopped_member(recorded).path()).unwrap(), 3);
    }
}
