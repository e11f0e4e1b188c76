//! `cargo xtask test`: the whole suite. `cargo xtask test long` runs the tests with larger numbers, for an
//! hour or more.

use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::alerts;
use crate::command::{cargo, quiet, run as run_command};
use crate::dist;
use crate::docker::{Engine, Life};
use crate::durations;
use crate::guest;
use crate::image;
use crate::languages;
use crate::layers;
use crate::machine::Machine;
use crate::page;
use crate::python;
use crate::setup;
use crate::stores;
use crate::summary::Summary;
use crate::workspace;

const STEPS: [&str; 9] = ["fmt", "layers", "alerts", "clippy", "tests", "page", "python", "guest", LONG];
/// This step runs only when it is named. It sets the variable `BERTH_TEST_LONG` for the tests.
const LONG: &str = "long";
const CLUSTER: &str = "cluster";
const SIMULATION: &str = "simulation";
const LOWEST_PRIORITY: i32 = 19;

/// Runs the named steps, or all.
pub(crate) fn run(steps: &[String]) -> Result<()> {
    for step in steps {
        ensure!(STEPS.contains(&step.as_str()), "unknown step {step}; there are {}", STEPS.join(", "));
    }
    let wanted = |step: &str| steps.is_empty() && step != LONG || steps.iter().any(|name| name == step);
    let (machine, long) = (Machine::here(), wanted(LONG));
    let mut summary = Summary::default();
    if wanted("fmt") {
        summary.step("fmt", || run_command(&mut cargo(&["fmt", "--all", "--", "--check"])));
    }
    if wanted("layers") {
        summary.step("layers", layers::check);
    }
    if wanted("alerts") {
        match alerts::promtool(machine) {
            Ok(Ok(promtool)) => summary.step("alerts", || alerts::test(&promtool)),
            Ok(Err(missing)) => summary.skip("alerts", missing),
            Err(error) => summary.step("alerts", || Err(error)),
        }
    }
    let suite = (wanted("tests") || long).then(|| Suite::prepare(machine, long, &mut summary));
    let began = Instant::now();
    let mut computing = Vec::new();
    computing.extend(suite.as_ref().map(|suite| (SIMULATION, suite.command(&["--test", SIMULATION]))));
    computing.extend(wanted("clippy").then(|| ("clippy", clippy())));
    beside(computing, &mut summary, |summary| {
        // The suite is dropped here, so a private engine is stopped before the next step.
        if let Some(suite) = suite {
            summary.step("tests of the crates", || suite.test_crates());
            summary.step("cluster tests", || suite.test_cluster());
            if !long {
                summary.step("length of the tests", || durations::note("tests", began.elapsed()));
            }
        }
        if wanted("page") || long {
            match page::browser(machine) {
                Ok(Ok(browser)) => summary.step("page", || page::test(&browser, long)),
                Ok(Err(missing)) => summary.skip("page", missing),
                Err(error) => summary.step("page", || Err(error)),
            }
        }
        if wanted("python") || long {
            summary.step_if("python", python::ready(machine), || python::test(long));
        }
    });
    if wanted("guest") {
        guest(machine, &mut summary);
    }
    if long {
        summary.step_if("Go and TypeScript", languages::ready(machine), languages::test);
        summary.step_if("packages", dist::ready(machine, true), || dist::run(&["--test".to_owned()]));
    }
    summary.close(machine.ci)
}

/// Tests with real processes wait most of the time. Meanwhile the commands that only compute run one after the other, with the
/// lowest priority. Their output is shown when they fail.
fn beside(computing: Vec<(&str, Command)>, summary: &mut Summary, waiting: impl FnOnce(&mut Summary)) {
    let compute = || {
        // On Linux each thread has a niceness of its own, which its children inherit.
        let _ = rustix::process::nice(LOWEST_PRIORITY);
        let mut summary = Summary::default();
        for (name, mut command) in computing {
            summary.step(name, || quiet(&mut command).map(drop));
        }
        summary
    };
    thread::scope(|scope| {
        let computing = scope.spawn(compute);
        waiting(summary);
        summary.add(computing.join().expect("steps do not panic"));
    });
}

fn clippy() -> Command {
    let mut clippy = cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]);
    // Cargo locks its folder, and the tests beside this build programs there.
    clippy.env("CARGO_TARGET_DIR", workspace::target().join("clippy"));
    clippy
}

/// The tests that cargo runs, with the services that they need.
struct Suite {
    long: bool,
    engine: Option<Engine>,
    stores: stores::Programs,
}

impl Suite {
    fn prepare(machine: Machine, long: bool, summary: &mut Summary) -> Suite {
        let mut suite = Suite { long, engine: None, stores: Vec::new() };
        match setup::docker(machine, Life::Bound) {
            Ok(Ok(ready)) => suite.engine = Some(ready),
            Ok(Err(missing)) => summary.skip("Docker tests", missing),
            Err(error) => summary.step("Docker engine", || Err(error)),
        }
        match machine.provide(&[
            ("mkfs.ext4", "e2fsprogs"),
            ("mkfs.xfs", "xfsprogs"),
            ("mkfs.btrfs", "btrfs-progs"),
        ]) {
            Ok(Ok(())) => {}
            Ok(Err(missing)) => summary.skip("tests of a loss of power", missing),
            Err(error) => summary.step("file systems", || Err(error)),
        }
        match stores::here(machine) {
            Ok((here, lacking)) => {
                suite.stores = here;
                lacking.into_iter().for_each(|missing| summary.skip("tests of copies", missing));
            }
            Err(error) => summary.step("stores", || Err(error)),
        }
        // One build for tests and programs. All later steps find everything compiled.
        summary.step("build", || run_command(&mut cargo(&["build", "--workspace", "--bins", "--tests"])));
        suite
    }

    /// Runs all tests but the simulation and the cluster tests.
    fn test_crates(&self) -> Result<()> {
        let metadata = quiet(&mut cargo(&["metadata", "--no-deps", "--format-version", "1"]))?;
        let metadata: Value = serde_json::from_str(&metadata)?;
        let packages = metadata["packages"].as_array().context("cargo names no packages")?;
        let mut selection = vec!["--lib"];
        for target in packages.iter().filter_map(|package| package["targets"].as_array()).flatten() {
            let name = target["name"].as_str().context("a target has no name")?;
            if target["test"] == true && ![CLUSTER, SIMULATION].contains(&name) {
                match target["kind"][0].as_str() {
                    Some("bin") => selection.extend(["--bin", name]),
                    Some("test") => selection.extend(["--test", name]),
                    _ => {}
                }
            }
        }
        let tests = run_command(&mut self.command(&selection));
        tests.and(run_command(&mut self.command(&["--doc"])))
    }

    /// These tests wait most of the time, so one more runs at once than there are cores.
    fn test_cluster(&self) -> Result<()> {
        let at_once = thread::available_parallelism().map_or(1, usize::from) + 1;
        run_command(self.command(&["--test", CLUSTER]).env("RUST_TEST_THREADS", at_once.to_string()))
    }

    fn command(&self, selection: &[&str]) -> Command {
        // With --workspace the features are those of the one build.
        let mut command = cargo(&["test", "--workspace", "--no-fail-fast"]);
        command.args(selection).envs(self.stores.clone()).envs(self.long.then_some(("BERTH_TEST_LONG", "1")));
        match &self.engine {
            Some(engine) => command
                .env("BERTH_TEST_DOCKER_IMAGE", image::NAME)
                .envs(["BERTH_TEST_DOCKER_HOST", "DOCKER_HOST"].map(|name| (name, engine.host()))),
            None => command.env_remove("BERTH_TEST_DOCKER_HOST").env_remove("BERTH_TEST_DOCKER_IMAGE"),
        };
        command
    }
}

fn guest(machine: Machine, summary: &mut Summary) {
    let name = "cgroup v2 guest";
    match guest::ready(machine) {
        Ok(Ok(())) => {
            for (test, filters) in guest::TESTS {
                summary.step(&format!("{name}: {test}"), || guest::test(test, filters));
            }
        }
        Ok(Err(missing)) => summary.skip(name, missing),
        Err(error) => summary.step(name, || Err(error)),
    }
}
