//! The lease that a leader needs from the other site if `fence_after` is set (`docs/design/recovery.md#promotion`).
//!
//! Every member requests its own lease, so an election neither ends nor extends one. A lease counts from the time
//! at which its request was sent, so a delayed response cannot extend it (Gray and Cheriton, 1989).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::Driver;
use crate::membership::MemberId;

/// Valid range of `fence_after`. A shorter lease would not survive a reconnection.
pub const FENCE_AFTER: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(86_400);
const RENEWAL_TICKS: u64 = 10;

/// Followers never forward reads through raft-rs, so the lease uses those two message types. In a request, `index` is
/// the sender's clock and `log_term` identifies its process.
pub(super) const REQUEST: MessageType = MessageType::MsgReadIndex;
/// Echoes a request. `commit` is the sender's `fence_after` in milliseconds, or 0.
pub(super) const GRANT: MessageType = MessageType::MsgReadIndexResp;

/// Returns how long after its last grant a site can be sure that the other has stopped serving. The margin covers
/// clock drift, entries in flight, and the skew between the sites' wall clocks.
pub fn fence_wait(fence_after: Duration) -> Duration {
    fence_after + fence_after / 100 + Duration::from_secs(5)
}

#[derive(Debug, Default)]
pub(super) struct SiteLease {
    /// Ticks since startup, including those missed while the process was suspended.
    clock: u64,
    grants: BTreeMap<MemberId, Grant>,
}

#[derive(Debug, Clone, Copy)]
struct Grant {
    requested: u64,
    /// The `fence_after` that the grantor knew. A longer one has no effect until the grantor would also wait for it.
    length: Duration,
}

impl SiteLease {
    pub(super) fn advance(&mut self, ticks: u64) {
        self.clock = self.clock.saturating_add(ticks);
    }
}

impl<O> Driver<O> {
    /// Renews the lease. It does so even without `fence_after`, so that setting it interrupts nothing.
    pub(super) fn tick_site_lease(&mut self) {
        self.site_lease.advance(1);
        self.enforce_site_lease();
        if self.tick.is_multiple_of(RENEWAL_TICKS) {
            let from = self.member;
            let index = self.site_lease.clock;
            let log_term = self.seed;
            let request = |to| Message { msg_type: REQUEST, from, to, index, log_term, ..Message::default() };
            self.out.messages.extend(self.membership.other_site(from).map(request));
        }
    }

    pub(super) fn grant_site_lease(&mut self, request: &Message) {
        let length = self.membership.fence_after().unwrap_or_default();
        self.out.messages.push(Message {
            msg_type: GRANT,
            from: self.member,
            to: request.from,
            commit: u64::try_from(length.as_millis()).unwrap_or(u64::MAX),
            ..request.clone()
        });
    }

    pub(super) fn on_site_lease(&mut self, grant: &Message) {
        let newest = self.site_lease.grants.get(&grant.from).map_or(0, |known| known.requested);
        if grant.log_term == self.seed && (newest..=self.site_lease.clock).contains(&grant.index) {
            let length = if grant.commit == 0 { Duration::MAX } else { Duration::from_millis(grant.commit) };
            self.site_lease.grants.insert(grant.from, Grant { requested: grant.index, length });
        }
    }

    pub(super) fn has_site_lease(&self, fence_after: Duration) -> bool {
        let SiteLease { clock, grants } = &self.site_lease;
        let mut grants = self.membership.other_site(self.member).filter_map(|id| grants.get(&id));
        grants.any(|grant| clock - grant.requested < self.settings.ticks_in(fence_after.min(grant.length)))
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.membership.fence_after().is_some_and(|fence_after| !self.has_site_lease(fence_after))
            && self.membership.is_voter(self.member)
    }

    /// Ends the term of a serving leader whose lease has expired, which fails its pending requests. A leader that has
    /// not served yet remains, so that an operator can still remove the standbys.
    pub(super) fn enforce_site_lease(&mut self) {
        if self.is_leader() && self.status.leader_ready_term.is_some() && self.is_fenced() {
            let term = self.term();
            tracing::error!(term, "stepping down: no standby has responded within `fence_after`");
            self.with_raw(|raw| raw.raft.become_follower(term, raft::INVALID_ID));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::{ChangeError, ChangeRequest, Input, Response, Role};
    use crate::sim::cluster::{Cluster, FaultRates};

    const STANDBY: MemberId = 4;

    fn run(cluster: &mut Cluster, millis: u64) {
        cluster.run(millis, &FaultRates::default(), false);
    }

    /// Returns a cluster with a `fence_after` of 10 s that has just lost its standby.
    fn partitioned() -> Cluster {
        let mut cluster = Cluster::new(1, 3);
        run(&mut cluster, 3_000);
        cluster.change(ChangeRequest::AddStandby { address: "standby:1".into() });
        cluster.join(STANDBY);
        run(&mut cluster, 5_000);
        cluster.change(ChangeRequest::SetFenceAfter { millis: Some(10_000) });
        run(&mut cluster, 2_000);
        cluster.lost = Some(Box::new(|message| message.to == STANDBY || message.from == STANDBY));
        cluster
    }

    #[test]
    fn election_neither_ends_nor_extends_the_lease() {
        let mut cluster = partitioned();
        cluster.crash(cluster.leader().unwrap().0, 4_000);
        run(&mut cluster, 9_000);
        let (_, term) = cluster.leader().unwrap();
        run(&mut cluster, 1_000);
        for _ in 0..100 {
            assert_eq!(cluster.leader(), None);
            run(&mut cluster, 100);
        }
        cluster.lost = None;
        cluster.heal_and_check();
        assert!(cluster.leader().unwrap().1 > term);
    }

    #[test]
    fn longer_lease_needs_the_standby_to_know_it() {
        let mut cluster = partitioned();
        cluster.change(ChangeRequest::SetFenceAfter { millis: Some(60_000) });
        run(&mut cluster, 10_000);
        assert_eq!(cluster.leader(), None);
    }

    #[test]
    fn suspended_leader_cannot_use_an_old_grant() {
        let mut cluster = partitioned();
        let (id, _) = cluster.leader().unwrap();
        let leader = cluster.member(id);
        let index = leader.driver.site_lease.clock;
        let log_term = leader.driver.seed;
        leader.step(Input::TicksMissed { ticks: 200 });
        leader.step(Input::Message(Message {
            msg_type: GRANT,
            from: STANDBY,
            to: id,
            index,
            log_term,
            ..Message::default()
        }));
        leader.turn().unwrap();
        assert_eq!(cluster.leader(), None);
    }

    #[test]
    fn fenced_leader_can_only_remove_the_standby() {
        let mut cluster = partitioned();
        run(&mut cluster, 20_000);
        let id = (1..=3).find(|id| cluster.member(*id).status().role == Role::Leader).unwrap();
        let leader = cluster.member(id);

        leader.step(Input::Propose { request: 1, term: leader.status().term, data: "x".into() });
        leader.turn().unwrap();
        leader.step(Input::Read { request: 2 });
        leader.step(Input::Change {
            request: 3,
            change: ChangeRequest::SetFenceAfter { millis: Some(60_000) },
        });
        leader.step(Input::Change { request: 4, change: ChangeRequest::Remove { id: STANDBY } });
        leader.turn().unwrap();

        // The first three requests fail. The removal has no response yet.
        let responses = leader.take_responses();
        assert!(
            matches!(
                responses[..],
                [
                    Response::Proposal { result: Err(_), .. },
                    Response::Read { result: Err(_), .. },
                    Response::Change { result: Err(ChangeError::WouldFence), .. }
                ]
            ),
            "{responses:?}"
        );

        cluster.heal_and_check();
        assert_eq!(cluster.member(id).status().membership.fence_after(), None);
    }
}
