//! Suggestions for unblocking a pending task.
//!
//! They are shown to the user with the explanation of why a *step*, a set of identical tasks, is waiting.
//! `for_capacity` handles a step that fits on no node, starting from a `Survey` of what blocks each node.
//! `for_excess` handles a step that would exceed a tenant's limit. A command that changes a quota or a pool is shown only
//! if it has started the task in a trial.
//!
//! A *gang* is a step whose tasks must all start together. A tenant's *guarantee* is capacity that it can
//! take back by preempting *borrowers*, the tenants that use more than their own guarantees.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_state::quota::{Excess, Rule};
use berth_types::command::{Command, UpdateMask};
use berth_types::id::{NodeHandle, StepHandle, TenantHandle};
use berth_types::model::{PoolSpec, ReservationKind, Scaling, Timer};
use berth_types::resources::{self, NamedResources};

use super::nodes::{self, Survey};
use super::reserved::{ReservedCapacity, holders};
use super::size;
use super::trials::{self, Nodes, Trials};
use crate::scaling;

/// The maximum number of changes to limits that one suggestion combines.
const RAISES_MAX: usize = 6;

/// Suggests ways to get node capacity. Returns nothing if there is already enough.
pub(super) fn for_capacity(
    state: &State,
    handle: StepHandle,
    survey: &Survey<'_>,
    trials: &mut Trials,
) -> Vec<String> {
    let step = state.step(handle);
    if nodes::is_torn_apart(state, step) {
        return vec![
            "remove `distinct` or `gang` from the spec: tasks that share files run on one node".to_owned(),
        ];
    }

    let reservation = state.tables().reservations().get(&handle);
    if reservation.is_some_and(|reservation| reservation.kind == ReservationKind::Preempts) {
        return vec![
            "wait for the preempted tasks to stop, which takes their `stop_grace` at most".to_owned(),
        ];
    }

    let missing = u64::from(state.placed_together(step)).saturating_sub(survey.capacity());
    if missing == 0 {
        return Vec::new();
    }

    let mut advice = from_pools(state, handle, missing, trials);
    advice.extend(survey.advice(state, step, !advice.is_empty()));
    // Without an eligible node, a smaller gang would not start either.
    if state.placed_together(step) > 1 && !survey.full.is_empty() {
        advice.extend(for_gang(state, handle, &survey.full, missing));
    }

    if advice.is_empty() && state.tables().nodes().is_empty() {
        advice.push("add a node".to_owned());
    }
    advice.extend(guarantee(state, handle, &survey.full, trials));
    advice
}

/// Says for each autoscaling pool how it could make room for the `missing` tasks.
fn from_pools(state: &State, handle: StepHandle, missing: u64, trials: &mut Trials) -> Vec<String> {
    let step = state.step(handle);
    if nodes::only_node(state, step).is_some() {
        return Vec::new();
    }

    let advice = scaling::offers_for(state, step).filter_map(|offer| {
        let pool = offer.pool;
        if state.scale_up_error(pool).is_some() {
            return Some(format!("fix pool `{pool}`; see `berth pool show {pool}` for the cause"));
        }

        let instances = missing.div_ceil(size::node_fits(&offer.facts, state.task_spec(step)).max(1));
        match instances.saturating_sub(offer.headroom.into()) {
            0 if instances == 1 => Some(format!("wait for a new instance in pool `{pool}`")),
            0 => Some(format!("wait for {instances} new instances in pool `{pool}`")),
            over => {
                let max = offer.scaling.max.checked_add(over.try_into().ok()?)?;
                let helps = trials
                    .starts_after(handle, Nodes::ExistingOrNew, || trials::changed(state, resize(pool, max)));
                helps.then(|| format!("run `berth pool apply {pool} --max {max}`"))
            }
        }
    });
    advice.collect()
}

/// Returns the command that `berth pool apply POOL --max MAX` proposes.
fn resize(pool: &str, max: u32) -> Command {
    let spec = PoolSpec { scaling: Some(Scaling { max, ..Scaling::default() }), ..PoolSpec::new(pool) };
    Command::ApplyPool { spec, mask: UpdateMask::of(&["scaling.max"]) }
}

/// Suggests how to start a gang that lacks room for `missing` tasks: get capacity if that is possible, or shrink the gang.
fn for_gang(state: &State, handle: StepHandle, nodes: &[NodeHandle], missing: u64) -> Vec<String> {
    let step = state.step(handle);
    let max_tasks: u64 =
        nodes.iter().map(|node| size::node_fits(&state.node(*node).facts, state.task_spec(step))).sum();
    let could_fit = max_tasks >= state.placed_together(step).into();
    let capacity = match nodes::only_node(state, step).map(|node| state.node_name(node)) {
        Some(node) if could_fit => {
            Some(format!("free up capacity on node {node} for {missing} more of the gang's tasks"))
        }
        Some(_) => None,
        None if could_fit => Some(format!("free up or add capacity for {missing} more of the gang's tasks")),
        None => Some(format!(
            "add nodes: even when empty, the eligible nodes can hold only {max_tasks} of the gang's tasks"
        )),
    };

    let retried = state.run(step.run).times_retried();
    let timeout = Timer::GangTimeout { step: handle, attempts: step.attempts, retried };
    let deadline = match state.tables().timers().iter().find(|((_, timer), ())| *timer == timeout) {
        Some(((at, _), ())) => format!("; the task's `gang_timeout` expires at {}", at.rfc3339()),
        None => String::new(),
    };

    capacity.into_iter().chain([format!("lower `count`, or remove `gang` from the spec{deadline}")]).collect()
}

/// Suggests a guarantee for the step's tenant, if other tenants are using enough capacity above their own
/// guarantees on these nodes for preemption to help.
fn guarantee(state: &State, handle: StepHandle, nodes: &[NodeHandle], trials: &mut Trials) -> Option<String> {
    let step = state.step(handle);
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
    guarantee_command(state, handle, short.iter().map(needed).collect(), trials)
}

/// Suggests the command that sets a guarantee, if it starts a task of the step.
fn guarantee_command(
    state: &State,
    step: StepHandle,
    amounts: NamedResources,
    trials: &mut Trials,
) -> Option<String> {
    let tenant = &state.tenant(state.tenant_of_step(state.step(step))).name;
    let texts: Vec<_> =
        amounts.iter().map(|(name, amount)| format!("{name}={}", exact(name, *amount))).collect();
    let mut settings = state.tenant_in_tree(tenant);
    settings.policy.guarantee.extend(amounts);

    let command = Command::replace_tenants(vec![settings], false);
    // A new instance would start the task without the guarantee too.
    if !trials.starts_after(step, Nodes::Existing, || trials::changed(state, command)) {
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
pub(super) fn for_excess(
    state: &State,
    handle: StepHandle,
    viewer: Option<TenantHandle>,
    excess: &Excess<'_>,
    survey: &Survey<'_>,
    trials: &mut Trials,
) -> Vec<String> {
    // Waiting cannot help if the request alone exceeds the limit, or if nothing is running.
    let can_wait = excess.requested <= excess.limit && excess.used > 0;
    let wait = "wait for running tasks to finish";

    let mut commands = Vec::new();
    let raise = || {
        let (copy, raises) = raise_limits(state, handle, viewer)?;
        commands = raises;
        Some(copy)
    };
    if trials.starts_after(handle, Nodes::ExistingOrNew, raise) {
        let change = format!("run {}", commands.join(" and "));
        return vec![if can_wait { format!("{wait}, or {change}") } else { change }];
    }

    let Excess { tenant, resource, .. } = excess;
    let first = match excess.rule {
        _ if can_wait => wait.to_owned(),
        Rule::Running => format!("raise the `max_running` of tenant {tenant}"),
        Rule::Limit => format!("raise the {resource} limit of tenant {tenant}"),
    };

    // The nodes may be full too. No command for them starts the task while it exceeds a limit.
    let capacity = for_capacity(state, handle, survey, &mut Trials::none());
    [first].into_iter().chain(capacity.first().map(|text| format!("and also {text}"))).collect()
}

/// Raises each limit that a step's next task exceeds, on a copy of the state. Returns the copy and the commands, or
/// `None` if they would tell the usage of a tenant that `viewer` cannot see.
fn raise_limits(
    state: &State,
    handle: StepHandle,
    viewer: Option<TenantHandle>,
) -> Option<(State, Vec<String>)> {
    let mut copy = state.clone();
    let mut commands = BTreeMap::new();
    for _ in 0..=RAISES_MAX {
        let reserved = ReservedCapacity::for_step(&copy, handle);
        let Some(excess) = reserved.excess(&copy, copy.step(handle)) else {
            return Some((copy, commands.into_values().collect()));
        };

        if !state.index().quotas.is_within(excess.owner, viewer) {
            return None;
        }

        let Excess { tenant, resource, .. } = excess;
        let needed = excess.used.saturating_add(excess.requested);
        let mut settings = copy.tenant_in_tree(tenant);
        let flag = if is_paused(&excess) {
            settings.policy.running_max = None;
            "--max-running none".to_owned()
        } else if excess.rule == Rule::Running {
            settings.policy.running_max = Some(needed.try_into().ok()?);
            format!("--max-running {needed}")
        } else {
            settings.spec.limit.insert(resource.to_owned(), needed);
            format!("--limit {resource}={}", exact(resource, needed))
        };

        // A memory limit can be exceeded twice, by the requests and by `memory_max`. The later command replaces the first.
        commands.insert(
            (tenant.to_owned(), resource.to_owned()),
            format!("`berth tenant apply {tenant} {flag}`"),
        );
        copy = trials::changed(&copy, Command::replace_tenants(vec![settings], false))?;
    }
    None
}
