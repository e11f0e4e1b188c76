//! Simulates a week of four tenants with different workloads.

use berth_state::metering;

use super::*;

const HOUR_S: u64 = 3600;
const GRACE_S: u64 = 10;

/// Returns what a tenant submits in the given hour of the week. Its tasks run until their timeout.
fn workload(tenant: &str, hour: u64) -> Option<TaskSpec> {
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
        for key in leader.state().index().queue() {
            let why = explain::explain_step(leader.state(), key.step).unwrap();
            assert_eq!(why.excluded.iter().map(|nodes| nodes.count).sum::<usize>(), 3, "{why:?}");
        }
        leader.cluster.sleep(Millis::from_secs(HOUR_S - GRACE_S));
    }
    let usage = metering::RecentUsage::new(leader.state(), 8, leader.cluster.now);
    let sums = names.map(|name| usage.total(leader.state().tenant_named(name).unwrap()));
    assert_eq!(sums.each_ref().map(|sum| sum.longest_owed_s), [0, GRACE_S, GRACE_S, GRACE_S]);
    assert!(sums[0].preempted > 0 && sums[2].preempted + sums[3].preempted == 0);
    let used: u128 = sums.iter().map(|sum| sum.used[&leader.state().index().resources()["cpu"]]).sum();
    assert!(
        (23_000..=24_000).contains(&(used / u128::from(7 * 24 * HOUR_S))),
        "unused guarantees are lent: {used}"
    );
}
