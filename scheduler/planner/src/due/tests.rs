//! Tests of which due times of a schedule are run, and which are skipped.
//!
//! All times are milliseconds since the Unix epoch, and a schedule fires at the multiples of its interval.
//! The cursor's `last` is the time up to which everything has been decided. One decision can skip several
//! consecutive times, and then has the date of the last.

use berth_types::fixtures;
use berth_types::fixtures::SimpleCalendar;
use berth_types::job_spec::{CatchUp, Missed, Overlap, Pattern, Recurrence, Schedule};
use berth_types::model::Cursor;
use berth_types::time::Millis;
use proptest::prelude::*;

use super::decisions::Evaluator;
use super::*;
use super::{DECISIONS_MAX, EVALUATIONS_MAX};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

fn cursor(last: u64) -> Cursor {
    Cursor { generation: 1, last: Timestamp(last), next: None, remaining: None }
}

fn interval_schedule(interval: u64) -> Schedule {
    fixtures::every(Millis(interval), Overlap::Skip)
}

/// Returns at most `max` decisions about the times after `last` and up to `now`, and the next scheduled time.
fn decide(schedule: &Schedule, last: u64, now: u64, max: usize) -> (Vec<FireDecision>, Option<Timestamp>) {
    let owner = ScheduleOwner { tenant: "default", job: "job", calendar: None };
    Evaluator::new(&mut SimpleCalendar, Timestamp(now), EVALUATIONS_MAX).decide(
        schedule,
        owner,
        cursor(last),
        Timestamp(0),
        None,
        max,
    )
}

/// Returns the decisions of the default catch-up policy as (logical date, whether it runs, number of times
/// covered).
fn every(interval: u64, last: u64, now: u64) -> Vec<(u64, bool, u32)> {
    decide(&interval_schedule(interval), last, now, DECISIONS_MAX)
        .0
        .into_iter()
        .map(|decision| (decision.logical_date.0, decision.skip.is_none(), decision.count))
        .collect()
}

#[test]
fn long_gap_runs_latest_missed_time_and_skips_rest() {
    let now = 5 * HOUR + 20 * MINUTE;

    // 2:00, 3:00 and 4:00 are skipped together, and 5:00 runs.
    assert_eq!(every(HOUR, HOUR, now), [(4 * HOUR, false, 3), (5 * HOUR, true, 1)]);
}

#[test]
fn catch_up_policy_holds_after_a_short_outage() {
    // Six times were missed, the last of them two seconds ago.
    let runs = |missed, window: Option<u64>| {
        let catch_up = CatchUp { missed, window: window.map(Millis), max: None };
        let (decisions, _) = decide(&Schedule { catch_up, ..interval_schedule(4000) }, 0, 26_000, 100);
        let runs = decisions.iter().filter(|decision| decision.skip.is_none());
        runs.map(|run| run.logical_date.0 / 1000).collect::<Vec<_>>()
    };

    // The results are seconds, and it is now second 26. The window limits how many milliseconds late a run
    // may be. Without one, even `Skip` tolerates five minutes.
    assert_eq!(runs(Missed::Latest, None), [24]);
    assert_eq!(runs(Missed::Skip, None), [24]);
    assert_eq!(runs(Missed::All, None), [4, 8, 12, 16, 20, 24]);
    assert_eq!(runs(Missed::All, Some(7000)), [20, 24]);
    for missed in [Missed::Latest, Missed::Skip, Missed::All] {
        assert!(runs(missed, Some(1000)).is_empty(), "{missed:?}");
    }
}

#[test]
fn single_missed_time_runs() {
    assert_eq!(every(HOUR, HOUR, 2 * HOUR + 50 * MINUTE), [(2 * HOUR, true, 1)]);
}

#[test]
fn decides_nothing_twice_or_early() {
    assert_eq!(every(HOUR, 2 * HOUR, 2 * HOUR + 5), []);
    assert_eq!(every(HOUR, 2 * HOUR, HOUR), []);
}

#[test]
fn one_time_schedule_fires_however_late() {
    let at = Schedule::new(Recurrence::new(Pattern::At(Timestamp(HOUR))), Overlap::Skip);
    assert_eq!(decide(&at, 0, HOUR - 1, 10), (vec![], Some(Timestamp(HOUR))));
    let late = vec![FireDecision { logical_date: Timestamp(HOUR), skip: None, count: 1, moved_to: None }];
    assert_eq!(decide(&at, 0, 900 * HOUR, 10), (late, None));
    assert_eq!(decide(&at, HOUR, 900 * HOUR, 10), (vec![], None));
}

#[test]
fn catch_up_policy_selects_missed_runs() {
    // The servers were down from 1:10 to 5:20.
    let caught_up = |missed, window: Option<u64>, max| {
        let catch_up = CatchUp { missed, window: window.map(Millis), max };
        let schedule = Schedule { catch_up, ..interval_schedule(HOUR) };
        let (decisions, next) = decide(&schedule, HOUR, 5 * HOUR + 20 * MINUTE, 100);
        assert_eq!(next, Some(Timestamp(6 * HOUR)));
        let skipped: u32 = decisions.iter().filter(|one| one.skip.is_some()).map(|one| one.count).sum();
        let runs = decisions.iter().filter(|one| one.skip.is_none());
        (skipped, runs.map(|run| run.logical_date.0 / HOUR).collect::<Vec<_>>())
    };

    // Arguments: policy, maximum lateness, maximum number of runs. Result: number of skipped times, hours
    // that run.
    assert_eq!(caught_up(Missed::Latest, None, None), (3, vec![5]));
    assert_eq!(caught_up(Missed::Latest, Some(10 * MINUTE), None), (4, vec![]));
    assert_eq!(caught_up(Missed::Skip, None, None), (4, vec![]));
    assert_eq!(caught_up(Missed::All, None, None), (0, vec![2, 3, 4, 5]));
    assert_eq!(caught_up(Missed::All, Some(2 * HOUR), None), (2, vec![4, 5]));
    assert_eq!(caught_up(Missed::All, None, Some(1)), (3, vec![5]));
}

#[test]
fn counted_schedule_ends_after_last_time() {
    let owner = ScheduleOwner { tenant: "default", job: "job", calendar: None };
    let mut calendar = SimpleCalendar;
    let mut evaluator = Evaluator::new(&mut calendar, Timestamp(10 * MINUTE), EVALUATIONS_MAX);

    // Minutes 8, 9 and 10 are due, but the schedule has only two times left.
    let cursor = Cursor { remaining: Some(2), ..cursor(7 * MINUTE) };
    let (decisions, next) =
        evaluator.decide(&interval_schedule(MINUTE), owner, cursor, Timestamp(0), None, 100);
    assert_eq!((decisions.len(), next), (2, None));
}

proptest! {
    /// Checks that every scheduled time is run or skipped exactly once, even when each command may evaluate
    /// only a few scheduled times.
    #[test]
    fn decisions_cover_each_scheduled_time_exactly_once(
        interval in 1000u64..3 * HOUR,
        last in 0u64..100 * HOUR,
        gap in 0u64..30 * HOUR,
        max in 1usize..200,
        looks in 1usize..1000,
        missed in prop_oneof![Just(Missed::Latest), Just(Missed::Skip), Just(Missed::All)],
    ) {
        let catch_up = CatchUp { missed, window: None, max: None };
        let schedule = Schedule { catch_up, ..interval_schedule(interval) };
        let owner = ScheduleOwner { tenant: "default", job: "job", calendar: None };
        let now = last + gap;
        let mut cursor = cursor(last);
        let mut count = 0;
        let mut ran = Vec::new();

        // Apply one command at a time, as the leader does.
        loop {
            let mut calendar = SimpleCalendar;
            let mut evaluator = Evaluator::new(&mut calendar, Timestamp(now), looks);
            let (decided, next) = evaluator.decide(&schedule, owner, cursor, Timestamp(0), None, max);
            prop_assert!(decided.len() <= max);
            if decided.is_empty() {
                break;
            }

            for decision in &decided {
                let at = cursor.last.0;
                prop_assert!(decision.logical_date.0 > at);
                prop_assert_eq!(decision.logical_date.0 % interval, 0);
                prop_assert_eq!(u64::from(decision.count), decision.logical_date.0 / interval - at / interval);

                match decision.skip {
                    Some(_) => prop_assert!(ran.is_empty(), "only the oldest times are skipped"),
                    None => ran.push(decision.logical_date.0),
                }
                cursor.last = decision.logical_date;
                count += u64::from(decision.count);
            }

            cursor.next = next;
            prop_assert_eq!(next, Some(Timestamp(cursor.last.0 + interval)));
        }

        // `t / interval` is the number of scheduled times up to `t`.
        prop_assert_eq!(count, now / interval - last / interval);
        let newest = now / interval * interval;
        let runs_newest = missed != Missed::Skip || newest + MISFIRE_GRACE.0 >= now;
        prop_assert_eq!(ran.last() == Some(&newest), count > 0 && runs_newest);
    }
}
