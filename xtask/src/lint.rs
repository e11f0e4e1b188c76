//! `cargo xtask lint`: checks the formatting, the dependency graph, the `.proto` files, clippy's lints in both
//! workspaces, the Python code and the web UI.
//! `cargo xtask fmt` formats the Rust and Markdown files.
//!
//! These checks are not part of `cargo xtask test`, so that a newer clippy cannot fail a user's tests.

mod features;
mod layers;
mod markdown;
mod python;
mod web_ui;

use anyhow::{Result, ensure};

use crate::command::{cargo, command, run as run_command};
use crate::connect;
use crate::host::Host;
use crate::setup::Venv;

type Check = fn() -> Result<()>;

const BUF: &str = "@bufbuild/buf@1.76.0";

const CHECKS: [(&str, Check); 9] = [
    ("formatting", check_formatting),
    ("Markdown", markdown::check),
    ("layers", layers::check),
    ("features", features::check),
    ("protobuf", run_buf),
    ("clippy", run_clippy),
    ("clippy: berth-connect", connect::lint),
    ("Python", python::check),
    ("web UI", web_ui::check),
];

/// Runs all checks, even if one fails.
pub(crate) fn run(host: &Host) -> Result<()> {
    // Without npm, Python or a C++ compiler, the checks that use them fail below, and the others still run.
    for installed in [host.require(&[("npm", "npm")]), Venv::require(host), connect::require(host)] {
        if let Err(error) = installed {
            eprintln!("{error:#}");
        }
    }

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

pub(crate) fn format(host: &Host) -> Result<()> {
    run_command(&mut cargo(&["fmt", "--all"]))?;
    run_command(&mut cargo(&["fmt", connect::MANIFEST]))?;

    Venv::require(host)?;
    markdown::format()
}

fn check_formatting() -> Result<()> {
    run_command(&mut cargo(&["fmt", "--all", "--", "--check"]))?;
    run_command(&mut cargo(&["fmt", connect::MANIFEST, "--", "--check"]))
}

fn run_buf() -> Result<()> {
    let mut npm =
        command("npm", &["exec", "--yes", "--ignore-scripts", "--prefer-offline", "--package", BUF]);
    run_command(npm.args(["--", "buf", "lint", "proto/api/proto"]))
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
