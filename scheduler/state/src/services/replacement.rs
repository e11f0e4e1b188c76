//! The replacement rule: decides which instances of a service to create and stop, and which have to wait.
//!
//! Reconciliation calls `plan`, a pure function of a `Survey` of the service. Each replica has an index, with
//! one instance (a run), or two during a replacement: the old one and its successor. A `slot` here is the
//! list of one index's instances, oldest first. The survey describes an instance in these terms:
//!
//! - due: it has a cause to be replaced, such as an update or the drain of its node.
//! - healthy: it has been ready for `min_healthy`. It is proven if that was ever the case.
//! - working: stopping it would be a disruption, usually because it is ready.
//! - stalled: it is not about to become ready, for example because it keeps crashing.
//! - stranded: nothing can be done about it until a node that is out of service returns.
//! - draining: its run is being cancelled.
//!
//! The disruption budget, `max_parallel`, limits only the working instances that Berth replaces (`docs/design/services.md`).
//! For example, take an update with `max_parallel: 1`, in which indexes 0 and 1 are ready and index 2 keeps
//! crashing. With overlap, one plan starts successors for 2 and 0, and holds 1 until the replacement of 0 has
//! finished.
//!
//! A working leader is replaced after the others, so that its lock passes to an instance that stays.
//! The rule keeps no state, so a replacement whose cause disappears, because an update is reverted or a
//! node returns, is simply withdrawn.

use std::collections::BTreeMap;

use berth_types::id::{NodeHandle, RunHandle};
use berth_types::model::ReplaceCause;

use super::survey::Survey;
use super::{Hold, InstanceStatus, Phase};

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
        /// See [`InstanceStatus::replaces_ready_on`].
        replaces_ready_on: Option<NodeHandle>,
    },
    Stop {
        run: RunHandle,
        cause: ReplaceCause,
    },
}

/// The next step of a service.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Any prefix of these is safe to apply.
    pub(crate) actions: Vec<Action>,
    /// The instances that are due, but must keep running for now.
    pub(crate) holds: BTreeMap<RunHandle, Hold>,
}

pub(super) fn plan(survey: &Survey) -> Plan {
    let mut plan = Plan::default();
    let missing = survey.slots.keys().filter(|index| survey.instances_at(**index).next().is_none());
    plan.actions.extend(missing.map(|&index| Action::Create { index }));

    let (kept, surplus): (Vec<_>, Vec<_>) =
        survey.by_index().partition(|slot| survey.slots.contains_key(&slot[0].index));
    let surplus = surplus.into_iter().flatten().filter(|instance| !instance.is_draining());
    plan.actions.extend(surplus.map(|instance| stop(instance, ReplaceCause::ScaleDown)));

    // Continue the replacements that are in progress, and collect the instances that need a new one.
    let mut budget = Budget::of(survey, &kept);
    let mut due = Vec::new();
    for slot in kept {
        match slot {
            [only] if only.is_draining() => plan.actions.push(Action::Create { index: only.index }),
            [only] => due.extend(only.due.map(|cause| (cause, only))),
            [old, new] if !old.is_draining() && !new.is_draining() => {
                plan.add(old, budget.conclude(old, new))
            }
            _ => {}
        }
    }

    // Broken instances go first, because replacing them disrupts nothing.
    due.sort_by_key(|(cause, instance)| (instance.is_working(), *cause, instance.run));
    let mut is_leader_next = false;
    for (cause, old) in due {
        // A leader that is broken or running out of memory cannot wait.
        if old.leader && old.is_working() && cause != ReplaceCause::Memory {
            if survey.by_index().any(|slot| precedes_leader(slot, cause)) {
                plan.add(old, Err(budget.turn));
                continue;
            }

            // Nothing is left to replace before the leader, but it waits for the replacements in progress. In
            // an update, it also waits for the successors of broken instances: they use no budget, but have
            // yet to show that the new version works.
            is_leader_next = budget.replacing_besides(old) > 0
                || (cause == ReplaceCause::Update && survey.by_index().any(is_proving_version));
        }

        // While the leader waits for its turn, hold the less urgent instances after it too. Otherwise they
        // could keep starting replacements, and the leader's turn would never come.
        let decision = if is_leader_next { Err(budget.turn) } else { budget.begin(old, cause) };
        plan.add(old, decision);
    }
    plan
}

impl Plan {
    fn add(&mut self, old: &InstanceStatus, decision: Result<Action, Hold>) {
        match decision {
            Ok(action) => self.actions.push(action),
            Err(hold) => self.holds.extend([(old.run, hold)]),
        }
    }
}

/// Returns true if an index must be replaced before a leader that is due for `cause`.
///
/// A follower goes first if it is due for the same cause, an update or a restart, unless its successor has
/// stalled. Other causes recur (recycling) or wait for a node (drains), and must not hold up the leader's
/// update.
fn precedes_leader(slot: &[InstanceStatus], cause: ReplaceCause) -> bool {
    let instance = &slot[0];
    !instance.leader
        && slot.get(1).is_none_or(|successor| !successor.stalled)
        && instance
            .due
            .is_some_and(|due| due == cause || matches!(due, ReplaceCause::Update | ReplaceCause::Restart))
}

/// Returns true if an index has an instance of the current version that may yet prove to be healthy.
fn is_proving_version(slot: &[InstanceStatus]) -> bool {
    if slot[0].stranded {
        return false;
    }

    let mut unproven = slot.iter().filter(|instance| !instance.outdated && !instance.proven);
    unproven.any(|instance| !instance.stalled && !instance.is_draining())
}

/// Returns true if Berth has begun to replace the ready instance of an index, and that is neither finished nor waiting for
/// a node.
fn is_replacing(slot: &[InstanceStatus]) -> bool {
    slot.last().is_some_and(|new| new.replaces_ready_on.is_some() && (!new.proven || slot.len() > 1))
        && !slot.iter().any(|instance| instance.stranded)
}

/// Returns true if an index is down, and no repair is about to change that.
fn is_stalled(slot: &[InstanceStatus]) -> bool {
    if slot.iter().any(|instance| instance.healthy) {
        return false;
    }
    if slot.iter().any(|instance| instance.stranded) {
        return true;
    }

    match slot {
        [only] => only.stalled && only.due.is_none(),
        // The old instance will make room for a successor that lacks it.
        _ => slot.last().is_some_and(|new| new.stalled && new.phase != Phase::Waiting),
    }
}

/// How disrupted a service is, in numbers of indexes.
struct Budget {
    max_parallel: usize,
    /// Whether the instances write to volumes, and may therefore form a quorum.
    has_data: bool,
    /// Whether members of such a quorum are leaving, which is disruption enough.
    is_shrinking: bool,
    /// Why instances wait while the budget is in use.
    turn: Hold,
    /// See [`is_replacing`].
    replacing: usize,
    /// Those without a healthy instance.
    unavailable: usize,
    /// The unavailable ones that are not about to recover.
    stalled: usize,
    ready: usize,
}

impl Budget {
    fn of(survey: &Survey, slots: &[&[InstanceStatus]]) -> Budget {
        let count = |test: fn(&[InstanceStatus]) -> bool| slots.iter().filter(|slot| test(slot)).count();
        let is_leaving =
            |instance: &InstanceStatus| !instance.stranded && !survey.slots.contains_key(&instance.index);
        let stalled_replacement =
            slots.iter().find(|slot| is_replacing(slot) && slot.iter().any(|instance| instance.stalled));

        Budget {
            max_parallel: survey.max_parallel,
            has_data: survey.has_data,
            is_shrinking: survey.has_data && survey.instances.iter().any(is_leaving),
            turn: stalled_replacement.map_or(Hold::Turn, |slot| Hold::Stalled(slot[0].index)),
            replacing: count(is_replacing),
            unavailable: survey.slots.len() - count(|slot| slot.iter().any(|instance| instance.healthy)),
            stalled: count(is_stalled),
            ready: count(|slot| slot.iter().any(InstanceStatus::is_ready)),
        }
    }

    /// Returns the number of replacements in progress on other indexes. `only` is the only instance of its
    /// index.
    fn replacing_besides(&self, only: &InstanceStatus) -> usize {
        self.replacing - usize::from(is_replacing(std::slice::from_ref(only)))
    }

    /// Begins to replace the only instance of an index and charges the budget, or returns why the instance
    /// must wait.
    fn begin(&mut self, old: &InstanceStatus, cause: ReplaceCause) -> Result<Action, Hold> {
        // A repair bypasses the budget. A requested restart of an unready instance is also treated as one,
        // provided that no replacement is in progress.
        let is_repair =
            !old.is_working() || (cause == ReplaceCause::Restart && !old.is_ready() && self.replacing == 0);
        if !is_repair && (self.is_shrinking || self.replacing_besides(old) >= self.max_parallel) {
            return Err(self.turn);
        }
        if !is_repair && !old.may_overlap {
            self.interrupt(old, cause)?;
        }

        if old.is_working() {
            self.replacing = self.replacing_besides(old) + 1;
        }

        let replaces_ready_on = if old.is_working() {
            old.node
        } else if old.proven {
            None
        } else {
            // `old` never became healthy, so its successor inherits its claim on the budget. Otherwise each
            // of a series of bad versions would free the budget, and take down one more index.
            old.replaces_ready_on
        };

        Ok(Action::Replace {
            index: old.index,
            old: old.run,
            cause,
            overlap: old.may_overlap,
            replaces_ready_on,
        })
    }

    /// Accounts for stopping a working instance before its successor is healthy.
    fn interrupt(&mut self, old: &InstanceStatus, cause: ReplaceCause) -> Result<(), Hold> {
        // Indexes that are already down normally use up the budget. Stalled ones may stay down indefinitely,
        // so an urgent replacement ignores them, unless the service has data and could lose its quorum.
        let is_urgent = matches!(cause, ReplaceCause::Update | ReplaceCause::Restart | ReplaceCause::Memory);
        let ignored = if is_urgent && !self.has_data { self.stalled } else { 0 };
        let others = self.unavailable - usize::from(!old.healthy);
        if others >= self.max_parallel + ignored {
            return Err(Hold::Unavailable(others));
        }

        self.unavailable = others + 1;
        self.ready -= usize::from(old.is_ready());
        Ok(())
    }

    /// Stops one of two overlapping instances, once it is clear which.
    fn conclude(&mut self, old: &InstanceStatus, new: &InstanceStatus) -> Result<Action, Hold> {
        let Some(cause) = old.due else {
            // The old instance is no longer due, so normally the successor is withdrawn. Keep the successor
            // instead if the old instance waits for placement, or has crashed while the successor is starting
            // or ready.
            let is_viable = new.due.is_none() && matches!(new.phase, Phase::Starting | Phase::Ready);
            let keeps_new = old.phase == Phase::Waiting || (old.phase == Phase::Backoff && is_viable);
            return Ok(stop(if keeps_new { old } else { new }, ReplaceCause::Withdrawn));
        };

        // Normally the successor must be healthy first. An instance on a lost node goes sooner: once the
        // successor is ready, or needs the quota that the lost instance occupies.
        let is_lost = cause == ReplaceCause::NodeLost;
        if new.healthy || (is_lost && (new.is_ready() || new.lacks_quota)) {
            return Ok(stop(old, cause));
        }
        if let Some(cause) = new.due {
            return Ok(stop(new, cause));
        }

        if old.is_ready() && new.stalled && new.replaces_ready_on.is_none() {
            // The old instance has recovered during its repair, so its replacement begins again, within the budget.
            return Ok(stop(new, ReplaceCause::Withdrawn));
        }
        if is_lost || !new.lacks_capacity {
            return Err(Hold::Turn);
        }

        // There is no room for both, so the old instance has to go first.
        if old.is_ready() {
            if self.ready == 1 {
                return Err(Hold::LastReady);
            }
            self.interrupt(old, cause)?;
        }
        Ok(stop(old, cause))
    }
}

fn stop(instance: &InstanceStatus, cause: ReplaceCause) -> Action {
    Action::Stop { run: instance.run, cause }
}
