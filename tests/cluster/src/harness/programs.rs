//! Builds the binaries under test, once per process.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};

/// The path of a binary. The first call builds all of them.
pub(crate) fn program(name: &str) -> PathBuf {
    static DIR: OnceLock<PathBuf> = OnceLock::new();
    DIR.get_or_init(binary_dir).join(name)
}

/// The root of the repository.
pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/cluster")
}

/// A command for a binary, without the `BERTH_*` variables of the test's environment.
pub(crate) fn command(name: &str) -> Command {
    command_at(&program(name))
}

/// Like [`command`], for a binary at any path.
pub(crate) fn command_at(program: &Path) -> Command {
    let mut command = Command::new(program);
    remove_variables(&mut command, &["BERTH_"]);
    command
}

/// Returns the variables with which an agent runs tasks on this host. As root, it needs permission to do without isolation.
pub(crate) fn agent_policy() -> Vec<(&'static str, &'static str)> {
    if !berth_test_support::is_root_without_sandboxes() {
        return Vec::new();
    }
    vec![("BERTH_POLICY_NO_SANDBOX", "true"), ("BERTH_POLICY_HOST_NETWORK", "true")]
}

/// Copies a binary into `dir`, where other users can run it, and returns its new path.
///
/// A separate process writes the copy. If this one did, a child that another test forks would inherit the open file, and
/// running the copy would fail with `ETXTBSY` until that child has called `exec`.
pub(crate) fn install(name: &str, dir: &Path) -> Result<PathBuf> {
    let output = Command::new("cp").arg(program(name)).arg(dir).output().context("cannot run cp")?;
    ensure!(output.status.success(), "cannot copy {name}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(dir.join(name))
}

/// Compiles a C23 program or library to `target`.
pub(crate) fn compile_c(source: &str, flags: &[&str], target: &Path) -> Result<()> {
    let file = target.with_extension("c");
    fs::write(&file, source)?;
    let mut cc = Command::new("cc");
    cc.arg("-std=gnu23").args(flags).arg("-o").arg(target).arg(file);
    let output = cc.output().context("cannot run cc")?;
    ensure!(output.status.success(), "cc failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn remove_variables(command: &mut Command, prefixes: &[&str]) {
    for (key, _) in env::vars_os() {
        if prefixes.iter().any(|prefix| key.to_string_lossy().starts_with(prefix)) {
            command.env_remove(key);
        }
    }
}

fn binary_dir() -> PathBuf {
    if let Some(dir) = env::var_os("BERTH_TEST_PROGRAMS") {
        return dir.into();
    }
    let status = build(repository()).arg("--bins").status().expect("cannot run cargo");
    assert!(status.success(), "cannot build the binaries: {status}");
    output_dir()
}

/// The directory into which Cargo builds binaries.
pub(crate) fn output_dir() -> PathBuf {
    // The test binary is at target/PROFILE/build/PACKAGE/HASH/out/NAME.
    let this = env::current_exe().expect("cannot locate the test binary");
    this.ancestors().nth(5).expect("test binaries are in target/PROFILE/build").to_owned()
}

/// The command that builds a workspace's binaries into [`output_dir`], reusing the libraries that `cargo test
/// --workspace` compiled.
pub(crate) fn build(workspace: &Path) -> Command {
    let dir = output_dir();
    let mut build = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build.current_dir(workspace).args(["build", "--quiet", "--workspace"]);
    // Build scripts track these variables, which Cargo and xtask set for a test. Inheriting them would rebuild most crates.
    remove_variables(&mut build, &["CARGO_PKG_", "CARGO_MANIFEST_", "RUSTC_BOOTSTRAP"]);
    build
        .arg("--target-dir")
        .arg(dir.parent().expect("the profile directory is inside the target directory"));
    if let Some(profile) = dir.file_name().filter(|name| *name != "debug") {
        build.arg("--profile").arg(profile);
    }
    build
}
