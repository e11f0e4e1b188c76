//! Benchmarks encrypted backups to a directory against restic: six generations of a changing tree, and the memory
//! that one large directory takes.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use berth_types::assignment::document::{Document, Transfer};
use serde_json::{Value, json};

use super::stores::path_from_env;
use super::{peak_memory, timed};
use crate::baseline::Baseline;
use crate::report::row::Row;
use crate::report::{Report, Size};
use tree::Tree;

mod tree;

const GENERATIONS: usize = 6;
/// The largest size of a location, relative to restic's.
const BYTES_RATIO_MAX: f64 = 1.05;
/// The target duration, relative to restic's.
const TIME_RATIO: f64 = 2.0;
const OBJECTS_PER_MEGABYTE: f64 = 2.0;
const MEMORY_BYTES_MAX: f64 = 128.0 * 1024.0 * 1024.0;

/// Berth's key and restic's password.
const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    compare_with_restic(size, report)?;
    measure_memory(size, report)
}

fn compare_with_restic(size: Size, report: &mut Report) -> Result<()> {
    report.section(&format!("{GENERATIONS} encrypted generations of a changing tree, compared with restic"));
    let Some(program) = path_from_env("BERTH_TEST_RESTIC", report) else { return Ok(()) };

    let home = tempfile::tempdir()?;
    let home = home.path();
    let restic = |arguments: &[&str]| {
        let mut command = Command::new(&program);
        command.args(["--repo=theirs", "--cache-dir=cache", "--quiet"]).args(arguments);
        timed(command.env("RESTIC_PASSWORD", KEY).current_dir(home))
    };
    restic(&["init"])?;

    let mut tree = Tree::create(home.join("source"), size)?;
    let mut our_seconds = 0.0;
    let mut their_seconds = 0.0;
    for generation in 0..GENERATIONS {
        if generation > 0 {
            tree.change(generation)?;
        }

        // Otherwise, the first tool to flush its writes would also flush the source.
        timed(Command::new("sync").arg("-f").arg(home))?;
        our_seconds += timed(&mut backup(home)?)?;
        their_seconds += restic(&["backup", "source"])?;
    }

    let source = Usage::of(&home.join("source"))?;
    let ours = Usage::of(&home.join("ours"))?;
    let theirs = Usage::of(&home.join("theirs"))?;
    for (name, usage) in [("the last source", &source), ("Berth", &ours), ("restic", &theirs)] {
        report.note(name, &format!("{:.1} MB in {} files", usage.bytes / 1e6, usage.files));
    }

    let their_size = Baseline { name: "restic", value: theirs.bytes };
    report.limit(Row::size("backups, stored", ours.bytes, &their_size), theirs.bytes * BYTES_RATIO_MAX);
    let their_time = Baseline::from_seconds("restic", their_seconds);
    report.target(Row::time("backups, time", our_seconds, &their_time), TIME_RATIO);
    let megabytes = Baseline { name: "megabytes of source", value: source.bytes / 1e6 };
    report.target(Row::count("backups, objects", ours.files, &megabytes), OBJECTS_PER_MEGABYTE);

    let our_seconds = timed(&mut restore(home)?)?;
    timed(Command::new("diff").args(["-rq", "source", "restored"]).current_dir(home))?;
    let their_time = Baseline::from_seconds("restic", restic(&["restore", "latest", "--target=by-restic"])?);
    report.row(Row::time("restore of the last generation", our_seconds, &their_time));
    Ok(())
}

fn measure_memory(size: Size, report: &mut Report) -> Result<()> {
    let files: u32 = size.pick(100_000, 20_000);
    report.section(&format!("peak memory with {files} files in one directory"));

    let home = tempfile::tempdir()?;
    let home = home.path();
    fs::create_dir(home.join("source"))?;
    for number in 0..files {
        fs::write(home.join(format!("source/document-{number}.txt")), format!("{number}\n").repeat(100))?;
    }

    // The second backup also reads the manifest of the first.
    for name in ["first backup, memory", "second backup, memory"] {
        report.limit(Row::size(name, peak_memory(&backup(home)?)?, &Baseline::MIB), MEMORY_BYTES_MAX);
    }

    let bytes = peak_memory(&restore(home)?)?;
    timed(Command::new("diff").args(["-rq", "source", "restored"]).current_dir(home))?;
    report.limit(Row::size("restore, memory", bytes, &Baseline::MIB), MEMORY_BYTES_MAX);
    Ok(())
}

fn backup(home: &Path) -> Result<Command> {
    transfer(home, "source/", "ours/", json!({ "generations": GENERATIONS, "encryption_key": "key" }))
}

fn restore(home: &Path) -> Result<Command> {
    transfer(home, "ours/", "restored/", json!({ "restore": "latest", "encryption_key": "key" }))
}

/// Writes the spec of a transfer with these `backup` options, and returns the command that runs it in `home`.
fn transfer(home: &Path, from: &str, to: &str, options: Value) -> Result<Command> {
    let options = serde_json::from_value(json!({ "backup": options }))?;
    let document = Document::Transfer(Transfer { options, ..Transfer::new(from, to) });

    let spec_dir = home.join("spec");
    fs::create_dir_all(&spec_dir)?;
    fs::write(spec_dir.join(Document::FILE), document.to_json())?;
    fs::write(spec_dir.join("encryption_key"), KEY)?;

    let mut command = Command::new(std::env::current_exe()?.with_file_name("berth-transfer"));
    command.arg(spec_dir).current_dir(home);
    Ok(command)
}

/// The number and the total size of the files below a directory.
#[derive(Debug, Default)]
struct Usage {
    files: f64,
    bytes: f64,
}

impl Usage {
    fn of(dir: &Path) -> Result<Usage> {
        let mut total = Usage::default();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let usage = if metadata.is_dir() {
                Usage::of(&entry.path())?
            } else {
                Usage { files: 1.0, bytes: metadata.len() as f64 }
            };
            total.files += usage.files;
            total.bytes += usage.bytes;
        }
        Ok(total)
    }
}
