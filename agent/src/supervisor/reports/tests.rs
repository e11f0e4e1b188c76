//! Tests of the queue that numbers, batches and resends an agent's status reports.
//!
//! `on_welcome(n)` begins a session with a leader that has all reports up to number `n`, and `acknowledge(n)`
//! confirms those up to `n`. Only one batch is in flight at a time. The argument of `delayed_until` is the
//! number of attempts that are still starting.

use berth_types::command::{Command, Envelope, NodeReport, Origin};
use berth_types::id::{JournalId, NodeEpoch, NodeHandle, RequestId};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use prost::Message as _;

use super::*;
use crate::protocol::{FromAgent, wire};

const NOW: BootTime = BootTime(1);
/// Maximum size of a Raft log entry.
const ENTRY_BYTES_MAX: usize = 1 << 20;

fn started() -> AttemptUpdate {
    AttemptUpdate::Started { at: Timestamp(5), ports: Vec::new() }
}

fn ended() -> AttemptUpdate {
    AttemptUpdate::Ended {
        reason: EndReason::Succeeded,
        started: Some(Timestamp(5)),
        at: Timestamp(6),
        output: Vec::new(),
        usage: Default::default(),
        failure_source: Default::default(),
        stopped: false,
        progress: None,
    }
}

/// Returns an attempt result in which every numeric field takes the most bytes to encode.
fn largest_result(text: &str, output: usize) -> AttemptUpdate {
    AttemptUpdate::Ended {
        reason: EndReason::StartFailed(text.into()),
        started: Some(Timestamp(u64::MAX)),
        at: Timestamp(u64::MAX / 3),
        output: vec![b'x'; output],
        usage: berth_types::model::Usage::new(u64::MAX, u64::MAX),
        failure_source: Default::default(),
        stopped: false,
        progress: None,
    }
}

/// Returns the sequence number and the attempt of each report.
fn numbers(batch: Option<Vec<AttemptReport>>) -> Vec<(u64, u64)> {
    batch.unwrap_or_default().iter().map(|report| (report.sequence, report.attempt.0)).collect()
}

#[test]
fn sends_first_report_immediately_and_batches_the_rest() {
    let mut reports = Reports::default();
    reports.push(AttemptHandle(1), started());
    assert_eq!(reports.next_batch(NOW), None, "nothing is numbered before the welcome");
    reports.on_welcome(7);
    assert_eq!(numbers(reports.next_batch(NOW)), [(8, 1)]);
    reports.push(AttemptHandle(2), started());
    reports.push(AttemptHandle(3), started());
    assert_eq!(reports.next_batch(NOW), None);
    reports.acknowledge(8);
    assert_eq!(numbers(reports.next_batch(NOW)), [(9, 2), (10, 3)]);
}

#[test]
fn only_busy_node_delays_reports() {
    let mut reports = Reports::default();
    reports.on_welcome(0);
    reports.push(AttemptHandle(1), ended());
    assert_eq!(reports.delayed_until(BUSY_THRESHOLD), None, "the first report is sent immediately");

    reports.next_batch(NOW);
    reports.acknowledge(1);
    assert_eq!(reports.delayed_until(BUSY_THRESHOLD), None, "nothing is queued");

    reports.push(AttemptHandle(2), ended());
    assert_eq!(reports.delayed_until(BUSY_THRESHOLD), Some(NOW + BUSY_BATCH_INTERVAL));
    assert_eq!(reports.delayed_until(BUSY_THRESHOLD - 1), None);

    reports.next_batch(NOW);
    reports.retry();
    reports.push(AttemptHandle(3), ended());
    assert_eq!(reports.delayed_until(BUSY_THRESHOLD), None, "an unacknowledged batch is resent immediately");
}

#[test]
fn result_replaces_unsent_start() {
    let mut reports = Reports::default();
    reports.on_welcome(0);
    reports.push(AttemptHandle(1), started());
    reports.push(AttemptHandle(1), ended());
    let batch = reports.next_batch(NOW).unwrap();
    assert_eq!(batch.len(), 1);
    assert_eq!(batch[0].update, ended());
    assert!(reports.has_result(AttemptHandle(1)));
    reports.acknowledge(1);
    assert!(!reports.has_result(AttemptHandle(1)));
}

#[test]
fn resends_unacknowledged_reports_with_same_numbers() {
    let mut reports = Reports::default();
    reports.on_welcome(0);
    for attempt in 1..=3 {
        reports.push(AttemptHandle(attempt), ended());
    }
    assert_eq!(numbers(reports.next_batch(NOW)), [(1, 1), (2, 2), (3, 3)]);
    reports.push(AttemptHandle(4), ended());
    reports.on_welcome(2);
    assert_eq!(numbers(reports.next_batch(NOW)), [(3, 3), (4, 4)]);
}

#[test]
fn renumbers_reports_after_server_loses_some() {
    let mut reports = Reports::default();
    reports.on_welcome(5);
    for attempt in 1..=3 {
        reports.push(AttemptHandle(attempt), ended());
    }
    assert_eq!(numbers(reports.next_batch(NOW)), [(6, 1), (7, 2), (8, 3)]);
    reports.acknowledge(6);

    // The servers have gone back to report 2. The unacknowledged reports continue from there without a gap.
    reports.on_welcome(2);
    reports.push(AttemptHandle(4), ended());
    assert_eq!(numbers(reports.next_batch(NOW)), [(3, 2), (4, 3), (5, 4)]);
    reports.acknowledge(5);
    reports.on_welcome(0);
    reports.push(AttemptHandle(5), ended());
    assert_eq!(numbers(reports.next_batch(NOW)), [(1, 5)]);
}

#[test]
fn batches_respect_limits_without_dropping_reports() {
    let mut reports = Reports::default();
    reports.on_welcome(0);
    for attempt in 0..2_500 {
        reports.push(AttemptHandle(attempt), started());
    }
    let mut sent = 0;
    while let Some(batch) = reports.next_batch(NOW) {
        assert!(batch.len() <= BATCH_MAX);
        sent += batch.len();
        reports.acknowledge(batch.last().unwrap().sequence);
    }
    assert_eq!(sent, 2_500);
    let large = AttemptUpdate::Ended {
        reason: EndReason::Succeeded,
        started: None,
        at: Timestamp(1),
        output: vec![b'x'; 64 * 1024],
        usage: Default::default(),
        failure_source: Default::default(),
        stopped: false,
        progress: None,
    };
    for attempt in 0..100 {
        reports.push(AttemptHandle(attempt), large.clone());
    }

    // A batch is closed at 512 KiB, which about eight outputs of 64 KiB reach.
    assert!(reports.next_batch(NOW).unwrap().len() < 10);
}

/// Returns the encoded size of a batch as a message and as a Raft log entry.
fn encoded(batch: &[AttemptReport]) -> (usize, usize) {
    let message = FromAgent::Reports { epoch: NodeEpoch(u64::MAX), reports: batch.to_vec() };
    let report = NodeReport {
        node: NodeHandle(u32::MAX),
        epoch: NodeEpoch(u64::MAX),
        journal: JournalId(u128::MAX),
        reports: batch.to_vec(),
    };
    let envelope = Envelope {
        feature_level: u32::MAX,
        cluster_epoch: u64::MAX,
        term: u64::MAX,
        time: Timestamp(u64::MAX),
        request: Some(RequestId(u128::MAX)),
        actor: "a".repeat(1_000),
        origin: Origin::Agent,
        command: Command::Report(report),
        from: String::new(),
        audit_event: None,
    };
    (wire::to_leader(&message).encoded_len(), envelope.encode().len())
}

#[test]
fn truncates_long_reason_text() {
    let mut reports = Reports::default();
    reports.on_welcome(0);
    // Each character is two bytes long, so the size limit falls in the middle of a character.
    reports.push(AttemptHandle(1), largest_result(&format!("x{}", "\u{e4}".repeat(300_000)), 0));
    let batch = reports.next_batch(NOW).unwrap();
    let AttemptUpdate::Ended { reason: EndReason::StartFailed(text), .. } = &batch[0].update else {
        panic!()
    };
    assert_eq!(text.len(), report::REASON_TEXT_MAX - 1);
}

#[test]
fn largest_batch_fits_in_message_and_log_entry() {
    let long = "x".repeat(500_000);
    for output in [0, 1, 400, 64 * 1024, 1 << 20] {
        let mut reports = Reports::default();
        reports.on_welcome(u64::MAX / 2);
        for attempt in 0..2_000 {
            // Widely spaced handles and timestamps have the longest encoding in the log.
            let handle = if attempt % 2 == 0 { attempt } else { u64::MAX - attempt };
            reports.push(AttemptHandle(handle), largest_result(&long, output));
        }
        let batch = reports.next_batch(NOW).unwrap();
        let (message, entry) = encoded(&batch);
        let estimate: usize = batch.iter().map(max_encoded_size).sum();

        // The 100 bytes allow for the message's fields outside the reports.
        assert!(message <= estimate + 100, "{message} {estimate}: the size estimate is too low");
        assert!(message <= report::MESSAGE_BYTES_MAX);
        assert!(entry <= ENTRY_BYTES_MAX, "{entry} with {} reports of {output} bytes of output", batch.len());
    }
}

#[test]
fn batch_of_start_reports_with_many_ports_fits_in_log_entry() {
    let mut reports = Reports::default();
    reports.on_welcome(0);
    let ports = vec![berth_types::model::PublishedPort { name: "p".repeat(63), port: u16::MAX }; 40];
    for attempt in 0..1_000 {
        let at = Timestamp::MAX;
        reports.push(AttemptHandle(attempt), AttemptUpdate::Started { at, ports: ports.clone() });
    }
    let batch = reports.next_batch(NOW).unwrap();
    assert!(encoded(&batch).1 <= ENTRY_BYTES_MAX);
    assert!(report::from_proto(report::to_proto(&batch[0])).is_ok());
}
