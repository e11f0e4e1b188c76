//! What backfills and repairs have in common: their records and limits, and the `ControlBatch` command.

use std::collections::BTreeSet;

use berth_types::command::BatchAction;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, RunHandle};
use berth_types::model::{Batch, BatchState, BatchWork, CancelCause, PostponedWork, WorkItem};

use crate::admission::WAITING_MAX;
use crate::apply::Change;
use crate::apply::run::ALL_DATES;
use crate::shares::FairCache;

/// Maximum number of unfinished backfills per tenant.
const BACKFILLS_MAX: usize = 100;
/// Maximum number of unfinished repairs per tenant. It is lower because a repair can cover many more windows.
const REPAIRS_MAX: usize = 16;
/// The weight of a finished batch itself. Each of its logical dates and time windows adds 1.
const BATCH_WEIGHT: u64 = 250;
/// Maximum total weight of the finished batches, which is enough for 2,000 small ones.
const RETAINED_MAX: u64 = 500_000;

impl Change<'_> {
    /// Adds a running batch for a job, and returns its ID.
    pub(in crate::apply) fn add_batch(
        &mut self,
        job: JobHandle,
        max_parallel: u32,
        work: BatchWork,
    ) -> Result<u64, Rejection> {
        self.state.check_runnable(job)?;
        let (tenant, job) = (self.state.job(job).tenant, self.state.job(job).name.clone());
        let limit = match work {
            BatchWork::Backfill(_) => BACKFILLS_MAX,
            BatchWork::Repair(_) => REPAIRS_MAX,
        };
        let counts = |batch: &Batch| {
            batch.ended.is_none() && batch.tenant == tenant && batch.work.as_str() == work.as_str()
        };
        if self.state.tables.batches.iter().filter(|(_, batch)| counts(batch)).count() >= limit {
            let what = format!("unfinished {}s per tenant (see `berth batch list`)", work.as_str());
            return Err(Rejection::Full { what, limit: limit as u64 });
        }
        self.evict_old_batches();
        self.state.tables.header.next.batch += 1;
        let (id, by, state) = (self.state.tables.header.next.batch, self.actor.clone(), BatchState::Running);
        let batch = Batch { tenant, job, by, created: self.now, ended: None, state, max_parallel, work };
        self.state.tables.batches.insert(id, batch);
        self.enqueue_work(WorkItem::Batch(id));
        Ok(id)
    }

    pub(in crate::apply) fn control_batch(
        &mut self,
        id: u64,
        action: BatchAction,
    ) -> Result<Reply, Rejection> {
        let batch = self.state.tables.batches.get(&id).ok_or(Rejection::UnknownBatch(id))?;
        let has_downstream_runs = || {
            let jobs =
                batch.backfill().into_iter().flat_map(|backfill| self.jobs_downstream_of(backfill.job));
            let mut runs = jobs.flat_map(|job| self.state.index.active_runs_of(job)).take(WAITING_MAX);
            runs.any(|run| self.state.is_caused_by_backfill(self.state.run(run), id))
        };
        let job = batch.backfill().map(|backfill| self.state.tables.jobs.get(backfill.job));
        let invalid =
            |cause: &str| Err(Rejection::Invalid(format!("cannot {} batch {id}: {cause}", action.as_str())));
        match (batch.state, action) {
            (BatchState::Succeeded, _) if action != BatchAction::Cancel || !has_downstream_runs() => {
                return invalid("it has already succeeded");
            }
            (BatchState::Cancelled, _) => return invalid("it has already been cancelled"),
            (_, BatchAction::Pause) if batch.ended.is_some() => return invalid("it has already failed"),
            (_, BatchAction::Resume) if job.is_some_and(|job| job.is_none_or(|job| job.deleted)) => {
                return invalid("its job was deleted");
            }
            (_, BatchAction::Pause) => self.set_batch_state(id, BatchState::Paused),
            (_, BatchAction::Resume) => {
                self.set_batch_state(id, BatchState::Running);
                self.requeue_failed_dates(id);
                self.requeue_failed_windows(id);
                self.wake_runs_of_batch(id);
                self.enqueue_work(WorkItem::Batch(id));
            }
            (_, BatchAction::Cancel) => {
                self.set_batch_state(id, BatchState::Cancelled);
                self.cancel_runs_of_batch(id);
                self.abandon_rebuilds(id);
            }
        }
        Ok(Reply::Done)
    }

    /// Requests a batch's next run if it may, and updates the batch's state.
    pub(in crate::apply) fn advance_batch(&mut self, id: u64) {
        let Some(batch) = self.state.tables.batches.get(&id).filter(|batch| batch.ended.is_none()) else {
            return;
        };
        let batch = batch.clone();
        let job = self.state.job_named(batch.tenant, &batch.job);
        if self.postpone_if_full(batch.tenant, job, PostponedWork::Batch(id)) {
            return;
        }
        let state = match &batch.work {
            BatchWork::Backfill(backfill) => self.advance_backfill(id, &batch, backfill),
            BatchWork::Repair(_) => self.advance_repair(id, &batch),
        };
        self.set_batch_state(id, state);
    }

    pub(in crate::apply) fn set_batch_state(&mut self, id: u64, state: BatchState) {
        let Some(before) = self.state.tables.batches.get(&id).filter(|batch| batch.state != state) else {
            return;
        };
        let has_ended = match state {
            BatchState::Succeeded | BatchState::Cancelled => true,
            // A failed repair stays open, because it continues by itself once its failed windows are rebuilt.
            BatchState::Failed => before.backfill().is_some(),
            BatchState::Running | BatchState::Waiting | BatchState::Paused => false,
        };
        let batch = Batch { state, ended: has_ended.then_some(self.now), ..before.clone() };
        if let Some(repair) = batch.repair().filter(|_| has_ended || state == BatchState::Failed) {
            self.notify_repair_ended(id, state, repair);
        }
        self.state.tables.batches.insert(id, batch);
    }

    fn wake_runs_of_batch(&mut self, id: u64) {
        if let Some(job) = self.job_of_backfill(id) {
            return self.wake_runs(job, ALL_DATES, |run| run.cause.batch() == Some(id));
        }
        let runs: Vec<RunHandle> = self.state.runs_of_repair(id).collect();
        runs.into_iter().for_each(|run| self.enqueue_work(WorkItem::Admit(run)));
    }

    fn cancel_runs_of_batch(&mut self, id: u64) {
        let by = self.actor.clone();
        if let Some(job) = self.job_of_backfill(id) {
            for job in std::iter::once(job).chain(self.jobs_downstream_of(job)) {
                self.spend_on_reads(1);
                self.cancel_runs(job, self.existing_runs(), CancelCause::Backfill(id), Some(&by));
            }
            return;
        }
        for run in self.state.runs_of_repair(id).collect::<Vec<_>>() {
            let (job, only) = (self.state.run(run).job, run..RunHandle(run.0 + 1));
            self.cancel_runs(job, only, CancelCause::Repair(id), Some(&by));
        }
    }

    /// Returns the jobs in which a backfill of this job can have caused runs. There are none if it no longer exists.
    fn jobs_downstream_of(&self, job: JobHandle) -> BTreeSet<JobHandle> {
        self.state.tables.jobs.get(job).map(|_| self.state.descendants(job)).unwrap_or_default()
    }

    fn job_of_backfill(&self, id: u64) -> Option<JobHandle> {
        self.state.tables.batches.get(&id).and_then(Batch::backfill).map(|backfill| backfill.job)
    }

    /// Evicts finished batches above the limit: the oldest ones of the tenant that has the most.
    /// Once the budget is exhausted, the next new batch continues.
    fn evict_old_batches(&mut self) {
        let (tables, quotas) = (&self.state.tables, self.state.index.quotas.clone());
        let finished = || tables.batches.iter().filter(|(_, batch)| batch.ended.is_some());
        let weight =
            |batch: &Batch| BATCH_WEIGHT + batch.backfill().map_or(0, |backfill| backfill.dates.len() as u64);
        // This upper bound usually saves counting the windows of each repair.
        if finished().map(|(_, batch)| weight(batch)).sum::<u64>() + tables.rebuilds.len() as u64
            <= RETAINED_MAX
        {
            return;
        }
        let mut cache = FairCache::default();
        for (&id, batch) in finished() {
            cache.insert(
                &quotas,
                Some(batch.tenant),
                id,
                weight(batch) + self.state.rebuilds(id).count() as u64,
            );
        }
        while let Some(id) = cache.victim(RETAINED_MAX)
            && let Some(batch) = self.state.tables.batches.remove(&id)
        {
            cache.remove(&quotas, Some(batch.tenant), &id);
            for (window, state) in self.state.rebuilds(id).collect::<Vec<_>>() {
                self.state.tables.rebuilds.remove(&(window, id));
                self.state.index.links.rebuilds.remove(&(id, state, window));
                self.spend_on_reads(2);
            }
            if !self.has_budget() {
                return;
            }
        }
    }
}
