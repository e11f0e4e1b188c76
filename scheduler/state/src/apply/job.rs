//! Job definitions. `Submit` and `StopJob` are here; the submodules pause and delete jobs, validate upstream jobs and
//! store uploads.

pub mod after;
mod control;
mod upload;

use std::sync::Arc;

use berth_types::command::Submit;
use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{JobHandle, RunHandle, SpecHandle, TenantHandle};
use berth_types::job_spec::{self, JobSpec, Schedule, TEXT_BYTES_MAX, Values};
use berth_types::model::{Job, RunCause, RunState, Stopping, Timer};

use super::Change;
use super::run::NewRun;
use crate::quota::Quota;

const JOBS_MAX: u64 = 1_000_000;
/// The most earlier schedules of a job that may still have undecided instants.
const SUPERSEDED_MAX: usize = 64;

impl Change<'_> {
    pub(super) fn submit(&mut self, submit: Submit) -> Result<Reply, Refusal> {
        let Some(spec) = submit.spec.clone() else { return self.register_and_start(submit) };
        self.check_is_no_lister(&spec)?;
        let register = |change: &mut Self| {
            let reply = change.register_and_start(submit)?;
            change.keep_inbox(&spec).map(|()| reply)
        };
        // Mistakes in links and in the lister show only when the job is there.
        if spec.data.is_some() || spec.events.is_some() {
            self.all_or_nothing(register)
        } else {
            register(self)
        }
    }

    pub(super) fn register_and_start(&mut self, submit: Submit) -> Result<Reply, Refusal> {
        let tenant = self.state.known_tenant(&submit.tenant)?;
        if let Some(spec) = &submit.spec {
            if spec.tenant != submit.tenant || spec.name != submit.job {
                return Err(Refusal::Invalid("the spec is of another tenant or job than the request".into()));
            }
            check_texts(spec)?;
            self.check_fits_limit(tenant, spec)?;
            self.check_room_for_names(spec)?;
            self.check_after(tenant, spec)?;
            self.check_upload(spec)?;
            self.check_room_for_volumes(tenant, spec)?;
            if (spec.schedule.is_some() || spec.after.is_some())
                && let Some(mistake) = job_spec::mistake(&spec.params, &Values::new())
            {
                return Err(Refusal::Invalid(format!(
                    "{mistake}; or give it a default, because runs start by themselves"
                )));
            }
        }
        let upload = submit.spec.as_ref().and_then(|spec| spec.upload.clone());
        let known = self.state.job_named(tenant, &submit.job);
        if known.is_none() && submit.spec.is_none() {
            return Err(Refusal::UnknownJob { tenant: submit.tenant, job: submit.job });
        }
        if submit.start.is_some() {
            self.check_room_for_run()?;
            let registered = || known.map(|job| self.state.spec(self.state.job(job).spec));
            let spec =
                submit.spec.as_ref().or_else(registered).expect("an unknown job without a spec was refused");
            self.check_room_in_queue(tenant, spec)?;
            if let Some(mistake) = job_spec::mistake(&spec.params, &submit.params) {
                return Err(Refusal::Invalid(mistake));
            }
        }
        if known.is_some_and(|job| self.state.job(job).superseded.len() >= SUPERSEDED_MAX) {
            let what = "changes of a schedule before its due instants are decided".into();
            return Err(Refusal::Full { what, limit: SUPERSEDED_MAX as u64 });
        }
        if let Some(job) = known.filter(|_| self.state.stands_still()) {
            let (version, spec) =
                (self.state.job(job).version, Arc::clone(self.state.spec(self.state.job(job).spec)));
            self.state.tables.earlier_specs.insert((job, version), spec);
        }
        let (job, changed) = match (known, submit.spec) {
            (None, Some(spec)) => (self.add_job(tenant, &spec)?, true),
            (Some(job), Some(spec)) => (job, self.update_job(job, &spec)),
            (Some(job), None) => (job, false),
            (None, None) => unreachable!("it was refused above"),
        };
        if changed || submit.facts.is_some() {
            self.declare_data(job, submit.facts.unwrap_or_default())?;
        }
        if let Some(upload) = upload {
            self.use_upload(&upload, job);
        }
        let nominal = submit.as_of.unwrap_or(self.now);
        let run = submit.start.map(|key| {
            let cause = RunCause::Manual(key);
            let new = NewRun::by_itself(cause, nominal);
            let request = NewRun { params: submit.params, alone: submit.alone, ..new };
            self.make_run(job, request, RunState::Active)
        });
        Ok(Reply::Submitted { job, version: self.state.job(job).version, changed, run })
    }

    pub(super) fn stop_job(&mut self, tenant: &str, job: &str) -> Result<Reply, Refusal> {
        let job = self.job_to_change(tenant, job)?;
        for job in [Some(job), self.state.lister_of(job)].into_iter().flatten() {
            self.disable_job(job);
        }
        Ok(Reply::Done)
    }

    pub(super) fn disable_job(&mut self, job: JobHandle) {
        if self.state.job(job).enabled {
            let schedule = self.state.spec(self.state.job(job).spec).schedule.clone();
            self.end_schedule(job, schedule.as_ref());
            self.state.tables.jobs.update(job, |job| job.enabled = false);
            self.emit(Event::JobStopped(job));
        }
        self.stop_backfills(job);
        let (by, until) = (self.actor.clone(), RunHandle(self.state.tables.header.next.run));
        self.stop_runs(job, Stopping { by, from: RunHandle(0), until });
    }

    pub(super) fn go_on_stopping(&mut self, job: JobHandle) {
        let stopping = self.state.tables.jobs.get(job).and_then(|job| job.stopping.clone());
        if let Some(stopping) = stopping {
            self.stop_runs(job, Stopping::clone(&stopping));
        }
    }

    /// Cancels the runs of a stopped job until this entry has no more room. A timer continues with the rest.
    fn stop_runs(&mut self, handle: JobHandle, stopping: Stopping) {
        let Stopping { by, mut from, until } = stopping;
        let mut left = None;
        while let Some(run) = self.state.index.next_active_run(handle, from).filter(|run| *run < until) {
            if !self.spend() {
                left = Some(Stopping { by, from: run, until });
                self.arm(self.now, Timer::StopJob(handle));
                break;
            }
            self.cancel_run(run, &by);
            from = RunHandle(run.0 + 1);
        }
        if self.state.job(handle).stopping.as_deref() != left.as_ref() {
            self.state.tables.jobs.update(handle, |job| job.stopping = left.map(Arc::new));
        }
    }

    /// Refuses a spec with too many new names. The state keeps names of resources and request classes for
    /// ever.
    fn check_room_for_names(&self, spec: &JobSpec) -> Result<(), Refusal> {
        self.check_room_for_resources(spec.tasks.iter().flat_map(|task| task.resources.keys()))?;
        let limit = self.state.ceilings.classes;
        match self.state.tables.classes.len() + self.state.new_classes(spec) > limit {
            true => Err(Refusal::Full { what: "different requests of tasks".into(), limit: limit as u64 }),
            false => Ok(()),
        }
    }

    pub(super) fn check_room_for_resources<'a>(
        &self,
        names: impl Iterator<Item = &'a String>,
    ) -> Result<(), Refusal> {
        let limit = self.state.ceilings.resources;
        match self.state.tables.resources.len() + self.state.new_resources(names) > limit {
            true => Err(Refusal::Full { what: "names of resources".into(), limit: limit as u64 }),
            false => Ok(()),
        }
    }

    /// `spec` still has its names; the state keeps it without them.
    fn add_job(&mut self, tenant: TenantHandle, spec: &Arc<JobSpec>) -> Result<JobHandle, Refusal> {
        if self.state.tables.jobs.len() as u64 >= JOBS_MAX {
            return Err(Refusal::Full { what: "jobs of a cluster".into(), limit: JOBS_MAX });
        }
        let handle = JobHandle(self.state.tables.header.next.job);
        self.state.tables.header.next.job += 1;
        let record = Job {
            tenant,
            name: spec.name.clone(),
            version: 1,
            spec: self.state.use_spec(&Arc::new(spec.body())),
            enabled: true,
            generation: 0,
            cursor: None,
            updated: self.now,
            stopping: None,
            superseded: Vec::new(),
            pause: None,
            deleted: false,
            failing: None,
        };
        self.state.tables.jobs.insert(handle, record);
        self.state.index.jobs.insert((tenant, spec.name.clone()), handle);
        self.state.index.follow(tenant, handle, spec.after.as_ref());
        self.begin_schedule(handle, spec.schedule.as_ref(), None, self.now);
        self.emit(Event::JobApplied { job: handle, version: 1 });
        Ok(handle)
    }

    /// Gives a job a new version if the spec differs, and enables it. Returns true if anything changed.
    fn update_job(&mut self, handle: JobHandle, spec: &Arc<JobSpec>) -> bool {
        let job = self.state.job(handle);
        let before = job.spec;
        let was_enabled = job.enabled;
        let old_schedule = self.state.spec(before).schedule.clone();
        let spec = &Arc::new(spec.body());
        let same_spec = self.state.spec(before) == spec;
        if same_spec && was_enabled {
            return false;
        }
        let (tenant, old_after) = (job.tenant, self.state.spec(before).after.clone());
        self.state.index.unfollow(tenant, handle, old_after.as_ref());
        self.state.index.follow(tenant, handle, spec.after.as_ref());
        if old_after != spec.after {
            self.forget_joins(handle);
        }
        let after = if same_spec { before } else { self.replace_spec(before, spec) };
        let now = self.now;
        let version = self.state.tables.jobs.update(handle, |job| {
            job.spec = after;
            job.version += u64::from(!same_spec);
            job.enabled = true;
            job.updated = now;
            job.version
        });
        if !was_enabled || old_schedule != spec.schedule {
            let count = |schedule: &Option<Schedule>| schedule.as_ref().and_then(|schedule| schedule.count);
            let left = self.state.job(handle).cursor.and_then(|cursor| cursor.left);
            let left = left.filter(|_| count(&old_schedule) == count(&spec.schedule));
            self.end_schedule(handle, old_schedule.as_ref());
            match self.state.job(handle).pause {
                None => self.begin_schedule(handle, spec.schedule.as_ref(), left, self.now),
                Some(_) => self.state.tables.jobs.update(handle, |job| {
                    // The new schedule begins with the end of the pause.
                    Arc::make_mut(job.pause.as_mut().expect("the job is paused")).left = None;
                }),
            }
            self.begin_runs_in_line(handle);
        }
        self.begin_whole_periods(handle);
        self.emit(Event::JobApplied { job: handle, version });
        true
    }

    fn replace_spec(&mut self, before: SpecHandle, spec: &Arc<JobSpec>) -> SpecHandle {
        let after = self.state.use_spec(spec);
        self.state.release_spec(before);
        after
    }

    /// Refuses a spec if one task alone asks for more than its tenant may ever use.
    fn check_fits_limit(&self, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Refusal> {
        let quota = Quota::of(self.state, tenant);
        for task in &spec.tasks {
            if let Some(excess) = quota.never_fits(&task.resources) {
                return Err(Refusal::NeverFits {
                    tenant: excess.tenant.to_owned(),
                    task: task.name.clone(),
                    resource: excess.resource.to_owned(),
                    asked: excess.asked,
                    limit: excess.limit,
                });
            }
        }
        Ok(())
    }
}

/// Refuses texts that are too long to start a program with.
fn check_texts(spec: &JobSpec) -> Result<(), Refusal> {
    for task in &spec.tasks {
        if task.templates().any(|template| template.plain_len() > TEXT_BYTES_MAX) {
            let what = format!(
                "an argument or variable of task `{}` is longer than {TEXT_BYTES_MAX} bytes",
                task.name
            );
            return Err(Refusal::Invalid(what));
        }
    }
    Ok(())
}
