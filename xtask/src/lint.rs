//! `cargo xtask lint`: checks the formatting, the dependency graph, clippy's lints and the web UI.
//!
//! These checks are not part of `cargo xtask test`, so that a newer clippy cannot fail a user's tests.

mod features;
mod layers;
mod web_ui;

use anyhow::{Result, ensure};

use crate::command::{cargo, run as run_command};
use crate::connect;

type Check = fn() -> Result<()>;

const CHECKS: [(&str, Check); 5] = [
    ("formatting", check_formatting),
    ("layers", layers::check),
    ("features", features::check),
    ("clippy", run_clippy),
    ("web UI", web_ui::check),
];

/// Runs all checks, even if one fails.
pub(crate) fn run() -> Result<()> {
    let mut failed = Vec::new();
    for (name, check) in CHECKS {
        println!("\n==> {name}");
        if let Err(error) = check() {
            eprintln!("{error:#}");
            failed.push(name);
        }
    }
    ensure!(failed.is_empty(), "these checks failed: {}", failed.join(", "));
    Ok(())
}

fn check_formatting() -> Result<()> {
    run_command(&mut cargo(&["fmt", "--all", "--", "--check"]))?;
    run_command(&mut cargo(&["fmt", connect::MANIFEST, "--", "--check"]))
}

fn run_clippy() -> Result<()> {
    run_command(&mut cargo(&[
        "clippy",
        "--workspace",
        "--all-targets",
        "--keep-going",
        "--",
        "-D",
        "warnings",
    ]))
}
