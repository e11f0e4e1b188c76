//! Builds the wheel of the Python SDK, and tests it as it is installed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::command::{build_programs, quiet, run};
use crate::machine::{Machine, Missing};
use crate::venv::Venv;
use crate::workspace;

const SOURCE: &str = "./sdk/python";

pub(crate) fn ready(machine: Machine) -> Result<Result<(), Missing>> {
    Ok(Venv::ready(machine)?.and(machine.provide(&[("openssl", "openssl")])?))
}

/// Builds the wheel, and returns its path.
pub(crate) fn wheel(venv: &Venv) -> Result<PathBuf> {
    let folder = workspace::fresh("python/wheel")?;
    quiet(venv.command("pip", &["wheel", "--no-deps", SOURCE, "--wheel-dir"]).arg(&folder))?;
    Ok(fs::read_dir(folder)?.next().context("pip has made no wheel")??.path())
}

/// The long tests add Airflow.
pub(crate) fn test(long: bool) -> Result<()> {
    let group = if long { "long" } else { "test" };
    let venv = Venv::named(group)?;
    install(&venv, &wheel(&venv)?, group)?;
    let programs = build_programs()?;
    let check = |program: &str, arguments: &[&str]| {
        run(venv
            .command(program, arguments)
            .current_dir(workspace::root().join(SOURCE))
            .env("BERTH_TEST_PROGRAMS", &programs)
            .envs(long.then_some(("BERTH_TEST_LONG", "1"))))
    };
    check("ruff", &["format", "--check"])?;
    check("ruff", &["check"])?;
    check("mypy", if long { &[] } else { &["--exclude", "/airflow.py"] })?;
    check("pytest", &["-q"])
}

fn install(venv: &Venv, wheel: &Path, group: &str) -> Result<()> {
    let wheel = wheel.to_string_lossy();
    // Nothing that the wheel needs may need a compiler. Only a new pip knows groups.
    venv.install(&["--only-binary", ":all:", &wheel, "pip>=25.1"])?;
    // The wheel of an earlier run has the same version.
    venv.install(&["--force-reinstall", "--no-deps", &wheel])?;
    venv.install(&["--group", &format!("{SOURCE}/pyproject.toml:{group}")])
}
