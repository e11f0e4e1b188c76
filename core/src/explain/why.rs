use std::collections::BTreeMap;

use super::kept::Kept;
use super::place::{RuledOut, Survey};
use crate::id::{AttemptHandle, StepHandle, TenantHandle};
use crate::quota::{Excess, Rule};
use crate::resources::{self, Resources};
use crate::state::State;

/// All that keeps the tasks of a step from nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Why {
    /// How many tasks of the same tenant come first.
    pub tasks_ahead: u64,
    pub ruled_out: Vec<RuledOut>,
    /// The number of attempts and what they use, for each tenant that holds what is missing: a limit, or room on a node.
    pub holders: BTreeMap<TenantHandle, (u64, Resources)>,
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
        return Some(Why { tasks_ahead, ruled_out, holders, advice: vec![advice_for(&excess)] });
    }
    let holders = holders(state, survey.full.iter().flat_map(|node| state.index().attempts_on(*node)));
    // The last blockers are the nearest to a start.
    let mut advice: Vec<String> = ruled_out.iter().rev().map(|nodes| nodes.advice.clone()).collect();
    let asked = state.request_of(step).times(state.placed_together(step));
    if holders.keys().any(|holder| *holder != key.tenant) && !ledger.account(key.tenant).tree.covers(&asked) {
        let name = &state.tenant(key.tenant).name;
        advice.push(format!(
            "a guarantee that covers it, so that borrowers make room: `berth tenant apply {name} --guarantee`"
        ));
    }
    if state.placed_together(step) > 1 {
        advice.push("a smaller `count`, or no `gang`".to_owned());
    }
    Some(Why { tasks_ahead, ruled_out, holders, advice })
}

fn holders(
    state: &State,
    attempts: impl Iterator<Item = AttemptHandle>,
) -> BTreeMap<TenantHandle, (u64, Resources)> {
    let mut holders: BTreeMap<TenantHandle, (u64, Resources)> = BTreeMap::new();
    for step in attempts.map(|attempt| state.step_of_attempt(attempt)) {
        let (tasks, used) = holders.entry(state.tenant_of_step(step)).or_default();
        *tasks += 1;
        used.add(state.request_of(step));
    }
    holders
}

fn advice_for(excess: &Excess<'_>) -> String {
    let Excess { tenant, resource, .. } = excess;
    let needed = excess.used.saturating_add(excess.unlent).saturating_add(excess.asked);
    let shown = |amount| resources::display(resource, amount);
    let change = match excess.rule {
        Rule::Limit => format!("`berth tenant apply {tenant} --limit {resource}={}`", shown(needed)),
        Rule::Running => format!("`berth tenant apply {tenant} --max-running {needed}`"),
        Rule::Borrowing => format!(
            "{} more {resource} in the borrowing limit of tenant {tenant}",
            shown(needed - excess.limit)
        ),
        Rule::Lending => "higher lending limits of other tenants, or another node".to_owned(),
    };
    if excess.asked > excess.limit || excess.used == 0 {
        change
    } else {
        format!("the end of running tasks, or {change}")
    }
}
