//! The steps of the `simulation` suite, which use larger sizes and a partly optimized build.

use std::env;
use std::ffi::OsString;

use anyhow::Result;

use super::executables;
use crate::bench::{SIMULATION_PROFILE, simulate};
use crate::command::run;

/// How long the simulator tries fresh seeds, in seconds: by default, and with `--long`.
const FRESH_SECONDS: [&str; 2] = ["60", "3600"];
/// The slowest property tests: their crate, their module, and their full number of cases.
const RANDOM_COMMANDS: [(&str, &str, u32); 3] = [
    ("berth_state", "apply::tests::random::", 200),
    ("berth_state", "lineage::tests::random::", 60),
    ("berth_planner", "placement::tests::random::", 256),
];

/// Reruns the Raft driver's randomized tests with the full set of seeds. The other suites run a few of them.
pub(super) fn test_raft_seeds() -> Result<()> {
    let executables = executables::build(&["--tests"])?;
    let mut raft = executables::find(&executables, "berth_raft")?.run_tests();
    run(raft.arg("driver::").env("BERTH_TEST_SIZE", size()))
}

/// Reruns the slowest property tests with all of their cases. The `exhaustive` suite runs a quarter of them.
pub(super) fn test_random_commands() -> Result<()> {
    let executables = executables::build(&["--tests"])?;
    for (target, module, cases) in RANDOM_COMMANDS {
        let mut tests = executables::find(&executables, target)?.run_tests();
        run(tests.arg(module).env("PROPTEST_CASES", cases.to_string()))?;
    }
    Ok(())
}

/// Reruns the generated histories of scheduled jobs for whole years. The crate tests run a few weeks.
pub(super) fn test_histories() -> Result<()> {
    let executables = executables::build(&[&SIMULATION_PROFILE[..], &["--test", "histories"]].concat())?;
    let mut histories = executables::find(&executables, "histories")?.run_tests();
    run(histories.env("BERTH_TEST_SIZE", size()))
}

/// Reruns the generated clusters with a hundred times as many seeds as the crate tests.
pub(super) fn test_clusters() -> Result<()> {
    let executables = executables::build(&[&SIMULATION_PROFILE[..], &["--test", "clusters"]].concat())?;
    let mut clusters = executables::find(&executables, "clusters")?.run_tests();
    run(clusters.env("BERTH_TEST_SIZE", size()))
}

pub(super) fn test_fixed_seeds() -> Result<()> {
    run_optimized(&["--skip", "injected_bugs::"])
}

pub(super) fn test_injected_bugs() -> Result<()> {
    run_optimized(&["--include-ignored", "injected_bugs::"])
}

pub(super) fn test_fresh_seeds() -> Result<()> {
    simulate(&["--explore", FRESH_SECONDS[usize::from(size() == "long")]])
}

fn run_optimized(arguments: &[&str]) -> Result<()> {
    let executables = executables::build(&[&SIMULATION_PROFILE[..], &["--test", "simulation"]].concat())?;
    let mut simulation = executables::find(&executables, "simulation")?.run_tests();
    run(simulation.args(arguments).env("BERTH_TEST_SIZE", size()))
}

fn size() -> OsString {
    env::var_os("BERTH_TEST_SIZE").unwrap_or_else(|| "full".into())
}
