//! Reconciles the instances of job templates (`docs/adr/0115`).
//!
//! A change to a template visits all children of its tenant, and a change to a tenant visits all of its parent's
//! templates. Each visit compares the current records, so visits can be repeated and reordered.

use std::mem;
use std::sync::Arc;

use berth_types::command::reply::Rejection;
use berth_types::command::{Command, PauseRequest, Submit};
use berth_types::id::{EntryId, JobHandle, TenantHandle};
use berth_types::job_spec::{CONNECTION_PREFIX, JobSpec, Tenancy};
use berth_types::model::{SpecRecord, TemplateLink, Timer, WorkItem};
use berth_types::time::{Millis, Timestamp};

use crate::State;
use crate::apply::Change;
use crate::apply::budget::Budget;
use crate::templates::Action;

/// The interval at which blocked instances are retried. It covers remedies that no single command announces, such as
/// memory that another tenant frees.
const RETRY_INTERVAL: Millis = Millis::from_secs(60);
/// The cost of comparing an instance with its template, in reads.
const COMPARISON_READS: usize = 8;
/// The cost of an [`Action`] in transitions, apart from the size of the spec.
const ACTION_TRANSITIONS: usize = 4;
/// Copying, checking and hashing this many bytes of a spec costs about as much as reading one record.
const SPEC_BYTES_PER_READ: u64 = 64;
/// The budget of a [`Forecast`], which is enough for thousands of instances of a small job.
const FORECAST_TRANSITIONS: usize = 50_000;

impl Change<'_> {
    /// Queues the reconciliation of a job's instances, if it is a template.
    pub(super) fn sync_instances_later(&mut self, job: JobHandle) {
        if self.state.is_template(job) {
            let job = self.state.job(job);
            let (tenant, name) = (job.tenant, Arc::new(job.name.clone()));
            self.enqueue_work(WorkItem::SyncTemplate { tenant, name, from: TenantHandle(0) });
        }
    }

    /// Queues the reconciliation of all instances that a tenant has or should have.
    pub(in crate::apply) fn sync_tenant_later(&mut self, tenant: TenantHandle) {
        if self.state.next_instance_name(tenant, "").is_some() {
            self.enqueue_work(WorkItem::SyncTenant { tenant, after: Arc::default() });
        }
    }

    /// Retries a tenant's blocked instances, if it has any, without waiting for their timer.
    pub(in crate::apply) fn retry_instances(&mut self, tenant: TenantHandle) {
        if self
            .state
            .tables
            .timers
            .get(&(self.next_instance_retry(), Timer::RetryInstances(tenant)))
            .is_some()
        {
            self.sync_tenant_later(tenant);
        }
    }

    /// Rounds up, so that all of a tenant's blocked instances share one timer.
    fn next_instance_retry(&self) -> Timestamp {
        Timestamp(self.now.0 - self.now.0 % RETRY_INTERVAL.0) + RETRY_INTERVAL
    }

    /// Visits one child. Passes over the same template merge in the queue when one catches up with another.
    pub(in crate::apply) fn sync_template(
        &mut self,
        tenant: TenantHandle,
        name: Arc<String>,
        from: TenantHandle,
    ) {
        let Some(child) = self.state.index.quotas.children_from(tenant, from).next() else { return };
        self.sync_instance(child, &name);
        self.enqueue_work(WorkItem::SyncTemplate { tenant, name, from: TenantHandle(child.0 + 1) });
    }

    /// Visits one template.
    pub(in crate::apply) fn sync_tenant(&mut self, tenant: TenantHandle, after: &str) {
        let Some(name) = self.state.next_instance_name(tenant, after) else { return };
        self.sync_instance(tenant, &name);
        self.enqueue_work(WorkItem::SyncTenant { tenant, after: Arc::new(name) });
    }

    fn sync_instance(&mut self, tenant: TenantHandle, name: &str) {
        self.spend_on_reads(COMPARISON_READS);
        if !self.state.is_instance_outdated(tenant, name) {
            return;
        }
        // The entry that happens to do this work can be anyone's.
        let actor = mem::replace(&mut self.actor, "the job's template".to_owned());
        match self.reconcile_instance(tenant, name) {
            // Another instance may have been blocked by its dependency on this one.
            Ok(()) => self.retry_instances(tenant),
            Err(_) => self.arm(self.next_instance_retry(), Timer::RetryInstances(tenant)),
        }
        self.actor = actor;
    }

    /// Performs actions until the instance matches its template. Each is needed at most once.
    fn reconcile_instance(&mut self, tenant: TenantHandle, name: &str) -> Result<(), Rejection> {
        while let Some(action) = self.state.next_instance_action(tenant, name) {
            self.spend_saturating(ACTION_TRANSITIONS);
            match action {
                Action::Register { template } => self.register_instance(tenant, name, template)?,
                Action::FollowPause { instance, template } => self.follow_pause(instance, template),
                Action::Stop(instance) => self.stop_with_poller(instance),
                Action::Delete(instance) => self.delete_idle_job(instance)?,
            }
        }
        Ok(())
    }

    fn register_instance(
        &mut self,
        tenant: TenantHandle,
        name: &str,
        template: JobHandle,
    ) -> Result<(), Rejection> {
        let child = self.state.tenant(tenant).name.clone();
        let previous = self.state.instance_named(tenant, name).map(|(_, link)| link);
        if previous.is_none() && self.state.job_named(tenant, name).is_some() {
            return Err(Rejection::InUse(format!(
                "tenant `{child}` has its own job `{name}`; delete that job, or add the tenant to \
                 `for_each_tenant.except`"
            )));
        }
        let source = self.state.job(template);
        let (parent, version, source) =
            (source.tenant, source.version, Arc::clone(self.state.spec(source.spec)));
        let spec = source.instantiate(parent, &child, name);
        let bytes = match &spec {
            Ok(spec) => SpecRecord::memory_of(spec),
            // Leave out the other tenants' values, which would make a pass over all tenants quadratic.
            Err(_) => SpecRecord::memory_of(&JobSpec { tenancy: Tenancy::Own, ..JobSpec::clone(&source) }),
        };
        self.spend_on_reads(usize::try_from(bytes / SPEC_BYTES_PER_READ).unwrap_or(usize::MAX));
        let spec = spec.map_err(Rejection::Invalid)?;
        check_references(self.state, tenant, &spec)?;
        self.register(submission(spec))?;

        let (paused, inherited_pause) =
            previous.map_or((false, false), |link| (link.paused, link.inherited_pause));
        let link = TemplateLink { job: template, version, paused, inherited_pause };
        let instance = self.resolve_job(&child, name)?;
        self.state.tables.jobs.update(instance, |job| job.template = Some(Arc::new(link)));
        Ok(())
    }

    /// Passes a template's pause or its end on to an instance. A pause that the tenant has set itself stays.
    fn follow_pause(&mut self, instance: JobHandle, template: JobHandle) {
        let (paused, job) = (self.state.job(template).pause.is_some(), self.state.job(instance));
        let inherits = paused && job.pause.is_none();
        if inherits {
            self.suspend(instance, PauseRequest { note: String::new(), until: None });
        } else if !paused && job.template.as_ref().is_some_and(|link| link.inherited_pause) {
            self.resume_job(instance, self.now);
        }
        self.update_template_link(instance, |link| (link.paused, link.inherited_pause) = (paused, inherits));
    }

    pub(super) fn update_template_link(&mut self, job: JobHandle, change: impl FnOnce(&mut TemplateLink)) {
        self.state.tables.jobs.update(job, |job| {
            if let Some(link) = &mut job.template {
                change(Arc::make_mut(link));
            }
        });
    }

    /// Rejects the deletion of a template if one of its instances could not be deleted.
    pub(super) fn check_instances_deletable(&self, template: JobHandle) -> Result<(), Rejection> {
        let state = &*self.state;
        if !state.is_template(template) {
            return Ok(());
        }
        let job = state.job(template);
        for child in state.index.quotas.children(job.tenant) {
            let Some((instance, _)) = state.instance_named(child, &job.name) else { continue };
            let (name, child) = (&job.name, &state.tenant(child).name);
            if state.index.active_runs_of(instance).next().is_some() {
                return Err(Rejection::InUse(format!(
                    "cannot delete job `{name}`: it has active runs in tenant `{child}`; wait for them, or cancel \
                     them in all tenants with `berth job stop {}/{name}`",
                    state.tenant(job.tenant).name
                )));
            }
            state.check_not_called(instance)?;
            // A downstream instance is covered by the same check of its template.
            if let Some(own) =
                state.downstream_of(instance).map(|job| state.job(job)).find(|job| job.template.is_none())
            {
                return Err(Rejection::JobHasDownstream(format!(
                    "job `{child}/{}` would never run again without job `{name}`",
                    own.name
                )));
            }
        }
        Ok(())
    }
}

/// Returns the tenant whose blocked instances a command may unblock.
pub(in crate::apply) fn tenant_to_retry(state: &State, command: &Command) -> Option<TenantHandle> {
    let (Command::SetSecret { tenant, .. }
    | Command::SetSemaphore { tenant, .. }
    | Command::SetCalendar { tenant, .. }
    | Command::DeleteJob { tenant, .. }) = command
    else {
        return None;
    };
    state.tenant_named(tenant)
}

/// Does for an instance what the leader's admission does for a spec that a client submits.
fn check_references(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    let secret = state.missing_secret(tenant, spec).map(|(_, name)| name);
    let missing = match &secret {
        Some(name) => Some(
            name.strip_prefix(CONNECTION_PREFIX)
                .map_or(("secret", name.as_str()), |name| ("connection", name)),
        ),
        None => state.missing_semaphore(tenant, spec).map(|name| ("semaphore", name)),
    };
    let Some((kind, name)) = missing else { return Ok(()) };
    Err(Rejection::Invalid(format!(
        "tenant `{0}` has no {kind} `{name}`; add it with `berth {kind} set {name} --tenant {0}`",
        spec.tenant
    )))
}

fn submission(spec: JobSpec) -> Submit {
    Submit {
        tenant: spec.tenant.clone(),
        job: spec.name.clone(),
        spec: Some(Arc::new(spec)),
        ..Submit::default()
    }
}

/// Returns why a tenant's instance with this name cannot be created, changed or deleted now.
pub fn instance_error(state: &State, tenant: TenantHandle, name: &str) -> Option<Rejection> {
    state.next_instance_action(tenant, name)?;
    dry_run(&mut state.clone()).reconcile_instance(tenant, name).err()
}

/// What would happen to the instances if a template were submitted.
#[derive(Debug)]
pub struct Forecast {
    pub blocked: Vec<(TenantHandle, Rejection)>,
    /// The number of children that were not checked, because the forecast had used up its budget.
    pub unchecked: usize,
}

/// Submits a template to a copy of the state, and reconciles its instances there.
///
/// # Errors
/// Fails if the template itself would be rejected.
pub fn forecast_instances(state: &State, template: &JobSpec) -> Result<Forecast, Rejection> {
    let mut children = state.index.quotas.children(state.resolve_tenant(&template.tenant)?);
    let mut copy = state.clone();
    let mut change = dry_run(&mut copy);
    change.budget = Budget::new(FORECAST_TRANSITIONS);
    // Clients validate a spec before they upload its files.
    change.submit(submission(JobSpec { upload: None, ..template.clone() }))?;
    let mut blocked = Vec::new();
    while change.try_spend()
        && let Some(child) = children.next()
    {
        blocked.extend(change.reconcile_instance(child, &template.name).err().map(|error| (child, error)));
    }
    Ok(Forecast { blocked, unchecked: children.count() })
}

fn dry_run(copy: &mut State) -> Change<'_> {
    Change::new(copy, EntryId { term: 0, index: 0 }, String::new())
}
