//! Distinguishes a leader election from a network partition.

use std::collections::BTreeMap;

use crate::clock::BootTime;
use crate::protocol::ElectionStatus;

/// The servers that last reported having no leader, with the time at which each one was asked.
///
/// While a majority of voters have no leader, no server can declare this node lost or reschedule its tasks. A
/// new leader can only act once a majority recognizes it. Any two majorities overlap, so a new leader can
/// only act after the time that [`Election::observe`] returns.
#[derive(Debug, Default)]
pub struct Election {
    leaderless: BTreeMap<u64, BootTime>,
}

impl Election {
    /// Records the response to a request sent at `sent`. Returns a time at which the cluster had no leader,
    /// if the responses prove one.
    pub fn observe(&mut self, status: ElectionStatus, sent: BootTime) -> Option<BootTime> {
        // The server has not said who it is.
        if status.member == 0 {
            return None;
        }

        if !status.leaderless {
            self.leaderless.remove(&status.member);
            return None;
        }
        self.leaderless.insert(status.member, sent);

        // Of the most recent responses that form a majority, the oldest gives the time.
        let mut latest: Vec<BootTime> = self.leaderless.values().copied().collect();
        latest.sort_unstable_by(|a, b| b.cmp(a));
        let half = usize::try_from(status.members / 2).unwrap_or(usize::MAX);
        latest.get(half).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(member: u64, leaderless: bool) -> ElectionStatus {
        ElectionStatus { member, members: 3, leaderless }
    }

    #[test]
    fn requires_majority_without_leader() {
        let mut election = Election::default();
        assert_eq!(election.observe(status(1, true), BootTime(10)), None);
        assert_eq!(election.observe(status(1, true), BootTime(20)), None, "one server counts once");
        assert_eq!(election.observe(status(2, true), BootTime(30)), Some(BootTime(20)));
        assert_eq!(election.observe(status(3, true), BootTime(40)), Some(BootTime(30)));
        assert_eq!(election.observe(status(3, false), BootTime(50)), None);
        assert_eq!(election.observe(status(1, false), BootTime(60)), None);
        assert_eq!(
            election.observe(status(3, true), BootTime(70)),
            Some(BootTime(30)),
            "member 2's last response still counts"
        );
    }

    #[test]
    fn single_server_is_a_majority() {
        let single = ElectionStatus { member: 1, members: 1, leaderless: true };
        assert_eq!(Election::default().observe(single, BootTime(5)), Some(BootTime(5)));
        assert_eq!(
            Election::default().observe(ElectionStatus::default(), BootTime(5)),
            None,
            "a response without a member ID is ignored"
        );
    }
}
