//! Reconciles the instances of job templates (`docs/design/jobs.md#job-templates`).
//!
//! A template is a job with `for_each_tenant`, and an instance is the copy of it that each child tenant runs.
//! There can be thousands, so a queued work item updates one instance and then enqueues itself for the next.
//! An instance is "blocked" if its update is rejected, for example because its tenant lacks a secret. That
//! does not hold up the others, and a timer retries it.
//!
//! A change to a template visits all children of its tenant, and a change to a tenant visits all of its parent's
//! templates. Each visit compares the current records, so visits can be repeated and reordered.

use std::mem;
use std::sync::Arc;

use berth_types::command::reply::Rejection;
use berth_types::command::{Command, PauseRequest, Submit};
use berth_types::id::{EntryId, JobHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, Tenancy};
use berth_types::model::{SpecRecord, TemplateLink, Timer, WorkItem};
use berth_types::time::{Millis, Timestamp};

use super::{Action, next_instance_action, next_instance_name};
use crate::State;
use crate::runs::job::after::{check_not_called, dependents_of};
use crate::runs::job::control::{delete_idle_job, resolve_job, resume_job, suspend};
use crate::runs::job::{register, stop_with_poller, submit};
use crate::runs::tables;
use crate::store::{Budget, Change};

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

/// Queues the reconciliation of a job's instances, if it is a template.
pub(in crate::runs) fn sync_instances_later(cx: &mut Change<'_>, job: JobHandle) {
    if cx.state.is_template(job) {
        let job = cx.state.job(job);
        let tenant = job.tenant;
        let name = Arc::new(job.name.clone());
        cx.enqueue_work(WorkItem::SyncTemplate { tenant, name, from: TenantHandle(0) });
    }
}

/// Queues the reconciliation of all instances that a tenant has or should have.
pub(crate) fn sync_tenant_later(cx: &mut Change<'_>, tenant: TenantHandle) {
    if next_instance_name(cx.state, tenant, "").is_some() {
        cx.enqueue_work(WorkItem::SyncTenant { tenant, after: Arc::default() });
    }
}

/// Retries a tenant's blocked instances, if it has any, without waiting for their timer.
pub(crate) fn retry_instances(cx: &mut Change<'_>, tenant: TenantHandle) {
    let timer = (next_instance_retry(cx), Timer::RetryInstances(tenant));
    let has_blocked_instances = cx.state.tables.timers().get(&timer).is_some();
    if has_blocked_instances {
        sync_tenant_later(cx, tenant);
    }
}

/// Returns the next multiple of `RETRY_INTERVAL`, so that all of a tenant's blocked instances share one
/// timer.
fn next_instance_retry(cx: &Change<'_>) -> Timestamp {
    Timestamp(cx.now.0 - cx.now.0 % RETRY_INTERVAL.0) + RETRY_INTERVAL
}

/// Reconciles a template's instance in the first child at or after `from`, and enqueues the next child.
///
/// The queue is a set, so two passes over the same template merge when one catches up with the other.
pub(crate) fn sync_template(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    name: Arc<String>,
    from: TenantHandle,
) {
    let Some(child) = cx.state.index.quotas.children_from(tenant, from).next() else { return };
    sync_instance(cx, child, &name);
    cx.enqueue_work(WorkItem::SyncTemplate { tenant, name, from: TenantHandle(child.0 + 1) });
}

/// Reconciles the tenant's first instance whose name sorts after `after`, and enqueues the next.
pub(crate) fn sync_tenant(cx: &mut Change<'_>, tenant: TenantHandle, after: &str) {
    let Some(name) = next_instance_name(cx.state, tenant, after) else { return };
    sync_instance(cx, tenant, &name);
    cx.enqueue_work(WorkItem::SyncTenant { tenant, after: Arc::new(name) });
}

fn sync_instance(cx: &mut Change<'_>, tenant: TenantHandle, name: &str) {
    cx.spend_on_reads(COMPARISON_READS);
    if !cx.state.is_instance_outdated(tenant, name) {
        return;
    }

    // Work items run as part of any log entry, so do not attribute these changes to that entry's author.
    let actor = mem::replace(&mut cx.actor, "the job's template".to_owned());
    match reconcile_instance(cx, tenant, name) {
        // Another instance may have been blocked by its dependency on this one.
        Ok(()) => retry_instances(cx, tenant),
        Err(_) => cx.arm(next_instance_retry(cx), Timer::RetryInstances(tenant)),
    }
    cx.actor = actor;
}

/// Performs actions until the instance matches its template. Each is needed at most once.
fn reconcile_instance(cx: &mut Change<'_>, tenant: TenantHandle, name: &str) -> Result<(), Rejection> {
    while let Some(action) = next_instance_action(cx.state, tenant, name) {
        cx.spend_saturating(ACTION_TRANSITIONS);
        match action {
            Action::Register { template } => register_instance(cx, tenant, name, template)?,
            Action::FollowPause { instance, template } => follow_pause(cx, instance, template),
            Action::Stop(instance) => stop_with_poller(cx, instance),
            Action::Delete(instance) => delete_idle_job(cx, instance)?,
        }
    }
    Ok(())
}

fn register_instance(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    name: &str,
    template: JobHandle,
) -> Result<(), Rejection> {
    let child = cx.state.tenant(tenant).name.clone();
    let previous = cx.state.instance_named(tenant, name).map(|(_, link)| link);
    if previous.is_none() && cx.state.job_named(tenant, name).is_some() {
        return Err(Rejection::InUse(format!(
            "tenant `{child}` has its own job `{name}`; delete that job, or add the tenant to \
                 `for_each_tenant.except`"
        )));
    }

    let source = cx.state.job(template);
    let parent = source.tenant;
    let version = source.version;
    let source = Arc::clone(cx.state.spec(source.spec));
    let spec = source.instantiate(parent, &child, name);

    let bytes = match &spec {
        Ok(spec) => SpecRecord::memory_of(spec),
        // Charge for the template instead, but without `for_each_tenant`. That has parameter values for all
        // children, so measuring it for each child would be quadratic.
        Err(_) => SpecRecord::memory_of(&JobSpec { tenancy: Tenancy::Own, ..JobSpec::clone(&source) }),
    };
    cx.spend_on_reads(usize::try_from(bytes / SPEC_BYTES_PER_READ).unwrap_or(usize::MAX));

    let spec = spec.map_err(Rejection::Invalid)?;
    check_references(cx.state, tenant, &spec)?;
    register(cx, submission(spec))?;

    let paused = previous.as_ref().is_some_and(|link| link.paused);
    let inherited_pause = previous.is_some_and(|link| link.inherited_pause);
    let link = TemplateLink { job: template, version, paused, inherited_pause };
    let instance = resolve_job(cx, &child, name)?;
    tables::jobs::update(cx.state, instance, |job| job.template = Some(Arc::new(link)));
    Ok(())
}

/// Passes a template's pause or its end on to an instance. A pause that the tenant has set itself stays.
fn follow_pause(cx: &mut Change<'_>, instance: JobHandle, template: JobHandle) {
    let paused = cx.state.job(template).pause.is_some();
    let job = cx.state.job(instance);
    let inherits = paused && job.pause.is_none();
    if inherits {
        suspend(cx, instance, PauseRequest { note: String::new(), until: None });
    } else if !paused && job.template.as_ref().is_some_and(|link| link.inherited_pause) {
        resume_job(cx, instance, cx.now);
    }

    update_template_link(cx, instance, |link| {
        link.paused = paused;
        link.inherited_pause = inherits;
    });
}

pub(in crate::runs) fn update_template_link(
    cx: &mut Change<'_>,
    job: JobHandle,
    change: impl FnOnce(&mut TemplateLink),
) {
    tables::jobs::update(cx.state, job, |job| {
        if let Some(link) = &mut job.template {
            change(Arc::make_mut(link));
        }
    });
}

/// Rejects the deletion of a template if one of its instances could not be deleted.
pub(in crate::runs) fn check_instances_deletable(
    cx: &Change<'_>,
    template: JobHandle,
) -> Result<(), Rejection> {
    let state = &*cx.state;
    if !state.is_template(template) {
        return Ok(());
    }

    let job = state.job(template);
    for child in state.index.quotas.children(job.tenant) {
        let Some((instance, _)) = state.instance_named(child, &job.name) else { continue };
        let name = &job.name;
        let child = &state.tenant(child).name;
        if state.index.active_runs_of(instance).next().is_some() {
            return Err(Rejection::InUse(format!(
                "cannot delete job `{name}`: it has active runs in tenant `{child}`; wait for them, or cancel \
                     them in all tenants with `berth job stop {}/{name}`",
                state.tenant(job.tenant).name
            )));
        }
        check_not_called(state, instance)?;

        // A downstream instance is covered by the same check of its template.
        let mut dependents = dependents_of(state, instance).map(|job| state.job(job));
        if let Some(own) = dependents.find(|job| job.template.is_none()) {
            return Err(Rejection::JobHasDownstream(format!(
                "job `{child}/{}` would never run again without job `{name}`",
                own.name
            )));
        }
    }
    Ok(())
}

/// Returns the tenant whose blocked instances a command may unblock.
pub(crate) fn tenant_to_retry(state: &State, command: &Command) -> Option<TenantHandle> {
    let (Command::SetSecret { tenant, .. }
    | Command::SetSemaphore { tenant, .. }
    | Command::SetVariable { tenant, .. }
    | Command::SetCalendar { tenant, .. }
    | Command::DeleteJob { tenant, .. }) = command
    else {
        return None;
    };
    state.tenant_named(tenant)
}

/// Checks that the tenant has the secrets, connections, variables and semaphores that an instance uses. The leader
/// checks that for a client's spec before proposing it, but instances are created inside the state machine.
fn check_references(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    let secret = || {
        let (position, name) = state.missing_secret(tenant, spec)?;
        let poller = spec.poller().map(|poller| poller.tasks).unwrap_or_default();
        state.secret_of_task(tenant, spec.tasks.iter().chain(&poller).nth(position)?, &name).err()
    };
    let semaphore =
        || Some(state.describe_missing(tenant, "semaphore", state.missing_semaphore(tenant, spec)?));
    let variable =
        || Some(state.describe_missing(tenant, "variable", &state.missing_variable(tenant, spec)?));
    secret().or_else(semaphore).or_else(variable).map_or(Ok(()), |message| Err(Rejection::Invalid(message)))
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
    next_instance_action(state, tenant, name)?;
    reconcile_instance(&mut dry_run(&mut state.clone()), tenant, name).err()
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
    let mut cx = dry_run(&mut copy);
    cx.budget = Budget::new(FORECAST_TRANSITIONS);

    // Clients validate a spec before they upload its files.
    submit(&mut cx, submission(JobSpec { upload: None, ..template.clone() }))?;

    let mut blocked = Vec::new();
    while cx.try_spend()
        && let Some(child) = children.next()
    {
        if let Err(error) = reconcile_instance(&mut cx, child, &template.name) {
            blocked.push((child, error));
        }
    }
    Ok(Forecast { blocked, unchecked: children.count() })
}

fn dry_run(copy: &mut State) -> Change<'_> {
    Change::new(copy, EntryId { term: 0, index: 0 }, String::new())
}
