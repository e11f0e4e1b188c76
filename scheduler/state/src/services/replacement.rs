//! The replacement rule: which instances to create and stop, under one disruption budget for every cause.
//!
//! An index has one instance, or two during a replacement. The rule keeps no memory of its own, so a replacement
//! whose cause disappears, because an update is reverted or a node returns, is simply withdrawn.
//!
//! A working leader is replaced after the others, so that its lock passes to an instance that stays (ADR 125).

use berth_types::id::RunHandle;
use berth_types::model::ReplaceCause;

use super::{InstanceStatus, Phase};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Creates an instance for an index whose instances are all gone or draining.
    Create {
        index: u32,
    },
    /// Creates the successor of `old`. Without overlap, also stops `old`, and the successor waits for it to finish.
    Replace {
        index: u32,
        old: RunHandle,
        cause: ReplaceCause,
        overlap: bool,
        holds_budget: bool,
    },
    Stop {
        run: RunHandle,
        cause: ReplaceCause,
    },
}

/// Returns the next actions for a service. Any prefix of them is safe to apply. `wanted` lists the indexes that
/// should have an instance in ascending order, and `instances` is sorted by index and then by age.
pub(crate) fn plan(wanted: &[u32], instances: &[InstanceStatus], max_parallel: usize) -> Vec<Action> {
    let is_missing =
        |index: &&u32| instances.binary_search_by_key(*index, |instance| instance.index).is_err();
    let mut actions: Vec<Action> =
        wanted.iter().filter(is_missing).map(|&index| Action::Create { index }).collect();

    let (kept, surplus): (Vec<_>, Vec<_>) = instances
        .chunk_by(|a, b| a.index == b.index)
        .partition(|slot| wanted.binary_search(&slot[0].index).is_ok());
    let surplus = surplus.into_iter().flatten().filter(|instance| !instance.is_draining());
    actions.extend(surplus.map(|instance| stop(instance, ReplaceCause::ScaleDown)));

    let count = |test: fn(&InstanceStatus) -> bool| kept.iter().filter(|slot| slot.iter().any(test)).count();
    let mut budget = Budget {
        max_parallel,
        in_use: count(|instance| instance.holds_budget),
        unavailable: wanted.len() - count(|instance| instance.healthy || instance.deferred),
        ready: count(InstanceStatus::is_ready),
        broken: kept
            .iter()
            .filter(|slot| slot.len() == 1 && !slot[0].is_ready() && slot[0].due.is_some())
            .count(),
    };
    let mut due = Vec::new();
    for slot in kept {
        match slot {
            [only] if only.is_draining() => actions.push(Action::Create { index: only.index }),
            [only] => due.extend(only.due.map(|cause| (cause, only))),
            [old, new] if !old.is_draining() && !new.is_draining() => {
                actions.extend(budget.conclude(old, new))
            }
            _ => {}
        }
    }
    due.sort_by_key(|(cause, instance)| (instance.is_ready(), *cause, instance.run));
    for (cause, old) in due {
        // A leader that is broken or running out of memory cannot wait.
        let is_working = old.is_ready() || (old.phase == Phase::Unready && !old.overdue);
        if old.leader && is_working && cause != ReplaceCause::Memory {
            if instances.iter().any(|other| precedes_leader(other, cause)) {
                continue;
            }
            // The successors of broken instances hold no budget, but must also show that the version works.
            let is_unproven =
                |other: &InstanceStatus| !other.outdated && !other.proven && !other.is_draining();
            if budget.in_use > usize::from(old.holds_budget)
                || (cause == ReplaceCause::Update && instances.iter().any(is_unproven))
            {
                // Later causes wait too, or they could keep the budget in use forever.
                break;
            }
        }
        actions.extend(budget.begin(old, cause));
    }
    actions
}

/// Returns true if an instance must be replaced before a leader that is due for `cause`. Of the other causes, those
/// that recur do not count, so that recycling cannot hold up an update or a drain.
fn precedes_leader(instance: &InstanceStatus, cause: ReplaceCause) -> bool {
    let is_one_off = |due| matches!(due, ReplaceCause::Drain | ReplaceCause::Update | ReplaceCause::Restart);
    !instance.leader && instance.due.is_some_and(|due| due == cause || is_one_off(due))
}

/// How disrupted a service is. All fields count indexes.
struct Budget {
    max_parallel: usize,
    /// Those with a replacement that counts against `max_parallel`.
    in_use: usize,
    /// Those without a healthy instance, unless it is [deferred](InstanceStatus::deferred).
    unavailable: usize,
    ready: usize,
    /// Those whose instance is not ready and waits for its replacement to begin.
    broken: usize,
}

impl Budget {
    /// Begins to replace an instance, unless it has to wait for its turn.
    fn begin(&mut self, old: &InstanceStatus, cause: ReplaceCause) -> Option<Action> {
        // The members of a cluster may all fail their checks for a moment while one of them restarts.
        let may_recover = old.phase == Phase::Unready && old.proven && !old.overdue && !old.may_overlap;
        let is_broken = !old.is_ready() && !may_recover;
        // Neither disrupts anything, and a broken version must never block its fix.
        let is_free = cause == ReplaceCause::NodeLost || (cause == ReplaceCause::Update && is_broken);
        let takes_budget = !is_free && !old.holds_budget;
        let interrupts = old.is_ready() && !old.may_overlap;
        if (takes_budget && self.in_use >= self.max_parallel)
            || (interrupts && self.unavailable >= self.max_parallel)
        {
            return None;
        }
        self.in_use += usize::from(takes_budget);
        self.unavailable += usize::from(interrupts);
        let holds_budget = takes_budget || old.holds_budget;
        Some(Action::Replace {
            index: old.index,
            old: old.run,
            cause,
            overlap: old.may_overlap,
            holds_budget,
        })
    }

    /// Stops one of two overlapping instances, once it is clear which.
    fn conclude(&mut self, old: &InstanceStatus, new: &InstanceStatus) -> Option<Action> {
        let Some(cause) = old.due else {
            // The cause is gone. If that is because the old instance was evicted or crashed, the new one is ahead.
            let is_viable = new.due.is_none() && matches!(new.phase, Phase::Starting | Phase::Ready);
            let keeps_new = old.phase == Phase::Waiting || (old.phase == Phase::Backoff && is_viable);
            return Some(stop(if keeps_new { old } else { new }, ReplaceCause::Withdrawn));
        };
        let is_lost = cause == ReplaceCause::NodeLost;
        if new.healthy || (is_lost && (new.is_ready() || new.lacks_quota)) {
            return Some(stop(old, cause));
        }
        if let Some(cause) = new.due {
            return Some(stop(new, cause));
        }
        if is_lost || !new.lacks_capacity {
            return None;
        }
        // There is no room for both, so the old instance has to go first.
        if old.is_ready() {
            // Waiting for a broken instance while holding the budget that it needs would be a deadlock.
            let must_wait = self.unavailable >= self.max_parallel;
            if !new.holds_budget || (must_wait && self.broken > 0) {
                return Some(stop(new, ReplaceCause::Withdrawn));
            }
            if must_wait || self.ready == 1 {
                return None;
            }
            self.ready -= 1;
            self.unavailable += 1;
        }
        Some(stop(old, cause))
    }
}

fn stop(instance: &InstanceStatus, cause: ReplaceCause) -> Action {
    Action::Stop { run: instance.run, cause }
}
