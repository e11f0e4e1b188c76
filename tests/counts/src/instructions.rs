//! Counts instructions with Valgrind's Cachegrind, which needs no hardware counters.
//!
//! Each workload runs in two child processes. One only prepares it and the other also runs it, so the difference excludes
//! startup and preparation.

use std::env::consts::ARCH;
use std::process::Command;
use std::{env, fs, mem};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require;

use crate::table::{self, Counts, Table, Tolerance};
use crate::workloads::WORKLOADS;

/// The internal commands for the two child processes.
pub(crate) const PREPARE: &str = "prepare-workload";
pub(crate) const RUN: &str = "run-workload";

const TOLERANCE: Tolerance = Tolerance { percent: 3.0, absolute: 0.0 };

pub(crate) fn check(table: &Table) -> Result<()> {
    ensure!(
        !cfg!(debug_assertions),
        "cannot count instructions in a debug build; run `cargo xtask test counts`"
    );
    let mut counts = Counts::new();
    for workload in WORKLOADS {
        let instructions = count(RUN, workload.name)? - count(PREPARE, workload.name)?;
        counts.insert(workload.label("instructions"), instructions / f64::from(workload.units));
    }
    let result = table::compare(&table.instructions, &counts, TOLERANCE);
    let toolchain = toolchain()?;
    let recorded = &table.instructions_toolchain;
    let is_comparable =
        require(toolchain == *recorded, &format!("{recorded}, or counts recorded for {toolchain}"));
    if is_comparable { result } else { Ok(()) }
}

/// Returns the compiler's version and the architecture, such as `rustc 1.100.1 on x86_64`.
fn toolchain() -> Result<String> {
    let version = Command::new("rustc").arg("--version").output().context("cannot run rustc")?.stdout;
    let version = String::from_utf8(version)?;
    Ok(format!("rustc {} on {ARCH}", version.split_whitespace().nth(1).context("rustc printed no version")?))
}

/// Returns the number of instructions that this program executes for an internal command.
fn count(command: &str, workload: &str) -> Result<f64> {
    let profile = tempfile::NamedTempFile::new()?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=cachegrind", "--cache-sim=no"]);
    valgrind.arg(format!("--cachegrind-out-file={}", profile.path().display()));
    let output = valgrind
        .arg(env::current_exe()?)
        .args([command, workload])
        .output()
        .context("cannot run valgrind")?;
    ensure!(output.status.success(), "{workload} failed: {}", String::from_utf8_lossy(&output.stderr));
    let profile = fs::read_to_string(profile.path())?;
    let total = profile.lines().find_map(|line| line.strip_prefix("summary: "));
    Ok(total.context("Cachegrind's output has no summary")?.trim().parse()?)
}

/// Prepares a workload and, if `should_run` is set, runs it. Neither case frees what it leaves behind.
pub(crate) fn run_workload(name: &str, should_run: bool) -> Result<()> {
    let workload = WORKLOADS.iter().find(|workload| workload.name == name);
    let work = (workload.with_context(|| format!("unknown workload `{name}`"))?.prepare)()?;
    if should_run {
        mem::forget(work()?);
    }
    mem::forget(work);
    Ok(())
}
