//! The tenant hierarchy: `ApplyTenants` and `DeleteTenant`.

mod checks;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{TenantInTree, UpdateMask};
use berth_types::id::TenantHandle;
use berth_types::model::{DEFAULT_TENANT, Tenant};

use super::resources::{intern_resources, release_resources};
use super::tables;
use crate::store::{Change, QuotaTree};
use crate::{Index, State, Tables, hooks};

const TENANTS_MAX: u64 = 100_000;

pub(crate) fn apply_tenants(
    cx: &mut Change<'_>,
    updates: &[(TenantInTree, UpdateMask)],
    force: bool,
) -> Result<Reply, Rejection> {
    let mut tenants = Vec::with_capacity(updates.len());
    for (index, (update, mask)) in updates.iter().enumerate() {
        let tenant = cx.state.tenant_in_tree(&update.spec.name).with_update(update, mask);
        checks::resource_count_is_within_limit(index, &tenant)?;
        if !force {
            checks::resources_are_known(cx.state, index, &tenant, mask)?;
        }
        tenants.push(tenant);
    }

    let before = cx.state.clone();
    cx.atomically(|cx| {
        let changed = set_tenants(cx, tenants)?;
        checks::guarantees_fit_parents(cx.state, &changed)?;
        if !force {
            checks::limits_cover_usage(&before, cx.state, &changed)?;
            checks::guarantees_fit_capacity(&before, cx.state)?;
        }
        Ok(Reply::Done)
    })
}

fn set_tenants(cx: &mut Change<'_>, tenants: Vec<TenantInTree>) -> Result<Vec<TenantHandle>, Rejection> {
    // Register all names first, so that a child can be listed before its parent.
    let handles = tenants.iter().map(|tenant| find_or_add_tenant(cx, &tenant.spec.name));
    let handles: Vec<TenantHandle> = handles.collect::<Result<_, _>>()?;
    let mut tree_changed = false;
    for (handle, TenantInTree { spec, parent, policy: terms }) in handles.iter().zip(tenants) {
        if spec.weight == 0 && terms.weight_thousandths == 0 {
            return Err(Rejection::Invalid("tenant weight must be greater than 0".into()));
        }
        let parent = if parent.is_empty() { None } else { Some(cx.state.resolve_tenant(&parent)?) };
        intern_resources(cx.state, &terms.guarantee);
        release_guarantee(cx, *handle);
        tables::tenants::update(cx.state, handle, |tenant| {
            tree_changed |= tenant.parent != parent || tenant.policy != terms;
            tree_changed |= tenant.limit.is_empty() != spec.limit.is_empty();
            (tenant.weight, tenant.limit, tenant.notify) = (spec.weight, spec.limit, spec.notify);
            (tenant.parent, tenant.policy) = (parent, terms);
        });
        cx.emit(StateEvent::TenantApplied(*handle));
    }
    if tree_changed {
        checks::parents_form_a_tree(cx.state)?;
        cx.state.index.rebuild_quotas(&cx.state.tables);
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

/// Returns the tenant with this name, adding it if necessary. Recreating a deleted tenant reuses its
/// record, because logs and past runs refer to the tenant by name.
fn find_or_add_tenant(cx: &mut Change<'_>, name: &str) -> Result<TenantHandle, Rejection> {
    if let Some(handle) = cx.state.tenant_named(name) {
        return Ok(handle);
    }
    let tables = &mut cx.state.tables;
    let index = &cx.state.index;
    let handle = match index.holder(name) {
        Some(deleted) => deleted,
        None if tables.tenants().len() as u64 >= TENANTS_MAX => {
            return Err(Rejection::Full { what: "tenants per cluster".into(), limit: TENANTS_MAX });
        }
        None => {
            tables.header.next.tenant += 1;
            TenantHandle(tables.header.next.tenant - 1)
        }
    };
    tables::tenants::insert(cx.state, handle, Tenant::new(name.to_owned()));
    cx.state.index.quotas.add_tenant(handle, None);
    Ok(handle)
}

pub(crate) fn delete_tenant(cx: &mut Change<'_>, name: String) -> Result<Reply, Rejection> {
    let handle = cx.state.resolve_tenant(&name)?;
    if name == DEFAULT_TENANT {
        return Err(Rejection::InUse(format!(
            "cannot delete tenant `{name}`: it is the default for jobs that specify no tenant"
        )));
    }
    checks::owns_nothing(cx.state, handle)?;
    release_guarantee(cx, handle);
    tables::recent_usage::remove(cx.state, &handle);
    tables::tenants::insert(cx.state, handle, Tenant { deleted: true, ..Tenant::new(name) });
    cx.state.index.rebuild_quotas(&cx.state.tables);
    cx.emit(StateEvent::TenantApplied(handle));
    Ok(Reply::Done)
}

/// Counts tasks that were placed for a tenant.
pub(crate) fn count_grants(cx: &mut Change<'_>, tenant: TenantHandle, tasks: u64) {
    tables::tenants::update_unindexed(cx.state, &tenant, |tenant| tenant.grants += tasks);
}

pub(crate) fn add_default_tenant(state: &mut State) {
    tables::tenants::insert(state, TenantHandle(0), Tenant::new(DEFAULT_TENANT.to_owned()));
    state.tables.header.next.tenant = 1;
    state.index.rebuild_quotas(&state.tables);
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
