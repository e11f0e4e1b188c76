//! Baselines: simple workloads measured in the same run as a benchmark, so that a slow machine affects both.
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

/// What figures are compared with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Baseline {
    pub(crate) name: &'static str,
    /// How often a second its work is done. For sizes: bytes.
    pub(crate) value: f64,
}

impl Baseline {
    /// Sizes do not depend on the speed of the machine, so their yardsticks are fixed.
    pub(crate) const KIB: Baseline = Baseline { name: "1 KiB", value: 1024.0 };
    pub(crate) const MIB: Baseline = Baseline { name: "1 MiB", value: 1024.0 * 1024.0 };

    /// Work that took so many seconds.
    pub(crate) fn took(name: &'static str, seconds: f64) -> Baseline {
        Baseline { name, value: 1.0 / seconds }
    }

    /// The mean of two measurements, one before and one after a benchmark.
    pub(crate) fn mean(self, after: Baseline) -> Baseline {
        Baseline { value: f64::midpoint(self.value, after.value), ..self }
    }
}

/// Starts `/bin/true` and waits for it, `count` times.
pub(crate) fn spawns(count: usize) -> Result<Baseline> {
    let began = Instant::now();
    for _ in 0..count {
        ensure!(Command::new("/bin/true").status()?.success(), "/bin/true failed");
    }
    let value = count as f64 / began.elapsed().as_secs_f64();
    Ok(Baseline { name: "a loop of spawn and wait", value })
}

/// Changes a plain map of a million numbers on one core.
pub(crate) fn changes() -> Baseline {
    const KEYS: u64 = 1_000_000;
    const SPAN: Duration = Duration::from_millis(500);
    let mut map: BTreeMap<u64, u64> = (0..KEYS).map(|key| (key, key)).collect();
    let (mut chance, mut done) = (1u64, 0u64);
    let began = Instant::now();
    while began.elapsed() < SPAN {
        for _ in 0..1_000 {
            // Knuth's generator of MMIX. Its high bits are the better ones.
            chance = chance.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let key = (chance >> 32) % KEYS;
            let old = map.remove(&key).unwrap_or_default();
            map.insert(key, old ^ chance);
        }
        done += 1_000;
    }
    Baseline { name: "changes of a plain map", value: done as f64 / began.elapsed().as_secs_f64() }
}

const BLOCK: usize = 4 * 1024;
/// The blocks of a file. The file is written once before the measurement and then overwritten. That is faster
/// than a growing file, so the comparison is harder.
const BLOCKS: u64 = 4 * 1024;

/// Writes 4 KiB and calls `fdatasync`, again and again. Three writers do so at once, because three servers
/// share the disk too. Returns how often a second each of them does it.
pub(crate) fn syncs(directory: &Path, span: Duration) -> Result<Baseline> {
    let files: Vec<File> =
        (0..3).map(|number| prepared(&directory.join(format!("writer-{number}")))).collect::<Result<_>>()?;
    let start = Barrier::new(files.len());
    let rates = std::thread::scope(|threads| {
        let writers: Vec<_> = files.iter().map(|file| threads.spawn(|| write(file, &start, span))).collect();
        let joined = writers.into_iter().map(|writer| writer.join().ok().context("a writer panicked")?);
        joined.collect::<Result<Vec<f64>>>()
    })?;
    Ok(Baseline { name: "a sync of 4 KiB", value: rates.iter().sum::<f64>() / rates.len() as f64 })
}

fn prepared(path: &Path) -> Result<File> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
    for _ in 0..BLOCKS {
        file.write_all(&[0; BLOCK])?;
    }
    file.sync_all()?;
    Ok(file)
}

fn write(file: &File, start: &Barrier, span: Duration) -> Result<f64> {
    start.wait();
    let began = Instant::now();
    let mut written = 0u64;
    while began.elapsed() < span {
        let block = [u8::try_from(written % 256).expect("less than 256"); BLOCK];
        file.write_all_at(&block, written % BLOCKS * BLOCK as u64)?;
        file.sync_data()?;
        written += 1;
    }
    Ok(written as f64 / began.elapsed().as_secs_f64())
}

/// The resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).context("the kernel says no VmRSS")?;
    let kib: u64 = line.split_whitespace().nth(1).context("VmRSS without a number")?.parse()?;
    Ok(kib * 1024)
}

/// For how long this thread had a core, in nanoseconds.
pub(crate) fn core_nanos() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    text.split_whitespace().next().and_then(|nanos| nanos.parse().ok()).unwrap_or_default()
}
