//! `cargo xtask bench trace`: replays a workload in simulated time through Berth's state machine and planner, and
//! through the standard algorithms. The results do not depend on the host. See `docs/reference/scheduling-quality.md`.

mod baseline;
mod replay;
mod report;
#[cfg(test)]
mod tests;
mod workload;

use anyhow::{Context, Result, bail};

use baseline::Algorithm;
use workload::Workload;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let workload = match arguments.as_slice() {
        [] => workload::generate(),
        [path] if !path.starts_with('-') => read(path).with_context(|| format!("cannot read {path}"))?,
        _ => bail!("usage: cargo xtask bench trace [FILE]"),
    };

    let schedules = [
        ("Berth", replay::run(&workload, false)?),
        ("guarantees", replay::run(&workload, true)?),
        ("FCFS", baseline::run(&workload, Algorithm::Fcfs)),
        ("EASY", baseline::run(&workload, Algorithm::Easy)),
        ("EASY exact", baseline::run(&workload, Algorithm::EasyExact)),
        ("DRF", baseline::run(&workload, Algorithm::Drf)),
    ];
    println!("{}", report::render(&workload, &schedules));
    println!(
        "guarantees: Berth, with an equal part of the cluster guaranteed to each tenant, so that it preempts."
    );
    println!(
        "EASY exact: EASY, told each job's true duration. No other column is told more than the timeouts."
    );
    Ok(())
}

fn read(path: &str) -> Result<Workload> {
    workload::parse(&String::from_utf8_lossy(&std::fs::read(path)?))
}
