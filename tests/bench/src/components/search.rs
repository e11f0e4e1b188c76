//! Indexes and searches 5 GB of logs with the log store and the real `berth-search`. The baseline is a full
//! scan.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::{Chunk, Fragment, Source};
use berth_logstore::index::{self, Coverage, IndexRequest, Process};
use berth_logstore::limits::Limits;
use berth_logstore::query::Query;
use berth_logstore::results::SearchResults;
use berth_logstore::search::{self, Hits};
use berth_logstore::segment::RetentionGroup;
use berth_logstore::store::Store;

use crate::baseline::Baseline;
use crate::report::row::Row;
use crate::report::{Report, Size};

const MB_PER_SECOND_MIN: f64 = 10.0;
const QUERY_SECONDS_MAX: f64 = 0.2;
const MEMORY_BYTES_MAX: f64 = 512.0 * 1024.0 * 1024.0;
/// The generated logs cover the week before this time.
const NOW_MS: u64 = 7 * 24 * 3600 * 1000;
const TIMEOUT: Duration = Duration::from_secs(3600);
const QUERIES: [(&str, &str); 9] = [
    ("errors in two hours", r#"level:error "connection reset" job:etl-* since:2h"#),
    ("errors, no time limit", r#"level:error "connection reset" job:etl-*"#),
    ("all errors", "level:error"),
    ("unique ID", "needle-3f2a9c1e"),
    ("frequent word", "rows"),
    ("frequent phrase", r#""rows to" -tenant:t1"#),
    ("path", "/data/out/part-4711.parquet"),
    ("word prefix", "time* node:n7"),
    ("empty query", ""),
];

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let bytes = size.pick(5_000_000_000, 200_000_000);
    let catalog = fill(dir.path(), bytes)?;

    // Without an answer from the index, the search scans every segment.
    let started = Instant::now();
    let everything = request("rows")?;
    search::complete(&catalog, &everything, everything.empty_response());
    let scan_seconds = started.elapsed().as_secs_f64();
    let megabytes = bytes as f64 / 1e6;

    let started = Instant::now();
    let mut process = Process::start(&std::env::current_exe()?.with_file_name(index::PROGRAM), dir.path())?;

    // Indexing is complete when the index covers every segment up to its end.
    let all: Coverage = catalog.segments().map(|pack| (pack.name.id, pack.last.end)).collect();
    let mut memory = 0;
    while process.covered()?.as_ref() != Some(&all) {
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting for the index");
        memory = anonymous_memory(&process)?.max(memory);
        thread::sleep(Duration::from_millis(100));
    }

    report.section(&format!("{megabytes} MB of logs from 4 tenants, in {} segments", all.len()));
    let rate = megabytes / started.elapsed().as_secs_f64();
    let scan_rate = Baseline::from_seconds("full scan", scan_seconds / megabytes);
    report.limit(Row::rate("MB indexed", rate, &scan_rate), MB_PER_SECOND_MIN);
    let text = Baseline { name: "raw text", value: bytes as f64 };
    report.row(Row::size("log segments", dir_size(dir.path())? as f64, &text));
    report.row(Row::size("index", dir_size(&dir.path().join(index::DIR))? as f64, &text));

    report.section("100 lines with histogram and groups, median of 5 runs");
    for (name, query) in QUERIES {
        let mut runs = (0..5).map(|_| find(&mut process, &catalog, query)).collect::<Result<Vec<_>>>()?;
        runs.sort_by_key(|(elapsed, _)| *elapsed);
        let (elapsed, results) = &runs[2];

        report.limit(
            Row::time(name, elapsed.as_secs_f64(), &Baseline::from_seconds("full scan", scan_seconds)),
            QUERY_SECONDS_MAX,
        );
        let qualifier = if results.incomplete_until_ms.is_some() { "at least " } else { "" };
        report.note("", &format!("{qualifier}{} lines", results.lines));
        memory = anonymous_memory(&process)?.max(memory);
    }

    report.limit(Row::size("memory, excluding mapped files", memory as f64, &text), MEMORY_BYTES_MAX);
    Ok(())
}

fn request(query: &str) -> Result<IndexRequest> {
    Ok(IndexRequest {
        query: Query::parse(query, NOW_MS)?,
        results: SearchResults::new(100, None),
        timeout: TIMEOUT,
    })
}

/// Runs one search the way a server does.
fn find(process: &mut Process, catalog: &Catalog, query: &str) -> Result<(Duration, SearchResults)> {
    let started = Instant::now();
    let request = request(query)?;
    let from_index = process.query_index(&request)?.context("the index is busy")?;
    let results = search::complete(catalog, &request, from_index);

    let mut hits = Hits::new(catalog, &request.query);
    let mut shown = results.hits.iter().copied().chain(results.groups.values().map(|group| group.newest));
    ensure!(
        results.lines > 0 && shown.all(|id| hits.read(id).is_some()),
        "`{query}` did not find the expected lines"
    );
    Ok((started.elapsed(), results))
}

/// Writes about `bytes` of logs, spread evenly over the week.
fn fill(dir: &Path, bytes: u64) -> Result<Catalog> {
    let mut store = Store::open(dir, Limits::default())?;
    let mut written = 0;
    let mut random = 1;
    for log_batch in 0.. {
        let time_ms = written * NOW_MS / bytes;
        if time_ms >= NOW_MS {
            break;
        }

        // A batch holds the output of 40 attempts. One batch also gets the line that the query "unique ID"
        // finds.
        let mut fragments: Vec<Fragment> =
            (0..40).map(|at| fragment(log_batch * 40 + at, time_ms, &mut random)).collect();
        if log_batch == 1 {
            fragments[0].text.extend(b"request needle-3f2a9c1e is lost\n");
        }

        written += fragments.iter().map(|fragment| fragment.text.len() as u64).sum::<u64>();
        store.add(
            &RetentionGroup::Output(format!("t{}", log_batch % 4)),
            Chunk::batch(fragments),
            time_ms,
        )?;
    }
    Ok(store.catalog().clone())
}

/// Generates 200 lines of about 110 bytes, 1% of them errors. Each has a unique ID, the worst case for the
/// index.
fn fragment(number: u64, time_ms: u64, random: &mut u64) -> Fragment {
    let mut text = String::new();
    for _ in 0..200 {
        // A linear congruential generator makes the logs identical in every run.
        *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let id = *random >> 16;
        let n = (*random >> 24) % 10_000;
        let kind = (*random >> 48) % 1000;

        let message = match kind {
            0..2 => format!("ERROR db: connection reset by peer 10.0.{}.{}:5432", n / 100, n % 100),
            2..10 => format!("ERROR ValueError: cannot read a number in row {n} of the input"),
            10..50 => format!("WARN timeout after {n} ms, the connection will be tried again"),
            50..500 => format!("INFO writer: copied {} rows to /data/out/part-{n}.parquet", id % 99_999),
            _ => format!("INFO http: GET /api/orders/{n}?page={} status=200 took={}ms", n % 7, id % 900),
        };

        let second = time_ms / 1000;
        let day = second / 86_400 + 1;
        let hour = second / 3600 % 24;
        let minute = second / 60 % 60;
        let _ = writeln!(
            text,
            "2026-03-0{day}T{hour:02}:{minute:02}:{:02}.{:03}Z {message} request={id:012x}",
            second % 60,
            id % 1000
        );
    }

    let source = Source {
        job: format!("{}-{}", if number.is_multiple_of(2) { "etl" } else { "report" }, number % 50),
        run: format!("{:026x}", number / 8),
        task: "load".to_owned(),
        attempt: 1,
        attempt_handle: number,
        node: format!("n{}", number / 40 % 21),
        ..Source::default()
    };
    Fragment { source, time_ms, text: text.into(), ..Fragment::default() }
}

fn dir_size(dir: &Path) -> Result<u64> {
    Ok(fs::read_dir(dir)?.flatten().filter_map(|entry| entry.metadata().ok()).map(|file| file.len()).sum())
}

/// Returns a process's resident memory in bytes, excluding mapped files.
fn anonymous_memory(process: &Process) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id()))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .context("no RssAnon in the process status")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? * 1024)
}
