//! Runs the short form of every benchmark except `soak`, and prints a table that compares the results with the
//! last saved ones.
//!
//! Each benchmark runs in its own process, because several measure process memory. Build and test durations
//! are recorded separately by `cargo xtask`.

use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::BENCHMARKS;
use crate::baseline::Baseline;
use crate::report::row::Row;
use crate::report::table::Page;

/// The documentation page with the saved benchmark ratios, relative to the repository root.
const PAGE: &str = "docs/reference/benchmarks.md";
/// Build and test durations older than this are ignored.
const MAX_AGE: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) fn run(options: &[&str]) -> Result<ExitCode> {
    let save = match options {
        [] => false,
        ["--keep"] => true,
        _ => bail!("usage: berth-bench all [--keep]"),
    };
    let page = Page(std::fs::read_to_string(PAGE).with_context(|| format!("cannot read {PAGE}"))?);

    let mut rows = Vec::new();
    let mut failed = Vec::new();
    for is_rerun in [false, true] {
        for (name, _) in BENCHMARKS {
            // Background load can only make results worse, so rerun benchmarks that appear to have regressed.
            let mut own = rows.iter().filter(|row: &&Row| row.name.starts_with(&title(name, "")));
            if is_rerun && !own.any(|row| page.is_slower(row)) {
                continue;
            }

            if let Err(error) = measure(name, &mut rows) {
                println!("{name} failed: {error:#}");
                failed.push(name);
            }
        }
    }

    let binary = std::env::current_exe()?;
    let target = binary.ancestors().nth(2).context("the binary is not in a target directory")?;
    for (name, command) in [("first-build", "bench all --build"), ("tests", "test")] {
        let row = cargo_row(&target.join("measured").join(name))?;
        rows.extend(row.map(|row| Row { command: command.to_owned(), ..row }));
    }

    println!("\n{}", page.compare(&rows));
    if save {
        std::fs::write(PAGE, page.with_rows(&rows, &host()?).0)?;
        println!("saved the ratios to {PAGE}");
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(ExitCode::SUCCESS)
}

/// Names this host by its processor, or by its architecture if Linux reports no model, as on AArch64.
fn host() -> Result<String> {
    let processors = std::fs::read_to_string("/proc/cpuinfo").context("cannot read /proc/cpuinfo")?;
    let field = processors.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    let model = field.map_or(std::env::consts::ARCH, |(_, model)| model.trim());
    let cores = std::thread::available_parallelism()?;
    Ok(format!("{model}, {cores} cores"))
}

fn title(benchmark: &str, row: &str) -> String {
    format!("{benchmark}: {row}")
}

/// Runs a benchmark's short form in a child process and adds its results to `rows`. If a row already exists,
/// the better result is kept.
fn measure(name: &str, rows: &mut Vec<Row>) -> Result<()> {
    let started = Instant::now();
    let mut command = Command::new(std::env::current_exe()?);
    let output = command.args([name, "--rows"]).stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{}", output.status);

    for row in serde_json::from_slice::<Vec<Row>>(&output.stdout)? {
        let row = Row { name: title(name, &row.name), command: format!("bench {name} --short"), ..row };
        match rows.iter_mut().find(|old| old.name == row.name) {
            Some(old) if row.regression_factor(old.ratio) < 1.0 => *old = row,
            Some(_) => {}
            None => rows.push(row),
        }
    }
    println!("{name}: measured in {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Reads a build or test duration recorded by `cargo xtask`, along with the duration of the reference build
/// that serves as its baseline.
fn cargo_row(file: &Path) -> Result<Option<Row>> {
    let is_fresh = || anyhow::Ok(file.metadata()?.modified()?.elapsed()? < MAX_AGE);
    if !is_fresh().unwrap_or(false) {
        return Ok(None);
    }

    let text = std::fs::read_to_string(file)?;
    let seconds = text.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    let [elapsed, reference] = seconds[..] else { bail!("{} must contain two numbers", file.display()) };

    let name = file.file_name().unwrap_or_default().to_string_lossy().replace('-', " ");
    let baseline = Baseline::from_seconds("reference build", reference);
    Ok(Some(Row::time(&title("cargo", &name), elapsed, &baseline)))
}
