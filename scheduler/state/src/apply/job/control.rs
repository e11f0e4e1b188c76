//! The `PauseJob` and `DeleteJob` commands.

use std::sync::Arc;

use berth_types::command::PauseRequest;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::JobHandle;
use berth_types::job_spec::{JobSpec, Metadata, Tenancy};
use berth_types::model::{Pause, Timer};
use berth_types::time::Timestamp;

use crate::apply::Change;
use crate::apply::run::ALL_DATES;
use crate::shares::Memory;

impl Change<'_> {
    /// Pauses a job, or resumes a paused or stopped one if `pause` is `None`.
    /// Runs in progress continue, and waiting runs do not
    /// start. Scheduled times that fall within the pause are not run.
    pub(in crate::apply) fn pause_job(
        &mut self,
        tenant: &str,
        job: &str,
        pause: Option<PauseRequest>,
    ) -> Result<Reply, Rejection> {
        let job = self.resolve_job(tenant, job)?;
        if self.state.service(job).is_some() {
            return Err(Rejection::Invalid(
                "cannot pause or resume a service; use `berth service stop` and `apply`".into(),
            ));
        }
        match pause {
            Some(PauseRequest { until: Some(until), .. }) if until <= self.now => Err(Rejection::Invalid(
                format!("cannot pause until {}: that time is in the past", until.rfc3339()),
            )),
            Some(request) => {
                self.suspend(job, request);
                self.update_template_link(job, |link| link.inherited_pause = false);
                Ok(Reply::Done)
            }
            None => {
                if !self.state.job(job).enabled {
                    self.enable_job(job)?;
                }
                self.resume_job(job, self.now);
                Ok(Reply::Done)
            }
        }
    }

    pub(super) fn suspend(&mut self, handle: JobHandle, PauseRequest { note, until }: PauseRequest) {
        let since = self.state.job(handle).pause.as_ref().map_or(self.now, |earlier| earlier.since);
        self.disarm_resume_timer(handle);
        let schedule = self.state.spec(self.state.job(handle).spec).schedule.clone();
        self.end_schedule(handle, schedule.as_ref());
        let by = self.actor.clone();
        self.state.tables.jobs.update(handle, |job| {
            job.pause = Some(Arc::new(Pause { by, note, since, until }));
        });
        if let Some(until) = until {
            self.arm(until, Timer::Resume(handle));
        }
        self.wake_downstream(handle, ALL_DATES);
        self.sync_instances_later(handle);
        self.emit(StateEvent::JobPaused(handle));
    }

    /// Resumes a job's schedule from the end of its pause, which may be well in the past if no server was
    /// running then.
    pub(in crate::apply) fn end_pause(&mut self, handle: JobHandle) {
        let pause = self.state.tables.jobs.get(handle).and_then(|job| job.pause.clone());
        if let Some(until) = pause.and_then(|pause| pause.until) {
            self.resume_job(handle, until);
        }
    }

    /// Resumes a paused job's schedule with the first scheduled time after `from`.
    pub(super) fn resume_job(&mut self, handle: JobHandle, from: Timestamp) {
        if self.state.tables.jobs.get(handle).is_none_or(|job| job.pause.is_none()) {
            return;
        }
        self.disarm_resume_timer(handle);
        self.state.tables.jobs.update(handle, |job| job.pause = None);
        let schedule = self.state.spec(self.state.job(handle).spec).schedule.clone();
        if self.state.job(handle).enabled {
            self.begin_schedule(handle, schedule.as_ref(), from);
        }
        if let Some(dataset) = self.state.dataset_of(handle) {
            self.recheck_dataset(dataset);
        }
        self.wake_job(handle);
        self.sync_instances_later(handle);
        self.emit(StateEvent::JobPaused(handle));
    }

    fn disarm_resume_timer(&mut self, handle: JobHandle) {
        if let Some(until) = self.state.job(handle).pause.as_ref().and_then(|pause| pause.until) {
            self.disarm(until, Timer::Resume(handle));
        }
    }

    /// Deletes a job that has no active runs. The name can be reused immediately, and the record is removed
    /// along with the job's last run.
    pub(in crate::apply) fn delete_job(&mut self, tenant: &str, name: &str) -> Result<Reply, Rejection> {
        let handle = self.resolve_job(tenant, name)?;
        let remedy = "add the tenant to `for_each_tenant.except` there, or move it out of its parent";
        self.state.check_not_instance(handle, "delete", remedy)?;
        self.check_instances_deletable(handle)?;
        if self.state.instances_of(handle).next().is_some() {
            return Err(Rejection::InUse(format!(
                "cannot delete service `{name}`: it still has instances; run `berth service stop {name}` first"
            )));
        }
        self.delete_idle_job(handle).map(|()| Reply::Done)
    }

    pub(super) fn delete_idle_job(&mut self, handle: JobHandle) -> Result<(), Rejection> {
        let active = self.state.index.active_runs_of(handle).count() as u64;
        if active > 0 {
            let job = self.state.job(handle);
            let (tenant, name) = (&self.state.tenant(job.tenant).name, &job.name);
            return Err(Rejection::JobBusy { job: format!("{tenant}/{name}"), runs: active });
        }
        self.check_no_downstream_jobs(handle)?;
        self.state.check_not_called(handle)?;
        self.remove_poller(handle);
        self.remove_event_queue(handle);
        self.sync_instances_later(handle);
        self.remove_job(handle);
        Ok(())
    }

    pub(in crate::apply) fn remove_job(&mut self, handle: JobHandle) {
        self.disarm_resume_timer(handle);
        let job = self.state.job(handle);
        let schedule = self.state.spec(job.spec).schedule.clone();
        let key = (job.tenant, job.name.clone());
        self.end_schedule(handle, schedule.as_ref());
        self.update_schedule(handle, |job| job.superseded.clear());
        self.state.index.refund_job(&self.state.tables, handle);
        self.state.tables.jobs.update(handle, |job| {
            job.enabled = false;
            job.deleted = true;
            job.pause = None;
        });
        self.state.index.jobs.remove(&key);
        let spec = Arc::clone(self.state.spec(self.state.job(handle).spec));
        self.state.index.remove_dependencies(key.0, handle, &spec);
        self.state.tables.joins.remove(&handle);
        self.stop_backfills(handle);
        self.unlink_job(handle);
        self.remove_service(handle);
        self.emit(StateEvent::JobDeleted(handle));
        self.shrink_deleted_job(handle);
        self.purge_deleted_job(handle);
    }

    /// Frees what a deleted job no longer needs. Its record can stay for months, and counts toward no share.
    fn shrink_deleted_job(&mut self, handle: JobHandle) {
        self.delete_versions(handle);
        self.delete_outcomes(handle);
        // Only a poller is deleted while it has runs, and its spec is small.
        if self.state.index.active_runs_of(handle).next().is_some() {
            return;
        }
        let before = self.state.job(handle).spec;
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
            ..JobSpec::clone(self.state.spec(before))
        };
        let spec = self.replace_spec(before, &Arc::new(empty));
        self.state.tables.jobs.update(handle, |job| (job.spec, job.past_schedules) = (spec, Vec::new()));
    }

    fn delete_outcomes(&mut self, handle: JobHandle) {
        let of_job = (handle, Timestamp(0))..=(handle, Timestamp::MAX);
        let keys: Vec<_> = self.state.tables.outcomes.range(of_job).map(|(key, _)| *key).collect();
        self.spend_saturating(keys.len());
        let outcomes = keys.iter().filter_map(|key| self.state.tables.outcomes.remove(key));
        let memory = outcomes.map(|outcome| outcome.memory()).sum();
        let tenant = self.state.job(handle).tenant;
        self.state.index.refund(tenant, memory);
        for is_old in [false, true] {
            self.state.index.outcomes_of_job.remove(&(handle, is_old));
        }
    }

    /// Removes the record of a deleted job once nothing references it.
    pub(in crate::apply) fn purge_deleted_job(&mut self, handle: JobHandle) {
        let Some(job) = self.state.tables.jobs.get(handle).filter(|job| job.deleted) else { return };
        let index = &self.state.index;
        if index.runs_of(handle).next().is_some()
            || index.compacting_runs_of(handle).next().is_some()
            || index.summaries_of(handle).next().is_some()
            || self.state.tables.key_spaces.get(&handle).is_some()
        {
            return;
        }
        let spec = job.spec;
        self.delete_outcomes(handle);
        self.state.tables.jobs.remove(handle);
        self.state.release_spec(spec);
    }

    pub(in crate::apply) fn resolve_job(&self, tenant: &str, job: &str) -> Result<JobHandle, Rejection> {
        let owner = self.state.resolve_tenant(tenant)?;
        let unknown = || Rejection::UnknownJob { tenant: tenant.to_owned(), job: job.to_owned() };
        self.state.job_named(owner, job).ok_or_else(unknown)
    }
}
