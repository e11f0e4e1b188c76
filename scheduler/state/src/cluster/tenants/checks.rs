//! Validation of tenant changes. Each function is named after the rule it enforces.
//!
//! Tenants form a tree. Each may have a limit, which caps the usage of its whole subtree, and a guarantee,
//! which is capacity that it has first claim to. A name such as `shop--acme` is reserved for a descendant
//! of `shop`.
//!
//! `apply_tenants` runs the checks of the whole tree after making the change, and rolls it back if one fails.
//! Those that take `before` and `after` reject only a change that makes things worse, so an existing
//! violation does not block unrelated updates.

use berth_shares::SEPARATOR;
use berth_types::command::reply::Rejection;
use berth_types::command::{TenantInTree, UpdateMask};
use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::model::Tenant;
use berth_types::name::NameKind;
use berth_types::resources;
use berth_types::resources::RESOURCES_MAX;

use super::deletion::keys_of;
use crate::State;
use crate::cluster::quota::Quota;

/// Maximum depth of the tenant tree.
pub(super) const DEPTH_MAX: usize = 8;

/// Keeps updates that each add a resource from growing a tenant without bound. `index` is its position in the request.
pub(super) fn resource_count_is_within_limit(index: usize, tenant: &TenantInTree) -> Result<(), Rejection> {
    for (field, amounts) in tenant.amounts() {
        if amounts.len() > RESOURCES_MAX {
            return Err(Rejection::Invalid(format!(
                "tenants[{index}].{field}: must have at most {RESOURCES_MAX} resources"
            )));
        }
    }
    Ok(())
}

/// Rejects resource names that no node or job has used, because they are usually typos.
/// A name that the tenant already has is not checked again.
pub(super) fn resources_are_known(
    state: &State,
    index: usize,
    tenant: &TenantInTree,
    mask: &UpdateMask,
) -> Result<(), Rejection> {
    let before = state.tenant_in_tree(&tenant.spec.name);
    for ((field, amounts), (_, earlier)) in tenant.amounts().into_iter().zip(before.amounts()) {
        let is_known = |name: &str| earlier.contains_key(name) || state.is_known_resource(name);

        // A resource that the update clears appears only in the mask.
        let mut names = amounts.keys().map(String::as_str).chain(mask.below(field));
        if let Some(name) = names.find(|name| !is_known(name)) {
            return Err(Rejection::Invalid(format!(
                "tenants[{index}].{field}.{name}: no node has this resource; pass `--force` if \
                 such nodes will join later"
            )));
        }
    }
    Ok(())
}

/// Checks that a name uses the separator only after the name of another tenant. `a---b` would be ambiguous.
pub(super) fn name_has_a_known_prefix(state: &State, name: &str) -> Result<(), Rejection> {
    let Some(prefix) = berth_shares::prefix(name) else { return Ok(()) };

    if !name.split(SEPARATOR).all(|part| NameKind::Object.is_valid(part)) {
        return Err(Rejection::Invalid(format!(
            "cannot create tenant `{name}`: each `{SEPARATOR}` must be followed by a letter or digit"
        )));
    }
    if state.tenant_named(prefix).is_none() {
        return Err(Rejection::Invalid(format!(
            "cannot create tenant `{name}`: names that begin with `{prefix}{SEPARATOR}` are reserved for the \
             descendants of `{prefix}`; create that tenant first, or use a single `-`"
        )));
    }
    Ok(())
}

/// Checks that a tenant's ancestors lead to the root, by way of the tenant after which it is named.
pub(super) fn ancestors_are_valid(state: &State, tenant: &Tenant) -> Result<(), Rejection> {
    let name = &tenant.name;
    let mut names: Vec<&str> = Vec::new();
    for ancestor in std::iter::successors(Some(tenant), |tenant| Some(state.tenant(tenant.parent?))) {
        // A repeated name means a cycle, except for a deleted tenant, whose name an ancestor may have reused.
        if !tenant.is_deleted() && names.contains(&ancestor.name.as_str()) {
            return Err(Rejection::Invalid(format!("tenant `{}` would be its own ancestor", ancestor.name)));
        }
        if names.len() == DEPTH_MAX {
            return Err(Rejection::Invalid(format!(
                "tenant `{name}` would exceed the maximum nesting depth of {DEPTH_MAX}"
            )));
        }
        names.push(&ancestor.name);
    }

    match berth_shares::prefix(name) {
        Some(prefix) if !tenant.is_deleted() && !names.contains(&prefix) => Err(Rejection::Invalid(format!(
            "tenant `{name}` must be a descendant of `{prefix}`, after which it is named"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Checks that child guarantees do not exceed their parent's guarantee, and that no guarantee exceeds a
/// limit.
pub(super) fn guarantees_fit_parents(state: &State, changed: &[TenantHandle]) -> Result<(), Rejection> {
    for (handle, account) in changed.iter().flat_map(|tenant| state.index.quotas.path(*tenant)) {
        let tenant = state.tenant(handle);
        for (resource, sum) in account.tree.guarantee.iter() {
            let name = state.resource_name(resource);
            for (what, amounts) in [("guarantee", &tenant.policy.guarantee), ("limit", &tenant.limit)] {
                let Some(max) = amounts.get(name).filter(|max| **max < sum) else { continue };

                let who = if account.own.guarantee.get(resource) > 0 { "it" } else { "its descendants" };
                let [max, sum] = [*max, sum].map(|amount| resources::display(name, amount));
                return Err(Rejection::Invalid(format!(
                    "the {what} of tenant `{}` is {max} {name}, but {who} would be guaranteed {sum}",
                    tenant.name
                )));
            }
        }
    }
    Ok(())
}

/// Checks that the change does not put any tenant over a limit, or further over one that it already exceeds.
pub(super) fn limits_cover_usage(
    before: &State,
    after: &State,
    changed: &[TenantHandle],
) -> Result<(), Rejection> {
    for (tenant, account) in changed.iter().flat_map(|tenant| after.index.quotas.path(*tenant)) {
        // `None` stands for the limit on running tasks.
        for resource in account.tree.used.iter().map(|(resource, _)| Some(resource)).chain([None]) {
            let Some((used, limit)) = usage_and_limit(after, tenant, resource) else { continue };
            let was_over = usage_and_limit(before, tenant, resource)
                .map_or(0, |(used, limit)| used.saturating_sub(limit));

            if used.saturating_sub(limit) > was_over {
                let name = resource.map_or("running tasks", |resource| after.resource_name(resource));
                let [used, limit] = [used, limit].map(|amount| resources::display(name, amount));
                return Err(Rejection::InUse(format!(
                    "tenant `{}` is using {used} {name}, but its limit would be {limit}; pass \
                     `--force` to let running tasks finish and hold new ones until usage is below \
                     the limit",
                    after.tenant(tenant).name
                )));
            }
        }
    }
    Ok(())
}

/// Returns a tenant's usage and limit for a resource. If `resource` is `None`, returns its number of running
/// tasks and their limit, both multiplied by 1,000. Returns `None` if the tenant or limit does not exist.
fn usage_and_limit(
    state: &State,
    tenant: TenantHandle,
    resource: Option<ResourceHandle>,
) -> Option<(u64, u64)> {
    let terms = &state.tables.tenants().get(&tenant)?.policy;
    let balance = &state.index.quotas.account(tenant).tree;
    Some(match resource {
        Some(resource) => {
            (balance.used.get(resource), Quota::of(state, tenant).limit(state.resource_name(resource))?)
        }
        None => (balance.running * 1000, u64::from(terms.running_max?) * 1000),
    })
}

/// Checks that the change does not raise total guarantees above the cluster's capacity.
pub(super) fn guarantees_fit_capacity(before: &State, after: &State) -> Result<(), Rejection> {
    let [earlier, sums] = [before, after].map(|state| state.index.quotas.guaranteed());
    for (resource, sum) in sums.iter().filter(|(resource, sum)| *sum > earlier.get(*resource)) {
        let name = after.resource_name(resource);
        let capacity = after.capacity().get(resource);
        if sum > capacity {
            let [sum, capacity] = [sum, capacity].map(|amount| resources::display(name, amount));
            return Err(Rejection::InUse(format!(
                "guarantees would total {sum} {name}, but the cluster has only {capacity}; pass \
                 `--force` if more nodes will join later"
            )));
        }
    }
    Ok(())
}

/// Checks that a tenant is empty, so that deleting it destroys nothing.
pub(super) fn owns_nothing(state: &State, tenant: TenantHandle) -> Result<(), Rejection> {
    let tables = &state.tables;
    let index = &state.index;
    if let Some((_, job)) = index.instances().range(keys_of(tenant)).next() {
        return Err(Rejection::InUse(format!(
            "tenant `{}` still has an instance of the job template `{job}`; add the tenant to the template's \
             `for_each_tenant.except`, or run `berth tenant erase` to delete it with all that it has",
            state.tenant(tenant).name
        )));
    }

    // The message names one object of each kind, with the command that removes it.
    let token = index.tokens_of(tenant).next().and_then(|hash| tables.tokens().get(&hash));
    let child = index.quotas.children(tenant).next().map(|child| &state.tenant(child).name);
    let job = index.jobs().range(keys_of(tenant)).next().map(|((_, name), _)| name);
    let calendar = tables.calendars().range(keys_of(tenant)).next().map(|((_, name), _)| name);
    let volume = tables.volumes().range(keys_of(tenant)).next().map(|((_, name), _)| name);
    let semaphore = tables.semaphores().range(keys_of(tenant)).next().map(|((_, name), _)| name);
    let secret = tables.secrets().range(keys_of(tenant)).next().map(|((_, name), _)| name);

    let variable = tables.variables().range(keys_of(tenant)).next().map(|((_, name), _)| name);
    let owned = [
        ("child", "tenant delete", child),
        ("job", "job delete", job),
        ("calendar", "calendar delete", calendar),
        ("volume", "volume delete", volume),
        ("semaphore", "semaphore delete", semaphore),
        ("secret", "secret delete", secret),
        ("variable", "variable delete", variable),
        ("token", "token revoke", token.map(|token| &token.name)),
    ];
    let owned = owned.iter().filter_map(|(what, subcommand, name)| {
        name.map(|name| format!("the {what} `{name}` (`berth {subcommand}`)"))
    });
    let list = owned.collect::<Vec<_>>().join(", ");
    if list.is_empty() {
        return Ok(());
    }

    let name = &state.tenant(tenant).name;
    Err(Rejection::InUse(format!(
        "tenant `{name}` still has {list}; `berth tenant erase` deletes everything"
    )))
}
