//! Invariants for limits and guarantees.
//!
//! Tenants form a tree. A limit caps the usage of a tenant's whole subtree (`tree` in its account, as opposed
//! to `own`). A guarantee is capacity that a tenant has first claim to. Usage above it is borrowed, and
//! may be preempted. The property tests and the simulation run these checks on the states before and after
//! each command.

use berth_types::resources::MEMORY;

use crate::State;
use crate::cluster::Quota;
use crate::store::{Check, ensure};

/// Checks that usage never grows beyond a tenant's limit or a node's capacity. Either may be lowered below
/// current usage, but usage must then not grow any further.
pub(super) fn usage_grows_only_within_limits(before: &State, after: &State) -> Check {
    tenants_grow_within_limits(before, after)?;
    nodes_grow_within_capacity(before, after)
}

fn tenants_grow_within_limits(before: &State, after: &State) -> Check {
    let quotas = &after.index.quotas;
    for (tenant, was) in before.index.quotas.accounts() {
        let is = &quotas.account(tenant).own;
        for (owner, account) in quotas.path(tenant) {
            let grown = is.used.iter().filter(|&(resource, amount)| amount > was.own.used.get(resource));
            for (resource, _) in grown {
                let limit = Quota::of(after, owner).limit(after.resource_name(resource));
                let fits = limit.is_none_or(|limit| account.tree.used.get(resource) <= limit);
                ensure("a tenant stays within its limit", fits, || format!("{account:?} {limit:?}"))?;
            }

            let limit = after.tenant(owner).policy.running_max.map_or(u64::MAX, u64::from);
            let fits = is.running <= was.own.running || account.tree.running <= limit;
            ensure("a tenant stays within its limit", fits, || format!("{account:?} {limit} tasks"))?;
        }
    }
    Ok(())
}

fn nodes_grow_within_capacity(before: &State, after: &State) -> Check {
    for (handle, node) in after.tables.nodes().iter() {
        let was = before.index.used_on(handle);
        let is = after.index.used_on(handle);
        for (resource, amount) in is.iter().filter(|&(resource, amount)| amount > was.get(resource)) {
            let capacity = node.capacity.get(resource);
            ensure("a node is not overcommitted", amount <= capacity, || {
                format!("{} {amount} {capacity}", node.name)
            })?;
        }
    }
    Ok(())
}

/// Checks that preemption only takes resources that a tenant uses beyond its guarantee. That is, the tenant
/// would have remained above its guarantee if the preempted attempts had kept running.
pub(super) fn only_borrowers_are_preempted(before: &State, after: &State) -> Check {
    let stopped = after.index.stopping().iter().filter(|attempt| !before.index.stopping().contains(*attempt));
    let victims = stopped.filter(|attempt| after.tables.preemptions().get(attempt).is_some());
    let steps: Vec<_> = victims.map(|attempt| after.step_of_attempt(*attempt)).collect();

    for tenant in steps.iter().map(|step| after.tenant_of_step(step)) {
        // `left` is the tenant's balance once all stopping attempts are gone. Some victim must be too large
        // for the unused part of the guarantee. A gang is preempted as a whole, so its tasks are added up.
        let left = after.quotas_after_stops().account(tenant).own.clone();
        let mut lost = steps.iter().filter(|step| after.tenant_of_step(step) == tenant);
        let borrowed = lost.any(|step| {
            let together = if after.task_spec(step).placement.gang { step.live } else { 1 };
            let preempted = after.request_of(step).times(together);

            // Under a shared limit, a tenant also borrows the memory that its tasks may use beyond their requests.
            let burst = left.burst + u128::from(after.claim_of(step).burst) * u128::from(together);
            let borrows_memory = after.index.resources().get(MEMORY).is_some_and(|&memory| {
                let requested = left.used.get(memory).saturating_add(preempted.get(memory));
                burst > 0 && u128::from(requested) + burst > left.guarantee.get(memory).into()
            });
            borrows_memory || preempted.iter().any(|(resource, amount)| amount > left.unused(resource))
        });
        ensure("only tenants above their guarantee are preempted", borrowed, || {
            format!("{tenant:?} {left:?}")
        })?;
    }
    Ok(())
}

/// Checks that capacity is not leaked. A service's task keeps its place on a node while it is being restarted
/// or replaced, so a step must not keep more places than it has tasks that are not running.
pub(super) fn only_waiting_tasks_keep_capacity(state: &State) -> Check {
    for (handle, nodes) in state.tables.kept_capacity().iter() {
        let step = state.tables.steps().get(*handle).filter(|step| !step.is_ended());
        // A step has no size until it opens.
        let waiting = step.map_or(0, |step| step.size.max(1) - step.live);
        let is_needed = (1..=waiting as usize).contains(&nodes.len());
        ensure("only waiting tasks keep capacity", is_needed, || format!("{handle:?} {nodes:?} {step:?}"))?;
    }
    Ok(())
}
