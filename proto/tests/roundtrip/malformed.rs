//! Tests that malformed or oversized protobuf messages cause an error that names the field, and never a
//! panic.

use berth_proto::convert::{Error, ErrorKind, assignment, facts, job_spec, reason, report, status};
use berth_proto::{agent, v1};
use berth_types::assignment::Intent;
use berth_types::time::Millis;
use proptest::collection::vec;
use proptest::prelude::*;
use prost::Message;

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..200)) {
        let _ = v1::JobSpec::decode(&*bytes).map(job_spec::from_client);
        let _ = v1::NodeFacts::decode(&*bytes).map(facts::from_proto);
        let _ = agent::AttemptReport::decode(&*bytes).map(report::from_proto);
        let _ = agent::Assignment::decode(&*bytes).map(assignment::from_proto);
    }
}

#[test]
fn rejects_unspecified_enum_value() {
    let error = reason::from_proto(v1::EndReason::default()).unwrap_err();
    assert_eq!((error.path.as_str(), error.kind), ("kind", ErrorKind::Unspecified));

    let skipped = v1::EndReason { kind: v1::end_reason::Kind::Skipped.into(), ..v1::EndReason::default() };
    assert_eq!(reason::from_proto(skipped).unwrap_err().path, "skip");

    let status = v1::ExecutorStatus::default();
    let facts = v1::NodeFacts { executors: vec![status], ..v1::NodeFacts::default() };
    let error = facts::from_proto(facts).unwrap_err();
    assert_eq!((error.path.as_str(), error.kind), ("executors[0].kind", ErrorKind::Unspecified));
}

#[test]
fn rejects_unknown_enum_value() {
    let reason = v1::EndReason { kind: 999, ..v1::EndReason::default() };
    assert_eq!(reason::from_proto(reason).unwrap_err().kind, ErrorKind::UnknownValue(999));
}

#[test]
fn stop_for_an_unknown_reason_keeps_its_grace_period() {
    let reason = v1::EndReason { kind: 999, ..v1::EndReason::default() };
    let stop = agent::Stop { grace_ms: 30_000, reason: Some(reason) };
    let message = agent::Assignment {
        attempt: 1,
        name: "a".to_owned(),
        intent: Some(agent::assignment::Intent::Stop(stop)),
        ..agent::Assignment::default()
    };

    let intent = assignment::from_proto(message).unwrap().intent;
    assert!(matches!(intent, Intent::Stop { grace: Millis(30_000), .. }), "{intent:?}");
}

#[test]
fn rejects_path_traversal_in_assignment_name() {
    for name in ["", "..", ".hidden", "a/b", "a\0", "a b"] {
        let assignment = agent::Assignment {
            attempt: 1,
            name: name.to_owned(),
            intent: Some(agent::assignment::Intent::Stop(agent::Stop::default())),
            ..agent::Assignment::default()
        };
        assert_eq!(assignment::from_proto(assignment).unwrap_err().path, "name", "{name:?}");
    }
}

#[test]
fn rejects_capacity_that_could_overflow_the_cluster_total() {
    let with =
        |amount| v1::NodeFacts { capacity: [("memory".to_owned(), amount)].into(), ..Default::default() };
    assert!(facts::from_proto(with(facts::CAPACITY_MAX)).is_ok());
    assert_eq!(facts::from_proto(with(u64::MAX)).unwrap_err().path, "capacity.memory");
}

#[test]
fn agent_shortens_facts_until_the_server_accepts_them() {
    let mut large = berth_types::fixtures::test_node("n1").facts;
    large.unhealthy = Some("x".repeat(100_000));
    large.over_disk_quota = (0..20_000).map(|number| (format!("tenant-{number}"), "y".repeat(99))).collect();
    assert!(facts::from_proto(facts::to_proto(&large)).is_err());
    assert!(facts::from_proto(facts::to_proto_bounded(&large)).unwrap().unhealthy.is_some());
}

#[test]
fn error_that_quotes_the_request_fits_in_the_trailers() {
    let invalid = Error::at(&"p".repeat(100_000), ErrorKind::Custom("\u{e4}".repeat(100_000)));
    let sent = status::to_status(&status::from_invalid(&invalid));

    // gRPC clients commonly limit trailers to 8 KiB. Percent-encoding can triple the message, and Base64
    // makes the details a third longer.
    assert!(3 * sent.message().len() + sent.details().len() * 4 / 3 < 8_000);
    assert_eq!(status::from_status(&sent).unwrap().violations.len(), 1);
}
