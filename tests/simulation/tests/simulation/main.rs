//! Runs the simulated cluster with many seeds; see `berth_simulation`.
//!
//! By default the tests run a few seeds, for about a CPU-minute in an unoptimized build. `cargo xtask test simulation`
//! runs all seeds and the injected bugs in an optimized build.

#![allow(clippy::print_stdout, reason = "the tests print their coverage counters")]

mod injected_bugs;
mod year;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use berth_simulation::{self as sim, Counts, Options, Scenario, size};

/// Simulated seconds of chaos in each seed.
const SECONDS: u64 = 60;

#[test]
fn invariants_hold_on_all_seeds_and_replays_are_deterministic() {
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
            let options = Options::from_seed(seed, SECONDS);
            let outcome = sim::run(&options);
            if seed % 10 == 1 && sim::run(&options) != outcome {
                let text = format!("seed {seed} is nondeterministic on replay\n{options}");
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
    println!("{seeds} seeds of at least {SECONDS} s:\n{counts}");
    let minimum = [
        ("leader changes", counts.leader_changes, 300),
        ("torn writes", counts.torn_writes, 150),
        ("snapshot installs", counts.snapshot_installs, 20),
        ("lost nodes", counts.lost_nodes, 100),
        ("preemptions", counts.preemptions, 100),
        ("retries", counts.retries, 2_000),
        ("repeated requests", counts.repeated_requests, 2_000),
        ("child runs", counts.child_runs, 300),
        ("permits", counts.permits, 500),
        ("fires", counts.fires, 2_000),
        ("agent crashes", counts.agent_crashes, 400),
        ("fenced reports", counts.fenced_reports, 30),
        ("changes of facts", counts.facts_changes, 200),
        ("batched proposals", counts.batched_proposals, 2_000),
        ("wrong clocks", counts.wrong_clocks, 60),
    ];
    for (what, count, minimum) in minimum {
        // The minimum counts assume 100 seeds. Runs with fewer seeds vary more, so they only need to reach a
        // quarter of the proportionally scaled minimum.
        let minimum = if seeds < 100 { minimum * seeds / 400 } else { minimum };
        assert!(count >= minimum, "only {count} {what}; expected at least {minimum}");
    }
}

/// Runs a scenario for a number of seeds, all of which must pass. Returns the total counts.
fn run_scenario(scenario: Scenario, seeds: u64) -> Counts {
    let mut total = Counts::default();
    for seed in 1..=seeds {
        match sim::run(&Options::from_seed(seed, SECONDS).with(scenario)) {
            Ok(report) => total += report.counts,
            Err(violation) => panic!("{violation}"),
        }
    }
    println!("{seeds} seeds of {}:\n{total}", scenario.name());
    total
}

#[test]
fn fences_late_reports_of_replaced_agents_without_loss() {
    let counts = run_scenario(Scenario::AgentChurn, size(1, 50, 50));
    assert!(counts.agent_crashes >= 30, "only {} agents crashed", counts.agent_crashes);
    assert!(counts.fenced_reports >= size(0, 20, 20), "only {} reports were fenced", counts.fenced_reports);
}

#[test]
fn wrong_wall_clock_does_not_fire_early_or_advance_state_time() {
    let counts = run_scenario(Scenario::WrongClocks, size(1, 30, 30));
    assert!(counts.wrong_clocks >= size(1, 60, 60), "only {} clocks were wrong", counts.wrong_clocks);
}

#[test]
fn switchovers_lose_nothing_and_promotions_repeat_no_scheduled_time() {
    let seeds = size(1, 50, 500);
    let counts = run_scenario(Scenario::Standby, seeds);
    assert!(counts.switchovers >= seeds.div_ceil(2), "only {} switchovers", counts.switchovers);
    assert!(counts.promotions >= seeds.div_ceil(2), "only {} promotions", counts.promotions);
    assert!(
        counts.unreplicated_fires >= seeds.div_ceil(2),
        "only {} fires were at risk",
        counts.unreplicated_fires
    );
}

#[test]
fn elects_and_commits_in_batches_with_slow_disks() {
    let seeds = size(2, 20, 200);
    let counts = run_scenario(Scenario::SlowDisks, seeds);
    assert!(counts.slow_elections >= seeds, "only {} elections", counts.slow_elections);
    assert!(counts.slow_commits >= 50 * seeds, "only {} commits", counts.slow_commits);
    // Slow commits keep a batch in flight most of the time, so many proposals should be batched.
    assert!(counts.batched_proposals >= 50 * seeds, "only {} were batched", counts.batched_proposals);
    assert!(
        counts.batching_step_downs >= size(0, 3, 30),
        "too few leaders stepped down while holding proposals"
    );
    assert!(counts.batching_transfers > 0, "no transfer began while proposals were held");
}

#[test]
fn services_stay_within_their_budget_and_recover() {
    let seeds = size(1, 100, 1_000);
    let counts = run_scenario(Scenario::Services, seeds);
    assert!(counts.replacements >= 15 * seeds, "only {} replacements", counts.replacements);
    assert!(
        counts.replacements_in_place >= 2 * seeds,
        "only {} without overlap",
        counts.replacements_in_place
    );
    assert!(counts.service_restarts >= 5 * seeds, "only {} restarts", counts.service_restarts);
    assert!(counts.lock_calls >= 200 * seeds, "only {} lock calls", counts.lock_calls);
    assert!(counts.fenced_leaders >= seeds / 2, "only {} leaders were fenced", counts.fenced_leaders);
}
