//! The programs under test, built once.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The path of a program. The first call builds all programs.
pub(crate) fn program(name: &str) -> PathBuf {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(folder).join(name)
}

/// The root of the repository.
pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/cluster")
}

/// A command without Berth's variables from the environment of the tests.
pub(crate) fn command(name: &str) -> Command {
    command_of(&program(name))
}

/// The same for a program at another path.
pub(crate) fn command_of(program: &Path) -> Command {
    let mut command = Command::new(program);
    remove_variables(&mut command, &["BERTH_"]);
    command
}

fn remove_variables(command: &mut Command, prefixes: &[&str]) {
    for (key, _) in env::vars_os() {
        if prefixes.iter().any(|prefix| key.to_string_lossy().starts_with(prefix)) {
            command.env_remove(key);
        }
    }
}

fn folder() -> PathBuf {
    if let Some(folder) = env::var_os("BERTH_TEST_PROGRAMS") {
        return folder.into();
    }
    let status = build(repository()).arg("--bins").status().expect("cargo can be started");
    assert!(status.success(), "the programs cannot be built: {status}");
    built()
}

/// The folder into which cargo builds programs.
pub(crate) fn built() -> PathBuf {
    // target/PROFILE/deps/this-test
    let this = env::current_exe().expect("a test knows its own file");
    this.ancestors().nth(2).expect("tests are built into a folder of the target folder").to_owned()
}

/// The command that builds programs of a workspace into [`built`], from the libraries that `cargo test --workspace` has compiled.
pub(crate) fn build(workspace: &Path) -> Command {
    let folder = built();
    let mut build = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // With `--examples`, the features of dev-dependencies count, as they do for tests.
    build.current_dir(workspace).args(["build", "--quiet", "--workspace", "--examples"]);
    // The build script of `ring` watches these. With the values of this package, all above it would be compiled again.
    remove_variables(&mut build, &["CARGO_PKG_", "CARGO_MANIFEST_"]);
    build.arg("--target-dir").arg(folder.parent().expect("profiles are folders of the target folder"));
    if let Some(profile) = folder.file_name().filter(|name| *name != "debug") {
        build.arg("--profile").arg(profile);
    }
    build
}
