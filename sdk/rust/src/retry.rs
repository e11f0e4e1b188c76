//! The retry state of one request: which server to try next, after what backoff, and when to give up. It reads no clock
//! and does no I/O, so the simulation can drive it.
//!
//! Attempts come in rounds of as many as there are servers. Within a round, the request moves on without
//! delay: to the leader if the failed server has named one (a hint), and otherwise to the next server. A
//! backoff separates the rounds.
//!
//! A write is in doubt once any attempt may have been applied, for example because its response was lost.
//! From then on, giving up yields `OutcomeUnknown`, so that the caller never mistakes the write for one that
//! had no effect.

use std::time::Duration;

use crate::client::backoff::Backoff;

/// Maximum number of leader hints to follow before falling back to round-robin.
const HINTS_MAX: u32 = 2;

/// The retry state of one request. `S` identifies a server.
#[derive(Debug)]
pub struct RetryState<S> {
    server: S,
    keyed: bool,
    /// Number of servers tried since the last backoff.
    tried: usize,
    /// Number of leader hints followed since the last backoff. Servers with outdated hints can point at each
    /// other.
    hints: u32,
    backoff: Backoff,
    no_leader: bool,
    maybe_applied: bool,
}

/// A failed attempt that can be retried on another server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failure {
    /// The server responded but does not know a leader.
    pub no_leader: bool,
    /// The request may have been applied.
    pub maybe_applied: bool,
}

/// The servers that can be tried next.
#[derive(Debug)]
pub struct Candidates<S> {
    /// The leader hint from the last server, if any.
    pub leader: Option<S>,
    /// The next server in round-robin order.
    pub next: S,
    /// The total number of servers.
    pub servers: usize,
}

/// The reason for giving up on a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GiveUp {
    /// The request may have been applied. Retry with the same key to learn the outcome.
    OutcomeUnknown,
    /// Servers responded, but none knew a leader.
    NoLeader,
    /// No server responded.
    Unreachable,
    /// The server is overloaded, and the retry delay that it requested exceeds the remaining time.
    Overloaded,
}

impl<S: Clone + PartialEq> RetryState<S> {
    /// Creates the state for a request that starts at `server`. `keyed` marks a write with an idempotency
    /// key.
    pub fn new(server: S, keyed: bool) -> RetryState<S> {
        let backoff = Backoff::new();
        RetryState { server, keyed, tried: 0, hints: 0, backoff, no_leader: false, maybe_applied: false }
    }

    /// Returns the server to try next.
    pub fn server(&self) -> &S {
        &self.server
    }

    /// Decides whether a rejection is final.
    ///
    /// A rejection is `inconclusive` if it comes from an internal error or from a check made before the
    /// request reaches the Raft log. It then does not reveal whether an earlier attempt was applied. Any
    /// other rejection proves that no attempt was applied, because the server would have returned that
    /// attempt's response instead.
    ///
    /// # Errors
    /// Fails if the rejection is inconclusive and an earlier attempt may have been applied.
    pub fn on_rejected(&self, inconclusive: bool) -> Result<(), GiveUp> {
        if self.is_in_doubt() && inconclusive { Err(GiveUp::OutcomeUnknown) } else { Ok(()) }
    }

    /// Handles an overloaded server that requests a retry after `after`. Returns the delay.
    ///
    /// # Errors
    /// Returns an error if the delay exceeds the remaining time.
    pub fn on_overloaded(&self, after: Duration, remaining: Duration) -> Result<Duration, GiveUp> {
        if after < remaining {
            return Ok(after);
        }
        if self.is_in_doubt() {
            return Err(GiveUp::OutcomeUnknown);
        }
        Err(GiveUp::Overloaded)
    }

    /// Selects the next server and returns the delay before trying it. `random` adds jitter to the delay.
    ///
    /// # Errors
    /// Returns an error if no time remains.
    pub fn fail_over(
        &mut self,
        failure: Failure,
        candidates: Candidates<S>,
        remaining: Duration,
        random: u8,
    ) -> Result<Duration, GiveUp> {
        self.tried += 1;
        self.no_leader |= failure.no_leader;
        self.maybe_applied |= failure.maybe_applied;

        let Candidates { leader, next, servers } = candidates;
        match leader {
            Some(leader) if self.hints < HINTS_MAX && leader != self.server => {
                self.hints += 1;
                self.server = leader;
            }
            Some(_) | None => self.server = next,
        }

        // Back off only after a whole round, so that one failed server adds no delay.
        let mut delay = Duration::ZERO;
        if self.tried >= servers {
            delay = self.backoff.next_delay(random);
            self.tried = 0;
            self.hints = 0;
        }

        if delay < remaining { Ok(delay) } else { Err(self.give_up()) }
    }

    /// Returns true if an earlier attempt of this write may have been applied.
    fn is_in_doubt(&self) -> bool {
        self.keyed && self.maybe_applied
    }

    fn give_up(&self) -> GiveUp {
        if self.is_in_doubt() {
            GiveUp::OutcomeUnknown
        } else if self.no_leader {
            GiveUp::NoLeader
        } else {
            GiveUp::Unreachable
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const TIMED_OUT: Failure = Failure { no_leader: false, maybe_applied: true };
    const LEADERLESS: Failure = Failure { no_leader: true, maybe_applied: false };

    fn after(server: u64) -> Candidates<u64> {
        Candidates { leader: None, next: server % 3 + 1, servers: 3 }
    }

    #[test]
    fn tries_all_servers_before_backing_off() {
        let mut state = RetryState::new(2, true);
        for expected in [3, 1] {
            assert_eq!(state.fail_over(LEADERLESS, after(*state.server()), SECOND, 0), Ok(Duration::ZERO));
            assert_eq!(*state.server(), expected);
        }
        assert!(state.fail_over(LEADERLESS, after(1), SECOND, 0).unwrap() > Duration::ZERO);
        assert_eq!(*state.server(), 2);
    }

    #[test]
    fn follows_a_limited_number_of_leader_hints() {
        let mut state = RetryState::new(1, true);
        let hinted = |leader| Candidates { leader: Some(leader), next: 9, servers: 5 };
        for expected in [2, 1, 9] {
            let hint = if *state.server() == 1 { 2 } else { 1 };
            state.fail_over(LEADERLESS, hinted(hint), SECOND, 0).unwrap();
            assert_eq!(*state.server(), expected);
        }
    }

    #[test]
    fn inconclusive_failures_leave_the_outcome_unknown() {
        let mut state = RetryState::new(1, true);
        assert_eq!(state.on_rejected(true), Ok(()));
        state.fail_over(TIMED_OUT, after(1), SECOND, 0).unwrap();
        assert_eq!(state.on_rejected(true), Err(GiveUp::OutcomeUnknown));
        assert_eq!(state.on_rejected(false), Ok(()), "a conclusive rejection is final");
        assert_eq!(state.on_overloaded(SECOND, SECOND), Err(GiveUp::OutcomeUnknown));
        assert_eq!(state.fail_over(LEADERLESS, after(2), Duration::ZERO, 0), Err(GiveUp::OutcomeUnknown));
    }

    #[test]
    fn reports_the_reason_for_giving_up() {
        let give_up = |failure| RetryState::new(1, false).fail_over(failure, after(1), Duration::ZERO, 0);
        assert_eq!(give_up(TIMED_OUT), Err(GiveUp::Unreachable), "a read is never in doubt");
        assert_eq!(give_up(LEADERLESS), Err(GiveUp::NoLeader));
        assert_eq!(RetryState::new(1, true).on_overloaded(SECOND, SECOND), Err(GiveUp::Overloaded));
    }
}
