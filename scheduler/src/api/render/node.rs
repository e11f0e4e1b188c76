use std::collections::BTreeMap;

use berth_proto::convert::facts;
use berth_proto::v1;
use berth_state::State;
use berth_types::id::NodeHandle;
use berth_types::model::NodeState;

use super::named;

/// A node with the attempts that it holds.
pub(in crate::api) fn node(state: &State, handle: NodeHandle) -> v1::NodeView {
    let node = state.node(handle);
    let before = state.index().replaced_under(&node.name);
    let (node_state, lost_ms) = match node.state {
        NodeState::Ready => (v1::NodeState::Ready, None),
        NodeState::Lost { at } | NodeState::Replaced { at } => (v1::NodeState::Lost, Some(at.0)),
        NodeState::Dead => (v1::NodeState::Lost, None),
    };
    v1::NodeView {
        name: node.name.clone(),
        state: node_state.into(),
        lost_ms,
        drain: node.drain.as_ref().map(|drain| v1::DrainView {
            by: drain.by.clone(),
            since_ms: drain.since.0,
            deadline_ms: drain.deadline.map(|deadline| deadline.0),
        }),
        epoch: node.epoch.0,
        // Every tenant sees nodes, and must not learn of the volumes of others.
        facts: Some(v1::NodeFacts { over_budget: BTreeMap::new(), ..facts::to_proto(&node.facts) }),
        used: named(state, state.index().used_on(handle)),
        attempts: state.index().attempts_on(handle).count() as u64,
        trouble: node
            .trouble
            .as_ref()
            .map(|trouble| v1::TroubleView { text: trouble.text.clone(), since_ms: trouble.since.0 }),
        barred_tenants: node.facts.over_budget.len() as u64,
        attempts_before: before.map(|before| state.index().attempts_on(before).count() as u64).sum(),
    }
}
