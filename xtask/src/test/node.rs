//! Node.js tests against real servers: the web UI in Chromium, and the Go and TypeScript examples.

use std::fs;

use anyhow::Result;

use crate::command::{command, quiet, run};
use crate::workspace;

const BROWSER_MODULES: [&str; 2] = ["playwright-core@1.66.1", "axe-core@4.14.1"];

/// Runs one script of `scheduler/web/tests`. Screenshots are written to `target/web/screenshots`.
pub(super) fn test_web_ui(script: &str) -> Result<()> {
    let dir = workspace::target().join("web");
    fs::create_dir_all(&dir)?;
    let install = ["install", "--no-audit", "--no-fund", "--ignore-scripts", "--prefer-offline", "--prefix"];
    let lock = workspace::lock("web")?;
    quiet(command("npm", &install).arg(&dir).args(BROWSER_MODULES))?;
    drop(lock);
    run(command("node", &["--test-reporter=spec", &format!("scheduler/web/tests/{script}")])
        .env("NODE_PATH", dir.join("node_modules"))
        .env("BERTH_TEST_SCREENSHOTS", dir.join("screenshots")))
}

pub(super) fn test_sdk_examples() -> Result<()> {
    run(&mut command("node", &["--test-reporter=spec", "sdk/tests/examples.mjs"]))
}
