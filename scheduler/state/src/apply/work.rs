//! The work queues, in which cascades continue across log entries (`docs/adr/0076`).
//!
//! Each tenant has its own queue. A command ends by serving the queues that it added to, so a small cascade finishes
//! in the same entry and no command pays for another tenant's backlog. `Advance` serves all queues.

use std::mem;

use berth_types::id::JobHandle;
use berth_types::id::TenantHandle;
use berth_types::model::{PostponedWork, Timer, WorkItem};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::State;

/// The interval at which postponed work is retried.
const POSTPONEMENT: Millis = Millis::from_secs(5);

impl Change<'_> {
    /// Adds an item to its tenant's queue, unless the queue already contains it.
    pub(super) fn enqueue_work(&mut self, item: WorkItem) {
        self.spend_saturating(1);
        let Some(tenant) = self.queue_for(&item) else { return };
        self.queues.insert(tenant);
        let is_counted = item.creates_records();
        if self.state.tables.work_items.insert((tenant, item), ()).is_none() && is_counted {
            *self.state.index.queued_requests.entry(tenant).or_default() += 1;
        }
    }

    /// Returns true if a tenant's queue accepts no more items that create records.
    pub(super) fn is_queue_full(&self, tenant: TenantHandle) -> bool {
        let queued = self.state.index.queued_requests.get(&tenant);
        queued.is_some_and(|queued| *queued >= self.state.limits.queued_requests)
    }

    /// Postpones work that creates runs, and returns true, if its tenant has no room for them. The work leaves the
    /// queue meanwhile, so that it does not hold up the items behind it.
    pub(super) fn postpone_if_full(
        &mut self,
        tenant: TenantHandle,
        job: Option<JobHandle>,
        work: PostponedWork,
    ) -> bool {
        let spec = job.map(|job| self.state.spec(self.state.job(job).spec).as_ref());
        let is_full = self.state.check_room_for_run(tenant, spec).is_err();
        if is_full {
            self.postpone(work);
        }
        is_full
    }

    /// Enqueues work again in a few seconds.
    pub(super) fn postpone(&mut self, work: PostponedWork) {
        // Round up, so that postponing the same work repeatedly arms one timer.
        self.arm(Timestamp((self.now.0 / POSTPONEMENT.0 + 1) * POSTPONEMENT.0), Timer::Postponed(work));
    }

    /// Returns the tenant in whose queue an item belongs, or `None` if the item's subject no longer exists.
    fn queue_for(&self, item: &WorkItem) -> Option<TenantHandle> {
        let state = &*self.state;
        match *item {
            WorkItem::Open(step) | WorkItem::Release { step, .. } => {
                state.owner_of_run(state.tables.steps.get(step)?.run)
            }
            WorkItem::SyncChild(task) | WorkItem::CheckAwaitedDate(task) => {
                Some(state.tenant_of_step(state.step(state.step_of(task)?)))
            }
            WorkItem::OfferPermits { tenant, .. } => Some(tenant),
            WorkItem::Retry(run) | WorkItem::Admit(run) | WorkItem::SyncServices(run) => {
                state.owner_of_run(run)
            }
            WorkItem::Request(ref request) => state.owner_of_job(request.job),
            WorkItem::CancelRuns { job, .. }
            | WorkItem::SkipDownstream { job, .. }
            | WorkItem::WakeRuns { job, .. }
            | WorkItem::EventQueue(job)
            | WorkItem::Reconcile(job)
            | WorkItem::Dispatch(job) => state.owner_of_job(job),
            // A change to a window stays in one queue even if it reaches other tenants' datasets. Otherwise, one of
            // them could start a run on an input that is about to be marked as stale.
            WorkItem::MarkReaders { window, .. }
            | WorkItem::Wake { window, .. }
            | WorkItem::Recheck { from: window, .. }
            | WorkItem::Check(window) => self.serving.or_else(|| Some(state.dataset(window.dataset).tenant)),
            WorkItem::Start(window) => Some(state.dataset(window.dataset).tenant),
            WorkItem::Link(dataset) | WorkItem::StartQueued(dataset) => Some(state.dataset(dataset).tenant),
            WorkItem::Reschedule { tenant, .. }
            | WorkItem::SyncTemplate { tenant, .. }
            | WorkItem::SyncTenant { tenant, .. } => Some(tenant),
            WorkItem::Batch(id) => state.tables.batches.get(&id).map(|batch| batch.tenant),
        }
    }

    /// Opens the steps that are ready, and serves the queues in [`Change::queues`] while the budget lasts.
    pub(super) fn process_work_items(&mut self) {
        self.open_steps();
        while self.has_budget() && !self.queues.is_empty() {
            let queues = mem::take(&mut self.queues).into_iter().collect();
            let unfinished = self.take_turns(queues, |change, tenant| change.serve_queue(*tenant));
            self.queues.extend(unfinished);
        }
        if self.queues.iter().any(|tenant| self.state.next_work_item(*tenant).is_some()) {
            self.arm(self.now, Timer::WorkItems);
        }
    }

    /// Processes only the items that pass a run's result on to other runs, while the budget lasts.
    pub(super) fn propagate_results(&mut self) {
        let is_result = |item: &WorkItem| {
            matches!(
                item,
                WorkItem::SyncChild(_)
                    | WorkItem::CheckAwaitedDate(_)
                    | WorkItem::SkipDownstream { .. }
                    | WorkItem::Request(_)
                    | WorkItem::Retry(_)
            )
        };
        for tenant in self.queues.clone() {
            while self.has_budget()
                && let Some(item) = self.state.next_work_item(tenant).filter(is_result)
            {
                self.process_work_item(tenant, item);
            }
        }
    }

    /// Processes a tenant's items. Returns true if it stopped because the budget is exhausted.
    fn serve_queue(&mut self, tenant: TenantHandle) -> bool {
        while let Some(item) = self.state.next_work_item(tenant) {
            if self.must_wait(&item) {
                // Round up, so that all commands within the same second arm the same timer.
                self.arm(Timestamp((self.now.0 + 1).next_multiple_of(1000)), Timer::WorkItems);
                return false;
            }
            if !self.has_budget() {
                return true;
            }
            self.process_work_item(tenant, item);
        }
        false
    }

    fn must_wait(&self, item: &WorkItem) -> bool {
        match item {
            WorkItem::Open(_)
            | WorkItem::Release { .. }
            | WorkItem::CancelRuns { .. }
            | WorkItem::SyncChild(_)
            | WorkItem::CheckAwaitedDate(_)
            | WorkItem::SkipDownstream { .. }
            | WorkItem::Request(_)
            | WorkItem::Retry(_)
            | WorkItem::Reschedule { .. }
            | WorkItem::SyncTemplate { .. }
            | WorkItem::SyncTenant { .. }
            | WorkItem::EventQueue(_)
            | WorkItem::Link(_)
            | WorkItem::MarkReaders { .. } => false,
            // After a restore, wait until the attempts reported by agents show which runs already exist.
            WorkItem::Wake { .. }
            | WorkItem::Recheck { .. }
            | WorkItem::WakeRuns { .. }
            | WorkItem::Check(_)
            | WorkItem::SyncServices(_)
            | WorkItem::Reconcile(_)
            | WorkItem::Admit(_)
            | WorkItem::OfferPermits { .. }
            | WorkItem::Dispatch(_)
            | WorkItem::Batch(_)
            | WorkItem::Start(_)
            | WorkItem::StartQueued(_) => self.state.is_frozen(),
        }
    }

    fn process_work_item(&mut self, tenant: TenantHandle, item: WorkItem) {
        self.dequeue_work(tenant, &item);
        self.serving = Some(tenant);
        match item {
            WorkItem::Open(step) => self.open_queued_step(step),
            WorkItem::Release { step, from, until } => self.release_items(step, from..until),
            WorkItem::CancelRuns { job, from, until, cause } => {
                self.cancel_runs(job, from..until, cause, None)
            }
            WorkItem::SkipDownstream { logical_date, job } => self.skip_downstream_jobs(job, logical_date),
            WorkItem::Request(request) => self.create_downstream_run(&request),
            WorkItem::Retry(run) => self.retry_downstream(run),
            WorkItem::Reschedule { tenant, calendar, from } => self.reschedule(tenant, calendar, from),
            WorkItem::SyncTemplate { tenant, name, from } => self.sync_template(tenant, name, from),
            WorkItem::SyncTenant { tenant, after } => self.sync_tenant(tenant, &after),
            WorkItem::EventQueue(job) => self.start_event_run(job),
            WorkItem::Link(dataset) => self.link(dataset),
            WorkItem::MarkReaders { window, from } => self.mark_readers(window, from),
            WorkItem::Wake { window, starts, from } => self.wake_readers(window, starts, from),
            WorkItem::Recheck { from, until } => self.recheck_windows(from.dataset, from.number..until),
            WorkItem::WakeRuns { job, date, from, until } => {
                self.wake_runs_from(job, date..=until, from, |_| true);
            }
            WorkItem::Check(window) => self.check_window(window),
            WorkItem::SyncServices(run) => self.sync_services(run),
            WorkItem::Reconcile(job) => self.reconcile(job),
            WorkItem::Admit(run) => self.readmit(run),
            WorkItem::SyncChild(task) => self.sync_child(task),
            WorkItem::CheckAwaitedDate(task) => self.check_awaited_date(task),
            WorkItem::OfferPermits { tenant, semaphore, from } => self.offer_permits(tenant, semaphore, from),
            WorkItem::Dispatch(job) => {
                self.dispatch_queue(job);
            }
            WorkItem::Batch(id) => self.advance_batch(id),
            WorkItem::Start(window) => self.start_window(window),
            WorkItem::StartQueued(dataset) => self.start_queued(dataset),
        }
        self.open_steps();
        self.serving = None;
        // Charge afterwards, so that an item with a position always has the budget to advance it.
        self.spend_saturating(1);
    }

    fn dequeue_work(&mut self, tenant: TenantHandle, item: &WorkItem) {
        self.state.tables.work_items.remove(&(tenant, item.clone()));
        if item.creates_records() {
            let counts = &mut self.state.index.queued_requests;
            let others = counts.remove(&tenant).unwrap_or(1) - 1;
            counts.extend((others > 0).then_some((tenant, others)));
        }
    }
}

impl State {
    fn next_work_item(&self, tenant: TenantHandle) -> Option<WorkItem> {
        let (owner, item) = self.first_work_item_from(tenant)?;
        (*owner == tenant).then(|| item.clone())
    }

    /// Returns the tenants whose work queue is not empty.
    pub fn tenants_with_work(&self) -> impl Iterator<Item = TenantHandle> {
        let first_from = |tenant| self.first_work_item_from(TenantHandle(tenant)).map(|(owner, _)| *owner);
        std::iter::successors(first_from(0), move |tenant| first_from(tenant.0 + 1))
    }

    fn first_work_item_from(&self, tenant: TenantHandle) -> Option<&(TenantHandle, WorkItem)> {
        self.tables.work_items.range((tenant, WorkItem::FIRST)..).next().map(|(key, ())| key)
    }
}
