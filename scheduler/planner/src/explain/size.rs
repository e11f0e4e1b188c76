//! Compares tasks with empty nodes. The machines that pools may ask for count as nodes.

use berth_state::State;
use berth_types::job_spec::TaskSpec;
use berth_types::model::NodeFacts;
use berth_types::resources;

use crate::scaling;

fn asks(task: &TaskSpec) -> impl Iterator<Item = (&String, u64)> {
    task.resources.iter().map(|(name, asked)| (name, *asked)).filter(|(_, asked)| *asked > 0)
}

fn has(facts: &NodeFacts, resource: &str) -> u64 {
    facts.capacity.get(resource).copied().unwrap_or(0)
}

/// How many of these tasks an empty node holds.
pub(super) fn holds(facts: &NodeFacts, task: &TaskSpec) -> u64 {
    let most = if task.one_per_node { 1 } else { u32::MAX.into() };
    asks(task).map(|(name, asked)| has(facts, name) / asked).fold(most, u64::min)
}

/// How many of these tasks the empty cluster holds with each pool at its max.
pub(super) fn cluster_holds(state: &State, task: &TaskSpec) -> u64 {
    let present = state.tables().nodes.iter().map(|(_, node)| holds(&node.facts, task));
    present.chain(scaling::offers(state).map(|offer| holds(&offer.facts, task) * u64::from(offer.more))).sum()
}

pub(super) fn any_node(state: &State, suits: impl Fn(&NodeFacts) -> bool) -> bool {
    state.tables().nodes.iter().any(|(_, node)| suits(&node.facts))
        || scaling::offers(state).any(|offer| suits(&offer.facts))
}

/// Explains why no node is large enough for a task. Returns `None` if one is.
pub(super) fn never(state: &State, task: &TaskSpec) -> Option<String> {
    if any_node(state, |facts| holds(facts, task) > 0) {
        return None;
    }
    let mut texts = Vec::new();
    for (name, asked) in asks(task) {
        let text = format!("{} {name}", resources::display(name, asked));
        let present = state.tables().nodes.iter().map(|(_, node)| has(&node.facts, name));
        match present.chain(scaling::offers(state).map(|offer| has(&offer.facts, name))).max()? {
            0 => return Some(format!("it asks for {text} and no node has any")),
            largest if largest < asked => {
                let largest = resources::display(name, largest);
                return Some(format!("it asks for {text} and the largest node has {largest}"));
            }
            _ => texts.push(text),
        }
    }
    Some(format!("no node has {} together", texts.join(" and ")))
}
