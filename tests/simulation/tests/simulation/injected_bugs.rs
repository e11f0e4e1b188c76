//! Proves that the simulation finds bugs. Each test injects one, and expects the harm that a user would see, such as a
//! lost result. A check that only restates the broken line of code does not count.
//!
//! Each test first replays the seed that found its bug. Any change to the simulated code can make that seed miss, so the
//! test then searches for another one, and reports a skip until that one is recorded here.

use std::iter;

use berth_simulation::{self as sim, Options, Scenario};
use berth_state::injected_bugs::{Bug, inject};

use crate::SECONDS;

/// The search tries the seeds up to this one.
const LAST_SEED: u64 = 100;

struct Case {
    /// `None` if the scenario itself is the bug.
    bug: Option<Bug>,
    scenario: Scenario,
    seed: u64,
    /// A part of the message of the invariant that must detect the bug.
    symptom: &'static str,
}

fn assert_detected(case: Case) {
    let run = |seed| sim::run(&Options::from_seed(seed, SECONDS).with(case.scenario));
    let has_symptom = |seed: &u64| {
        let violation = run(*seed).err().inspect(|violation| println!("seed {seed}: {}", violation.message));
        violation.is_some_and(|violation| violation.message.contains(case.symptom))
    };
    inject(case.bug);
    let found =
        iter::once(case.seed).chain((1..=LAST_SEED).filter(|seed| *seed != case.seed)).find(has_symptom);
    inject(None);
    let seed = found.unwrap_or_else(|| panic!("no seed up to {LAST_SEED} shows `{}`", case.symptom));
    if seed != case.seed {
        berth_test_support::skip(format!("needs a new recorded seed; replace {} with {seed}", case.seed));
    }
    if case.bug.is_some()
        && let Err(violation) = run(seed)
    {
        panic!("the seed also fails without the bug: {violation}");
    }
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn disk_that_ignores_fsync_loses_the_log() {
    assert_detected(Case {
        bug: None,
        scenario: Scenario::LyingDisks,
        seed: 1,
        symptom: "cannot recover from its disk",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn unfenced_report_loses_a_result() {
    assert_detected(Case {
        bug: Some(Bug::UncheckedFence),
        scenario: Scenario::AgentChurn,
        seed: 4,
        symptom: "is still live in the state",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn fire_without_compare_and_set_runs_a_wrong_time() {
    assert_detected(Case {
        bug: Some(Bug::FireWithoutCompare),
        scenario: Scenario::ScheduleChurn,
        seed: 1,
        symptom: "was due",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn premature_rescheduling_runs_a_task_twice_at_once() {
    assert_detected(Case {
        bug: Some(Bug::PrematureAbandon),
        scenario: Scenario::Outages,
        seed: 1,
        symptom: "ran concurrently",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn extra_replacement_exceeds_the_disruption_budget() {
    assert_detected(Case {
        bug: Some(Bug::BudgetOffByOne),
        scenario: Scenario::Services,
        seed: 1,
        symptom: "disruption budget is exceeded",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn faulty_lock_rules_give_the_lock_to_the_wrong_process() {
    assert_detected(Case {
        bug: Some(Bug::InheritedSessions),
        scenario: Scenario::Services,
        seed: 1,
        symptom: "has inherited the lock",
    });
    assert_detected(Case {
        bug: Some(Bug::LockWithoutCompare),
        scenario: Scenario::Services,
        seed: 1,
        symptom: "still leads after it has lost the lock",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn unlocking_an_abandoned_attempt_leaves_two_holders() {
    assert_detected(Case {
        bug: Some(Bug::UnlockOnAbandon),
        scenario: Scenario::Services,
        seed: 5,
        symptom: "not linearizable",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn late_fence_lets_a_leader_outlive_its_lock() {
    assert_detected(Case {
        bug: Some(Bug::LateLeaderFence),
        scenario: Scenario::Services,
        seed: 2,
        symptom: "still leads after it has lost the lock",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn unmetered_startup_reports_the_wrong_usage() {
    assert_detected(Case {
        bug: Some(Bug::UnmeteredStartup),
        scenario: Scenario::Transient,
        seed: 1,
        symptom: "but the attempts add up to",
    });
}

#[test]
#[ignore = "`cargo xtask test simulation` runs it in an optimized build"]
fn overlooked_attempts_outlive_a_confirmed_erasure() {
    assert_detected(Case {
        bug: Some(Bug::UnerasedAttempts),
        scenario: Scenario::Erasure,
        seed: 1,
        symptom: "has confirmed an erasure, but keeps",
    });
}

/// This bug needs no recorded seed, because about two seeds in three find it.
#[test]
fn thawing_without_confirmation_runs_a_task_twice_at_once() {
    let finds_bug = |seed: &u64| {
        let outcome = sim::run(&Options::from_seed(*seed, SECONDS).with(Scenario::Outages));
        println!("seed {seed}: {:?}", outcome.as_ref().err().map(|violation| &violation.message));
        outcome.is_err_and(|violation| violation.message.contains("ran concurrently"))
    };

    // By default, 1 of 8 seeds must find the bug. In the full and long runs, 8 of 20 must.
    let seeds = sim::size(8, 20, 20);
    let required = usize::try_from(sim::size(1, 8, 8)).unwrap();

    inject(Some(Bug::UnconfirmedThaw));
    let found = (1..=seeds).filter(finds_bug).take(required).count();
    inject(None);
    assert_eq!(found, required, "too few of {seeds} seeds have found the bug");
}
