//! Formats the Markdown files with mdformat, whose settings are in `.mdformat.toml`.

use anyhow::{Context as _, Result, ensure};

use crate::command::{command, quiet};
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
    run_mdformat(&["--check"])
        .context("cannot confirm the format of the Markdown files; run `cargo xtask fmt`")
}

pub(super) fn format() -> Result<()> {
    run_mdformat(&[])
}

/// Installs mdformat, and runs it on all handwritten pages.
fn run_mdformat(options: &[&str]) -> Result<()> {
    let venv = Venv::named("markdown")?;
    venv.install(&MDFORMAT)?;

    let pages = quiet(&mut command("git", &["ls-files", "*.md"]))?;
    let pages = pages.lines().filter(|page| !GENERATED.contains(page));

    // The command line has hundreds of paths, so it is not printed.
    let status = venv.command("mdformat", options).args(pages).status().context("cannot start mdformat")?;
    ensure!(status.success(), "mdformat failed: {status}");
    Ok(())
}
