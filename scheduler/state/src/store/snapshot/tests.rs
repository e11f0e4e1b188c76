//! Tests of the snapshot format: all tables of the state, encoded as chunks of at most 1 MiB.
//!
//! `Tables::sample` generates random records, and `Fixture` gives direct write access to a table.

use std::num::NonZeroU32;

use berth_types::encoding::stored::sampled::Random;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle};
use berth_types::model::{DoneTask, Task, TaskState};
use berth_types::time::Timestamp;
use proptest::prelude::*;

use super::{CHUNK_BYTES_MAX, decode, encode};
use crate::Tables;
use crate::testing::Fixture;

fn chunks(tables: &Tables) -> Vec<Vec<u8>> {
    encode(tables).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn round_trip_preserves_hash_and_bytes(seed in any::<u64>()) {
        let before = Tables::sample(&mut Random(seed));
        let bytes = chunks(&before);
        let after = decode(&bytes).unwrap();
        prop_assert_eq!(after.hash(), before.hash());
        // Compare the bytes too, because the hash omits the contents of specs.
        prop_assert_eq!(chunks(&after), bytes);
    }

    #[test]
    fn rejects_corrupted_snapshot(
        seed in any::<u64>(),
        place in any::<prop::sample::Index>(),
        bit in 0u8..8,
    ) {
        let before = Tables::sample(&mut Random(seed));
        let mut bytes = chunks(&before).concat();
        let place = place.index(bytes.len());

        // Truncate the snapshot at a random byte, and then flip one bit of that byte instead.
        prop_assert!(decode([&bytes[..place]]).is_err());
        bytes[place] ^= 1 << bit;
        // Modified bytes may still decode to the same state, because some numbers have more than one valid
        // encoding.
        if let Ok(after) = decode([&bytes]) {
            prop_assert_eq!(after.hash(), before.hash());
        }
    }
}

#[test]
fn empty_state_round_trips() {
    let bytes = chunks(&Tables::new());
    assert_eq!(bytes.len(), 1);
    assert_eq!(decode(&bytes).unwrap().hash(), Tables::new().hash());
    assert!(decode(Vec::<Vec<u8>>::new()).is_err(), "empty input is not a snapshot");
}

#[test]
fn compacted_task_takes_at_most_32_bytes() {
    let mut tables = Tables::new();
    let without = chunks(&tables).concat().len();
    for number in 0..10_000 {
        // Larger integers take more bytes, so use those of a large cluster: billions of tasks, of two hours
        // and 60 GiB each.
        let done = DoneTask {
            attempt: AttemptHandle(5_000_000_000 + number),
            node: NodeHandle(2_000),
            ended: NonZeroU32::new(40_000_000).unwrap(),
            ran: 7_200_000,
            memory_peak_kib: 60 << 20,
        };
        Fixture(&mut tables).done_tasks().insert(TaskHandle(5_000_000_000 + number), done);
    }
    let bytes_per_task = (chunks(&tables).concat().len() - without).div_ceil(10_000);
    assert!(bytes_per_task <= 32, "{bytes_per_task}");
}

#[test]
fn chunks_are_bounded_and_missing_or_duplicate_chunks_are_rejected() {
    let mut tables = Tables::new();

    // Enough records for at least three chunks.
    for number in 0..200_000u64 {
        let task = Task {
            step: StepHandle(number / 1000),
            index: 0,
            attempts: 1,
            uncounted: 0,
            missing_program_failures: 0,
            node_failures: 0,
            interrupted_starts: 0,
            state: TaskState::Backoff { until: Timestamp(number) },
            latest: AttemptHandle(number),
        };
        Fixture(&mut tables).tasks().insert(TaskHandle(number), task);
    }
    let bytes = chunks(&tables);
    assert!(bytes.len() > 2);
    assert!(bytes.iter().all(|chunk| chunk.len() <= CHUNK_BYTES_MAX));
    assert_eq!(decode(&bytes).unwrap().hash(), tables.hash());

    // Chunk 1 is first left out, and then duplicated.
    assert!(decode([&bytes[..1], &bytes[2..]].concat()).is_err());
    assert!(decode([&bytes[..2], &bytes[1..]].concat()).is_err());
}

/// A tenant can build such a record, for example a job that has had several very long schedules.
#[test]
fn record_larger_than_a_chunk_is_split() {
    let mut tables = Tables::new();

    // Two oversized records between two small ones. Any table that holds strings would do.
    for (node, bytes) in [(1, 10), (2, 2 * CHUNK_BYTES_MAX + 7), (3, CHUNK_BYTES_MAX), (4, 10)] {
        Fixture(&mut tables).unknown_volumes().insert(NodeHandle(node), vec!["x".repeat(bytes)].into());
    }
    let bytes = chunks(&tables);
    assert!(bytes.iter().all(|chunk| chunk.len() <= CHUNK_BYTES_MAX));
    assert_eq!(decode(&bytes).unwrap().hash(), tables.hash());

    // Leave out chunk 2, which is part of a split record.
    assert!(decode([&bytes[..2], &bytes[3..]].concat()).is_err());
}
