//! Node.js tests against real servers: the web UI in Chromium, and clients that stock tools generate.

use std::fs;

use anyhow::Result;

use crate::command::{command, quiet, run};
use crate::setup::Venv;
use crate::workspace;

const BROWSER_MODULES: [&str; 2] = ["playwright-core@1.66.1", "axe-core@4.14.2"];
const GRPC_PACKAGES: [&str; 2] = ["grpcio-tools==1.86.1", "grpcio-status==1.86.1"];

/// Installs the modules that drive the browser.
pub(crate) fn install_browser_modules() -> Result<()> {
    let dir = workspace::target().join("web");
    fs::create_dir_all(&dir)?;
    let install = ["install", "--no-audit", "--no-fund", "--ignore-scripts", "--prefer-offline", "--prefix"];
    quiet(command("npm", &install).arg(&dir).args(BROWSER_MODULES)).map(drop)
}

/// Runs one script of `scheduler/web/tests`. Screenshots are written to `target/web/screenshots`.
pub(super) fn test_web_ui(script: &str) -> Result<()> {
    let dir = workspace::target().join("web");
    run(command("node", &["--test-reporter=spec", &format!("scheduler/web/tests/{script}")])
        .env("NODE_PATH", dir.join("node_modules"))
        .env("BERTH_TEST_SCREENSHOTS", dir.join("screenshots")))
}

pub(super) fn test_sdk_examples() -> Result<()> {
    let venv = Venv::named("grpcio")?;
    venv.install(&GRPC_PACKAGES)?;

    run(command("node", &["--test-reporter=spec", "sdk/tests/examples.mjs"])
        .env("BERTH_TEST_GRPC_PYTHON", venv.bin_dir().join("python")))
}
