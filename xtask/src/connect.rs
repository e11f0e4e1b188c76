//! Checks and builds `berth-connect`, which has a Cargo workspace of its own (ADR 89).

use std::ffi::OsString;
use std::process::Command;

use anyhow::Result;

use crate::command::{cargo, run};
use crate::workspace;

pub(crate) const MANIFEST: &str = "--manifest-path=executors/connect/Cargo.toml";
/// The feature with which tests run the code for SQL Server and Oracle against PostgreSQL.
const STAND_IN: &str = "--features=sql-stand-in";

/// Returns the variable that makes Cargo put the binary next to `berth-transfer`.
pub(crate) fn target_dir() -> [(&'static str, OsString); 1] {
    [("CARGO_TARGET_DIR", workspace::target().into())]
}

pub(crate) fn lint() -> Result<()> {
    run(&mut command("fmt", &["--", "--check"]))?;
    run(&mut command("clippy", &[STAND_IN, "--all-targets", "--", "-D", "warnings"]))
}

/// Builds the binary, and runs its unit tests.
pub(crate) fn build_and_test() -> Result<()> {
    run(&mut command("build", &[STAND_IN]))?;
    run(&mut command("test", &[STAND_IN]))
}

/// Builds the binary without the drivers that take longest to compile.
pub(crate) fn build_core() -> Result<()> {
    run(&mut command("build", &["--no-default-features", "--features=mongodb,parquet"]))
}

pub(crate) fn build_release() -> Result<()> {
    run(&mut command("build", &["--release"]))
}

fn command(subcommand: &str, arguments: &[&str]) -> Command {
    let mut command = cargo(&[subcommand, MANIFEST]);
    command.args(arguments).envs(target_dir());
    command
}
