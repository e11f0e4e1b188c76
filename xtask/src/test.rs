//! `cargo xtask test`: the whole suite. `cargo xtask test long` runs the tests with larger numbers, for an
//! hour or more.

use std::time::Instant;

use anyhow::{Result, ensure};

use crate::alerts;
use crate::command::{cargo, run as run_command};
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

const STEPS: [&str; 9] = ["fmt", "layers", "alerts", "clippy", "tests", "page", "python", "guest", LONG];
/// This step runs only when it is named. It sets the variable `BERTH_TEST_LONG` for the tests.
const LONG: &str = "long";

/// Runs the named steps, or all.
pub(crate) fn run(steps: &[String]) -> Result<()> {
    for step in steps {
        ensure!(STEPS.contains(&step.as_str()), "unknown step {step}; there are {}", STEPS.join(", "));
    }
    let wanted = |step: &str| steps.is_empty() && step != LONG || steps.iter().any(|name| name == step);
    let machine = Machine::here();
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
    if wanted("clippy") {
        let arguments = ["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"];
        summary.step("clippy", || run_command(&mut cargo(&arguments)));
    }
    if wanted("tests") {
        tests(machine, &mut summary, false);
    }
    if wanted(LONG) {
        tests(machine, &mut summary, true);
    }
    if wanted("page") || wanted(LONG) {
        match page::browser(machine) {
            Ok(Ok(browser)) => summary.step("page", || page::test(&browser, wanted(LONG))),
            Ok(Err(missing)) => summary.skip("page", missing),
            Err(error) => summary.step("page", || Err(error)),
        }
    }
    if wanted("python") || wanted(LONG) {
        summary.step_if("python", python::ready(machine), || python::test(wanted(LONG)));
    }
    if wanted("guest") {
        guest(machine, &mut summary);
    }
    if wanted(LONG) {
        summary.step_if("Go and TypeScript", languages::ready(machine), languages::test);
        summary.step_if("packages", dist::ready(machine, true), || dist::run(&["--test".to_owned()]));
    }
    summary.close(machine.ci)
}

fn tests(machine: Machine, summary: &mut Summary, long: bool) {
    let mut engine = None;
    match setup::docker(machine, Life::Bound) {
        Ok(Ok(ready)) => engine = Some(ready),
        Ok(Err(missing)) => summary.skip("Docker tests", missing),
        Err(error) => summary.step("Docker engine", || Err(error)),
    }
    let mut found = Vec::new();
    match stores::here(machine) {
        Ok((here, lacking)) => {
            found = here;
            lacking.into_iter().for_each(|missing| summary.skip("tests of copies", missing));
        }
        Err(error) => summary.step("stores", || Err(error)),
    }
    summary.step(if long { "long tests" } else { "tests and doc tests" }, || {
        // One build for tests and programs. The cluster tests, the page and the guest find everything compiled.
        run_command(&mut cargo(&["build", "--workspace", "--bins", "--tests"]))?;
        // Without --all-targets cargo runs the doc tests too.
        let mut command = cargo(&["test", "--workspace", "--no-fail-fast"]);
        if long {
            command.env("BERTH_TEST_LONG", "1");
        }
        match &engine {
            Some(engine) => command.env("BERTH_TEST_DOCKER_IMAGE", image::NAME).envs(hosts(engine)),
            None => command.env_remove("BERTH_TEST_DOCKER_HOST").env_remove("BERTH_TEST_DOCKER_IMAGE"),
        };
        command.envs(found);
        let began = Instant::now();
        run_command(&mut command)?;
        if long { Ok(()) } else { durations::note("tests", began.elapsed()) }
    });
    // Dropped here: a private engine is stopped before the next step.
}

fn hosts(engine: &Engine) -> [(&'static str, String); 2] {
    [("BERTH_TEST_DOCKER_HOST", engine.host()), ("DOCKER_HOST", engine.host())]
}

fn guest(machine: Machine, summary: &mut Summary) {
    let name = "cgroup v2 guest";
    match guest::ready(machine) {
        Ok(Ok(())) => {
            for test in guest::TESTS {
                summary.step(&format!("{name}: {test}"), || guest::test(test, &[]));
            }
        }
        Ok(Err(missing)) => summary.skip(name, missing),
        Err(error) => summary.step(name, || Err(error)),
    }
}
