//! Nodes on demand: which machines the pools ask for and give back, and which calls their providers are due.
//!
//! Everything that was asked is in the state. Only [`Idleness`] is in the memory of a leader, so a new leader waits a whole
//! cool-down again.

mod idleness;
mod offers;
mod trial;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;

use berth_state::State;
use berth_types::command::{ProviderCall, Scale};
use berth_types::model::{Machine, MachineState, NodeState, Scaling};
use berth_types::time::Timestamp;

use trial::Trial;

pub use idleness::Idleness;
pub use offers::outlook;
pub(crate) use offers::{offers, offers_for};

/// What the leader should propose now. This runs the scheduler on a copy of the state, and may take seconds.
///
/// Only pools whose providers are `known` grow: a request to a misspelt provider could never be taken back.
pub fn decide(state: &State, known: &[String], idleness: &Idleness, now: Timestamp) -> Vec<Scale> {
    let mut changes = Vec::new();
    if state.stands_still() {
        return changes;
    }
    let mut trial = Trial::new(state, now);
    let pools =
        || state.tables().pools.iter().filter_map(|(name, pool)| Some((name, pool.spec.scaling.as_ref()?)));
    for (pool, scaling) in pools().filter(|(_, scaling)| known.contains(&scaling.provider)) {
        changes.extend(growth(state, pool, scaling, &mut trial));
    }
    // Only now the trial knows all nodes that the queue needs.
    for (pool, scaling) in pools() {
        let is_idle = |name: &str| idleness.of(name, now) >= scaling.cool_down && !trial.needs(name);
        changes.extend(releases(state, pool, scaling, is_idle, now));
    }
    changes
}

fn growth(state: &State, pool: &str, scaling: &Scaling, trial: &mut Trial) -> Option<Scale> {
    let had = state.pool_size(pool);
    let room = scaling.max.saturating_sub(had);
    let below_min = scaling.min.saturating_sub(state.count_machines(pool, MachineState::stays)).min(room);
    let (count, why) = match trial.grow(pool, room) {
        (machines, _) if machines <= below_min => {
            (below_min, format!("the pool has a min of {}", scaling.min))
        }
        (machines, 1) => (machines, "1 task waited".to_owned()),
        (machines, tasks) => (machines, format!("{tasks} tasks waited")),
    };
    (count > 0).then(|| Scale::Grow { pool: pool.to_owned(), had, count, why })
}

fn releases(
    state: &State,
    pool: &str,
    scaling: &Scaling,
    is_idle: impl Fn(&str) -> bool,
    now: Timestamp,
) -> Vec<Scale> {
    let mut machines: Vec<_> = state.machines_of(pool).filter(|(_, machine)| machine.state.stays()).collect();
    machines.sort_by_cached_key(|(name, machine)| (attempts_on(state, name), Reverse(machine.asked)));
    let mut staying = state.count_machines(pool, MachineState::stays);
    let is_held = state.tables().header.hold.is_some_and(|hold| hold.until > now);
    let is_late = |since| !is_held && now.since(since) >= scaling.start_timeout;
    let mut releases = Vec::new();
    for (name, machine) in machines {
        let handle = state.node_named(name);
        let why = match handle.map(|handle| state.node(handle)) {
            _ if staying > scaling.max => format!("the pool has a max of {}", scaling.max),
            None if machine.came.is_some() => "its node was removed".to_owned(),
            None if is_late(machine.asked) => {
                format!("its agent did not come within {}", scaling.start_timeout)
            }
            Some(node) if node.silent_since().is_some_and(is_late) && attempts_on(state, name) == 0 => {
                format!("its node was lost for {}", scaling.start_timeout)
            }
            // A node that takes no work goes even at the min, and another one replaces it.
            Some(node) if is_idle(name) && (staying > scaling.min || node.closed().is_some()) => {
                format!("it was idle for {}", scaling.cool_down)
            }
            Some(_) | None => continue,
        };
        if !handle.is_some_and(|node| state.has_files(node)) {
            staying -= 1;
            releases.push(Scale::Release { machine: name.clone(), why });
        }
    }
    releases
}

/// The call that the provider of a machine is due. It stays due until the state has the answer that it waits for.
pub fn call_for(state: &State, name: &str, machine: &Machine) -> Option<ProviderCall> {
    let is_lost = || state.node_named(name).is_some_and(|node| state.node(node).state != NodeState::Ready);
    match machine.state {
        _ if state.stands_still() => None,
        MachineState::Asked => Some(ProviderCall::Add),
        MachineState::Leaving if attempts_on(state, name) == 0 => Some(ProviderCall::Remove),
        MachineState::Up | MachineState::Leaving => is_lost().then_some(ProviderCall::Status),
        MachineState::Starting | MachineState::Off => None,
    }
}

fn attempts_on(state: &State, machine: &str) -> usize {
    state
        .node_named(machine)
        .and_then(|node| state.index().on_node.get(&node))
        .map_or(0, |on| on.attempts.len())
}
