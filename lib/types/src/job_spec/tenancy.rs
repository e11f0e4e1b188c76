//! Job templates: one definition that runs in every child of its tenant (`docs/design/jobs.md#job-templates`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::template::Template;
use super::{JobSpec, Param, Values};
use crate::encoding::canonical::canonical;
use crate::id::TenantHandle;

/// Which tenant defines a job, and which tenant runs it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Tenancy {
    /// The job's own tenant does both.
    #[default]
    Own,
    /// The job never runs. Each child of its tenant gets an instance of it.
    Template(Arc<ForEachTenant>),
    /// The job is derived from a template of the tenant `parent`. Only the state machine creates such a spec.
    Instance { parent: TenantHandle },
}

canonical!(enum Tenancy { 0: Own, 1: Template(children), 2: Instance { 1: parent } });

/// The `for_each_tenant` field. It may name tenants that do not exist yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ForEachTenant {
    /// The values that replace the defaults of parameters, by tenant.
    pub params: BTreeMap<String, Values>,
    /// The children that get no instance.
    pub except: BTreeSet<String>,
}

canonical!(ForEachTenant { 1: params, 2: except });

impl JobSpec {
    pub fn for_each_tenant(&self) -> Option<&ForEachTenant> {
        match &self.tenancy {
            Tenancy::Template(children) => Some(children),
            Tenancy::Own | Tenancy::Instance { .. } => None,
        }
    }

    pub fn is_template(&self) -> bool {
        self.for_each_tenant().is_some()
    }

    /// Returns the tenant that has the template, if this is the spec of an instance.
    pub fn template_tenant(&self) -> Option<TenantHandle> {
        match self.tenancy {
            Tenancy::Instance { parent } => Some(parent),
            Tenancy::Own | Tenancy::Template(_) => None,
        }
    }

    /// Returns the first parameter without a default. A template has none, because each tenant can supply its own.
    pub fn required_param(&self) -> Option<&Param> {
        self.params.iter().find(|param| param.default.is_none() && !self.is_template())
    }

    /// Derives a child's spec from a template of the tenant `parent`. It contains nothing about other children.
    ///
    /// # Errors
    /// Returns a message if the job starts automatically, and a parameter has no value for this child.
    pub fn instantiate(&self, parent: TenantHandle, child: &str, name: &str) -> Result<JobSpec, String> {
        let mut spec = JobSpec {
            tenant: child.to_owned(),
            name: name.to_owned(),
            tenancy: Tenancy::Instance { parent },
            ..self.clone()
        };
        let values = self.for_each_tenant().and_then(|children| children.params.get(child));
        for param in &mut spec.params {
            if let Some(value) = values.and_then(|values| values.get(&param.name)) {
                param.default = Some(Template::literal(value));
            }
        }

        let starts_automatically =
            spec.schedule.is_some() || spec.after.is_some() || spec.data.is_some() || spec.events.is_some();
        if starts_automatically && let Some(Param { name, .. }) = spec.required_param() {
            return Err(format!(
                "parameter `{name}` has no value; set `for_each_tenant.params.{child}.{name}`, or give it a default"
            ));
        }
        Ok(spec)
    }
}
