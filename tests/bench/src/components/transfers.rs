//! Benchmarks `berth-transfer` against `cp`, rclone, restic, `pg_dump` and Python scripts.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use berth_types::assignment::document::{Document, Transfer};

use crate::baseline::Baseline;
use crate::report::row::Row;
use crate::report::{Report, Size};

pub(crate) mod backups;
mod connectors;
mod stores;

/// Minimum throughput, as a fraction of `cp`'s.
const CP_RATIO_MIN: f64 = 0.5;

/// Runs a command, and prints the peak resident memory of its largest process, in KiB.
const MEASURE: &str = "import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)";

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let home = tempfile::tempdir()?;
    // Number of runs per tool.
    let rounds = size.pick(5, 3);

    // The size of the large file, in MiB.
    let large = size.pick(1024, 256);

    for (name, files, bytes) in [("one large file", 1, large << 20), ("small files", 2_000, 16 << 10)] {
        let source = home.path().join("source");
        let target = home.path().join("target");
        create_random_files(&source, files, bytes)?;

        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        // Alternate between the tools, so that background noise affects both.
        for _ in 0..rounds {
            let from = source.display().to_string();
            let to = target.display().to_string();
            ours.push(copy(home.path(), &from, &to)?);
            fs::remove_dir_all(&target)?;

            let script = "cp -r \"$1\" \"$2\" && sync -f \"$2\"";
            theirs.push(timed(Command::new("sh").args(["-c", script, "sh"]).args([&source, &target]))?);
            fs::remove_dir_all(&target)?;
        }

        let ours = median(ours);
        let theirs = median(theirs);
        report.section(&format!(
            "{files} files of {} KiB, including verification and fsync, median of {rounds} runs",
            bytes >> 10
        ));
        report.limit(
            Row::time(name, ours, &Baseline::from_seconds("cp and sync", theirs)),
            theirs / CP_RATIO_MIN,
        );

        stores::blobs(report, home.path(), &source, name)?;
        fs::remove_dir_all(&source)?;
    }

    backups::run(size, report)?;
    stores::tables(report, home.path(), size)?;
    connectors::run(report, home.path(), size)
}

fn create_random_files(dir: &Path, count: u32, bytes_each: u64) -> io::Result<()> {
    fs::create_dir(dir)?;

    let mut random = File::open("/dev/urandom")?;
    for number in 0..count {
        let mut file = File::create(dir.join(number.to_string()))?;
        io::copy(&mut (&mut random).take(bytes_each), &mut file)?;
    }
    Ok(())
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}

fn timed(command: &mut Command) -> Result<f64> {
    let started = Instant::now();
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(started.elapsed().as_secs_f64())
}

/// Runs a command, and returns the peak resident memory of its largest process in bytes.
fn peak_memory(command: &Command) -> Result<f64> {
    let mut python = Command::new("python3");
    python.args(["-c", MEASURE]).arg(command.get_program()).args(command.get_args());
    let output = python.current_dir(command.get_current_dir().unwrap_or(Path::new("."))).output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");

    let peak_kib: f64 = String::from_utf8(output.stdout)?.trim().parse()?;
    Ok(peak_kib * 1024.0)
}

/// Transfers a directory or a table. Returns the duration in seconds.
fn copy(home: &Path, from: &str, to: &str) -> Result<f64> {
    let spec_dir = home.join("order");
    fs::create_dir_all(&spec_dir)?;

    // A trailing slash marks a directory.
    let end = if from.starts_with("pg://") { "" } else { "/" };
    write_spec(&spec_dir, &format!("{from}{end}"), &format!("{to}{end}"))?;
    timed(Command::new(std::env::current_exe()?.with_file_name("berth-transfer")).arg(spec_dir))
}

fn write_spec(dir: &Path, from: &str, to: &str) -> io::Result<()> {
    fs::write(dir.join(Document::FILE), Document::Transfer(Transfer::new(from, to)).to_json())
}
