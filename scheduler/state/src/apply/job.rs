//! Job definitions. `Submit` and `StopJob` are here; the submodules pause and delete jobs, validate upstream jobs and
//! retain versions.

pub mod after;
mod control;
pub(super) mod instances;
mod versions;

use std::sync::Arc;

use berth_types::command::Submit;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, RunHandle, SpecHandle, TenantHandle};
use berth_types::job_spec::{self, JobSpec, Schedule, Values};
use berth_types::model::{Job, PastSchedule, RunCause, SpecRecord, Stopping, Timer};
use berth_types::time::Timestamp;

use super::Change;
use super::run::RunRequest;
use crate::injected_bugs::crash_if_poison;
use crate::quota::Quota;
use crate::shares::SharedResource;
use crate::{services, templates};

/// Maximum number of old schedules retained per job. A replaced schedule is retained until all of its due
/// times have been run or skipped.
const SUPERSEDED_MAX: usize = 64;
/// Maximum number of past schedules retained per job, to tell downstream jobs which times were scheduled.
const PAST_SCHEDULES_MAX: usize = 8;

impl Change<'_> {
    pub(super) fn submit(&mut self, submit: Submit) -> Result<Reply, Rejection> {
        if let Some(spec) = &submit.spec {
            self.state.check_tenancy(self.state.resolve_tenant(&submit.tenant)?, spec)?;
            if spec.service.is_some() && submit.start.is_some() {
                return Err(services::not_runnable(&submit.job));
            }
            if spec.is_template() && submit.start.is_some() {
                return Err(templates::not_runnable(&submit.job));
            }
            if submit.start.is_some() && submit.source.is_none() {
                self.check_not_deployed(spec)?;
            }
        }
        self.register(submit)
    }

    /// Rejects a spec that is only being tried if it would replace a deployed job.
    fn check_not_deployed(&self, spec: &JobSpec) -> Result<(), Rejection> {
        let job =
            self.state.tenant_named(&spec.tenant).and_then(|tenant| self.state.job_named(tenant, &spec.name));
        if job.is_some_and(|job| self.is_deployed(job) && self.state.spec_of(job) != *spec) {
            return Err(Rejection::InUse(format!(
                "cannot run this spec: it would replace job `{}`, which is deployed; to try it, give it another \
                 name, and to replace the job, apply it",
                spec.name
            )));
        }
        Ok(())
    }

    /// Returns whether a job was applied from a directory, or has a trigger (`docs/adr/0143`).
    fn is_deployed(&self, handle: JobHandle) -> bool {
        let job = self.state.job(handle);
        let spec = self.state.spec(job.spec);
        job.source.is_some() || spec.schedule.is_some() || spec.after.is_some() || spec.events.is_some()
    }

    /// Returns whether a submission leaves a stopped job stopped. Deploying a whole directory or starting one run says
    /// nothing about whether this job should fire again, whereas applying its own spec does.
    fn stays_stopped(&self, handle: JobHandle, spec: &JobSpec, submit: &Submit) -> bool {
        let job = self.state.job(handle);
        let is_incidental = submit.source.is_some() || (submit.start.is_some() && self.is_deployed(handle));
        // A service cannot roll out a new version while it is stopped.
        !job.enabled && is_incidental && (spec.service.is_none() || self.state.spec_of(handle) == *spec)
    }

    /// Starts a stopped job again.
    pub(super) fn enable_job(&mut self, job: JobHandle) -> Result<(), Rejection> {
        self.state.check_not_instance(job, "resume", "resume the template")?;
        let spec = Arc::new(self.state.spec_of(job));
        self.check_not_poller(&spec)?;
        self.atomically(|change| {
            change.update_job(job, &spec, true);
            change.sync_event_queue(&spec)
        })?;
        if let Some(dataset) = self.state.dataset_of(job) {
            self.recheck_dataset(dataset);
        }
        self.sync_instances_later(job);
        Ok(())
    }

    /// Registers a client's job or an instance, with its event queue and poller.
    fn register(&mut self, submit: Submit) -> Result<Reply, Rejection> {
        let Some(spec) = submit.spec.clone() else { return self.register_and_start(submit) };
        self.check_not_poller(&spec)?;
        let register = |change: &mut Self| {
            let reply = change.register_and_start(submit)?;
            change.sync_event_queue(&spec).map(|()| reply)
        };
        // Errors in the spec's `data` and `events` can only be detected after the job has been added, so be
        // ready to roll back.
        if spec.data.is_some() || spec.events.is_some() { self.atomically(register) } else { register(self) }
    }

    pub(super) fn register_and_start(&mut self, mut submit: Submit) -> Result<Reply, Rejection> {
        let tenant = self.state.resolve_tenant(&submit.tenant)?;
        if let Some(spec) = &submit.spec {
            if spec.tenant != submit.tenant || spec.name != submit.job {
                return Err(Rejection::Invalid(
                    "the tenant or job name in the spec does not match the request".into(),
                ));
            }
            self.check_fits_limit(tenant, spec)?;
            self.check_room_for_spec(tenant, spec)?;
            self.check_after(tenant, spec)?;
            self.state.check_names(tenant, spec)?;
            self.state.check_leader_lock(tenant, spec)?;
            self.state.check_upload(spec.template_tenant().unwrap_or(tenant), spec)?;
            self.state.check_calendar(tenant, spec)?;
            self.check_volumes(tenant, spec)?;
            if (spec.schedule.is_some() || spec.after.is_some())
                && !spec.is_template()
                && let Some(error) = job_spec::params_error(&spec.params, &Values::new())
            {
                return Err(Rejection::Invalid(format!(
                    "{error}. This job's runs start automatically, so give the parameter a default instead"
                )));
            }
        }
        let existing = self.state.job_named(tenant, &submit.job);
        if existing.is_none() && submit.spec.is_none() {
            return Err(Rejection::UnknownJob { tenant: submit.tenant, job: submit.job });
        }
        if submit.start.is_some() {
            existing.map_or(Ok(()), |job| self.check_run_capacity(job))?;
            self.state.check_room_for_run(tenant, submit.spec.as_deref())?;
            let registered = || existing.map(|job| self.state.spec(self.state.job(job).spec));
            let spec = submit
                .spec
                .as_ref()
                .or_else(registered)
                .expect("a request without a spec was checked to name an existing job");
            if let Some(error) = job_spec::params_error(&spec.params, &submit.params) {
                return Err(Rejection::Invalid(error));
            }
            self.check_queue_limit(tenant, spec, &submit.params)?;
        }
        if existing.is_some_and(|job| self.state.job(job).superseded.len() >= SUPERSEDED_MAX) {
            let message = "replaced schedules that still have pending runs".into();
            return Err(Rejection::Full { what: message, limit: SUPERSEDED_MAX as u64 });
        }
        let before = existing.map(|job| self.state.current_version(job));
        let pinned = submit.spec.is_some();
        let (job, changed) = match (existing, submit.spec.take()) {
            (None, Some(spec)) => (self.add_job(tenant, &spec), true),
            (Some(job), Some(spec)) => {
                (job, self.update_job(job, &spec, !self.stays_stopped(job, &spec, &submit)))
            }
            (Some(job), None) => (job, false),
            (None, None) => unreachable!("rejected above"),
        };
        if changed {
            self.begin_rollout(job, before.as_ref().map(|(_, version)| &*version.spec));
        }
        self.record_version(job, before, std::mem::take(&mut submit.note));
        if let Some(source) = submit.source.take() {
            self.record_source(job, source);
        }
        crash_if_poison(&submit.job);
        if changed {
            self.sync_instances_later(job);
        }
        if changed || submit.facts.is_some() {
            self.declare_data(job, submit.facts.take().unwrap_or_default())?;
        }
        let run = submit.start.map(|key| {
            let Submit { params, no_downstream, force: forced, .. } = submit;
            let request = self.dated_request(job, RunCause::Manual(key), submit.as_of);
            let started_by = Some(self.actor.clone());
            self.request_run(job, RunRequest { started_by, params, no_downstream, forced, pinned, ..request })
        });
        Ok(Reply::Submitted { job, version: self.state.job(job).version, changed, run })
    }

    pub(super) fn stop_job(&mut self, tenant: &str, job: &str) -> Result<Reply, Rejection> {
        let job = self.resolve_job(tenant, job)?;
        self.state.check_not_instance(job, "stop", "pause it and cancel its runs, or stop the template")?;
        self.stop_with_poller(job);
        self.sync_instances_later(job);
        Ok(Reply::Done)
    }

    fn stop_with_poller(&mut self, job: JobHandle) {
        for job in [Some(job), self.state.poller_of(job)].into_iter().flatten() {
            self.disable_job(job);
        }
    }

    pub(super) fn disable_job(&mut self, job: JobHandle) {
        if self.state.job(job).enabled {
            let schedule = self.state.spec(self.state.job(job).spec).schedule.clone();
            self.end_schedule(job, schedule.as_ref());
            self.state.tables.jobs.update(job, |job| job.enabled = false);
            self.emit(StateEvent::JobStopped(job));
        }
        self.stop_backfills(job);
        let (by, until) = (self.actor.clone(), RunHandle(self.state.tables.header.next.run));
        self.stop_runs(job, Stopping { by, from: RunHandle(0), until });
    }

    pub(super) fn continue_stopping(&mut self, job: JobHandle) {
        let stopping = self.state.tables.jobs.get(job).and_then(|job| job.stopping.clone());
        if let Some(stopping) = stopping {
            self.stop_runs(job, Stopping::clone(&stopping));
        }
    }

    /// Cancels the runs of a stopped job until the Raft log entry's work budget is exhausted. A timer handles
    /// the remaining runs.
    fn stop_runs(&mut self, handle: JobHandle, stopping: Stopping) {
        let Stopping { by, mut from, until } = stopping;
        let mut left = None;
        while let Some(run) = self.state.index.next_active_run(handle, from).filter(|run| *run < until) {
            if !self.try_spend() {
                left = Some(Stopping { by, from: run, until });
                self.arm(self.now, Timer::StopJob(handle));
                break;
            }
            self.cancel_run(run, &by);
            from = RunHandle(run.0 + 1);
        }
        if self.state.job(handle).stopping.as_deref() != left.as_ref() {
            self.state.tables.jobs.update(handle, |job| job.stopping = left.map(Arc::new));
            self.fill_free_slots(handle);
        }
    }

    /// Rejects a new or changed spec that exceeds the tenant's share of memory or of request classes.
    fn check_room_for_spec(&self, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
        let state = &*self.state;
        state.check_share(tenant, SharedResource::Classes, state.new_classes(tenant, spec))?;
        let is_unchanged =
            || state.job_named(tenant, &spec.name).is_some_and(|job| state.spec_of(job) == *spec);
        state
            .check_share(tenant, SharedResource::Memory, SpecRecord::memory_of(spec))
            .or_else(|rejection| if is_unchanged() { Ok(()) } else { Err(rejection) })
    }

    /// Adds a job. The stored spec omits the tenant and job name, so that jobs can share it.
    fn add_job(&mut self, tenant: TenantHandle, spec: &Arc<JobSpec>) -> JobHandle {
        let handle = JobHandle(self.state.tables.header.next.job);
        self.state.tables.header.next.job += 1;
        let record = Job {
            tenant,
            name: spec.name.clone(),
            version: 1,
            spec: self.state.intern_spec(&Arc::new(spec.body())),
            enabled: true,
            generation: 0,
            cursor: None,
            updated: self.now,
            author: None,
            source: None,
            stopping: None,
            superseded: Vec::new(),
            pause: None,
            deleted: false,
            failing: None,
            health_date: Timestamp(0),
            template: None,
            created: self.now,
            past_schedules: Vec::new(),
            suspended_count: None,
            evicted_until: None,
        };
        self.state.tables.jobs.insert(handle, record);
        self.state.index.charge_job(&self.state.tables, handle);
        self.state.index.jobs.insert((tenant, spec.name.clone()), handle);
        self.state.index.add_dependencies(tenant, handle, spec);
        self.begin_schedule(handle, spec.schedule.as_ref(), self.now);
        self.emit(StateEvent::JobApplied { job: handle, version: 1 });
        handle
    }

    /// Creates a new version if the spec differs. Only a stopped job can remain not `enabled`. Returns true if anything
    /// changed.
    fn update_job(&mut self, handle: JobHandle, spec: &Arc<JobSpec>, enabled: bool) -> bool {
        let job = self.state.job(handle);
        let before = job.spec;
        let was_enabled = job.enabled;
        let old_schedule = self.state.spec(before).schedule.clone();
        let spec = &Arc::new(spec.body());
        let same_spec = self.state.spec(before) == spec;
        if same_spec && was_enabled == enabled {
            return false;
        }
        let tenant = job.tenant;
        let old = Arc::clone(self.state.spec(before));
        self.state.index.remove_dependencies(tenant, handle, &old);
        self.state.index.add_dependencies(tenant, handle, spec);
        if old.after != spec.after {
            self.state.tables.joins.remove(&handle);
        }
        self.state.index.refund_job(&self.state.tables, handle);
        let after = if same_spec { before } else { self.replace_spec(before, spec) };
        let now = self.now;
        let version = self.state.tables.jobs.update(handle, |job| {
            job.spec = after;
            job.version += u64::from(!same_spec);
            job.enabled = enabled;
            job.updated = now;
            job.version
        });
        self.replace_schedule(handle, old_schedule.as_ref(), spec.schedule.as_ref(), was_enabled);
        self.state.index.charge_job(&self.state.tables, handle);
        self.wake_job(handle);
        self.emit(StateEvent::JobApplied { job: handle, version });
        true
    }

    /// Restarts a job's schedule if the job was stopped, or if its scheduled times have changed. A change of
    /// policies alone leaves the cursor where it is.
    fn replace_schedule(
        &mut self,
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
        self.end_schedule(handle, old);
        let until = self.now;
        self.state.tables.jobs.update(handle, |job| {
            job.suspended_count = job.suspended_count.filter(|_| same_count);
            if old_when != new_when {
                job.past_schedules.push(PastSchedule { when: old_when.cloned(), until });
                job.past_schedules.drain(..job.past_schedules.len().saturating_sub(PAST_SCHEDULES_MAX));
            }
        });
        // The schedule of a paused or stopped job begins when the job is resumed.
        if self.state.job(handle).enabled && self.state.job(handle).pause.is_none() {
            self.begin_schedule(handle, new, self.now);
        }
    }

    fn replace_spec(&mut self, before: SpecHandle, spec: &Arc<JobSpec>) -> SpecHandle {
        let after = self.state.intern_spec(spec);
        self.state.release_spec(before);
        after
    }

    /// Rejects a spec if a single task requests more than its tenant's limit.
    fn check_fits_limit(&self, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
        let quota = Quota::of(self.state, tenant);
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
        self.state.check_services_fit(tenant, spec)
    }
}
