//! Job definitions. `Submit` and `StopJob` are here; the submodules pause and delete jobs, validate upstream jobs and
//! retain versions.
//!
//! A job is a named, versioned spec. What `Submit` does depends on which of its fields are set:
//!
//! - `spec` alone applies the spec: it creates the job or a new version, and activates its triggers.
//! - `start` alone starts a run of the existing job.
//! - Both run the spec to try it out. A job that is created this way is a "draft", whose schedule and other
//!   triggers stay inactive until it is applied.
//!
//! Stopping a job clears `enabled`, ends its schedule and cancels its runs. A job that is triggered by
//! external events has a "poller", a companion job that watches for them, which is registered and stopped
//! along with it.

pub mod after;
pub(super) mod control;
mod versions;

use std::sync::Arc;

use berth_types::command::Submit;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, RunHandle, SpecHandle, TenantHandle};
use berth_types::job_spec;
use berth_types::job_spec::{JobSpec, Schedule, Values};
use berth_types::model::{Author, Job, OutcomeKind, PastSchedule, RunCause, SpecRecord, Stopping, Timer};
use berth_types::time::{Millis, Timestamp};

use self::after::check_after;
use self::control::resolve_job;
use self::versions::{current_version, record_source, record_version};
use super::admission::admit::{ALL_DATES, fill_free_slots, retime, wake_job};
use super::charges::{check_queue_limit, check_room_for_run};
use super::ledger::{apply_to_ledger, resume_owed_dates, take_held_requests};
use super::run::kill::kill_attempts_of;
use super::run::stop::{Termination, terminate_run};
use super::run::{RunRequest, check_run_capacity, dated_request, request_run};
use super::specs::{intern_spec, new_classes, release_spec};
use super::templates::check_not_instance;
use super::templates::instances::sync_instances_later;
use super::volumes::check_volumes;
use super::{tables, templates};
use crate::cluster::Quota;
use crate::injected_bugs::crash_if_poison;
use crate::store::{Change, SharedResource};
use crate::{State, cluster, hooks, store};

/// Maximum number of old schedules retained per job. A replaced schedule is retained until all of its due
/// times have been run or skipped.
const SUPERSEDED_MAX: usize = 64;
/// Maximum number of past schedules retained per job, to tell which times were scheduled.
const PAST_SCHEDULES_MAX: usize = 10;

impl State {
    /// Returns true if a job has triggers that start no runs, because it has never been applied (`docs/design/jobs.md#drafts`).
    pub fn has_inactive_triggers(&self, job: JobHandle) -> bool {
        let job = self.job(job);
        job.draft && self.spec(job.spec).has_triggers()
    }
}

pub(crate) fn submit(cx: &mut Change<'_>, submit: Submit) -> Result<Reply, Rejection> {
    if let Some(spec) = &submit.spec {
        cx.state.check_tenancy(cx.state.resolve_tenant(&submit.tenant)?, spec)?;
        if spec.service.is_some() && submit.start.is_some() {
            return Err(hooks::not_runnable(&submit.job));
        }
        if spec.is_template() && submit.start.is_some() {
            return Err(templates::not_runnable(&submit.job));
        }
        if submit.start.is_some() {
            check_not_deployed(cx, spec)?;
        }
    }

    register(cx, submit)
}

/// Rejects a spec that is only being tried if it would replace a job that has been applied.
fn check_not_deployed(cx: &Change<'_>, spec: &JobSpec) -> Result<(), Rejection> {
    let job = cx.state.tenant_named(&spec.tenant).and_then(|tenant| cx.state.job_named(tenant, &spec.name));
    if job.is_some_and(|job| !cx.state.job(job).draft && cx.state.spec_of(job) != *spec) {
        return Err(Rejection::InUse(format!(
            "cannot run this spec: it would replace job `{}`, which is deployed; to try it, give it another \
                 name, and to replace the job, apply it",
            spec.name
        )));
    }
    Ok(())
}

/// Returns whether a submission leaves a stopped job stopped. Deploying a whole directory or starting one run says
/// nothing about whether this job should fire again, whereas applying its own spec does.
fn stays_stopped(cx: &Change<'_>, handle: JobHandle, spec: &JobSpec, submit: &Submit) -> bool {
    let job = cx.state.job(handle);
    let is_incidental = submit.source.is_some() || (submit.start.is_some() && !job.draft);
    // A service cannot roll out a new version while it is stopped.
    !job.enabled && is_incidental && (spec.service.is_none() || cx.state.spec_of(handle) == *spec)
}

/// Starts a stopped job again.
fn enable_job(cx: &mut Change<'_>, job: JobHandle) -> Result<(), Rejection> {
    check_not_instance(cx.state, job, "resume", "resume the template")?;
    let spec = Arc::new(cx.state.spec_of(job));
    hooks::check_not_poller(cx, &spec)?;

    cx.atomically(|cx| {
        update_job(cx, job, &spec, true);
        hooks::sync_event_queue(cx, &spec)
    })?;

    hooks::job_resumed(cx, job);
    sync_instances_later(cx, job);
    Ok(())
}

/// Registers a client's job or an instance, with its event queue and poller.
pub(super) fn register(cx: &mut Change<'_>, submit: Submit) -> Result<Reply, Rejection> {
    let Some(spec) = submit.spec.clone() else { return register_and_start(cx, submit) };
    hooks::check_not_poller(cx, &spec)?;

    let register = |cx: &mut Change<'_>| {
        let reply = register_and_start(cx, submit)?;
        hooks::sync_event_queue(cx, &spec)?;
        Ok(reply)
    };
    // Errors in the spec's `data` and `events` can only be detected after the job has been added, so be
    // ready to roll back.
    if spec.data.is_some() || spec.events.is_some() { cx.atomically(register) } else { register(cx) }
}

/// Validates a submission, stores its spec if it has one, and starts its run if it asks for one.
pub(crate) fn register_and_start(cx: &mut Change<'_>, mut submit: Submit) -> Result<Reply, Rejection> {
    let tenant = cx.state.resolve_tenant(&submit.tenant)?;
    let existing = cx.state.job_named(tenant, &submit.job);
    check_submission(cx, tenant, existing, &submit)?;

    let before = existing.map(|job| current_version(cx.state, job));

    // A run that comes with its spec is pinned to it. Others move to the latest version while they wait.
    let pinned = submit.spec.is_some();
    let is_apply = pinned && submit.start.is_none();
    let (job, mut changed) = match (existing, submit.spec.take()) {
        (None, Some(spec)) => {
            let is_draft = !is_apply;
            let job = add_job(cx, tenant, &spec, std::mem::take(&mut submit.note), is_draft);
            (job, true)
        }
        (Some(job), Some(spec)) => {
            let enabled = !stays_stopped(cx, job, &spec, &submit);
            let changed = update_job(cx, job, &spec, enabled);
            let is_chosen = !cx.state.is_at_level_1() && !submit.is_rollback;
            if cx.state.job(job).has_chosen_overlap != is_chosen {
                tables::jobs::update_unindexed(cx.state, job, |job| job.has_chosen_overlap = is_chosen);
            }
            (job, changed)
        }
        (Some(job), None) => (job, false),
        (None, None) => unreachable!("rejected above"),
    };
    if is_apply && cx.state.job(job).draft {
        changed |= activate_draft(cx, job);
    }

    if changed {
        hooks::begin_rollout(cx, job, before.as_ref().map(|(_, version)| &*version.spec));
    }
    if let Some((number, version)) = before {
        record_version(cx, job, number, version, std::mem::take(&mut submit.note));
    }
    if let Some(source) = submit.source.take() {
        record_source(cx, job, source);
    }

    crash_if_poison(&submit.job);
    if changed {
        sync_instances_later(cx, job);
    }
    if changed || submit.facts.is_some() {
        hooks::declare_data(cx, job, submit.facts.take().unwrap_or_default())?;
    }

    let run = submit.start.map(|key| {
        let Submit { params, no_downstream, force: forced, .. } = submit;
        let mut request = dated_request(cx, job, RunCause::Manual(key), submit.as_of);
        request.ad_hoc |= submit.ad_hoc;
        let started_by = Some(cx.actor.clone());
        request_run(cx, job, RunRequest { started_by, params, no_downstream, forced, pinned, ..request })
    });

    Ok(Reply::Submitted { job, version: cx.state.job(job).version, changed, run })
}

/// Makes the checks that need no change to the state. `existing` is the job that already has the submitted name.
fn check_submission(
    cx: &Change<'_>,
    tenant: TenantHandle,
    existing: Option<JobHandle>,
    submit: &Submit,
) -> Result<(), Rejection> {
    if let Some(spec) = &submit.spec {
        if spec.tenant != submit.tenant || spec.name != submit.job {
            return Err(Rejection::Invalid(
                "the tenant or job name in the spec does not match the request".into(),
            ));
        }
        check_spec(cx, tenant, existing, spec)?;
    }

    if existing.is_none() && submit.spec.is_none() {
        return Err(Rejection::UnknownJob { tenant: submit.tenant.clone(), job: submit.job.clone() });
    }
    if submit.start.is_some() {
        check_start(cx, tenant, existing, submit)?;
    }

    if existing.is_some_and(|job| cx.state.job(job).superseded.len() >= SUPERSEDED_MAX) {
        let message = "replaced schedules that still have pending runs".into();
        return Err(Rejection::Full { what: message, limit: SUPERSEDED_MAX as u64 });
    }
    Ok(())
}

/// Checks a spec against its tenant's limits, and against the jobs, uploads, calendars and volumes that it names.
fn check_spec(
    cx: &Change<'_>,
    tenant: TenantHandle,
    existing: Option<JobHandle>,
    spec: &JobSpec,
) -> Result<(), Rejection> {
    check_fits_limit(cx, tenant, spec)?;
    check_room_for_spec(cx, tenant, spec)?;
    check_after(cx, tenant, existing, spec)?;
    hooks::check_service_spec(cx.state, tenant, spec)?;
    cluster::check_upload(cx.state, spec.template_tenant().unwrap_or(tenant), spec)?;
    cx.state.check_calendar(tenant, spec)?;
    check_volumes(cx, tenant, spec)?;
    if let Some(job) = existing
        && !cx.state.is_at_level_1()
    {
        cx.state.check_pending_events(job, spec)?;
    }

    let starts_automatically = (spec.schedule.is_some() || spec.after.is_some()) && !spec.is_template();
    if starts_automatically && let Some(error) = job_spec::params_error(&spec.params, &Values::new()) {
        return Err(Rejection::Invalid(format!(
            "{error}. This job's runs start automatically, so give the parameter a default instead"
        )));
    }
    Ok(())
}

/// Checks that there is room for the run that a submission starts, and that its parameters are valid.
fn check_start(
    cx: &Change<'_>,
    tenant: TenantHandle,
    existing: Option<JobHandle>,
    submit: &Submit,
) -> Result<(), Rejection> {
    if let Some(job) = existing {
        check_run_capacity(cx, job)?;
    }
    check_room_for_run(cx.state, tenant, submit.spec.as_deref())?;

    let spec = match (&submit.spec, existing) {
        (Some(spec), _) => spec,
        (None, Some(job)) => cx.state.spec(cx.state.job(job).spec),
        (None, None) => unreachable!("a request without a spec was checked to name an existing job"),
    };
    if let Some(error) = job_spec::params_error(&spec.params, &submit.params) {
        return Err(Rejection::Invalid(error));
    }

    check_queue_limit(cx, tenant, spec, &submit.params)
}

/// Records that a draft has been applied, and begins its schedule. Returns true if the job has triggers.
fn activate_draft(cx: &mut Change<'_>, handle: JobHandle) -> bool {
    let spec = Arc::clone(cx.state.spec(cx.state.job(handle).spec));
    tables::jobs::update(cx.state, handle, |job| job.draft = false);
    if !spec.has_triggers() {
        return false;
    }

    let now = cx.now;
    tables::jobs::update(cx.state, handle, |job| job.updated = now);
    if spec.after.is_some() && !cx.state.is_at_level_1() {
        // The jobs after it inherit dates from now on too.
        let at = store::unique_timestamp(cx);
        retime(cx, handle, at);
        apply_to_ledger(cx, handle, false);
    }

    let job = cx.state.job(handle);
    let version = job.version;
    if job.enabled && job.pause.is_none() {
        hooks::begin_schedule(cx, handle, spec.schedule.as_ref(), now);
    }
    cx.emit(StateEvent::JobApplied { job: handle, version });
    true
}

pub(crate) fn stop_job(cx: &mut Change<'_>, tenant: &str, job: &str) -> Result<Reply, Rejection> {
    let job = resolve_job(cx, tenant, job)?;
    check_not_instance(cx.state, job, "stop", "pause it and cancel its runs, or stop the template")?;
    stop_with_poller(cx, job);
    sync_instances_later(cx, job);
    Ok(Reply::Done)
}

pub(super) fn stop_with_poller(cx: &mut Change<'_>, job: JobHandle) {
    let poller = hooks::poller_of(cx.state, job);

    disable_job(cx, job);
    if let Some(poller) = poller {
        disable_job(cx, poller);
    }
}

pub(crate) fn disable_job(cx: &mut Change<'_>, job: JobHandle) {
    if cx.state.job(job).enabled {
        let schedule = cx.state.spec(cx.state.job(job).spec).schedule.clone();
        hooks::end_schedule(cx, job, schedule.as_ref());
        tables::jobs::update(cx.state, job, |job| job.enabled = false);
        hooks::wake_downstream(cx, job, ALL_DATES);
        cx.emit(StateEvent::JobStopped(job));
    }

    hooks::stop_backfills(cx, job);
    let by = cx.actor.clone();

    // Cancelling can take several log entries. The bound spares the runs that are created in the meantime.
    let until = RunHandle(cx.state.tables.header.next.run);
    stop_runs(cx, job, Stopping { by, from: RunHandle(0), until });
}

pub(crate) fn continue_stopping(cx: &mut Change<'_>, job: JobHandle) {
    let stopping = cx.state.tables.jobs().get(job).and_then(|job| job.stopping.clone());
    if let Some(stopping) = stopping {
        stop_runs(cx, job, Stopping::clone(&stopping));
    }
}

/// Cancels the runs of a stopped job until the Raft log entry's work budget is exhausted. A timer handles
/// the remaining runs. Those of a deleted tenant are killed.
fn stop_runs(cx: &mut Change<'_>, handle: JobHandle, stopping: Stopping) {
    let Stopping { by, mut from, until } = stopping;
    let kills = cx.state.tenant(cx.state.job(handle).tenant).is_deleted();

    let mut left = None;
    while let Some(run) = cx.state.index.next_active_run(handle, from).filter(|run| *run < until) {
        if !cx.try_spend() {
            left = Some(Stopping { by, from: run, until });
            cx.arm(cx.now, Timer::StopJob(handle));
            break;
        }

        terminate_run(cx, run, &by, Termination::Cancel { skip_finally: kills });
        if kills {
            kill_attempts_of(cx, run);
        }
        from = RunHandle(run.0 + 1);
    }

    if cx.state.job(handle).stopping.as_deref() != left.as_ref() {
        tables::jobs::update(cx.state, handle, |job| job.stopping = left.map(Arc::new));
        fill_free_slots(cx, handle);
    }
}

/// Rejects a new or changed spec that exceeds the tenant's share of memory or of request classes.
fn check_room_for_spec(cx: &Change<'_>, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    let state = &*cx.state;
    store::check_share(state, tenant, SharedResource::Classes, new_classes(state, tenant, spec))?;

    let is_unchanged = || state.job_named(tenant, &spec.name).is_some_and(|job| state.spec_of(job) == *spec);
    match store::check_share(state, tenant, SharedResource::Memory, SpecRecord::memory_of(spec)) {
        Err(_) if is_unchanged() => Ok(()),
        checked => checked,
    }
}

/// Adds a job. The stored spec omits the tenant and job name, so that jobs can share it.
fn add_job(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    spec: &Arc<JobSpec>,
    note: String,
    draft: bool,
) -> JobHandle {
    let handle = JobHandle(cx.state.tables.header.next.job);
    cx.state.tables.header.next.job += 1;

    let names = spec.after.iter().flat_map(|after| &after.jobs);
    let upstream = names.filter_map(|name| cx.state.job_named(tenant, name));
    let retimed = upstream.map(|job| cx.state.job(job).retimed).max().unwrap_or_default();
    let record = Job {
        tenant,
        name: spec.name.clone(),
        version: 1,
        spec: intern_spec(cx.state, &Arc::new(spec.body())),
        enabled: true,
        draft,
        generation: 0,
        cursor: None,
        updated: cx.now,
        author: Some(Arc::new(Author { user: cx.actor.clone(), note })),
        source: None,
        stopping: None,
        superseded: Vec::new(),
        pause: None,
        deleted: false,
        failing: None,
        health_date: Timestamp(0),
        stalls: None,
        template: None,
        created: cx.now,
        past_schedules: Vec::new(),
        suspended_count: None,
        evicted_until: None,
        retimed,
        has_chosen_overlap: !cx.state.is_at_level_1(),
    };

    tables::jobs::insert(cx.state, handle, record);
    cx.state.index.charge_job(&cx.state.tables, handle);
    cx.state.index.add_dependencies(tenant, handle, &spec.name, spec);

    hooks::begin_schedule(cx, handle, spec.schedule.as_ref(), cx.now);
    apply_to_ledger(cx, handle, false);
    cx.emit(StateEvent::JobApplied { job: handle, version: 1 });
    handle
}

/// Creates a new version if the spec differs, and returns true if anything changed. This cannot stop a job,
/// so `enabled` may be false only if the job is already stopped.
fn update_job(cx: &mut Change<'_>, handle: JobHandle, spec: &Arc<JobSpec>, enabled: bool) -> bool {
    let job = cx.state.job(handle);
    let before = job.spec;
    let was_enabled = job.enabled;
    let old_schedule = cx.state.spec(before).schedule.clone();
    let spec = &Arc::new(spec.body());
    let same_spec = cx.state.spec(before) == spec;
    if same_spec && was_enabled == enabled {
        return false;
    }

    let (tenant, name) = (job.tenant, job.name.clone());
    let old = Arc::clone(cx.state.spec(before));
    cx.state.index.remove_dependencies(tenant, handle, &old);
    cx.state.index.add_dependencies(tenant, handle, &name, spec);
    if old.after != spec.after {
        hooks::remap_join(cx, handle, old.after.as_ref(), spec.after.as_ref());
    }

    cx.state.index.refund_job(&cx.state.tables, handle);
    let after = if same_spec { before } else { replace_spec(cx, before, spec) };
    let now = cx.now;
    let version = tables::jobs::update(cx.state, handle, |job| {
        job.spec = after;
        job.version += u64::from(!same_spec);
        job.enabled = enabled;
        job.updated = now;
        job.version
    });
    replace_schedule(cx, handle, old_schedule.as_ref(), spec.schedule.as_ref(), was_enabled);
    cx.state.index.charge_job(&cx.state.tables, handle);

    let times_of =
        |spec: &JobSpec| spec.schedule.as_ref().map(|schedule| (schedule.when.clone(), schedule.count));
    if times_of(&old) != times_of(spec) || old.after != spec.after {
        let at = store::unique_timestamp(cx);
        retime(cx, handle, at);
    }

    let had_triggers = !cx.state.job(handle).draft && (old.schedule.is_some() || old.after.is_some());
    if old.after != spec.after {
        // These requests were made for the former upstream jobs.
        take_held_requests(cx, handle);
        apply_to_ledger(cx, handle, had_triggers);
        if cx.state.is_at_level_1() && had_triggers && was_enabled {
            hooks::rejoin_current_day(cx, handle, old.after.as_ref());
        }
    }
    if enabled && !was_enabled {
        resume_owed_dates(cx, handle);
    }
    wake_job(cx, handle);
    cx.emit(StateEvent::JobApplied { job: handle, version });
    true
}

/// Restarts a job's schedule if the job was stopped, or if its scheduled times have changed. A change of
/// policies alone leaves the cursor where it is.
fn replace_schedule(
    cx: &mut Change<'_>,
    handle: JobHandle,
    old: Option<&Schedule>,
    new: Option<&Schedule>,
    was_enabled: bool,
) {
    let [old_when, new_when] = [old, new].map(|schedule| schedule.map(|schedule| &schedule.when));
    let same_count = old.and_then(|old| old.count) == new.and_then(|new| new.count);
    if was_enabled && same_count && old_when == new_when {
        return;
    }

    let hands_over =
        cx.state.job(handle).cursor.is_some() && old_when != new_when && !cx.state.is_at_level_1();
    hooks::end_schedule(cx, handle, old);
    let until = cx.now;
    let is_correction = new.is_some() && !has_used_schedule(cx, handle);
    tables::jobs::update(cx.state, handle, |job| {
        if !same_count {
            job.suspended_count = None;
            job.superseded.iter_mut().for_each(|schedule| schedule.shares_count = false);
        }

        // `past_schedules` tells which times were scheduled in the past. Leave out a schedule that was never
        // in force: that of a draft, or one that is replaced before any date has come from it.
        if is_correction {
            job.past_schedules.clear();
            if hands_over {
                // It keeps its last instant, so that the current period is not lost if its new time has passed.
                job.past_schedules.push(PastSchedule { when: new_when.cloned(), until: until - Millis(1) });
                job.past_schedules.push(PastSchedule { when: old_when.cloned(), until });
            }
        } else if old_when.is_some() && old_when != new_when && !job.draft {
            job.past_schedules.push(PastSchedule { when: old_when.cloned(), until });
        }

        // The first schedule stays, because it also covers the time before the job existed.
        if job.past_schedules.len() > PAST_SCHEDULES_MAX {
            // Merge the second and third into one period whose schedule is unknown. For that period, the
            // dates in the job's history are taken as its scheduled times.
            job.past_schedules.remove(1);
            job.past_schedules[1].when = None;
        }
    });

    // The schedule of a paused or stopped job begins when the job is resumed.
    if cx.state.job(handle).enabled && cx.state.job(handle).pause.is_none() {
        hooks::begin_schedule(cx, handle, new, cx.now);
    }
}

/// Returns true if a date in the job's history may have come from one of its schedules, even by way of a backfill.
fn has_used_schedule(cx: &mut Change<'_>, job: JobHandle) -> bool {
    let state = &*cx.state;
    let had_schedule = |kind: OutcomeKind| {
        let OutcomeKind::Run(id) = kind else { return true };
        state.run_with_id(id).is_none_or(|run| state.spec(state.run(run).spec).schedule.is_some())
    };

    let mut reads = 0;
    let dates = (job, Timestamp(0))..=(job, Timestamp::MAX);
    let is_used = state.tables.outcomes().range(dates).any(|(_, outcome)| {
        reads += 1;
        !outcome.ad_hoc && had_schedule(outcome.kind)
    });
    cx.spend_on_reads(reads);
    is_used || cx.state.job(job).evicted_until.is_some() || cx.state.index.span_counts().get(job) > 0
}

fn replace_spec(cx: &mut Change<'_>, before: SpecHandle, spec: &Arc<JobSpec>) -> SpecHandle {
    let after = intern_spec(cx.state, spec);
    release_spec(cx.state, before);
    after
}

/// Rejects a spec if a single task requests more than its tenant's limit.
fn check_fits_limit(cx: &Change<'_>, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    let quota = Quota::of(cx.state, tenant);
    for task in &spec.tasks {
        if let Some(excess) = quota.never_fits(task) {
            return Err(Rejection::NeverFits {
                tenant: excess.tenant.to_owned(),
                task: task.name.clone(),
                resource: excess.resource.to_owned(),
                requested: excess.requested,
                limit: excess.limit,
            });
        }
    }

    hooks::check_services_fit(cx.state, tenant, spec)
}
