use berth_types::fixtures::{self, PlainCalendar};
use berth_types::job_spec::{CatchUp, Missed, Overlap, Pattern, Schedule, When};
use berth_types::model::Cursor;
use proptest::prelude::*;

use super::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

fn cursor(last: u64) -> Cursor {
    Cursor { generation: 1, last: Timestamp(last), next: None, left: None }
}

fn period_of(period: u64) -> Schedule {
    fixtures::every(Millis(period), Overlap::Skip)
}

fn decide(schedule: &Schedule, last: u64, now: u64, max: usize) -> (Vec<FireDecision>, Option<Timestamp>) {
    let owner = Owner { tenant: "default", job: "job" };
    Walk::new(&mut PlainCalendar, Timestamp(now), INSTANTS_MAX).decide(schedule, owner, cursor(last), max)
}

fn every(period: u64, last: u64, now: u64) -> Vec<(u64, bool, u32)> {
    decide(&period_of(period), last, now, DECISIONS_MAX)
        .0
        .into_iter()
        .map(|decision| (decision.nominal.0, decision.skip.is_none(), decision.count))
        .collect()
}

#[test]
fn after_a_long_gap_the_latest_missed_instant_runs_and_the_others_are_skipped_together() {
    let now = 5 * HOUR + 20 * MINUTE;
    assert_eq!(every(HOUR, HOUR, now), [(4 * HOUR, false, 3), (5 * HOUR, true, 1)]);
}

#[test]
fn an_instant_that_is_late_by_no_more_than_epsilon_is_not_missed() {
    let now = 2 * HOUR + EPSILON.0;
    assert_eq!(every(MINUTE, 2 * HOUR - MINUTE, now).iter().filter(|(_, run, _)| *run).count(), 6);
    assert_eq!(every(HOUR, HOUR, now), [(2 * HOUR, true, 1)]);
    let sole = every(HOUR, HOUR, now + HOUR + 1);
    assert_eq!(sole, [(2 * HOUR, false, 1), (3 * HOUR, true, 1)]);
}

#[test]
fn a_single_missed_instant_runs() {
    assert_eq!(every(HOUR, HOUR, 2 * HOUR + 50 * MINUTE), [(2 * HOUR, true, 1)]);
}

#[test]
fn nothing_is_decided_twice_or_ahead_of_time() {
    assert_eq!(every(HOUR, 2 * HOUR, 2 * HOUR + 5), []);
    assert_eq!(every(HOUR, 2 * HOUR, HOUR), []);
}

#[test]
fn a_single_instant_fires_once_however_late() {
    let at = Schedule::new(When::new(Pattern::At(Timestamp(HOUR))), Overlap::Skip);
    assert_eq!(decide(&at, 0, HOUR - 1, 10), (vec![], Some(Timestamp(HOUR))));
    let late = vec![FireDecision { nominal: Timestamp(HOUR), skip: None, count: 1 }];
    assert_eq!(decide(&at, 0, 900 * HOUR, 10), (late, None));
    assert_eq!(decide(&at, HOUR, 900 * HOUR, 10), (vec![], None));
}

#[test]
fn catch_up_says_which_missed_instants_run() {
    // The servers were down from 1:10 to 5:20.
    let caught_up = |missed, window: Option<u64>, max| {
        let catch_up = CatchUp { missed, window: window.map(Millis), max };
        let schedule = Schedule { catch_up, ..period_of(HOUR) };
        let (decisions, next) = decide(&schedule, HOUR, 5 * HOUR + 20 * MINUTE, 100);
        assert_eq!(next, Some(Timestamp(6 * HOUR)));
        let skipped: u32 = decisions.iter().filter(|one| one.skip.is_some()).map(|one| one.count).sum();
        let runs = decisions.iter().filter(|one| one.skip.is_none());
        (skipped, runs.map(|run| run.nominal.0 / HOUR).collect::<Vec<_>>())
    };
    assert_eq!(caught_up(Missed::Latest, None, None), (3, vec![5]));
    assert_eq!(caught_up(Missed::Latest, Some(10 * MINUTE), None), (4, vec![]));
    assert_eq!(caught_up(Missed::Skip, None, None), (4, vec![]));
    assert_eq!(caught_up(Missed::All, None, None), (0, vec![2, 3, 4, 5]));
    assert_eq!(caught_up(Missed::All, Some(2 * HOUR), None), (2, vec![4, 5]));
    assert_eq!(caught_up(Missed::All, None, Some(1)), (3, vec![5]));
}

#[test]
fn a_schedule_with_a_count_has_nothing_due_after_its_last_instant() {
    let owner = Owner { tenant: "default", job: "job" };
    let mut calendar = PlainCalendar;
    let mut walk = Walk::new(&mut calendar, Timestamp(10 * MINUTE), INSTANTS_MAX);
    let cursor = Cursor { left: Some(2), ..cursor(7 * MINUTE) };
    let (decisions, next) = walk.decide(&period_of(MINUTE), owner, cursor, 100);
    assert_eq!((decisions.len(), next), (2, None));
}

proptest! {
    /// Also when one command may look at few instants only.
    #[test]
    fn decisions_cover_each_instant_exactly_once(
        period in 1000u64..3 * HOUR,
        last in 0u64..100 * HOUR,
        gap in 0u64..30 * HOUR,
        max in 1usize..200,
        looks in 1usize..1000,
        missed in prop_oneof![Just(Missed::Latest), Just(Missed::Skip), Just(Missed::All)],
    ) {
        let catch_up = CatchUp { missed, window: None, max: None };
        let schedule = Schedule { catch_up, ..period_of(period) };
        let owner = Owner { tenant: "default", job: "job" };
        let now = last + gap;
        let mut cursor = cursor(last);
        let mut count = 0;
        let mut ran = Vec::new();
        // Applied one command after the other, as the leader does.
        loop {
            let mut calendar = PlainCalendar;
            let mut walk = Walk::new(&mut calendar, Timestamp(now), looks);
            let (decided, next) = walk.decide(&schedule, owner, cursor, max);
            prop_assert!(decided.len() <= max);
            if decided.is_empty() {
                break;
            }
            for decision in &decided {
                let at = cursor.last.0;
                prop_assert!(decision.nominal.0 > at);
                prop_assert_eq!(decision.nominal.0 % period, 0);
                prop_assert_eq!(u64::from(decision.count), decision.nominal.0 / period - at / period);
                match decision.skip {
                    Some(_) => prop_assert!(decision.nominal + EPSILON < Timestamp(now)),
                    None => ran.push(decision.nominal.0),
                }
                cursor.last = decision.nominal;
                count += u64::from(decision.count);
            }
            cursor.next = next;
            prop_assert_eq!(next, Some(Timestamp(cursor.last.0 + period)));
        }
        prop_assert_eq!(count, now / period - last / period);
        let newest = now / period * period;
        let runs_newest = missed != Missed::Skip || newest + EPSILON.0 >= now;
        prop_assert_eq!(ran.last() == Some(&newest), count > 0 && runs_newest);
    }
}
