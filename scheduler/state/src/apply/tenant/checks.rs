//! The rules for a change of tenants. Each function has the name of its rule.

use berth_types::command::TenantInTree;
use berth_types::command::reply::Refusal;
use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::resources::{self, CPU, MEMORY};

use crate::State;
use crate::quota::Quota;

/// The most levels of the tree.
const DEPTH_MAX: usize = 8;

/// A new name that neither a node nor a job has used is most often a slip.
pub(super) fn resources_are_known(state: &State, tenants: &[TenantInTree]) -> Result<(), Refusal> {
    for (at, tenant) in tenants.iter().enumerate() {
        let before = state.tenant_in_tree(&tenant.spec.name);
        for ((field, amounts), (_, earlier)) in tenant.amounts().into_iter().zip(before.amounts()) {
            let is_known = |name: &str| {
                [CPU, MEMORY].contains(&name)
                    || earlier.contains_key(name)
                    || state.index.resources.contains_key(name)
            };
            if let Some(name) = amounts.keys().find(|name| !is_known(name)) {
                return Err(Refusal::Invalid(format!(
                    "tenants[{at}].{field}.{name}: no node has such a resource; `--force` sets it for nodes that come later"
                )));
            }
        }
    }
    Ok(())
}

pub(super) fn parents_form_a_tree(state: &State) -> Result<(), Refusal> {
    for (_, tenant) in state.tables.tenants.iter() {
        let path = || std::iter::successors(Some(tenant), |tenant| Some(state.tenant(tenant.parent?)));
        if path().nth(DEPTH_MAX).is_none() {
            continue;
        }
        let mut names = Vec::new();
        for above in path().take(DEPTH_MAX + 1) {
            if names.contains(&&above.name) {
                return Err(Refusal::Invalid(format!("tenant `{}` would be below itself", above.name)));
            }
            names.push(&above.name);
        }
        return Err(Refusal::Invalid(format!(
            "tenant `{}` would be too deep: the tree has at most {DEPTH_MAX} levels",
            tenant.name
        )));
    }
    Ok(())
}

/// No tenant hands out more than its own guarantee, and no guarantee is above a limit.
pub(super) fn guarantees_fit_the_tree(state: &State, changed: &[TenantHandle]) -> Result<(), Refusal> {
    for (handle, account) in changed.iter().flat_map(|tenant| state.index.ledger.path(*tenant)) {
        let tenant = state.tenant(handle);
        for (resource, sum) in account.tree.guarantee.iter() {
            let name = state.resource_name(resource);
            for (what, amounts) in [("guarantee", &tenant.terms.guarantee), ("limit", &tenant.limit)] {
                let Some(most) = amounts.get(name).filter(|most| **most < sum) else { continue };
                let who = if account.own.guarantee.get(resource) > 0 { "it" } else { "the tenants below it" };
                let [most, sum] = [*most, sum].map(|amount| resources::display(name, amount));
                return Err(Refusal::Invalid(format!(
                    "the {what} of tenant `{}` is {most} {name}, and {who} would be guaranteed {sum}",
                    tenant.name
                )));
            }
        }
    }
    Ok(())
}

/// No tenant is further above a limit than before.
pub(super) fn limits_hold_the_use(
    before: &State,
    after: &State,
    changed: &[TenantHandle],
) -> Result<(), Refusal> {
    for (tenant, account) in changed.iter().flat_map(|tenant| after.index.ledger.path(*tenant)) {
        for resource in account.tree.used.iter().map(|(resource, _)| Some(resource)).chain([None]) {
            let Some((used, limit)) = use_and_limit(after, tenant, resource) else { continue };
            let was_over =
                use_and_limit(before, tenant, resource).map_or(0, |(used, limit)| used.saturating_sub(limit));
            if used.saturating_sub(limit) > was_over {
                let name = resource.map_or("running tasks", |resource| after.resource_name(resource));
                let [used, limit] = [used, limit].map(|amount| resources::display(name, amount));
                return Err(Refusal::InUse(format!(
                    "tenant `{}` uses {used} {name}, and its limit would be {limit}; with `--force` nothing is stopped, and \
                     nothing starts until it is below the limit",
                    after.tenant(tenant).name
                )));
            }
        }
    }
    Ok(())
}

/// Without a resource, the amounts are running tasks in thousandths. `None` if there is no such limit or tenant.
fn use_and_limit(
    state: &State,
    tenant: TenantHandle,
    resource: Option<ResourceHandle>,
) -> Option<(u64, u64)> {
    let terms = &state.tables.tenants.get(&tenant)?.terms;
    let balance = &state.index.ledger.account(tenant).tree;
    Some(match resource {
        Some(resource) => {
            (balance.used.get(resource), Quota::of(state, tenant).limit(state.resource_name(resource))?.0)
        }
        None => (balance.running * 1000, u64::from(terms.running_max?) * 1000),
    })
}

/// The sum of all guarantees does not grow above what the nodes have.
pub(super) fn guarantees_fit_the_nodes(before: &State, after: &State) -> Result<(), Refusal> {
    let [earlier, sums] = [before, after].map(|state| state.index.ledger.guaranteed());
    for (resource, sum) in sums.iter().filter(|(resource, sum)| *sum > earlier.get(*resource)) {
        let (name, capacity) = (after.resource_name(resource), after.capacity().get(resource));
        if sum > capacity {
            let [sum, capacity] = [sum, capacity].map(|amount| resources::display(name, amount));
            return Err(Refusal::InUse(format!(
                "all guarantees would add up to {sum} {name}, and the nodes have {capacity}; `--force` sets them for nodes \
                 that come later"
            )));
        }
    }
    Ok(())
}

pub(super) fn owns_nothing(state: &State, tenant: TenantHandle) -> Result<(), Refusal> {
    let (tables, index) = (&state.tables, &state.index);
    let first = || (tenant, String::new())..(TenantHandle(tenant.0 + 1), String::new());
    let token = tables.tokens.iter().find(|(_, token)| token.tenant == Some(tenant));
    let owned = [
        (
            "child",
            "tenant delete",
            index.ledger.children(tenant).next().map(|child| &state.tenant(child).name),
        ),
        ("job", "job delete", index.jobs.range(first()).next().map(|((_, name), _)| name)),
        ("volume", "volume delete", tables.volumes.range(first()).next().map(|((_, name), _)| name)),
        ("secret", "secret delete", tables.secrets.range(first()).next().map(|((_, name), _)| name)),
        ("token", "token revoke", token.map(|(_, token)| &token.name)),
    ];
    let owned = owned
        .iter()
        .filter_map(|(what, verb, name)| name.map(|name| format!("the {what} `{name}` (`berth {verb}`)")));
    match owned.collect::<Vec<_>>().join(", ") {
        list if list.is_empty() => Ok(()),
        list => Err(Refusal::InUse(format!("tenant `{}` still has {list}", state.tenant(tenant).name))),
    }
}
