//! Tests how `classify` maps a server's error to the client's next step: fail over, retry later, or give up.

use super::*;

/// Builds a status with Berth's error detail. Its gRPC code is `Unknown`, so only the detail can decide.
fn status(error: ErrorCode, change: impl FnOnce(&mut ErrorDetail)) -> Status {
    let mut detail = ErrorDetail { error: error.into(), message: "why".into(), ..ErrorDetail::default() };
    change(&mut detail);
    berth_api::status::encode(Code::Unknown, &detail)
}

#[test]
fn not_leader_fails_over_with_leader_hint() {
    let verdict = classify(&status(ErrorCode::NotLeader, |d| d.leader_address = "10.0.0.2:7070".into()));
    let Verdict::Failover(elsewhere) = verdict else { panic!("{verdict:?}") };
    assert_eq!(elsewhere.leader.as_deref(), Some("10.0.0.2:7070"));
    assert!(elsewhere.no_leader && !elsewhere.maybe_applied);
}

#[test]
fn unknown_outcome_is_retried_as_maybe_applied() {
    let verdict = classify(&status(ErrorCode::OutcomeUnknown, |_| {}));
    assert!(matches!(verdict, Verdict::Failover(Failover { maybe_applied: true, .. })), "{verdict:?}");
}

#[test]
fn overload_is_retried_after_the_hinted_delay() {
    let verdict = classify(&status(ErrorCode::Overloaded, |d| d.retry_after = Some(time::duration(40))));
    assert!(
        matches!(verdict, Verdict::RetryLater { after, .. } if after == Duration::from_millis(40)),
        "{verdict:?}"
    );
}

#[test]
fn rejection_keeps_the_server_error_code() {
    let verdict = classify(&status(ErrorCode::NeverFits, |d| d.code = "E802".into()));
    let Verdict::Rejected(error) = verdict else { panic!("{verdict:?}") };
    assert!(matches!(*error, Error::NeverFits(_)), "{error:?}");
    assert_eq!((error.code(), error.to_string().as_str()), (Some("E802"), "why"));
    assert!(!error.is_retryable());
}

#[test]
fn bare_status_is_classified_by_grpc_code() {
    assert!(matches!(classify(&Status::unavailable("x")), Verdict::Failover(_)));
    assert!(matches!(classify(&Status::unimplemented("x")), Verdict::Failover(_)));
    assert!(matches!(classify(&Status::resource_exhausted("x")), Verdict::RetryLater { .. }));
    assert!(matches!(classify(&Status::not_found("x")), Verdict::Rejected(_)));
}
