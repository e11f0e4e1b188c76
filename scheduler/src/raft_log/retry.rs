//! Retries of reads and writes across leader changes: their deadlines, when a retry is safe, and when to start it.

use std::time::Duration;

use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_raft::driver::Status;
use berth_raft::membership::MemberId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// The longest time for one try to have a write applied. After it the client gets an answer, although the log
/// may still accept the write.
const TRY_WITHIN: Duration = Duration::from_secs(3);
/// How long after its arrival a request waits for a leader, or is retried where that is safe. Most elections
/// take less, so the client need not look for the new leader.
const LEADER_WITHIN: Duration = Duration::from_millis(1_500);
/// The last try begins before [`LEADER_WITHIN`] ends. The sum is below the time that clients give one server,
/// which is 5 s.
const ANSWER_WITHIN: Duration = LEADER_WITHIN.saturating_add(TRY_WITHIN);

/// The time limits of a request. One value serves all parts of a request, so that their times do not add up.
#[derive(Debug, Clone, Copy)]
pub struct Deadlines {
    /// Until then the request waits for a leader and begins new tries.
    pub(super) leader: Instant,
    /// Until then the client gets an answer.
    pub(super) answer: Instant,
}

impl Deadlines {
    /// For a request that a client has just made.
    pub fn from_now() -> Deadlines {
        let now = Instant::now();
        Deadlines { leader: now + LEADER_WITHIN, answer: now + ANSWER_WITHIN }
    }

    /// For one try that begins now, here or for another member.
    pub(super) fn of_try() -> Deadlines {
        let now = Instant::now();
        Deadlines { leader: now + LEADER_WITHIN, answer: now + TRY_WITHIN }
    }

    /// The earlier end of each limit.
    pub(super) fn within(self, outer: Deadlines) -> Deadlines {
        Deadlines { leader: self.leader.min(outer.leader), answer: self.answer.min(outer.answer) }
    }
}

/// What is known about a write after its failed tries. A refusal by the state machine is not a failed try: it
/// comes from the log and is final.
#[derive(Debug)]
pub(super) struct RetryState {
    keyed: bool,
    in_doubt: bool,
}

impl RetryState {
    /// `keyed` says whether the write has a key.
    pub(super) fn new(keyed: bool) -> RetryState {
        RetryState { keyed, in_doubt: false }
    }

    /// Notes the error of a failed try, and returns whether another try is safe.
    pub(super) fn failed(&mut self, error: &ErrorDetail) -> bool {
        let unknown = error.error() == ErrorCode::OutcomeUnknown;
        self.in_doubt |= unknown;
        match error.error() {
            // Nothing was applied.
            ErrorCode::NotLeader | ErrorCode::NoLeader => true,
            // With its key, a write has only one effect, however often it is sent.
            _ => unknown && self.keyed,
        }
    }

    /// The error for the client if there is no other try. If an earlier try has an unknown outcome, so has
    /// the write.
    pub(super) fn answer(self, last: ErrorDetail) -> ErrorDetail {
        match self.in_doubt && last.error() != ErrorCode::OutcomeUnknown {
            true => detail(ErrorCode::OutcomeUnknown, last.message),
            false => last,
        }
    }
}

/// A leader whose connection broke may return soon or never. It is asked again after this time, unless
/// another leader is known before.
const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// The leadership, as far as this member knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Leadership {
    term: u64,
    leader: Option<MemberId>,
    /// Whether this member leads and may act as the leader.
    ready: bool,
}

impl Leadership {
    pub(super) fn of(status: &Status) -> Leadership {
        Leadership { term: status.term, leader: status.leader, ready: status.leader_ready_term.is_some() }
    }

    /// Waits until another leader is known, or until the same one may be asked again. Returns `false` after
    /// `until`.
    pub(super) async fn gives_way(self, mut status: watch::Receiver<Status>, until: Instant) -> bool {
        let another = async {
            status.wait_for(|now| now.leader.is_some() && Leadership::of(now) != self).await.is_ok()
        };
        let known = match self.leader {
            Some(_) => timeout_at(until, async { timeout(AGAIN_AFTER, another).await.unwrap_or(true) }).await,
            None => timeout_at(until, another).await,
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
    fn a_try_that_begins_late_ends_with_its_request() {
        let request = Deadlines::from_now();
        let (late, early) = (Deadlines::of_try(), request.answer);
        assert!(late.answer < early, "one try has less time than the request");
        let last = Deadlines { leader: early, answer: early + TRY_WITHIN }.within(request);
        assert_eq!((last.leader, last.answer), (request.leader, request.answer));
        assert!(ANSWER_WITHIN < Duration::from_secs(5), "clients give one server that long");
    }

    const UNKNOWN: ErrorCode = ErrorCode::OutcomeUnknown;

    /// Whether another try is safe after each failure, and the error for the client after the last one.
    fn tried(keyed: bool, failures: &[ErrorCode]) -> (Vec<bool>, ErrorCode) {
        let mut tries = RetryState::new(keyed);
        let again = failures.iter().map(|error| tries.failed(&detail(*error, "why"))).collect();
        let told = tries.answer(detail(*failures.last().unwrap(), "why"));
        assert_eq!(told.message, "why");
        (again, told.error())
    }

    #[test]
    fn a_write_is_tried_again_where_nothing_was_applied_or_its_key_makes_it_safe() {
        for keyed in [true, false] {
            for error in [NotLeader, NoLeader] {
                assert_eq!(tried(keyed, &[error]), (vec![true], error), "keyed: {keyed}");
            }
            for error in [DiskFull, NeverFits, Overloaded, Internal] {
                assert_eq!(tried(keyed, &[error]), (vec![false], error), "keyed: {keyed}");
            }
            assert_eq!(tried(keyed, &[UNKNOWN]), (vec![keyed], UNKNOWN));
            assert_eq!(tried(keyed, &[NoLeader, UNKNOWN]), (vec![true, keyed], UNKNOWN));
        }
    }

    #[test]
    fn a_write_in_doubt_stays_so_whatever_later_tries_came_to() {
        for (last, again) in [(NotLeader, true), (NoLeader, true), (DiskFull, false), (Overloaded, false)] {
            assert_eq!(tried(true, &[UNKNOWN, last]), (vec![true, again], UNKNOWN), "{last:?}");
        }
        assert_eq!(tried(true, &[UNKNOWN, NotLeader, DiskFull]), (vec![true, true, false], UNKNOWN));
    }

    fn status(term: u64, leader: Option<MemberId>) -> Status {
        Status { term, leader, ..Status::new(Arc::new(Membership::first([]))) }
    }

    /// Whether there is another try within a second, if `news` arrives at once.
    async fn gives_way(before: &Status, news: &Status) -> bool {
        let (sender, receiver) = watch::channel(before.clone());
        sender.send_replace(news.clone());
        let until = Instant::now() + Duration::from_secs(1);
        Leadership::of(before).gives_way(receiver, until).await
    }

    #[tokio::test]
    async fn another_leader_is_asked_as_soon_as_it_is_known() {
        for before in [status(3, None), status(3, Some(1))] {
            let again = gives_way(&before, &status(4, Some(2))).now_or_never();
            assert_eq!(again, Some(true), "it is known, so nothing is waited for");
        }
    }

    #[tokio::test]
    async fn a_leader_whose_connection_broke_is_asked_again_after_a_while() {
        let known = status(3, Some(1));
        for news in [&known, &status(4, None)] {
            let began = Instant::now();
            assert!(gives_way(&known, news).await);
            assert!(began.elapsed() >= AGAIN_AFTER, "{:?}", began.elapsed());
        }
    }

    #[tokio::test]
    async fn nobody_waits_for_ever_where_no_leader_is_known() {
        let began = Instant::now();
        assert!(!gives_way(&status(3, None), &status(9, None)).await);
        assert!(began.elapsed() >= Duration::from_secs(1), "{:?}", began.elapsed());
    }
}
