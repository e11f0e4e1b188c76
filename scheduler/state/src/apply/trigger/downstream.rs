//! Downstream jobs: the command that finishes a run decides what that means for the jobs directly after it. Whatever
//! could affect jobs further downstream (a new run, a retry or a skip) becomes a work item.

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::encoding::hash;
use berth_types::id::{JobHandle, RunHandle, RunId, StepHandle};
use berth_types::job_spec::{JoinPolicy, UpstreamJobs, UpstreamResult, Values};
use berth_types::model::{
    DownstreamRequest, Outcome, OutcomeKind, RootCause, Run, RunCause, RunState, RunWait, Step, StepState,
    WorkItem,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;

use crate::State;
use crate::apply::Change;
use crate::apply::run::{RunRequest, run_id};
use crate::outcomes::{DateStatus, Timezone};

impl Change<'_> {
    /// Propagates a run's result to the downstream jobs of its job.
    pub(in crate::apply) fn trigger_downstream(&mut self, handle: RunHandle, reason: &EndReason) {
        let run = self.state.run(handle);
        let (job, logical_date, no_downstream) = (run.job, run.logical_date, run.no_downstream);
        self.wake_downstream(job, logical_date..=logical_date);
        if no_downstream {
            return;
        }
        let downstream_jobs: Vec<JobHandle> = self.state.downstream_of(job).collect();
        for downstream in downstream_jobs {
            let spec = Arc::clone(self.state.spec(self.state.job(downstream).spec));
            let Some(after) = &spec.after else { continue };
            let tasks = after.tasks_of(&self.state.job(job).name);
            self.spend_on_reads(after.jobs.len() + tasks.len());
            match (after.on, after.join) {
                // The run that succeeded in this one's place may have been told not to trigger downstream jobs.
                (UpstreamResult::Succeeded, JoinPolicy::SameRun)
                    if *reason == EndReason::Skipped(SkipReason::AlreadySucceeded)
                        && self.run_for_date(downstream, handle).is_none() =>
                {
                    self.join_same_date(downstream, after, handle);
                }
                _ if matches!(reason, EndReason::Skipped(_)) => {}
                // The success of tasks was passed on at once, unless the dependency was added since.
                (_, JoinPolicy::SameRun) if !tasks.is_empty() => {
                    if !self.state.are_tasks_done(job, logical_date, tasks) {
                        self.skip_downstream(downstream, logical_date, SkipReason::Upstream);
                    } else if self.run_for_date(downstream, handle).is_none() {
                        self.join_same_date(downstream, after, handle);
                    }
                }
                _ if !tasks.is_empty() => {}
                (UpstreamResult::Succeeded, JoinPolicy::SameRun) if !reason.is_success() => {
                    self.skip_downstream(downstream, logical_date, SkipReason::Upstream);
                }
                (on, _) if !on.includes(reason) => {}
                (UpstreamResult::Failed | UpstreamResult::Ended, _) => {
                    let request = self.request_after(downstream, after, handle);
                    self.request_downstream(request);
                }
                (UpstreamResult::Succeeded, _) => self.pass_success(downstream, after, handle),
            }
        }
    }

    /// Propagates the success of a step to the downstream jobs for which it was the last required task.
    pub(in crate::apply) fn trigger_task_dependents(&mut self, step: StepHandle) {
        let Step { run: handle, position, .. } = *self.state.step(step);
        let Run { job, logical_date, no_downstream, .. } = *self.state.run(handle);
        let mut is_required = false;
        for downstream in self.state.downstream_of(job).collect::<Vec<_>>() {
            self.spend_on_reads(1 + self.state.required_tasks(job, downstream).len());
            let (run, tasks) = (self.state.run(handle), self.state.required_tasks(job, downstream));
            if tasks.iter().any(|task| self.state.deciding_step(run, task) == Some(position))
                && tasks.iter().all(|task| self.state.has_task_succeeded(run, task))
            {
                is_required = true;
                let spec = Arc::clone(self.state.spec(self.state.job(downstream).spec));
                if let Some(after) = spec.after.as_ref().filter(|_| !no_downstream) {
                    self.pass_success(downstream, after, handle);
                }
            }
        }
        if is_required {
            self.wake_downstream(job, logical_date..=logical_date);
        }
    }

    /// Acts on a new success of what `job` depends on in the run `upstream`.
    fn pass_success(&mut self, job: JobHandle, after: &UpstreamJobs, upstream: RunHandle) {
        let run = self.state.run(upstream);
        let retries = run.retries.as_ref().is_some_and(|retries| retries.downstream);
        let date = run.logical_date;
        match after.join {
            // The result of a variant says nothing about its date.
            JoinPolicy::SameRun | JoinPolicy::Window if !run.ad_hoc && self.state.is_variant(run) => {}
            JoinPolicy::SameRun => match self.run_for_date(job, upstream) {
                Some(used) => self.mark_outdated(job, date, used, retries),
                None => self.join_same_date(job, after, upstream),
            },
            JoinPolicy::Latest => self.join_latest(job, after, upstream),
            JoinPolicy::Window => {
                if let Some((date, used)) = self.run_of_interval(job, date) {
                    self.mark_outdated(job, date, used, retries);
                }
            }
        }
    }

    /// Wakes the waiting runs of downstream jobs that may depend on these logical dates of `job`.
    pub(in crate::apply) fn wake_downstream(&mut self, job: JobHandle, dates: RangeInclusive<Timestamp>) {
        let (first, last) = dates.into_inner();
        for downstream in self.state.downstream_of(job).collect::<Vec<_>>() {
            let after = self.state.spec(self.state.job(downstream).spec).after.as_ref();
            let until = if after.is_some_and(|after| after.join == JoinPolicy::SameRun) {
                last
            } else {
                Timestamp::MAX
            };
            self.spend_on_reads(1);
            self.wake_runs(downstream, first..=until, |run| {
                run.state == RunState::Waiting(RunWait::Runs)
                    && run.interval.as_ref().is_none_or(|interval| interval.from < last)
            });
        }
    }

    /// Withdraws from jobs with `join: latest` the successes that a retry undoes. `is_rerun` tells whether the step at
    /// a position runs again.
    pub(in crate::apply) fn revoke_unused_successes(
        &mut self,
        handle: RunHandle,
        is_rerun: impl Fn(u16) -> bool,
    ) {
        let (state, run) = (&*self.state, self.state.run(handle));
        let is_undone = |downstream: &JobHandle| match state.required_tasks(run.job, *downstream) {
            [] => matches!(run.state, RunState::Ended { reason: EndReason::Succeeded, .. }),
            tasks => {
                tasks.iter().all(|task| state.has_task_succeeded(run, task))
                    && tasks.iter().filter_map(|task| state.deciding_step(run, task)).any(&is_rerun)
            }
        };
        for downstream in state.downstream_of(run.job).filter(is_undone).collect::<Vec<_>>() {
            let after = self.state.spec(self.state.job(downstream).spec).after.as_ref();
            let bit = after.map_or(0, |after| self.bit_of(after, handle));
            self.state.tables.joins.update(&downstream, |join| join.succeeded &= !bit);
        }
    }

    /// Returns the bit that stands for a run's job in a bitmask of upstream jobs.
    fn bit_of(&self, after: &UpstreamJobs, run: RunHandle) -> u64 {
        let name = &self.state.job(self.state.run(run).job).name;
        after.jobs.iter().position(|other| other == name).map_or(0, |position| 1 << position)
    }

    /// Returns a request for a run of `job` that inherits the logical date, time zone and root cause of an upstream
    /// run.
    fn request_after(
        &mut self,
        job: JobHandle,
        after: &UpstreamJobs,
        upstream: RunHandle,
    ) -> DownstreamRequest {
        let params = self.joined_params(job, upstream, self.state.run(upstream).logical_date).values;
        let run = self.state.run(upstream);
        let (root, logical_date, timezone) = (run.root_cause(), run.logical_date, run.timezone.clone());
        // `join: same_run` has one run per logical date and parameters. Other downstream jobs have one per upstream result, and a
        // retried run has more than one result.
        let id = if after.on != UpstreamResult::Succeeded || after.join == JoinPolicy::Latest {
            RunId(hash::fingerprint(&(job, (run.id, run.times_retried()))))
        } else {
            joined_run_id(self.state, job, logical_date, &params)
        };
        let inherits_params =
            run.params.as_deref().is_some_and(|values| self.state.inheritable(values, job).next().is_some());
        DownstreamRequest {
            upstream,
            job,
            id,
            root,
            logical_date,
            timezone,
            inherits_timezone: true,
            inherits_params,
        }
    }

    /// Requests a run of `job` if all of its upstream jobs have succeeded for the logical date of `upstream`.
    fn join_same_date(&mut self, job: JobHandle, after: &UpstreamJobs, upstream: RunHandle) {
        let (request, tenant) = (self.request_after(job, after, upstream), self.state.job(job).tenant);
        let has_succeeded = |name: &String| {
            self.state.job_named(tenant, name).is_some_and(|job| match after.tasks_of(name) {
                [] => self.state.is_done(job, request.logical_date),
                tasks => self.state.are_tasks_done(job, request.logical_date, tasks),
            })
        };
        if after.jobs.iter().all(has_succeeded) {
            // The time zone must not depend on which upstream job finished last.
            self.request_downstream(DownstreamRequest {
                inherits_timezone: after.jobs.len() == 1,
                ..request
            });
        }
    }

    /// Records the success of `upstream`, and requests a run of `job` once each upstream job has an unused one.
    /// The run gets the newest of their logical dates.
    fn join_latest(&mut self, job: JobHandle, after: &UpstreamJobs, upstream: RunHandle) {
        let mut join = self.state.tables.joins.remove(&job).unwrap_or_default();
        let run = self.state.run(upstream);
        if join.succeeded == 0 || run.logical_date >= join.logical_date {
            (join.logical_date, join.timezone) = (run.logical_date, run.timezone.clone());
        }
        join.succeeded |= self.bit_of(after, upstream);
        if (join.succeeded.count_ones() as usize) < after.jobs.len() {
            self.state.tables.joins.insert(job, join);
            return;
        }
        let (logical_date, timezone) = (join.logical_date, join.timezone);
        let request = self.request_after(job, after, upstream);
        self.request_downstream(DownstreamRequest { logical_date, timezone, ..request });
    }

    fn request_downstream(&mut self, request: DownstreamRequest) {
        let DownstreamRequest { job, logical_date, .. } = request;
        if self.downstream_run_recovered(job, logical_date) {
            return;
        }
        if self.is_queue_full(self.state.job(job).tenant) {
            self.skip_downstream(job, logical_date, SkipReason::Full);
        } else {
            self.enqueue_work(WorkItem::Request(Arc::new(request)));
        }
    }

    pub(in crate::apply) fn create_downstream_run(&mut self, request: &DownstreamRequest) {
        let DownstreamRequest { upstream, job, id, root, logical_date, .. } = *request;
        let Some(record) = self.state.tables.jobs.get(job).filter(|job| !job.deleted) else { return };
        if !record.enabled || record.pause.is_some() {
            return self.skip_downstream(job, logical_date, SkipReason::Paused);
        }
        if self.check_run_capacity(job).is_err() {
            return self.skip_downstream(job, logical_date, SkipReason::Full);
        }
        let timezone = if request.inherits_timezone {
            Timezone::Inherited(request.timezone.clone())
        } else {
            Timezone::OfSource
        };
        let Some(params) = self.inherited_params(request) else {
            return self.skip_downstream(job, logical_date, SkipReason::Full);
        };
        let moved_to = self.state.tables.runs.get(upstream).and_then(|run| run.moved_start());
        let request = RunRequest { params, moved_to, ..RunRequest::new(RunCause::After(root), logical_date) };
        self.request_run_with_id(id, job, RunRequest { upstream: Some(upstream), timezone, ..request });
    }

    /// Returns the run of a downstream job that already covers the logical date and the parameters of the run `upstream`:
    /// the one that upstream successes triggered, or any other that has succeeded or may still succeed.
    fn run_for_date(&mut self, job: JobHandle, upstream: RunHandle) -> Option<RunId> {
        let date = self.state.run(upstream).logical_date;
        let params = self.joined_params(job, upstream, date);
        let state = &*self.state;
        let triggered = joined_run_id(state, job, date, &params.values);
        match (state.date_status(job, date), state.tables.outcomes.get(&(job, date))) {
            // While the upstream runs disagree, some of them have yet to run for the new values.
            (_, Some(&Outcome { kind: OutcomeKind::Run(id), .. })) if params.has_conflict => Some(id),
            (
                DateStatus::Succeeded | DateStatus::Unfinished(_),
                Some(&Outcome { kind: OutcomeKind::Run(id), .. }),
            ) if id == triggered || state.has_params(id, Some(&params.values)) => Some(id),
            _ => state.has_run(triggered).then_some(triggered),
        }
    }

    /// Finds the run of `job` whose interval contains an upstream job's logical date, and returns it after its own date.
    fn run_of_interval(&self, job: JobHandle, date: Timestamp) -> Option<(Timestamp, RunId)> {
        let ((_, own_date), outcome) =
            self.state.tables.outcomes.range((job, date)..=(job, Timestamp::MAX)).next()?;
        let OutcomeKind::Run(id) = outcome.kind else { return None };
        let interval = self.state.run(self.state.run_with_id(id)?).interval.as_ref()?;
        (interval.from < date).then_some((*own_date, id))
    }

    /// Marks a run as outdated because an upstream job has replaced its input, unless all of its work is still ahead. If
    /// `retries` is set, the run is retried once it has finished.
    fn mark_outdated(&mut self, job: JobHandle, date: Timestamp, id: RunId, retries: bool) {
        // The outcome outlasts the run's record. That of an unfinished run is updated when the run finishes.
        if self
            .state
            .tables
            .outcomes
            .get(&(job, date))
            .is_some_and(|outcome| outcome.succeeded && outcome.kind == OutcomeKind::Run(id))
        {
            self.state.tables.outcomes.update(&(job, date), |outcome| outcome.stale = true);
        }
        let Some(run) = self.state.run_with_id(id) else { return };
        self.spend_on_steps(run);
        let mut steps = self.state.run(run).step_handles().map(|step| self.state.step(step));
        let finished = match self.state.run(run).state {
            RunState::Waiting(_) if steps.all(|step| step.state == StepState::Waiting) => return,
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => false,
            RunState::Ended { .. } => true,
        };
        self.state
            .tables
            .runs
            .update(run, |run| (run.outdated, run.retry_pending) = (true, retries && !finished));
        if retries && finished {
            self.enqueue_work(WorkItem::Retry(run));
        }
    }

    fn skip_downstream(&mut self, job: JobHandle, logical_date: Timestamp, reason: SkipReason) {
        // Never overwrite an existing outcome. Otherwise a job that is reachable by several paths would be
        // visited once per path.
        if self.state.tables.outcomes.get(&(job, logical_date)).is_none() {
            self.spend_saturating(1);
            self.record_skip(job, logical_date, reason, 1);
        }
    }

    /// Enqueues [`Change::skip_downstream_jobs`]. If the queue is full, the date has no outcome in those jobs, which
    /// holds their downstream runs just as a skip does.
    pub(in crate::apply) fn skip_downstream_jobs_later(&mut self, job: JobHandle, logical_date: Timestamp) {
        if self.state.downstream_of(job).next().is_some() && !self.is_queue_full(self.state.job(job).tenant) {
            self.enqueue_work(WorkItem::SkipDownstream { logical_date, job });
        }
    }

    /// Skips a logical date in all downstream jobs, because `job` had no run for it.
    pub(in crate::apply) fn skip_downstream_jobs(&mut self, job: JobHandle, logical_date: Timestamp) {
        if self.state.tables.jobs.get(job).is_none() {
            return;
        }
        let downstream_jobs: Vec<JobHandle> = self.state.downstream_of(job).collect();
        self.spend_on_reads(downstream_jobs.len());
        for downstream in downstream_jobs {
            let after = self.state.spec(self.state.job(downstream).spec).after.as_ref();
            if after.is_some_and(UpstreamJobs::joins_by_date) {
                self.skip_downstream(downstream, logical_date, SkipReason::Upstream);
            }
        }
    }
}

/// Returns the ID of the run that upstream successes trigger in a job with `join: same_run`.
pub(crate) fn joined_run_id(state: &State, job: JobHandle, date: Timestamp, params: &Values) -> RunId {
    let id = run_id(state, job, RunCause::After(RootCause::Schedule), date);
    if params.is_empty() { id } else { RunId(hash::fingerprint(&(id, params.clone()))) }
}
