//! Checks whether tasks fit on empty nodes, including the instances that pools could add.

use berth_state::State;
use berth_types::job_spec::TaskSpec;
use berth_types::model::NodeFacts;
use berth_types::resources;

use crate::scaling;

fn requests(task: &TaskSpec) -> impl Iterator<Item = (&String, u64)> {
    task.resources.iter().map(|(name, requested)| (name, *requested)).filter(|(_, requested)| *requested > 0)
}

fn capacity_of(facts: &NodeFacts, resource: &str) -> u64 {
    facts.capacity.get(resource).copied().unwrap_or(0)
}

/// Returns how many of these tasks fit on an empty node.
pub(super) fn node_fits(facts: &NodeFacts, task: &TaskSpec) -> u64 {
    let max_tasks = if task.one_per_node { 1 } else { u32::MAX.into() };
    requests(task).map(|(name, requested)| capacity_of(facts, name) / requested).fold(max_tasks, u64::min)
}

/// Returns how many of these tasks would fit in the cluster if it were empty and every pool were at its
/// maximum size.
pub(super) fn cluster_fits(state: &State, task: &TaskSpec) -> u64 {
    let present = state.tables().nodes().iter().map(|(_, node)| node_fits(&node.facts, task));
    let potential =
        scaling::offers(state).map(|offer| node_fits(&offer.facts, task) * u64::from(offer.headroom));
    present.chain(potential).sum()
}

pub(super) fn any_node(state: &State, matches: impl Fn(&NodeFacts) -> bool) -> bool {
    state.tables().nodes().iter().any(|(_, node)| matches(&node.facts))
        || scaling::offers(state).any(|offer| matches(&offer.facts))
}

/// Explains why no node is large enough for the task, or returns `None` if one is.
pub(super) fn too_large(state: &State, task: &TaskSpec) -> Option<String> {
    if any_node(state, |facts| node_fits(facts, task) > 0) {
        return None;
    }

    let mut texts = Vec::new();
    for (name, requested) in requests(task) {
        let text = format!("{} {name}", resources::display(name, requested));
        let present = state.tables().nodes().iter().map(|(_, node)| capacity_of(&node.facts, name));
        let potential = scaling::offers(state).map(|offer| capacity_of(&offer.facts, name));
        let largest = present.chain(potential).max()?;

        if largest == 0 {
            return Some(format!("it requests {text}, but no node has any"));
        }
        if largest < requested {
            let largest = resources::display(name, largest);
            return Some(format!("it requests {text}, but the largest node has {largest}"));
        }
        texts.push(text);
    }
    Some(format!("no single node has {}", texts.join(" and ")))
}
