//! Tests of attempts that are frozen at their disconnect timeout.
//!
//! After 10 minutes without the servers, a task's shim (its supervising process) freezes it. The task is
//! thawed once a leader confirms it by listing it in the desired state, and is lost after 60 frozen minutes.
//! Shims learn the time of the last contact from a file, here `world.contact()`.
//!
//! `send_desired(true, ..)` sends the node's full desired state, and `send_desired(false, ..)` a delta.
//! `advance` takes milliseconds, `welcome` opens a session, and `results` lists the outcomes that the leader
//! has received. `world` holds the simulated tasks, which survive `kill_agent`. With `auto_ack` off, the
//! leader acknowledges neither heartbeats nor reports. While `stalled` is set, the agent's writes, starts and
//! stops pile up in `effects`, as with a hung disk.

use super::*;
use crate::protocol::{ElectionStatus, Program, Rejection};

const MINUTE: u64 = 60_000;
const FIRST: AttemptHandle = AttemptHandle(1);

/// Returns a task with the default disconnect policy that needs 15 minutes, and has a `timeout` of 16.
fn freezable(attempt: u64) -> Assignment {
    let mut launch = sample_launch();
    launch.program = Program::Fake { runs_for: Millis(15 * MINUTE), exit_code: 0, output: String::new() };
    launch.runtime.timeout = Some(Millis(16 * MINUTE));
    launch.runtime.stop_grace = Millis(10_000);
    launch.disconnect_timeout = Some(Millis(10 * MINUTE));
    launch.freeze_limit = Some(Millis(60 * MINUTE));
    start_with(attempt, launch)
}

/// Starts attempts, and returns the agent after an outage of the servers, before it has reconnected.
fn after_outage(attempts: u64, minutes: u64) -> Harness {
    let mut harness = Harness::connected();
    harness.send_desired(false, (1..=attempts).map(freezable).collect()).unwrap();
    harness.auto_ack = false;
    harness.advance(minutes * MINUTE).unwrap();
    harness.auto_ack = true;
    harness
}

#[test]
fn confirmed_attempt_finishes_and_its_timeout_excludes_the_freeze() {
    // Just after the freeze, and just before the limit of 10 + 60 minutes. Five minutes of work remain.
    for minutes in [11, 69] {
        let mut harness = after_outage(1, minutes);
        assert_eq!(harness.world.frozen(), [FIRST]);

        harness.welcome().unwrap();
        harness.send_desired(true, vec![freezable(1)]).unwrap();
        harness.advance(6 * MINUTE).unwrap();
        assert_eq!(harness.results(), [(1, EndReason::Succeeded)]);
    }
}

#[test]
fn attempt_is_lost_at_its_freeze_limit() {
    let mut harness = after_outage(1, 71);
    harness.welcome().unwrap();
    assert_eq!(harness.results(), [(1, EndReason::NodeLost)]);
    assert!(harness.world.contact().unwrap().expired.is_empty());
}

#[test]
fn abandoned_and_stopped_attempts_stay_frozen_until_a_slow_disk_lets_them_be_killed() {
    let mut harness = after_outage(3, 11);
    harness.stalled = true;
    harness.welcome().unwrap();

    // Attempt 1 is confirmed, 2 is stopped, and 3 is abandoned by being left out.
    harness.send_desired(true, vec![freezable(1), stop(2)]).unwrap();
    harness.advance(MINUTE).unwrap();
    assert_eq!(harness.world.frozen(), [AttemptHandle(2), AttemptHandle(3)]);
    let kills =
        harness.effects.iter().filter(|effect| matches!(effect, Effect::Stop { grace: Millis(0), .. }));
    assert_eq!(kills.count(), 2);

    harness.stalled = false;
    harness.advance(1).unwrap();
    assert_eq!(harness.world.running(), [FIRST]);
    assert_eq!(harness.world.thaws(), 1);
}

#[test]
fn contact_without_the_desired_state_thaws_nothing_even_after_a_restart() {
    let mut harness = after_outage(1, 11);
    let disk = harness.kill_agent();
    harness.start_agent(disk).unwrap();

    // A server that reports having no leader counts as contact, but cannot confirm the attempt.
    let no_leader = Rejection {
        code: RefusalCode::NotLeader,
        message: String::new(),
        leader: None,
        retry_after: Millis(0),
        election: ElectionStatus { member: 1, members: 1, leaderless: true },
    };
    let session = harness.session.unwrap();
    harness.input(Input::Connected(session)).unwrap();
    harness.input(Input::Message(session, ToAgent::Rejected(no_leader))).unwrap();
    assert_eq!(harness.world.contact().unwrap().at_ms, 11 * MINUTE);

    let disk = harness.kill_agent();
    harness.start_agent(disk).unwrap();
    harness.welcome().unwrap();
    harness.advance(MINUTE).unwrap();
    assert_eq!(harness.world.thaws(), 0);

    harness.send_desired(true, vec![freezable(1)]).unwrap();
    assert_eq!(harness.world.thaws(), 1);
}

#[test]
fn confirmation_that_is_older_than_the_timeout_thaws_nothing() {
    let mut harness = after_outage(1, 11);
    harness.welcome().unwrap();

    // The agent is suspended while the desired state is on its way.
    harness.auto_ack = false;
    harness.boot += 11 * MINUTE;
    harness.world.advance(harness.now().wall);
    harness.send_desired(true, vec![freezable(1)]).unwrap();
    assert_eq!(harness.supervisor().attempts().expired_at(FIRST), Some(BootTime(10 * MINUTE)));
    assert_eq!(harness.world.thaws(), 0);
}

#[test]
fn attempt_that_has_not_started_is_stopped() {
    let mut harness = Harness::connected();
    harness.stalled = true;
    harness.send_desired(false, vec![freezable(1)]).unwrap();
    harness.auto_ack = false;
    harness.advance(11 * MINUTE).unwrap();
    assert!(harness.supervisor().attempts().get(FIRST).unwrap().stopping);
}

#[test]
fn attempt_that_its_shim_has_not_frozen_is_stopped() {
    let mut harness = after_outage(1, 10);

    // A contact time in the far future makes the simulated shim leave the task running.
    let never = Contact::new(1_000 * MINUTE, harness.boot_id.clone());
    harness.world.write_contact(never, harness.now().boot);

    // The agent gives the shim 4 s. The task must be gone before the 5 s lease, for which the servers wait,
    // has passed.
    harness.advance(4_999).unwrap();
    assert_eq!(harness.world.running(), []);
    harness.welcome().unwrap();
    assert_eq!(harness.results(), [(1, EndReason::NodeLost)]);
}
