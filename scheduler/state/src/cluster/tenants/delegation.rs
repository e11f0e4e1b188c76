//! What an admin may do to the descendants of its own tenant (`docs/design/agent.md#groups-of-tenants`).
//!
//! Limits and weights need no rule, because those of the admin's tenant apply to its whole subtree.

#[cfg(test)]
mod tests;

use berth_shares::SEPARATOR;
use berth_types::command::TenantInTree;
use berth_types::command::reply::Rejection;
use berth_types::id::TenantHandle;
use berth_types::resources;

use crate::State;
use crate::store::{self, SharedResource};

/// Checks that an admin's tenant is an ancestor of `tenant`. `None` stands for an operator.
pub(crate) fn check_manages(
    state: &State,
    admin: Option<&str>,
    tenant: TenantHandle,
) -> Result<(), Rejection> {
    let Some(admin) = admin else { return Ok(()) };
    let own = state.resolve_tenant(admin)?;

    if tenant == own {
        return Err(Rejection::Denied(format!(
            "an admin cannot change or delete its own tenant `{admin}`; ask an operator"
        )));
    }
    if !state.index.quotas.is_within(tenant, Some(own)) {
        return Err(Rejection::UnknownTenant(state.tenant(tenant).name.clone()));
    }
    Ok(())
}

/// Checks the settings that an admin asks for. No error reveals whether a tenant outside its subtree exists.
pub(super) fn check_request(state: &State, admin: &str, tenant: &TenantInTree) -> Result<(), Rejection> {
    let own = state.resolve_tenant(admin)?;
    let is_inside = |name: &str| match state.tenant_named(name) {
        Some(handle) => state.index.quotas.is_within(handle, Some(own)),
        None => berth_shares::groups(name).any(|group| group == admin),
    };

    let name = &tenant.spec.name;
    if !is_inside(name) {
        return Err(invalid_name(admin, name));
    }
    if let Some(handle) = state.tenant_named(name) {
        check_manages(state, Some(admin), handle)?;
    }
    if !is_inside(&tenant.parent) {
        return Err(Rejection::Denied(format!(
            "the parent of tenant `{name}` must be `{admin}` or one of its descendants"
        )));
    }

    if tenant.policy.memory_overcommit && !state.tenant_in_tree(name).policy.memory_overcommit {
        return Err(Rejection::Denied(format!("only an operator can let tenant `{name}` overcommit memory")));
    }
    // Even an amount of 0 would add a resource name to the state, which no share pays for.
    let is_unknown = |resource: &&String| !state.index.resources().contains_key(resource.as_str());
    match tenant.policy.guarantee.keys().find(is_unknown) {
        Some(resource) => Err(Rejection::Denied(format!(
            "tenant `{admin}` has no guarantee of {resource} to divide; ask an operator for one"
        ))),
        None => Ok(()),
    }
}

fn invalid_name(admin: &str, name: &str) -> Rejection {
    if admin.ends_with('-') {
        return Rejection::Invalid(format!(
            "cannot create tenant `{name}`: no tenant can be named after `{admin}`, which ends with `-`; ask an operator"
        ));
    }

    let suffix = name.rsplit(SEPARATOR).next().unwrap_or(name);
    Rejection::Invalid(format!(
        "cannot create tenant `{name}`: an admin of `{admin}` can create only names that begin with \
         `{admin}{SEPARATOR}`; use `{admin}{SEPARATOR}{suffix}`"
    ))
}

/// Checks that the records of the descendants have grown only within the shares of the admin's tenant.
pub(super) fn check_shares(before: &State, after: &State, admin: TenantHandle) -> Result<(), Rejection> {
    for resource in [SharedResource::Tenants, SharedResource::Memory] {
        let growth = after.share(admin, resource).held.saturating_sub(before.share(admin, resource).held);
        store::check_share(before, admin, resource, growth)?;
    }
    Ok(())
}

/// Checks that the subtree's total guarantee does not increase. It adds up from the descendants unless the tenant has a
/// larger one of its own.
pub(super) fn check_guarantees(before: &State, after: &State, admin: TenantHandle) -> Result<(), Rejection> {
    let [allowed, requested] = [before, after].map(|state| &state.index.quotas.account(admin).tree.guarantee);

    for (resource, amount) in requested.iter() {
        let name = after.resource_name(resource);
        let max = before.index.resources().get(name).map_or(0, |resource| allowed.get(*resource));
        if amount > max {
            let [amount, max] = [amount, max].map(|amount| resources::display(name, amount));
            return Err(Rejection::Denied(format!(
                "the descendants of tenant `{}` would be guaranteed {amount} {name}, but its quota allows only {max}; \
                 ask an operator for more",
                after.tenant(admin).name
            )));
        }
    }
    Ok(())
}
