//! `PauseJob` and `DeleteJob`: what people do to a registered job.

use std::sync::Arc;

use berth_types::command::PauseRequest;
use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::JobHandle;
use berth_types::model::{Pause, Timer};
use berth_types::time::Timestamp;

use crate::apply::Change;

impl Change<'_> {
    /// Suspends the schedule of a job, or lets it go on if `pause` is `None`. Active runs go on. Instants that
    /// pass during the pause are not due.
    pub(in crate::apply) fn pause_job(
        &mut self,
        tenant: &str,
        job: &str,
        pause: Option<PauseRequest>,
    ) -> Result<Reply, Refusal> {
        let job = self.job_to_change(tenant, job)?;
        match pause {
            Some(PauseRequest { until: Some(until), .. }) if until <= self.now => {
                Err(Refusal::Invalid(format!("the pause would end in the past, at {}", until.rfc3339())))
            }
            Some(request) => {
                self.suspend(job, request);
                Ok(Reply::Done)
            }
            None if !self.state.job(job).enabled => {
                let name = &self.state.job(job).name;
                Err(Refusal::Invalid(format!("job `{name}` was stopped; `berth job apply` starts it again")))
            }
            None => {
                self.resume_job(job, self.now);
                Ok(Reply::Done)
            }
        }
    }

    fn suspend(&mut self, handle: JobHandle, PauseRequest { note, until }: PauseRequest) {
        let job = self.state.job(handle);
        let left = job.cursor.and_then(|cursor| cursor.left);
        let (left, since) =
            job.pause.as_ref().map_or((left, self.now), |earlier| (earlier.left, earlier.since));
        self.forget_end_of_pause(handle);
        let schedule = self.state.spec(self.state.job(handle).spec).schedule.clone();
        self.end_schedule(handle, schedule.as_ref());
        let by = self.actor.clone();
        self.state.tables.jobs.update(handle, |job| {
            job.pause = Some(Arc::new(Pause { by, note, since, until, left }));
        });
        if let Some(until) = until {
            self.arm(until, Timer::Resume(handle));
        }
        self.emit(Event::JobPaused(handle));
    }

    /// Lets the schedule of a job go on from the end of its pause. If no server was up then, that was some time ago.
    pub(in crate::apply) fn end_pause(&mut self, handle: JobHandle) {
        let pause = self.state.tables.jobs.get(handle).and_then(|job| job.pause.clone());
        if let Some(until) = pause.and_then(|pause| pause.until) {
            self.resume_job(handle, until);
        }
    }

    /// Lets the schedule of a paused job go on with the instants after this one.
    fn resume_job(&mut self, handle: JobHandle, from: Timestamp) {
        let Some(pause) = self.state.tables.jobs.get(handle).and_then(|job| job.pause.clone()) else {
            return;
        };
        self.forget_end_of_pause(handle);
        self.state.tables.jobs.update(handle, |job| job.pause = None);
        let schedule = self.state.spec(self.state.job(handle).spec).schedule.clone();
        if self.state.job(handle).enabled {
            self.begin_schedule(handle, schedule.as_ref(), pause.left, from);
        }
        if let Some(stage) = self.state.stage_of(handle) {
            self.look_at_stage(stage);
        }
        self.look_at_inbox(handle);
        self.emit(Event::JobPaused(handle));
    }

    fn forget_end_of_pause(&mut self, handle: JobHandle) {
        if let Some(until) = self.state.job(handle).pause.as_ref().and_then(|pause| pause.until) {
            self.disarm(until, Timer::Resume(handle));
        }
    }

    /// Deletes a job that has no active runs. Its name is free at once. The record goes with its last run.
    pub(in crate::apply) fn delete_job(&mut self, tenant: &str, name: &str) -> Result<Reply, Refusal> {
        let handle = self.job_to_change(tenant, name)?;
        let active = self.state.index.active_runs_of(handle).count() as u64;
        if active > 0 {
            return Err(Refusal::JobBusy { job: format!("{tenant}/{name}"), runs: active });
        }
        self.check_not_followed(handle)?;
        self.remove_lister(handle);
        self.remove_inbox(handle);
        self.remove_job(handle);
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn remove_job(&mut self, handle: JobHandle) {
        self.forget_end_of_pause(handle);
        let job = self.state.job(handle);
        let schedule = self.state.spec(job.spec).schedule.clone();
        let key = (job.tenant, job.name.clone());
        self.end_schedule(handle, schedule.as_ref());
        self.change_schedule(handle, |job| job.superseded.clear());
        self.state.tables.jobs.update(handle, |job| {
            job.enabled = false;
            job.deleted = true;
            job.pause = None;
        });
        self.state.index.jobs.remove(&key);
        let after = self.state.spec(self.state.job(handle).spec).after.clone();
        self.state.index.unfollow(key.0, handle, after.as_ref());
        self.forget_joins(handle);
        self.leave_stage(handle);
        self.emit(Event::JobDeleted(handle));
        self.forget_deleted_job(handle);
    }

    /// Removes the record of a deleted job when nothing refers to it any more.
    pub(in crate::apply) fn forget_deleted_job(&mut self, handle: JobHandle) {
        let Some(job) = self.state.tables.jobs.get(handle).filter(|job| job.deleted) else { return };
        let index = &self.state.index;
        if index.runs_of(handle).next().is_some()
            || index.collapsing_runs_of(handle).next().is_some()
            || index.summaries_of(handle).next().is_some()
        {
            return;
        }
        let spec = job.spec;
        let of_job = (handle, Timestamp(0))..=(handle, Timestamp::FAR);
        let outcomes: Vec<_> = self.state.tables.outcomes.range(of_job).map(|(key, _)| *key).collect();
        for key in outcomes {
            self.state.tables.outcomes.remove(&key);
        }
        self.state.index.outcomes_of_job.remove(&handle);
        self.state.tables.jobs.remove(handle);
        self.state.release_spec(spec);
    }

    /// Forgets which of the jobs before it have succeeded for the next run of a job.
    pub(super) fn forget_joins(&mut self, handle: JobHandle) {
        let joins = (handle, Timestamp(0))..=(handle, Timestamp::FAR);
        let joins: Vec<_> = self.state.tables.joins.range(joins).map(|(key, _)| *key).collect();
        for key in joins {
            self.state.tables.joins.remove(&key);
        }
    }

    pub(in crate::apply) fn job_to_change(&self, tenant: &str, job: &str) -> Result<JobHandle, Refusal> {
        let owner = self.state.known_tenant(tenant)?;
        let unknown = || Refusal::UnknownJob { tenant: tenant.to_owned(), job: job.to_owned() };
        self.state.job_named(owner, job).ok_or_else(unknown)
    }
}
