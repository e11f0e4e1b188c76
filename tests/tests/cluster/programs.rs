//! The programs under test, built once.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// All programs that the tests start.
const PROGRAMS: [&str; 4] = ["berth", "berth-transfer", "submit_and_wait", "watch_and_logs"];

/// The path of a program. The first call builds all programs.
pub(crate) fn program(name: &str) -> PathBuf {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(folder).join(name)
}

/// The root of the repository.
pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests are a folder of the repository")
}

/// A command without Berth's variables from the environment of the tests.
pub(crate) fn command(name: &str) -> Command {
    command_of(&program(name))
}

/// The same for a program at another path.
pub(crate) fn command_of(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (key, _) in env::vars_os() {
        if key.to_string_lossy().starts_with("BERTH_") {
            command.env_remove(key);
        }
    }
    command
}

fn folder() -> PathBuf {
    if let Some(folder) = env::var_os("BERTH_TEST_PROGRAMS") {
        return folder.into();
    }
    let status = build(repository(), &PROGRAMS).status().expect("cargo can be started");
    assert!(status.success(), "the programs cannot be built: {status}");
    built()
}

/// The folder into which cargo builds programs.
pub(crate) fn built() -> PathBuf {
    // target/PROFILE/deps/this-test
    let this = env::current_exe().expect("a test knows its own file");
    this.ancestors().nth(2).expect("tests are built into a folder of the target folder").to_owned()
}

/// The command that builds programs of a workspace into [`built`].
pub(crate) fn build(workspace: &Path, programs: &[&str]) -> Command {
    let folder = built();
    // The build is that of the whole workspace, so that libraries are compiled once for all programs.
    let mut build = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build.current_dir(workspace).args(["build", "--quiet", "--workspace"]);
    build.arg("--target-dir").arg(folder.parent().expect("profiles are folders of the target folder"));
    if let Some(profile) = folder.file_name().filter(|name| *name != "debug") {
        build.arg("--profile").arg(profile);
    }
    build.args(programs.iter().flat_map(|name| ["--bin", name]));
    build
}
