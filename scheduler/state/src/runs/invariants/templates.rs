//! Invariants of job templates and their instances.
//!
//! A template is a job with `for_each_tenant`. It never runs itself. Instead, each child tenant gets a job
//! derived from it, called an instance. Queued work items update the instances one at a time, so an instance
//! may lag behind its template, but must never be forgotten. The property tests and the simulation run these
//! checks.

use std::iter::successors;

use berth_types::model::{Timer, WorkItem};

use crate::State;
use crate::runs::templates::next_instance_name;
use crate::store::{Check, ensure};

pub(super) fn templates_never_run(state: &State) -> Check {
    for (handle, job) in state.tables.jobs().iter().filter(|(handle, _)| state.is_template(*handle)) {
        let is_inert = job.due_at().is_none()
            && state.index.runs_of(handle).next().is_none()
            && state.event_queue(handle).is_none()
            && state.dataset_of(handle).is_none();
        ensure("a template has no runs or triggers", is_inert, || format!("{job:?}"))?;
    }
    Ok(())
}

/// Checks that an instance with its template's version has the spec that was derived for its own tenant.
pub(super) fn instances_match_their_version(state: &State) -> Check {
    for (handle, job) in state.tables.jobs().iter().filter(|(_, job)| !job.deleted) {
        let is_linked = state.spec(job.spec).template_tenant().is_some() == job.template.is_some();
        ensure("exactly the instances have a template", is_linked, || format!("{job:?}"))?;

        if let Some(link) = &job.template
            && let Some(template) = state.tables.jobs().get(link.job)
            && !template.deleted
            && template.version == link.version
        {
            let child = &state.tenant(job.tenant).name;
            let derived = state.spec(template.spec).instantiate(template.tenant, child, &template.name);
            ensure("an instance matches its template", derived == Ok(state.spec_of(handle)), || {
                format!("{job:?}")
            })?;
        }
    }
    Ok(())
}

/// Checks that no change is lost: a work item or a timer leads to every instance that differs from its template.
pub(super) fn outdated_instances_are_revisited(state: &State) -> Check {
    for (&child, record) in state.tables.tenants().iter() {
        // Both kinds of work item advance through a list, and only help if they have yet to reach the instance.
        let is_sync_queued = |job: &String| {
            state.tables.work_items().iter().any(|((_, item), ())| match item {
                WorkItem::SyncTemplate { tenant, name, from } => {
                    record.parent == Some(*tenant) && **name == *job && *from <= child
                }
                WorkItem::SyncTenant { tenant, after } => *tenant == child && **after < *job,
                _ => false,
            })
        };

        let names =
            successors(next_instance_name(state, child, ""), |name| next_instance_name(state, child, name));
        for job in names.filter(|name| state.is_instance_outdated(child, name)) {
            let is_queued = is_sync_queued(&job);
            let is_retried = || {
                state.tables.timers().iter().any(|((_, timer), ())| *timer == Timer::RetryInstances(child))
            };
            ensure("an outdated instance is revisited", is_queued || is_retried(), || {
                format!("{}/{job}", record.name)
            })?;
        }
    }
    Ok(())
}
