//! Four tenants with uneven habits share a cluster for a week.

use berth_state::metering;

use super::*;

const HOUR_S: u64 = 3600;
const GRACE_S: u64 = 10;

/// What a tenant submits in an hour of the week. Its tasks run until their timeout.
fn habit(tenant: &str, hour: u64) -> Option<TaskSpec> {
    let (task, hours) = match (tenant, hour / 24, hour % 24) {
        ("greedy", 0, 0) => (tasks(9999, "2/2"), 9),
        ("nightly", _, 2) => (tasks(6, "2/4"), 2),
        ("office", 0..5, 9 | 11 | 15) => (tasks(3, "1/1"), 1),
        ("training", 2 | 5, 1) => (gang(tasks(2, "4/4")), 20),
        _ => return None,
    };
    let handling = berth_types::job_spec::Handling {
        timeout: Some(Millis::from_secs(hours * HOUR_S - 60)),
        ..task.handling
    };
    Some(TaskSpec { handling, ..task })
}

#[test]
fn each_tenant_has_its_guarantee_within_the_grace_and_every_wait_has_a_reason() {
    let names = ["greedy", "nightly", "office", "training"];
    let tenants =
        ["greedy guarantee=4/8", "nightly guarantee=8/16", "office guarantee=4/8", "training guarantee=8/16"];
    let mut led = Led::with(&["8/16"; 3], &tenants);
    for hour in 0..7 * 24 {
        let state = led.state().clone();
        for attempt in state.index().live_attempts() {
            let timeout = state.task_spec(state.step_of_attempt(attempt)).handling.timeout.unwrap();
            if state.attempt(attempt).placed + timeout <= led.cluster.now {
                led.end(attempt, EndReason::Succeeded);
            }
        }
        led.pass(99);
        for (name, task) in names.iter().filter_map(|name| Some((name, habit(name, hour)?))) {
            led.submit(name, task);
        }
        led.pass(99);
        led.review();
        led.cluster.pass(Millis::from_secs(GRACE_S));
        led.settle();
        for key in &led.state().index().queue {
            let why = explain::why(led.state(), key.step).unwrap();
            assert_eq!(why.ruled_out.iter().map(|nodes| nodes.count).sum::<usize>(), 3, "{why:?}");
        }
        led.cluster.pass(Millis::from_secs(HOUR_S - GRACE_S));
    }
    let (sums, _) = metering::sums(led.state(), 8, led.cluster.now);
    let sums = names.map(|name| &sums[&led.state().tenant_named(name).unwrap()]);
    assert_eq!(sums.map(|sum| sum.longest_owed_s), [0, GRACE_S, GRACE_S, GRACE_S]);
    assert!(sums[0].preempted > 0 && sums[2].preempted + sums[3].preempted == 0);
    let used: u128 = sums.iter().map(|sum| sum.used[&led.state().index().resources["cpu"]]).sum();
    assert!(
        (23_000..=24_000).contains(&(used / u128::from(7 * 24 * HOUR_S))),
        "unused guarantees are lent: {used}"
    );
}
