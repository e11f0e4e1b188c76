//! `cargo xtask test`: sets up the host, lints, builds once, and runs the steps of the selected suites.

pub(crate) mod alerts;
mod executables;
mod layers;
mod node;
mod python;
mod report;
mod suites;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};

use self::executables::Executable;
use self::report::Report;
use self::suites::{Action, SUITES, Step, Suite};
use crate::bench::{SIMULATION_PROFILE, durations};
use crate::command::run as run_command;
use crate::host::Host;
use crate::setup::{Environment, Lifetime, Prerequisite};
use crate::workspace;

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
    suites: Vec<&'static Suite>,
    /// Runs only the steps whose names contain this string.
    step: Option<String>,
    install: bool,
    long: bool,
    list: bool,
}

impl Options {
    fn parse(arguments: &[&str]) -> Result<Options> {
        let mut options = Options::default();
        let mut names = Vec::new();
        let mut arguments = arguments.iter().copied();
        while let Some(argument) = arguments.next() {
            match argument {
                "--install" => options.install = true,
                "--long" => options.long = true,
                "--list" => options.list = true,
                "--step" => {
                    options.step = Some(arguments.next().context("--step requires a name")?.to_owned())
                }
                "all" => names.extend(SUITES.iter().map(|suite| suite.name)),
                name if SUITES.iter().any(|suite| suite.name == name) => names.push(name),
                other => bail!(
                    "unknown suite or option `{other}`; see `cargo xtask test --list` and `cargo xtask help`"
                ),
            }
        }
        if names.is_empty() {
            names.push(suites::DEFAULT);
        }
        options.suites = SUITES.iter().filter(|suite| names.contains(&suite.name)).collect();
        Ok(options)
    }

    fn steps(&self) -> Vec<&'static Step> {
        let steps = self.suites.iter().flat_map(|suite| suite.steps);
        steps.filter(|step| self.step.as_ref().is_none_or(|name| step.name.contains(name))).collect()
    }
}

/// State shared by all steps of a test run.
#[derive(Debug)]
pub(crate) struct Context {
    /// Environment variables for every test process.
    variables: Vec<(&'static str, OsString)>,
    long: bool,
    /// The test executables. Empty until the build has run.
    executables: Vec<Executable>,
}

impl Context {
    fn full_size(&self) -> &'static str {
        if self.long { "long" } else { "full" }
    }

    fn variables(&self) -> impl Iterator<Item = (&'static str, OsString)> {
        self.variables.iter().cloned()
    }
}

pub(crate) fn run(arguments: &[&str]) -> Result<()> {
    let options = Options::parse(arguments)?;
    if options.list {
        for Suite { name, about, steps } in SUITES {
            let steps: Vec<_> = steps.iter().map(|step| step.name).collect();
            println!("{name:<13} {about}\n{:<13} steps: {}", "", steps.join(", "));
        }
        return Ok(());
    }
    let steps = options.steps();
    ensure!(!steps.is_empty(), "no step in the selected suites matches; see `cargo xtask test --list`");

    let started = Instant::now();
    let mut report = Report::default();
    let mut environment = Environment::new(Host::detect(options.install), Lifetime::Scoped);
    let steps = set_up(steps, &mut environment, &mut report);
    let mut variables = environment.variables.clone();
    variables.push(("BERTH_TEST_PROGRAMS", workspace::target().join("debug").into()));
    variables.extend(options.long.then(|| ("BERTH_TEST_SIZE", "long".into())));
    // Only the long size explores new cases, so that a commit passes or fails on its own merits.
    if !options.long && std::env::var_os("PROPTEST_RNG_SEED").is_none() {
        variables.push(("PROPTEST_RNG_SEED", "1".into()));
    }
    let mut context = Context { variables, long: options.long, executables: Vec::new() };

    let (lints, tests): (Vec<_>, Vec<_>) =
        steps.into_iter().partition(|step| matches!(step.action, Action::Lint(_)));
    for step in lints {
        report.step(step.name, || run_step(step, &context));
    }
    if !tests.is_empty()
        && let Some(executables) = report.step("build", || executables::build(&["--bins", "--tests"]))
    {
        context.executables = executables;
        let tests_started = Instant::now();
        for step in tests {
            report.step(step.name, || run_step(step, &context));
        }
        // `cargo xtask bench all` tracks how long the default set of suites takes.
        if arguments.is_empty() {
            durations::record("tests", tests_started.elapsed())?;
        }
    }
    report.finish(started.elapsed(), environment.host.is_ci)
}

/// Provides the prerequisites of the steps, and returns the steps that can run.
fn set_up(
    mut steps: Vec<&'static Step>,
    environment: &mut Environment,
    report: &mut Report,
) -> Vec<&'static Step> {
    let mut wanted: BTreeSet<_> = steps.iter().flat_map(|step| step.needs).copied().collect();
    // These prerequisites are optional: without them, the few tests that need them skip themselves.
    if steps.iter().any(|step| matches!(step.action, Action::CrateTests | Action::Tests { .. })) {
        wanted.insert(Prerequisite::SystemTools);
        if !environment.host.is_root {
            report.skip("tests of cgroups, mounts and network namespaces", "needs root".to_owned());
        }
    }
    wanted.retain(|&wanted| {
        report.step(&format!("set up {wanted:?}"), || environment.provide(wanted)).is_some()
    });
    steps.retain(|step| {
        let absent = step.needs.iter().find(|need| !wanted.contains(need));
        absent.inspect(|absent| report.skip(step.name, format!("{absent:?} is not set up"))).is_none()
    });
    steps
}

fn run_step(step: &Step, context: &Context) -> Result<()> {
    let executables = &context.executables;
    match step.action {
        Action::Lint(work) | Action::Other(work) => work(context),
        Action::CrateTests => {
            let unclaimed = executables.iter().filter(|executable| !suites::is_claimed(&executable.target));
            let failed = unclaimed
                .filter(|executable| run_command(executable.command().envs(context.variables())).is_err());
            let failed: Vec<&str> = failed.map(|executable| executable.target.as_str()).collect();
            ensure!(failed.is_empty(), "tests failed in {}", failed.join(", "));
            Ok(())
        }
        Action::Tests { target, filters } => {
            let executable = find_target(executables, target)?;
            executable.check_filters(filters)?;
            let skipped = suites::skipped_filters(step).into_iter().map(|filter| format!("--skip={filter}"));
            run_command(executable.command().args(filters).args(skipped).envs(context.variables()))
                .with_context(|| format!("tests failed in {target}"))
        }
    }
}

fn find_target<'a>(executables: &'a [Executable], target: &str) -> Result<&'a Executable> {
    let found: Vec<_> = executables.iter().filter(|executable| executable.target == target).collect();
    let [executable] = found[..] else {
        bail!("expected one test target named `{target}`, found {}", found.len())
    };
    Ok(executable)
}

/// Reruns the Raft driver's randomized tests with the full set of seeds. They also run as part of the crate
/// tests.
fn test_raft_seeds(context: &Context) -> Result<()> {
    let mut raft = find_target(&context.executables, "berth_raft")?.command();
    run_command(raft.arg("driver::").env("BERTH_TEST_SIZE", context.full_size()))
}

fn test_simulation(context: &Context) -> Result<()> {
    let executables = executables::build(&[&SIMULATION_PROFILE[..], &["--test", "simulation"]].concat())?;
    let mut simulation = find_target(&executables, "simulation")?.command();
    run_command(simulation.arg("--include-ignored").env("BERTH_TEST_SIZE", context.full_size()))
}
