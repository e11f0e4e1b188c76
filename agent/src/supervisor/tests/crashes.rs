//! Crash tests: the agent fails at each write in turn, with and without a power failure.
//!
//! `start(n)` assigns attempt `n`, a task that succeeds after 1 s, and `stop(n)` preempts it.
//! `send_desired(true, ..)` sends the node's full desired state, and `send_desired(false, ..)` a delta.
//! `advance` takes milliseconds, `welcome` opens a session, and `results` lists the outcomes that the leader
//! has received. `world` holds the simulated tasks, which survive `kill_agent`.
//!
//! With `auto_ack` off, the leader acknowledges neither heartbeats nor reports. While `stalled` is set, the
//! agent's writes, starts and stops pile up in `effects`, as with a hung disk. `power_loss(seed)` keeps,
//! tears or reverts each unsynced write. Advancing by 25 hours passes the one day for which the files of a
//! forgotten attempt are retained.

use super::*;

/// Keeps resending the assignments until the leader has a result for each attempt.
fn converge(harness: &mut Harness, wanted: &[u64]) -> Result<(), journal::Error> {
    harness.welcome()?;
    let ended: BTreeSet<u64> = harness.results().into_iter().map(|(attempt, _)| attempt).collect();
    let assignments = wanted.iter().filter(|attempt| !ended.contains(attempt)).map(|&attempt| start(attempt));
    harness.send_desired(true, assignments.collect())?;

    // Four seconds are ample for tasks of one second.
    for _ in 0..40 {
        harness.advance(100)?;
        let ended: BTreeSet<u64> = harness.results().into_iter().map(|(attempt, _)| attempt).collect();
        for attempt in ended {
            if harness.supervisor().attempts().get(AttemptHandle(attempt)).is_some() {
                harness.forget(attempt)?;
            }
        }
    }
    Ok(())
}

/// Runs until the disk fails at the given write, then restarts the agent and checks that every attempt
/// finishes. Returns true if the failure point was never reached.
fn crash_at(write: u64, power_loss: Option<u64>) -> bool {
    let wanted = [1, 2, 3, 4, 5];
    let mut harness = Harness::new();
    let mut disk = harness.kill_agent();
    disk.fail_after(write);
    let failed = harness.start_agent(disk).and_then(|()| converge(&mut harness, &wanted)).is_err();
    let completed = !failed;
    // If startup failed, the simulated disk was dropped too, so there is nothing to restart from. The journal
    // tests cover failures during startup.
    if harness.supervisor.is_none() {
        return completed;
    }
    let mut disk = harness.kill_agent();
    disk.repair();
    if let Some(seed) = power_loss {
        disk.power_loss(seed);
        harness.reboot();
    }
    harness.start_agent(disk).unwrap();
    converge(&mut harness, &wanted).unwrap();

    let ended: BTreeSet<u64> = harness.results().into_iter().map(|(attempt, _)| attempt).collect();
    assert_eq!(ended, BTreeSet::from(wanted), "write {write}, {power_loss:?}: a result was lost");
    for attempt in wanted {
        let starts = harness.world.starts(AttemptHandle(attempt));
        assert!(starts <= 1, "write {write}, {power_loss:?}: attempt {attempt} was started {starts} times");
    }
    assert!(harness.supervisor().is_idle());
    assert!(harness.supervisor().all_reported());
    assert_eq!(harness.world.running(), []);
    completed
}

#[test]
fn crash_at_any_write_never_duplicates_start_or_loses_result() {
    let writes = (0..1_000).find(|write| crash_at(*write, None)).expect("the scenario never completed");

    // Guard against a scenario that writes too little to prove anything.
    assert!(writes > 15, "only {writes} writes were tried");
}

#[test]
fn power_loss_at_any_write_never_duplicates_start_or_loses_result() {
    for seed in 0..8 {
        assert!((0..1_000).any(|write| crash_at(write, Some(seed * 1_000 + write))));
    }
}

/// Tests the method itself: without fsync, some power failure must make an attempt start twice.
#[test]
fn detects_disk_that_skips_fsync() {
    let twice = (0..100).any(|seed| {
        let mut harness = Harness::new();
        let mut disk = harness.kill_agent();
        disk.set_skip_fsync(true);
        harness.start_agent(disk).unwrap();
        harness.welcome().unwrap();
        harness.send_desired(true, vec![start(1)]).unwrap();

        let mut disk = harness.kill_agent();
        disk.power_loss(seed);
        harness.reboot();
        if let Err(error) = harness.start_agent(disk) {
            assert!(matches!(error, journal::Error::Corrupt { .. }), "{error}");
            return false;
        }

        converge(&mut harness, &[1]).unwrap();
        harness.world.starts(AttemptHandle(1)) > 1
    });
    assert!(twice, "the crash tests cannot detect a skipped fsync");
}

#[test]
fn restart_adopts_running_attempts_and_reports_finished_ones() {
    let mut harness = Harness::connected();
    let mut long = sample_launch();
    long.program =
        crate::protocol::Program::Fake { runs_for: Millis(9_000), exit_code: 4, output: "x=1".into() };
    harness.send_desired(false, vec![start(1), start_with(2, long.clone())]).unwrap();

    let disk = harness.kill_agent();
    harness.advance(2_000).unwrap();
    harness.start_agent(disk).unwrap();
    harness.welcome().unwrap();
    harness.send_desired(true, vec![start_with(2, long)]).unwrap();
    assert_eq!(harness.results(), [(1, EndReason::Succeeded)]);

    harness.advance(8_000).unwrap();
    assert_eq!(harness.results()[1..], [(2, EndReason::FailedExit(4))]);
    assert_eq!(harness.world.history().len(), 2);
}

#[test]
fn restart_resends_unacknowledged_result() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1)]).unwrap();
    harness.auto_ack = false;
    harness.advance(1_500).unwrap();
    assert_eq!(harness.results().len(), 1);

    let disk = harness.kill_agent();
    harness.reports.clear();
    harness.auto_ack = true;
    harness.start_agent(disk).unwrap();
    harness.welcome().unwrap();

    assert_eq!(harness.results(), [(1, EndReason::Succeeded)]);
    assert_eq!(harness.reports[0].sequence, harness.reported);
}

#[test]
fn reboot_reports_running_attempts_as_lost() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1)]).unwrap();
    let mut disk = harness.kill_agent();
    disk.power_loss(4);
    harness.reboot();
    harness.start_agent(disk).unwrap();
    harness.welcome().unwrap();
    assert_eq!(harness.results(), [(1, EndReason::NodeLost)]);
    harness.send_desired(true, vec![start(1)]).unwrap();
    assert_eq!(harness.world.starts(AttemptHandle(1)), 1);
}

#[test]
fn full_disk_fails_start_but_not_agent() {
    let mut harness = Harness::connected();
    harness.disk().set_full(true);
    harness.send_desired(false, vec![start(1)]).unwrap();
    assert!(matches!(&harness.results()[..], [(1, EndReason::StartFailed(_))]), "{:?}", harness.results());
    assert_eq!(harness.world.starts(AttemptHandle(1)), 0);
}

#[test]
fn node_is_unhealthy_only_while_its_self_test_fails() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1)]).unwrap();

    // A failure that is blamed on the node only triggers a self-test, which passes.
    let reason = EndReason::StartFailed("hostile input".into());
    let end = AttemptResult::not_started(reason, FailureSource::Node, Timestamp(1));
    harness.input(Input::Executor(Event::Ended { attempt: AttemptHandle(1), end })).unwrap();
    assert!(!harness.sent.iter().any(|message| matches!(message, FromAgent::FactsChanged(_))));

    // On a full disk, the self-test fails. The waits cover the 2 s between self-tests, and then the 5 s after
    // which an unhealthy node tests itself again.
    harness.disk().set_full(true);
    harness.send_desired(false, vec![start(2)]).unwrap();
    harness.advance(3_000).unwrap();
    let problem = harness.supervisor().hello().facts.unhealthy;
    assert!(problem.as_ref().is_some_and(|text| text.contains("cannot write")), "{problem:?}");
    harness.disk().set_full(false);
    harness.advance(6_000).unwrap();
    assert_eq!(harness.supervisor().hello().facts.unhealthy, None);
}

#[test]
fn stopping_attempt_rejected_by_full_disk_is_not_fatal() {
    let mut harness = Harness::connected();
    harness.disk().set_full(true);
    harness.stalled = true;
    harness.send_desired(false, vec![start(1)]).unwrap();
    harness.send_desired(false, vec![stop(1)]).unwrap();
    harness.stalled = false;
    harness.send_desired(false, vec![]).unwrap();
    assert_eq!((harness.results().len(), harness.world.starts(AttemptHandle(1))), (1, 0));
}

/// The agent must store a new leader's term before it starts anything for that leader. Otherwise, it could
/// obey the deposed leader again after a restart.
#[test]
fn nothing_starts_under_unpersisted_term() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1)]).unwrap();
    harness.advance(1_500).unwrap();
    harness.forget(1).unwrap();

    harness.disk().set_full(true);
    harness.input(Input::Disconnected(harness.session.unwrap())).unwrap();
    (harness.session, harness.term) = (None, 2);
    harness.welcome().unwrap();
    assert!(harness.supervisor().stats().connected, "the session is open despite the full disk");

    harness.send_desired(true, vec![start(2)]).unwrap();
    assert!(matches!(&harness.results()[..], [_, (2, EndReason::StartFailed(_))]), "{:?}", harness.results());

    // Old directories are still removed, because that frees space.
    harness.advance(25 * 3600 * 1000).unwrap();
    assert_eq!(harness.supervisor().stats().forgotten, 0);
    harness.disk().set_full(false);
    harness.send_desired(false, vec![start(3)]).unwrap();
    assert_eq!((harness.world.starts(AttemptHandle(2)), harness.world.starts(AttemptHandle(3))), (0, 1));
    let disk = harness.kill_agent();
    harness.start_agent(disk).unwrap();
    assert_eq!(harness.supervisor().fence().term, 2);
}

#[test]
fn hung_disk_delays_starts_but_not_heartbeats() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1)]).unwrap();
    harness.stalled = true;
    harness.send_desired(false, vec![start(2), stop(1)]).unwrap();
    harness.sent.clear();
    // Reconnect to a leader with a new term, which the stalled disk cannot persist either.
    harness.input(Input::Disconnected(harness.session.unwrap())).unwrap();
    (harness.session, harness.term) = (None, 2);
    harness.welcome().unwrap();
    harness.advance(20_000).unwrap();

    // Heartbeats are sent, and the time of the last contact is recorded, about once per second.
    let heartbeats = harness.sent.iter().filter(|sent| matches!(sent, FromAgent::Heartbeat { .. })).count();
    assert!(heartbeats >= 20, "{heartbeats} heartbeats in 20 s");
    assert_eq!(harness.world.starts(AttemptHandle(2)), 0);
    let age = harness.boot - harness.world.contact().unwrap().at_ms;
    assert!(age <= 2_000, "the contact file is {age} ms old");
    harness.stalled = false;
    harness.send_desired(false, vec![]).unwrap();
    assert_eq!(harness.world.starts(AttemptHandle(2)), 1);
}

#[test]
fn emfile_fails_start_but_not_agent() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1)]).unwrap();
    harness.disk().run_out_of_descriptors();
    harness.send_desired(false, vec![start(2)]).unwrap();
    harness.advance(2_000).unwrap();
    let ends = harness.results();
    let mentions_descriptors = |reason: &EndReason| reason.to_string().contains("descriptors");
    assert!(
        matches!(&ends[..], [(2, cause), (1, EndReason::Succeeded)] if mentions_descriptors(cause)),
        "{ends:?}"
    );
}

#[test]
fn undeletable_directory_is_not_fatal() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1), start(2)]).unwrap();
    harness.advance(1_500).unwrap();
    harness.forget(1).unwrap();
    harness.forget(2).unwrap();
    harness.disk().set_deny_removals(true);
    harness.advance(25 * 3600 * 1000).unwrap();
    let stats = harness.supervisor().stats();
    assert_eq!((stats.forgotten, stats.failed_removals > 1), (2, true), "{stats:?}");

    // The directories expired an hour ago, and a failed removal waits at least ten minutes for its retry.
    assert!(stats.failed_removals < 50, "removals are retried too often: {stats:?}");
    let mut disk = harness.kill_agent();
    // This directory has no assignment, so the agent tries to remove it at startup.
    disk.create_empty(&["attempts/a3".to_owned()]).unwrap();
    harness.start_agent(disk).unwrap();
    harness.disk().set_deny_removals(false);
    harness.advance(25 * 3600 * 1000).unwrap();
    assert_eq!(harness.supervisor().stats().forgotten, 0);
}
