//! Generated histories of scheduled jobs, on the state machine and the planner, in simulated time.
//!
//! Each seed yields a set of jobs (`generate.rs`) and weeks or a year of trouble. `cluster.rs` plays the leader, a node
//! and a user who does what the reports say. `checker.rs` judges the result with its own idea of timetables and
//! periods (`model.rs`), which shares no code with the product.
//!
//! `BERTH_TEST_SIZE=full` or `long` runs whole years, and `BERTH_TEST_SEED` replays one history.

#![allow(clippy::print_stdout, reason = "the tests print their coverage counters")]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod checker;
mod cluster;
mod generate;
mod model;

use std::collections::BTreeMap;
use std::env;

use self::cluster::Cluster;
use self::generate::Random;
use self::model::{DAY, HOUR};

/// The time between two rounds of the leader. All scheduled times are multiples of it.
const TICK: u64 = HOUR / 2;
/// The time between two health checks. Real ones are seconds apart, which would take too long here.
const CHECK_INTERVAL: u64 = 2 * HOUR;
/// The length of a history in the default tier. A failing one of this length prints all of its events.
const SHORT_DAYS: u64 = 14;
/// The days at the end of a history, in which nothing goes wrong and every report is acted on.
const CLOSING_DAYS: u64 = 3;

type Counts = BTreeMap<&'static str, u64>;

/// Plays one history, adds what has happened to `counts`, and returns the violations.
fn play(seed: u64, days: u64, has_trouble: bool, counts: &mut Counts) -> Vec<String> {
    let mut random = Random(seed);
    let start = generate::start(&mut random);
    let mut cluster = Cluster::new(start, generate::jobs(&mut random));

    let closing = start + days * DAY;
    while cluster.now < closing {
        // A schedule that is replaced before its first time is forgotten, which the model leaves out.
        if has_trouble && cluster.now > start + 2 * DAY {
            generate::trouble(&mut random, &mut cluster);
        }
        cluster.tick();
    }

    cluster.end_trouble();
    let end = cluster.now + CLOSING_DAYS * DAY;
    while cluster.now < end {
        cluster.tick();
        if cluster.now % (3 * CHECK_INTERVAL) < TICK {
            cluster.follow_reports();
        }
    }

    cluster.checker.check_end(cluster.now, has_trouble);
    for (name, count) in &cluster.checker.counts {
        *counts.entry(name).or_default() += count;
    }
    if !cluster.checker.violations.is_empty() && days <= SHORT_DAYS {
        println!("seed {seed}:\n{}", cluster.checker.log.join("\n"));
    }
    cluster.checker.violations
}

/// Plays the histories of the selected size. Fails on a violation, or if one of the `expected` events never happens.
#[allow(clippy::disallowed_methods, reason = "only the product must not depend on the environment")]
fn check_histories(has_trouble: bool, short_seeds: u64, expected: &[&str]) {
    let (seeds, days) = match env::var("BERTH_TEST_SIZE").as_deref() {
        Ok("long") => (200, 365),
        Ok("full") => (12, 365),
        _ => (short_seeds, SHORT_DAYS),
    };
    let only: Option<u64> = env::var("BERTH_TEST_SEED").ok().map(|seed| seed.parse().unwrap());

    let mut counts = Counts::new();
    let mut failures = Vec::new();
    for seed in only.map_or(0..seeds, |seed| seed..seed + 1) {
        let violations = play(seed, days, has_trouble, &mut counts);
        failures.extend(violations.iter().map(|violation| format!("seed {seed}: {violation}")));
    }

    println!("{counts:?}");
    assert!(failures.is_empty(), "{}", failures.join("\n"));

    // A few weeks need not include every kind of trouble.
    for name in
        expected.iter().filter(|name| days > SHORT_DAYS || !["rollback", "backfill", "outage"].contains(name))
    {
        assert!(only.is_some() || counts.contains_key(name), "no history has reached `{name}`");
    }
}

#[test]
fn every_date_runs_or_is_reported() {
    let trouble = ["failure", "outage", "pause", "edit", "rollback", "backfill", "run for a customer"];
    let results = ["join", "window", "wait", "report", "remedy", "resolution"];
    check_histories(true, 3, &[&trouble[..], &results[..]].concat());
}

#[test]
fn history_without_trouble_reports_nothing() {
    check_histories(false, 1, &["join", "window"]);
}
