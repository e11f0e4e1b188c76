//! Short histories that spell out what the generated ones reach only by chance. The same checker judges them.

use berth_types::encoding::level;

use crate::cluster::Cluster;
use crate::generate::plain;
use crate::model::{Cadence, DAY, Follows, HOUR, Job, Rule, millis};

const MONDAY: &str = "2027-03-01";

fn daily(hour: i8) -> Option<Rule> {
    Some(Rule { cadence: Cadence::Daily, hour, minute: 0, zone: "UTC" })
}

fn monday() -> u64 {
    millis(format!("{MONDAY}T00:00:00Z").parse().unwrap())
}

fn start(jobs: Vec<Job>) -> Cluster {
    Cluster::new(monday() + HOUR / 6, jobs, level::MAX_SUPPORTED)
}

/// Lets time pass until an hour of a day, which counts from Monday.
fn until(cluster: &mut Cluster, day: u64, hour: u64) {
    while cluster.now < monday() + day * DAY + hour * HOUR {
        cluster.tick();
    }
}

#[track_caller]
fn assert_no_violations(cluster: Cluster) {
    let checker = crate::finish(cluster, true);
    assert!(checker.violations.is_empty(), "{:#?}", checker.violations);
}

#[test]
fn edit_of_after_moves_no_day_into_a_period_that_has_ended() {
    let mut cluster = start(vec![
        plain(daily(2), Follows::Nothing),
        plain(daily(9), Follows::Nothing),
        plain(None, Follows::After(vec![1])),
        plain(daily(6), Follows::After(vec![2])),
    ]);
    until(&mut cluster, 1, 7);
    cluster.fail_next_run(2);
    cluster.edit(2, None, Follows::After(vec![0]), "edit of `after`");
    until(&mut cluster, 3, 0);
    assert_no_violations(cluster);
}

#[test]
fn pause_cancels_no_day_that_was_owed_before() {
    for stops in [false, true] {
        let mut cluster =
            start(vec![plain(daily(2), Follows::Nothing), plain(None, Follows::After(vec![0]))]);
        cluster.fail_next_run(0);
        until(&mut cluster, 0, 5);

        let end = cluster.now + 2 * HOUR;
        if stops {
            cluster.stop_job(1, end)
        } else {
            cluster.pause(1, end)
        }
        cluster.backfill(0, monday(), cluster.now);
        until(&mut cluster, 1, 0);
        assert_no_violations(cluster);
    }
}

#[test]
fn rerun_of_an_old_day_loses_no_new_one() {
    let frequent = Rule { cadence: Cadence::Hours(8), hour: 0, minute: 0, zone: "UTC" };
    for (rule, slot) in [(daily(2), monday()), (Some(frequent), monday() + 8 * HOUR)] {
        let mut cluster = start(vec![plain(rule, Follows::Nothing)]);
        until(&mut cluster, 1, 20);
        cluster.rerun((0, slot), 30 * HOUR);
        until(&mut cluster, 5, 0);
        assert_no_violations(cluster);
    }
}

#[test]
fn moving_a_daily_time_across_the_present_runs_the_day_once() {
    for (old, new) in [(2, 14), (14, 2)] {
        let mut cluster = start(vec![
            plain(daily(old), Follows::Nothing),
            plain(None, Follows::After(vec![0])),
            plain(daily(6), Follows::After(vec![0, 1])),
        ]);
        until(&mut cluster, 2, 8);
        cluster.edit(0, daily(new), Follows::Nothing, "edit of an hour");
        until(&mut cluster, 4, 0);
        assert_no_violations(cluster);
    }
}

#[test]
fn daylight_saving_time_does_not_change_which_day_is_read() {
    let new_york = Rule { cadence: Cadence::Daily, hour: 6, minute: 0, zone: "America/New_York" };
    let berlin = Rule { hour: 11, minute: 30, zone: "Europe/Berlin", ..new_york };
    for follows in [Follows::After(vec![0]), Follows::LastTime(0)] {
        let mut cluster = start(vec![plain(Some(new_york), Follows::Nothing), plain(Some(berlin), follows)]);
        until(&mut cluster, 15, 0);
        cluster.fail_next_run(0);
        until(&mut cluster, 29, 0);
        assert_no_violations(cluster);
    }
}
