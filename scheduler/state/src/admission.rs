//! Admission: the one decision of whether a run may start, whatever requested it.
//!
//! Every run is created, or retried, in the waiting state. [`State::admission`] is evaluated against the current
//! state at the moment the run would start, and `berth why` shows the same result. `apply/run/admit.rs` acts on it
//! (`docs/adr/0059`).

mod explain;
mod past;

use berth_types::id::{JobHandle, RunHandle, RunId};
use berth_types::job_spec::{JoinPolicy, RunLimit, UpstreamJobs, UpstreamResult};
use berth_types::model::{BatchState, OutcomeKind, Run, RunCause, RunState, RunWait};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;

use crate::State;
use crate::lineage::Blocker;
use crate::outcomes::DateStatus;
use crate::semaphores::Shortage;

pub(crate) use past::is_regular;

/// Maximum number of waiting runs per job. At this limit, requests from users are rejected, scheduled and
/// downstream runs are recorded as skipped, and events and batches wait.
pub(crate) const WAITING_MAX: usize = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    Start,
    /// The run has nothing to do, and ends without starting.
    Skip(SkipReason),
    Wait(Hold),
}

/// The reason a run cannot start yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    Jitter(Timestamp),
    /// The leader has not computed the run's interval yet.
    Interval,
    /// The run's interval contains too many upstream scheduled times to check.
    IntervalOverflow,
    /// The upstream job at this position in `after` has not succeeded for a date that the run depends on.
    Upstream(usize),
    /// The job has `depends_on_past`, and this earlier logical date has not succeeded.
    Past(Timestamp),
    /// Another run for the same logical date is in progress.
    SameDate(RunId),
    /// The instance that this one replaces is still draining.
    Predecessor(RunId),
    Inputs(Blocker),
    /// The batch with this ID has as many runs in progress as it allows. Only retries can cause this.
    BatchLimit(u64),
    JobPaused,
    BatchPaused(u64),
    /// The job has as many runs in progress as it may have.
    Concurrency(RunLimit),
    /// One of the run's semaphores has too few free permits.
    Semaphore,
    /// The services of the tenant's other runs, such as this one, leave no room for the run's own.
    Services(RunId),
}

impl Hold {
    /// Returns the kind of change that can lift the hold.
    pub fn wait(self) -> RunWait {
        match self {
            Hold::Jitter(until) => RunWait::Until(until),
            Hold::Interval => RunWait::Interval,
            Hold::IntervalOverflow
            | Hold::Upstream(_)
            | Hold::Past(_)
            | Hold::SameDate(_)
            | Hold::Predecessor(_)
            | Hold::BatchLimit(_) => RunWait::Runs,
            Hold::Inputs(_) => RunWait::Inputs,
            Hold::JobPaused | Hold::BatchPaused(_) => RunWait::Paused,
            Hold::Concurrency(_) | Hold::Semaphore | Hold::Services(_) => RunWait::Queued,
        }
    }
}

impl State {
    /// Decides whether a waiting run may start now.
    pub fn admission(&self, run: &Run) -> Admission {
        if self.is_redundant(run) {
            return Admission::Skip(SkipReason::AlreadySucceeded);
        }
        match self.holds(run).next() {
            Some(hold) => Admission::Wait(hold),
            None if self.is_interval_empty(run) => Admission::Skip(SkipReason::Upstream),
            None => Admission::Start,
        }
    }

    /// Returns everything that keeps a run from starting. Concurrency limits come last, so that a run joins its
    /// job's queue only when nothing else holds it.
    pub(crate) fn holds<'a>(&'a self, run: &'a Run) -> impl Iterator<Item = Hold> + 'a {
        let checks: [fn(&State, &Run) -> Option<Hold>; _] = [
            |_, run| match run.state {
                RunState::Waiting(RunWait::Until(until)) => Some(Hold::Jitter(until)),
                _ => None,
            },
            State::upstream_hold,
            |state, run| state.past_hold(run, &mut 0),
            |state, run| state.blocker_of_run(run).map(Hold::Inputs),
            State::same_date_hold,
            |state, run| state.draining_predecessor(run).map(|old| Hold::Predecessor(old.id)),
            State::pause_hold,
            State::batch_hold,
            State::concurrency_hold,
            |state, run| state.run_shortage(run).map(|_| Hold::Semaphore),
            |state, run| state.service_rival(run, &mut 0).map(Hold::Services),
        ];
        checks.into_iter().filter_map(move |check| check(self, run))
    }

    /// Returns true if the run was requested only to cover its logical date, which has succeeded since.
    fn is_redundant(&self, run: &Run) -> bool {
        let succeeded = || self.date_status(run.job, run.logical_date) == DateStatus::Succeeded;
        match run.cause {
            _ if run.retries.is_some() => false,
            RunCause::Schedule { .. } => succeeded(),
            RunCause::After(_) => {
                let outcome = self.tables.outcomes.get(&(run.job, run.logical_date));
                let is_same_work = outcome.is_some_and(|outcome| {
                    matches!(outcome.kind, OutcomeKind::Run(id) if self.has_params(id, run.params.as_deref()))
                });
                self.joins_on_date(run) && succeeded() && is_same_work
            }
            RunCause::Backfill { id, .. } => {
                let backfill = self.tables.batches.get(&id).and_then(|batch| batch.backfill());
                backfill.is_some_and(|backfill| !backfill.rerun) && self.is_current(run.job, run.logical_date)
            }
            // Requests for data windows check staleness instead, and the others are always new work.
            RunCause::Inputs { .. }
            | RunCause::Repair { .. }
            | RunCause::Manual(_)
            | RunCause::Parent { .. }
            | RunCause::Instance { .. }
            | RunCause::TriggerEvents { .. } => false,
        }
    }

    fn joins_on_date(&self, run: &Run) -> bool {
        self.required_upstream(run).is_some_and(|after| after.join == JoinPolicy::SameRun)
    }

    /// Returns the upstream jobs that must succeed before the run starts.
    fn required_upstream(&self, run: &Run) -> Option<&UpstreamJobs> {
        let after = self.spec(run.spec).after.as_ref();
        after.filter(|after| after.on == UpstreamResult::Succeeded && !run.forced)
    }

    /// Returns the logical dates for which the upstream job at `position` must have succeeded.
    fn required_dates<'a>(&'a self, run: &'a Run, after: &UpstreamJobs, position: usize) -> &'a [Timestamp] {
        let same_date = std::slice::from_ref(&run.logical_date);
        match (after.join, run.cause) {
            (JoinPolicy::Window, _) => run
                .interval
                .as_ref()
                .and_then(|interval| interval.times.get(position))
                .map_or(&[], Vec::as_slice),
            // The upstream jobs need not share any dates, so use the last one that each had by then.
            (JoinPolicy::Latest, RunCause::Backfill { .. }) if after.jobs.len() > 1 => {
                let upstream = self.job_named(self.job(run.job).tenant, &after.jobs[position]);
                let last = upstream.and_then(|job| {
                    self.tables.outcomes.range((job, Timestamp(0))..=(job, run.logical_date)).next_back()
                });
                last.map_or(same_date, |((_, date), _)| std::slice::from_ref(date))
            }
            (JoinPolicy::SameRun, RunCause::After(_)) | (_, RunCause::Backfill { .. }) => same_date,
            (JoinPolicy::SameRun, RunCause::Manual(_) | RunCause::Parent { .. }) if !run.ad_hoc => same_date,
            // No upstream run corresponds to the logical date of the remaining runs.
            (JoinPolicy::SameRun | JoinPolicy::Latest, _) => &[],
        }
    }

    fn upstream_hold(&self, run: &Run) -> Option<Hold> {
        let after = self.required_upstream(run)?;
        match &run.interval {
            None if after.join == JoinPolicy::Window => return Some(Hold::Interval),
            Some(interval) if interval.overflowed => return Some(Hold::IntervalOverflow),
            Some(_) | None => {}
        }
        let is_unmet = |position: &usize| self.unmet_dates(run, after, *position).next().is_some();
        (0..after.jobs.len()).find(is_unmet).map(Hold::Upstream)
    }

    /// Returns the required dates that the upstream job at `position` has yet to provide, with their status.
    fn unmet_dates<'a>(
        &'a self,
        run: &'a Run,
        after: &'a UpstreamJobs,
        position: usize,
    ) -> impl Iterator<Item = (Timestamp, DateStatus)> + 'a {
        let upstream = self.job_named(self.job(run.job).tenant, &after.jobs[position]);
        self.required_dates(run, after, position).iter().filter_map(move |&date| {
            let Some(upstream) = upstream else { return Some((date, DateStatus::Missing)) };
            if self.provides(upstream, date, after) || self.has_own_input(run, upstream, date) {
                return None;
            }
            let status = self.date_status(upstream, date);
            // A run that its upstream jobs triggered must not get stuck when their outcomes are evicted.
            let is_evicted = Some(date) <= self.job(upstream).evicted_until;
            let allows_missing = (is_evicted && matches!(run.cause, RunCause::After(_)))
                || (after.allow_gaps && self.is_decided(upstream, date));
            (status != DateStatus::Missing || !allows_missing).then_some((date, status))
        })
    }

    /// Returns true if a run has inherited parameters from a successful run of `upstream`. Other runs of that job for the
    /// same date do different work.
    fn has_own_input(&self, run: &Run, upstream: JobHandle, date: Timestamp) -> bool {
        let trigger = run.upstream.filter(|_| run.params.is_some()).and_then(|run| self.tables.runs.get(run));
        trigger.is_some_and(|trigger| {
            (trigger.job, trigger.logical_date) == (upstream, date)
                && matches!(trigger.state, RunState::Ended { reason: EndReason::Succeeded, .. })
        })
    }

    /// Returns true if a job's result for a logical date is available to the jobs that run after it. For a job
    /// that declares data, this is the same test that `inputs` applies.
    pub(crate) fn provides(&self, job: JobHandle, date: Timestamp, after: &UpstreamJobs) -> bool {
        let tasks = after.tasks_of(&self.job(job).name);
        if !tasks.is_empty() {
            return self.are_tasks_done(job, date, tasks);
        }
        match self.window_of(job, date).map(|window| self.window_blocker(window)) {
            Some(None) => true,
            // A window has no record if its run predates the job's data declaration.
            Some(Some(Blocker::Missing(_))) | None => self.date_status(job, date) == DateStatus::Succeeded,
            Some(Some(_)) => false,
        }
    }

    /// Returns true if a job's schedule will not create a run for this time any more.
    fn is_decided(&self, job: JobHandle, time: Timestamp) -> bool {
        let job = self.job(job);
        time <= self.time()
            && job.superseded.is_empty()
            && job.cursor.is_none_or(|cursor| cursor.last >= time)
    }

    /// Returns true if no upstream job has produced anything in the interval of a run with `join: window`.
    fn is_interval_empty(&self, run: &Run) -> bool {
        let after = self.required_upstream(run).filter(|after| after.join == JoinPolicy::Window);
        let (Some(after), Some(interval)) = (after, &run.interval) else {
            return false;
        };
        let tenant = self.job(run.job).tenant;
        let has_result = |(name, times): (&String, &Vec<Timestamp>)| {
            self.job_named(tenant, name)
                .is_some_and(|job| times.iter().any(|time| self.provides(job, *time, after)))
        };
        // A user who asks for a run gets one.
        run.retries.is_none()
            && !run.cause.is_explicit()
            && !after.jobs.iter().zip(&interval.times).any(has_result)
    }

    fn same_date_hold(&self, run: &Run) -> Option<Hold> {
        let covers_date = match run.cause {
            RunCause::Schedule { .. } | RunCause::Backfill { .. } => true,
            // Runs with explicit parameters do different work, for example one for each customer.
            RunCause::After(_) => self.joins_on_date(run) && run.params.is_none(),
            RunCause::Manual(_) | RunCause::Parent { .. } => {
                !run.ad_hoc && run.params.is_none() && !run.is_forced_start()
            }
            RunCause::Inputs { .. }
            | RunCause::Repair { .. }
            | RunCause::Instance { .. }
            | RunCause::TriggerEvents { .. } => false,
        };
        if !covers_date {
            return None;
        }
        let other = self.index.running_runs_on(run.job, run.logical_date).next()?;
        Some(Hold::SameDate(self.run(other).id))
    }

    fn pause_hold(&self, run: &Run) -> Option<Hold> {
        // A user can still start a single run of a paused job, for example to test a fix.
        let requested = match (&run.retries, run.cause) {
            (Some(retries), _) => Some(retries.at).filter(|_| !retries.automatic),
            (None, RunCause::Manual(_)) => Some(run.created),
            (None, _) => None,
        };
        let pause = self.job(run.job).pause.as_ref();
        if pause.is_some_and(|pause| requested.is_none_or(|requested| requested < pause.since)) {
            return Some(Hold::JobPaused);
        }
        let id = run.cause.batch().filter(|_| requested.is_none())?;
        (self.tables.batches.get(&id)?.state == BatchState::Paused).then_some(Hold::BatchPaused(id))
    }

    fn batch_hold(&self, run: &Run) -> Option<Hold> {
        let id = run.cause.batch()?;
        let limit = self.tables.batches.get(&id)?.max_parallel as usize;
        let running =
            self.index.running_runs_of(run.job).filter(|other| self.run(*other).cause.batch() == Some(id));
        (running.take(limit).count() >= limit).then_some(Hold::BatchLimit(id))
    }

    fn concurrency_hold(&self, run: &Run) -> Option<Hold> {
        if run.is_forced_start() {
            return None;
        }
        self.limit_reached(run.job, run.cause.root().is_batch(), 0)
    }

    /// Returns a semaphore that the run cannot acquire. Even a forced run must, because other jobs rely on it.
    fn run_shortage(&self, run: &Run) -> Option<Shortage<'_>> {
        self.shortages(self.job(run.job).tenant, &self.spec(run.spec).semaphores, 1).next()
    }

    /// Returns the first run in the queue that `run` is in. It may need other semaphores than the runs behind it.
    pub(crate) fn queue_head(&self, run: &Run) -> Option<&Run> {
        let head = self.index.queued_runs_of(run.job, run.cause.root().is_batch()).next()?;
        (run.state == RunState::Waiting(RunWait::Queued)).then(|| self.run(head))
    }

    /// Returns the limit that one more run of a job would exceed, if `ahead` queued runs start before it.
    fn limit_reached(&self, job: JobHandle, is_batch: bool, ahead: usize) -> Option<Hold> {
        let limit = self.run_limit(job).filter(|limit| !(limit.is_default && is_batch))?;
        let counts = |run: &RunHandle| !(limit.is_default && self.run(*run).cause.root().is_batch());
        let running = self.index.running_runs_of(job).filter(counts).take(limit.runs as usize).count();
        (running + ahead >= limit.runs as usize).then_some(Hold::Concurrency(limit))
    }

    pub(crate) fn run_limit(&self, job: JobHandle) -> Option<RunLimit> {
        self.spec(self.job(job).spec).run_limit()
    }

    /// Returns a job's runs in progress that no backfill or repair caused, oldest logical date first.
    pub(crate) fn running_outside_batches(&self, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
        self.index.running_runs_of(job).filter(|run| !self.run(*run).cause.root().is_batch())
    }

    /// Returns true if a run that is requested now would have to wait for other runs of its job. Events and input
    /// changes have queues of their own, and stay there until this is false.
    pub(crate) fn is_busy(&self, job: JobHandle) -> bool {
        self.limit_reached(job, false, self.index.queued_runs_of(job, false).count()).is_some()
            || self.has_too_many_waiting(job)
    }

    /// Returns an upper bound on the number of reads that [`State::admission`] needs.
    pub(crate) fn admission_cost(&self, run: &Run) -> usize {
        let upstream = self.required_upstream(run).map_or(0, |after| after.jobs.len());
        let times = run.interval.as_ref().map_or(0, |interval| interval.count());
        let inputs =
            run.target.as_ref().map_or(0, |target| self.inputs_of(target.window, target.revision).count());
        let is_limited = run.cause.batch().is_some() || self.run_limit(run.job).is_some();
        let tasks = self.required_upstream(run).and_then(|after| after.tasks.values().map(Vec::len).max());
        let mut reads = 0;
        self.past_hold(run, &mut reads);
        self.service_rival(run, &mut reads);
        (upstream + times) * tasks.unwrap_or(1)
            + reads
            + inputs
            + if is_limited { self.index.running_runs_of(run.job).count() } else { 0 }
    }

    /// Returns an upper bound on the number of reads that [`State::is_busy`] needs.
    pub(crate) fn busy_cost(&self, job: JobHandle) -> usize {
        let running = if self.run_limit(job).is_some() { self.index.running_runs_of(job).count() } else { 0 };
        running + self.index.queued_runs_of(job, false).count()
    }

    pub(crate) fn has_too_many_waiting(&self, job: JobHandle) -> bool {
        self.index.count_waiting(job) >= WAITING_MAX
    }
}
