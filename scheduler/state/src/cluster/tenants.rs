//! The tenant hierarchy: `ApplyTenants`. A submodule deletes tenants.
//!
//! A tenant owns jobs, and has limits and a guarantee (capacity that it has first claim to).
//! `ApplyTenants` creates or updates several tenants, all or none. It also maintains the quota tree, a
//! derived index that sums guarantees and usage over each subtree. Moving a tenant or changing a guarantee
//! rebuilds that tree, and most other changes update it in place.

mod checks;
pub(super) mod deletion;
mod delegation;

use super::variables::inherit_again;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{TenantInTree, UpdateMask};
use berth_types::id::{TenantHandle, TenantId};
use berth_types::model::{DEFAULT_TENANT, Tenant};

use super::access::revoke_tokens_of_former_ancestors;
use super::resources::{intern_resources, release_resources};
use super::tables;
use crate::store::{Change, QuotaTree, SharedResource, TENANTS_MAX};
use crate::{Index, State, Tables, hooks, store};

/// Creates or updates tenants. Each update sets only the fields in its mask.
///
/// `force` skips the checks against the cluster's current resources and usage. `admin` names the caller's
/// tenant if the caller may manage only that part of the tree.
pub(crate) fn apply_tenants(
    cx: &mut Change<'_>,
    updates: &[(TenantInTree, UpdateMask)],
    force: bool,
    admin: Option<&str>,
) -> Result<Reply, Rejection> {
    let mut tenants = Vec::with_capacity(updates.len());
    for (index, (update, mask)) in updates.iter().enumerate() {
        let tenant = cx.state.tenant_in_tree(&update.spec.name).with_update(update, mask);
        if let Some(admin) = admin {
            delegation::check_request(cx.state, admin, &tenant)?;
        }
        checks::resource_count_is_within_limit(index, &tenant)?;
        if !force {
            checks::resources_are_known(cx.state, index, &tenant, mask)?;
        }
        tenants.push(tenant);
    }

    // The remaining rules concern the whole tree, so apply the changes first and roll them back if a check fails.
    let before = cx.state.clone();
    let rebuilds = tenants.iter().any(|tenant| before.rebuilds_quota_tree(tenant));
    cx.atomically(|cx| {
        let changed = set_tenants(cx, tenants, rebuilds)?;
        if let Some(admin) = admin {
            let admin = before.resolve_tenant(admin)?;
            delegation::check_shares(&before, cx.state, admin)?;
            if rebuilds {
                delegation::check_guarantees(&before, cx.state, admin)?;
            }
        }

        checks::guarantees_fit_parents(cx.state, &changed)?;
        if !force {
            checks::limits_cover_usage(&before, cx.state, &changed)?;
            checks::guarantees_fit_capacity(&before, cx.state)?;
        }

        if !cx.state.is_at_level_1() {
            complete_moves(cx, &before, &changed, admin)?;
        }
        Ok(Reply::Done)
    })
}

/// Takes from the former ancestors of the tenants that have moved their tokens there, and leaves them the usage so far.
fn complete_moves(
    cx: &mut Change<'_>,
    before: &State,
    changed: &[TenantHandle],
    admin: Option<&str>,
) -> Result<(), Rejection> {
    let has_moved = |handle: &TenantHandle| {
        before.tables.tenants().get(handle).is_some_and(|old| old.parent != cx.state.tenant(*handle).parent)
    };
    let moved = Vec::from_iter(changed.iter().copied().filter(has_moved));
    if moved.is_empty() {
        return Ok(());
    }

    // Each move can add a record for every tenant below it.
    if let Some(admin) = admin {
        store::check_share(cx.state, before.resolve_tenant(admin)?, SharedResource::Memory, 1)?;
    }
    hooks::cut_usage(cx, before, &moved);
    revoke_tokens_of_former_ancestors(cx);
    if !cx.state.is_at_level_1() {
        moved.into_iter().for_each(|tenant| inherit_again(cx, tenant));
    }
    Ok(())
}

/// Writes the tenants' records, and rebuilds the quota tree if `rebuilds` is set. This can fail after
/// modifying the state, so the caller must roll back.
fn set_tenants(
    cx: &mut Change<'_>,
    tenants: Vec<TenantInTree>,
    rebuilds: bool,
) -> Result<Vec<TenantHandle>, Rejection> {
    // Register all names first, so that a child can be listed before its parent.
    let handles = tenants.iter().map(|tenant| find_or_add_tenant(cx, &tenant.spec.name));
    let handles: Vec<TenantHandle> = handles.collect::<Result<_, _>>()?;

    for (handle, TenantInTree { spec, parent, policy }) in handles.iter().zip(tenants) {
        if spec.weight == 0 && policy.weight_thousandths == 0 {
            return Err(Rejection::Invalid("tenant weight must be greater than 0".into()));
        }
        checks::name_has_a_known_prefix(cx.state, &spec.name)?;
        let parent = if parent.is_empty() { None } else { Some(cx.state.resolve_tenant(&parent)?) };

        intern_resources(cx.state, &policy.guarantee);
        release_guarantee(cx, *handle);
        tables::tenants::update(cx.state, handle, |tenant| {
            tenant.weight = spec.weight;
            tenant.limit = spec.limit;
            tenant.notify = spec.notify;
            tenant.parent = parent;
            tenant.policy = policy;
        });
        cx.emit(StateEvent::TenantApplied(*handle));
    }

    if rebuilds {
        for (_, tenant) in cx.state.tables.tenants().iter() {
            if tenant.erasure_number().is_none() {
                checks::ancestors_are_valid(cx.state, tenant)?;
            }
        }
        deletion::lift_deep_tombstones(cx.state);
        cx.state.index.rebuild_quotas(&cx.state.tables);
    } else {
        for handle in &handles {
            let tenant = cx.state.tenant(*handle).clone();
            checks::ancestors_are_valid(cx.state, &tenant)?;
            cx.state.index.quotas.update_tenant(*handle, &tenant);
        }
    }

    for handle in &handles {
        hooks::sync_tenant_later(cx, *handle);
    }
    Ok(handles)
}

/// Releases the resource names in a tenant's guarantee, before it is replaced.
fn release_guarantee(cx: &mut Change<'_>, tenant: TenantHandle) {
    let guarantee = cx.state.index.find_resources(&cx.state.tenant(tenant).policy.guarantee);
    release_resources(cx.state, &guarantee.unwrap_or_default());
}

/// Returns the tenant with this name, adding it if necessary.
fn find_or_add_tenant(cx: &mut Change<'_>, name: &str) -> Result<TenantHandle, Rejection> {
    if let Some(handle) = cx.state.tenant_named(name) {
        return Ok(handle);
    }
    if cx.state.name_holder(name).is_some() {
        return Err(Rejection::InUse(format!(
            "cannot create tenant `{name}`: the name is reserved, because a deleted tenant had it; choose another name, or \
             have an operator run `berth tenant release {name}`"
        )));
    }
    if cx.state.index.tenant_names().len() as u64 >= TENANTS_MAX {
        return Err(Rejection::Full {
            what: "tenants and reserved names per cluster".into(),
            limit: TENANTS_MAX,
        });
    }

    let header = &mut cx.state.tables.header;
    let handle = TenantHandle(header.next.tenant);
    let id = TenantId::new(header.cluster_epoch, handle);
    header.next.tenant += 1;

    tables::tenants::insert(cx.state, handle, Tenant::new(id, name.to_owned()));
    cx.state.index.quotas.add_tenant(handle, None);
    Ok(handle)
}

/// Counts tasks that were placed for a tenant.
pub(crate) fn count_grants(cx: &mut Change<'_>, tenant: TenantHandle, tasks: u64) {
    tables::tenants::update_unindexed(cx.state, &tenant, |tenant| tenant.grants += tasks);
}

pub(crate) fn add_default_tenant(state: &mut State) {
    let tenant = Tenant::new(TenantId::DEFAULT, DEFAULT_TENANT.to_owned());
    tables::tenants::insert(state, TenantHandle(0), tenant);
    state.tables.header.next.tenant = 1;
    state.index.rebuild_quotas(&state.tables);
}

impl State {
    /// Returns true if applying these settings rebuilds the quota tree, which takes time in proportion to the
    /// number of tenants. Adding a tenant without a guarantee needs no rebuild, and neither does changing
    /// limits.
    pub fn rebuilds_quota_tree(&self, tenant: &TenantInTree) -> bool {
        let before = self.tenant_in_tree(&tenant.spec.name);
        let has_new_parent = !tenant.parent.is_empty() && self.tenant_named(&tenant.parent).is_none();

        self.moves_tenant(tenant) || has_new_parent || before.policy.guarantee != tenant.policy.guarantee
    }

    /// Returns true if applying these settings gives an existing tenant another parent.
    pub fn moves_tenant(&self, tenant: &TenantInTree) -> bool {
        let name = &tenant.spec.name;
        self.tenant_named(name).is_some() && self.tenant_in_tree(name).parent != tenant.parent
    }
}

impl Index {
    /// Rebuilds the quota tree after a tenant's parent or policy has changed.
    pub(crate) fn rebuild_quotas(&mut self, tables: &Tables) {
        let quotas = QuotaTree::from_tables(tables, self.resources());
        let before = std::mem::replace(&mut self.quotas, quotas);

        for (tenant, account) in before.accounts().filter(|(_, account)| account.own.running > 0) {
            self.quotas.add_usage(tenant, &account.own);
        }
        self.ledger.regroup(&self.quotas);
    }
}
