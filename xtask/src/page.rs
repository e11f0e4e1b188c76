//! The tests of the page: Node drives a real Chromium against real servers. Only these tests need Node; the build does not.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::command::{build_programs, command, find, quiet, run};
use crate::machine::{Machine, Missing};
use crate::workspace;

/// Programs, each in the Debian package of the same name.
const PROGRAMS: [&str; 3] = ["chromium", "npm", "openssl"];
const MODULES: [&str; 2] = ["playwright-core@1.66.1", "axe-core@4.14.1"];

/// Returns the browser, once all programs are there.
pub(crate) fn browser(machine: Machine) -> Result<Result<PathBuf, Missing>> {
    let lacking: Vec<&str> = PROGRAMS.into_iter().filter(|program| find(program).is_none()).collect();
    if !lacking.is_empty() {
        if !machine.ci {
            return Ok(Err(Missing { what: lacking.join(", "), install: machine.install_command(&lacking) }));
        }
        machine.install(&lacking)?;
    }
    find("chromium").context("chromium was installed and is not there").map(Ok)
}

/// Runs the tests. Their screenshots are in `target/page/screenshots` afterwards.
pub(crate) fn test(browser: &Path, long: bool) -> Result<()> {
    let folder = workspace::target().join("page");
    fs::create_dir_all(&folder)?;
    let install = ["install", "--no-audit", "--no-fund", "--ignore-scripts", "--prefer-offline", "--prefix"];
    quiet(command("npm", &install).arg(&folder).args(MODULES))?;
    let programs = build_programs()?;
    run(command("node", &["--test-reporter=spec", "scheduler/web/tests/all.js"])
        .env("NODE_PATH", folder.join("node_modules"))
        .env("BERTH_TEST_PROGRAMS", programs)
        .env("BERTH_TEST_CHROMIUM", browser)
        .env("BERTH_TEST_SCREENSHOTS", folder.join("screenshots"))
        .envs(long.then_some(("BERTH_TEST_LONG", "1"))))
}
