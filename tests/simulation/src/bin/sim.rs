//! `cargo run -p berth-simulation --bin sim -- --seeds N [--seed S] [--seconds T] [--scenario NAME]
//! [--verbose 1]` simulates N seeds, starting at S. With `--verbose 1`, it prints the event log of each
//! failing seed.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line tool")]

use std::process::ExitCode;
use std::time::Instant;

use berth_simulation::{self as sim, Counts, Options, Scenario};

const USAGE: &str = "usage: sim --seeds N [--seed S] [--seconds T] [--scenario any|agent-churn|schedule-churn|standby|wrong-clocks|slow-disks|services|lying-disks] [--verbose 1]";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(Args { seeds, first, seconds, scenario, verbose }) = parse(&arguments) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let started = Instant::now();
    let mut counts = Counts::default();
    let mut simulated = 0;
    let mut failed = 0u64;
    for seed in first..first.saturating_add(seeds) {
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
    println!("{seeds} seeds, {failed} failed, {} simulated s in {elapsed:.1?}", simulated / 1_000);
    print!("{counts}");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

struct Args {
    seeds: u64,
    first: u64,
    seconds: u64,
    scenario: Scenario,
    verbose: bool,
}

fn parse(arguments: &[String]) -> Option<Args> {
    let mut args = Args { seeds: 0, first: 1, seconds: 60, scenario: Scenario::Any, verbose: false };
    for pair in arguments.chunks(2) {
        let [name, value] = pair else { return None };
        match name.as_str() {
            "--seeds" => args.seeds = value.parse().ok()?,
            "--seed" => args.first = value.parse().ok()?,
            "--seconds" => args.seconds = value.parse().ok()?,
            "--verbose" => args.verbose = value == "1",
            "--scenario" => args.scenario = Scenario::from_name(value)?,
            _ => return None,
        }
    }
    (args.seeds > 0).then_some(args)
}
