//! Builds the Python SDK's wheel, installs it into a virtual environment and tests it there.

use anyhow::Result;

use crate::command::run;
use crate::dist::{PYTHON_SOURCE, build_wheel};
use crate::setup::Venv;
use crate::workspace;

const GUIDE_TEST: &str = "tests/test_guide.py";
const AIRFLOW_TEST: &str = "tests/test_airflow.py";

/// Runs the code blocks in the SDK guide.
pub(super) fn test_guide() -> Result<()> {
    run_tools("tools", &[&["pytest", "-q", GUIDE_TEST]])
}

pub(super) fn test_sdk() -> Result<()> {
    run_tools("test", &[&["pytest", "-q", "--ignore", GUIDE_TEST, "--ignore", AIRFLOW_TEST]])
}

pub(super) fn test_airflow() -> Result<()> {
    run_tools("airflow", &[&["mypy"], &["pytest", "-q", AIRFLOW_TEST]])
}

/// Installs the wheel and a dependency group of `pyproject.toml`, then runs each command line.
pub(crate) fn run_tools(group: &str, tools: &[&[&str]]) -> Result<()> {
    // Building the wheel regenerates source files that the tools of another step may be reading.
    let _lock = workspace::lock("python")?;
    let venv = if group == "airflow" { Venv::with_previous_python(group)? } else { Venv::named("test")? };
    let wheel = build_wheel(&venv)?;
    let wheel = wheel.to_string_lossy();
    // The SDK must install without a compiler.
    venv.install(&["--only-binary", ":all:", &wheel])?;
    // Force reinstallation, because a wheel from an earlier run has the same version.
    venv.install(&["--force-reinstall", "--no-deps", &wheel])?;
    venv.install(&["--group", &format!("{PYTHON_SOURCE}/pyproject.toml:{group}")])?;
    tools.iter().try_for_each(|words| {
        let mut tool = venv.command(words[0], &words[1..]);
        run(tool.current_dir(workspace::root().join(PYTHON_SOURCE)))
    })
}
