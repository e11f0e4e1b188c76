//! `cargo xtask`: test, benchmark and packaging automation. See CONTRIBUTING.md.
//!
//! This crate only orchestrates other tools. The tests and benchmarks live in their own crates.
#![allow(clippy::disallowed_methods, reason = "this is not a daemon, and its user sees the outcome")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]

mod bench;
mod client;
mod command;
mod connect;
mod dist;
mod guest;
mod host;
mod lint;
mod setup;
mod test;
mod workspace;

use std::process::ExitCode;

use anyhow::{Result, bail};

use self::host::Host;

const USAGE: &str = "\
usage: cargo xtask COMMAND [--install]

  test [SUITE..]             run the default tests, the named suites, or `all` suites
      stale                  run only the steps that have not passed on this commit, failed ones first
      --status               show when each step last passed
      --list                 list the suites and their steps
      --step NAME            select only the steps whose name contains NAME, from any suite if none is named
      --long                 run much larger versions of the tests; this takes hours
  test-cloud TARGET          run the object store tests in your own account; TARGET is az, s3://BUCKET or
                             gs://BUCKET, and docs/reference/stores.md lists the variables for credentials
  fmt                        format the Rust and Markdown files
  lint                       check the formatting, the dependency graph, the .proto files, and the Rust, Python and
                             JavaScript code
  setup [SUITE]              prepare for running `cargo test` directly, and leave a Docker engine running
  setup --stop               stop that engine
  guest [--test NAME | PROGRAM] [ARG..]
                             run the cgroup v2 tests, another test target or PROGRAM in a QEMU guest
  sim [--seeds N] [--seed S] [--seconds T] [--scenario NAME] [--verbose 1]
                             run the simulator; NAME is any, agent-churn, erasure, schedule-churn, standby, wrong-clocks,
                             slow-disks, services, outages, blackouts, pipelines, restore, transient or lying-disks;
                             --verbose prints every event
  sim --explore SECONDS      run random seeds of all scenarios for that long, and print each one
  bench NAME [--short]       run a benchmark on the packaged binaries; without a name, list them
  bench all [--build] [--keep]
                             run all benchmarks in short form and compare with docs/reference/benchmarks.md;
                             --build also times a clean build, and --keep saves the results to that file
  dist [--profile NAME | --programs DIR] [--test]
                             write all packages to target/packages, from a release build or from prebuilt
                             binaries; --test installs and tests each package, which requires root

--install lets any command install missing Debian packages, with sudo if necessary. None of them starts or enables a service.
BERTH_TEST_NO_SKIPS=1 makes a skipped test a failure, unless no setup could make it run on this host.
RUST_TEST_THREADS=1 runs one test at a time.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (install, arguments): (Vec<&str>, Vec<&str>) =
        arguments.iter().map(String::as_str).partition(|argument| *argument == "--install");

    match run(&arguments, Host::detect(!install.is_empty())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[&str], host: Host) -> Result<()> {
    match arguments {
        ["help", ..] | [.., "--help" | "-h"] => {
            println!("{USAGE}");
            Ok(())
        }
        ["test", rest @ ..] => test::run(rest, host),
        ["test-cloud", rest @ ..] => test::cloud::run(rest, host),
        [test::RUN_STEP, name] => test::run_custom_step(name),
        ["fmt"] => lint::format(&host),
        ["lint"] => lint::run(&host),
        [name @ ("fmt" | "lint"), ..] => bail!("`cargo xtask {name}` takes no arguments"),
        ["setup", rest @ ..] => setup::run(rest, host),
        ["guest", rest @ ..] => guest::run(rest, &host),
        ["sim"] => bail!("`cargo xtask sim` needs --seed, --seeds or --explore; see `cargo xtask help`"),
        ["sim", rest @ ..] => bench::simulate(rest),
        ["bench", rest @ ..] => bench::run(rest, host),
        ["dist", rest @ ..] => dist::run(rest, host),
        [other, ..] => bail!("unknown command `{other}`\n{USAGE}"),
        [] => bail!("missing command\n{USAGE}"),
    }
}
