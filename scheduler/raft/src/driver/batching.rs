//! Proposal batching: a busy leader appends proposals together with its next placement pass
//! (`docs/design/replication.md#batching`).
//!
//! ```text
//!   Idle ── trigger under load ──> InFlight ── batch applied ──> Lingering ── trigger or deadline ──┐
//!     ^─────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//! A batch trigger is a proposal that depends on the results of the previous batch, such as a placement pass.
//! Without batching, it would queue behind all proposals that arrived in the meantime, each with its own disk
//! write and messages.
//!
//! The batcher never reads a clock. Times are durations since an arbitrary origin, so it also runs in the
//! simulation.

use std::time::Duration;

use super::{Driver, Input};
use crate::config::Settings;

/// Maximum time to wait for the proposal that triggers the next batch. The wait is also capped at the
/// duration of the previous batch.
const LINGER_MAX: Duration = Duration::from_millis(15);

/// Buffers proposals in front of a [`Driver`] until the next batch. The limit on pending proposals also
/// bounds this buffer.
#[derive(Debug)]
pub(crate) struct ProposalBatcher<O> {
    /// Minimum number of pending proposals for batching to start.
    threshold: usize,
    buffered: Vec<Input<O>>,
    has_trigger: bool,
    phase: Phase,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Idle,
    InFlight { since: Duration },
    Lingering { deadline: Duration },
}

impl<O> ProposalBatcher<O> {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            threshold: settings.batching_threshold,
            buffered: Vec::new(),
            has_trigger: false,
            phase: Phase::Idle,
        }
    }

    /// Passes an input to the driver. Proposals are buffered until [`ProposalBatcher::submit_due`].
    pub(crate) fn step(&mut self, driver: &mut Driver<O>, input: Input<O>) {
        if matches!(input, Input::Propose { .. }) {
            return self.buffered.push(input);
        }
        if matches!(input, Input::Transfer { .. }) {
            // Submit buffered proposals first, because the driver rejects proposals during a leadership
            // transfer.
            for proposal in self.take_all() {
                driver.step(proposal);
            }
        }
        driver.step(input);
    }

    /// Adds a proposal that triggers the next batch.
    pub(crate) fn push_trigger(&mut self, proposal: Input<O>) {
        self.buffered.push(proposal);
        self.has_trigger = true;
    }

    /// Passes the proposals that are due to the driver. Call this before each [`Driver::turn`].
    pub(crate) fn submit_due(&mut self, driver: &mut Driver<O>, now: Duration) {
        for proposal in self.take_due(driver.proposals_in_flight(), now) {
            driver.step(proposal);
        }
    }

    /// Returns the latest time at which [`ProposalBatcher::submit_due`] must be called.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        match self.phase {
            Phase::Lingering { deadline } => Some(deadline),
            Phase::Idle | Phase::InFlight { .. } => None,
        }
    }

    pub(crate) fn buffered(&self) -> usize {
        self.buffered.len()
    }

    /// Returns the proposals to append now, in arrival order. `in_flight` is the number of earlier proposals
    /// that are still pending.
    fn take_due(&mut self, in_flight: usize, now: Duration) -> Vec<Input<O>> {
        if let Phase::InFlight { since } = self.phase {
            if in_flight > 0 {
                return Vec::new();
            }

            let batch_duration = now.saturating_sub(since);
            self.phase = Phase::Lingering { deadline: now + batch_duration.min(LINGER_MAX) };
        }

        let is_lingering = self.deadline().is_some_and(|deadline| now < deadline);
        if is_lingering && !self.has_trigger {
            return Vec::new();
        }

        let starts_batch = self.has_trigger && in_flight + self.buffered.len() >= self.threshold;
        let due = self.take_all();
        if starts_batch {
            self.phase = Phase::InFlight { since: now };
        }
        due
    }

    fn take_all(&mut self) -> Vec<Input<O>> {
        self.has_trigger = false;
        self.phase = Phase::Idle;
        std::mem::take(&mut self.buffered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::{ProposeError, Response};
    use crate::node::Priority;
    use crate::sim::cluster::{Cluster, FaultRates};

    const MS: Duration = Duration::from_millis(1);

    fn push(batcher: &mut ProposalBatcher<()>, request: u64, is_trigger: bool) {
        let proposal = Input::Propose { request, term: 1, data: "x".into() };
        if is_trigger { batcher.push_trigger(proposal) } else { batcher.buffered.push(proposal) }
    }

    fn due(batcher: &mut ProposalBatcher<()>, in_flight: usize, now: Duration) -> Vec<u64> {
        let request = |input| if let Input::Propose { request, .. } = input { Some(request) } else { None };
        batcher.take_due(in_flight, now).into_iter().filter_map(request).collect()
    }

    /// Returns a batcher with a batch in flight since time zero, and proposal 1 buffered.
    fn in_flight() -> ProposalBatcher<()> {
        let mut batcher = ProposalBatcher::new(&Settings::default());
        push(&mut batcher, 0, true);
        assert_eq!(due(&mut batcher, 7, Duration::ZERO), [0]);
        push(&mut batcher, 1, false);
        assert!(due(&mut batcher, 1, MS).is_empty());
        batcher
    }

    #[test]
    fn batches_only_when_a_trigger_arrives_under_load() {
        let mut batcher = ProposalBatcher::new(&Settings::default());
        for (request, (is_trigger, in_flight)) in
            (0..).zip([(true, 0), (false, 1), (true, 2), (false, 900), (false, 901)])
        {
            push(&mut batcher, request, is_trigger);
            assert_eq!(due(&mut batcher, in_flight, MS), [request]);
        }
    }

    #[test]
    fn trigger_flushes_buffered_proposals() {
        let mut batcher = in_flight();
        assert!(due(&mut batcher, 0, 20 * MS).is_empty());
        push(&mut batcher, 2, true);
        assert_eq!(due(&mut batcher, 0, 21 * MS), [1, 2]);
    }

    #[test]
    fn linger_is_capped_by_batch_duration_and_maximum() {
        for (took, waits) in [(3 * MS, 3 * MS), (900 * MS, LINGER_MAX)] {
            let mut batcher = in_flight();
            assert!(due(&mut batcher, 0, took).is_empty());
            assert_eq!(batcher.deadline(), Some(took + waits));
            assert_eq!(due(&mut batcher, 0, took + waits), [1]);
            assert_eq!(batcher.deadline(), None);
        }
    }

    /// Returns a cluster whose leader has a batch in flight and request 100 buffered.
    fn batching_leader() -> (Cluster, u64) {
        let mut cluster = Cluster::new(1, 3);
        cluster.run(3_000, &FaultRates::default(), false);
        let (leader, term) = cluster.leader().unwrap();
        let member = cluster.member(leader);
        (0..8).for_each(|request| member.propose(Priority::BatchTrigger, request, term, "batch".into()));
        member.turn().unwrap();
        member.propose(Priority::Submission, 100, term, "held".into());
        member.turn().unwrap();
        assert_eq!(member.buffered_proposals(), 1);
        (cluster, leader)
    }

    #[test]
    fn transfer_flushes_buffered_proposals() {
        let (mut cluster, leader) = batching_leader();
        let member = cluster.member(leader);
        member.step(Input::Transfer { request: 1, to: None });
        member.turn().unwrap();
        assert!(member.status().transferring);
        assert_eq!((member.buffered_proposals(), member.pending_proposals()), (0, 9));
    }

    #[test]
    fn rejects_buffered_proposals_after_step_down() {
        let (mut cluster, leader) = batching_leader();
        let member = cluster.member(leader);
        for tick in 0..40 {
            member.set_time(Duration::from_millis(3_000 + tick * 50));
            member.step(Input::Tick);
            member.turn().unwrap();
        }
        let response = member.take_responses().pop();
        let rejected = Err(ProposeError::NotLeader { leader: None });
        assert!(matches!(response, Some(Response::Proposal { request: 100, result }) if result == rejected));
        assert_eq!(member.pending_proposals(), 0);
    }
}
