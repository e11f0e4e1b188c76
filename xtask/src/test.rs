//! `cargo xtask test`: sets up the host, builds once, and runs the steps of the selected suites concurrently.
//!
//! ```text
//!   suites ──steps──> jobs ──processes──> pool ──logs──> libtest ──tests──> report ──> history
//! ```
//!
//! [`suites`] defines what runs. The other modules in the diagram are the runner, and the rest are custom steps.
//!
//! A *suite* is a named list of steps. A *step* is a selection of tests with the same prerequisites, and runs
//! as one or more *jobs*, each a process with its own log and timeout.

pub(crate) mod alerts;
pub(crate) mod cloud;
mod counts;
mod executables;
mod history;
mod leftovers;
mod libtest;
pub(crate) mod node;
mod pool;
pub(crate) mod python;
mod report;
mod simulation;
mod suites;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context as _, Result, bail, ensure};
use berth_test_support::Capability;

use self::executables::Executable;
use self::history::{History, Outcome};
use self::leftovers::Leftovers;
use self::pool::Job;
use self::report::Report;
use self::suites::{Action, SUITES, Sharing, Step};
use crate::bench::durations;
use crate::command::program;
use crate::host::{Host, Missing};
use crate::setup::{BuildFailed, Environment, Lifetime, Prerequisite};
use crate::workspace;

/// The internal command with which xtask starts itself to run a custom step.
pub(crate) const RUN_STEP: &str = "run-test-step";
/// If this variable is 1, a skipped test is a failure.
const NO_SKIPS: &str = "BERTH_TEST_NO_SKIPS";
/// `--long` multiplies each timeout by this factor.
const LONG_FACTOR: u32 = 50;

/// Returns everything that the named suites need.
pub(crate) fn prerequisites(names: &[&str]) -> Result<Vec<Prerequisite>> {
    let mut needs = BTreeSet::new();
    for name in names {
        let suite = SUITES.iter().find(|suite| suite.name == *name);
        let suite = suite.with_context(|| format!("unknown suite `{name}`"))?;
        needs.extend(suite.steps.iter().flat_map(|step| step.needs));
    }
    Ok(needs.into_iter().collect())
}

#[derive(Debug, Default)]
struct Options {
    suites: Vec<&'static str>,
    /// Selects only the steps whose names contain one of these lowercase strings, unless there is none.
    words: Vec<String>,
    /// Selects only the steps that have not passed on this commit.
    stale: bool,
    long: bool,
    list: bool,
    status: bool,
}

impl Options {
    fn parse(arguments: &[&str]) -> Result<Options> {
        let mut options = Options::default();
        let all = || SUITES.iter().map(|suite| suite.name);
        let mut arguments = arguments.iter().copied();
        while let Some(argument) = arguments.next() {
            match argument {
                "--long" => options.long = true,
                "--list" => options.list = true,
                "--status" => options.status = true,
                "--step" => options.words.push(arguments.next().context("--step requires a name")?.to_lowercase()),
                "lint" => bail!("the lints are not a suite; run `cargo xtask lint`"),
                "all" => options.suites.extend(all()),
                "stale" => options.stale = true,
                other => options.suites.push(all().find(|name| *name == other).with_context(|| {
                    format!("unknown suite or option `{other}`; see `cargo xtask test --list` and `cargo xtask help`")
                })?),
            }
        }

        // Without a named suite, the options that filter or list steps cover all suites. A plain run uses the
        // default one.
        if options.suites.is_empty() {
            let is_any_suite = options.stale || options.status || options.list || !options.words.is_empty();
            options.suites = all().filter(|name| is_any_suite || *name == suites::DEFAULT).collect();
        }
        Ok(options)
    }

    /// Returns the selected steps, each with the name of its suite.
    fn steps(&self) -> Vec<(&'static str, &'static Step)> {
        let suites = SUITES.iter().filter(|suite| self.suites.contains(&suite.name));
        let steps = suites.flat_map(|suite| suite.steps.iter().map(|step| (suite.name, step)));
        let matches = |step: &Step| self.words.iter().any(|word| step.name.to_lowercase().contains(word));
        steps.filter(|(_, step)| self.words.is_empty() || matches(step)).collect()
    }
}

pub(crate) fn run(arguments: &[&str], host: Host) -> Result<()> {
    let options = Options::parse(arguments)?;
    let selected = options.steps();
    ensure!(!selected.is_empty(), "no step in the selected suites matches; see `cargo xtask test --list`");

    if options.list {
        for suite in SUITES.iter().filter(|suite| selected.iter().any(|(name, _)| *name == suite.name)) {
            let steps = selected.iter().filter(|(name, _)| *name == suite.name);
            let steps: Vec<_> = steps.map(|(_, step)| step.name).collect();
            println!("{:<17}{}\n{:<17}steps: {}", suite.name, suite.about, "", steps.join(", "));
        }
        return Ok(());
    }

    let history = History::open();
    if options.status {
        print!("{}", history.format_status(&selected));
        return Ok(());
    }

    let mut steps: Vec<_> = selected.into_iter().map(|(_, step)| step).collect();
    // Starting the longest steps first leaves the fewest cores idle at the end.
    steps.sort_by_key(|step| (step.sharing, Reverse(step.minutes)));
    if options.stale {
        steps = history.select_stale(steps);
        if steps.is_empty() {
            println!("All selected steps have passed on this commit.");
            return Ok(());
        }
    }
    let elapsed = run_steps(&steps, &options, &history, host)?;
    // `cargo xtask bench all` tracks how long the default tier takes.
    if arguments.is_empty() {
        durations::record("tests", elapsed)?;
    }
    Ok(())
}

/// Runs the steps, starting them in order. Returns how long they took, without the setup and the build.
fn run_steps(steps: &[&'static Step], options: &Options, history: &History, host: Host) -> Result<Duration> {
    let started = Instant::now();
    let mut environment = Environment::new(host, Lifetime::Scoped);
    let mut report = Report::new(history, env::var_os(NO_SKIPS).is_some_and(|value| value == "1"));
    // Downloads leave the CPUs idle, so they overlap with the build. The setup stays on the main thread, because a private
    // Docker engine stops when the thread that started it exits.
    let (unavailable, executables) = thread::scope(|scope| {
        let needs_build = steps.iter().any(|step| !matches!(step.action, Action::Standalone(_)));
        let build = needs_build.then(|| scope.spawn(|| executables::build(&["--bins", "--tests"])));
        let unavailable = set_up(steps, &mut environment);
        (unavailable, build.map(|build| build.join().expect("the build thread panicked")))
    });
    let executables = executables.transpose()?.unwrap_or_default();
    println!("\n==> set up and built in {}", report::format_duration(started.elapsed()));

    let variables = variables(&environment, options);
    let logs = workspace::target().join("test-logs");
    fs::create_dir_all(&logs)?;

    // Make one job per command. A step that cannot start is reported at once.
    let mut jobs = Vec::new();
    for &step in steps {
        if let Some((outcome, reason)) = step.needs.iter().find_map(|need| unavailable.get(need)) {
            report.not_started(step, *outcome, reason);
            continue;
        }

        match commands(step, &executables) {
            Err(error) => report.not_started(step, Outcome::Failed, &format!("{error:#}")),
            Ok(commands) => {
                report.expect(step, commands.len());
                for (name, mut command) in commands {
                    command.envs(variables.iter().cloned());
                    let log = logs.join(format!("{}.log", file_name(&name)));
                    let timeout = step.timeout() * if options.long { LONG_FACTOR } else { 1 };
                    jobs.push(Job { step, name, command, log, timeout });
                }
            }
        }
    }

    let tests_started = Instant::now();
    let leftovers = Leftovers::watch()?;
    pool::run(
        jobs,
        pool::concurrency(),
        |running| drop(leftovers.reap(running)),
        |finished| report.add(finished),
    );
    let tests_elapsed = tests_started.elapsed();

    drop(environment);
    leftovers.remove();
    report.finish(started.elapsed())?;
    Ok(tests_elapsed)
}

/// Provides the prerequisites of the steps. For each one that is unavailable, returns the outcome of the steps that need it,
/// and the reason.
fn set_up(steps: &[&Step], environment: &mut Environment) -> BTreeMap<Prerequisite, (Outcome, String)> {
    let mut wanted: BTreeSet<_> = steps.iter().flat_map(|step| step.needs).copied().collect();
    // No step requires these tools, because the tests that use them ask for a capability.
    if Capability::Mounts.is_available() {
        wanted.insert(Prerequisite::SystemTools);
    }

    let mut unavailable = BTreeMap::new();
    for prerequisite in wanted {
        let Err(error) = environment.provide(prerequisite) else { continue };
        let consequence = if error.is::<Missing>() {
            (Outcome::Skipped, error.to_string())
        } else {
            // A tool that cannot be downloaded or started says nothing about Berth.
            eprintln!("cannot set up {prerequisite:?}: {error:#}");
            let outcome = if error.is::<BuildFailed>() { Outcome::Failed } else { Outcome::Skipped };
            (outcome, format!("needs {prerequisite:?}: its setup failed, as shown before the tests"))
        };
        unavailable.insert(prerequisite, consequence);
    }
    unavailable
}

/// Returns the environment variables for every job.
fn variables(environment: &Environment, options: &Options) -> Vec<(&'static str, OsString)> {
    let mut variables = environment.variables.clone();
    variables.push(("BERTH_TEST_PROGRAMS", workspace::target().join("debug").into()));
    variables.extend(options.long.then(|| ("BERTH_TEST_SIZE", "long".into())));
    // Only the long size explores new cases, so that a commit passes or fails on its own merits.
    if !options.long && env::var_os("PROPTEST_RNG_SEED").is_none() {
        variables.push(("PROPTEST_RNG_SEED", "1".into()));
    }
    variables
}

/// Returns the processes that make up a step, each with a unique name.
fn commands(step: &Step, executables: &[Executable]) -> Result<Vec<(String, Command)>> {
    let command = match step.action {
        Action::CrateTests => {
            let mut commands = Vec::new();
            for executable in executables.iter().filter(|executable| !suites::is_claimed(&executable.target))
            {
                let mut command = executable.run_tests();
                libtest::skip(&mut command, &suites::claimed_filters(&executable.target));
                commands.push((format!("{}: {executable}", step.name), command));
            }
            return Ok(commands);
        }
        Action::Tests { target, filters } => {
            let executable = executables::find(executables, target)?;
            executable.check_filters(filters)?;
            let mut command = executable.run_tests();
            if step.sharing == Sharing::Serial {
                libtest::set_threads(&mut command, 1);
            }
            libtest::skip(command.args(filters), &suites::skipped_filters(step));
            command
        }
        // A custom step runs in its own process too, so that it has a log and a timeout.
        Action::Custom(_) | Action::Standalone(_) => {
            let mut command = program(Path::new("/proc/self/exe"));
            command.args([RUN_STEP, step.name]);
            command
        }
    };
    Ok(vec![(step.name.to_owned(), command)])
}

/// Runs a custom step in this process. The parent has set up its prerequisites and passes their variables.
pub(crate) fn run_custom_step(name: &str) -> Result<()> {
    match suites::steps().find(|step| step.name == name).map(|step| &step.action) {
        Some(Action::Custom(work) | Action::Standalone(work)) => work(),
        Some(Action::CrateTests | Action::Tests { .. }) | None => bail!("`{name}` is not a custom step"),
    }
}

/// Turns the name of a step or job into a file name: `smoke: Docker` becomes `smoke-Docker`.
fn file_name(name: &str) -> String {
    let words = name.split([' ', ':', '/', '(', ')']).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-")
}
