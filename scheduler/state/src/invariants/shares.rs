//! The rules for limits and guarantees.

use super::{Check, holds};
use crate::State;
use crate::quota::Quota;

/// A limit or a capacity may be lowered below what is in use. Then nothing may be added.
pub(super) fn usage_grows_only_within_limits(before: &State, after: &State) -> Check {
    let ledger = &after.index.ledger;
    for (tenant, was) in before.index.ledger.accounts() {
        let is = &ledger.account(tenant).own;
        for (owner, account) in ledger.path(tenant) {
            for (resource, _) in
                is.used.iter().filter(|&(resource, amount)| amount > was.own.used.get(resource))
            {
                let limit = Quota::of(after, owner).limit(after.resource_name(resource));
                let fits = limit.is_none_or(|(limit, _)| account.tree.used.get(resource) <= limit);
                holds("a tenant stays within its limit", fits, || format!("{account:?} {limit:?}"))?;
            }
            let most = after.tenant(owner).terms.running_max.map_or(u64::MAX, u64::from);
            let fits = is.running <= was.own.running || account.tree.running <= most;
            holds("a tenant stays within its limit", fits, || format!("{account:?} {most} tasks"))?;
        }
    }
    for (handle, node) in after.tables.nodes.iter() {
        let (was, is) = (before.index.used_on(handle), after.index.used_on(handle));
        for (resource, amount) in is.iter().filter(|&(resource, amount)| amount > was.get(resource)) {
            let capacity = node.capacity.get(resource);
            holds("a node is not overcommitted", amount <= capacity, || {
                format!("{} {amount} {capacity}", node.name)
            })?;
        }
    }
    Ok(())
}

/// A tenant that loses attempts would be above its guarantee if it kept one of them.
pub(super) fn only_borrowers_are_preempted(before: &State, after: &State) -> Check {
    let stopped = after.index.stopping.iter().filter(|attempt| !before.index.stopping.contains(*attempt));
    let victims = stopped.filter(|attempt| after.tables.preemptions.get(attempt).is_some());
    let steps: Vec<_> = victims.map(|attempt| after.step_of_attempt(*attempt)).collect();
    for tenant in steps.iter().map(|step| after.tenant_of_step(step)) {
        let left = after.ledger_after_stops().account(tenant).own.clone();
        let lost = steps.iter().filter(|step| after.tenant_of_step(step) == tenant);
        let borrowed = lost
            .flat_map(|step| after.request_of(step).iter())
            .any(|(resource, amount)| amount > left.unused(resource));
        holds("only borrowers are preempted", borrowed, || format!("{tenant:?} {left:?}"))?;
    }
    Ok(())
}
