//! The real program gives the same answers as a search that reads all chunks, whatever happens to it and to its files.

#![cfg(test)]

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use berth_logstore::chunk::{Chunk, Piece, Source};
use berth_logstore::disk::Disk;
use berth_logstore::index::{self, Covered, Process, Question};
use berth_logstore::limits::Limits;
use berth_logstore::pack::Shelf;
use berth_logstore::query::Query;
use berth_logstore::search;
use berth_logstore::store::Store;
use berth_logstore::tally::Tally;
use rustix::process::{Pid, Signal, kill_process};

const WAIT_MAX: Duration = Duration::from_secs(120);
const NOW_MS: u64 = 1_000_000;
const LINES: [&str; 7] = [
    "ERROR connection reset by 10.0.0.#",
    "\x1b[31mKeyError\x1b[0m: 'Größe' in row #",
    "WARN reset the connection, retry #",
    "wrote /out/part-#.csv\r50 %\r",
    "连接失败 #",
    "",
    "----",
];
const TERMS: [&str; 17] = [
    "reset",
    "\"connection reset\"",
    "conn*",
    "part-1*",
    "GRÖßE",
    "失败",
    "level:error",
    "kind:audit,event",
    "tenant:a",
    "job:etl-*",
    "run:r1",
    "task:t2",
    "index:3",
    "attempt:2",
    "node:n.1",
    "stream:stderr",
    "group:*",
];

fn write(store: &mut Store, tenant: &str, pieces: std::ops::Range<u32>) {
    let piece = |n: u32| {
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
        Piece { source, time_ms: u64::from(n) * 7919 % NOW_MS, text: text.into(), ..Piece::default() }
    };
    store.add(&Shelf::History(tenant.into()), Chunk::gather(pieces.map(piece)), NOW_MS).unwrap();
}

fn start(store: &Store) -> Process {
    Process::start(Path::new(env!("CARGO_BIN_EXE_berth-search")), store.catalog().dir()).unwrap()
}

fn wait_for_index(process: &mut Process, store: &Store) {
    let all: Covered = store.catalog().packs().map(|pack| (pack.name.id, pack.last.end)).collect();
    let began = Instant::now();
    while process.covered().unwrap().as_ref() != Some(&all) {
        assert!(began.elapsed() < WAIT_MAX, "the index has not followed the packs");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Returns how many lines match.
fn assert_equal(process: &mut Process, store: &Store, text: &str) -> u64 {
    let query = Query::parse(text, NOW_MS).unwrap();
    let question = Question { query, tally: Tally::new(20, None), patience: WAIT_MAX };
    let answer = process.ask(&question).expect(text).unwrap();
    assert!(!answer.covered.is_empty(), "the index has refused `{text}`");
    let read = search::complete(store.catalog(), &question, question.unanswered());
    assert_eq!(search::complete(store.catalog(), &question, answer), read, "{text}");
    read.lines
}

#[test]
fn all_pairs_of_terms_find_the_same_with_and_without_the_index() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), Limits::default()).unwrap();
    for (tenant, pieces) in [("a", 0..150), ("b", 150..300), ("", 300..320)] {
        write(&mut store, tenant, pieces);
    }
    let mut process = start(&store);
    wait_for_index(&mut process, &store);
    write(&mut store, "a", 320..350);
    let all = assert_equal(&mut process, &store, "");
    for one in TERMS {
        assert!((1..all).contains(&assert_equal(&mut process, &store, one)), "{one}");
        assert_equal(&mut process, &store, &format!("-{one} since:10m until:2m"));
        for other in TERMS {
            for joint in [" ", " -", " OR "] {
                assert_equal(&mut process, &store, &format!("{one}{joint}{other}"));
            }
        }
    }
}

#[test]
fn the_index_has_each_line_once_after_kills_damage_and_deleted_packs() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path(), Limits { shelf: 1 << 20, ..Limits::default() }).unwrap();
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

    for file in fs::read_dir(dir.path().join(index::DIR)).unwrap().map(|entry| entry.unwrap().path()) {
        if file.extension().is_some_and(|ending| ending == "idx") {
            let mut bytes = fs::read(&file).unwrap();
            let half = bytes.len() / 2;
            bytes[..half].fill(7);
            fs::write(file, bytes).unwrap();
        }
    }
    let (_, mut process) = restarted(&store);

    store.trim(NOW_MS, Disk::of(dir.path()));
    wait_for_index(&mut process, &store);
    assert!((1..before).contains(&assert_equal(&mut process, &store, "reset")));

    // A late answer is not taken for the answer to the next question.
    let pid = Pid::from_raw(process.id().cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    while process.covered().unwrap().is_some() {}
    kill_process(pid, Signal::CONT).unwrap();
    wait_for_index(&mut process, &store);
    assert_equal(&mut process, &store, "reset");
}
