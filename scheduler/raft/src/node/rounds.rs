//! Lets the proposals of a busy leader enter the log in rounds (`docs/adr/0051`).
//!
//! ```text
//!   Open ── an opener, and many others ──> UnderWay ── all are answered ──> Over ── an opener, or a short time ──┐
//!     ^──────────────────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//! An opener is a proposal that follows from the answers to the last round. Without rounds, it would stand behind all
//! that came meanwhile, and each of those would have cost a write and messages of its own.

use std::time::{Duration, Instant};

/// With fewer unanswered proposals there are no rounds, and nothing waits here.
const BUSY_FROM: usize = 8;
/// How long proposals wait for an opener at most. They never wait longer for it than the last round took.
const OPENER_WITHIN: Duration = Duration::from_millis(15);

/// The proposals that wait for the next round. The budget of proposals limits their number.
#[derive(Debug)]
pub(super) struct Rounds<P> {
    held: Vec<P>,
    has_opener: bool,
    phase: Phase,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Open,
    UnderWay { since: Instant },
    Over { opens: Instant },
}

impl<P> Rounds<P> {
    pub(super) fn new() -> Self {
        Rounds { held: Vec::new(), has_opener: false, phase: Phase::Open }
    }

    pub(super) fn push(&mut self, proposal: P, is_opener: bool) {
        self.held.push(proposal);
        self.has_opener |= is_opener;
    }

    /// Returns the proposals that enter the log now, in the order in which they came. `in_log` is the number of those that
    /// have entered before and have no answer yet.
    pub(super) fn release(&mut self, in_log: usize, now: Instant) -> Vec<P> {
        if let Phase::UnderWay { since } = self.phase {
            if in_log > 0 {
                return Vec::new();
            }
            self.phase = Phase::Over { opens: now + (now - since).min(OPENER_WITHIN) };
        }
        if !self.has_opener && self.opens().is_some_and(|opens| now < opens) {
            return Vec::new();
        }
        let begins = self.has_opener && in_log + self.held.len() >= BUSY_FROM;
        let released = self.release_all();
        if begins {
            self.phase = Phase::UnderWay { since: now };
        }
        released
    }

    /// Returns all proposals, whether a round is under way or not.
    pub(super) fn release_all(&mut self) -> Vec<P> {
        std::mem::replace(self, Rounds::new()).held
    }

    /// When [`Rounds::release`] must be called, even if nothing else happens.
    pub(super) fn opens(&self) -> Option<Instant> {
        match self.phase {
            Phase::Over { opens } => Some(opens),
            Phase::Open | Phase::UnderWay { .. } => None,
        }
    }

    pub(super) fn held(&self) -> usize {
        self.held.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A round has begun at the instant, and the proposal 1 waits for the next one.
    fn under_way(at: Instant) -> Rounds<u32> {
        let mut rounds = Rounds::new();
        rounds.push(0, true);
        assert_eq!(rounds.release(BUSY_FROM, at), [0]);
        rounds.push(1, false);
        assert!(rounds.release(1, at + MS).is_empty());
        rounds
    }

    #[test]
    fn nothing_waits_unless_an_opener_meets_many_other_proposals() {
        let (mut rounds, now) = (Rounds::new(), Instant::now());
        for (number, (is_opener, in_log)) in
            [(true, 0), (false, 1), (true, 2), (false, 900), (false, 901)].into_iter().enumerate()
        {
            rounds.push(number, is_opener);
            assert_eq!(rounds.release(in_log, now), [number]);
        }
    }

    #[test]
    fn the_next_opener_takes_along_all_that_have_waited() {
        let at = Instant::now();
        let mut rounds = under_way(at);
        assert!(rounds.release(0, at + 20 * MS).is_empty());
        rounds.push(2, true);
        assert_eq!(rounds.release(0, at + 21 * MS), [1, 2]);
    }

    #[test]
    fn proposals_wait_for_an_opener_as_long_as_the_round_took_and_never_long() {
        for (took, waits) in [(3 * MS, 3 * MS), (900 * MS, OPENER_WITHIN)] {
            let at = Instant::now();
            let mut rounds = under_way(at);
            assert!(rounds.release(0, at + took).is_empty());
            assert_eq!(rounds.opens(), Some(at + took + waits));
            assert_eq!(rounds.release(0, at + took + waits), [1]);
            assert_eq!(rounds.opens(), None);
        }
    }
}
