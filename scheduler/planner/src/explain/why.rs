use std::collections::BTreeMap;

use berth_state::State;
use berth_state::quota::Excess;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::resources::Resources;

use super::advice;
use super::kept::{Kept, holders};
use super::place::{RuledOut, Survey};

/// All that keeps the tasks of a step from nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Why {
    /// How many tasks of the same tenant come first.
    pub tasks_ahead: u64,
    pub ruled_out: Vec<RuledOut>,
    /// The number of attempts and what they use, for each tenant that holds what is missing: a limit, or room on a node.
    pub holders: BTreeMap<TenantHandle, (u64, Resources)>,
    /// The tenants that keep room idle which the step could use.
    pub keepers: Vec<TenantHandle>,
    /// What would let the next task start.
    pub advice: Vec<String>,
}

/// `None` if the step does not wait for nodes.
pub fn why(state: &State, handle: StepHandle) -> Option<Why> {
    let key = state.queue_key(handle)?;
    let (step, kept, ledger) = (state.step(handle), Kept::from(state, handle), &state.index().ledger);
    let ahead = state.queue_of(key.tenant).take_while(|other| **other < key);
    let tasks_ahead = ahead.map(|other| u64::from(state.step(other.step).ready())).sum();
    let survey = Survey::of(state, step, &kept);
    let ruled_out = survey.ruled_out(state, step);
    if let Some(excess) = kept.excess(state, step) {
        let below = ledger
            .accounts()
            .filter(|(tenant, account)| account.own.running > 0 && ledger.is_within(*tenant, excess.owner));
        let holders = below
            .map(|(tenant, account)| (tenant, (account.own.running, account.own.used.clone())))
            .collect();
        let room = advice::for_room(state, handle, &survey).into_iter().take(1);
        let advice = [advice::for_excess(&excess)]
            .into_iter()
            .chain(room.map(|text| format!("and also {text}")))
            .collect();
        return Some(Why {
            tasks_ahead,
            ruled_out,
            holders,
            keepers: keepers(state, key.tenant, &excess),
            advice,
        });
    }
    let (holders, advice) = (holders(state, &survey.full), advice::for_room(state, handle, &survey));
    Some(Why { tasks_ahead, ruled_out, holders, keepers: Vec::new(), advice })
}

/// The other tenants whose lending limits keep a part of what is short.
fn keepers(state: &State, tenant: TenantHandle, excess: &Excess<'_>) -> Vec<TenantHandle> {
    let ledger = &state.index().ledger;
    let Some(&resource) = state.index().resources.get(excess.resource) else { return Vec::new() };
    let keeping = ledger.accounts().filter(|(other, account)| {
        account.kept.get(resource) > account.tree.used.get(resource)
            && ledger.is_within(*other, excess.owner)
            && !ledger.is_within(tenant, Some(*other))
    });
    keeping.map(|(other, _)| other).collect()
}
