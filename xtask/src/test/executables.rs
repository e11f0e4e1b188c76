//! Builds the Rust test executables once, and runs them directly.
//!
//! Going through `cargo test` for each step would take the build lock and check every fingerprint again.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fmt, fs};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use super::libtest;
use crate::command::{cargo, program, quiet};

/// The targets whose tests only compute. They run at a lower priority, so that the tests with deadlines get a CPU in time.
const COMPUTE_BOUND: [&str; 6] =
    ["berth_planner", "berth_state", "clocks", "fuzz", "properties", "simulation"];

#[derive(Debug)]
pub(super) struct Executable {
    /// The name of the Cargo target, such as `cluster` or `berth_agent`.
    pub(super) target: String,
    /// Its kind: `lib` or `bin` for unit tests, or `test`.
    kind: String,
    path: PathBuf,
    package_dir: PathBuf,
}

impl Executable {
    /// Returns a command that runs the tests, and reports them in the format that the runner reads.
    pub(super) fn run_tests(&self) -> Command {
        let mut command = self.command();
        libtest::configure(&mut command);
        command
    }

    /// Returns a command that runs in the package's directory, as Cargo's does.
    fn command(&self) -> Command {
        let mut command = program(&self.path);
        if COMPUTE_BOUND.contains(&self.target.as_str()) {
            command = program(Path::new("nice"));
            command.arg(&self.path);
        }
        command.current_dir(&self.package_dir);
        command
    }

    /// Fails unless each libtest filter matches a test, so that renaming a test cannot drop it from its step unnoticed.
    pub(super) fn check_filters(&self, filters: &[&str]) -> Result<()> {
        for filter in filters {
            let tests = quiet(self.command().args(["--list", "--format=terse", filter]))?;
            ensure!(
                !tests.is_empty(),
                "no test in `{}` matches `{filter}`; update xtask/src/test/suites.rs",
                self.target
            );
        }
        Ok(())
    }
}

impl fmt::Display for Executable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.target, self.kind)
    }
}

pub(super) fn find<'a>(executables: &'a [Executable], target: &str) -> Result<&'a Executable> {
    let found: Vec<_> = executables.iter().filter(|executable| executable.target == target).collect();
    let [executable] = found[..] else {
        bail!("expected one test target named `{target}`, found {}", found.len())
    };
    Ok(executable)
}

/// Runs `cargo build` for the whole workspace, and returns the test executables that it built. The largest come first,
/// because they tend to run longest.
pub(super) fn build(arguments: &[&str]) -> Result<Vec<Executable>> {
    let mut build = cargo(&["build", "--workspace", "--message-format=json-render-diagnostics"]);
    let output = build.args(arguments).stderr(Stdio::inherit()).output().context("cannot start cargo")?;
    ensure!(output.status.success(), "cannot build the tests");
    let messages = String::from_utf8(output.stdout)?;
    let mut executables: Vec<_> = messages.lines().filter_map(parse_artifact).collect();
    executables.sort_by_cached_key(|executable| {
        Reverse(fs::metadata(&executable.path).map_or(0, |file| file.len()))
    });
    Ok(executables)
}

fn parse_artifact(line: &str) -> Option<Executable> {
    let message: Value = serde_json::from_str(line).ok()?;
    if message["profile"]["test"] != true {
        return None;
    }
    Some(Executable {
        target: message["target"]["name"].as_str()?.to_owned(),
        kind: message["target"]["kind"][0].as_str()?.to_owned(),
        path: message["executable"].as_str()?.into(),
        package_dir: PathBuf::from(message["manifest_path"].as_str()?).parent()?.to_owned(),
    })
}
