//! Restarts of services.
//!
//! When a service's process exits, the agent starts another one after a backoff, within the same attempt.
//! `world.starts` counts all of these processes. A restarted agent has no session until `welcome`.
//!
//! `send_desired(true, ..)` sends the node's full desired state, and `send_desired(false, ..)` a delta.
//! `advance` takes milliseconds, `welcome` opens a session, and `results` lists the outcomes that the leader
//! has received. `world` holds the simulated tasks, which survive `kill_agent`. With `auto_ack` off, the
//! leader acknowledges neither heartbeats nor reports. While `stalled` is set, the agent's writes, starts and
//! stops pile up in `effects`, as with a hung disk.

use std::sync::Arc;

use berth_types::job_spec::{Restart, ServiceTask};
use berth_types::model::{Crashes, ProcessExit};

use super::*;
use crate::protocol::{Launch, Program};

const WEB: AttemptHandle = AttemptHandle(1);

fn with_service(disconnect_timeout: Option<Millis>) -> Harness {
    let program = Program::Fake { runs_for: DAY, exit_code: 0, output: String::new() };
    let launch = Launch { program, service: Some(Arc::default()), disconnect_timeout, ..sample_launch() };
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start_with(WEB.0, launch)]).unwrap();
    harness
}

fn kill(harness: &mut Harness, reason: EndReason) {
    harness.world.kill(WEB, reason);
    harness.input(Input::Tick).unwrap();
}

fn restart_agent(harness: &mut Harness) {
    let disk = harness.kill_agent();
    harness.start_agent(disk).unwrap();
}

#[test]
fn backoff_doubles_and_resets_without_servers_and_across_agent_restarts() {
    let mut harness = with_service(None);

    // Columns: how long the process runs, and the delay after its exit. A full minute resets the backoff.
    for (ready_ms, backoff_ms) in [(0, 1_000), (0, 2_000), (59_000, 4_000), (60_000, 1_000)] {
        harness.advance(ready_ms).unwrap();
        restart_agent(&mut harness);
        kill(&mut harness, EndReason::Succeeded);
        restart_agent(&mut harness);

        harness.advance(backoff_ms - 1).unwrap();
        assert_eq!(harness.world.running(), []);
        harness.advance(1).unwrap();
        assert_eq!(harness.world.running(), [WEB]);
    }

    harness.welcome().unwrap();
    let reported = harness.sent.iter().rev().find_map(|message| match message {
        FromAgent::Health(statuses) => statuses[0].1.crashes,
        _ => None,
    });
    assert_eq!(
        reported,
        Some(Crashes { total: 4, consecutive: 1, last: ProcessExit::Code(0), in_backoff: false })
    );
    assert_eq!(harness.results(), []);
}

#[test]
fn crash_without_an_agent_is_restarted_unless_the_host_has_rebooted() {
    for (reboots, starts) in [(false, 2), (true, 1)] {
        let mut harness = with_service(None);
        let disk = harness.kill_agent();
        harness.world.kill(WEB, EndReason::OomKilled);
        if reboots {
            harness.reboot();
        }

        harness.start_agent(disk).unwrap();
        harness.advance(5_000).unwrap();
        assert_eq!(harness.world.starts(WEB), starts);
    }
}

#[test]
fn fenced_stopped_and_disconnected_instances_are_not_restarted() {
    // In order: killed for not renewing its leader lock; stopped; stopped during the backoff; forgotten
    // during the backoff; a backoff of 1 s that spans the disconnect timeout at 20 s; and a timeout that
    // passes while the agent is down.
    let cases: [fn(&mut Harness); 6] = [
        |harness| kill(harness, EndReason::Fenced),
        |harness| harness.send_desired(false, vec![stop(WEB.0)]).unwrap(),
        |harness| {
            kill(harness, EndReason::OomKilled);
            harness.send_desired(false, vec![stop(WEB.0)]).unwrap();
        },
        |harness| {
            kill(harness, EndReason::OomKilled);
            harness.forget(WEB.0).unwrap();
        },
        |harness| {
            harness.auto_ack = false;
            harness.advance(19_500).unwrap();
            kill(harness, EndReason::OomKilled);
        },
        |harness| {
            kill(harness, EndReason::OomKilled);
            let disk = harness.kill_agent();
            harness.advance(20_000).unwrap();
            harness.start_agent(disk).unwrap();
        },
    ];

    for (number, case) in cases.into_iter().enumerate() {
        let mut harness = with_service(Some(Millis(20_000)));
        case(&mut harness);
        harness.advance(5_000).unwrap();
        assert_eq!(harness.world.starts(WEB), 1, "case {number}");
        assert!(harness.supervisor().is_idle(), "case {number}");
    }
}

#[test]
fn failed_restart_is_retried_until_the_servers_can_take_over() {
    for (is_connected, starts) in [(false, 2), (true, 1)] {
        let mut harness = with_service(None);
        if !is_connected {
            restart_agent(&mut harness);
        }
        kill(&mut harness, EndReason::OomKilled);

        // Discard the restart that is due after 1 s, and report that it has failed. A connected agent then
        // ends the attempt, whereas a disconnected one tries again after 5 s.
        harness.stalled = true;
        harness.advance(1_000).unwrap();
        harness.effects.clear();
        harness.stalled = false;

        let end = AttemptResult::not_started(
            EndReason::StartFailed("busy".into()),
            FailureSource::Task,
            Timestamp(1),
        );
        harness.input(Input::Executor(Event::Ended { attempt: WEB, end })).unwrap();
        harness.advance(10_000).unwrap();
        assert_eq!(harness.world.starts(WEB), starts);
        assert_eq!(harness.supervisor().is_idle(), is_connected);
    }
}

#[test]
fn crash_loop_slows_down_whatever_its_backoff() {
    let restart = Restart { initial: Millis(1), max: Millis(1) };
    let service = Some(Arc::new(ServiceTask { restart, ..ServiceTask::default() }));
    let program = Program::Fake { runs_for: Millis(1), exit_code: 1, output: String::new() };
    let mut harness = Harness::connected();
    harness
        .send_desired(false, vec![start_with(WEB.0, Launch { program, service, ..sample_launch() })])
        .unwrap();

    // After ten crashes, the backoff is at least 1 s. So: the first start, 10 fast restarts and 5 slow ones.
    harness.advance(5_500).unwrap();
    assert_eq!(harness.world.starts(WEB), 16);
}
