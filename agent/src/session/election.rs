//! Distinguishes a leader election from a network partition.

use std::collections::BTreeMap;

use crate::clock::Boot;
use crate::protocol::LeaderSight;

/// The servers whose last answer was that they know no leader, and when each of them was asked.
///
/// While more than half of the voting servers know no leader, no server leads. So no server can declare this
/// node lost or start its tasks elsewhere. A new leader can act only when more than half of the servers know
/// it. Two such groups have a server in common, so the new leader acts later than the moment that
/// [`Election::seen`] returns.
#[derive(Debug, Default)]
pub struct Election {
    leaderless: BTreeMap<u64, Boot>,
}

impl Election {
    /// Takes the answer of a server that was asked at `asked`. Returns a moment at which the cluster had no
    /// leader, if the answers prove one.
    pub fn seen(&mut self, sight: LeaderSight, asked: Boot) -> Option<Boot> {
        if sight.member == 0 {
            return None;
        }
        if !sight.leaderless {
            self.leaderless.remove(&sight.member);
            return None;
        }
        self.leaderless.insert(sight.member, asked);
        let mut latest: Vec<Boot> = self.leaderless.values().copied().collect();
        latest.sort_unstable_by(|a, b| b.cmp(a));
        let half = usize::try_from(sight.members / 2).unwrap_or(usize::MAX);
        latest.get(half).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sight(member: u64, leaderless: bool) -> LeaderSight {
        LeaderSight { member, members: 3, leaderless }
    }

    #[test]
    fn only_more_than_half_of_the_servers_tell_that_nobody_leads() {
        let mut election = Election::default();
        assert_eq!(election.seen(sight(1, true), Boot(10)), None);
        assert_eq!(election.seen(sight(1, true), Boot(20)), None, "one server counts once");
        assert_eq!(election.seen(sight(2, true), Boot(30)), Some(Boot(20)));
        assert_eq!(election.seen(sight(3, true), Boot(40)), Some(Boot(30)));
        assert_eq!(election.seen(sight(3, false), Boot(50)), None);
        assert_eq!(election.seen(sight(1, false), Boot(60)), None);
        assert_eq!(election.seen(sight(3, true), Boot(70)), Some(Boot(30)), "2 has not said otherwise since");
    }

    #[test]
    fn an_only_server_that_does_not_lead_yet_is_enough() {
        let alone = LeaderSight { member: 1, members: 1, leaderless: true };
        assert_eq!(Election::default().seen(alone, Boot(5)), Some(Boot(5)));
        assert_eq!(
            Election::default().seen(LeaderSight::default(), Boot(5)),
            None,
            "it does not say who it is"
        );
    }
}
