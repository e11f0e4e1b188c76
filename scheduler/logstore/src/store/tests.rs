use proptest::prelude::*;
use tempfile::{TempDir, tempdir};

use super::*;
use crate::chunk::{Piece, Source};
use crate::stream::Stream;

fn a_store() -> (TempDir, Store) {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), Limits::default()).unwrap();
    (dir, store)
}

fn write(store: &mut Store, offset: usize, text: &str) {
    let piece =
        Piece { offset: offset as u64, time_ms: offset as u64, text: text.into(), ..Piece::default() };
    let other = Piece {
        source: Source { attempt_handle: 7, ..Source::default() },
        text: b"?".into(),
        ..piece.clone()
    };
    store.add(&Shelf::Output("acme".into()), Chunk::gather([piece, other]), offset as u64).unwrap();
}

fn three_lines() -> (TempDir, Store, Pack) {
    let (dir, mut store) = a_store();
    for (offset, text) in [(0, "one\n"), (4, "two\n"), (8, "three\n")] {
        write(&mut store, offset, text);
    }
    let pack = store.catalog().packs().next().unwrap().clone();
    (dir, store, pack)
}

fn stream(store: &Store) -> Stream {
    Stream::find(store.catalog(), "acme", &Source::default(), 0)
}

fn read(store: &Store) -> String {
    String::from_utf8(stream(store).after(0).flat_map(|piece| piece.text).collect()).unwrap()
}

#[test]
fn a_pack_that_a_crash_has_cut_anywhere_keeps_its_whole_chunks_and_gets_the_rest_from_a_copy() {
    let (dir, whole, pack) = three_lines();
    let bytes = fs::read(pack.name.path(dir.path())).unwrap();
    let rows = fs::read(pack.name.list_path(dir.path())).unwrap();
    let chunks = whole.catalog().chunks_of(&pack, 0);
    for cut in 0..=bytes.len() {
        let torn = tempdir().unwrap();
        fs::write(pack.name.path(torn.path()), &bytes[..cut]).unwrap();
        let kept = chunks.iter().filter(|chunk| chunk.end as usize <= cut).count();
        fs::write(pack.name.list_path(torn.path()), &rows[..cut.min(rows.len() / 3 * kept)]).unwrap();
        let mut store = Store::open(torn.path(), Limits::default()).unwrap();
        assert_eq!(read(&store).lines().count(), kept, "cut at {cut}");

        let from = store.catalog().length_of(pack.name.id);
        for _twice in 0..2 {
            store
                .extend(pack.name.clone(), from, whole.catalog().sealed(&pack, from, u32::MAX).unwrap())
                .unwrap();
        }
        assert_eq!(fs::read(pack.name.path(torn.path())).unwrap(), bytes);
        assert_eq!(fs::read(pack.name.list_path(torn.path())).unwrap(), rows);
    }
}

#[test]
fn a_damaged_chunk_hides_no_other_one_and_stops_no_copy() {
    let (dir, store, pack) = three_lines();
    let second = store.catalog().chunks_of(&pack, 0)[1];
    let file = OpenOptions::new().write(true).open(pack.name.path(dir.path())).unwrap();
    file.write_all_at(b"rot", u64::from(second.end) - 8).unwrap();
    assert_eq!(read(&store), "one\nthree\n");

    fs::remove_file(pack.name.list_path(dir.path())).unwrap();
    let listed_again = Store::open(dir.path(), Limits::default()).unwrap();
    let (_dir, mut copy) = a_store();
    copy.extend(pack.name.clone(), 0, listed_again.catalog().sealed(&pack, 0, u32::MAX).unwrap()).unwrap();
    assert_eq!(read(&copy), "one\nthree\n");
    assert_eq!(copy.catalog().length_of(pack.name.id), pack.last.end);
}

#[test]
fn a_store_adds_only_to_packs_that_it_has_begun_and_deletes_both_files_of_old_ones() {
    let (dir, _, pack) = three_lines();
    let mut again = Store::open(dir.path(), Limits::default()).unwrap();
    write(&mut again, 14, "four");
    assert_eq!(again.catalog().length_of(pack.name.id), pack.last.end);
    again.trim(Limits::default().keep_ms + 10, Disk::of(dir.path()));
    assert_eq!((read(&again).as_str(), fs::read_dir(dir.path()).unwrap().count()), ("four", 2));
}

#[test]
fn a_reader_can_begin_at_the_last_lines_or_at_a_time() {
    let (_dir, store, _) = three_lines();
    let stream = stream(&store);
    assert_eq!([0, 1, 2, 3, 4].map(|lines| stream.tail_lines(lines)), [14, 8, 4, 0, 0]);
    assert_eq!([0, 4, 5, 9].map(|time_ms| stream.since(time_ms)), [0, 4, 8, 14]);
    assert!(Stream::find(store.catalog(), "other", &Source::default(), 0).is_empty());
}

#[test]
fn on_a_low_disk_new_logs_replace_old_ones() {
    let (_dir, mut store, pack) = three_lines();
    let low = Disk { free_bytes: 900, bytes: 10_000 };
    store.trim(0, low);
    assert_eq!(read(&store), "one\ntwo\nthree\n");
    write(&mut store, 14, "four\n");
    store.trim(0, low);
    assert_eq!(read(&store), "four\n");
    (0..5).for_each(|at| write(&mut store, 19 + at, "\n"));
    store.trim(0, Disk { free_bytes: 5_000, ..low });
    assert!(store.catalog().weight() > pack.last.weight);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn parts_that_come_twice_or_in_any_order_are_read_once(parts in prop::collection::vec((0..20usize, 0..7usize), 1..8)) {
        const TEXT: &str = "abcdefghijklmnopqrstuvwxyz";
        let (_dir, mut store) = a_store();
        for &(at, length) in &parts {
            write(&mut store, at, &TEXT[at..at + length]);
        }
        let was_sent = |place: &usize| parts.iter().any(|&(at, length)| (at..at + length).contains(place));
        let sent: String = (0..TEXT.len()).filter(was_sent).map(|place| &TEXT[place..=place]).collect();
        prop_assert_eq!(&read(&store), &sent);
        let backwards: Vec<u8> = stream(&store).before(99).flat_map(|piece| piece.text.into_iter().rev()).collect();
        prop_assert_eq!(backwards, sent.bytes().rev().collect::<Vec<u8>>());
    }
}
