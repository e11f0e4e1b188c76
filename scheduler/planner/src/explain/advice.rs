//! What would let a waiting task start.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use berth_state::State;
use berth_state::quota::{Excess, Rule};
use berth_types::id::{NodeHandle, StepHandle};
use berth_types::model::{Step, Timer};
use berth_types::resources;

use super::kept::holders;
use super::place::Survey;
use super::size;
use crate::scaling;

/// It is empty if the nodes have room.
pub(super) fn for_room(state: &State, handle: StepHandle, survey: &Survey<'_>) -> Vec<String> {
    let step = state.step(handle);
    let missing = u64::from(state.placed_together(step)).saturating_sub(survey.room());
    if missing == 0 {
        return Vec::new();
    }
    let mut advice = from_pools(state, step, missing);
    advice.extend(survey.advice(state, step, !advice.is_empty()));
    if state.placed_together(step) > 1 {
        advice.extend(for_gang(state, handle, &survey.full, missing));
    }
    advice.extend(guarantee(state, step, &survey.full));
    advice
}

fn from_pools(state: &State, step: &Step, missing: u64) -> Vec<String> {
    if state.ties(step).iter().any(|tie| tie.home().is_some()) {
        return Vec::new();
    }
    let advice = scaling::offers_for(state, state.step_class(step)).map(|offer| {
        let (pool, machines) =
            (offer.pool, missing.div_ceil(size::holds(&offer.facts, state.task_spec(step)).max(1)));
        match machines.saturating_sub(offer.more.into()) {
            0 if machines == 1 => format!("a new machine of pool `{pool}`"),
            0 => format!("{machines} new machines of pool `{pool}`"),
            over => format!("`berth pool apply {pool} --max {}`", u64::from(offer.scaling.max) + over),
        }
    });
    advice.collect()
}

fn for_gang(state: &State, handle: StepHandle, nodes: &[NodeHandle], missing: u64) -> [String; 2] {
    let step = state.step(handle);
    let most: u64 =
        nodes.iter().map(|node| size::holds(&state.node(*node).facts, state.task_spec(step))).sum();
    let room = match most < state.placed_together(step).into() {
        true => {
            format!("more nodes: those that suit it hold only {most} of its tasks even when they are empty")
        }
        false => format!("room for {missing} more of its tasks"),
    };
    let retried = state.run(step.run).times_retried();
    let timeout = Timer::GangTimeout { step: handle, attempts: step.attempts, retried };
    let end = state.tables().timers.iter().find(|((_, timer), ())| *timer == timeout);
    let end = end.map(|((at, _), ())| format!("; its `gang_timeout` ends at {}", at.rfc3339()));
    [room, format!("a smaller `count`, or no `gang`{}", end.unwrap_or_default())]
}

/// Names the guarantee that the tenant lacks, if other tenants borrow enough on these nodes.
fn guarantee(state: &State, step: &Step, nodes: &[NodeHandle]) -> Option<String> {
    let (ledger, tenant, request) =
        (&state.index().ledger, state.tenant_of_step(step), state.request_of(step));
    let together = state.placed_together(step);
    let (mut missing, mut short, mut nodes) = (u64::from(together), BTreeSet::new(), nodes.iter());
    while missing > 0 {
        let handle = *nodes.next()?;
        let (node, holders) = (state.node(handle), holders(state, &[handle]));
        let free = |resource| {
            node.capacity.get(resource).saturating_sub(state.index().used_on(handle).get(resource))
        };
        let borrowed = |resource| -> u64 {
            let borrowers = holders.iter().filter(|(other, _)| ledger.borrows(**other, tenant, resource));
            borrowers.map(|(_, (_, used))| used.get(resource)).sum()
        };
        let seats = request.iter().map(|(resource, asked)| (free(resource) + borrowed(resource)) / asked);
        let seats = seats.fold(missing.min(size::holds(&node.facts, state.task_spec(step))), u64::min);
        short.extend(
            request
                .iter()
                .filter(|(resource, asked)| free(*resource) < asked * seats)
                .map(|(resource, _)| resource),
        );
        missing -= seats;
    }
    let (balance, asked) = (&ledger.account(tenant).tree, request.times(together));
    short.retain(|resource| balance.unused(*resource) < asked.get(*resource));
    let amounts = short.iter().map(|&resource| {
        let name = state.resource_name(resource);
        format!("{name}={}", resources::display(name, balance.used.get(resource) + asked.get(resource)))
    });
    let (name, amounts) = (&state.tenant(tenant).name, amounts.collect::<Vec<_>>().join(","));
    (!short.is_empty()).then(|| {
        format!("a guarantee, so that borrowers make room: `berth tenant apply {name} --guarantee {amounts}`")
    })
}

pub(super) fn is_pause(excess: &Excess<'_>) -> bool {
    excess.rule == Rule::Running && excess.limit == 0
}

pub(super) fn for_excess(excess: &Excess<'_>) -> String {
    let Excess { tenant, resource, .. } = excess;
    let needed = excess.used.saturating_add(excess.unlent).saturating_add(excess.asked);
    let shown = |amount| resources::display(resource, amount);
    let change = match excess.rule {
        Rule::Limit => format!("`berth tenant apply {tenant} --limit {resource}={}`", shown(needed)),
        Rule::Running if is_pause(excess) => format!("`berth tenant apply {tenant} --max-running none`"),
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
