//! `cargo xtask`: sets up the machine, tests, simulates, measures and packs.
//!
//! ```text
//!   test --> setup (packages, Docker engine, test image) --> fmt, layers, alerts, clippy, tests, page, python, guest --> summary
//! ```
//!
//! This program only calls others. What is tested and measured is in the crates themselves.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a tool for people at a terminal")]

mod alerts;
mod bench;
mod command;
mod durations;
mod docker;
mod guest;
mod http;
mod image;
mod kernel;
mod layers;
mod machine;
mod release;
mod setup;
mod stores;
mod page;
mod venv;
mod python;
mod languages;
mod dist;
mod summary;
mod test;
mod workspace;

use std::process::ExitCode;

use anyhow::{Result, bail};

const USAGE: &str = "\
usage: cargo xtask <verb>

  test [STEP..]              everything, or only the named steps: fmt layers alerts clippy tests page python guest
  test long                  the tests with larger numbers, for an hour or more; before an issue is closed
  setup [--stop]             prepare the machine as `test` does, and leave the Docker engine running;
                             --stop ends that engine
  guest [--test NAME | PROGRAM] [ARG..]
                             the cgroup v2 tests, another test program, or PROGRAM, in a QEMU guest
  dist [--profile NAME | --programs DIR] [--test]
                             all packages, in target/packages: of a build (profile release), or of ready programs;
                             --test installs and uses each of them, which needs root
  keep-release NAME          adds small data directories of this source to tests/releases; needs root
  sim --seeds N [--seed S] [--seconds T] [--weather W] [--story 1]
                             the simulated cluster; W is any, restless-agents, restless-schedules, wrong-clocks
                             or lying-disks; a story tells what happens
  bench NAME [--short]       a benchmark, built as packages are (profile release); without a name, their list
  bench all [--build] [--keep]
                             all of them in a short form, beside the ratios in docs/benchmarks.md; --build also
                             measures the first build, and --keep writes the new ratios there

CI=true installs what is missing from the distribution's packages, and a skipped step is a failure.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[String]) -> Result<()> {
    let Some((verb, rest)) = arguments.split_first() else {
        bail!("no verb given\n{USAGE}");
    };
    match verb.as_str() {
        "test" => test::run(rest),
        "setup" => setup::run(rest),
        "guest" => guest::run(rest),
        "dist" => dist::run(rest),
        "keep-release" => release::keep(rest),
        "sim" => bench::simulate(rest),
        "bench" => bench::run(rest),
        "help" | "--help" | "-h" => {
            println!("{USAGE}");
            Ok(())
        }
        other => bail!("unknown verb {other}\n{USAGE}"),
    }
}
