//! Tests of the actions that bring a node's attempts to the state that the leader wants.
//!
//! Most tests use the five attempts of `observed`. `start(n)` and `stop(n)` are assignments for attempt `n`;
//! a stop has a grace period of 500 ms and the reason `Preempted`. A `full` state lists everything that the
//! node should have, and a `delta` only changes. The closure passed to `reconcile` says whether an attempt's
//! result is still awaiting acknowledgment.

use berth_types::command::AttemptUpdate;
use berth_types::id::EntryId;
use berth_types::job_spec::ExecutorKind;
use berth_types::time::Timestamp;

use super::*;
use crate::effect::Forgotten;
use crate::fixtures::{sample_launch, start, stop};
use crate::journal::State;

const GENERATION: EntryId = EntryId { term: 1, index: 1 };

fn running(number: u64) -> Attempt {
    Attempt {
        name: format!("a{number}"),
        launch: Some(Box::new(sample_launch())),
        journaled: true,
        state: State::default(),
        stopping: false,
        killing: false,
        abandoned: false,
        end: None,
    }
}

fn ended(number: u64) -> Attempt {
    let end = AttemptUpdate::Ended {
        reason: EndReason::Succeeded,
        started: None,
        at: Timestamp(1),
        output: Vec::new(),
        usage: Default::default(),
        failure_source: Default::default(),
        stopped: false,
        progress: None,
    };
    Attempt { end: Some(end), ..running(number) }
}

/// Returns a table in which attempt 1 is running, 2 is stopping, 3 has finished, 4 is no longer tracked and 5
/// is unknown.
fn observed() -> Attempts {
    let mut attempts = Attempts::default();
    attempts.insert(AttemptHandle(1), running(1));
    attempts.insert(AttemptHandle(2), Attempt { stopping: true, ..running(2) });
    attempts.insert(AttemptHandle(3), ended(3));
    let forgotten = Forgotten {
        name: "a4".into(),
        tenant: "t".into(),
        tenant_id: berth_types::id::TenantId::DEFAULT,
        kind: ExecutorKind::Fake,
        at: Timestamp(1),
        failed: false,
    };
    attempts.insert_forgotten(AttemptHandle(4), forgotten);
    attempts
}

fn delta(set: Vec<Assignment>) -> Desired {
    Desired { generation: GENERATION, set, ..Desired::default() }
}

fn full(set: Vec<Assignment>) -> Desired {
    Desired { full: true, ..delta(set) }
}

fn actions(desired: Desired) -> Vec<Action> {
    reconcile(&observed(), |_| false, desired)
}

fn stop_action(attempt: u64) -> Action {
    Action::Stop { attempt: AttemptHandle(attempt), grace: Millis(500), cause: StopCause::Requested }
}

#[test]
fn stop_without_grace_period_reaches_a_stopping_attempt_once() {
    let kill = || {
        delta(vec![Assignment {
            intent: Intent::Stop { grace: Millis(0), reason: EndReason::Preempted },
            ..stop(2)
        }])
    };
    let action = Action::Stop { attempt: AttemptHandle(2), grace: Millis(0), cause: StopCause::Requested };
    assert_eq!(actions(kill()), [action]);
    let mut attempts = observed();
    attempts.update(AttemptHandle(2), |attempt| attempt.killing = true);
    assert_eq!(reconcile(&attempts, |_| false, kill()), []);
}

#[test]
fn maps_each_assignment_to_its_action() {
    let table = [
        (start(1), None),
        (stop(1), Some(stop_action(1))),
        (start(2), None),
        (stop(2), None),
        (start(3), None),
        (stop(3), None),
        (start(4), Some(Action::RejectStart { attempt: AttemptHandle(4), name: "a4".into() })),
        (start(5), Some(Action::Start(start(5)))),
        (
            stop(5),
            Some(Action::ReportNeverStarted {
                attempt: AttemptHandle(5),
                name: "a5".into(),
                reason: EndReason::Preempted,
            }),
        ),
    ];
    for (assignment, expected) in table {
        assert_eq!(actions(delta(vec![assignment.clone()])), Vec::from_iter(expected), "{assignment:?}");
    }
}

#[test]
fn full_state_releases_unlisted_attempts() {
    let all = actions(full(vec![]));
    let expected = [
        Action::Abandon { attempt: AttemptHandle(1) },
        Action::Abandon { attempt: AttemptHandle(2) },
        Action::Forget { attempt: AttemptHandle(3) },
    ];
    assert_eq!(all, expected);
    assert_eq!(actions(delta(vec![])), []);
}

/// The leader still lists the finished attempt 3. Unless its result is on the way, it must have been lost.
#[test]
fn resends_result_that_server_lost() {
    let others = || vec![start(1), start(2)];
    let set = || full([others(), vec![start(3)]].concat());
    assert_eq!(actions(set()), [Action::ResendResult { attempt: AttemptHandle(3) }]);
    assert_eq!(reconcile(&observed(), |_| true, set()), []);
}

#[test]
fn forget_drops_finished_and_abandons_live_attempts() {
    let forget = (1..=5).map(AttemptHandle).collect();
    let expected = [
        Action::Abandon { attempt: AttemptHandle(1) },
        Action::Abandon { attempt: AttemptHandle(2) },
        Action::Forget { attempt: AttemptHandle(3) },
    ];
    assert_eq!(actions(Desired { forget, ..delta(vec![]) }), expected);
}

#[test]
fn rejects_start_with_name_in_use() {
    let assignment = Assignment { name: "a1".into(), ..start(6) };
    assert!(matches!(actions(delta(vec![assignment]))[..], [Action::RejectStart { .. }]));
}

#[test]
fn timeout_counts_from_start() {
    let mut launch = sample_launch();
    launch.runtime.timeout = Some(Millis(100));
    let timed = Attempt {
        launch: Some(Box::new(launch)),
        state: State { started: Some((Timestamp(0), BootTime(1_000))), ..State::default() },
        ..running(1)
    };
    let mut attempts = Attempts::default();
    attempts.insert(AttemptHandle(1), timed);
    attempts.insert(AttemptHandle(3), running(3));
    let causes = |now| -> Vec<(u64, StopCause)> {
        let due = overdue(&attempts, BootTime(now));
        due.into_iter()
            .map(|action| match action {
                Action::Stop { attempt, cause, .. } => (attempt.0, cause),
                other => panic!("{other:?}"),
            })
            .collect()
    };

    // The deadline is the start at 1,000 ms plus the timeout of 100 ms.
    assert_eq!(causes(1_099), []);
    assert_eq!(causes(1_100), [(1, StopCause::TimedOut)]);
    attempts.update(AttemptHandle(1), |attempt| attempt.stopping = true);
    assert_eq!(overdue(&attempts, BootTime(9_999)), []);
}

#[test]
fn attempt_over_disk_limit_is_stopped_once() {
    let mut launch = sample_launch();
    launch.limits.disk_max = Some(100);
    let mut attempts = Attempts::default();
    attempts.insert(AttemptHandle(1), Attempt { launch: Some(Box::new(launch)), ..running(1) });
    attempts.insert(AttemptHandle(2), running(2));

    // Attempt 2 has no limit, so even its 1 TiB is allowed.
    let over = |attempts: &Attempts, bytes| {
        over_disk_limit(attempts, &[(AttemptHandle(1), bytes), (AttemptHandle(2), 1 << 40)].into())
    };

    assert_eq!(over(&attempts, 100), []);
    let stopped = over(&attempts, 101);
    assert!(
        matches!(
            stopped[..],
            [Action::Stop { attempt: AttemptHandle(1), cause: StopCause::DiskExceeded, .. }]
        ),
        "{stopped:?}"
    );

    attempts.update(AttemptHandle(1), |attempt| attempt.stopping = true);
    assert_eq!(over(&attempts, 101), []);
}
