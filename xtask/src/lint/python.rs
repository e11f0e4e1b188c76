//! Lints the Python SDK, its tests and the scripts that record releases with ruff, and checks their source with mypy.

use anyhow::Result;

use crate::test::python::run_tools;

/// The scripts that record a release, relative to the SDK's directory. They share its settings.
const RECORDING_SCRIPTS: &str = "../../tests/releases/record";

pub(super) fn check() -> Result<()> {
    let tools: [&[&str]; 4] = [
        &["ruff", "format", "--check", "--config", "pyproject.toml", ".", RECORDING_SCRIPTS],
        &["ruff", "check", "--config", "pyproject.toml", ".", RECORDING_SCRIPTS],
        // The `airflow` suite checks the operator, against a real Airflow.
        &["mypy", "--exclude", "/airflow.py", "src"],
        &["mypy", RECORDING_SCRIPTS],
    ];
    run_tools("tools", &tools)
}
