//! Formats the Markdown files with mdformat, whose settings are in `.mdformat.toml`.

use std::process::Command;

use anyhow::{Context as _, Result};

use crate::command::{command, quiet, run};
use crate::setup::Venv;

const MDFORMAT: [&str; 2] = ["mdformat==1.0.0", "mdformat-gfm==1.0.0"];

/// The pages that tests generate, and compare with the code byte for byte.
const GENERATED: [&str; 6] = [
    "docs/reference/commands.md",
    "docs/reference/methods.md",
    "docs/reference/metrics.md",
    "docs/reference/python.md",
    "docs/reference/settings.md",
    "docs/reference/spec.md",
];

pub(super) fn check() -> Result<()> {
    run(mdformat()?.arg("--check")).context("some Markdown files are not formatted; run `cargo xtask fmt`")
}

pub(super) fn format() -> Result<()> {
    run(&mut mdformat()?)
}

/// Installs mdformat, and returns the command that formats all handwritten pages.
fn mdformat() -> Result<Command> {
    let venv = Venv::named("markdown")?;
    venv.install(&MDFORMAT)?;

    let pages = quiet(&mut command("git", &["ls-files", "*.md"]))?;
    let mut mdformat = venv.command("mdformat", &[]);
    mdformat.args(pages.lines().filter(|page| !GENERATED.contains(page)));
    Ok(mdformat)
}
