//! Runs the simulated cluster with many seeds; see `berth_simulation`.
//!
//! By default the tests run a few seeds, for about a CPU-minute in an unoptimized build. For all seeds and the
//! injected bugs, use an optimized build with `BERTH_TEST_SIZE=full` (or `long`) and `--include-ignored`.

#![allow(clippy::print_stdout, reason = "the counts are what the test is read for")]

mod year;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use berth_simulation::{self as sim, Counts, Options, Violation, Weather, size};
use berth_state::injected_bugs::{Bug, plant};

/// Simulated seconds of chaos in each seed.
const SECONDS: u64 = 60;
/// A planted bug must be found within this many seeds.
const SEEDS_TO_FIND: u64 = 200;

#[test]
fn every_rule_holds_on_all_seeds_and_a_tenth_of_them_replays_equally() {
    let seeds = size(4, 100, 1_000);
    let next = AtomicU64::new(1);
    let total = Mutex::new(Counts::default());
    let failures = Mutex::new(Vec::new());
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed > seeds {
                return;
            }
            let options = Options::of_seed(seed, SECONDS);
            let outcome = sim::run(&options);
            if seed % 10 == 1 && sim::run(&options) != outcome {
                let text = format!("seed {seed} went another way when it was run again\n{options}");
                failures.lock().unwrap_or_else(PoisonError::into_inner).push(text);
            }
            match outcome {
                Ok(report) => *total.lock().unwrap_or_else(PoisonError::into_inner) += report.counts,
                Err(violation) => {
                    failures.lock().unwrap_or_else(PoisonError::into_inner).push(violation.to_string());
                }
            }
        }
    };
    thread::scope(|scope| {
        scope.spawn(work);
        scope.spawn(work);
    });
    let failures = failures.into_inner().unwrap_or_else(PoisonError::into_inner);
    assert!(failures.is_empty(), "{} of {seeds} seeds failed\n{}", failures.len(), failures.join("\n\n"));

    let counts = total.into_inner().unwrap_or_else(PoisonError::into_inner);
    println!("{seeds} seeds of {SECONDS} s and more:\n{counts}");
    let least = [
        ("leader changes", counts.leader_changes, 300),
        ("torn writes", counts.torn_writes, 150),
        ("snapshot installs", counts.snapshot_installs, 20),
        ("lost nodes", counts.lost_nodes, 100),
        ("preemptions", counts.preemptions, 100),
        ("retries", counts.retries, 2_000),
        ("repeated requests", counts.repeated_requests, 2_000),
        ("fires", counts.fires, 2_000),
        ("agent crashes", counts.agent_crashes, 400),
        ("fenced reports", counts.fenced_reports, 30),
        ("changes of facts", counts.facts_changes, 200),
        ("batched proposals", counts.batched_proposals, 2_000),
        ("wrong clocks", counts.wrong_clocks, 60),
    ];
    for (what, count, least) in least {
        // The minimums are for 100 seeds. A few seeds vary more, and must reach a quarter of their share.
        let least = if seeds < 100 { least * seeds / 400 } else { least };
        assert!(count >= least, "only {count} {what}; at least {least} are expected");
    }
}

/// Runs the seeds of one weather, of which none may fail. Returns their counts.
fn weathered(weather: Weather, seeds: u64) -> Counts {
    let mut total = Counts::default();
    for seed in 1..=seeds {
        match sim::run(&Options::of_seed(seed, SECONDS).with(weather)) {
            Ok(report) => total += report.counts,
            Err(violation) => panic!("{violation}"),
        }
    }
    println!("{seeds} seeds of {}:\n{total}", weather.name());
    total
}

#[test]
fn late_reports_of_replaced_agents_are_refused_and_nothing_is_lost_by_it() {
    let counts = weathered(Weather::RestlessAgents, size(1, 50, 50));
    assert!(counts.agent_crashes >= 30, "only {} agents crashed", counts.agent_crashes);
    assert!(counts.fenced_reports >= size(0, 20, 20), "only {} reports were fenced", counts.fenced_reports);
}

#[test]
fn a_wrong_wall_clock_neither_fires_early_nor_carries_state_time_away() {
    let counts = weathered(Weather::WrongClocks, size(1, 30, 30));
    assert!(counts.wrong_clocks >= size(1, 60, 60), "only {} clocks were wrong", counts.wrong_clocks);
}

#[test]
fn leaders_are_elected_and_commit_in_batches_while_all_disks_are_slow() {
    let seeds = size(2, 20, 200);
    let counts = weathered(Weather::SlowDisks, seeds);
    assert!(counts.slow_elections >= seeds, "only {} elections", counts.slow_elections);
    assert!(counts.slow_commits >= 50 * seeds, "only {} commits", counts.slow_commits);
    // Slow commits keep a batch in flight most of the time.
    assert!(counts.batched_proposals >= 50 * seeds, "only {} were batched", counts.batched_proposals);
    assert!(
        counts.batching_step_downs >= size(0, 3, 30),
        "too few leaders stepped down while holding proposals"
    );
    assert!(counts.batching_transfers > 0, "no transfer began while proposals were held");
}

/// Returns the first violation that a planted bug causes, and the number of seeds that it took.
fn found(bug: Option<Bug>, weather: Weather) -> Option<(u64, Box<Violation>)> {
    plant(bug);
    let found = (1..=SEEDS_TO_FIND).find_map(|seed| {
        let violation = sim::run(&Options::of_seed(seed, SECONDS).with(weather)).err()?;
        println!("found with seed {seed}: {violation}");
        Some((seed, violation))
    });
    plant(None);
    found
}

/// Checks that a seed on which a planted bug is found shows nothing without the bug.
fn is_sound(seed: u64, weather: Weather) {
    let options = Options::of_seed(seed, SECONDS).with(weather);
    if let Err(violation) = sim::run(&options) {
        panic!("{violation}");
    }
}

#[test]
#[ignore = "searches up to 200 seeds; needs an optimized build"]
fn a_disk_that_lies_about_its_syncs_is_found() {
    assert!(found(None, Weather::LyingDisks).is_some());
}

#[test]
#[ignore = "searches up to 200 seeds; needs an optimized build"]
fn a_report_that_passes_the_fence_is_found() {
    let (seed, _) = found(Some(Bug::UncheckedFence), Weather::RestlessAgents).expect("the bug is found");
    is_sound(seed, Weather::RestlessAgents);
}

#[test]
#[ignore = "searches up to 200 seeds; needs an optimized build"]
fn a_fire_without_compare_and_set_is_found() {
    let (seed, _) =
        found(Some(Bug::FireWithoutCompare), Weather::RestlessSchedules).expect("the bug is found");
    is_sound(seed, Weather::RestlessSchedules);
}

#[test]
#[ignore = "searches up to 200 seeds; needs an optimized build"]
fn a_copy_that_is_started_while_the_first_may_still_run_is_found() {
    let (seed, _) = found(Some(Bug::ImpatientGiveUp), Weather::Any).expect("the bug is found");
    is_sound(seed, Weather::Any);
}
