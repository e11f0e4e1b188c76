//! Assembles the explanation that `berth why` shows for a queued step.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::resources::Resources;

use super::advice;
use super::nodes::{ExcludedNodes, Survey};
use super::reserved::{ReservedCapacity, holders};
use super::trials::Trials;

/// The full explanation of why a step's tasks are not placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The number of the same tenant's tasks that are queued ahead.
    pub tasks_ahead: u64,
    pub excluded: Vec<ExcludedNodes>,
    /// The attempt count and usage of each tenant that occupies the quota or node capacity that the step
    /// needs.
    pub holders: BTreeMap<TenantHandle, (u64, Resources)>,
    /// Suggestions for unblocking the next task.
    pub advice: Vec<String>,
}

/// Explains a step, or returns `None` if it is not waiting for placement.
pub fn explain_step(state: &State, handle: StepHandle) -> Option<Explanation> {
    explain_step_with(state, handle, None, &mut Trials::default())
}

/// Like [`explain_step`], for one of several steps that share a budget of trials. The advice has amounts only of
/// `viewer` and its descendants, or of all tenants if that is `None`.
pub fn explain_step_with(
    state: &State,
    handle: StepHandle,
    viewer: Option<TenantHandle>,
    trials: &mut Trials,
) -> Option<Explanation> {
    let key = state.queue_key(handle)?;
    let step = state.step(handle);
    if state.permit_wait_reason(step).is_some() {
        return None;
    }

    let reserved = ReservedCapacity::for_step(state, handle);
    let quotas = &state.index().quotas;
    let ahead = state.queue_of(key.tenant).take_while(|other| **other < key);
    let tasks_ahead = ahead.map(|other| u64::from(state.placeable(state.step(other.step)))).sum();

    let survey = Survey::of(state, step, &reserved);
    let excluded = survey.excluded(state, step);

    if let Some(excess) = reserved.excess(state, step) {
        let descendants = quotas.accounts().filter(|(tenant, account)| {
            account.own.running > 0 && quotas.is_within(*tenant, Some(excess.owner))
        });
        let holders = descendants
            .map(|(tenant, account)| (tenant, (account.own.running, account.own.used.clone())))
            .collect();

        let advice = advice::for_excess(state, handle, viewer, &excess, &survey, trials);
        return Some(Explanation { tasks_ahead, excluded, holders, advice });
    }

    let holders = holders(state, &survey.full);
    let advice = advice::for_capacity(state, handle, &survey, trials);
    Some(Explanation { tasks_ahead, excluded, holders, advice })
}
