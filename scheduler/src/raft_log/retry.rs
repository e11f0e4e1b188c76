//! Retries of reads and writes across leader changes: their deadlines, when a retry is safe, and when to start it.

use std::time::Duration;

use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_raft::driver::Status;
use berth_raft::membership::MemberId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// Timeout for one write attempt. When it expires, the client gets a response, although the write may still
/// be applied later.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request may wait for a leader, including any safe retries. Most elections finish sooner, so
/// clients rarely need to find the new leader themselves.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Overall timeout for a request. It allows for a final attempt that starts just before [`LEADER_TIMEOUT`]
/// expires, and is below the client's per-server timeout of 5 s.
const RESPONSE_TIMEOUT: Duration = LEADER_TIMEOUT.saturating_add(ATTEMPT_TIMEOUT);

/// The deadlines of a request, shared by all its steps so that their timeouts do not add up.
#[derive(Debug, Clone, Copy)]
pub struct Deadlines {
    /// Deadline for waiting for a leader and starting new attempts.
    pub(super) leader: Instant,
    /// Deadline for responding to the client.
    pub(super) response: Instant,
}

impl Deadlines {
    /// Returns the deadlines for a new client request.
    pub fn from_now() -> Deadlines {
        let now = Instant::now();
        Deadlines { leader: now + LEADER_TIMEOUT, response: now + RESPONSE_TIMEOUT }
    }

    /// Returns the deadlines for one attempt that starts now, local or forwarded.
    pub(super) fn for_attempt() -> Deadlines {
        let now = Instant::now();
        Deadlines { leader: now + LEADER_TIMEOUT, response: now + ATTEMPT_TIMEOUT }
    }

    /// Caps each deadline at the corresponding one in `outer`.
    pub(super) fn within(self, outer: Deadlines) -> Deadlines {
        Deadlines { leader: self.leader.min(outer.leader), response: self.response.min(outer.response) }
    }
}

/// Tracks the failed attempts of a write. A rejection by the state machine is a final result, not a failed
/// attempt.
#[derive(Debug)]
pub(super) struct RetryState {
    keyed: bool,
    outcome_unknown: bool,
}

impl RetryState {
    /// Creates the retry state of a write. `keyed` is whether the write has an idempotency key.
    pub(super) fn new(keyed: bool) -> RetryState {
        RetryState { keyed, outcome_unknown: false }
    }

    /// Records a failed attempt and returns whether a retry is safe.
    pub(super) fn record_failure(&mut self, error: &ErrorDetail) -> bool {
        let unknown = error.error() == ErrorCode::OutcomeUnknown;
        self.outcome_unknown |= unknown;
        match error.error() {
            // Nothing was applied.
            ErrorCode::NotLeader | ErrorCode::NoLeader => true,
            // An idempotency key ensures that the write takes effect at most once.
            _ => unknown && self.keyed,
        }
    }

    /// Returns the final error for the client. If any attempt had an unknown outcome, the outcome of the
    /// whole write is unknown.
    pub(super) fn final_error(self, last: ErrorDetail) -> ErrorDetail {
        if self.outcome_unknown && last.error() != ErrorCode::OutcomeUnknown {
            detail(ErrorCode::OutcomeUnknown, last.message)
        } else {
            last
        }
    }
}

/// Delay before retrying the same leader after a connection failure, unless a new leader is elected first.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// This member's view of the current leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Leadership {
    term: u64,
    leader: Option<MemberId>,
    /// Whether this member is the leader and ready to act.
    ready: bool,
}

impl Leadership {
    pub(super) fn of(status: &Status) -> Leadership {
        Leadership { term: status.term, leader: status.leader, ready: status.leader_ready_term.is_some() }
    }

    /// Waits until a new leader is known or the same leader can be retried. Returns `false` if the deadline
    /// `until` passes first.
    pub(super) async fn wait_for_change(self, mut status: watch::Receiver<Status>, until: Instant) -> bool {
        let changed = async {
            status.wait_for(|now| now.leader.is_some() && Leadership::of(now) != self).await.is_ok()
        };
        let known = match self.leader {
            Some(_) => timeout_at(until, async { timeout(RETRY_DELAY, changed).await.unwrap_or(true) }).await,
            None => timeout_at(until, changed).await,
        };
        known.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_proto::v1::ErrorCode::{DiskFull, Internal, NeverFits, NoLeader, NotLeader, Overloaded};
    use berth_raft::membership::Membership;
    use futures_util::FutureExt as _;
    use std::sync::Arc;

    #[test]
    fn late_attempt_is_capped_by_request_deadline() {
        let request = Deadlines::from_now();
        let late = Deadlines::for_attempt();
        let early = request.response;
        assert!(late.response < early, "one attempt has less time than the request");
        let last = Deadlines { leader: early, response: early + ATTEMPT_TIMEOUT }.within(request);
        assert_eq!((last.leader, last.response), (request.leader, request.response));
        assert!(RESPONSE_TIMEOUT < Duration::from_secs(5), "must be below the client's per-server timeout");
    }

    const UNKNOWN: ErrorCode = ErrorCode::OutcomeUnknown;

    /// Returns whether a retry is safe after each failure, and the final error code.
    fn run_attempts(keyed: bool, failures: &[ErrorCode]) -> (Vec<bool>, ErrorCode) {
        let mut retries = RetryState::new(keyed);
        let again = failures.iter().map(|error| retries.record_failure(&detail(*error, "why"))).collect();
        let error = retries.final_error(detail(*failures.last().unwrap(), "why"));
        assert_eq!(error.message, "why");
        (again, error.error())
    }

    #[test]
    fn retries_only_unapplied_or_idempotent_writes() {
        for keyed in [true, false] {
            for error in [NotLeader, NoLeader] {
                assert_eq!(run_attempts(keyed, &[error]), (vec![true], error), "keyed: {keyed}");
            }
            for error in [DiskFull, NeverFits, Overloaded, Internal] {
                assert_eq!(run_attempts(keyed, &[error]), (vec![false], error), "keyed: {keyed}");
            }
            assert_eq!(run_attempts(keyed, &[UNKNOWN]), (vec![keyed], UNKNOWN));
            assert_eq!(run_attempts(keyed, &[NoLeader, UNKNOWN]), (vec![true, keyed], UNKNOWN));
        }
    }

    #[test]
    fn unknown_outcome_is_sticky() {
        for (last, again) in [(NotLeader, true), (NoLeader, true), (DiskFull, false), (Overloaded, false)] {
            assert_eq!(run_attempts(true, &[UNKNOWN, last]), (vec![true, again], UNKNOWN), "{last:?}");
        }
        assert_eq!(run_attempts(true, &[UNKNOWN, NotLeader, DiskFull]), (vec![true, true, false], UNKNOWN));
    }

    fn status(term: u64, leader: Option<MemberId>) -> Status {
        Status { term, leader, ..Status::new(Arc::new(Membership::initial([]))) }
    }

    /// Returns whether a retry starts within a second when the Raft status changes from `before` to `update`.
    async fn wait_for_change(before: &Status, update: &Status) -> bool {
        let (sender, receiver) = watch::channel(before.clone());
        sender.send_replace(update.clone());
        let until = Instant::now() + Duration::from_secs(1);
        Leadership::of(before).wait_for_change(receiver, until).await
    }

    #[tokio::test]
    async fn retries_immediately_on_new_leader() {
        for before in [status(3, None), status(3, Some(1))] {
            let again = wait_for_change(&before, &status(4, Some(2))).now_or_never();
            assert_eq!(again, Some(true), "a known leader is tried without waiting");
        }
    }

    #[tokio::test]
    async fn retries_same_leader_after_delay() {
        let known = status(3, Some(1));
        for update in [&known, &status(4, None)] {
            let started = Instant::now();
            assert!(wait_for_change(&known, update).await);
            assert!(started.elapsed() >= RETRY_DELAY, "{:?}", started.elapsed());
        }
    }

    #[tokio::test]
    async fn times_out_without_a_leader() {
        let started = Instant::now();
        assert!(!wait_for_change(&status(3, None), &status(9, None)).await);
        assert!(started.elapsed() >= Duration::from_secs(1), "{:?}", started.elapsed());
    }
}
