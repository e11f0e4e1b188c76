//! Builds the release binaries for packages, benchmarks and instruction counts, which all share one build.
//!
//! Zig links them against an older glibc than the host's.

use std::collections::BTreeSet;
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::command::{cargo, command, quiet, run};
use crate::setup::Venv;
use crate::{connect, workspace};

/// The binaries of the main workspace.
pub(crate) const MAIN: [&str; 3] = ["berth", "berth-transfer", "berth-search"];
/// The binary that has a workspace of its own.
pub(crate) const CONNECT: &str = "berth-connect";
/// All packaged binaries. They look for each other in their own directory.
pub(super) const BINARIES: [&str; 4] = [MAIN[0], MAIN[1], MAIN[2], CONNECT];
const CONNECT_ARGUMENTS: &[&str] = &[connect::MANIFEST, "--features=vendored"];
/// The arguments of `cargo tree` that select the crates in the packaged binaries.
const CRATES: [&[&str]; 3] = [
    &["--package=berth-cli", "--package=berth-transfer", "--package=berth-search"],
    CONNECT_ARGUMENTS,
    // OpenSSL is linked into `berth-connect`, although the crate with its source is only a build dependency.
    &[connect::MANIFEST, "--features=vendored", "--edges=build", "--invert=openssl-src", "--depth=0"],
];
/// Minor version of the oldest supported glibc 2.x.
const GLIBC_MINOR: u32 = 28;
/// The crates whose manifests name only a license file, each with the SPDX identifier of that file.
const LICENSE_FILES: [(&str, &str); 1] = [("webpki v0.22.4", "ISC")];
const ZIG: [&str; 2] = ["cargo-zigbuild==0.25.1", "ziglang==0.17.1"];

/// Installs Zig and `cargo-zigbuild`, and returns their environment.
pub(crate) fn install_zig() -> Result<Venv> {
    let venv = Venv::named("dist")?;
    venv.install(&ZIG)?;
    Ok(venv)
}

/// Builds a Cargo command that uses Zig as the C compiler and the linker.
pub(crate) fn zigbuild(venv: &Venv, arguments: &[&str]) -> Command {
    let mut command = venv.command("cargo-zigbuild", arguments);
    command.env("CARGO_ZIGBUILD_PYTHON_PATH", venv.bin_dir().join("python"));
    command
}

/// Builds the named binaries, and returns their directory.
pub(crate) fn build(profile: &str, names: &[&str]) -> Result<PathBuf> {
    let venv = install_zig()?;
    let target = format!("{ARCH}-unknown-linux-gnu");
    let compile = || {
        let mut build = zigbuild(&venv, &["zigbuild", "--locked", "--profile", profile]);
        build.arg(format!("--target={target}.2.{GLIBC_MINOR}")).envs(connect::target_dir());
        build
    };

    let main = names.iter().filter(|name| **name != CONNECT);
    run(compile().arg("--workspace").args(main.flat_map(|name| ["--bin", name])))?;
    if names.contains(&CONNECT) {
        run(compile().args(CONNECT_ARGUMENTS))?;
    }

    let profile_dir = if profile == "dev" { "debug" } else { profile };
    Ok(workspace::target().join(target).join(profile_dir))
}

/// Builds all packaged binaries, checks that they run on the oldest supported glibc, and returns their directory.
pub(super) fn build_all(profile: &str) -> Result<PathBuf> {
    let dir = build(profile, &BINARIES)?;
    let needed = glibc_minor(&dir)?;
    ensure!(needed <= GLIBC_MINOR, "the binaries require glibc 2.{needed}, but must run on 2.{GLIBC_MINOR}");
    Ok(dir)
}

/// Copies a binary from `built` to `bin`, and moves its line tables to `NAME.debug` in `debug`. The copy keeps its symbol
/// table for backtraces, and links to that file, so that debuggers and profilers find it (see "Separate Debug Files" in the
/// GDB manual).
pub(crate) fn split(name: &str, built: &Path, bin: &Path, debug: &Path) -> Result<()> {
    let original = built.join(name);
    let line_tables = debug.join(format!("{name}.debug"));
    quiet(command("objcopy", &["--only-keep-debug"]).args([&original, &line_tables]))?;

    let mut strip = command("objcopy", &["--strip-debug", "--add-gnu-debuglink"]);
    quiet(strip.args([line_tables, original, bin.join(name)])).map(drop)
}

/// Returns the minor glibc version that the binaries in a directory require.
pub(super) fn glibc_minor(dir: &Path) -> Result<u32> {
    glibc_minor_of(dir, &BINARIES)
}

/// Like [`glibc_minor`], for only the named binaries.
pub(super) fn glibc_minor_of(dir: &Path, names: &[&str]) -> Result<u32> {
    let headers = quiet(command("objdump", &["-p"]).args(names.iter().map(|name| dir.join(name))))?;
    let minor = |word: &str| word.strip_prefix("GLIBC_2.")?.split('.').next()?.parse().ok();
    Ok(headers.split_whitespace().filter_map(minor).max().unwrap_or(0))
}

/// Lists the third-party crates in the binaries, one per line with version and license.
pub(super) fn libraries() -> Result<String> {
    let tree = ["tree", "--edges=normal,no-proc-macro", "--prefix=none", "--format={p}: {l}"];
    let trees = CRATES.iter().map(|crates| quiet(cargo(&tree).args(*crates))).collect::<Result<Vec<_>>>()?;

    // The workspace's own crates are listed with their paths.
    let third_party =
        trees.iter().flat_map(|tree| tree.lines()).filter(|line| !line.is_empty() && !line.contains(" (/"));
    let lines = third_party.map(with_license).collect::<Result<BTreeSet<_>>>()?;
    Ok(lines.into_iter().collect())
}

/// Converts a line of `cargo tree` to `NAME vVERSION: LICENSE` and a newline. Fails if the license is unknown.
fn with_license(line: &str) -> Result<String> {
    let line = line.trim_end_matches("(*)").trim_end();
    let Some(package) = line.strip_suffix(':') else { return Ok(format!("{line}\n")) };

    let (_, license) = LICENSE_FILES.iter().find(|(known, _)| *known == package).with_context(|| {
        format!("cannot find the license of {package}; read its license file, and add it to LICENSE_FILES")
    })?;
    Ok(format!("{package}: {license}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_library_has_a_license() {
        assert_eq!(with_license("a v1.0.0: MIT (*)").unwrap(), "a v1.0.0: MIT\n");
        assert_eq!(with_license("webpki v0.22.4:  (*)").unwrap(), "webpki v0.22.4: ISC\n");
        with_license("b v1.0.0: ").unwrap_err();
    }
}
