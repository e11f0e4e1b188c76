//! `cargo xtask bench` and `cargo xtask sim`: build and start the programs behind them.

use anyhow::{Result, bail};

use crate::command::{cargo, command, run as run_command};
use crate::durations;
use crate::machine::Machine;
use crate::stores::{self, Programs};
use crate::workspace;

const BENCHMARKS: [&str; 13] = [
    "all",
    "array",
    "cluster",
    "copies",
    "fires",
    "footprint",
    "launch",
    "log",
    "placement",
    "lineage",
    "search",
    "state",
    "time",
];
/// With `all`: measures README's first build too, which takes minutes.
const BUILD: &str = "--build";

/// Runs a benchmark, or all, built with the profile of the packages.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let name = match arguments.first() {
        Some(name) if BENCHMARKS.contains(&name.as_str()) => name.as_str(),
        Some(name) => bail!("unknown benchmark {name}; there are {}", BENCHMARKS.join(", ")),
        None => bail!("name a benchmark: {}", BENCHMARKS.join(", ")),
    };
    let (build, arguments): (Vec<String>, Vec<String>) =
        arguments.iter().cloned().partition(|argument| name == "all" && argument == BUILD);
    if !build.is_empty() {
        durations::first_build()?;
    }
    // Copies are measured with stores, as far as they are here.
    let stores =
        if ["all", "copies"].contains(&name) { stores::here(Machine::here())?.0 } else { Vec::new() };
    // The benchmarks start real servers and agents, which are the product's own binary.
    run_built(
        &[
            "--release",
            "--bin",
            "berth",
            "--bin",
            "berth-transfer",
            "--bin",
            "berth-search",
            "--bin",
            "berth-bench",
        ],
        "release/berth-bench",
        &arguments,
        stores,
    )
}

pub(crate) fn simulate(arguments: &[String]) -> Result<()> {
    run_built(&["--bin", "sim"], "debug/sim", arguments, Vec::new())
}

/// Builds with the features of the whole workspace, so that libraries are compiled once for all programs.
/// Then starts one of the programs.
fn run_built(build: &[&str], program: &str, arguments: &[String], variables: Programs) -> Result<()> {
    run_command(cargo(&["build", "--quiet", "--workspace"]).args(build))?;
    let program = workspace::target().join(program);
    run_command(command(&program.to_string_lossy(), &[]).args(arguments).envs(variables))
}
