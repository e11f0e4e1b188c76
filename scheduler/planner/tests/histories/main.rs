//! Generated histories of scheduled jobs, on the state machine and the planner, in simulated time.
//!
//! Each seed yields a set of jobs (`generate.rs`) and weeks or a year of trouble. `cluster.rs` plays the leader, a node
//! and a user who does what the reports say. `checker.rs` judges the result with its own list of due days and
//! periods (`days.rs`), which shares no code with the product.
//!
//! `BERTH_TEST_SIZE=full` or `long` runs whole years, and `BERTH_TEST_SEED` replays one history and prints its events.
//! `BERTH_TEST_FIRST_SEED`, `BERTH_TEST_SEEDS` and `BERTH_TEST_DAYS` choose other histories.

#![allow(clippy::print_stdout, reason = "the tests print their coverage counters")]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cases;
mod checker;
mod cluster;
mod days;
mod generate;
mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::env;

use berth_types::encoding::level;

use self::checker::Checker;
use self::cluster::Cluster;
use self::generate::Random;
use self::model::{DAY, HOUR};

/// The time between two rounds of the leader. All scheduled times are multiples of it.
const TICK: u64 = HOUR / 2;
/// The time between two health checks. Real ones are seconds apart, which would take too long here.
const CHECK_INTERVAL: u64 = 4 * HOUR;
/// The length of a history in the default tier.
const SHORT_DAYS: u64 = 14;
/// The days at the end of a history, in which nothing goes wrong and every report is acted on.
const CLOSING_DAYS: u64 = 3;
/// One in this many histories begins at feature level 1, and is upgraded after a tenth of its days.
const UPGRADED_ONE_IN: u64 = 3;
/// The seeds whose years have found bugs. `BERTH_TEST_SIZE=full` plays them too.
const REGRESSION_SEEDS: [u64; 4] = [212, 252, 290, 292];

type Counts = BTreeMap<&'static str, u64>;

/// Plays one history, and returns the checker that has judged it.
fn play(seed: u64, days: u64, has_trouble: bool) -> Checker {
    let mut random = Random(seed);
    let start = generate::start(&mut random);
    let is_upgraded = seed % UPGRADED_ONE_IN == 1;
    let feature_level = if is_upgraded { level::BASE } else { level::MAX_SUPPORTED };
    let mut cluster = Cluster::new(start, generate::jobs(&mut random), feature_level);

    let closing = start + days * DAY;
    while cluster.now < closing {
        if !cluster.is_finalized() && cluster.now > start + days * DAY / 10 {
            cluster.finalize_upgrade();
        }
        if has_trouble {
            generate::trouble(&mut random, &mut cluster);
        }
        cluster.tick();
    }
    finish(cluster, has_trouble)
}

/// Plays the last days of a history.
fn finish(mut cluster: Cluster, has_trouble: bool) -> Checker {
    cluster.end_trouble();
    let end = cluster.now + CLOSING_DAYS * DAY;
    while cluster.now < end {
        cluster.tick();
        if cluster.now % (6 * HOUR) < TICK {
            cluster.follow_reports();
        }
    }

    // A weekly or monthly run can have come due in the last hours.
    cluster.follow_reports();
    cluster.checker.check_end(cluster.now, has_trouble);
    cluster.checker
}

#[allow(clippy::disallowed_methods, reason = "only the product must not depend on the environment")]
fn variable(name: &str) -> Option<String> {
    env::var(name).ok()
}

/// Plays the histories of the selected size. Fails on a violation, or if one of the `common` events never happens. Whole
/// years must also reach the `rare` ones.
fn check_histories(has_trouble: bool, short_seeds: u64, common: &[&str], rare: &[&str]) {
    let number = |name: &str| variable(name).map(|text| text.parse::<u64>().unwrap());
    let size = variable("BERTH_TEST_SIZE");
    let (seeds, days) = match size.as_deref() {
        Some("long") => (200, 365),
        Some("full") => (12, 365),
        _ => (short_seeds, SHORT_DAYS),
    };
    let seeds = number("BERTH_TEST_SEEDS").unwrap_or(seeds);
    let days = number("BERTH_TEST_DAYS").unwrap_or(days);
    let only = number("BERTH_TEST_SEED");

    let first = only.or_else(|| number("BERTH_TEST_FIRST_SEED")).unwrap_or(0);
    let mut selected = BTreeSet::from_iter(first..first + if only.is_some() { 1 } else { seeds });
    if has_trouble && only.is_none() && size.as_deref() == Some("full") {
        selected.extend(REGRESSION_SEEDS);
    }

    let mut counts = Counts::new();
    let mut failed_seeds = Vec::new();
    for seed in selected {
        let checker = play(seed, days, has_trouble);
        for (name, count) in &checker.counts {
            *counts.entry(name).or_default() += count;
        }

        if only.is_some() {
            println!("{}", checker.log.join("\n"));
        }
        for violation in &checker.violations {
            println!("seed {seed}: {violation}");
        }
        failed_seeds.extend((!checker.violations.is_empty()).then_some(seed));
    }

    println!("{counts:?}");
    assert!(failed_seeds.is_empty(), "replay these with BERTH_TEST_SEED: {failed_seeds:?}");

    let rare = if days >= 365 { rare } else { &[] };
    for name in common.iter().chain(rare) {
        assert!(only.is_some() || counts.contains_key(name), "no history has reached `{name}`");
    }
}

#[test]
fn every_date_runs_or_is_reported() {
    let common =
        ["failure", "join", "join by time", "window", "wait", "reaction", "report", "remedy", "resolution"];
    let rare = [
        "upgrade",
        "outage",
        "pause",
        "stop",
        "edit of an hour",
        "edit of a zone",
        "edit of a cadence",
        "edit of `after`",
        "edit of a scheduled job's `after`",
        "new schedule",
        "removed schedule",
        "dropped day",
        "slow run",
        "rerun",
        "lost day",
        "rollback",
        "backfill",
        "dismissal",
        "allowed gap",
        "run for a customer",
    ];
    check_histories(true, 2, &common, &rare);
}

#[test]
fn history_without_trouble_reports_nothing() {
    check_histories(false, 1, &["join", "window"], &["wait"]);
}
