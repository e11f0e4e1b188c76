//! Suggestions for unblocking a pending task.
//!
//! They are shown to the user with the explanation of why a *step*, a set of identical tasks, is waiting.
//! `for_capacity` handles a step that fits on no node, starting from a `Survey` of what blocks each node.
//! `for_excess` handles a step that would exceed a tenant's limit.
//!
//! A *gang* is a step whose tasks must all start together. A tenant's *guarantee* is capacity that it can
//! take back by preempting *borrowers*, the tenants that use more than their own guarantees.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use berth_state::State;
use berth_state::forecast::simulate;
use berth_state::quota::{Excess, Rule};
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::id::{NodeHandle, StepHandle};
use berth_types::model::{Step, Timer};
use berth_types::resources::{self, NamedResources};

use super::nodes::Survey;
use super::reserved::holders;
use super::size;
use crate::scaling;

/// Suggests ways to get node capacity. Returns nothing if there is already enough.
pub(super) fn for_capacity(state: &State, handle: StepHandle, survey: &Survey<'_>) -> Vec<String> {
    let step = state.step(handle);
    let missing = u64::from(state.placed_together(step)).saturating_sub(survey.capacity());
    if missing == 0 {
        return Vec::new();
    }

    let mut advice = from_pools(state, step, missing);
    advice.extend(survey.advice(state, step, !advice.is_empty()));
    // Without an eligible node, a smaller gang would not start either.
    if state.placed_together(step) > 1 && !survey.full.is_empty() {
        advice.extend(for_gang(state, handle, &survey.full, missing));
    }

    if advice.is_empty() && state.tables().nodes().is_empty() {
        advice.push("add a node".to_owned());
    }
    advice.extend(guarantee(state, step, &survey.full));
    advice
}

/// Says for each autoscaling pool how it could make room for the `missing` tasks.
fn from_pools(state: &State, step: &Step, missing: u64) -> Vec<String> {
    // A new node cannot help a task whose files are on an existing one.
    if state.affinities(step).iter().any(|tie| tie.home().is_some()) {
        return Vec::new();
    }

    let advice = scaling::offers_for(state, state.step_class(step)).map(|offer| {
        let pool = offer.pool;
        if state.scale_up_error(pool).is_some() {
            return format!("fix pool `{pool}`; see `berth pool show {pool}` for the cause");
        }

        let instances = missing.div_ceil(size::node_fits(&offer.facts, state.task_spec(step)).max(1));
        match instances.saturating_sub(offer.headroom.into()) {
            0 if instances == 1 => format!("wait for a new instance in pool `{pool}`"),
            0 => format!("wait for {instances} new instances in pool `{pool}`"),
            over => format!("run `berth pool apply {pool} --max {}`", u64::from(offer.scaling.max) + over),
        }
    });
    advice.collect()
}

/// Returns two suggestions for a gang that lacks room for `missing` tasks: add capacity, or shrink the gang.
fn for_gang(state: &State, handle: StepHandle, nodes: &[NodeHandle], missing: u64) -> [String; 2] {
    let step = state.step(handle);
    let max_tasks: u64 =
        nodes.iter().map(|node| size::node_fits(&state.node(*node).facts, state.task_spec(step))).sum();
    let capacity = if max_tasks < state.placed_together(step).into() {
        format!(
            "add nodes: even when empty, the eligible nodes can hold only {max_tasks} of the gang's tasks"
        )
    } else {
        format!("free up or add capacity for {missing} more of the gang's tasks")
    };

    let retried = state.run(step.run).times_retried();
    let timeout = Timer::GangTimeout { step: handle, attempts: step.attempts, retried };
    let deadline = match state.tables().timers().iter().find(|((_, timer), ())| *timer == timeout) {
        Some(((at, _), ())) => format!("; the task's `gang_timeout` expires at {}", at.rfc3339()),
        None => String::new(),
    };

    [capacity, format!("lower `count`, or remove `gang` from the spec{deadline}")]
}

/// Suggests a guarantee for the step's tenant, if other tenants are using enough capacity above their own
/// guarantees on these nodes for preemption to help.
fn guarantee(state: &State, step: &Step, nodes: &[NodeHandle]) -> Option<String> {
    let quotas = &state.index().quotas;
    let tenant = state.tenant_of_step(step);
    let request = state.request_of(step);
    let gang_size = state.placed_together(step);
    let mut missing = u64::from(gang_size);
    let mut short = BTreeSet::new();
    let mut nodes = nodes.iter();

    // Find room for every task, and note the resources that would have to be taken from borrowers.
    while missing > 0 {
        let handle = *nodes.next()?;
        let node = state.node(handle);
        let holders = holders(state, &[handle]);

        let free = |resource| {
            node.capacity.get(resource).saturating_sub(state.index().used_on(handle).get(resource))
        };
        let borrowed = |resource| -> u64 {
            let borrowers = holders.iter().filter(|(other, _)| quotas.borrows(**other, tenant, resource));
            let above_guarantee = |other| quotas.account(other).own.borrowed(resource);
            borrowers.map(|(other, (_, used))| used.get(resource).min(above_guarantee(*other))).sum()
        };

        // Count the tasks that would fit on this node if all borrowed capacity were taken back.
        let mut slots = missing.min(size::node_fits(&node.facts, state.task_spec(step)));
        for (resource, requested) in request.iter() {
            slots = slots.min((free(resource) + borrowed(resource)) / requested);
        }

        for (resource, requested) in request.iter() {
            if free(resource) < requested * slots {
                short.insert(resource);
            }
        }
        missing -= slots;
    }

    // Leave out the resources of which enough is guaranteed already.
    let balance = &quotas.account(tenant).tree;
    let requested = request.times(gang_size);
    short.retain(|resource| balance.unused(*resource) < requested.get(*resource));
    if short.is_empty() {
        return None;
    }

    // The guarantee has to cover the tenant's current usage as well as the new tasks.
    let needed = |&resource| {
        (state.resource_name(resource).to_owned(), balance.used.get(resource) + requested.get(resource))
    };
    guarantee_command(state, &state.tenant(tenant).name, short.iter().map(needed).collect())
}

/// Suggests the command that sets a guarantee, unless the state machine would reject it.
fn guarantee_command(state: &State, tenant: &str, amounts: NamedResources) -> Option<String> {
    let texts: Vec<_> =
        amounts.iter().map(|(name, amount)| format!("{name}={}", exact(name, *amount))).collect();
    let mut settings = state.tenant_in_tree(tenant);
    settings.policy.guarantee.extend(amounts);

    let command = Command::replace_tenants(vec![settings], false);
    if let Reply::Rejected(_) = simulate(&mut state.clone(), command, state.time()).reply {
        return None;
    }
    Some(format!(
        "set a guarantee, so that tenants above their own guarantees are preempted: `berth tenant \
         apply {tenant} --guarantee {}`",
        texts.join(",")
    ))
}

/// Formats an amount for a command. Unlike [`resources::display`], it does not round memory.
fn exact(resource: &str, amount: u64) -> String {
    if resource != resources::MEMORY {
        return resources::display(resource, amount);
    }

    let units = [("Gi", 30), ("Mi", 20), ("Ki", 10)];
    let (unit, shift) =
        units.into_iter().find(|(_, shift)| amount.trailing_zeros() >= *shift).unwrap_or(("", 0));
    format!("{}{unit}", amount >> shift)
}

/// Returns whether the limit is a `max_running` of 0, which pauses a tenant.
pub(super) fn is_paused(excess: &Excess<'_>) -> bool {
    excess.rule == Rule::Running && excess.limit == 0
}

/// Suggests how to get a task within the limit that it exceeds.
pub(super) fn for_excess(excess: &Excess<'_>) -> String {
    let Excess { tenant, resource, .. } = excess;
    let needed = excess.used.saturating_add(excess.requested);
    let display = |amount| exact(resource, amount);

    let change = match excess.rule {
        Rule::Limit => format!("run `berth tenant apply {tenant} --limit {resource}={}`", display(needed)),
        Rule::Running if is_paused(excess) => format!("run `berth tenant apply {tenant} --max-running none`"),
        Rule::Running => format!("run `berth tenant apply {tenant} --max-running {needed}`"),
    };

    // Waiting cannot help if the request alone exceeds the limit, or if nothing is running.
    if excess.requested > excess.limit || excess.used == 0 {
        change
    } else {
        format!("wait for running tasks to finish, or {change}")
    }
}
