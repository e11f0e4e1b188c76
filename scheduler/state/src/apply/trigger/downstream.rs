//! Downstream jobs: the command that finishes a run also starts the runs that waited for it.

use std::sync::Arc;

use berth_types::id::{JobHandle, RunHandle, RunId};
use berth_types::job_spec::{Join, Upon};
use berth_types::model::{Outcome, OutcomeKind, RunCause, RunState, RunWait};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;

use crate::State;
use crate::apply::Change;
use crate::apply::run::{NewRun, run_id};

/// Successes that are used once, whatever their instants are, have this one in the table.
const ANY_INSTANT: Timestamp = Timestamp(0);
/// The most instants for which a job waits for some of the jobs that it follows. The oldest are forgotten.
const JOINS_MAX: usize = 1_000;
/// Shown as the one who cancelled a run.
const NOTHING_NEW: &str = "its window, in which no earlier job has run";

impl Change<'_> {
    /// Notes for the jobs that follow the job of a run how the run has ended.
    pub(in crate::apply) fn tell_followers(&mut self, handle: RunHandle, reason: &EndReason) {
        let run = self.state.run(handle);
        let (job, nominal) = (run.job, run.nominal);
        if run.alone {
            return;
        }
        let retries = run.retries.as_ref().is_some_and(|retries| retries.downstream);
        let followers: Vec<JobHandle> = self.state.followers_of(job).collect();
        let name = self.state.job(job).name.clone();
        for follower in followers {
            let spec = Arc::clone(self.state.spec(self.state.job(follower).spec));
            let Some(after) = &spec.after else { continue };
            let Some(place) = after.jobs.iter().position(|known| *known == name) else { continue };
            if after.on != Upon::Succeeded {
                if after.on.includes(reason) {
                    self.start_follower(follower, nominal, handle);
                }
                continue;
            }
            match (after.join, reason.is_success()) {
                (Join::Window, succeeded) => {
                    if succeeded && let Some(used) = self.run_of_period(follower, job, nominal) {
                        self.mark_outdated(used, retries);
                    }
                    self.begin_whole_periods(follower);
                }
                (Join::SameRun, true) => match self.run_after(follower, nominal) {
                    Some(used) => self.mark_outdated(used, retries),
                    None => self.join(follower, nominal, (place, after.jobs.len()), handle),
                },
                (Join::Latest, true) => self.join(follower, ANY_INSTANT, (place, after.jobs.len()), handle),
                (Join::SameRun, false) => self.skip_follower(follower, nominal, SkipReason::Upstream),
                (Join::Latest, false) => {}
            }
        }
    }

    /// Takes back the success of a run that begins again. Jobs that have not started for it yet wait for the next one.
    pub(in crate::apply) fn take_back_success(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let (job, id, nominal) = (run.job, run.id, run.nominal);
        self.note_end_in_outcome(job, nominal, id, false);
        let name = self.state.job(job).name.clone();
        let followers: Vec<JobHandle> = self.state.followers_of(job).collect();
        for follower in followers {
            let spec = self.state.spec(self.state.job(follower).spec);
            let Some(after) = &spec.after else { continue };
            let Some(place) = after.jobs.iter().position(|known| *known == name) else { continue };
            let key = (follower, if after.join == Join::Latest { ANY_INSTANT } else { nominal });
            let joins = &mut self.state.tables.joins;
            match joins.get(&key).map(|succeeded| succeeded & !(1 << place)) {
                None => {}
                Some(0) => drop(joins.remove(&key)),
                Some(others) => drop(joins.insert(key, others)),
            }
        }
    }

    /// Notes the success of one of `jobs` earlier jobs, by its run `by`. The last one starts the run.
    fn join(&mut self, job: JobHandle, instant: Timestamp, (place, jobs): (usize, usize), by: RunHandle) {
        let key = (job, instant);
        let before = self.state.tables.joins.get(&key).copied().unwrap_or_default();
        let succeeded = before | 1 << place;
        if succeeded.count_ones() as usize == jobs {
            self.state.tables.joins.remove(&key);
            let nominal = if instant == ANY_INSTANT { self.now } else { instant };
            self.start_follower(job, nominal, by);
            return;
        }
        self.state.tables.joins.insert(key, succeeded);
        if before == 0 {
            let of_job = (job, ANY_INSTANT)..=(job, Timestamp::FAR);
            let mut joins = self.state.tables.joins.range(of_job).map(|(key, _)| *key);
            let oldest = joins.next();
            if joins.count() >= JOINS_MAX {
                self.state.tables.joins.remove(&oldest.expect("there are joins"));
            }
        }
    }

    fn start_follower(&mut self, job: JobHandle, nominal: Timestamp, follows: RunHandle) {
        if self.follower_has_trace(job, nominal) {
            return;
        }
        let record = self.state.job(job);
        if !record.enabled || record.pause.is_some() {
            return self.skip_follower(job, nominal, SkipReason::Paused);
        }
        if self.check_room_for_run().is_err() {
            return self.skip_follower(job, nominal, SkipReason::Full);
        }
        let new = NewRun { follows: Some(follows), ..NewRun::by_itself(RunCause::After, nominal) };
        let id = self.make_run(job, new, RunState::Active);
        self.keep_outcome(job, nominal, Outcome::new(OutcomeKind::Run(id)));
    }

    /// Returns the run that the success of earlier jobs has started for an instant.
    fn run_after(&self, job: JobHandle, nominal: Timestamp) -> Option<RunId> {
        let id = run_id(self.state, job, RunCause::After, nominal);
        self.state.knows_run(id).then_some(id)
    }

    /// Returns the run of `follower` that has begun with the instants of `job` up to a period in which `nominal`
    /// is.
    fn run_of_period(&self, follower: JobHandle, job: JobHandle, nominal: Timestamp) -> Option<RunId> {
        let outcomes = &self.state.tables.outcomes;
        outcomes.get(&(job, nominal))?;
        let (_, outcome) = outcomes.range((follower, nominal)..=(follower, Timestamp::FAR)).next()?;
        let OutcomeKind::Run(id) = outcome.kind else { return None };
        let run = self.state.run_with_id(id)?;
        (!matches!(self.state.run(run).state, RunState::Waiting(_))).then_some(id)
    }

    /// Marks a run that stands on what an earlier job has replaced since. With `retries`, the run begins again if
    /// it is over.
    fn mark_outdated(&mut self, id: RunId, retries: bool) {
        let Some(run) = self.state.run_with_id(id) else { return };
        let over = matches!(self.state.run(run).state, RunState::Ended { .. });
        self.state.tables.runs.update(run, |run| (run.outdated, run.again) = (true, retries && !over));
        if retries && over {
            self.retry_downstream(id);
        }
    }

    fn skip_follower(&mut self, job: JobHandle, nominal: Timestamp, reason: SkipReason) {
        // An instant that was decided before stays so. Otherwise jobs that follow each other on many ways would be
        // looked at once for each way.
        if self.state.tables.outcomes.get(&(job, nominal)).is_none() {
            let kind = OutcomeKind::Skipped(reason);
            self.keep_outcome(job, nominal, Outcome::new(kind));
            self.watch_instant(job, nominal, kind);
            self.skip_followers(job, nominal);
        }
    }

    /// Skips an instant of the jobs that follow a job, because that had no run for it.
    pub(super) fn skip_followers(&mut self, job: JobHandle, nominal: Timestamp) {
        let followers: Vec<JobHandle> = self.state.followers_of(job).collect();
        for follower in followers {
            let after = self.state.spec(self.state.job(follower).spec).after.as_ref();
            if after.is_some_and(|after| after.join == Join::SameRun && after.on == Upon::Succeeded) {
                self.skip_follower(follower, nominal, SkipReason::Upstream);
            }
        }
    }

    /// Begins the runs of a job for which all earlier runs in their periods have succeeded.
    pub(in crate::apply) fn begin_whole_periods(&mut self, job: JobHandle) {
        let waiting: Vec<(RunHandle, Timestamp, Timestamp)> = self
            .state
            .index
            .active_runs_of(job)
            .filter_map(|handle| match self.state.run(handle) {
                run if let RunState::Waiting(RunWait::Period { from }) = run.state => {
                    Some((handle, from, run.nominal))
                }
                _ => None,
            })
            .collect();
        for (run, from, until) in waiting {
            if self.state.period_lacks(job, from, until).is_some() {
                continue;
            }
            match self.state.is_period_empty(job, from, until) {
                true => self.cancel_run(run, NOTHING_NEW),
                false => self.begin_in_turn(job, run),
            }
        }
    }

    /// Looks again at the runs that wait for instants of this job, after some were decided.
    pub(super) fn periods_may_be_whole(&mut self, job: JobHandle) {
        let followers: Vec<JobHandle> = self.state.followers_of(job).collect();
        for follower in followers {
            self.begin_whole_periods(follower);
        }
    }
}

impl State {
    /// The jobs that follow a job.
    pub fn followers_of(&self, job: JobHandle) -> impl Iterator<Item = JobHandle> + '_ {
        let job = self.job(job);
        let first = (job.tenant, job.name.clone(), JobHandle(0));
        let last = (job.tenant, job.name.clone(), JobHandle(u64::MAX));
        self.index.followers.range(first..=last).map(|(_, _, follower)| *follower)
    }

    /// True if none of the jobs that `follower` follows has had a run for an instant in `(from, until]`.
    pub(crate) fn is_period_empty(&self, follower: JobHandle, from: Timestamp, until: Timestamp) -> bool {
        let record = self.job(follower);
        let jobs = self.spec(record.spec).after.iter().flat_map(|after| &after.jobs);
        let mut jobs = jobs.filter_map(|name| self.job_named(record.tenant, name));
        !jobs.any(|job| {
            let mut outcomes = self.tables.outcomes.range((job, Timestamp(from.0 + 1))..=(job, until));
            outcomes.any(|(_, outcome)| matches!(outcome.kind, OutcomeKind::Run(_)))
        })
    }

    /// The name of a job that has not succeeded for each of its instants in `(from, until]`, with how many
    /// have succeeded and how many there are so far. `None` if nothing is missing for the runs of `follower`.
    pub fn period_lacks(
        &self,
        follower: JobHandle,
        from: Timestamp,
        until: Timestamp,
    ) -> Option<(String, usize, usize)> {
        let record = self.job(follower);
        let after = self.spec(record.spec).after.as_ref()?;
        after.jobs.iter().find_map(|name| {
            let (mut runs, mut succeeded) = (0, 0);
            let Some(job) = self.job_named(record.tenant, name) else { return Some((name.clone(), 0, 0)) };
            for (_, outcome) in self.tables.outcomes.range((job, Timestamp(from.0 + 1))..=(job, until)) {
                if let OutcomeKind::Run(_) = outcome.kind {
                    runs += 1;
                    succeeded += usize::from(outcome.succeeded);
                }
            }
            let job = self.job(job);
            let decided = job.superseded.is_empty()
                && job.cursor.is_none_or(|cursor| {
                    cursor.last >= until || cursor.next.is_none_or(|next| next > until && next > cursor.last)
                });
            (succeeded < runs || !decided).then(|| (name.clone(), succeeded, runs))
        })
    }
}
