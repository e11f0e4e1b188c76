//! The leader's quorum check. At the start of its term and after a stall, a leader gets no input until a
//! ReadIndex round has succeeded.

use berth_raft::driver;
use berth_scheduler::leader::{Config, Input, Leader};
use berth_types::time::Millis;

use crate::simulation::Simulation;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quorum {
    Unconfirmed,
    Confirming { request: u64, started: Millis },
    Confirmed,
}

impl Simulation {
    /// Returns false if the leader must wait for a round, and starts one if necessary.
    pub(super) fn check_quorum(&mut self, id: u64) -> bool {
        if !self.options.has_severe_faults() {
            return true;
        }
        let now = self.leader_now(id);
        let Some(running) = self.server(id).up.as_mut() else { return true };
        let Some(leader) = &running.leader else { return true };

        let was_stalled = leader.was_stalled(now);
        match running.quorum {
            Quorum::Confirming { .. } => false,
            Quorum::Confirmed if !was_stalled => true,
            Quorum::Confirmed | Quorum::Unconfirmed => {
                running.requests += 1;
                // The reads of lock calls are numbered from 1, so these count down to avoid a collision.
                let request = u64::MAX - running.requests;
                running.quorum = Quorum::Confirming { request, started: now.monotonic };
                running.member.step(driver::Input::Read { request });
                self.counts.quorum_checks += u64::from(was_stalled);
                false
            }
        }
    }

    /// Ends the round to which a read belongs, if any. If it has failed, the leader's next tick starts another one.
    pub(super) fn on_quorum_read(&mut self, id: u64, read: u64, has_succeeded: bool) {
        let now = self.leader_now(id);
        let Some(running) = self.server(id).up.as_mut() else { return };
        let Quorum::Confirming { request, started } = running.quorum else { return };
        if request != read {
            return;
        }

        let still_leads =
            running.leader.as_ref().map(Leader::term) == running.member.status().leader_ready_term;
        if has_succeeded && still_leads && !Config::default().is_stall(started, now.monotonic) {
            running.quorum = Quorum::Confirmed;
            self.leader_since = self.now;
            self.feed(id, Input::Tick);
            self.schedule_leader_turn(id);
        } else {
            running.quorum = Quorum::Unconfirmed;
        }
    }
}
