//! Runs `scheduler/web/lint.js`, which checks the web UI's types, lints and vendored libraries (`docs/design/interfaces.md`).

use std::fs;

use anyhow::Result;

use crate::command::{cargo, command, program, quiet, run};
use crate::workspace;

pub(super) fn check() -> Result<()> {
    // Work on a copy, so that the packages and the generated types stay out of the source tree.
    let dir = workspace::fresh_dir("web-lint")?;
    quiet(command("cp", &["-R", "scheduler/web/."]).arg(&dir))?;

    // With `--workspace`, the crates have the same features as in the tests, which reuse them.
    run(&mut cargo(&["build", "--workspace", "--example", "openapi"]))?;
    let document = quiet(&mut program(&workspace::target().join("debug/examples/openapi")))?;
    fs::write(dir.join("openapi.json"), document)?;

    let install = ["ci", "--include=dev", "--no-audit", "--no-fund", "--ignore-scripts", "--prefer-offline"];
    quiet(command("npm", &install).current_dir(&dir))?;
    run(command("node", &["lint.js"]).current_dir(&dir))
}
