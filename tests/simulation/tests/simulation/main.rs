//! Runs the simulated cluster with many seeds; see `berth_simulation`.
//!
//! By default the tests run a few seeds, for about a CPU-minute in an unoptimized build. `cargo xtask test simulation`
//! runs all seeds and the injected bugs in an optimized build.
//!
//! `size(short, full, long)` picks a number by `BERTH_TEST_SIZE`, and `Seeds::run` takes a scenario, a number
//! of seeds and the simulated seconds of each. The simulation checks the invariants itself. The minimum
//! counts here are not exact expectations: they fail a scenario that no longer produces the events it is
//! meant to test.

#![allow(clippy::print_stdout, reason = "the tests print their coverage counters")]

mod coverage;
mod injected_bugs;
mod year;

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use berth_simulation::{self as sim, Counts, Options, Report, Scenario, size};

/// Simulated seconds of chaos in each seed.
const SECONDS: u64 = 60;

// The coverage test shares these seeds with the tests of their scenarios, so that each runs only once.
static ANY: LazyLock<Seeds> = LazyLock::new(|| Seeds::run(Scenario::Any, size(4, 100, 1_000), SECONDS));
static SERVICES: LazyLock<Seeds> =
    LazyLock::new(|| Seeds::run(Scenario::Services, size(1, 100, 1_000), SECONDS));
static PIPELINES: LazyLock<Seeds> = LazyLock::new(|| Seeds::run(Scenario::Pipelines, size(1, 30, 500), 20));
static ERASURE: LazyLock<Seeds> = LazyLock::new(|| Seeds::run(Scenario::Erasure, size(1, 30, 500), 30));
static RESTORE: LazyLock<Seeds> = LazyLock::new(|| Seeds::run(Scenario::Restore, size(2, 30, 500), 10));

/// The combined results of the first seeds of a scenario.
#[derive(Default)]
struct Seeds {
    count: u64,
    counts: Counts,
    commands: BTreeSet<&'static str>,
    failures: Vec<String>,
}

impl Seeds {
    fn run(scenario: Scenario, count: u64, seconds: u64) -> Seeds {
        // Two threads take seeds from a shared counter.
        let next = AtomicU64::new(1);
        let work = || {
            let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
                .take_while(|seed| *seed <= count);
            Vec::from_iter(seeds.map(|seed| run_seed(&Options::from_seed(seed, seconds).with(scenario))))
        };
        let outcomes = thread::scope(|scope| {
            [scope.spawn(work), scope.spawn(work)]
                .map(|worker| worker.join().expect("a seed catches its panics"))
        });
        let mut total = Seeds { count, ..Seeds::default() };
        for outcome in outcomes.into_iter().flatten() {
            match outcome {
                Ok(report) => {
                    total.counts += report.counts;
                    total.commands.extend(report.commands);
                }
                Err(failure) => total.failures.push(failure),
            }
        }
        total
    }

    /// Asserts that all seeds have passed, and returns their total counts.
    fn passed(&self) -> Counts {
        let Seeds { count, counts, failures, .. } = self;
        assert!(failures.is_empty(), "{} of {count} seeds failed\n{}", failures.len(), failures.join("\n\n"));
        println!("{count} seeds:\n{counts}");
        *counts
    }
}

/// Runs one seed. Every tenth seed of `Scenario::Any` runs twice, and must give the same outcome.
fn run_seed(options: &Options) -> Result<Report, String> {
    let outcome = sim::run(options);
    if options.scenario == Scenario::Any && options.seed % 10 == 1 && sim::run(options) != outcome {
        return Err(format!("seed {} is nondeterministic on replay\n{options}", options.seed));
    }
    outcome.map_err(|violation| violation.to_string())
}

#[test]
fn invariants_hold_on_all_seeds_and_replays_are_deterministic() {
    let seeds = ANY.count;
    let counts = ANY.passed();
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
        ("shutdowns", counts.shutdowns, 100),
        ("fenced reports", counts.fenced_reports, 30),
        ("changes of facts", counts.facts_changes, 200),
        ("batched proposals", counts.batched_proposals, 2_000),
        ("wrong clocks", counts.wrong_clocks, 60),
        ("disk failures", counts.disk_failures, 100),
        ("replaced members", counts.replaced_members, 30),
        ("quorum checks", counts.quorum_checks, 10),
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
    Seeds::run(scenario, seeds, SECONDS).passed()
}

#[test]
fn pipelines_neither_lose_nor_repeat_work() {
    PIPELINES.passed();
}

#[test]
fn agents_continue_after_a_restore_or_promotion() {
    let counts = RESTORE.passed();
    assert!(
        counts.adopted_attempts >= RESTORE.count,
        "only {} attempts were adopted",
        counts.adopted_attempts
    );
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
fn frozen_attempts_continue_after_an_outage_but_never_beside_their_successors() {
    let seeds = size(2, 30, 500);
    let counts = run_scenario(Scenario::Outages, seeds);
    assert!(counts.outages >= seeds, "only {} outages", counts.outages);
    assert!(counts.thaws >= 3 * seeds, "only {} attempts were thawed", counts.thaws);
}

#[test]
fn attempts_continue_after_the_servers_were_cut_off_from_all_nodes() {
    let seeds = size(2, 30, 500);
    let counts = run_scenario(Scenario::Blackouts, seeds);
    assert!(counts.blackouts >= seeds, "only {} blackouts", counts.blackouts);
    assert!(counts.thaws >= 3 * seeds, "only {} attempts were thawed", counts.thaws);
}

#[test]
fn services_stay_within_their_budget_and_recover() {
    let seeds = SERVICES.count;
    let counts = SERVICES.passed();
    assert!(counts.replacements >= 15 * seeds, "only {} replacements", counts.replacements);
    assert!(
        counts.replacements_in_place >= 2 * seeds,
        "only {} without overlap",
        counts.replacements_in_place
    );
    assert!(counts.service_restarts >= seeds, "only {} new attempts", counts.service_restarts);
    assert!(counts.lock_calls >= 200 * seeds, "only {} lock calls", counts.lock_calls);
    assert!(
        counts.restarts_in_place >= 5 * seeds,
        "only {} processes were restarted",
        counts.restarts_in_place
    );
    assert!(counts.fenced_leaders >= seeds / 2, "only {} leaders were fenced", counts.fenced_leaders);
}

#[test]
fn erasures_reach_all_nodes_under_faults() {
    ERASURE.passed();
    assert!(ERASURE.commands.contains("ConfirmErasures"));
}
