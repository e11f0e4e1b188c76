//! Checks that the real indexer returns the same results as a full scan, even after crashes and file
//! corruption.
#![allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")]
#![cfg(test)]

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use berth_logstore::chunk::{Chunk, Fragment, Source};
use berth_logstore::disk::Disk;
use berth_logstore::index::{self, Coverage, IndexRequest, Process};
use berth_logstore::limits::Limits;
use berth_logstore::query::Query;
use berth_logstore::results::SearchResults;
use berth_logstore::search;
use berth_logstore::segment::RetentionGroup;
use berth_logstore::store::Store;
use rustix::process::{Pid, Signal, kill_process};

/// The indexer runs at a low priority, so it gets a few percent of a core while other tests occupy the host.
/// Rebuilding the largest index here takes about eight CPU-seconds.
const WAIT_MAX: Duration = Duration::from_mins(15);
const NOW_MS: u64 = 1_000_000;
/// Sample output, in which `#` stands for the number of the fragment.
const LINES: [&str; 7] = [
    "ERROR connection reset by 10.0.0.#",
    "\x1b[31mKeyError\x1b[0m: 'Größe' in row #",
    "WARN reset the connection, retry #",
    "wrote /out/part-#.csv\r50 %\r",
    "连接失败 #",
    "",
    "----",
];
const TERMS: [&str; 18] = [
    "reset",
    "\"connection reset\"",
    "conn*",
    "part-1*",
    "GRÖßE",
    "失败",
    "level:error",
    "kind:audit,event",
    "tenant:a",
    "tenant_id:2",
    "job:etl-*",
    "run:r1",
    "task:t2",
    "index:3",
    "attempt:2",
    "node:n.1",
    "stream:stderr",
    "group:*",
];

/// Writes three lines for each number. Its remainders vary the labels, and multiplying it by a prime scatters
/// the times. `tenant` is a name, optionally followed by `@ID`.
fn write(store: &mut Store, tenant: &str, fragments: std::ops::Range<u32>) {
    let fragment = |n: u32| {
        let source = Source {
            kind: (n % 5).cast_signed(),
            job: ["etl-a", "etl-b", "backup", ""][n as usize % 4].into(),
            run: format!("r{}", n % 23),
            task: format!("t{}", n % 3),
            index: (n % 11).checked_sub(1),
            attempt: n % 3,
            attempt_handle: n.into(),
            node: format!("n.{}", n % 2),
        };
        let lines = LINES.iter().cycle().skip(n as usize % 7).take(3);
        let text: String = lines.map(|line| line.replace('#', &n.to_string()) + "\n").collect();
        Fragment { source, time_ms: u64::from(n) * 7919 % NOW_MS, text: text.into(), ..Fragment::default() }
    };
    store
        .add(&RetentionGroup::History(tenant.into()), Chunk::batch(fragments.map(fragment)), NOW_MS)
        .unwrap();
}

fn start(store: &Store) -> Process {
    Process::start(Path::new(env!("CARGO_BIN_EXE_berth-search")), store.catalog().dir()).unwrap()
}

fn wait_for_index(process: &mut Process, store: &Store) {
    let all: Coverage =
        store.catalog().segments().map(|segment| (segment.name.id, segment.last.end)).collect();
    let started = Instant::now();
    while process.covered().unwrap().as_ref() != Some(&all) {
        assert!(started.elapsed() < WAIT_MAX, "the index did not catch up");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Asserts that the index and a full scan agree, and returns the number of matches.
fn assert_equal(process: &mut Process, store: &Store, text: &str) -> u64 {
    let query = Query::parse(text, NOW_MS).unwrap();
    let request = IndexRequest { query, results: SearchResults::new(20, None), timeout: WAIT_MAX };
    let response = process.query_index(&request).expect(text).unwrap();
    assert!(!response.covered.is_empty(), "the index rejected `{text}`");
    let scanned = search::complete(store.catalog(), &request, request.empty_response());
    assert_eq!(search::complete(store.catalog(), &request, response), scanned, "{text}");
    scanned.lines
}

#[test]
fn index_matches_full_scan_for_all_term_pairs() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), Limits::default()).unwrap();
    for (tenant, fragments) in [("a", 0..150), ("b@2", 150..300), ("", 300..320)] {
        write(&mut store, tenant, fragments);
    }
    let mut process = start(&store);
    wait_for_index(&mut process, &store);

    // Add lines that the index may not cover yet. Each term must match some lines, but not all.
    write(&mut store, "a", 320..350);
    let all = assert_equal(&mut process, &store, "");
    for one in TERMS {
        assert!((1..all).contains(&assert_equal(&mut process, &store, one)), "{one}");
        assert_equal(&mut process, &store, &format!("-{one} since:10m until:2m"));
        for other in TERMS {
            for operator in [" ", " -", " OR "] {
                assert_equal(&mut process, &store, &format!("{one}{operator}{other}"));
            }
        }
    }
}

#[test]
fn index_recovers_from_kills_corruption_and_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), Limits { per_group: 1 << 20, ..Limits::default() }).unwrap();

    // Dropping the process kills the indexer, a little later in each round.
    for round in 0..8 {
        write(&mut store, "a", round * 2000..(round + 1) * 2000);
        let _killed_while_busy = start(&store);
        thread::sleep(Duration::from_millis(40) * round);
    }
    let restarted = |store: &Store| {
        let mut process = start(store);
        wait_for_index(&mut process, store);
        (assert_equal(&mut process, store, "reset"), process)
    };
    let (before, _) = restarted(&store);

    // Corrupt the index files, which forces a rebuild.
    for file in fs::read_dir(dir.path().join(index::DIR)).unwrap().map(|entry| entry.unwrap().path()) {
        if file.extension().is_some_and(|extension| extension == "idx") {
            let mut bytes = fs::read(&file).unwrap();
            let half = bytes.len() / 2;
            bytes[..half].fill(7);
            fs::write(file, bytes).unwrap();
        }
    }
    let (_, mut process) = restarted(&store);

    // Lines that retention deletes must leave the results too.
    store.trim(NOW_MS, Disk::of(dir.path()));
    wait_for_index(&mut process, &store);
    assert!((1..before).contains(&assert_equal(&mut process, &store, "reset")));

    // A late response must not be mistaken for the response to the next request.
    let pid = Pid::from_raw(process.id().cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    while process.covered().unwrap().is_some() {}
    kill_process(pid, Signal::CONT).unwrap();
    wait_for_index(&mut process, &store);
    assert_equal(&mut process, &store, "reset");
}

#[test]
fn index_does_not_hide_a_corrupt_chunk() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), Limits::default()).unwrap();
    for fragments in [0..5, 5..10, 10..15] {
        write(&mut store, "a", fragments);
    }

    let segment = store.catalog().segments().next().unwrap();
    let second = store.catalog().chunks_of(segment, 0)[1];
    let path = segment.name.path(dir.path());
    let mut bytes = fs::read(&path).unwrap();
    bytes[second.start as usize] = 0;
    fs::write(path, bytes).unwrap();

    let mut process = start(&store);
    let started = Instant::now();
    while process.covered().unwrap().is_none_or(|covered| covered.is_empty()) {
        assert!(started.elapsed() < WAIT_MAX, "nothing was indexed");
        thread::sleep(Duration::from_millis(20));
    }
    assert_equal(&mut process, &store, "reset");
}

/// Returns the number of lines with this word in the index's files, including lines that are marked as deleted.
fn stored_lines(store: &Store, word: &str) -> u64 {
    let index = tantivy::Index::open_in_dir(store.catalog().dir().join(index::DIR)).unwrap();
    let term = tantivy::Term::from_field_text(index.schema().get_field("words").unwrap(), word);
    index.reader().unwrap().searcher().doc_freq(&term).unwrap()
}

#[test]
fn purge_removes_the_words_of_erased_lines_from_the_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), Limits::default()).unwrap();
    write(&mut store, "a@1", 0..50);
    let fragment = Fragment { text: b"marker".into(), ..Fragment::default() };
    store.add(&RetentionGroup::Output("a@2".into()), Chunk::batch([fragment]), NOW_MS).unwrap();

    let mut process = start(&store);
    wait_for_index(&mut process, &store);
    let kept = assert_equal(&mut process, &store, "reset");

    store.erase(|group| group.tenant_id() == "2").unwrap();
    wait_for_index(&mut process, &store);
    assert_eq!(stored_lines(&store, "marker"), 1, "a deleted line is only marked");

    let request = index::purge_request_path(dir.path());
    fs::write(&request, "").unwrap();
    let started = Instant::now();
    while request.exists() {
        process.covered().expect("the indexer is running");
        assert!(started.elapsed() < WAIT_MAX, "the index was not purged");
        thread::sleep(Duration::from_millis(20));
    }

    let files = fs::read_dir(dir.path().join(index::DIR)).unwrap().map(|entry| entry.unwrap().path());
    let dictionaries = files.filter(|file| file.extension().is_some_and(|extension| extension == "term"));
    assert_eq!(dictionaries.count(), 1, "the old term dictionary is deleted");
    assert_eq!(stored_lines(&store, "marker"), 0);
    assert_eq!(assert_equal(&mut process, &store, "reset"), kept);
}
