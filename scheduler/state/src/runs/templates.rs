//! Job templates and their instances in child tenants (`docs/design/jobs.md#job-templates`).
//!
//! A template is a job with `for_each_tenant`. It never runs itself, but each child of its tenant gets a
//! copy, called an instance. The instance's `TemplateLink` records the version and the pause that it has last
//! received.
//!
//! An instance is an ordinary job with the name of its template. This module compares the two, and `instances` removes the
//! difference. Why an instance is blocked is not stored: readers find out by reconciling it in a copy of the state.

pub(super) mod instances;

use std::ops::Bound;

use berth_types::command::reply::Rejection;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::JobSpec;
use berth_types::model::TemplateLink;
use imbl::OrdSet;

use crate::{State, hooks};

/// The next change that a tenant needs in order to match a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Creates or updates the instance.
    Register {
        template: JobHandle,
    },
    /// Pauses or resumes the instance, because its template was.
    FollowPause {
        instance: JobHandle,
        template: JobHandle,
    },
    Stop(JobHandle),
    Delete(JobHandle),
}

impl State {
    pub fn is_template(&self, job: JobHandle) -> bool {
        self.spec(self.job(job).spec).is_template()
    }

    /// Returns true if a job, even a deleted one, was derived from this template.
    pub fn is_instance_of(&self, job: JobHandle, template: JobHandle) -> bool {
        let Some(job) = self.tables.jobs().get(job) else { return false };
        job.template.as_ref().is_some_and(|link| link.job == template)
    }

    /// Returns the template with this name that applies to a child tenant.
    pub fn template_for(&self, tenant: TenantHandle, name: &str) -> Option<JobHandle> {
        let child = self.tenant(tenant);
        let template = self.job_named(child.parent?, name)?;
        let children = self.spec(self.job(template).spec).for_each_tenant()?;
        (!children.except.contains(&child.name)).then_some(template)
    }

    /// Returns a tenant's job with this name, if it is an instance.
    pub fn instance_named(&self, tenant: TenantHandle, name: &str) -> Option<(JobHandle, TemplateLink)> {
        let job = self.job_named(tenant, name)?;
        Some((job, **self.job(job).template.as_ref()?))
    }

    /// Returns true if a tenant's instance with this name has yet to be created, changed or deleted.
    pub fn is_instance_outdated(&self, tenant: TenantHandle, name: &str) -> bool {
        next_instance_action(self, tenant, name).is_some()
    }

    /// Rejects a client's spec if it would replace an instance, or turn a job into a template or a service, or back.
    pub fn check_tenancy(&self, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
        if spec.template_tenant().is_some() {
            return Err(Rejection::Invalid("only a server can create an instance".into()));
        }
        self.check_adds_no_reserved_name(tenant, spec)?;

        let Some(job) = self.job_named(tenant, &spec.name) else { return Ok(()) };
        check_not_instance(self, job, "change", "change the template, or choose another name")?;
        hooks::check_same_kind(self, job, spec)?;
        if self.is_template(job) == spec.is_template() {
            return Ok(());
        }
        Err(Rejection::Invalid(format!(
            "cannot add or remove `for_each_tenant` in the existing job `{}`; delete the job first, or choose another name",
            spec.name
        )))
    }
}

/// Returns the next change that a tenant's instance needs, or `None` if it matches its template.
fn next_instance_action(state: &State, tenant: TenantHandle, name: &str) -> Option<Action> {
    // The erasure of a tenant also removes its instances.
    if state.tenant(tenant).is_deleted() {
        return None;
    }

    let instance = state.instance_named(tenant, name);
    let Some(template) = state.template_for(tenant, name) else {
        // An instance that no template applies to is first stopped, and then deleted.
        let (instance, _) = instance?;
        if state.job(instance).enabled {
            return Some(Action::Stop(instance));
        }
        return Some(Action::Delete(instance));
    };

    let desired = state.job(template);
    let Some((instance, link)) = instance else {
        return desired.enabled.then_some(Action::Register { template });
    };
    let is_enabled = state.job(instance).enabled;

    // Pausing and stopping come first, so that they also reach an instance whose update is blocked.
    if link.paused != desired.pause.is_some() {
        return Some(Action::FollowPause { instance, template });
    }

    // The link names another job if the template was recreated or the tenant has a new parent. The instance
    // is then stopped first, and registered from the new template by the next action.
    if is_enabled && (!desired.enabled || link.job != template) {
        return Some(Action::Stop(instance));
    }

    let is_current = is_enabled && link.version == desired.version;
    if is_current || !desired.enabled {
        return None;
    }
    Some(Action::Register { template })
}

/// Returns the first name after `after` among a tenant's instances and its parent's templates.
pub(super) fn next_instance_name(state: &State, tenant: TenantHandle, after: &str) -> Option<String> {
    let next = |jobs: &OrdSet<(TenantHandle, String)>, owner: TenantHandle| {
        let rest = (Bound::Excluded((owner, after.to_owned())), Bound::Unbounded);
        jobs.range(rest).next().filter(|(found, _)| *found == owner).map(|(_, name)| name.clone())
    };

    let template = state.tenant(tenant).parent.and_then(|parent| next(state.index.templates(), parent));
    template.into_iter().chain(next(state.index.instances(), tenant)).min()
}

/// Rejects a request that only the template can make of an instance or its poller.
pub(super) fn check_not_instance(
    state: &State,
    job: JobHandle,
    verb: &str,
    remedy: &str,
) -> Result<(), Rejection> {
    let job = state.job(hooks::owner_of_poller(state, job).unwrap_or(job));
    let Some(parent) = state.spec(job.spec).template_tenant() else { return Ok(()) };

    let name = &job.name;
    let parent = &state.tenant(parent).name;
    Err(Rejection::Invalid(format!(
        "cannot {verb} job `{name}`: it is an instance of the template `{parent}/{name}`; {remedy}"
    )))
}

/// Rejects new runs of a deleted tenant, of a template, of a service, and of an instance that its template has stopped.
pub fn check_runnable(state: &State, handle: JobHandle) -> Result<(), Rejection> {
    let job = state.job(handle);
    let tenant = state.tenant(job.tenant);
    if tenant.is_deleted() {
        return Err(Rejection::UnknownTenant(tenant.name.clone()));
    }
    if state.is_template(handle) {
        return Err(not_runnable(&job.name));
    }
    if state.service(handle).is_some() {
        return Err(hooks::not_runnable(&job.name));
    }

    if job.enabled {
        return Ok(());
    }
    check_not_instance(state, handle, "run the stopped", "apply the template again")
}

pub(super) fn not_runnable(template: &str) -> Rejection {
    Rejection::Invalid(format!(
        "cannot run job `{template}`: it has `for_each_tenant`, so only its instances run; apply it, and use \
         `CHILD/{template}` with the name of a child tenant"
    ))
}
