//! What new machines would do for waiting tasks.

use berth_state::State;
use berth_types::id::ClassHandle;
use berth_types::model::{MachineState, NodeFacts, POOL_ATTRIBUTE, Scaling};

use super::trial;

/// A pool that has a provider.
pub(crate) struct Offer<'a> {
    pub(crate) pool: &'a str,
    pub(crate) scaling: &'a Scaling,
    /// Those of its next machine.
    pub(crate) facts: NodeFacts,
    /// How many more nodes it may get.
    pub(crate) more: u32,
}

fn all(state: &State) -> impl Iterator<Item = Offer<'_>> {
    state.tables().pools.iter().filter_map(|(pool, record)| {
        let scaling = record.spec.scaling.as_ref()?;
        let more = scaling.max.saturating_sub(state.count_machines(pool, |state| state == MachineState::Up));
        Some(Offer { pool, scaling, facts: trial::expected(record)?, more })
    })
}

/// The pools that may have machines.
pub(crate) fn offers(state: &State) -> impl Iterator<Item = Offer<'_>> {
    all(state).filter(|offer| offer.scaling.max > 0)
}

/// The pools whose machines suit a class. A pool with a max of 0 counts only if the class chooses its pools.
pub(crate) fn offers_for(state: &State, class: ClassHandle) -> impl Iterator<Item = Offer<'_>> {
    let chooses =
        state.class(class).constraints.iter().any(|constraint| constraint.attribute == POOL_ATTRIBUTE);
    all(state).filter(move |offer| {
        (chooses || offer.scaling.max > 0) && misfit(state, class, &offer.facts).is_none()
    })
}

/// Says in a sentence what pools do for tasks of a class that no node has room for. `None` if no pool grows by itself.
/// Only the `known` providers can be called.
pub fn outlook(state: &State, known: &[String], class: ClassHandle) -> Option<String> {
    let mut parts: Vec<String> =
        offers_for(state, class).map(|offer| progress(state, known, &offer)).collect();
    if parts.is_empty() {
        parts.extend(offers(state).filter_map(|Offer { pool, facts, .. }| {
            Some(format!("a new machine of pool `{pool}` would not {}", misfit(state, class, &facts)?))
        }));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn progress(state: &State, known: &[String], Offer { pool, scaling, .. }: &Offer<'_>) -> String {
    let fails = !known.contains(&scaling.provider) || state.failure_to_grow(pool).is_some();
    match state.count_machines(pool, MachineState::is_coming) {
        0 if state.pool_size(pool) >= scaling.max => {
            format!("pool `{pool}` is at its max of {}", scaling.max)
        }
        _ if fails => format!("the provider of pool `{pool}` fails: see `berth pool show {pool}`"),
        0 => format!("pool `{pool}` can still grow"),
        1 => format!("pool `{pool}` has asked for 1 more machine"),
        coming => format!("pool `{pool}` has asked for {coming} more machines"),
    }
}

/// What an empty machine would not do for a class.
fn misfit(state: &State, class: ClassHandle, facts: &NodeFacts) -> Option<String> {
    let class = state.class(class);
    if let Some(unmet) = class.constraints.iter().find(|constraint| !constraint.holds("", &facts.attributes))
    {
        return Some(format!("meet `{unmet}`"));
    }
    if facts.executors.get(&class.executor).is_none_or(|offer| !offer.ready) {
        return Some(format!("have the executor {}", class.executor.word()));
    }
    let mut asked = class.resources.iter().map(|(resource, amount)| (state.resource_name(resource), amount));
    let (short, _) = asked.find(|(name, amount)| facts.capacity.get(*name).is_none_or(|has| has < amount))?;
    Some(format!("have enough {short}"))
}
