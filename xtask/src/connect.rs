//! Checks and builds `berth-connect`, which has a Cargo workspace of its own (`docs/design/transfers.md#connectors`).

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::command::{cargo, run};
use crate::host::Host;
use crate::workspace;

pub(crate) const MANIFEST: &str = "--manifest-path=executors/connect/Cargo.toml";
/// The feature with which tests run the code for SQL Server and Oracle against PostgreSQL.
const STAND_IN: &str = "--features=sql-stand-in";

/// Returns the variable that makes Cargo put the binary next to `berth-transfer`.
pub(crate) fn target_dir() -> [(&'static str, OsString); 1] {
    [("CARGO_TARGET_DIR", workspace::target().into())]
}

/// Installs what the drivers need to compile their C and C++ libraries.
pub(crate) fn require(host: &Host) -> Result<()> {
    host.require(&[("c++", "g++"), ("make", "make"), ("pkg-config", "pkg-config")])?;
    if !Path::new("/usr/include/openssl/ssl.h").exists() {
        host.install("OpenSSL's headers", &["libssl-dev"])?;
    }
    Ok(())
}

/// Runs clippy with all drivers.
pub(crate) fn lint() -> Result<()> {
    run(&mut command("clippy", &[STAND_IN, "--all-targets", "--", "-D", "warnings"]))
}

/// Checks that the binary also compiles without the drivers that take longest to build.
pub(crate) fn check_small_build() -> Result<()> {
    run(&mut command("check", &["--no-default-features", "--features=mongodb,parquet"]))
}

/// Builds the binary for tests.
pub(crate) fn build() -> Result<()> {
    run(&mut command("build", &[STAND_IN]))
}

pub(crate) fn run_unit_tests() -> Result<()> {
    run(&mut command("test", &[STAND_IN]))
}

fn command(subcommand: &str, arguments: &[&str]) -> Command {
    let mut command = cargo(&[subcommand, MANIFEST]);
    command.args(arguments).envs(target_dir());
    command
}
