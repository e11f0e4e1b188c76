//! The tenant hierarchy: `ApplyTenant`, `ApplyTenants` and `DeleteTenant`.

mod checks;

use std::collections::BTreeMap;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{TenantInTree, TenantSpec};
use berth_types::id::TenantHandle;
use berth_types::job_spec::{Count, JobSpec, Values};
use berth_types::model::{DEFAULT_TENANT, Tenant, TenantPolicy};

use super::Change;

const TENANTS_MAX: u64 = 100_000;

impl Change<'_> {
    pub(super) fn apply_tenant(&mut self, spec: TenantSpec) -> Result<Reply, Rejection> {
        let TenantInTree { parent, policy: terms, .. } = self.state.tenant_in_tree(&spec.name);
        let tenant = TenantInTree { spec, parent, policy: TenantPolicy { weight_thousandths: 0, ..terms } };
        self.apply_tenants(vec![tenant], false)
    }

    pub(super) fn apply_tree(&mut self, tenants: Vec<TenantInTree>, force: bool) -> Result<Reply, Rejection> {
        if !force {
            checks::resources_are_known(self.state, &tenants)?;
        }
        self.apply_tenants(tenants, force)
    }

    fn apply_tenants(&mut self, tenants: Vec<TenantInTree>, force: bool) -> Result<Reply, Rejection> {
        let before = self.state.clone();
        self.atomically(|change| {
            let changed = change.set_tenants(tenants)?;
            checks::guarantees_fit_parents(change.state, &changed)?;
            if !force {
                checks::limits_cover_usage(&before, change.state, &changed)?;
                checks::guarantees_fit_capacity(&before, change.state)?;
            }
            Ok(Reply::Done)
        })
    }

    fn set_tenants(&mut self, tenants: Vec<TenantInTree>) -> Result<Vec<TenantHandle>, Rejection> {
        // Register all names first, so that a child can be listed before its parent.
        let handles = tenants.iter().map(|tenant| self.find_or_add_tenant(&tenant.spec.name));
        let handles: Vec<TenantHandle> = handles.collect::<Result<_, _>>()?;
        let mut tree_changed = false;
        for (handle, TenantInTree { spec, parent, policy: terms }) in handles.iter().zip(tenants) {
            if spec.weight == 0 && terms.weight_thousandths == 0 {
                return Err(Rejection::Invalid("tenant weight must be greater than 0".into()));
            }
            let parent = if parent.is_empty() { None } else { Some(self.state.resolve_tenant(&parent)?) };
            self.state.intern_resources(&terms.guarantee);
            self.release_guarantee(*handle);
            self.state.tables.tenants.update(handle, |tenant| {
                tree_changed |= tenant.parent != parent || tenant.policy != terms;
                tree_changed |= tenant.limit.is_empty() != spec.limit.is_empty();
                (tenant.weight, tenant.limit, tenant.notify) = (spec.weight, spec.limit, spec.notify);
                (tenant.parent, tenant.policy) = (parent, terms);
            });
            self.emit(StateEvent::TenantApplied(*handle));
        }
        if tree_changed {
            checks::parents_form_a_tree(self.state)?;
            self.state.index.rebuild_quotas(&self.state.tables);
        }
        for handle in &handles {
            self.sync_tenant_later(*handle);
        }
        Ok(handles)
    }

    /// Releases the resource names in a tenant's guarantee, before it is replaced.
    fn release_guarantee(&mut self, tenant: TenantHandle) {
        let guarantee = self.state.index.find_resources(&self.state.tenant(tenant).policy.guarantee);
        self.state.release_resources(&guarantee.unwrap_or_default());
    }

    /// Returns the tenant with this name, adding it if necessary. Recreating a deleted tenant reuses its
    /// record, because logs and past runs refer to the tenant by name.
    fn find_or_add_tenant(&mut self, name: &str) -> Result<TenantHandle, Rejection> {
        if let Some(handle) = self.state.tenant_named(name) {
            return Ok(handle);
        }
        let (tables, index) = (&mut self.state.tables, &mut self.state.index);
        let handle = match index.ledger.holder(name) {
            Some(deleted) => deleted,
            None if tables.tenants.len() as u64 >= TENANTS_MAX => {
                return Err(Rejection::Full { what: "tenants per cluster".into(), limit: TENANTS_MAX });
            }
            None => {
                tables.header.next.tenant += 1;
                TenantHandle(tables.header.next.tenant - 1)
            }
        };
        tables.tenants.insert(handle, Tenant::new(name.to_owned()));
        index.tenants.insert(name.to_owned(), handle);
        index.ledger.names.insert(name.to_owned(), handle);
        index.quotas.add_tenant(handle, None);
        Ok(handle)
    }

    pub(super) fn delete_tenant(&mut self, name: String) -> Result<Reply, Rejection> {
        let handle = self.state.resolve_tenant(&name)?;
        if name == DEFAULT_TENANT {
            return Err(Rejection::InUse(format!(
                "cannot delete tenant `{name}`: it is the default for jobs that specify no tenant"
            )));
        }
        checks::owns_nothing(self.state, handle)?;
        self.release_guarantee(handle);
        self.state.index.tenants.remove(&name);
        self.state.tables.tenants.insert(handle, Tenant { deleted: true, ..Tenant::new(name) });
        self.state.index.rebuild_quotas(&self.state.tables);
        self.emit(StateEvent::TenantApplied(handle));
        Ok(Reply::Done)
    }

    /// Rejects a run whose initial tasks would exceed the queue limit of its tenant or of an ancestor, or whose
    /// parameters give an array an invalid size.
    pub(super) fn check_queue_limit(
        &self,
        tenant: TenantHandle,
        spec: &JobSpec,
        params: &Values,
    ) -> Result<(), Rejection> {
        let sizes = spec.count_params().map(|param| Ok((&param.name, param.array_size(Some(params))?)));
        let sizes: BTreeMap<_, _> = sizes.collect::<Result<_, _>>().map_err(Rejection::Invalid)?;
        for (owner, _) in self.state.index.quotas.path(tenant) {
            let Tenant { name, policy: terms, .. } = self.state.tenant(owner);
            let Some(limit) = terms.queued_max.map(u64::from) else { continue };
            let first =
                spec.tasks.iter().filter(|task| task.after.is_empty()).map(|task| match &task.count {
                    Count::Single | Count::LengthOf { .. } => 1,
                    Count::Fixed(count) => u64::from(*count),
                    Count::Each(values) => values.len() as u64,
                    Count::Param(name) => sizes.get(name).map_or(0, |size| u64::from(*size)),
                });
            let (queued, more) = (self.state.queued_in_subtree(owner), first.sum::<u64>());
            if queued + more > limit {
                let what = format!("tenant `{name}` has {queued} queued tasks, and the run would add {more}");
                return Err(Rejection::Full { what, limit });
            }
        }
        Ok(())
    }
}
