//! Limits the work of applying one log entry, and divides that budget fairly between tenants.
//!
//! One command can cause a long cascade of changes, which would hold up all later entries. Every server must
//! stop at the same point, so work is measured in record reads and state transitions, not in time.
//!
//! Loops check the budget before each unit of work, and leave the rest to a timer or a queued work item. A
//! unit, such as creating the steps of one run, is never split, so an entry can exceed its budget by one
//! unit. The charges decide which entry makes a change, so they must be the same in all releases that share a
//! feature level.
//!
//! `take_turns` divides the budget along the tenant tree. If the top-level tenant `a` and two children of the
//! top-level tenant `b` have work, `a` gets half, and each child a quarter. What one leaves unused goes to
//! the others. A `Holder` is the tenant that owns a queue, or `None` for work that belongs to no tenant.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use berth_types::encoding::hash;

use super::Holder;
use super::change::Change;

/// Reading this many records costs about as much as one state transition.
const READS_PER_TRANSITION: usize = 16;
/// Minimum length of a turn, in transitions. Shorter turns would be spent on finding the work.
const TURN_MIN: usize = 64;

/// The work that a log entry has done and may do, both counted in reads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    spent: usize,
    limit: usize,
}

impl Budget {
    pub(crate) fn new(transitions: usize) -> Budget {
        Budget { spent: 0, limit: transitions.saturating_mul(READS_PER_TRANSITION) }
    }

    pub(crate) fn transitions_spent(self) -> usize {
        self.spent / READS_PER_TRANSITION
    }
}

impl Change<'_> {
    pub(crate) fn has_budget(&self) -> bool {
        self.budget.spent < self.budget.limit
    }

    /// Charges one transition. Returns false if the budget was already exhausted.
    pub(crate) fn try_spend(&mut self) -> bool {
        let has_budget = self.has_budget();
        self.spend_saturating(1);
        has_budget
    }

    /// Charges transitions, even if they exceed the budget.
    pub(crate) fn spend_saturating(&mut self, transitions: usize) {
        self.spend_on_reads(transitions.saturating_mul(READS_PER_TRANSITION));
    }

    /// Charges for reading records or following edges, even if that exceeds the budget.
    pub(crate) fn spend_on_reads(&mut self, reads: usize) {
        self.budget.spent = self.budget.spent.saturating_add(reads);
    }

    /// Does work under a budget of its own, without charging the entry's budget.
    pub(crate) fn with_separate_budget(&mut self, transitions: usize, work: impl FnOnce(&mut Self)) {
        let budget = mem::replace(&mut self.budget, Budget::new(transitions));
        work(self);
        self.budget = budget;
    }

    /// Serves one queue for each holder. Siblings in the tenant tree get equal shares of their parent's part of the
    /// remaining budget. `serve` returns true if its queue needs another turn. Returns the queues that still do when
    /// the budget is exhausted.
    pub(crate) fn take_turns<Q>(
        &mut self,
        queues: VecDeque<(Holder, Q)>,
        mut serve: impl FnMut(&mut Self, &mut Q) -> bool,
    ) -> VecDeque<(Holder, Q)> {
        self.take_turns_at(0, queues, &mut serve)
    }

    /// Serves queues whose holders have their first `depth` ancestors in common.
    fn take_turns_at<Q>(
        &mut self,
        depth: u32,
        queues: VecDeque<(Holder, Q)>,
        serve: &mut impl FnMut(&mut Self, &mut Q) -> bool,
    ) -> VecDeque<(Holder, Q)> {
        if queues.iter().all(|(holder, _)| *holder == queues[0].0) {
            return self.round_robin(depth, queues, |cx, (_, queue)| serve(cx, queue));
        }

        // Group the queues by their tenant's ancestor at this depth. The common parent's own queue has no
        // such ancestor, so it forms the group `None`, and competes with the children as an equal.
        let mut subtrees: BTreeMap<Holder, VecDeque<(Holder, Q)>> = BTreeMap::new();
        for (holder, queue) in queues {
            let subtree = holder.and_then(|tenant| self.state.index.quotas.ancestor_at(tenant, depth));
            subtrees.entry(subtree).or_default().push_back((holder, queue));
        }

        let subtrees: VecDeque<VecDeque<(Holder, Q)>> = subtrees.into_values().collect();
        let unfinished = self.round_robin(depth, subtrees, |cx, subtree| {
            *subtree = cx.take_turns_at(depth + 1, mem::take(subtree), &mut *serve);
            !subtree.is_empty()
        });
        unfinished.into_iter().flatten().collect()
    }

    /// Gives each queue an equal share of the remaining budget. Each `depth` chooses its first queue independently.
    fn round_robin<Q>(
        &mut self,
        depth: u32,
        mut queues: VecDeque<Q>,
        mut serve: impl FnMut(&mut Self, &mut Q) -> bool,
    ) -> VecDeque<Q> {
        if queues.len() > 1 {
            // One unit of work can use up the whole budget, so a fixed order could starve the later queues.
            // Hashing the log index varies the first queue, in the same way on every server.
            let first = hash::checksum(&self.entry.index.rotate_right(depth)).below(queues.len() as u64);
            queues.rotate_left(usize::try_from(first).expect("the remainder is less than a length"));
        }

        let limit = self.budget.limit;
        while self.has_budget()
            && let Some(mut queue) = queues.pop_front()
        {
            let equal_share = (limit - self.budget.spent) / (queues.len() + 1);
            let share = equal_share.max(TURN_MIN * READS_PER_TRANSITION);

            // The limit is lowered for one turn, so that `serve` stops at the end of its share.
            self.budget.limit = limit.min(self.budget.spent + share);
            if serve(self, &mut queue) {
                queues.push_back(queue);
            }
            self.budget.limit = limit;
        }
        queues
    }
}
