//! Maintains the outcome of each logical date of a job, within a bound per job.

use berth_types::id::{JobHandle, RunHandle};
use berth_types::model::{Job, Outcome, OutcomeKind, Run, RunState};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::apply::Change;
use crate::outcomes::DateStatus;
use crate::shares::Memory;

/// Number of outcomes that a job retains even if its tenant has used up its share of memory.
const OUTCOMES_MIN: usize = 2;

impl Change<'_> {
    /// Makes a run the outcome of its logical date. An ad hoc date is recorded only if other jobs depend on it.
    pub(in crate::apply) fn record_run(&mut self, handle: RunHandle, succeeded: bool) {
        let run = self.state.run(handle);
        let counts = if run.ad_hoc {
            self.state.downstream_of(run.job).next().is_some()
        } else {
            !self.state.is_variant(run)
        };
        if counts {
            let succeeded_tasks = match run.state {
                RunState::Ended { ref reason, .. } if !matches!(reason, EndReason::Skipped(_)) => {
                    self.state.succeeded_tasks(run, succeeded)
                }
                _ => None,
            };
            let (id, job, logical_date) = (run.id, run.job, run.logical_date);
            let Run { outdated: stale, no_downstream, .. } = *run;
            let params =
                if succeeded || succeeded_tasks.is_some() { self.params_for_joins(handle) } else { None };
            let outcome = Outcome {
                succeeded,
                succeeded_tasks,
                params,
                stale,
                no_downstream,
                ..Outcome::new(OutcomeKind::Run(id))
            };
            self.record_outcome(job, logical_date, outcome);
            self.wake_date_waiter(job, logical_date);
        }
    }

    /// Records a run that has to wait, unless its logical date already has another run.
    pub(super) fn record_waiting_run(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        if self.state.date_status(run.job, run.logical_date) == DateStatus::Missing {
            self.record_run(handle, false);
        }
    }

    /// Returns true if the run is the outcome of its logical date.
    pub(in crate::apply) fn is_outcome(&self, handle: RunHandle) -> bool {
        let run = self.state.run(handle);
        let outcome = self.state.tables.outcomes.get(&(run.job, run.logical_date));
        outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::Run(run.id))
    }

    /// Records that `count` consecutive scheduled times, ending at `logical_date`, were skipped, and skips the
    /// date in downstream jobs too.
    pub(in crate::apply) fn record_skip(
        &mut self,
        job: JobHandle,
        logical_date: Timestamp,
        reason: SkipReason,
        count: u32,
    ) {
        let kind = OutcomeKind::Skipped(reason);
        self.record_outcome(job, logical_date, Outcome { count, ..Outcome::new(kind) });
        self.arm_missed_run_deadline(job, logical_date, kind);
        self.skip_downstream_jobs_later(job, logical_date);
    }

    /// Stores an outcome, and evicts an older one if the job has too many.
    ///
    /// Dates before the job's retained history have a separate allowance. Otherwise, the outcomes of a backfill of
    /// old dates would be evicted at once, before downstream jobs could use them.
    fn record_outcome(&mut self, job: JobHandle, logical_date: Timestamp, outcome: Outcome) {
        let Job { tenant, evicted_until, .. } = *self.state.job(job);
        self.state.index.charge(tenant, outcome.memory());
        self.wake_successors(job, logical_date);
        if let Some(replaced) = self.state.tables.outcomes.insert((job, logical_date), outcome) {
            return self.state.index.refund(tenant, replaced.memory());
        }
        let is_old = Some(logical_date) <= evicted_until;
        let count = self.state.index.outcomes_of_job.entry((job, is_old)).or_default();
        *count += 1;
        let (count, limits) = (*count, self.state.limits);
        let is_allowed = count <= limits.outcomes_per_job
            || (count <= limits.outcomes_per_upstream_job && self.state.downstream_of(job).next().is_some());
        if is_allowed && (count <= OUTCOMES_MIN || self.state.has_memory(tenant)) {
            return;
        }
        let first = evicted_until.filter(|_| !is_old).map_or(Timestamp(0), |until| until + Millis(1));
        let dates = self.state.tables.outcomes.range((job, first)..).map(|((_, date), _)| *date);
        let mut dates = dates.filter(|date| !is_old || *date != logical_date);
        let oldest = dates.next().expect("the job has too many outcomes");
        drop(dates);
        *self.state.index.outcomes_of_job.entry((job, is_old)).or_default() -= 1;
        let evicted = self.state.tables.outcomes.remove(&(job, oldest)).expect("the outcome was just found");
        self.state.index.refund(tenant, evicted.memory());
        if !is_old {
            self.state.tables.jobs.update(job, |job| job.evicted_until = Some(oldest));
            if oldest == logical_date {
                self.record_outcome(job, logical_date, evicted);
            }
        }
    }
}
