//! Tests of the log store on real files: torn writes, corruption, replication and retention.
//!
//! Each write appends a compressed chunk to a segment file, and a row to the segment's chunk list, a second
//! file that can be rebuilt from the first. `trim(now_ms, disk)` applies retention. Tests make a segment
//! unreadable by putting a directory in its place.

use std::time::Duration;

use proptest::prelude::*;
use tempfile::{TempDir, tempdir};

use super::*;
use crate::attempts::AttemptFilter;
use crate::chunk::{self, Fragment, Source};
use crate::index::IndexRequest;
use crate::query::Query;
use crate::results::SearchResults;
use crate::search::{Hits, complete};
use crate::segment::tenant_key;
use crate::stream::Stream;

fn new_store() -> (TempDir, Store) {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), Limits::default()).unwrap();
    (dir, store)
}

/// Appends task output at a byte offset, which also serves as its time in milliseconds. The chunk also gets a
/// `?` from another attempt, which reads must filter out.
fn write(store: &mut Store, offset: usize, text: &str) {
    let fragment =
        Fragment { offset: offset as u64, time_ms: offset as u64, text: text.into(), ..Fragment::default() };
    let other = Fragment {
        source: Source { attempt_handle: 7, ..Source::default() },
        text: b"?".into(),
        ..fragment.clone()
    };
    store
        .add(&RetentionGroup::Output("acme".into()), Chunk::batch([fragment, other]), offset as u64)
        .unwrap();
}

/// Returns a store with one segment of three chunks. Their lines start at offsets 0, 4 and 8, and end at 14.
fn three_lines() -> (TempDir, Store, LogSegment) {
    let (dir, mut store) = new_store();
    for (offset, text) in [(0, "one\n"), (4, "two\n"), (8, "three\n")] {
        write(&mut store, offset, text);
    }
    let segment = store.catalog().segments().next().unwrap().clone();
    (dir, store, segment)
}

fn stream(store: &Store) -> Stream {
    Stream::find(store.catalog(), "acme", &Source::default(), 0)
}

fn read(store: &Store) -> String {
    String::from_utf8(stream(store).after(0).flat_map(|fragment| fragment.text).collect()).unwrap()
}

#[test]
fn intact_chunk_that_does_not_decode_is_reported_and_kept() {
    let (dir, mut store, segment) = three_lines();
    assert!(stream(&store).check_gap(0..99).is_ok());

    // The chunk is listed as another release would list it, but its only field has an unknown wire type.
    let unsupported = zstd::bulk::compress(&[0x0f], 0).unwrap();
    let listed =
        Chunk { fragments: vec![Fragment { offset: 14, text: "four\n".into(), ..Fragment::default() }] };
    store.append(segment.name.clone(), [(unsupported.clone(), listed)].into_iter()).unwrap();
    assert_eq!(read(&store), "one\ntwo\nthree\n");
    assert!(matches!(stream(&store).check_gap(14..19), Err(chunk::Error::Unsupported(_))));

    let (_replica_dir, mut replica) = new_store();
    assert!(replica.extend(segment.name.clone(), 0, vec![unsupported]).is_err());

    // Without a list, the chunk must not be truncated like a torn write.
    let path = segment.name.path(dir.path());
    let stored = fs::read(&path).unwrap();
    fs::remove_file(segment.name.list_path(dir.path())).unwrap();
    let store = Store::open(dir.path(), Limits::default()).unwrap();
    assert!(matches!(stream(&store).check_gap(0..19), Err(chunk::Error::UnreadableSegment(_))));
    assert_eq!(fs::read(&path).unwrap(), stored);

    // A run that began after the segment's last write cannot have output in it.
    File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(Stream::find(store.catalog(), "acme", &Source::default(), 1).check_gap(0..19).is_ok());
}

#[test]
fn torn_segment_keeps_complete_chunks_and_catches_up() {
    let (dir, whole, segment) = three_lines();
    let bytes = fs::read(segment.name.path(dir.path())).unwrap();
    let rows = fs::read(segment.name.list_path(dir.path())).unwrap();
    let chunks = whole.catalog().chunks_of(&segment, 0);
    for cut in 0..=bytes.len() {
        // Cut the segment at this byte. Of the list's three rows, keep at most those of complete chunks.
        let torn = tempdir().unwrap();
        fs::write(segment.name.path(torn.path()), &bytes[..cut]).unwrap();
        let complete = chunks.iter().filter(|chunk| chunk.end as usize <= cut).count();
        fs::write(segment.name.list_path(torn.path()), &rows[..cut.min(rows.len() / 3 * complete)]).unwrap();
        let mut store = Store::open(torn.path(), Limits::default()).unwrap();
        assert_eq!(read(&store).lines().count(), complete, "cut at {cut}");

        // Replicating the rest restores both files, even if it is delivered twice.
        let from = store.catalog().length_of(segment.name.id);
        for _twice in 0..2 {
            store
                .extend(
                    segment.name.clone(),
                    from,
                    whole.catalog().raw_chunks(&segment, from, u32::MAX).unwrap(),
                )
                .unwrap();
        }
        assert_eq!(fs::read(segment.name.path(torn.path())).unwrap(), bytes);
        assert_eq!(fs::read(segment.name.list_path(torn.path())).unwrap(), rows);
    }
}

#[test]
fn corrupt_chunk_does_not_block_reads_or_replication() {
    let (dir, store, segment) = three_lines();
    let second = store.catalog().chunks_of(&segment, 0)[1];
    let file = OpenOptions::new().write(true).open(segment.name.path(dir.path())).unwrap();
    file.write_all_at(b"rot", u64::from(second.end) - 8).unwrap();
    assert_eq!(read(&store), "one\nthree\n");

    fs::remove_file(segment.name.list_path(dir.path())).unwrap();
    let reopened = Store::open(dir.path(), Limits::default()).unwrap();
    let (_dir, mut copy) = new_store();
    copy.extend(segment.name.clone(), 0, reopened.catalog().raw_chunks(&segment, 0, u32::MAX).unwrap())
        .unwrap();
    assert_eq!(read(&copy), "one\nthree\n");
    assert_eq!(copy.catalog().length_of(segment.name.id), segment.last.end);
}

#[test]
fn damage_that_hides_a_whole_stream_is_reported() {
    let (dir, mut store) = new_store();
    for (attempt_handle, task) in (0..).zip(["a", "b", "c"]) {
        let source = Source { run: "r".into(), task: task.into(), attempt_handle, ..Source::default() };
        let time_ms = 10 * (attempt_handle + 1);
        let fragment = Fragment { source, time_ms, text: b"line".into(), ..Fragment::default() };
        store.add(&RetentionGroup::Output("acme".into()), Chunk::batch([fragment]), 0).unwrap();
    }

    let all =
        AttemptFilter { tenant_key: "acme", run: "r", since_ms: 0, until_ms: 99, task: None, index: None };
    let count = |store: &Store, filter: AttemptFilter<'_>| Some(filter.find(store.catalog(), 9).ok()??.len());
    assert_eq!(count(&store, all), Some(3));
    assert!(!stream(&store).may_lack_chunks());

    // The only chunk of `b` is corrupt.
    let segment = store.catalog().segments().next().unwrap().clone();
    let second = store.catalog().chunks_of(&segment, 0)[1];
    let file = OpenOptions::new().write(true).open(segment.name.path(dir.path())).unwrap();
    file.write_all_at(b"rot", u64::from(second.end) - 8).unwrap();
    assert_eq!(count(&store, all), None);
    assert_eq!(count(&store, AttemptFilter { task: Some("a"), ..all }), Some(1));

    // The list is missing, and once it has been rebuilt, it no longer knows what the chunk had.
    fs::remove_file(segment.name.list_path(dir.path())).unwrap();
    let reopened = Store::open(dir.path(), Limits::default()).unwrap();
    assert_eq!(count(&reopened, AttemptFilter { since_ms: 15, ..all }), None);
    assert!(stream(&reopened).may_lack_chunks());
    assert!(count(&reopened, AttemptFilter { until_ms: 5, ..all }).is_some());

    fs::remove_file(segment.name.list_path(dir.path())).unwrap();
    assert_eq!(count(&store, all), None);
    assert!(stream(&store).may_lack_chunks());
}

fn scan(store: &Store, text: &str) -> SearchResults {
    let query = Query::parse(text, 1_000).unwrap();
    let request =
        IndexRequest { query, results: SearchResults::new(9, None), timeout: Duration::from_mins(1) };
    complete(store.catalog(), &request, request.empty_response())
}

#[test]
fn search_reports_a_corrupt_chunk_but_not_a_deleted_segment() {
    let (dir, store, segment) = three_lines();
    let query = Query::parse("two", 1_000).unwrap();
    let hit = *scan(&store, "two").hits.first().unwrap();
    let assert_reported = |expected: bool| {
        let mut hits = Hits::new(store.catalog(), &query);
        hits.read(hit);
        assert_eq!(hits.has_unreadable(), expected);
        assert_eq!(scan(&store, "two").has_unreadable, expected);
    };
    assert_reported(false);

    let path = segment.name.path(dir.path());
    OpenOptions::new().write(true).open(&path).unwrap().write_all_at(b"rot", hit.start.into()).unwrap();
    assert_reported(true);
    assert_eq!(scan(&store, "one OR two OR three").lines, 2);
    assert!(!scan(&store, "tenant:other").has_unreadable);

    fs::remove_file(path).unwrap();
    assert_reported(false);
}

#[test]
fn search_reports_a_damaged_list_and_a_segment_that_was_not_loaded() {
    let (dir, store, segment) = three_lines();
    fs::write(segment.name.list_path(dir.path()), "").unwrap();
    assert!(scan(&store, "two").has_unreadable);

    let path = segment.name.path(dir.path());
    fs::remove_file(&path).unwrap();
    fs::create_dir(path).unwrap();
    let reopened = Store::open(dir.path(), Limits::default()).unwrap();
    assert!(scan(&reopened, "two").has_unreadable);
    assert!(!scan(&reopened, "tenant:other").has_unreadable);
}

#[test]
fn trim_keeps_an_unreadable_segment_until_it_expires_is_deleted_or_recovers() {
    let (dir, _, segment) = three_lines();
    let disk = Disk::of(dir.path());
    let path = segment.name.path(dir.path());
    let bytes = fs::read(&path).unwrap();
    fs::remove_file(segment.name.list_path(dir.path())).unwrap();
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    let [mut expired, mut deleted, mut recovered] =
        [(); 3].map(|()| Store::open(dir.path(), Limits::default()).unwrap());

    expired.trim(10, disk);
    assert!(scan(&expired, "two").has_unreadable);
    expired.trim(2 * Limits::default().retention_ms, disk);
    assert!(!scan(&expired, "two").has_unreadable);

    fs::remove_dir(&path).unwrap();
    deleted.trim(10, disk);
    assert!(deleted.catalog.unreadable.is_empty());

    fs::write(path, bytes).unwrap();
    recovered.trim(10, disk);
    assert_eq!(scan(&recovered, "two").lines, 1);
}

#[test]
fn reopened_store_starts_new_segment_and_deletes_expired_files() {
    let (dir, _, segment) = three_lines();
    let mut reopened = Store::open(dir.path(), Limits::default()).unwrap();
    write(&mut reopened, 14, "four");
    assert_eq!(reopened.catalog().length_of(segment.name.id), segment.last.end);

    // Expire what was written before time 10. Two files remain: the new segment and its list.
    reopened.trim(Limits::default().retention_ms + 10, Disk::of(dir.path()));
    assert_eq!((read(&reopened).as_str(), fs::read_dir(dir.path()).unwrap().count()), ("four", 2));
}

#[test]
fn seeks_by_line_count_or_time() {
    let (_dir, store, _) = three_lines();
    let stream = stream(&store);
    assert_eq!([0, 1, 2, 3, 4].map(|lines| stream.tail_lines(lines)), [14, 8, 4, 0, 0]);
    assert_eq!([0, 4, 5, 9].map(|time_ms| stream.since(time_ms)), [0, 4, 8, 14]);
    assert!(Stream::find(store.catalog(), "other", &Source::default(), 0).is_empty());
}

#[test]
fn erasure_deletes_the_files_of_one_tenant_and_spares_its_namesake() {
    let (dir, mut store) = new_store();
    let [old, new] = [1, 2].map(|id| tenant_key("acme", id));
    for key in [&old, &new] {
        for group in [RetentionGroup::Output(key.clone()), RetentionGroup::History(key.clone())] {
            let fragment = Fragment { text: b"line".into(), ..Fragment::default() };
            store.add(&group, Chunk::batch([fragment]), 0).unwrap();
        }
    }
    let uncataloged = SegmentName { id: SegmentId(u64::MAX), group: RetentionGroup::Output(old.clone()) };
    fs::write(uncataloged.path(dir.path()), "torn").unwrap();

    store.erase(|group| group.tenant_id() == "1").unwrap();

    // The namesake keeps its output and its history, each a segment with a list.
    let has_output = |key: &str| !Stream::find(store.catalog(), key, &Source::default(), 0).is_empty();
    assert!(!has_output(&old) && has_output(&new));
    assert_eq!(store.catalog().segments().count(), 2);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 4);
}

#[test]
fn low_disk_evicts_old_logs() {
    let (_dir, mut store, segment) = three_lines();

    // When space becomes low, the logs are capped at their size, so the next write evicts the old segment.
    let low = Disk { free_bytes: 900, bytes: 10_000 };
    store.trim(0, low);
    assert_eq!(read(&store), "one\ntwo\nthree\n");
    write(&mut store, 14, "four\n");
    store.trim(0, low);
    assert_eq!(read(&store), "four\n");

    // Once there is space again, the cap is lifted.
    (0..5).for_each(|at| write(&mut store, 19 + at, "\n"));
    store.trim(0, Disk { free_bytes: 5_000, ..low });
    assert!(store.catalog().weight() > segment.last.weight);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn duplicate_and_reordered_fragments_are_read_once(parts in prop::collection::vec((0..20usize, 0..7usize), 1..8)) {
        const TEXT: &str = "abcdefghijklmnopqrstuvwxyz";
        let (_dir, mut store) = new_store();
        for &(at, length) in &parts {
            write(&mut store, at, &TEXT[at..at + length]);
        }
        let was_sent = |index: &usize| parts.iter().any(|&(at, length)| (at..at + length).contains(index));
        let sent: String = (0..TEXT.len()).filter(was_sent).map(|index| &TEXT[index..=index]).collect();
        prop_assert_eq!(&read(&store), &sent);
        let backwards: Vec<u8> = stream(&store).before(99).flat_map(|fragment| fragment.text.into_iter().rev()).collect();
        prop_assert_eq!(backwards, sent.bytes().rev().collect::<Vec<u8>>());
    }
}
