//! Simulates a week of four tenants with different workloads.
//!
//! Their guarantees add up to the cluster's 24 CPUs. `greedy` borrows whatever is idle, and is preempted when
//! the others submit work. `tasks(6, "2/4")` is six tasks with 2 CPUs and 4 units of memory each.

use berth_state::metering;

use super::*;

const HOUR_S: u64 = 3600;
/// The time that a preempted task takes to stop.
const GRACE_S: u64 = 10;

/// Returns what a tenant submits in the given hour of the week. Its tasks run until their timeout.
fn workload(tenant: &str, hour: u64) -> Option<TaskSpec> {
    // Match on the tenant, the day of the week and the hour of the day.
    let (task, hours) = match (tenant, hour / 24, hour % 24) {
        ("greedy", 0, 0) => (tasks(9999, "2/2"), 9),
        ("nightly", _, 2) => (tasks(6, "2/4"), 2),
        ("office", 0..5, 9 | 11 | 15) => (tasks(3, "1/1"), 1),
        ("training", 2 | 5, 1) => (gang(tasks(2, "4/4")), 20),
        _ => return None,
    };
    let runtime = berth_types::job_spec::RuntimeOptions {
        timeout: Some(Millis::from_secs(hours * HOUR_S - 60)),
        ..task.runtime
    };
    Some(TaskSpec { runtime, ..task })
}

#[test]
fn guarantees_are_met_within_grace_and_waits_are_explained() {
    let names = ["greedy", "nightly", "office", "training"];
    let tenants =
        ["greedy guarantee=4/8", "nightly guarantee=8/16", "office guarantee=4/8", "training guarantee=8/16"];
    let mut leader = TestLeader::with(&["8/16"; 3], &tenants);
    for hour in 0..7 * 24 {
        // End the tasks whose time is up, and refill the cluster before this hour's work arrives.
        let state = leader.state().clone();
        for attempt in state.index().live_attempts() {
            let timeout = state.task_spec(state.step_of_attempt(attempt)).runtime.timeout.unwrap();
            if state.attempt(attempt).placed + timeout <= leader.cluster.now {
                leader.end(attempt, EndReason::Succeeded);
            }
        }
        leader.pass(99);
        for (name, task) in names.iter().filter_map(|name| Some((name, workload(name, hour)?))) {
            leader.submit(name, task);
        }
        leader.pass(99);
        leader.preemption_pass();
        leader.cluster.sleep(Millis::from_secs(GRACE_S));
        leader.settle();

        // The explanation of each pending task accounts for all three nodes.
        for key in leader.state().index().queue() {
            let why = explain::explain_step(leader.state(), key.step).unwrap();
            assert_eq!(why.excluded.iter().map(|nodes| nodes.count).sum::<usize>(), 3, "{why:?}");
        }
        leader.cluster.sleep(Millis::from_secs(HOUR_S - GRACE_S));
    }

    // No tenant waited for its guarantee longer than its victims took to stop. `office` and `training` never
    // exceed their guarantees, so they are never preempted.
    let report = metering::UsageReport::new(leader.state(), 0..9, leader.cluster.now);
    let usage = names.map(|name| report.of(leader.state().tenant_named(name).unwrap()));
    let longest = usage.each_ref().map(|days| days.values().map(|day| day.guarantees.longest_owed_s).max());
    assert_eq!(longest, [0, GRACE_S, GRACE_S, GRACE_S].map(Some));
    let was_preempted = usage.each_ref().map(|days| days.values().any(|day| day.guarantees.preempted > 0));
    assert!(was_preempted[0] && !was_preempted[2] && !was_preempted[3]);

    // On average, at least 23 of the 24 CPUs were allocated. `used` is in millicore-seconds.
    let cpu = leader.state().index().resources()["cpu"];
    let days = usage.iter().flat_map(|days| days.values());
    let used = days.filter_map(|day| day.allocated.get(&cpu)).sum::<u128>() / 1000;
    assert!(
        (23_000..=24_000).contains(&(used / u128::from(7 * 24 * HOUR_S))),
        "unused guarantees are lent: {used}"
    );
}
