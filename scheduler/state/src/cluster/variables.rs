//! Tenants' variables, and what a tenant inherits from its ancestors (`docs/design/jobs.md#run-values`).
//!
//! A name means the tenant's own variable, connection or channel. If it has none, it means that of the nearest ancestor
//! that has shared one of this name.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::TenantHandle;
use berth_types::job_spec::{
    CHANNEL_PREFIX, CONNECTION_PREFIX, JobSpec, References, VARIABLE_BYTES_MAX, Values,
};
use berth_types::model::{Secret, TenantVariable, WorkItem};
use berth_types::name::{VARIABLE_NAME_RULE, is_variable_name};

use super::tables;
use super::tenants::deletion::keys_of;
use crate::store::{self, Change, Memory, SharedResource};
use crate::{State, hooks};

impl State {
    /// Returns the variable that a name means in a tenant, and the tenant that owns it.
    pub fn variable_for(&self, tenant: TenantHandle, name: &str) -> Option<(TenantHandle, &TenantVariable)> {
        self.index.quotas.path(tenant).find_map(|(owner, _)| {
            let variable = self.tables.variables().get(&(owner, name.to_owned()))?;
            (owner == tenant || variable.shared).then_some((owner, variable))
        })
    }

    /// Like [`State::variable_for`], for a secret. Only connections and channels can be shared.
    pub fn secret_for(&self, tenant: TenantHandle, name: &str) -> Option<(TenantHandle, &Secret)> {
        self.index.quotas.path(tenant).find_map(|(owner, _)| {
            let secret = self.tables.secrets().get(&(owner, name.to_owned()))?;
            (owner == tenant || secret.shared).then_some((owner, secret))
        })
    }

    /// Returns the current values of those of the variables that a tenant has.
    pub fn variable_values<'a>(
        &self,
        tenant: TenantHandle,
        names: impl IntoIterator<Item = &'a String>,
    ) -> Values {
        let value = |name: &String| Some((name.clone(), self.variable_for(tenant, name)?.1.value.clone()));
        names.into_iter().filter_map(value).collect()
    }

    /// Returns the first variable that a spec uses but its tenant lacks. A template needs none itself.
    pub fn missing_variable(&self, tenant: TenantHandle, spec: &JobSpec) -> Option<String> {
        if spec.is_template() {
            return None;
        }
        References::of(spec)?.variables.into_iter().find(|name| self.variable_for(tenant, name).is_none())
    }
}

/// Returns whether a secret with this name is a connection or a channel, which can be used without being read.
pub(super) fn can_be_shared(secret: &str) -> bool {
    secret.starts_with(CONNECTION_PREFIX) || secret.starts_with(CHANNEL_PREFIX)
}

pub(crate) fn set_variable(
    cx: &mut Change<'_>,
    tenant: &str,
    name: &str,
    value: String,
    shared: bool,
) -> Result<Reply, Rejection> {
    let tenant = cx.state.resolve_tenant(tenant)?;
    let invalid = |cause: String| Err(Rejection::Invalid(format!("cannot set the variable: {cause}")));
    if !is_variable_name(name) {
        return invalid(format!("its name must have {VARIABLE_NAME_RULE}"));
    }
    if value.len() > VARIABLE_BYTES_MAX || value.contains('\0') {
        return invalid(format!("its value must have at most {VARIABLE_BYTES_MAX} bytes, and no NUL byte"));
    }

    // Deployment scripts set every variable each time.
    let key = (tenant, name.to_owned());
    let before = cx.state.tables.variables().get(&key);
    if before.is_some_and(|before| before.value == value && before.shared == shared) {
        return Ok(Reply::Done);
    }

    let is_inherited = shared || before.is_some_and(|before| before.shared);
    let variable = TenantVariable { value, shared, changed: cx.now, by: cx.actor.clone() };
    let growth = variable.memory().saturating_sub(before.map_or(0, Memory::memory));
    // Any change can add revisions to the datasets of the tenant and its descendants.
    store::check_share(cx.state, tenant, SharedResource::Memory, growth.max(1))?;

    cx.atomically(|cx| {
        tables::variables::insert(cx.state, key, variable);
        hooks::relink_variable(cx, tenant, name)
    })?;
    if is_inherited {
        pass_down_later(cx, tenant);
    }
    Ok(Reply::Done)
}

pub(crate) fn delete_variable(cx: &mut Change<'_>, tenant: &str, name: String) -> Result<Reply, Rejection> {
    let tenant = cx.state.resolve_tenant(tenant)?;
    let Some(variable) = tables::variables::remove(cx.state, &(tenant, name.clone())) else {
        return Err(Rejection::UnknownVariable(name));
    };

    hooks::relink_inherited(cx, tenant);
    if variable.shared {
        pass_down_later(cx, tenant);
    }
    Ok(Reply::Done)
}

/// Has a tenant's descendants act on a change of what they inherit.
pub(super) fn pass_down_later(cx: &mut Change<'_>, tenant: TenantHandle) {
    if cx.state.index.quotas.children(tenant).next().is_some() {
        cx.enqueue_work(WorkItem::PassDown { tenant, from: TenantHandle(0) });
    }
}

pub(crate) fn pass_down(cx: &mut Change<'_>, tenant: TenantHandle, mut from: TenantHandle) {
    loop {
        let Some(child) = cx.state.index.quotas.children_from(tenant, from).next() else { return };
        if !cx.try_spend() {
            return cx.enqueue_work(WorkItem::PassDown { tenant, from: child });
        }
        inherit_again(cx, child);
        from = TenantHandle(child.0 + 1);
    }
}

/// Updates what a tenant and its descendants have derived from the variables and connections of its ancestors.
pub(super) fn inherit_again(cx: &mut Change<'_>, tenant: TenantHandle) {
    hooks::relink_inherited(cx, tenant);
    hooks::retry_instances(cx, tenant);
    pass_down_later(cx, tenant);
}

/// Removes one of a deleted tenant's variables. Returns false if it has none.
pub(crate) fn erase_variable(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let first = cx.state.tables.variables().range(keys_of(tenant)).next().map(|(key, _)| key.clone());
    let Some(key) = first else { return false };
    tables::variables::remove(cx.state, &key);
    true
}
