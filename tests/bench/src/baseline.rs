//! Baselines: simple workloads measured in the same run as a benchmark, so that a slow host affects both.
//! Also reads this process's memory and CPU time.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// A reference measurement that results are divided by.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Baseline {
    pub(crate) name: &'static str,
    /// The measured value: operations per second, or bytes if the baseline is a size.
    pub(crate) value: f64,
}

impl Baseline {
    /// The baseline for sizes. It is a constant, because sizes do not depend on the host's speed.
    pub(crate) const KIB: Baseline = Baseline { name: "1 KiB", value: 1024.0 };
    pub(crate) const MIB: Baseline = Baseline { name: "1 MiB", value: 1024.0 * 1024.0 };

    /// Creates a baseline from the duration of one operation.
    pub(crate) fn from_seconds(name: &'static str, seconds: f64) -> Baseline {
        Baseline { name, value: 1.0 / seconds }
    }

    /// Averages the measurements taken before and after a benchmark.
    pub(crate) fn mean(self, after: Baseline) -> Baseline {
        Baseline { value: f64::midpoint(self.value, after.value), ..self }
    }
}

/// Measures the rate of spawning and waiting for `/bin/true`, over `count` runs.
pub(crate) fn spawns(count: usize) -> Result<Baseline> {
    let started = Instant::now();
    for _ in 0..count {
        ensure!(Command::new("/bin/true").status()?.success(), "/bin/true failed");
    }
    let value = count as f64 / started.elapsed().as_secs_f64();
    Ok(Baseline { name: "spawn loop", value })
}

/// Measures single-threaded updates to a `BTreeMap` with a million entries.
pub(crate) fn map_updates() -> Baseline {
    const KEYS: u64 = 1_000_000;
    const DURATION: Duration = Duration::from_millis(500);

    let mut map: BTreeMap<u64, u64> = (0..KEYS).map(|key| (key, key)).collect();
    let mut random = 1u64;
    let mut done = 0u64;
    let started = Instant::now();

    while started.elapsed() < DURATION {
        for _ in 0..1_000 {
            // Knuth's MMIX linear congruential generator. Its high bits are the most random.
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let key = (random >> 32) % KEYS;
            let old = map.remove(&key).unwrap_or_default();
            map.insert(key, old ^ random);
        }
        done += 1_000;
    }
    Baseline { name: "BTreeMap update", value: done as f64 / started.elapsed().as_secs_f64() }
}

const BLOCK: usize = 4 * 1024;
/// Blocks per file. The file is preallocated and then overwritten, which is faster than appending and so
/// gives a stricter baseline.
const BLOCKS: u64 = 4 * 1024;

/// Measures 4 KiB writes followed by `fdatasync`. Three writers run concurrently, because the three servers
/// also share the disk. Returns the rate per writer.
pub(crate) fn syncs(directory: &Path, duration: Duration) -> Result<Baseline> {
    let files: Vec<File> = (0..3)
        .map(|number| preallocate(&directory.join(format!("writer-{number}"))))
        .collect::<Result<_>>()?;

    let start = Barrier::new(files.len());
    let rates = std::thread::scope(|threads| {
        let writers: Vec<_> =
            files.iter().map(|file| threads.spawn(|| write(file, &start, duration))).collect();
        let joined = writers.into_iter().map(|writer| writer.join().ok().context("a writer panicked")?);
        joined.collect::<Result<Vec<f64>>>()
    })?;

    let mean_rate = rates.iter().sum::<f64>() / rates.len() as f64;
    Ok(Baseline { name: "4 KiB fdatasync", value: mean_rate })
}

fn preallocate(path: &Path) -> Result<File> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
    for _ in 0..BLOCKS {
        file.write_all(&[0; BLOCK])?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Overwrites and syncs blocks for `duration`, and returns their number per second.
fn write(file: &File, start: &Barrier, duration: Duration) -> Result<f64> {
    start.wait();
    let started = Instant::now();
    let mut written = 0u64;
    while started.elapsed() < duration {
        let block = [u8::try_from(written % 256).expect("less than 256"); BLOCK];
        file.write_all_at(&block, written % BLOCKS * BLOCK as u64)?;
        file.sync_data()?;
        written += 1;
    }
    Ok(written as f64 / started.elapsed().as_secs_f64())
}

/// Returns this process's resident set size in bytes.
pub(crate) fn resident_bytes() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line =
        status.lines().find(|line| line.starts_with("VmRSS:")).context("no VmRSS in /proc/self/status")?;
    let kib: u64 = line.split_whitespace().nth(1).context("VmRSS has no value")?.parse()?;
    Ok(kib * 1024)
}

/// Returns this thread's CPU time in nanoseconds.
pub(crate) fn thread_cpu_nanos() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    text.split_whitespace().next().and_then(|nanos| nanos.parse().ok()).unwrap_or_default()
}
