//! Session tests: fencing, status reports, loss of contact with the servers, and reconnecting.
//!
//! A *fence* is the cluster, leader term and node registration (epoch) on each message. The harness grants a
//! lease of 5 s, with a heartbeat every second. With `auto_ack` off, the leader acknowledges neither
//! heartbeats nor reports.
//!
//! `start(n)` assigns attempt `n`, a task that succeeds after 1 s, and `stop(n)` preempts it.
//! `send_desired(true, ..)` sends the node's full desired state, and `send_desired(false, ..)` a delta.
//! `advance` takes milliseconds, `welcome` opens a session, and `results` lists the outcomes that the leader
//! has received. `world` holds the simulated tasks, which survive `kill_agent`.

use super::*;
use crate::protocol::{ElectionStatus, Launch, Program, Rejection};

/// Returns the launch spec of a task that outlasts the test.
fn long_launch() -> Launch {
    let program = Program::Fake { runs_for: Millis(600_000), exit_code: 0, output: String::new() };
    Launch { program, ..sample_launch() }
}

#[test]
fn rejects_other_cluster_stale_term_and_other_registration() {
    type Change = fn(&mut Fence);
    let cases: [Change; 4] = [
        |fence| fence.cluster = ClusterId(6),
        |fence| fence.term = 1,
        |fence| fence.epoch = NodeEpoch(1),
        |fence| fence.epoch = NodeEpoch(3),
    ];
    for change in cases {
        let mut harness = Harness::new();
        (harness.term, harness.epoch) = (2, 2);
        harness.welcome().unwrap();
        harness.send_desired(true, vec![]).unwrap();

        let mut fence = Fence { cluster: CLUSTER, cluster_epoch: 0, term: 2, epoch: NodeEpoch(2) };
        change(&mut fence);
        let generation = EntryId { term: 9, index: 99 };
        let desired = Desired { generation, set: vec![start(1)], ..Desired::default() };

        let session = harness.session.unwrap();
        harness
            .input(Input::Message(session, ToAgent::Fenced(fence, LeaderMessage::Desired(desired))))
            .unwrap();

        assert_eq!(harness.world.starts(AttemptHandle(1)), 0);
        let stats = harness.supervisor().stats();
        assert_eq!((stats.rejected, stats.connected), (1, false));
    }
}

#[test]
fn stale_term_is_still_rejected_after_restart() {
    let mut harness = Harness::new();
    harness.term = 7;
    harness.welcome().unwrap();
    let mut disk = harness.kill_agent();
    disk.power_loss(1);
    harness.start_agent(disk).unwrap();
    harness.term = 6;
    harness.welcome().unwrap();
    assert!(!harness.supervisor().stats().connected);
}

#[test]
fn ignores_stale_delta_and_rejects_delta_before_full_state() {
    let mut harness = Harness::connected();

    // Make the next delta repeat the generation number of the previous message.
    harness.index -= 1;
    harness.send_desired(false, vec![start(1)]).unwrap();
    assert_eq!(harness.world.starts(AttemptHandle(1)), 0);
    let mut harness = Harness::new();
    harness.welcome().unwrap();
    harness.send_desired(false, vec![start(1)]).unwrap();
    assert_eq!(harness.world.starts(AttemptHandle(1)), 0);
    assert!(!harness.supervisor().stats().connected);
}

#[test]
fn multipart_generation_is_applied_when_complete() {
    let mut harness = Harness::connected();
    let generation = EntryId { term: 1, index: 50 };
    let part = |more, attempt| {
        LeaderMessage::Desired(Desired {
            generation,
            full: true,
            more,
            set: vec![start(attempt)],
            ..Desired::default()
        })
    };
    harness.send(part(true, 1)).unwrap();
    assert_eq!(harness.world.history().len(), 0);
    harness.send(part(false, 2)).unwrap();
    assert_eq!(harness.world.history().len(), 2);
}

#[test]
fn batches_reports_and_resends_after_reconnect() {
    let mut harness = Harness::connected();
    harness.auto_ack = false;
    harness.send_desired(false, vec![start(1), start(2), start(3)]).unwrap();
    let first = harness.reports.clone();
    assert_eq!(first.len(), 1, "the first report is sent immediately");

    harness.advance(1_200).unwrap();
    assert_eq!(harness.reports, first);

    harness.input(Input::Disconnected(harness.session.unwrap())).unwrap();
    harness.auto_ack = true;
    harness.reports.clear();
    harness.welcome().unwrap();
    let sent: Vec<(u64, u64)> =
        harness.reports.iter().map(|report| (report.sequence, report.attempt.0)).collect();

    // The start of attempt 1 is resent, and the three results follow. The other two starts were never sent,
    // so their results have replaced them.
    assert_eq!(sent, [(1, 1), (2, 1), (3, 2), (4, 3)]);
    assert_eq!(harness.results().iter().map(|(attempt, _)| *attempt).collect::<Vec<_>>(), [1, 2, 3]);
    assert!(harness.supervisor().all_reported());
}

#[test]
fn resends_unacknowledged_report_within_session() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![]).unwrap();
    harness.auto_ack = false;
    harness.send_desired(false, vec![stop(1)]).unwrap();
    assert_eq!(harness.reports.len(), 1);

    // Acknowledge only heartbeats. A report is resent after one lease, which happens once in 7 s.
    for _ in 0..7 {
        harness.advance(1_000).unwrap();
        let boot = BootTime(harness.boot);
        harness
            .send(LeaderMessage::HeartbeatAck {
                boot,
                lease: Millis(5_000),
                maintenance: Millis(0),
                servers: vec![],
                idle_interval: Millis(0),
            })
            .unwrap();
    }
    assert_eq!(harness.reports.len(), 2);
    assert_eq!(harness.reports[0], harness.reports[1]);
}

#[test]
fn disconnect_timeout_counts_from_last_acknowledged_heartbeat() {
    let mut harness = Harness::connected();
    let mut launch = long_launch();
    let unlimited = start_with(2, launch.clone());
    launch.disconnect_timeout = Some(Millis(10_000));
    harness.send_desired(false, vec![start_with(1, launch), unlimited]).unwrap();
    harness.advance(5_500).unwrap();
    // The last acknowledged heartbeat was sent at 5,000 ms.
    harness.auto_ack = false;

    // The deadline is thus at 15,000 ms. Check at 14,900 and 15,100 ms.
    harness.advance(9_400).unwrap();
    assert_eq!(harness.world.running().len(), 2);
    harness.advance(200).unwrap();
    assert_eq!(harness.world.running(), [AttemptHandle(2)]);
    harness.auto_ack = true;
    harness.session = None;
    harness.welcome().unwrap();
    assert_eq!(harness.results(), [(1, EndReason::NodeLost)]);
}

#[test]
fn disconnect_timeout_survives_agent_restart() {
    let mut harness = Harness::connected();
    let mut launch = long_launch();
    launch.disconnect_timeout = Some(Millis(10_000));
    harness.send_desired(false, vec![start_with(1, launch)]).unwrap();
    harness.advance(3_000).unwrap();
    let disk = harness.kill_agent();
    harness.advance(8_000).unwrap();
    harness.start_agent(disk).unwrap();

    // The last contact was at 3 s, so the deadline is at 13 s. This advances to 13.5 s.
    harness.advance(2_500).unwrap();
    assert_eq!(harness.world.running(), []);
}

#[test]
fn disconnect_timeout_uses_last_contact_after_immediate_crash() {
    let mut harness = Harness::connected();
    let mut launch = long_launch();
    launch.disconnect_timeout = Some(Millis(10_000));

    harness.advance(3_600_000).unwrap();
    harness.send_desired(false, vec![start_with(1, launch)]).unwrap();
    let contact = harness.supervisor().session.contact();
    assert_eq!(harness.world.contact().unwrap().at_ms, contact.0);

    let disk = harness.kill_agent();
    harness.advance(8_000).unwrap();
    harness.start_agent(disk).unwrap();
    assert_eq!(harness.world.running().len(), 1);

    harness.advance(2_000).unwrap();
    assert_eq!(harness.world.running(), []);
}

#[test]
fn leaves_unresponsive_leader_before_lease_expires() {
    let mut harness = Harness::connected();
    harness.auto_ack = false;
    harness.dialed.clear();

    // The agent gives up after three fifths of the lease (3 s), and dials within another 250 ms.
    harness.advance(3_300).unwrap();
    assert_eq!(harness.dialed, ["s2:1"]);
}

#[test]
fn follows_leader_hint_and_tries_all_servers_without_delay() {
    let mut harness = Harness::new();
    let rejection = Rejection {
        code: RefusalCode::NotLeader,
        message: String::new(),
        leader: Some("leader:1".into()),
        retry_after: Millis(0),
        election: ElectionStatus::default(),
    };
    let session = harness.session.unwrap();
    harness.input(Input::Connected(session)).unwrap();
    harness.input(Input::Message(session, ToAgent::Rejected(rejection))).unwrap();
    assert_eq!(harness.dialed, ["s1:1", "leader:1"]);
    for _ in 0..2 {
        harness.input(Input::Disconnected(harness.session.unwrap())).unwrap();
    }
    assert_eq!(harness.dialed, ["s1:1", "leader:1", "s2:1", "s3:1"]);
    harness.input(Input::Disconnected(harness.session.unwrap())).unwrap();

    // Only now that every server has failed does the agent back off, at first for at most 50 ms.
    assert!(harness.supervisor().next_wakeup() <= BootTime(50));
}

#[test]
fn revoked_node_stops_its_tasks_and_reports_them_lost_once_admitted() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start_with(1, long_launch())]).unwrap();
    harness.advance(100).unwrap();
    let rejection = Rejection {
        code: RefusalCode::Removed,
        message: String::new(),
        leader: None,
        retry_after: Millis(5_000),
        election: ElectionStatus::default(),
    };
    harness.input(Input::Message(harness.session.unwrap(), ToAgent::Rejected(rejection))).unwrap();
    harness.advance(5_100).unwrap();
    assert_eq!(harness.world.running(), []);
    harness.welcome().unwrap();
    assert_eq!(harness.results(), [(1, EndReason::NodeLost)]);
}

#[test]
fn node_is_accepted_from_its_first_session_until_it_is_rejected() {
    assert!(!Harness::new().supervisor().stats().accepted);

    let mut harness = Harness::connected();
    harness.input(Input::Disconnected(harness.session.unwrap())).unwrap();
    harness.advance(1_000).unwrap();
    assert!(harness.supervisor().stats().accepted, "an outage changes nothing");

    harness.welcome().unwrap();
    let rejection = Rejection {
        code: RefusalCode::Removed,
        message: String::new(),
        leader: None,
        retry_after: Millis(5_000),
        election: ElectionStatus::default(),
    };
    harness.input(Input::Message(harness.session.unwrap(), ToAgent::Rejected(rejection))).unwrap();
    assert!(!harness.supervisor().stats().accepted);

    harness.advance(5_100).unwrap();
    harness.welcome().unwrap();
    assert!(harness.supervisor().stats().accepted);
}

#[test]
fn removed_node_always_honors_retry_after() {
    let mut harness = Harness::new();
    for _ in 0..50 {
        let rejection = Rejection {
            code: RefusalCode::Removed,
            message: String::new(),
            leader: None,
            retry_after: Millis(5_000),
            election: ElectionStatus::default(),
        };
        let session = harness.session.unwrap();
        harness.input(Input::Connected(session)).unwrap();
        let dialed = harness.dialed.len();
        harness.input(Input::Message(session, ToAgent::Rejected(rejection))).unwrap();
        harness.advance(4_900).unwrap();
        assert_eq!(harness.dialed.len(), dialed);
        harness.advance(200).unwrap();
        assert_eq!(harness.dialed.len(), dialed + 1);
    }
}

/// Connecting may take 2 s, and the handshake 5 s.
#[test]
fn connect_and_handshake_time_out() {
    let mut harness = Harness::new();
    harness.advance(2_000).unwrap();
    assert_eq!(harness.dialed, ["s1:1", "s2:1"]);
    harness.input(Input::Connected(harness.session.unwrap())).unwrap();
    harness.advance(5_000).unwrap();
    assert_eq!(harness.dialed, ["s1:1", "s2:1", "s3:1"]);
}

#[test]
fn ignores_events_from_earlier_connection() {
    let mut harness = Harness::connected();
    let late = SessionId(harness.session.unwrap().0 - 1);
    harness.input(Input::Disconnected(late)).unwrap();
    let payload = harness.fenced(LeaderMessage::ReportsAck { up_to: 99 });
    harness.input(Input::Message(late, payload)).unwrap();
    assert!(harness.supervisor().stats().connected);
    assert_eq!(harness.supervisor().hello().reported, 0);
}

#[test]
fn sends_changed_facts_once() {
    let mut harness = Harness::connected();
    let facts = NodeFacts { run_dirs: "/elsewhere".into(), ..NodeFacts::default() };
    for _ in 0..2 {
        harness.input(Input::Facts(Box::new(facts.clone()))).unwrap();
    }
    let sent = harness.sent.iter().filter(|message| matches!(message, FromAgent::FactsChanged(_)));
    assert_eq!(sent.count(), 1);
}

#[test]
fn node_is_unhealthy_while_it_cannot_write_the_contact_file() {
    let mut harness = Harness::connected();
    for problem in [Some("no space left".to_owned()), None] {
        harness.input(Input::ContactProblem(problem.clone())).unwrap();
        let Some(FromAgent::FactsChanged(facts)) = harness.sent.last() else { panic!("no facts were sent") };
        assert_eq!(facts.unhealthy, problem);
    }
}

#[test]
fn session_survives_reregistration() {
    let mut harness = Harness::connected();
    harness.auto_ack = false;
    harness.send_desired(false, vec![start(1)]).unwrap();

    let reports = |harness: &Harness| {
        let sent = harness.sent.iter().filter_map(|message| match message {
            FromAgent::Reports { epoch, .. } => Some(*epoch),
            _ => None,
        });
        sent.collect::<Vec<_>>()
    };

    let before = reports(&harness);
    assert!(!before.is_empty(), "the start is reported");

    // The leader welcomes the agent again in the same session, under a new epoch.
    harness.epoch += 1;
    let welcome = LeaderMessage::Welcome {
        lease: Millis(5_000),
        heartbeat: Millis(1_000),
        reported: 0,
        maintenance: Millis(0),
        servers: vec![],
    };
    let payload = harness.fenced(welcome);
    harness.input(Input::Message(harness.session.unwrap(), payload)).unwrap();

    let stats = harness.supervisor().stats();
    assert_eq!((stats.rejected, stats.connected), (0, true));
    let again = reports(&harness);
    assert_eq!(again.len(), before.len() + 1, "reports that may have been rejected are resent");
    assert_eq!(again.last(), Some(&NodeEpoch(harness.epoch)));
}

#[test]
fn pending_report_does_not_cause_busy_loop() {
    let mut harness = Harness::connected();
    harness.auto_ack = false;
    harness.send_desired(false, vec![stop(1)]).unwrap();
    let mut wakes = 0;
    let end = harness.boot + 20_000;
    while harness.boot < end {
        let wake = harness.supervisor().next_wakeup().0;
        assert!(wake > harness.boot, "the next wakeup is in the past");
        harness.boot = wake;
        harness.input(Input::Tick).unwrap();
        wakes += 1;
    }

    // A busy loop would wake up thousands of times in 20 s.
    assert!(wakes < 100, "{wakes}");
}
