//! The simulator's command line; see `cargo xtask help`.
//!
//! `--seeds N` simulates N seeds of one scenario, starting at `--seed`. `--explore SECONDS` starts at a random seed, and
//! rotates through the scenarios until the time is up. With `--verbose 1`, it prints the event log of each failing seed.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line tool")]

use std::hash::{BuildHasher as _, RandomState};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use berth_simulation::{self as sim, Counts, Options, Scenario};

const USAGE: &str = "\
usage: sim [--seeds N] [--seed S] [--seconds T] [--scenario NAME] [--verbose 1]
       sim --explore SECONDS [--seconds T] [--scenario NAME] [--verbose 1]
NAME is any, agent-churn, schedule-churn, standby, wrong-clocks, slow-disks, services, outages, blackouts, pipelines,
restore, transient or lying-disks.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(Args { seeds, first, time_limit, seconds, scenarios, verbose }) = parse(&arguments) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };

    let started = Instant::now();
    let mut counts = Counts::default();
    let mut simulated = 0;
    let mut tried = 0u64;
    let mut failed = 0u64;
    for (seed, scenario) in (first..first.saturating_add(seeds)).zip(scenarios.into_iter().cycle()) {
        if time_limit.is_some_and(|limit| started.elapsed() >= limit) {
            break;
        }

        // Print the seed beforehand, so that it is known even if the simulation hangs.
        println!(
            "cargo xtask sim --seeds 1 --seed {seed} --seconds {seconds} --scenario {}",
            scenario.name()
        );
        tried += 1;

        let options = Options { verbose, ..Options::from_seed(seed, seconds).with(scenario) };
        let outcome = sim::run(&options);
        match &outcome {
            Ok(report) => {
                counts += report.counts;
                simulated += report.simulated_ms;
            }
            Err(violation) => {
                failed += 1;
                for line in &violation.log {
                    eprintln!("{line}");
                }
                eprintln!("seed {seed}: {violation}\n");
            }
        }

        // Run every tenth seed twice to verify determinism.
        if seed.is_multiple_of(10) && outcome != sim::run(&options) {
            failed += 1;
            eprintln!("seed {seed}: nondeterministic result on replay\n{options}\n");
        }
    }

    let elapsed = started.elapsed();
    println!("{tried} seeds, {failed} failed, {} simulated s in {elapsed:.1?}", simulated / 1_000);
    print!("{counts}");
    if failed == 0 && tried > 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

struct Args {
    seeds: u64,
    first: u64,
    /// No seed starts after this much real time.
    time_limit: Option<Duration>,
    /// The simulated duration of the chaos phase.
    seconds: u64,
    /// The seeds take turns with these.
    scenarios: Vec<Scenario>,
    verbose: bool,
}

fn parse(arguments: &[String]) -> Option<Args> {
    let mut seeds = None;
    let mut first = None;
    let mut time_limit = None;
    let mut seconds = 60;
    let mut scenario = None;
    let mut verbose = false;

    for pair in arguments.chunks(2) {
        let [name, value] = pair else { return None };
        match name.as_str() {
            "--seeds" => seeds = Some(value.parse().ok()?),
            "--seed" => first = Some(value.parse().ok()?),
            "--explore" => time_limit = Some(Duration::from_secs(value.parse().ok()?)),
            "--seconds" => seconds = value.parse().ok()?,
            "--verbose" => verbose = value == "1",
            "--scenario" => scenario = Some(vec![Scenario::from_name(value)?]),
            _ => return None,
        }
    }

    // The valid forms are one seed, a range of seeds, and an exploration with a time limit.
    let (seeds, first, scenarios) = match (seeds, first, time_limit) {
        (None, Some(seed), None) => (1, seed, vec![Scenario::Any]),
        (Some(seeds @ 1..), first, None) => (seeds, first.unwrap_or(1), vec![Scenario::Any]),
        (None, None, Some(_)) => (u64::MAX, random_seed(), Scenario::WITHOUT_BUGS.to_vec()),
        _ => return None,
    };
    Some(Args { seeds, first, time_limit, seconds, scenarios: scenario.unwrap_or(scenarios), verbose })
}

/// Returns a seed with at most twelve digits. The standard library keys each `RandomState` from the system's randomness.
fn random_seed() -> u64 {
    RandomState::new().hash_one(()) % 1_000_000_000_000
}
