//! The retry state of one request: which server to try next, after what backoff, and when to give up. It reads no clock
//! and does no I/O, so the simulation can drive it.

use std::time::Duration;

use crate::client::backoff::Backoff;

/// How often in a row the request goes to a named leader. After that the round over all servers continues.
const HINTS_MAX: u32 = 2;

/// One request on its way over the servers. `S` identifies a server.
#[derive(Debug)]
pub struct Round<S> {
    server: S,
    keyed: bool,
    /// The number of servers asked since the last pause.
    asked: usize,
    hints: u32,
    backoff: Backoff,
    no_leader: bool,
    maybe_applied: bool,
}

/// Why another server must be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Passed {
    /// The server answered, but knew no leader.
    pub no_leader: bool,
    /// The request may have been applied.
    pub maybe_applied: bool,
}

/// The servers at which the round may continue.
#[derive(Debug)]
pub struct Options<S> {
    /// The leader, if the last server named it.
    pub leader: Option<S>,
    /// The server after the last one in the round.
    pub following: S,
    /// The number of servers.
    pub servers: usize,
}

/// Why a request is given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GivenUp {
    /// The request may have been applied. Repeat it with its key to learn the outcome.
    OutcomeUnknown,
    /// Servers answered, but none knew a leader.
    NoLeader,
    /// No server answered.
    Unreachable,
    /// The server is overloaded for longer than the remaining time.
    Overloaded,
}

impl<S: Clone + PartialEq> Round<S> {
    /// A request that goes to this server first. `keyed` means that the request changes something and has a
    /// key, so it is safe to repeat.
    pub fn new(server: S, keyed: bool) -> Round<S> {
        let backoff = Backoff::new();
        Round { server, keyed, asked: 0, hints: 0, backoff, no_leader: false, maybe_applied: false }
    }

    /// The server to ask next.
    pub fn server(&self) -> &S {
        &self.server
    }

    /// Decides whether a server's refusal is final. It is not if an earlier try may have been applied and the
    /// refusal is `blind`. A blind refusal comes from a bug of the server, or from a check before the log. So
    /// it does not show whether the earlier try was applied. Any other refusal shows it, because a request
    /// that was applied gets its first answer again.
    ///
    /// # Errors
    /// When the refusal is not final.
    pub fn refused(&self, blind: bool) -> Result<(), GivenUp> {
        match self.is_in_doubt() && blind {
            true => Err(GivenUp::OutcomeUnknown),
            false => Ok(()),
        }
    }

    /// Handles an overloaded server that asks for a retry after this time. Returns the pause.
    ///
    /// # Errors
    /// When the remaining time is shorter.
    pub fn later(&self, after: Duration, remaining: Duration) -> Result<Duration, GivenUp> {
        match after < remaining {
            true => Ok(after),
            false if self.is_in_doubt() => Err(GivenUp::OutcomeUnknown),
            false => Err(GivenUp::Overloaded),
        }
    }

    /// Chooses another server, and returns the pause before it is asked. `chance` is a random number that
    /// shortens the pause, so that clients do not all return at once.
    ///
    /// # Errors
    /// When there is no time left.
    pub fn elsewhere(
        &mut self,
        why: Passed,
        options: Options<S>,
        remaining: Duration,
        chance: u8,
    ) -> Result<Duration, GivenUp> {
        self.asked += 1;
        self.no_leader |= why.no_leader;
        self.maybe_applied |= why.maybe_applied;
        let Options { leader, following, servers } = options;
        match leader.filter(|leader| self.hints < HINTS_MAX && *leader != self.server) {
            Some(leader) => {
                self.hints += 1;
                self.server = leader;
            }
            None => self.server = following,
        }
        let mut pause = Duration::ZERO;
        if self.asked >= servers {
            pause = self.backoff.pause(chance);
            self.asked = 0;
            self.hints = 0;
        }
        if pause < remaining { Ok(pause) } else { Err(self.give_up()) }
    }

    /// Whether an earlier try of this write may have been applied.
    fn is_in_doubt(&self) -> bool {
        self.keyed && self.maybe_applied
    }

    fn give_up(&self) -> GivenUp {
        match (self.is_in_doubt(), self.no_leader) {
            (true, _) => GivenUp::OutcomeUnknown,
            (false, true) => GivenUp::NoLeader,
            (false, false) => GivenUp::Unreachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SILENT: Passed = Passed { no_leader: false, maybe_applied: true };
    const LEADERLESS: Passed = Passed { no_leader: true, maybe_applied: false };

    fn after(server: u64) -> Options<u64> {
        Options { leader: None, following: server % 3 + 1, servers: 3 }
    }

    #[test]
    fn all_servers_are_asked_before_there_is_a_pause() {
        let mut round = Round::new(2, true);
        for expected in [3, 1] {
            assert_eq!(round.elsewhere(LEADERLESS, after(*round.server()), SECOND, 0), Ok(Duration::ZERO));
            assert_eq!(*round.server(), expected);
        }
        assert!(round.elsewhere(LEADERLESS, after(1), SECOND, 0).unwrap() > Duration::ZERO);
        assert_eq!(*round.server(), 2);
    }

    #[test]
    fn a_leader_that_is_named_is_followed_but_not_for_ever() {
        let mut round = Round::new(1, true);
        let named = |leader| Options { leader: Some(leader), following: 9, servers: 5 };
        for expected in [2, 1, 9] {
            let next = if *round.server() == 1 { 2 } else { 1 };
            round.elsewhere(LEADERLESS, named(next), SECOND, 0).unwrap();
            assert_eq!(*round.server(), expected);
        }
    }

    #[test]
    fn a_write_in_doubt_stays_unknown_whatever_does_not_speak_of_it() {
        let mut round = Round::new(1, true);
        assert_eq!(round.refused(true), Ok(()));
        round.elsewhere(SILENT, after(1), SECOND, 0).unwrap();
        assert_eq!(round.refused(true), Err(GivenUp::OutcomeUnknown));
        assert_eq!(round.refused(false), Ok(()), "the log has spoken");
        assert_eq!(round.later(SECOND, SECOND), Err(GivenUp::OutcomeUnknown));
        assert_eq!(round.elsewhere(LEADERLESS, after(2), Duration::ZERO, 0), Err(GivenUp::OutcomeUnknown));
    }

    #[test]
    fn what_is_given_up_says_why() {
        let give_up = |why| Round::new(1, false).elsewhere(why, after(1), Duration::ZERO, 0);
        assert_eq!(give_up(SILENT), Err(GivenUp::Unreachable), "a read is never in doubt");
        assert_eq!(give_up(LEADERLESS), Err(GivenUp::NoLeader));
        assert_eq!(Round::new(1, true).later(SECOND, SECOND), Err(GivenUp::Overloaded));
    }
}
