//! Checks and tests the client build: `berth` without the server, the agent and the sandbox (`docs/design/building.md`).

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use crate::command::{cargo, command, quiet, run};
use crate::dist::binaries::{install_zig, zigbuild};
use crate::host::{Host, Missing};
use crate::setup::Venv;
use crate::workspace;

/// The Cargo arguments that select the client build.
pub(crate) const ARGUMENTS: [&str; 3] = ["--locked", "--package=berth-cli", "--no-default-features"];
const MACOS: &str = "aarch64-apple-darwin";

/// Returns a separate target directory, so that the client does not replace the full `berth`.
fn target_dir() -> PathBuf {
    workspace::target().join("client")
}

/// Builds the client for this host, and uses it alone and with a cluster of the full build.
pub(crate) fn test() -> Result<()> {
    run(cargo(&["build"]).args(ARGUMENTS).env("CARGO_TARGET_DIR", target_dir()))?;
    let client = target_dir().join("debug/berth");
    let full = workspace::target().join("debug/berth");
    run(command("bash", &["tests/client/offline"]).arg(&client))?;
    run(command("bash", &["tests/client/cluster"]).args([client, full]))
}

/// Packages the Rust SDK and the API crate, and builds them from their archives, as `cargo publish` would.
pub(crate) fn package_crates() -> Result<()> {
    // Within one call, Cargo resolves the SDK's dependency to the archive that it has just made.
    let mut package = cargo(&["package", "--allow-dirty", "--package=berth-api", "--package=berth-client"]);
    run(package.env("CARGO_TARGET_DIR", target_dir()))
}

/// Installs Rust's standard library for macOS, if installing is allowed.
pub(crate) fn require_macos_target(host: &Host) -> Result<()> {
    let libraries = quiet(&mut command("rustc", &["--print=target-libdir", "--target", MACOS]))?;
    if !Path::new(libraries.trim()).exists() {
        if !host.may_install {
            bail!(Missing {
                what: "Rust's macOS target".to_owned(),
                remedy: format!("rustup target add {MACOS}")
            });
        }
        quiet(&mut command("rustup", &["target", "add", MACOS]))?;
    }
    Venv::require(host)
}

/// Runs clippy for macOS, with Zig as the C compiler. Linking would need the `CoreFoundation` framework from Apple's SDK.
pub(crate) fn check_for_macos() -> Result<()> {
    let mut clippy = zigbuild(&install_zig()?, &["clippy", "--target", MACOS]);
    run(clippy.args(ARGUMENTS).args(["--", "-D", "warnings"]).env("CARGO_TARGET_DIR", target_dir()))
}
