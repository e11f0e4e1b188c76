//! The encodings of the Raft log and of the task log store.

use std::fs;

use berth_fuzz::{cases, on_small_stack};
use berth_logstore::chunk::{Chunk, Fragment, Source};
use berth_logstore::limits::Limits;
use berth_logstore::segment::RetentionGroup;
use berth_logstore::store::Store;
use berth_logstore::stream::Stream;
use berth_types::command::Envelope;
use berth_types::encoding::stored::sampled::{Random, Sampled};

#[test]
fn damaged_raft_entry_is_rejected_or_round_trips() {
    on_small_stack(|| {
        for mut fuzzer in cases(10_000) {
            // The highest feature level permits every command and field that the sample may contain.
            let envelope =
                Envelope { feature_level: u32::MAX, ..Envelope::sample(&mut Random(fuzzer.bits())) };
            let mut bytes = envelope.encode();
            assert_eq!(Envelope::decode(&bytes).as_ref(), Ok(&envelope));
            fuzzer.mutate_bytes(&mut bytes);
            if let Ok(decoded) = Envelope::decode(&bytes) {
                let decoded = Envelope { feature_level: u32::MAX, ..decoded };
                assert_eq!(Envelope::decode(&decoded.encode()), Ok(decoded));
            }
        }
    });
}

/// A node chooses the offsets of its output, and a segment can be damaged on disk.
#[test]
fn task_log_store_survives_extreme_offsets_and_damage() {
    for mut fuzzer in cases(60) {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::open(dir.path(), Limits::default()).unwrap();

        let fragments = (0..4).map(|time_ms| {
            let text = format!("one\n{}\ntwo\n", fuzzer.number()).into_bytes();
            Fragment { offset: fuzzer.number(), time_ms, text, ..Fragment::default() }
        });
        store.add(&RetentionGroup::Output("acme".into()), Chunk::batch(fragments), 1).unwrap();

        // In about half of the cases, damage the segment and reopen the store.
        let path = store.catalog().segments().next().unwrap().name.path(dir.path());
        if fuzzer.one_in(2) {
            drop(store);
            let mut bytes = fs::read(&path).unwrap();
            fuzzer.mutate_bytes(&mut bytes);
            fs::write(path, bytes).unwrap();
            store = Store::open(dir.path(), Limits::default()).unwrap();
        }

        // Reading from any offset must not panic, or return more than the four fragments that were stored.
        let stream = Stream::find(store.catalog(), "acme", &Source::default(), 0);
        for offset in [0, fuzzer.number(), stream.tail_lines(fuzzer.below(9)), stream.since(fuzzer.number())]
        {
            assert!(stream.after(offset).count() <= 4 && stream.before(offset).count() <= 4);
        }
    }
}
