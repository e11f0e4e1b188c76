use std::collections::BTreeMap;

use berth_proto::convert::{self, Choice};
use berth_proto::v1;
use berth_state::State;
use berth_types::model::{MachineState, Packing, Pool, PoolSpec};
use berth_types::resources::{self, NamedResources};

use super::named;

/// All pools that have settings or nodes, without their machines.
pub(in crate::api) fn pools(state: &State) -> BTreeMap<&str, v1::PoolView> {
    let applied = state.tables().pools.iter().map(|(name, _)| (name.as_str(), without_nodes(state, name)));
    let mut pools: BTreeMap<_, _> = applied.collect();
    for handle in state.index().nodes.values() {
        let facts = &state.node(*handle).facts;
        let pool = pools.entry(facts.pool()).or_insert_with(|| without_nodes(state, facts.pool()));
        pool.nodes += 1;
        add(&mut pool.capacity, facts.capacity.clone());
        add(&mut pool.used, named(state, state.index().used_on(*handle)));
    }
    pools
}

/// The machines of a pool, oldest first.
pub(in crate::api) fn machines(state: &State, pool: &str) -> Vec<v1::MachineView> {
    let machines = state.machines_of(pool).map(|(name, machine)| v1::MachineView {
        name: name.clone(),
        state: machine.state.to_proto(),
        since_ms: machine.since.0,
        asked_ms: machine.asked.0,
        came_ms: machine.came.map(|came| came.0),
        why: machine.why.clone(),
        error: machine.error.clone(),
    });
    let mut machines: Vec<_> = machines.collect();
    machines.sort_by_key(|machine| machine.asked_ms);
    machines
}

fn without_nodes(state: &State, name: &str) -> v1::PoolView {
    let plain = PoolSpec { name: name.to_owned(), packing: Packing::default(), scaling: None };
    v1::PoolView {
        spec: Some(convert::pool::to_proto(state.pool(name).map_or(&plain, |pool| &pool.spec))),
        coming: state.count_machines(name, MachineState::is_coming),
        up: state.count_machines(name, |state| state == MachineState::Up),
        leaving: state.count_machines(name, |state| state == MachineState::Leaving),
        trouble: state.failure_to_grow(name).map(str::to_owned),
        lacks: state.pool(name).map(lacks).unwrap_or_default(),
        ..v1::PoolView::default()
    }
}

/// What the latest machine of a pool lacks of its shape.
fn lacks(pool: &Pool) -> Vec<String> {
    let (Some(promised), Some(seen)) = (pool.promised(), &pool.seen) else { return Vec::new() };
    let amounts = promised.capacity.iter().filter_map(|(name, amount)| {
        let missing = amount.saturating_sub(seen.capacity.get(name).copied().unwrap_or(0));
        (missing > 0).then(|| format!("{} {name}", resources::display(name, missing)))
    });
    let attributes =
        promised.attributes.iter().filter(|(name, value)| seen.attributes.get(*name) != Some(value));
    let executors =
        promised.executors.keys().filter(|kind| seen.executors.get(kind).is_none_or(|offer| !offer.ready));
    amounts
        .chain(attributes.map(|(name, value)| format!("the attribute {name}={value}")))
        .chain(executors.map(|kind| format!("the executor {}", kind.word())))
        .collect()
}

fn add(sums: &mut NamedResources, amounts: NamedResources) {
    for (name, amount) in amounts {
        let sum = sums.entry(name).or_default();
        *sum = sum.saturating_add(amount);
    }
}
