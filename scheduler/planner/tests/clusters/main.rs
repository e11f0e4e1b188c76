//! Generated clusters, on the state machine and the planner, in simulated time (`docs/design/placement.md#checking-the-policy`).
//!
//! Each seed yields nodes, a tenant tree and work (`generate.rs`). `cluster.rs` plays the leader, the nodes, a provider
//! and an operator. `checker.rs` judges single moments with its own arithmetic (`model.rs`), and `properties.rs` judges
//! whole histories. They share no code with the planner.
//!
//! `BERTH_TEST_SIZE=full` or `long` runs more seeds, and `BERTH_TEST_SEED` replays one and prints its events.
//! `BERTH_TEST_FIRST_SEED` and `BERTH_TEST_SEEDS` choose other seeds.

#![allow(clippy::print_stdout, reason = "the tests print their coverage counters")]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod checker;
mod cluster;
mod generate;
mod model;
mod properties;

use std::collections::BTreeMap;
use std::env;

use self::generate::Random;

/// What happened in one history.
#[derive(Default)]
struct Report {
    log: Vec<String>,
    violations: Vec<String>,
    counts: BTreeMap<&'static str, u64>,
}

impl Report {
    fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    fn violate(&mut self, text: String) {
        self.log.push(format!("VIOLATION: {text}"));
        self.violations.push(text);
    }
}

#[allow(clippy::disallowed_methods, reason = "only the product must not depend on the environment")]
fn variable(name: &str) -> Option<String> {
    env::var(name).ok()
}

/// Plays the histories of the selected size. Fails on a violation, or if one of the `common` outcomes never happens. The
/// larger sizes must also reach the `rare` ones.
fn check(play: fn(&mut Random) -> Report, short_seeds: u64, common: &[&str], rare: &[&str]) {
    let number = |name: &str| variable(name).map(|text| text.parse::<u64>().unwrap());
    let factor = match variable("BERTH_TEST_SIZE").as_deref() {
        Some("long") => 1000,
        Some("full") => 100,
        _ => 1,
    };
    let only = number("BERTH_TEST_SEED");
    let first = only.or_else(|| number("BERTH_TEST_FIRST_SEED")).unwrap_or(0);
    let seeds = if only.is_some() { 1 } else { number("BERTH_TEST_SEEDS").unwrap_or(short_seeds * factor) };

    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    let mut failed_seeds = Vec::new();
    for seed in first..first + seeds {
        let report = std::panic::catch_unwind(|| play(&mut Random(seed)));
        let report =
            report.unwrap_or(Report { violations: vec!["panicked".to_owned()], ..Report::default() });
        for (name, count) in &report.counts {
            *counts.entry(name).or_default() += count;
        }

        if only.is_some() {
            println!("{}", report.log.join("\n"));
        }
        if let Some(violation) = report.violations.first() {
            println!("seed {seed}: {violation}");
            failed_seeds.push(seed);
        }
    }

    println!("{counts:?}");
    assert!(failed_seeds.is_empty(), "replay these with BERTH_TEST_SEED: {failed_seeds:?}");

    let rare = if factor > 1 { rare } else { &[] };
    for name in common.iter().chain(rare) {
        assert!(only.is_some() || counts.contains_key(name), "no history has reached `{name}`");
    }
}

#[test]
fn limits_and_guarantees_hold_and_preemption_ends() {
    let common = ["gang", "service", "burst", "GPU", "at a limit", "victim", "owed", "never fits"];
    let rare = ["gang as victim", "service as victim", "ancestor's guarantee", "owed a shared limit"];
    check(properties::guarantees, 8, &common, &rare);
}

#[test]
fn preemption_ends_if_guarantees_name_only_one_resource() {
    check(properties::lopsided_guarantees, 8, &["victim"], &["GPU", "ancestor's guarantee"]);
}

/// A borrower's step and a guaranteed step of lower priority, both of one tenant, reserve the same node at the same time.
#[test]
fn simultaneous_reservations_of_one_tenant_settle() {
    assert_eq!(properties::guarantees(&mut Random(107)).violations, Vec::<String>::new());
}

#[test]
fn small_tasks_of_a_parent_do_not_take_the_turns_of_its_child() {
    assert_eq!(properties::starvation(&mut Random(55)).violations, Vec::<String>::new());
}

#[test]
fn backlogged_tenants_converge_to_their_weights() {
    check(properties::weights, 2, &["share"], &["share of a child", "GPU", "gang"]);
}

#[test]
fn finite_work_starves_no_task_that_fits() {
    check(properties::starvation, 4, &["large task waited"], &["gang", "at a limit", "wait for a pool"]);
}

#[test]
fn waiting_elsewhere_changes_no_share() {
    check(
        properties::independence,
        3,
        &["share"],
        &["wait for a pool", "wait for a limit", "wait for a node"],
    );
}

#[test]
fn requested_instances_get_tasks() {
    let common = ["used instance", "preference", "full pool"];
    check(properties::scaling, 4, &common, &["several pools", "bound instance", "bound pool"]);
}

#[test]
fn suggested_commands_start_the_task() {
    check(properties::suggestions, 20, &["--limit", "--guarantee", "--max"], &["--max-running"]);
}
