//! Every task requests one core, so usage is compared in milliseconds.
//!
//! An attempt is charged from its placement to its end, by UTC day. Days are numbered from the Unix epoch,
//! and stored in records of seven days, so `TODAY` and the next day are in different records. `usage` returns
//! (day, milliseconds).

use berth_types::command::{AttemptUpdate, Command};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{AttemptHandle, EntryId, TenantHandle};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::{DAY, UsageReport, start_of_day};
use crate::runs::lose_attempt;
use crate::store::{Change, Limits};
use crate::testing::Cluster;

const HOUR: Millis = Millis::from_secs(3600);
/// The last day of a record.
const TODAY: u64 = 13;

fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.now = start_of_day(TODAY) + HOUR;
    cluster.node("n");
    cluster
}

fn start(cluster: &mut Cluster, job: &str) -> AttemptHandle {
    let run = cluster.run(test_job(job, vec![test_task("a", &[])]));
    let node = cluster.state.node_named("n").unwrap();
    cluster.place(cluster.task(run, 0, 0), node).unwrap()
}

/// Reports a success with these readings of the node's clock.
fn finish(cluster: &mut Cluster, attempt: AttemptHandle, from: Timestamp, until: Timestamp) {
    let mut update = cluster.ended(EndReason::Succeeded, "");
    if let AttemptUpdate::Ended { started, at, .. } = &mut update {
        (*started, *at) = (Some(from), until);
    }
    cluster.report(attempt, update);
}

/// Returns the core-milliseconds of each day.
fn usage(cluster: &Cluster) -> Vec<(u64, u64)> {
    let cpu = cluster.state.index.resources()["cpu"];
    let days = UsageReport::new(&cluster.state, 0..1000, cluster.now).of(TenantHandle(0));
    days.iter().map(|(day, usage)| (*day, u64::try_from(usage.allocated[&cpu] / 1000).unwrap())).collect()
}

#[test]
fn milliseconds_are_split_at_midnight_and_counted_once() {
    let mut cluster = cluster();
    cluster.now = start_of_day(TODAY + 1) - Millis(3);
    let attempt = start(&mut cluster, "j");

    cluster.sleep(Millis(3));
    assert_eq!(usage(&cluster), [(TODAY, 3)]);

    cluster.sleep(Millis(4));

    // The second round repeats the report of the end, which must add nothing.
    for _ in 0..2 {
        cluster.end(attempt, EndReason::Succeeded);
        cluster.sleep(HOUR);
        cluster.restore();
        assert_eq!(usage(&cluster), [(TODAY, 3), (TODAY + 1, 4)]);
    }
}

#[test]
fn attempt_of_many_months_counts_while_live_and_expires() {
    let mut cluster = cluster();
    let attempt = start(&mut cluster, "j");
    cluster.now = start_of_day(300) + HOUR;

    // 100 days are retained: the whole days 201 to 299, and one hour of day 300.
    let retained: Vec<_> = (201..300).map(|day| (day, DAY.0)).chain([(300, HOUR.0)]).collect();
    assert!(usage(&cluster).ends_with(&retained));

    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(usage(&cluster), retained);

    // Day 300 is now the oldest of the 100 days.
    cluster.now = start_of_day(399);
    cluster.advance();
    assert_eq!(usage(&cluster).last(), retained.last());

    // More than a week later, the record that contains it has expired.
    cluster.now = start_of_day(407);
    cluster.advance();
    assert!(cluster.state.tables.usage_weeks().is_empty());
}

#[test]
fn cancelled_attempt_counts_until_it_has_stopped() {
    let mut cluster = cluster();
    let attempt = start(&mut cluster, "j");
    cluster.sleep(Millis(20));
    cluster.execute(Command::StopJob { tenant: "default".into(), job: "j".into() });

    cluster.sleep(Millis(5));
    cluster.end(attempt, EndReason::Preempted);
    assert_eq!(usage(&cluster), [(TODAY, 25)]);
}

#[test]
fn late_reports_and_wrong_node_clocks_do_not_change_usage() {
    let placed = cluster().now;

    // The attempt runs for an hour. Its report is a day late, or its node's clock is a day behind or ahead.
    for (node_time, delay) in [(placed, DAY), (placed - DAY, Millis(0)), (placed + DAY, Millis(0))] {
        let mut cluster = cluster();
        let attempt = start(&mut cluster, "j");

        cluster.sleep(HOUR + delay);
        finish(&mut cluster, attempt, node_time, node_time + HOUR);
        assert_eq!(usage(&cluster), [(TODAY, HOUR.0)], "{node_time:?}");
    }
}

#[test]
fn clock_reset_removes_the_jump_and_keeps_the_work() {
    for lead in [HOUR, Millis(3 * DAY.0), Millis(365 * DAY.0)] {
        let mut cluster = cluster();
        cluster.state.limits = Limits::PRODUCTION;
        let before = start(&mut cluster, "before");
        let across = start(&mut cluster, "across");
        start(&mut cluster, "live");
        cluster.sleep(Millis(1));
        cluster.end(before, EndReason::Succeeded);

        // The clock jumps ahead by mistake.
        cluster.sleep(lead);
        let during = start(&mut cluster, "during");
        cluster.sleep(Millis(10));
        cluster.end(across, EndReason::Succeeded);
        cluster.end(during, EndReason::Succeeded);
        cluster.sleep(Millis(100));

        cluster.execute(Command::ResetClock(cluster.now - lead));
        cluster.now = cluster.now - lead;

        // Without the jump, `before` ran for 1 ms, `across` for 1 + 10, `during` for 10, and `live` for 1 +
        // 10 + 100.
        assert_eq!(usage(&cluster), [(TODAY, 1 + 11 + 10 + 111)], "{lead}");
    }
}

#[test]
fn attempt_that_no_node_recovers_is_charged_until_the_backup() {
    for (is_restored, hours) in [(true, 1), (false, 2)] {
        let mut cluster = cluster();
        let attempt = start(&mut cluster, "j");
        cluster.sleep(HOUR);

        // Only a command moves the state's time forward. Registering a node serves as one.
        cluster.node("before");
        if is_restored {
            cluster.state = cluster.state.clone().restored(2);
        }

        cluster.sleep(HOUR);
        cluster.node("after");
        lose_attempt(&mut Change::new(&mut cluster.state, EntryId::default(), String::new()), attempt);
        assert_eq!(usage(&cluster), [(TODAY, hours * HOUR.0)]);
    }
}
