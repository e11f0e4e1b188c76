//! Tests that the journal, the agent's record of its attempts, survives crashes and detects damage.
//!
//! `JOURNAL` is the header file, and `LOG` has one checksummed line per change. `start(1)` is an assignment
//! to start the attempt `a1`. The ID that is passed to `Journal::open` is used only if no journal exists yet.
//! `power_loss(seed)` keeps, tears or reverts each write that was not synced.

use berth_types::id::{ClusterId, NodeEpoch};
use berth_types::reason::EndReason;

use super::*;
use crate::clock::BootTime;
use crate::disk::{FsDisk, SimulatedDisk};
use crate::fixtures::{sample_launch, start, start_with};

const NEW_ID: JournalId = JournalId(1);
const BOOT: &str = "boot-1";

fn open<D: Disk>(disk: D) -> (Journal<D>, Vec<JournalEntry>) {
    Journal::open(disk, NEW_ID, BOOT).unwrap()
}

fn sample_result() -> AttemptUpdate {
    AttemptUpdate::Ended {
        reason: EndReason::FailedExit(3),
        started: Some(Timestamp(5)),
        at: Timestamp(6),
        output: vec![0, 10, 13, 255],
        usage: berth_types::model::Usage::new(1 << 20, 12),
        failure_source: Default::default(),
        stopped: false,
        progress: None,
    }
}

#[test]
fn reopening_restores_all_records() {
    let home = tempfile::tempdir().unwrap();
    let (mut journal, entries) = open(FsDisk::new(home.path().to_owned()));
    assert_eq!(entries, []);

    let fence = HighestFence { cluster: Some(ClusterId(9)), cluster_epoch: 1, term: 4, epoch: NodeEpoch(8) };
    journal.persist_fence(fence).unwrap();
    journal.record_ack(17).unwrap();
    journal.persist_assignments(&[&start(1), &start(2)]).unwrap();

    let state = State {
        started: Some((Timestamp(5), BootTime(6))),
        stop: Some(StopCause::TimedOut),
        ..State::default()
    };
    journal.record_state("a1", &state).unwrap();
    journal.record_result("a1", AttemptHandle(1), &sample_result()).unwrap();
    journal.record_forgotten("a2", Timestamp(7)).unwrap();
    drop(journal);

    let files = FsDisk::new(home.path().to_owned());
    let (journal, entries) = Journal::open(files, JournalId(2), BOOT).unwrap();
    assert_eq!((journal.id(), *journal.fence()), (NEW_ID, fence));
    assert_eq!(journal.reported(), 17);
    let boot_id = || BOOT.to_owned();
    let one = JournalEntry {
        assignment: start(1),
        boot_id: boot_id(),
        state,
        end: Some(sample_result()),
        forgotten: None,
    };
    let two = JournalEntry {
        assignment: start(2),
        boot_id: boot_id(),
        state: State::default(),
        end: None,
        forgotten: Some(Timestamp(7)),
    };
    assert_eq!(entries, [one, two]);
    let mut files = FsDisk::new(home.path().to_owned());
    assert_eq!(load_or_create_id(&mut files, JournalId(2)).unwrap(), NEW_ID);
}

#[test]
fn missing_header_with_attempts_is_corruption() {
    let home = tempfile::tempdir().unwrap();
    let (mut journal, _) = open(FsDisk::new(home.path().to_owned()));
    journal.persist_assignments(&[&start(1)]).unwrap();
    std::fs::remove_file(home.path().join("journal")).unwrap();
    let mut files = FsDisk::new(home.path().to_owned());
    assert!(matches!(load_or_create_id(&mut files, JournalId(2)), Err(Error::Corrupt { .. })));
    assert!(matches!(Journal::open(files, JournalId(2), BOOT), Err(Error::Corrupt { .. })));
    assert!(!home.path().join("journal").exists());
}

/// Returns a disk with one accepted attempt, and its log.
fn disk_with_attempt() -> (SimulatedDisk, Vec<u8>) {
    let (mut journal, _) = open(SimulatedDisk::new());
    journal.persist_assignments(&[&start(1)]).unwrap();
    let disk = journal.into_disk();
    let lines = disk.read(LOG).unwrap().unwrap();
    (disk, lines)
}

fn assignments(disk: SimulatedDisk) -> Vec<Assignment> {
    open(disk).1.into_iter().map(|entry| entry.assignment).collect()
}

#[test]
fn torn_assignment_is_discarded_and_later_ones_are_kept() {
    let (disk, lines) = disk_with_attempt();
    for length in 0..lines.len() - 1 {
        let mut torn = disk.clone();
        torn.write(LOG, &lines[..length], Durability::Synced).unwrap();
        let (mut journal, _) = open(torn);
        journal.persist_assignments(&[&start(2)]).unwrap();
        assert_eq!(journal.disk.list(ATTEMPTS).unwrap(), ["a2"]);
        assert_eq!(assignments(journal.into_disk()), [start(2)]);
    }
}

#[test]
fn bit_flip_prevents_startup_only_if_the_attempt_may_be_running() {
    let (disk, lines) = disk_with_attempt();
    for position in 0..lines.len() {
        let mut flipped = lines.clone();
        flipped[position] ^= 4;
        let mut disk = disk.clone();
        disk.write(LOG, &flipped, Durability::Synced).unwrap();
        assert_eq!(assignments(disk.clone()), []);

        // A launch record shows that the attempt may have been started, so its line cannot be dropped.
        disk.write("attempts/a1/order.rec", b"", Durability::Synced).unwrap();
        assert!(matches!(Journal::open(disk.clone(), NEW_ID, BOOT), Err(Error::Corrupt { .. })));

        // A later line says that the attempt is over, which makes the damage harmless again.
        Change::Forgotten { name: "a1".into(), at: Timestamp(5) }.encode_into(&mut flipped);
        disk.write(LOG, &flipped, Durability::Synced).unwrap();
        assert_eq!(assignments(disk), []);
    }
}

#[test]
fn compaction_bounds_the_log_and_drops_only_removed_attempts() {
    let (mut journal, _) = open(disk_with_attempt().0);
    let mut launch = sample_launch();
    launch.env.push(("B".into(), "x".repeat(3_000)));

    // About 600 assignments of 3 kB are well above the 1 MiB of growth that triggers a compaction.
    for attempt in 2..600 {
        journal.persist_assignments(&[&start_with(attempt, launch.clone())]).unwrap();
        journal.remove(&format!("a{attempt}")).unwrap();
    }
    assert!(journal.disk.read(LOG).unwrap().unwrap().len() < GROWTH_BYTES_MIN * 11 / 10);

    let (journal, _) = open(journal.into_disk());
    assert_eq!(read_log(&journal.disk).unwrap().attempts.len(), 1);
    assert_eq!(assignments(journal.into_disk()), [start(1)]);
}

#[test]
fn opens_on_a_full_disk() {
    let (mut disk, _) = disk_with_attempt();
    disk.set_full(true);
    assert_eq!(assignments(disk), [start(1)]);
}

#[test]
fn attempt_stays_removed_if_the_log_could_not_record_that() {
    let (mut disk, _) = disk_with_attempt();
    disk.remove(&attempt_dir("a1")).unwrap();
    assert_eq!(assignments(disk), []);
}

#[test]
fn large_assignment_is_durable_outside_the_log() {
    let mut launch = sample_launch();
    launch.env.push(("B".into(), "x".repeat(INLINE_ASSIGNMENT_BYTES_MAX)));
    let large = start_with(1, launch);
    let (mut journal, _) = open(SimulatedDisk::new());
    journal.persist_assignments(&[&large]).unwrap();

    let mut disk = journal.into_disk();
    disk.power_loss(1);

    // The log has only a short line that refers to the assignment's own file.
    assert!(disk.read(LOG).unwrap().unwrap().len() < 200);
    assert_eq!(assignments(disk), [large]);
}

#[test]
fn corrupt_header_prevents_startup() {
    let (journal, _) = open(SimulatedDisk::new());
    let disk = journal.into_disk();
    let bytes = disk.read(JOURNAL).unwrap().unwrap();
    let flipped = |position: usize| {
        let mut flipped = bytes.clone();
        flipped[position] ^= 4;
        flipped
    };
    for broken in
        [Vec::new(), bytes[..9].to_vec(), bytes[..bytes.len() - 1].to_vec(), flipped(bytes.len() - 2)]
    {
        let mut disk = disk.clone();
        disk.write(JOURNAL, &broken, Durability::Synced).unwrap();
        let error = Journal::open(disk, JournalId(2), BOOT).unwrap_err();
        assert!(matches!(&error, Error::Corrupt { path, .. } if path == JOURNAL), "{error}");
    }
}

#[test]
fn unsupported_format_prevents_startup() {
    let (mut journal, _) = open(SimulatedDisk::new());
    journal.persist_assignments(&[&start(1)]).unwrap();
    let disk = journal.into_disk();

    let with_newer_version = |path: &str, from: &str, to: &str| {
        let bytes = disk.read(path).unwrap().unwrap();
        let at = bytes.windows(from.len()).position(|window| window == from.as_bytes()).unwrap();
        [&bytes[..at], to.as_bytes(), &bytes[at + from.len()..]].concat()
    };

    let invalid_assignment =
        wire::Assignment { attempt: 1, name: "a1".into(), ..wire::Assignment::default() };
    let accepted = |message: &[u8]| {
        let mut line = Vec::new();
        let assignment = Payload::Base64(BASE64.encode(message));
        Change::Accepted { name: "a1".into(), boot_id: BOOT.into(), assignment }.encode_into(&mut line);
        line
    };

    // Intact records that this release cannot interpret: a newer header, an unknown kind of line, an
    // incomplete assignment, invalid protobuf, and an assignment whose name differs from that of its line.
    for (path, bytes) in [
        ("journal", with_newer_version("journal", "berth-record 2", "berth-record 3")),
        (LOG, format!("{:08x} []", crc32c::crc32c(b"[]")).into_bytes()),
        (LOG, accepted(&invalid_assignment.encode_to_vec())),
        (LOG, accepted(b"\xff\xff\xff")),
        (LOG, accepted(&assignment::to_proto(&start(2), u32::MAX).encode_to_vec())),
    ] {
        let mut disk = disk.clone();
        disk.write(path, &bytes, Durability::Synced).unwrap();
        let error = Journal::open(disk, JournalId(2), BOOT).unwrap_err();
        assert!(matches!(&error, Error::Unsupported { path: named, .. } if named == path), "{error}");
        assert!(error.to_string().contains("start the release that wrote it"), "{error}");
    }
}

#[test]
fn term_and_specs_survive_power_loss() {
    for seed in 0..50 {
        let (mut journal, _) = open(SimulatedDisk::new());
        let fence =
            HighestFence { cluster: Some(ClusterId(9)), cluster_epoch: 1, term: 4, epoch: NodeEpoch(8) };
        journal.persist_fence(fence).unwrap();
        journal.persist_assignments(&[&start(1)]).unwrap();
        journal.record_result("a1", AttemptHandle(1), &sample_result()).unwrap();
        journal.record_ack(3).unwrap();

        let mut disk = journal.into_disk();
        disk.power_loss(seed);
        let (journal, entries) = Journal::open(disk, NEW_ID, "boot-2").unwrap();
        assert_eq!(*journal.fence(), fence);
        assert_eq!(entries.len(), 1);
        assert_eq!(entries[0].assignment, start(1));
    }
}
