//! A gang stops and restarts as a unit.
//!
//! A gang is an array whose tasks (members) must all run at the same time. Tasks have no retries by default,
//! so a gang that starts again shows that the interruption did not count as a failure.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `pass(max)` runs one placement pass for about `max` tasks at most, and returns the chosen nodes.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.
//! - `finish(run, n)` lets `n` running tasks succeed.
//! - `running(tenants)` counts the running tasks of each tenant.

use berth_state::testing::Fixture;
use berth_types::command::{DrainRequest, RetryRun};

use super::*;

#[test]
fn preemption_requeues_the_whole_gang_without_a_retry() {
    let mut leader = TestLeader::with(&["4"], &["a", "b guarantee=1"]);
    let run = leader.start("a", gang(tasks(4, "1")));
    let owner = leader.submit("b", tasks(1, "1"));
    assert_eq!((leader.settle().len(), leader.running(["a", "b"])), (4, [0, 1]));

    leader.finish(owner, 1);
    assert_eq!(leader.pass(9).len(), 4);
    leader.end_all();
    assert_eq!(leader.cluster.result_of(run), Some(EndReason::Succeeded));
}

/// Freeing one node costs either the two small tasks, or all three members of the gang.
#[test]
fn victim_selection_counts_the_members_on_other_nodes() {
    let mut leader = TestLeader::with(&["2"; 4], &["a", "b guarantee=2"]);
    leader.start("a", tasks(2, "1"));
    let run = leader.start("a", gang(tasks(3, "2")));
    leader.submit("b", tasks(1, "2"));
    assert_eq!((leader.settle().len(), leader.attempts_of(run).len()), (2, 3));
}

#[test]
fn unfinished_members_restart_together_after_any_interruption() {
    for cause in ["drain", "loss", "agent shutdown"] {
        let mut leader = TestLeader::with(&["1"; 9], &["a"]);
        let run = leader.start("a", gang(tasks(5, "1")));
        leader.finish(run, 1);

        let first = leader.attempts_of(run)[0];
        if cause == "drain" {
            let drain = Some(DrainRequest { stop_after: Some(Millis(0)), force: true });
            leader.apply(Command::DrainNode { node: "n1".into(), drain });
        } else {
            leader.end(first, if cause == "loss" { EndReason::NodeLost } else { EndReason::Preempted });
        }
        leader.cluster.advance_all();

        // All members are told to stop, and none restarts until the last has. The finished fifth is left out.
        for attempt in leader.attempts_of(run) {
            assert!(!leader.cluster.is_stoppable(attempt) && leader.pass(9).is_empty(), "{cause}");
            assert!(attempt == first || leader.wait_reason(run).contains("restarts together"), "{cause}");
            leader.end(attempt, EndReason::FailedSignal(15));
        }
        assert_eq!(leader.pass(9).len(), 4, "{cause}");
    }
}

#[test]
fn members_share_one_retry_limit() {
    let mut leader = TestLeader::with(&["9"], &["a"]);
    let mut task = gang(tasks(3, "1"));
    task.retry.max_attempts = 2;
    let run = leader.start("a", task);

    // One member's failure stops all three, and they restart after the backoff.
    leader.end(leader.attempts_of(run)[0], EndReason::FailedExit(1));
    leader.settle();
    assert_eq!(leader.running(["a"]), [0]);
    leader.cluster.sleep(Millis::from_secs(3600));
    leader.apply(Command::Advance);
    assert_eq!(leader.pass(9).len(), 3);

    // Another member fails first this time, but the gang has used both of its attempts.
    for attempt in leader.attempts_of(run).into_iter().rev() {
        leader.end(attempt, EndReason::FailedExit(1));
    }
    assert_eq!(leader.cluster.result_of(run), Some(EndReason::FailedExit(1)));
}

#[test]
fn a_requeued_gang_times_out_only_if_it_has_a_gang_timeout() {
    for timeout in [None, Some(Millis::from_secs(60))] {
        let mut leader = TestLeader::with(&["2"], &["a", "b guarantee=1"]);
        let mut task = gang(tasks(2, "1"));
        task.placement.gang_timeout = timeout;
        let run = leader.start("a", task);
        leader.submit("b", tasks(1, "1"));
        leader.settle();

        leader.cluster.sleep(Millis::from_secs(7200));
        leader.apply(Command::Advance);
        assert_eq!(leader.cluster.result_of(run).is_some(), timeout.is_some());
    }
}

#[test]
fn a_restarting_gang_can_be_cancelled() {
    let mut leader = TestLeader::with(&["4"], &["a"]);
    let run = leader.start("a", gang(tasks(3, "1")));
    leader.end(leader.attempts_of(run)[0], EndReason::NodeLost);
    leader.apply(Command::CancelRun { run: leader.state().run(run).id, skip_finally: false });
    leader.settle();
    assert!(matches!(leader.cluster.result_of(run), Some(EndReason::Cancelled(_))));
}

#[test]
fn an_incomplete_gang_ends_and_can_be_retried_as_a_whole() {
    for reason in [EndReason::FailedExit(1), EndReason::StartFailed("no".into())] {
        let mut leader = TestLeader::with(&["4"], &["a"]);
        let run = leader.start("a", gang(tasks(3, "1")));
        leader.end(leader.attempts_of(run)[0], reason.clone());
        leader.run_for(1, SECOND, []);
        assert_eq!(leader.cluster.result_of(run), Some(reason));

        let run = leader.state().run(run).id;
        leader.apply(Command::RetryRun(RetryRun {
            run,
            from: Vec::new(),
            current: false,
            downstream: false,
            repair: None,
        }));
        assert_eq!(leader.pass(9).len(), 3);
    }
}

#[test]
fn a_failure_uses_no_retry_while_a_peer_is_disconnected() {
    let mut leader = TestLeader::with(&["1"; 3], &["a"]);
    let run = leader.start("a", gang(tasks(2, "1")));
    let attempts = leader.attempts_of(run);
    let node = leader.state().attempt(attempts[0]).node;
    leader.apply(Command::MarkNodeLost { node, epoch: leader.state().node(node).epoch });
    leader.end(attempts[1], EndReason::FailedExit(1));

    leader.cluster.sleep(HOUR);
    leader.apply(Command::Advance);
    assert_eq!(leader.pass(9).len(), 2);
}

#[test]
fn a_failure_uses_no_retry_if_a_peer_turns_out_to_be_lost() {
    for reason in [EndReason::NodeLost, EndReason::Preempted] {
        let mut leader = TestLeader::with(&["1"; 3], &["a"]);
        let run = leader.start("a", gang(tasks(3, "1")));
        let attempts = leader.attempts_of(run);
        leader.end(attempts[0], EndReason::FailedExit(1));
        leader.end(attempts[1], reason);
        leader.end(attempts[2], EndReason::FailedExit(1));
        assert_eq!(leader.pass(9).len(), 3);

        // Without a lost peer, the same failure is final.
        leader.end(leader.attempts_of(run)[2], EndReason::FailedExit(1));
        leader.settle();
        assert_eq!(leader.cluster.result_of(run), Some(EndReason::FailedExit(1)));
    }
}

#[test]
fn a_restart_reports_the_members_that_it_leaves_out() {
    for (finished, expected) in [(0, vec![]), (2, vec![2])] {
        let mut leader = TestLeader::with(&["4"], &["a"]);
        let run = leader.start("a", gang(tasks(4, "1")));
        leader.finish(run, finished);
        leader.cluster.sleep(SECOND);
        leader.end(leader.attempts_of(run)[0], EndReason::NodeLost);
        assert_eq!(leader.wait_reason(run).contains("will not run again"), finished > 0);

        // A member that finishes after the restart was not left out.
        leader.settle();
        let attempts = leader.attempts_of(run);
        leader.finish(run, 1);
        let reports = attempts.iter().filter_map(|attempt| leader.state().partial_restart(*attempt));
        assert_eq!(reports.map(|(_, left_out)| left_out).collect::<Vec<_>>(), expected);
    }
}

#[test]
#[should_panic(expected = "the tasks of a gang start together")]
fn an_invariant_notices_a_member_that_restarts_alone() {
    let mut leader = TestLeader::with(&["4"], &["a"]);
    let run = leader.start("a", gang(tasks(3, "1")));
    leader.end(leader.attempts_of(run)[0], EndReason::NodeLost);

    // Corrupt the state, so that the planner places the lost member while its peers are still stopping.
    let handle = leader.cluster.step(run, 0);
    let mut tables = leader.state().tables().clone();
    Fixture(&mut tables).steps().update(handle, |step| step.restarting = false);
    leader.cluster.state = State::from_tables(tables);
    leader.planner = Planner::new(leader.state());
    leader.pass(9);
}

#[test]
fn a_member_cannot_be_retried_beside_its_running_peers() {
    for (task, is_rejected) in [(gang(tasks(3, "1")), true), (tasks(3, "1"), false)] {
        let mut leader = TestLeader::with(&["4"], &["a"]);
        let run = leader.start("a", task);
        leader.end(leader.attempts_of(run)[0], EndReason::StartFailed("no".into()));

        let run = leader.state().run(run).id;
        let retry = RetryRun { run, from: Vec::new(), current: false, downstream: false, repair: None };
        let reply = leader.apply(Command::RetryRun(retry));
        assert_eq!(matches!(reply, Reply::Rejected(_)), is_rejected, "{reply:?}");
    }
}
