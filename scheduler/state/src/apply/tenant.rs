//! `ApplyTenant`, `ApplyTenants` and `DeleteTenant`: the tree of tenants.

mod checks;

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{TenantInTree, TenantSpec};
use berth_types::id::TenantHandle;
use berth_types::job_spec::{Count, JobSpec};
use berth_types::model::{DEFAULT_TENANT, Tenant, Terms};

use super::Change;

const TENANTS_MAX: u64 = 100_000;

impl Change<'_> {
    pub(super) fn apply_tenant(&mut self, spec: TenantSpec) -> Result<Reply, Refusal> {
        let TenantInTree { parent, terms, .. } = self.state.tenant_in_tree(&spec.name);
        let tenant = TenantInTree { spec, parent, terms: Terms { weight_thousandths: 0, ..terms } };
        self.apply_tenants(vec![tenant], false)
    }

    pub(super) fn apply_tree(&mut self, tenants: Vec<TenantInTree>, force: bool) -> Result<Reply, Refusal> {
        if !force {
            checks::resources_are_known(self.state, &tenants)?;
        }
        self.apply_tenants(tenants, force)
    }

    fn apply_tenants(&mut self, tenants: Vec<TenantInTree>, force: bool) -> Result<Reply, Refusal> {
        let before = self.state.clone();
        self.all_or_nothing(|change| {
            let changed = change.set_tenants(tenants)?;
            checks::guarantees_fit_the_tree(change.state, &changed)?;
            if !force {
                checks::limits_hold_the_use(&before, change.state, &changed)?;
                checks::guarantees_fit_the_nodes(&before, change.state)?;
            }
            Ok(Reply::Done)
        })
    }

    fn set_tenants(&mut self, tenants: Vec<TenantInTree>) -> Result<Vec<TenantHandle>, Refusal> {
        self.check_room_for_resources(tenants.iter().flat_map(|tenant| tenant.terms.guarantee.keys()))?;
        // All names come first, so that a parent may stand after its child.
        let handles = tenants.iter().map(|tenant| self.find_or_add_tenant(&tenant.spec.name));
        let handles: Vec<TenantHandle> = handles.collect::<Result<_, _>>()?;
        let mut tree_changed = false;
        for (handle, TenantInTree { spec, parent, terms }) in handles.iter().zip(tenants) {
            if spec.weight == 0 && terms.weight_thousandths == 0 {
                return Err(Refusal::Invalid("a tenant's weight is above 0".into()));
            }
            let parent = match parent.is_empty() {
                true => None,
                false => Some(self.state.known_tenant(&parent)?),
            };
            self.state.intern_resources(&terms.guarantee);
            self.state.tables.tenants.update(handle, |tenant| {
                tree_changed |= tenant.parent != parent || tenant.terms != terms;
                tree_changed |= tenant.limit.is_empty() != spec.limit.is_empty();
                (tenant.weight, tenant.limit, tenant.notify) = (spec.weight, spec.limit, spec.notify);
                (tenant.parent, tenant.terms) = (parent, terms);
            });
            self.emit(Event::TenantApplied(*handle));
        }
        if tree_changed {
            checks::parents_form_a_tree(self.state)?;
            self.state.index.rebuild_ledger(&self.state.tables);
        }
        Ok(handles)
    }

    /// A deleted tenant gets its record back, because logs and past runs know their tenant by its name.
    fn find_or_add_tenant(&mut self, name: &str) -> Result<TenantHandle, Refusal> {
        if let Some(handle) = self.state.tenant_named(name) {
            return Ok(handle);
        }
        let (tables, index) = (&mut self.state.tables, &mut self.state.index);
        let some_are_deleted = tables.tenants.len() > index.tenants.len();
        let deleted =
            tables.tenants.iter().take_while(|_| some_are_deleted).find(|(_, tenant)| tenant.name == name);
        let handle = match deleted {
            Some((handle, _)) => *handle,
            None if tables.tenants.len() as u64 >= TENANTS_MAX => {
                return Err(Refusal::Full { what: "tenants of a cluster".into(), limit: TENANTS_MAX });
            }
            None => {
                tables.header.next.tenant += 1;
                TenantHandle(tables.header.next.tenant - 1)
            }
        };
        tables.tenants.insert(handle, Tenant::new(name.to_owned()));
        index.tenants.insert(name.to_owned(), handle);
        index.ledger.open(handle, None);
        Ok(handle)
    }

    pub(super) fn delete_tenant(&mut self, name: String) -> Result<Reply, Refusal> {
        let handle = self.state.known_tenant(&name)?;
        if name == DEFAULT_TENANT {
            return Err(Refusal::InUse(format!(
                "tenant `{name}` stays, because it gets the jobs that name no tenant"
            )));
        }
        checks::owns_nothing(self.state, handle)?;
        self.state.index.tenants.remove(&name);
        self.state.tables.tenants.insert(handle, Tenant { deleted: true, ..Tenant::new(name) });
        self.state.index.rebuild_ledger(&self.state.tables);
        self.emit(Event::TenantApplied(handle));
        Ok(Reply::Done)
    }

    /// Refuses a run whose first tasks would make the queue of its tenant too long, or that of a tenant above it.
    pub(super) fn check_room_in_queue(&self, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Refusal> {
        for (owner, _) in self.state.index.ledger.path(tenant) {
            let Tenant { name, terms, .. } = self.state.tenant(owner);
            let Some(limit) = terms.queued_max.map(u64::from) else { continue };
            let first =
                spec.tasks.iter().filter(|task| task.after.is_empty()).map(|task| match &task.count {
                    Count::Single | Count::LengthOf { .. } => 1,
                    Count::Fixed(count) => u64::from(*count),
                    Count::Each(values) => values.len() as u64,
                });
            let (queued, more) = (self.state.queued_below(owner), first.sum::<u64>());
            if queued + more > limit {
                let what = format!("tenant `{name}` has {queued} queued tasks, and the run would add {more}");
                return Err(Refusal::Full { what, limit });
            }
        }
        Ok(())
    }
}
