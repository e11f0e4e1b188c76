//! The autoscaler: decides which instances pools request and release, and which provider calls are due.
//!
//! All requests are recorded in the state. Only [`IdleTracker`] lives in the leader's memory, so idle times
//! start from zero after a leader change.
//!
//! A *pool* is a group of nodes. It grows by asking its *provider* for *instances*, which are machines that
//! then register as nodes. The leader calls `decide` repeatedly. It adds hypothetical instances to a
//! simulation of the cluster, requests those on which the planner places tasks, and releases real ones
//! that are idle or broken. `due_call` then says which call to the provider each instance needs.

mod idleness;
mod offers;
mod simulation;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_state::State;
use berth_types::command::{ProviderCall, Scale};
use berth_types::model::{Instance, InstanceState, NodeState, PoolFailureCause, Scaling};
use berth_types::time::Timestamp;

use simulation::{Counts, Mode, Simulation};

pub use idleness::IdleTracker;
pub use offers::outlook;
pub(crate) use offers::{offers, offers_for};

/// The number of trial simulations after which a decision stops ranking the pools again. Ranking all
/// remaining pools each time that one has grown takes quadratic time.
const TRIALS_MAX: usize = 32;
/// The maximum number of placements per simulation. The rest of the queue is considered once these tasks are running.
const PLACEMENTS_MAX: usize = 100_000;
/// The maximum number of times that a decision adds instances, and that it drops empty ones each time.
const ROUNDS_MAX: usize = 4;

/// Returns the scaling changes that the leader should propose now. This runs the scheduler on a copy of the
/// state and may take seconds.
///
/// A pool grows only if its provider is listed in `known`, because a request to a misspelled provider could
/// never be cancelled.
pub fn decide(state: &State, known: &[String], idleness: &IdleTracker, now: Timestamp) -> Vec<Scale> {
    if state.is_frozen() {
        return Vec::new();
    }

    let mut candidates = candidates(state, now);
    candidates.retain(|candidate| known.contains(&candidate.scaling.provider));
    let plan = Plan::new(state, &candidates, now, PLACEMENTS_MAX);
    let mut changes: Vec<_> = candidates.iter().filter_map(|candidate| candidate.request(&plan)).collect();

    // Release instances only after growing the pools. By then the simulation has identified every node that
    // pending tasks need.
    for (pool, scaling) in pools(state) {
        let is_idle =
            |name: &str| idleness.idle_for(name, now) >= scaling.cool_down && !plan.packed.needs(name);
        changes.extend(releases(state, pool, scaling, is_idle, now));
    }
    changes
}

/// Returns the state once the instances that the autoscaler would request have joined, and have received about
/// `placements_max` tasks at most. Returns `None` if no pool can grow.
pub(crate) fn simulate_growth(state: &State, placements_max: usize) -> Option<State> {
    let now = state.time();
    let candidates = candidates(state, now);
    if candidates.is_empty() {
        return None;
    }

    let plan = Plan::new(state, &candidates, now, placements_max);
    let exact = Simulation::new(state, now, Mode::Exact, placements_max);
    Some(exact.with_instances(&plan.counts).state().clone())
}

fn pools(state: &State) -> impl Iterator<Item = (&String, &Scaling)> {
    state.tables().pools().iter().filter_map(|(name, pool)| Some((name, pool.spec.scaling.as_ref()?)))
}

fn candidates(state: &State, now: Timestamp) -> Vec<Candidate<'_>> {
    let working = pools(state).filter(|(pool, _)| !is_failing(state, pool, now));
    working.map(|(pool, scaling)| Candidate::new(state, pool, scaling)).collect()
}

/// The instances that the pools should request.
struct Plan<'a> {
    counts: Counts<'a>,
    /// The simulation from which the counts were derived.
    packed: Simulation,
}

impl<'a> Plan<'a> {
    fn new(state: &State, candidates: &[Candidate<'a>], now: Timestamp, placements_max: usize) -> Plan<'a> {
        let is_falling_back = pools(state).any(|(pool, _)| is_failing(state, pool, now));
        let existing = Simulation::new(state, now, Mode::Packed, placements_max);

        // The instances that bring a pool to its minimum size start regardless of demand, so fill them first.
        let minimums: Counts<'a> =
            candidates.iter().map(|candidate| (candidate.pool, candidate.below_min)).collect();
        let mut plan = Plan { packed: existing.with_instances(&minimums), counts: minimums.clone() };

        // Pools are tried one after another, with all the instances that they may add. With only the used ones, and all of
        // them at once, the tasks can end up elsewhere, so that some instances stay empty and some tasks are left over.
        for _ in 0..ROUNDS_MAX {
            grow(&mut plan.packed, candidates, &plan.counts, is_falling_back);
            let wanted = used_instances(&plan.packed, candidates);
            if wanted == plan.counts {
                break;
            }

            let existing = Simulation::new(state, now, Mode::WithoutPreferences, placements_max);
            let (counts, simulation) = drop_empty_instances(&existing, candidates, wanted);
            let has_changed = counts != plan.counts;
            plan = Plan { counts, packed: simulation.into_packed() };
            if !has_changed {
                break;
            }
        }

        // The real planner has the last word. It can only lower the counts, so a preference adds nothing.
        if plan.counts != minimums {
            let existing = Simulation::new(state, now, Mode::Exact, placements_max);
            (plan.counts, _) = drop_empty_instances(&existing, candidates, plan.counts);
        }
        plan
    }
}

/// Counts the added instances that a simulation has used, or that the minimum sizes call for.
fn used_instances<'a>(simulation: &Simulation, candidates: &[Candidate<'a>]) -> Counts<'a> {
    let used = |candidate: &Candidate<'a>| {
        let (instances, _) = simulation.demand_for(candidate.pool);
        (candidate.pool, instances.max(candidate.below_min))
    };
    candidates.iter().map(used).collect()
}

/// Lowers the counts until every instance is used if exactly those are added. Also returns that simulation.
fn drop_empty_instances<'a>(
    existing: &Simulation,
    candidates: &[Candidate<'a>],
    mut counts: Counts<'a>,
) -> (Counts<'a>, Simulation) {
    let mut simulation = existing.with_instances(&counts);
    for _ in 0..ROUNDS_MAX {
        let used = used_instances(&simulation, candidates);
        if used == counts {
            break;
        }
        counts = used;
        simulation = existing.with_instances(&counts);
    }
    (counts, simulation)
}

/// Returns whether a pool is not expected to deliver nodes now, so that its demand goes to other pools.
fn is_failing(state: &State, pool: &str, now: Timestamp) -> bool {
    let backoff = state.pool(pool).and_then(|pool| pool.backoff(now));
    state.provider_error(pool).is_some() || matches!(backoff, Some((PoolFailureCause::NoNode, _)))
}

/// A pool that may grow.
struct Candidate<'a> {
    pool: &'a str,
    scaling: &'a Scaling,
    size: u32,
    /// The number of instances that the pool can add before it reaches its maximum size.
    headroom: u32,
    /// The number of instances that it must add to reach its minimum size.
    below_min: u32,
    has_failed: bool,
}

impl<'a> Candidate<'a> {
    fn new(state: &State, pool: &'a str, scaling: &'a Scaling) -> Candidate<'a> {
        let size = state.pool_size(pool);
        let headroom = scaling.max.saturating_sub(size);
        let below_min =
            scaling.min.saturating_sub(state.count_instances(pool, InstanceState::is_active)).min(headroom);

        Candidate {
            pool,
            scaling,
            size,
            headroom,
            below_min,
            has_failed: state.scale_up_error(pool).is_some(),
        }
    }

    /// Returns how many instances the pool may add beyond those in `planned`.
    fn room(&self, planned: &Counts<'_>) -> u32 {
        self.headroom - planned[self.pool]
    }

    fn request(&self, plan: &Plan<'_>) -> Option<Scale> {
        let count = plan.counts[self.pool];
        let reason = match plan.packed.demand_for(self.pool) {
            _ if count <= self.below_min => format!("the pool's minimum size is {}", self.scaling.min),
            (_, 1) => "1 task was pending".to_owned(),
            (_, tasks) => format!("{tasks} tasks were pending"),
        };
        (count > 0).then(|| Scale::Grow { pool: self.pool.to_owned(), expected: self.size, count, reason })
    }
}

/// Adds instances beyond the `planned` ones for the tasks that are still pending (`docs/design/placement.md#autoscaling`).
///
/// Each round tries the pending tasks on every remaining pool, and grows the pool that would leave the least
/// capacity unused. The next round does the same for the tasks that are left. `is_falling_back` means that
/// some pool is failing, so that its demand goes to these candidates.
fn grow(
    simulation: &mut Simulation,
    candidates: &[Candidate<'_>],
    planned: &Counts<'_>,
    is_falling_back: bool,
) {
    let mut remaining: Vec<_> = candidates.iter().collect();
    let mut unused = Vec::new();
    let mut trials = 0;
    while remaining.len() > 1 && trials < TRIALS_MAX {
        trials += remaining.len();

        // Pools whose instances have the same resources all get the score of the first such pool. Otherwise
        // one could win only because its lower maximum cuts off a last, half-empty instance.
        let mut by_size = BTreeMap::new();
        let mut ranked = Vec::new();
        for candidate in remaining {
            let count = candidate.room(planned);
            let Some(waste) = simulation.try_growth(candidate.pool, count) else {
                unused.push(candidate);
                continue;
            };

            let waste = *by_size.entry(&candidate.scaling.shape.resources).or_insert(waste);
            ranked.push((candidate, waste));
        }

        // While a pool is failing, rank the pools that have failed before last. Otherwise two broken pools
        // could pass the demand back and forth, and a working one would never get it.
        ranked.sort_by_key(|(candidate, waste)| {
            (is_falling_back && candidate.has_failed, *waste, candidate.pool)
        });
        let mut ranked = ranked.into_iter().map(|(candidate, _)| candidate);
        if let Some(best) = ranked.next() {
            simulation.grow(best.pool, best.room(planned));
        }
        remaining = ranked.collect();
    }

    // Finally grow all other pools, even those that received no task in their trial. A gang, whose tasks must
    // all start together, may fit only on several pools combined. Unused instances are not requested.
    for candidate in remaining.into_iter().chain(unused) {
        simulation.grow(candidate.pool, candidate.room(planned));
    }
}

/// Chooses the instances that a pool releases, starting with the emptiest and then the newest.
fn releases(
    state: &State,
    pool: &str,
    scaling: &Scaling,
    is_idle: impl Fn(&str) -> bool,
    now: Timestamp,
) -> Vec<Scale> {
    let mut instances: Vec<_> =
        state.pool_instances(pool).filter(|(_, instance)| instance.state.is_active()).collect();
    instances.sort_by_cached_key(|(name, instance)| (attempts_on(state, name), Reverse(instance.requested)));

    let mut active = state.count_instances(pool, InstanceState::is_active);
    let in_maintenance = state.tables().header.maintenance.is_some_and(|maintenance| maintenance.until > now);
    let is_late = |since| !in_maintenance && now.since(since) >= scaling.start_timeout;

    let mut releases = Vec::new();
    for (name, instance) in instances {
        let handle = state.node_named(name);
        let reason = match handle.map(|handle| state.node(handle)) {
            _ if active > scaling.max => format!("the pool's maximum size is {}", scaling.max),
            None if instance.registered.is_some() => "its node was removed".to_owned(),
            None if is_late(instance.requested) => {
                format!("its agent did not register within {}", scaling.start_timeout)
            }
            Some(node) if node.disconnected_since().is_some_and(is_late) && attempts_on(state, name) == 0 => {
                format!("its node was disconnected for {}", scaling.start_timeout)
            }
            // An unschedulable node is released even if the pool is at its minimum size, so that it gets
            // replaced.
            Some(node)
                if is_idle(name) && (active > scaling.min || node.unschedulable_reason().is_some()) =>
            {
                format!("it was idle for {}", scaling.cool_down)
            }
            Some(_) | None => continue,
        };

        // The files on a node would be lost with it.
        let has_files = handle.is_some_and(|node| state.has_files(node));
        if !has_files {
            active -= 1;
            releases.push(Scale::Release { instance: name.clone(), reason });
        }
    }
    releases
}

/// Returns the provider call that is due for an instance. It remains due until the expected response is
/// recorded.
pub fn due_call(state: &State, name: &str, instance: &Instance) -> Option<ProviderCall> {
    if state.is_frozen() {
        return None;
    }

    let is_lost = || state.node_named(name).is_some_and(|node| state.node(node).state != NodeState::Ready);
    match instance.state {
        InstanceState::Requested => Some(ProviderCall::Add),
        InstanceState::Terminating if attempts_on(state, name) == 0 => Some(ProviderCall::Remove),
        InstanceState::Up | InstanceState::Terminating => is_lost().then_some(ProviderCall::Status),
        InstanceState::Starting | InstanceState::Off => None,
    }
}

/// Counts the attempts that must finish before an instance is terminated. A lost node cannot report that its
/// `per_node` instances have stopped, so they do not count.
fn attempts_on(state: &State, instance: &str) -> usize {
    let Some(node) = state.node_named(instance) else { return 0 };
    let is_connected = state.node(node).state == NodeState::Ready;
    state.index().attempts_on(node).filter(|attempt| is_connected || !state.is_per_node(*attempt)).count()
}
