//! Builds the release binaries. Zig links them against an older glibc than the host's.

use std::collections::BTreeSet;
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::command::{cargo, command, quiet, run};
use crate::setup::Venv;
use crate::{connect, workspace};

/// The binaries. They look for each other in their own directory.
pub(super) const BINARIES: [&str; 4] = ["berth", "berth-transfer", "berth-search", "berth-connect"];
/// The Cargo arguments that select the crates of the binaries, for each workspace.
const CRATES: [&[&str]; 2] = [
    &["--package=berth-cli", "--package=berth-transfer", "--package=berth-search"],
    &[connect::MANIFEST, "--features=vendored"],
];
/// Minor version of the oldest supported glibc 2.x.
const GLIBC_MINOR: u32 = 28;
const ZIG: [&str; 2] = ["cargo-zigbuild==0.24.1", "ziglang==0.17.1"];

/// Builds the binaries and returns their directory.
pub(super) fn build(profile: &str) -> Result<PathBuf> {
    let venv = Venv::named("dist")?;
    venv.install(&ZIG)?;
    let target = format!("{ARCH}-unknown-linux-gnu");
    for crates in CRATES {
        run(venv
            .command("cargo-zigbuild", &["zigbuild", "--locked", "--profile", profile])
            .arg(format!("--target={target}.2.{GLIBC_MINOR}"))
            .args(crates)
            .envs(connect::target_dir())
            .env("CARGO_ZIGBUILD_PYTHON_PATH", venv.bin_dir().join("python")))?;
    }
    let dir = workspace::target().join(target).join(if profile == "dev" { "debug" } else { profile });
    let needed = glibc_minor(&dir)?;
    ensure!(needed <= GLIBC_MINOR, "the binaries require glibc 2.{needed}, but must run on 2.{GLIBC_MINOR}");
    Ok(dir)
}

/// Returns the minor glibc version that the binaries in a directory require.
pub(super) fn glibc_minor(dir: &Path) -> Result<u32> {
    let headers = quiet(command("objdump", &["-p"]).args(BINARIES.map(|name| dir.join(name))))?;
    let minor = |word: &str| word.strip_prefix("GLIBC_2.")?.split('.').next()?.parse().ok();
    Ok(headers.split_whitespace().filter_map(minor).max().unwrap_or(0))
}

/// Lists the third-party crates in the binaries, one per line with version and license.
pub(super) fn libraries() -> Result<String> {
    let tree = ["tree", "--edges=normal,no-proc-macro", "--prefix=none", "--format={p}: {l}"];
    let trees = CRATES.iter().map(|crates| quiet(cargo(&tree).args(*crates))).collect::<Result<Vec<_>>>()?;
    let others = trees
        .iter()
        .flat_map(|tree| tree.lines())
        .filter(|line| !line.is_empty() && !line.starts_with("berth-"));
    let lines: BTreeSet<String> = others.map(|line| format!("{}\n", line.trim_end_matches(" (*)"))).collect();
    Ok(lines.into_iter().collect())
}
