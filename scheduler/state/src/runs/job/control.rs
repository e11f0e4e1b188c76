//! The `PauseJob` and `DeleteJob` commands.
//!
//! A job is deleted in two stages, because its finished runs still refer to its record. `remove_job` frees
//! the name, ends the triggers and shrinks the record to a tombstone. `purge_deleted_job` is called whenever
//! a reference goes away, and removes the tombstone with the last one.
//!
//! A job template has a derived job in each child tenant. `sync_instances_later` passes a pause or deletion
//! on to those, and does nothing for other jobs.

use std::sync::Arc;

use crate::runs::successes::delete_successes;
use berth_types::command::PauseRequest;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::JobHandle;
use berth_types::job_spec::{JobSpec, Metadata, Tenancy};
use berth_types::model::{Pause, Timer};
use berth_types::time::Timestamp;

use super::after::{check_no_downstream_jobs, check_not_called};
use super::versions::delete_versions;
use super::{enable_job, replace_spec};
use crate::hooks;
use crate::runs::admission::admit::{ALL_DATES, wake_job};
use crate::runs::ledger::delete_ledger;
use crate::runs::outcomes::record::delete_other_outcomes;
use crate::runs::outcomes::spans::delete_spans;
use crate::runs::records::update_schedule;
use crate::runs::specs::release_spec;
use crate::runs::tables;
use crate::runs::templates::check_not_instance;
use crate::runs::templates::instances::{
    check_instances_deletable, sync_instances_later, update_template_link,
};
use crate::store::Change;

/// Pauses a job, or resumes a paused or stopped one if `pause` is `None`.
///
/// During a pause, runs in progress continue, waiting runs do not start, and scheduled times are not run.
pub(crate) fn pause_job(
    cx: &mut Change<'_>,
    tenant: &str,
    job: &str,
    pause: Option<PauseRequest>,
) -> Result<Reply, Rejection> {
    let job = resolve_job(cx, tenant, job)?;
    if cx.state.service(job).is_some() {
        return Err(Rejection::Invalid(
            "cannot pause or resume a service; use `berth service stop` and `apply`".into(),
        ));
    }

    match pause {
        Some(PauseRequest { until: Some(until), .. }) if until <= cx.now => Err(Rejection::Invalid(format!(
            "cannot pause until {}: that time is in the past",
            until.rfc3339()
        ))),
        Some(request) => {
            suspend(cx, job, request);

            // The pause is now the job's own, so resuming its template, if it has one, must not end it.
            update_template_link(cx, job, |link| link.inherited_pause = false);
            Ok(Reply::Done)
        }
        None => {
            if !cx.state.job(job).enabled {
                enable_job(cx, job)?;
            }
            resume_job(cx, job, cx.now);
            Ok(Reply::Done)
        }
    }
}

/// Starts a pause, or replaces the current one while keeping its start time.
pub(in crate::runs) fn suspend(cx: &mut Change<'_>, handle: JobHandle, request: PauseRequest) {
    let PauseRequest { note, until } = request;
    let since = cx.state.job(handle).pause.as_ref().map_or(cx.now, |earlier| earlier.since);
    disarm_resume_timer(cx, handle);
    let schedule = cx.state.spec(cx.state.job(handle).spec).schedule.clone();
    hooks::end_schedule(cx, handle, schedule.as_ref());

    let by = cx.actor.clone();
    tables::jobs::update(cx.state, handle, |job| {
        job.pause = Some(Arc::new(Pause { by, note, since, until }));
    });
    if let Some(until) = until {
        cx.arm(until, Timer::Resume(handle));
    }

    hooks::wake_downstream(cx, handle, ALL_DATES);
    sync_instances_later(cx, handle);
    cx.emit(StateEvent::JobPaused(handle));
}

/// Resumes a job's schedule from the end of its pause, which may be well in the past if no server was
/// running then.
pub(crate) fn end_pause(cx: &mut Change<'_>, handle: JobHandle) {
    let pause = cx.state.tables.jobs().get(handle).and_then(|job| job.pause.clone());
    if let Some(until) = pause.and_then(|pause| pause.until) {
        resume_job(cx, handle, until);
    }
}

/// Resumes a paused job's schedule with the first scheduled time after `from`.
pub(in crate::runs) fn resume_job(cx: &mut Change<'_>, handle: JobHandle, from: Timestamp) {
    if cx.state.tables.jobs().get(handle).is_none_or(|job| job.pause.is_none()) {
        return;
    }

    disarm_resume_timer(cx, handle);
    tables::jobs::update(cx.state, handle, |job| job.pause = None);
    hooks::pause_ended(cx, handle, from);

    wake_job(cx, handle);
    sync_instances_later(cx, handle);
    cx.emit(StateEvent::JobPaused(handle));
}

fn disarm_resume_timer(cx: &mut Change<'_>, handle: JobHandle) {
    if let Some(until) = cx.state.job(handle).pause.as_ref().and_then(|pause| pause.until) {
        cx.disarm(until, Timer::Resume(handle));
    }
}

/// Deletes a job that has no active runs. The name can be reused immediately, and the record is removed
/// along with the job's last run.
pub(crate) fn delete_job(cx: &mut Change<'_>, tenant: &str, name: &str) -> Result<Reply, Rejection> {
    let handle = resolve_job(cx, tenant, name)?;
    let remedy = "add the tenant to `for_each_tenant.except` there, or move it out of its parent";
    check_not_instance(cx.state, handle, "delete", remedy)?;
    check_instances_deletable(cx, handle)?;
    if cx.state.instances_of(handle).next().is_some() {
        return Err(Rejection::InUse(format!(
            "cannot delete service `{name}`: it still has instances; run `berth service stop {name}` first"
        )));
    }

    delete_idle_job(cx, handle)?;
    Ok(Reply::Done)
}

pub(in crate::runs) fn delete_idle_job(cx: &mut Change<'_>, handle: JobHandle) -> Result<(), Rejection> {
    let active = cx.state.index.active_runs_of(handle).count() as u64;
    if active > 0 {
        let job = cx.state.job(handle);
        let tenant = &cx.state.tenant(job.tenant).name;
        let name = &job.name;
        return Err(Rejection::JobBusy { job: format!("{tenant}/{name}"), runs: active });
    }
    check_no_downstream_jobs(cx, handle)?;
    check_not_called(cx.state, handle)?;

    hooks::deleting_job(cx, handle);
    sync_instances_later(cx, handle);
    remove_job(cx, handle);
    Ok(())
}

pub(crate) fn remove_job(cx: &mut Change<'_>, handle: JobHandle) {
    disarm_resume_timer(cx, handle);
    let job = cx.state.job(handle);
    let schedule = cx.state.spec(job.spec).schedule.clone();
    let tenant = job.tenant;
    hooks::end_schedule(cx, handle, schedule.as_ref());
    update_schedule(cx, handle, |job| job.superseded.clear());

    cx.state.index.refund_job(&cx.state.tables, handle);
    tables::jobs::update(cx.state, handle, |job| {
        job.enabled = false;
        job.deleted = true;
        job.pause = None;
    });

    let spec = Arc::clone(cx.state.spec(cx.state.job(handle).spec));
    cx.state.index.remove_dependencies(tenant, handle, &spec);
    hooks::job_deleted(cx, handle);
    cx.emit(StateEvent::JobDeleted(handle));

    shrink_deleted_job(cx, handle);
    purge_deleted_job(cx, handle);
}

/// Frees what a deleted job no longer needs. Its record can stay for months, and counts toward no share.
fn shrink_deleted_job(cx: &mut Change<'_>, handle: JobHandle) {
    delete_versions(cx, handle);
    delete_outcomes(cx, handle);

    // Keep the spec while the job has unfinished runs. That happens only to a poller (the companion job that
    // watches for another job's trigger events), whose spec is small.
    if cx.state.index.active_runs_of(handle).next().is_some() {
        return;
    }

    let before = cx.state.job(handle).spec;
    let empty = JobSpec {
        tenancy: Tenancy::Own,
        metadata: Metadata::default(),
        tasks: Vec::new(),
        params: Vec::new(),
        schedule: None,
        after: None,
        notify: None,
        data: None,
        events: None,
        upload: None,
        service: None,
        ..JobSpec::clone(cx.state.spec(before))
    };
    let spec = replace_spec(cx, before, &Arc::new(empty));
    tables::jobs::update(cx.state, handle, |job| {
        job.spec = spec;
        job.past_schedules = Vec::new();
    });
}

fn delete_outcomes(cx: &mut Change<'_>, handle: JobHandle) {
    let of_job = (handle, Timestamp(0))..=(handle, Timestamp::MAX);
    let keys: Vec<_> = cx.state.tables.outcomes().range(of_job).map(|(key, _)| *key).collect();
    cx.spend_saturating(keys.len());
    for key in &keys {
        tables::outcomes::remove(cx.state, key);
    }

    for is_old in [false, true] {
        cx.state.index.runs.outcomes_of_job.remove(&(handle, is_old));
    }
    delete_other_outcomes(cx, handle);
    delete_spans(cx, handle);
    delete_ledger(cx, handle);
    delete_successes(cx, handle);
}

/// Removes the record of a deleted job once nothing references it.
pub(crate) fn purge_deleted_job(cx: &mut Change<'_>, handle: JobHandle) {
    let Some(job) = cx.state.tables.jobs().get(handle) else { return };
    if !job.deleted {
        return;
    }

    let index = &cx.state.index;
    let is_referenced = index.runs_of(handle).next().is_some()
        || index.compacting_runs_of(handle).next().is_some()
        || index.summaries_of(handle).next().is_some()
        || cx.state.tables.key_spaces().get(&handle).is_some();
    if is_referenced {
        return;
    }

    let spec = job.spec;
    delete_outcomes(cx, handle);
    tables::jobs::remove(cx.state, handle);
    release_spec(cx.state, spec);
}

pub(crate) fn resolve_job(cx: &Change<'_>, tenant: &str, job: &str) -> Result<JobHandle, Rejection> {
    let owner = cx.state.resolve_tenant(tenant)?;
    let unknown = || Rejection::UnknownJob { tenant: tenant.to_owned(), job: job.to_owned() };
    cx.state.job_named(owner, job).ok_or_else(unknown)
}
