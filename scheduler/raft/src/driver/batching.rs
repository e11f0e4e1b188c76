//! Proposal batching: a busy leader appends proposals together with its next placement pass (`docs/adr/0051`).
//!
//! ```text
//!   Idle ── an opener and many others ──> InFlight ── all are answered ──> Lingering ── an opener, or a deadline ──┐
//!     ^────────────────────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//! An opener is a proposal that follows from the results of the last batch. Without batching it would queue behind
//! all proposals that arrived meanwhile, and each of those would have cost its own write and messages.
//!
//! The batcher reads no clock. Times are durations since any fixed instant, so the simulation runs it unchanged.

use std::time::Duration;

use super::{Driver, Input};
use crate::config::Settings;

/// The longest wait for an opener. Proposals never wait longer for it than the last batch took.
const LINGER_MAX: Duration = Duration::from_millis(15);

/// Sits in front of a [`Driver`] and holds proposals for the next batch. The proposal budget limits their number.
#[derive(Debug)]
pub(crate) struct ProposalBatcher<O> {
    /// With fewer unanswered proposals, nothing is held.
    threshold: usize,
    held: Vec<Input<O>>,
    has_opener: bool,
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
            held: Vec::new(),
            has_opener: false,
            phase: Phase::Idle,
        }
    }

    /// Passes an input to the driver, except that a proposal waits for [`ProposalBatcher::submit_due`].
    pub(crate) fn step(&mut self, driver: &mut Driver<O>, input: Input<O>) {
        if matches!(input, Input::Propose { .. }) {
            return self.held.push(input);
        }
        if matches!(input, Input::Transfer { .. }) {
            // The driver rejects proposals during a transfer.
            self.take_all().into_iter().for_each(|proposal| driver.step(proposal));
        }
        driver.step(input);
    }

    /// Adds a proposal that opens a batch.
    pub(crate) fn push_opener(&mut self, proposal: Input<O>) {
        self.held.push(proposal);
        self.has_opener = true;
    }

    /// Passes the proposals that are due to the driver. Call this before each [`Driver::turn`].
    pub(crate) fn submit_due(&mut self, driver: &mut Driver<O>, now: Duration) {
        for proposal in self.take_due(driver.proposals_in_flight(), now) {
            driver.step(proposal);
        }
    }

    /// When [`ProposalBatcher::submit_due`] must be called, even if nothing else happens.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        match self.phase {
            Phase::Lingering { deadline } => Some(deadline),
            Phase::Idle | Phase::InFlight { .. } => None,
        }
    }

    pub(crate) fn held(&self) -> usize {
        self.held.len()
    }

    /// Returns the proposals that enter the log now, in arrival order. `in_flight` is the number of earlier
    /// proposals without an answer.
    fn take_due(&mut self, in_flight: usize, now: Duration) -> Vec<Input<O>> {
        if let Phase::InFlight { since } = self.phase {
            if in_flight > 0 {
                return Vec::new();
            }
            self.phase = Phase::Lingering { deadline: now + now.saturating_sub(since).min(LINGER_MAX) };
        }
        if !self.has_opener && self.deadline().is_some_and(|deadline| now < deadline) {
            return Vec::new();
        }
        let starts_batch = self.has_opener && in_flight + self.held.len() >= self.threshold;
        let due = self.take_all();
        if starts_batch {
            self.phase = Phase::InFlight { since: now };
        }
        due
    }

    fn take_all(&mut self) -> Vec<Input<O>> {
        self.has_opener = false;
        self.phase = Phase::Idle;
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::{Answer, ProposeError};
    use crate::node::Class;
    use crate::sim::cluster::{Cluster, Weather};

    const MS: Duration = Duration::from_millis(1);

    fn push(batcher: &mut ProposalBatcher<()>, request: u64, is_opener: bool) {
        let proposal = Input::Propose { request, term: 1, data: "x".into() };
        if is_opener { batcher.push_opener(proposal) } else { batcher.held.push(proposal) }
    }

    fn due(batcher: &mut ProposalBatcher<()>, in_flight: usize, now: Duration) -> Vec<u64> {
        let request = |input| if let Input::Propose { request, .. } = input { Some(request) } else { None };
        batcher.take_due(in_flight, now).into_iter().filter_map(request).collect()
    }

    /// A batch started at time zero, and proposal 1 waits for the next one.
    fn in_flight() -> ProposalBatcher<()> {
        let mut batcher = ProposalBatcher::new(&Settings::default());
        push(&mut batcher, 0, true);
        assert_eq!(due(&mut batcher, 7, Duration::ZERO), [0]);
        push(&mut batcher, 1, false);
        assert!(due(&mut batcher, 1, MS).is_empty());
        batcher
    }

    #[test]
    fn nothing_waits_unless_an_opener_meets_many_other_proposals() {
        let mut batcher = ProposalBatcher::new(&Settings::default());
        for (request, (is_opener, in_flight)) in
            (0..).zip([(true, 0), (false, 1), (true, 2), (false, 900), (false, 901)])
        {
            push(&mut batcher, request, is_opener);
            assert_eq!(due(&mut batcher, in_flight, MS), [request]);
        }
    }

    #[test]
    fn the_next_opener_takes_along_all_that_have_waited() {
        let mut batcher = in_flight();
        assert!(due(&mut batcher, 0, 20 * MS).is_empty());
        push(&mut batcher, 2, true);
        assert_eq!(due(&mut batcher, 0, 21 * MS), [1, 2]);
    }

    #[test]
    fn proposals_wait_for_an_opener_as_long_as_the_batch_took_and_never_long() {
        for (took, waits) in [(3 * MS, 3 * MS), (900 * MS, LINGER_MAX)] {
            let mut batcher = in_flight();
            assert!(due(&mut batcher, 0, took).is_empty());
            assert_eq!(batcher.deadline(), Some(took + waits));
            assert_eq!(due(&mut batcher, 0, took + waits), [1]);
            assert_eq!(batcher.deadline(), None);
        }
    }

    /// A leader with a batch in flight, which holds the proposal "held" as request 100.
    fn holding_leader() -> (Cluster, u64) {
        let mut cluster = Cluster::new(1, 3);
        cluster.run(3_000, &Weather::default(), false);
        let (leader, term) = cluster.leader().unwrap();
        let member = cluster.member(leader);
        (0..8).for_each(|request| member.propose(Class::Opener, request, term, "batch".into()));
        member.turn().unwrap();
        member.propose(Class::Submission, 100, term, "held".into());
        member.turn().unwrap();
        assert_eq!(member.held_proposals(), 1);
        (cluster, leader)
    }

    #[test]
    fn a_transfer_appends_held_proposals_first() {
        let (mut cluster, leader) = holding_leader();
        let member = cluster.member(leader);
        member.step(Input::Transfer { request: 1, to: None });
        member.turn().unwrap();
        assert!(member.status().handing_over);
        assert_eq!((member.held_proposals(), member.unanswered_proposals()), (0, 9));
    }

    #[test]
    fn held_proposals_are_rejected_as_not_applied_after_a_step_down() {
        let (mut cluster, leader) = holding_leader();
        let member = cluster.member(leader);
        for tick in 0..40 {
            member.set_time(Duration::from_millis(3_000 + tick * 50));
            member.step(Input::Tick);
            member.turn().unwrap();
        }
        let answer = member.take_answers().pop();
        let rejected = Err(ProposeError::NotLeader { leader: None });
        assert!(matches!(answer, Some(Answer::Proposal { request: 100, result }) if result == rejected));
        assert_eq!(member.unanswered_proposals(), 0);
    }
}
