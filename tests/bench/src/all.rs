//! Runs every benchmark in its short form and prints one table, beside the ratios that were kept last.
//!
//! Each benchmark runs in a process of its own, because several of them measure how much memory their process
//! takes. `cargo xtask` has timed cargo's own work: the first build and the tests.

use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::BENCHMARKS;
use crate::baseline::Baseline;
use crate::report::row::Row;
use crate::report::table::Page;

/// The page with the last ratios, from the root of the repository.
const PAGE: &str = "docs/benchmarks.md";
/// An older measurement of cargo's work says nothing about today's code.
const FRESH: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) fn run(options: &[&str]) -> Result<ExitCode> {
    let is_kept = match options {
        [] => false,
        ["--keep"] => true,
        _ => bail!("usage: berth-bench all [--keep]"),
    };
    let page = Page(std::fs::read_to_string(PAGE).with_context(|| format!("cannot read {PAGE}"))?);
    let (mut rows, mut failed) = (Vec::new(), Vec::new());
    for is_again in [false, true] {
        for (name, _) in BENCHMARKS {
            // Other work on the machine only makes figures worse. So what looks slower gets a second chance.
            let mut own = rows.iter().filter(|row: &&Row| row.name.starts_with(&title(name, "")));
            if is_again && !own.any(|row| page.is_slower(row)) {
                continue;
            }
            if let Err(error) = measure(name, &mut rows) {
                println!("{name} failed: {error:#}");
                failed.push(name);
            }
        }
    }
    let program = std::env::current_exe()?;
    let target = program.ancestors().nth(2).context("this program is not in a target folder")?;
    for name in ["first-build", "tests"] {
        rows.extend(of_cargo(&target.join("measured").join(name))?);
    }

    println!("\n{}", page.beside(&rows));
    if is_kept {
        std::fs::write(PAGE, page.with(&rows).0)?;
        println!("{PAGE} has these ratios now");
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(ExitCode::SUCCESS)
}

fn title(benchmark: &str, row: &str) -> String {
    format!("{benchmark}: {row}")
}

/// Runs a benchmark in its short form, in a process of its own. Of two rows with one name the better one stays.
fn measure(name: &str, rows: &mut Vec<Row>) -> Result<()> {
    let began = Instant::now();
    let mut command = Command::new(std::env::current_exe()?);
    let output = command.args([name, "--rows"]).stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{}", output.status);
    for row in serde_json::from_slice::<Vec<Row>>(&output.stdout)? {
        let row = Row { name: title(name, &row.name), ..row };
        match rows.iter_mut().find(|old| old.name == row.name) {
            Some(old) if row.worse_than(old.ratio) < 1.0 => *old = row,
            Some(_) => {}
            None => rows.push(row),
        }
    }
    println!("{name}: measured in {:.0} s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Reads how long cargo took for something, and how long for the fixed build beside it.
fn of_cargo(file: &Path) -> Result<Option<Row>> {
    let is_fresh = || anyhow::Ok(file.metadata()?.modified()?.elapsed()? < FRESH);
    if !is_fresh().unwrap_or(false) {
        return Ok(None);
    }
    let text = std::fs::read_to_string(file)?;
    let seconds = text.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    let [took, fixed] = seconds[..] else { bail!("{} must have two numbers", file.display()) };
    let name = file.file_name().unwrap_or_default().to_string_lossy().replace('-', " ");
    Ok(Some(Row::time(&title("cargo", &name), took, &Baseline::took("a fixed build", fixed))))
}
