//! Describes what autoscaling could do for pending tasks, for the explanations shown to users.
//!
//! A pool is a group of nodes that grows by requesting machines, called instances, from a provider. Its
//! *offer* is what its next instance is expected to have, and how many more it may add. Offers are matched
//! against a *step*, a set of identical tasks: its tenant, its files, and the resources, executor and constraints that it
//! requests. Nothing here changes a pool's size.

use berth_state::State;
use berth_types::job_spec::Replicas;
use berth_types::model::{InstanceState, NodeFacts, POOL_ATTRIBUTE, RequestClass, Scaling, Step};

use super::simulation;

/// The potential capacity of an autoscaling pool.
pub(crate) struct PoolCapacity<'a> {
    pub(crate) pool: &'a str,
    pub(crate) scaling: &'a Scaling,
    /// The expected inventory of the pool's next instance.
    pub(crate) facts: NodeFacts,
    /// The number of nodes that the pool can still add.
    pub(crate) headroom: u32,
}

fn all(state: &State) -> impl Iterator<Item = PoolCapacity<'_>> {
    state.tables().pools().iter().filter_map(|(pool, record)| {
        let scaling = record.spec.scaling.as_ref()?;
        let up = state.count_instances(pool, |state| state == InstanceState::Up);
        let facts = simulation::expected(record, state.time())?;
        Some(PoolCapacity { pool, scaling, facts, headroom: scaling.max.saturating_sub(up) })
    })
}

/// Returns the potential capacity of each autoscaling pool whose maximum size is not zero.
pub(crate) fn offers(state: &State) -> impl Iterator<Item = PoolCapacity<'_>> {
    all(state).filter(|offer| offer.scaling.max > 0)
}

/// Returns the pools whose new instances could run the tasks of a step. A pool with a maximum of 0 is included
/// only if the step has a pool constraint.
pub(crate) fn offers_for<'a>(state: &'a State, step: &'a Step) -> impl Iterator<Item = PoolCapacity<'a>> {
    let constraints = &state.class(state.step_class(step)).constraints;
    let selects_pool = constraints.iter().any(|constraint| constraint.attribute == POOL_ATTRIBUTE);
    let offers = all(state).filter(move |offer| selects_pool || offer.scaling.max > 0);
    offers
        .map(|offer| PoolCapacity { facts: without_per_node_services(state, offer.facts), ..offer })
        .filter(|offer| unmet_requirement(state, step, &offer.facts).is_none())
}

/// Subtracts what the `per_node` services would take of a new instance.
fn without_per_node_services(state: &State, mut facts: NodeFacts) -> NodeFacts {
    for (job, _) in state.tables().services().iter() {
        let job = state.job(*job);
        let service = state.spec(job.spec).service.as_ref();
        if !job.enabled || service.is_none_or(|service| service.replicas != Replicas::PerNode) {
            continue;
        }

        let class = state.class(state.spec_record(job.spec).classes[0]);
        if !facts.admits_tenant(state.tenant_path(job.tenant))
            || unmet_by_node(state, class, &facts).is_some()
        {
            continue;
        }
        for (resource, amount) in class.resources.iter() {
            facts.capacity.entry(state.resource_name(resource).to_owned()).and_modify(|left| *left -= amount);
        }
    }
    facts
}

/// Summarizes what autoscaling is doing for a step that fits on no node. Returns `None` if no pool
/// autoscales. Providers that are not listed in `known` are reported as failing.
pub fn outlook(state: &State, known: &[String], step: &Step) -> Option<String> {
    let mut parts: Vec<String> =
        offers_for(state, step).map(|offer| progress(state, known, &offer)).collect();

    // If no pool can help, say why not.
    if parts.is_empty() {
        for PoolCapacity { pool, facts, .. } in offers(state) {
            let requirement = unmet_requirement(state, step, &facts).or_else(|| {
                let unmet = unmet_requirement(state, step, &without_per_node_services(state, facts))?;
                Some(format!("{unmet} beside the `per_node` services"))
            });
            parts.extend(
                requirement.map(|unmet| format!("a new instance in pool `{pool}` would not {unmet}")),
            );
        }
    }

    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Says whether a suitable pool is at its maximum size, failing, able to grow, or already growing.
fn progress(
    state: &State,
    known: &[String],
    PoolCapacity { pool, scaling, .. }: &PoolCapacity<'_>,
) -> String {
    let fails = !known.contains(&scaling.provider) || state.scale_up_error(pool).is_some();
    match state.count_instances(pool, InstanceState::is_pending) {
        0 if state.pool_size(pool) >= scaling.max => {
            format!("pool `{pool}` is at its maximum size of {}", scaling.max)
        }
        _ if fails => format!("pool `{pool}` is failing to add nodes: see `berth pool show {pool}`"),
        0 => format!("pool `{pool}` can still grow"),
        1 => format!("pool `{pool}` has requested 1 more instance"),
        pending => format!("pool `{pool}` has requested {pending} more instances"),
    }
}

/// Returns the requirement of a step that an empty instance would not meet. The text completes the phrase "a
/// new instance would not".
fn unmet_requirement(state: &State, step: &Step, facts: &NodeFacts) -> Option<String> {
    if !facts.admits_tenant(state.tenant_path(state.tenant_of_step(step))) {
        return Some("be open to the task's tenant".to_owned());
    }
    if let Some(tie) = state.affinities(step).into_iter().find(|tie| tie.home().is_some()) {
        return Some(format!("have the task's {}", tie.describe()));
    }

    unmet_by_node(state, state.class(state.step_class(step)), facts)
}

/// Returns the constraint, executor or resource of a class that an empty instance lacks, in the same form.
fn unmet_by_node(state: &State, class: &RequestClass, facts: &NodeFacts) -> Option<String> {
    if let Some(unmet) =
        class.constraints.iter().find(|constraint| !constraint.matches("", &facts.attributes))
    {
        return Some(format!("meet `{unmet}`"));
    }
    if facts.executors.get(&class.executor).is_none_or(|offer| !offer.ready) {
        return Some(format!("have the {} executor", class.executor.as_str()));
    }

    let mut requested =
        class.resources.iter().map(|(resource, amount)| (state.resource_name(resource), amount));
    let (short, _) =
        requested.find(|(name, amount)| facts.capacity.get(*name).is_none_or(|has| has < amount))?;
    Some(format!("have enough {short}"))
}
