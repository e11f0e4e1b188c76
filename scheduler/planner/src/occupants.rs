//! Keeps tenants apart on nodes that have no sandbox (`docs/design/sandbox.md#nodes-without-a-sandbox`).

use std::collections::BTreeSet;

use berth_state::State;
use berth_types::id::{NodeHandle, TenantHandle};
use berth_types::model::Occupant;

/// Returns those of `nodes` on which a task of `tenant` could read another tenant's files, or be read by one. `planned`
/// returns the tenant that the current pass has given a node to.
pub(crate) fn closed_to(
    state: &State,
    tenant: TenantHandle,
    nodes: impl Iterator<Item = NodeHandle> + Clone,
    planned: impl Fn(NodeHandle) -> Option<TenantHandle>,
) -> BTreeSet<NodeHandle> {
    let has_other_tenant = |node: &NodeHandle| match state.node(*node).facts.occupant() {
        None => false,
        // The agent reports its occupant only once it has the first assignment.
        Some(Occupant::Nobody) => {
            let first = state.index().attempts_on(*node).next();
            let assigned = first.map(|attempt| state.tenant_of_step(state.step_of_attempt(attempt)));
            assigned.or(planned(*node)).is_some_and(|other| other != tenant)
        }
        Some(occupant) => !occupant.admits(state.tenant(tenant).id),
    };
    let mut closed: BTreeSet<NodeHandle> = nodes.clone().filter(has_other_tenant).collect();

    // Tasks without a sandbox see all runs in a shared directory.
    let shared_dir = |node: NodeHandle| state.node(node).facts.shared.as_ref();
    let dirs: BTreeSet<&String> = closed.iter().copied().filter_map(shared_dir).collect();
    if !dirs.is_empty() {
        let is_exposed = |node: &NodeHandle| state.node(*node).facts.occupant().is_some();
        closed.extend(
            nodes.filter(|node| shared_dir(*node).is_some_and(|dir| dirs.contains(dir))).filter(is_exposed),
        );
    }
    closed
}

/// Returns whether one node is among [`closed_to`].
pub(crate) fn is_closed_to(state: &State, tenant: TenantHandle, node: NodeHandle) -> bool {
    let facts = &state.node(node).facts;
    if facts.occupant().is_none() {
        return false;
    }

    let mut neighbors = vec![node];
    if facts.shared.is_some() {
        let all = state.tables().nodes().iter();
        neighbors.extend(all.filter(|(_, other)| other.facts.shared == facts.shared).map(|(other, _)| other));
    }
    closed_to(state, tenant, neighbors.iter().copied(), |_| None).contains(&node)
}
