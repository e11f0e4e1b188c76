//! The programs of the packages. Zig links them against an older glibc than that of this machine.

use std::collections::BTreeSet;
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::command::{cargo, command, quiet, run};
use crate::setup::Venv;
use crate::workspace;

/// Each program with its crate. `berth` finds the others beside itself.
pub(super) const PROGRAMS: &[(&str, &str)] =
    &[("berth", "berth-cli"), ("berth-transfer", "berth-transfer"), ("berth-search", "berth-search")];
/// The programs run on glibc 2 from this minor version on.
const GLIBC_MINOR: u32 = 28;
const ZIG: [&str; 2] = ["cargo-zigbuild==0.24.1", "ziglang==0.17.1"];

/// Returns the folder of the programs.
pub(super) fn build(profile: &str) -> Result<PathBuf> {
    let venv = Venv::named("dist")?;
    venv.install(&ZIG)?;
    let target = format!("{ARCH}-unknown-linux-gnu");
    run(venv
        .command("cargo-zigbuild", &["zigbuild", "--locked", "--profile", profile])
        .arg(format!("--target={target}.2.{GLIBC_MINOR}"))
        .args(crates())
        .env("CARGO_ZIGBUILD_PYTHON_PATH", venv.programs().join("python")))?;
    let folder = workspace::target().join(target).join(if profile == "dev" { "debug" } else { profile });
    let needed = glibc_minor(&folder)?;
    ensure!(needed <= GLIBC_MINOR, "the programs need glibc 2.{needed}, and must run on 2.{GLIBC_MINOR}");
    Ok(folder)
}

/// The minor version of glibc that the programs in a folder need.
pub(super) fn glibc_minor(folder: &Path) -> Result<u32> {
    let headers =
        quiet(command("objdump", &["-p"]).args(PROGRAMS.iter().map(|(name, _)| folder.join(name))))?;
    let minor = |word: &str| word.strip_prefix("GLIBC_2.")?.split('.').next()?.parse().ok();
    Ok(headers.split_whitespace().filter_map(minor).max().unwrap_or(0))
}

/// A line for each library in the programs, with its version and its licence.
pub(super) fn libraries() -> Result<String> {
    let tree = ["tree", "--edges=normal,no-proc-macro", "--prefix=none", "--format={p}: {l}"];
    let tree = quiet(cargo(&tree).args(crates()))?;
    let others = tree.lines().filter(|line| !line.is_empty() && !line.starts_with("berth-"));
    let lines: BTreeSet<String> = others.map(|line| format!("{}\n", line.trim_end_matches(" (*)"))).collect();
    Ok(lines.into_iter().collect())
}

fn crates() -> impl Iterator<Item = &'static str> {
    PROGRAMS.iter().flat_map(|(_, name)| ["--package", name])
}
