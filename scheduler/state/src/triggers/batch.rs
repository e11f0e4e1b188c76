//! What backfills and repairs have in common: their records and limits, and the `ControlBatch` command.
//!
//! A batch requests many runs, a few at a time. It is either a backfill, which runs one job for a list of
//! past dates, or a repair, which rebuilds time windows of a dataset and everything downstream of them. A
//! queued `WorkItem::Batch` calls `advance_batch`, which delegates to the code for that kind. Repairs belong
//! to a higher layer, and are reached through `hooks`.
//!
//! Users can pause, resume and cancel a batch. Resuming also retries what has failed. Finished batches are
//! retained until their total weight exceeds `RETAINED_MAX`.

use std::collections::BTreeSet;

use berth_types::command::BatchAction;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, RunHandle, TenantHandle};
use berth_types::model::{Batch, BatchState, BatchWork, CancelCause, PostponedWork, WorkItem};

use super::backfill::{advance_backfill, requeue_failed_dates};
use super::tables;
use crate::runs::{ALL_DATES, WAITING_MAX};
use crate::store::{Change, FairCache};
use crate::{hooks, runs};

/// Maximum number of unfinished backfills per tenant.
const BACKFILLS_MAX: usize = 100;
/// Maximum number of unfinished repairs per tenant. It is lower because a repair can cover many more windows.
const REPAIRS_MAX: usize = 16;
/// The weight of a finished batch itself. Each of its logical dates and time windows adds 1.
const BATCH_WEIGHT: u64 = 250;
/// Maximum total weight of the finished batches, which is enough for 2,000 small ones.
const RETAINED_MAX: u64 = 500_000;

/// Adds a running batch for a job, and returns its ID.
pub(crate) fn add_batch(
    cx: &mut Change<'_>,
    job: JobHandle,
    max_parallel: u32,
    work: BatchWork,
) -> Result<u64, Rejection> {
    runs::check_runnable(cx.state, job)?;
    let tenant = cx.state.job(job).tenant;
    let job = cx.state.job(job).name.clone();

    let limit = match work {
        BatchWork::Backfill(_) => BACKFILLS_MAX,
        BatchWork::Repair(_) => REPAIRS_MAX,
    };
    let batches = cx.state.tables.batches().iter().map(|(_, batch)| batch);
    let owners: Vec<&str> = batches
        .filter(|batch| batch.ended.is_none() && batch.work.as_str() == work.as_str())
        .map(|batch| cx.state.tenant(batch.tenant).name.as_str())
        .collect();
    if !berth_shares::has_room(&cx.state.tenant(tenant).name, owners.into_iter(), limit) {
        let what = format!("unfinished {}s per tenant and its group (see `berth batch list`)", work.as_str());
        return Err(Rejection::Full { what, limit: limit as u64 });
    }

    evict_old_batches(cx);

    cx.state.tables.header.next.batch += 1;
    let id = cx.state.tables.header.next.batch;
    let by = cx.actor.clone();
    let state = BatchState::Running;
    let batch = Batch { tenant, job, by, created: cx.now, ended: None, state, max_parallel, work };
    tables::batches::insert(cx.state, id, batch);
    cx.enqueue_work(WorkItem::Batch(id));
    Ok(id)
}

pub(crate) fn control_batch(cx: &mut Change<'_>, id: u64, action: BatchAction) -> Result<Reply, Rejection> {
    let batch = cx.state.tables.batches().get(&id).ok_or(Rejection::UnknownBatch(id))?;
    let has_downstream_runs = || {
        let jobs = batch.backfill().into_iter().flat_map(|backfill| jobs_downstream_of(cx, backfill.job));
        let mut runs = jobs.flat_map(|job| cx.state.index.active_runs_of(job)).take(WAITING_MAX);
        runs.any(|run| runs::is_caused_by_backfill(cx.state, cx.state.run(run), id))
    };
    let is_job_deleted = match batch.backfill() {
        Some(backfill) => cx.state.tables.jobs().get(backfill.job).is_none_or(|job| job.deleted),
        None => false,
    };
    let invalid =
        |cause: &str| Err(Rejection::Invalid(format!("cannot {} batch {id}: {cause}", action.as_str())));

    match (batch.state, action) {
        // A backfill that has succeeded can still be cancelled, to stop the runs that it has triggered
        // downstream.
        (BatchState::Succeeded, _) if action != BatchAction::Cancel || !has_downstream_runs() => {
            return invalid("it has already succeeded");
        }
        (BatchState::Cancelled, _) => return invalid("it has already been cancelled"),
        (_, BatchAction::Pause) if batch.ended.is_some() => return invalid("it has already failed"),
        (_, BatchAction::Resume) if is_job_deleted => {
            return invalid("its job was deleted");
        }
        (_, BatchAction::Pause) => set_batch_state(cx, id, BatchState::Paused),
        (_, BatchAction::Resume) => {
            set_batch_state(cx, id, BatchState::Running);
            requeue_failed_dates(cx, id);
            hooks::requeue_failed_windows(cx, id);
            wake_runs_of_batch(cx, id);
            cx.enqueue_work(WorkItem::Batch(id));
        }
        (_, BatchAction::Cancel) => cancel_batch(cx, id),
    }
    Ok(Reply::Done)
}

fn cancel_batch(cx: &mut Change<'_>, id: u64) {
    set_batch_state(cx, id, BatchState::Cancelled);
    cancel_runs_of_batch(cx, id);
    hooks::abandon_rebuilds(cx, id);
}

/// Cancels and removes one of a deleted tenant's batches. Returns false if it has none.
pub(crate) fn erase_batch(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let first = cx.state.index.batches_by_tenant().range((tenant, 0)..=(tenant, u64::MAX)).next().copied();
    let Some((_, id)) = first else { return false };

    if cx.state.tables.batches().get(&id).is_some_and(|batch| batch.ended.is_none()) {
        cancel_batch(cx, id);
    }
    tables::batches::remove(cx.state, &id);
    hooks::delete_rebuilds(cx, id);
    true
}

/// Requests a batch's next run if it may, and updates the batch's state.
pub(crate) fn advance_batch(cx: &mut Change<'_>, id: u64) {
    let Some(batch) = cx.state.tables.batches().get(&id).filter(|batch| batch.ended.is_none()) else {
        return;
    };

    let batch = batch.clone();
    let job = cx.state.job_named(batch.tenant, &batch.job);
    if runs::postpone_if_full(cx, batch.tenant, job, PostponedWork::Batch(id)) {
        return;
    }

    let state = match &batch.work {
        BatchWork::Backfill(backfill) => advance_backfill(cx, id, &batch, backfill),
        BatchWork::Repair(_) => hooks::advance_repair(cx, id, &batch),
    };
    set_batch_state(cx, id, state);
}

pub(super) fn set_batch_state(cx: &mut Change<'_>, id: u64, state: BatchState) {
    let Some(before) = cx.state.tables.batches().get(&id).filter(|batch| batch.state != state) else {
        return;
    };

    let has_ended = match state {
        BatchState::Succeeded | BatchState::Cancelled => true,
        // A failed repair stays open, because it continues by itself once its failed windows are rebuilt.
        BatchState::Failed => before.backfill().is_some(),
        BatchState::Running | BatchState::Waiting | BatchState::Paused => false,
    };

    let batch = Batch { state, ended: has_ended.then_some(cx.now), ..before.clone() };
    if let Some(repair) = batch.repair()
        && (has_ended || state == BatchState::Failed)
    {
        hooks::notify_repair_ended(cx, id, state, repair);
    }
    tables::batches::insert(cx.state, id, batch);
}

fn wake_runs_of_batch(cx: &mut Change<'_>, id: u64) {
    if let Some(job) = job_of_backfill(cx, id) {
        return runs::wake_runs(cx, job, ALL_DATES, |run| run.cause.batch() == Some(id));
    }

    let runs: Vec<RunHandle> = hooks::runs_of_repair(cx.state, id).collect();
    for run in runs {
        cx.enqueue_work(WorkItem::Admit(run));
    }
}

fn cancel_runs_of_batch(cx: &mut Change<'_>, id: u64) {
    let by = cx.actor.clone();
    if let Some(job) = job_of_backfill(cx, id) {
        for job in std::iter::once(job).chain(jobs_downstream_of(cx, job)) {
            cx.spend_on_reads(1);
            runs::cancel_runs(cx, job, runs::existing_runs(cx), CancelCause::Backfill(id), Some(&by));
        }
        return;
    }

    for run in hooks::runs_of_repair(cx.state, id).collect::<Vec<_>>() {
        let job = cx.state.run(run).job;
        let only = run..RunHandle(run.0 + 1);
        runs::cancel_runs(cx, job, only, CancelCause::Repair(id), Some(&by));
    }
}

/// Returns the jobs in which a backfill of this job can have caused runs. There are none if it no longer exists.
fn jobs_downstream_of(cx: &Change<'_>, job: JobHandle) -> BTreeSet<JobHandle> {
    if cx.state.tables.jobs().get(job).is_none() {
        return BTreeSet::new();
    }

    runs::descendants(cx.state, job)
}

fn job_of_backfill(cx: &Change<'_>, id: u64) -> Option<JobHandle> {
    cx.state.tables.batches().get(&id).and_then(Batch::backfill).map(|backfill| backfill.job)
}

/// Evicts finished batches above the limit: the oldest ones of the tenant that has the most.
/// Once the budget is exhausted, the next new batch continues.
fn evict_old_batches(cx: &mut Change<'_>) {
    let tables = &cx.state.tables;
    let quotas = cx.state.index.quotas.clone();
    let finished = || tables.batches().iter().filter(|(_, batch)| batch.ended.is_some());
    let weight =
        |batch: &Batch| BATCH_WEIGHT + batch.backfill().map_or(0, |backfill| backfill.dates.len() as u64);

    // This upper bound usually saves counting the windows of each repair.
    let batches_weight: u64 = finished().map(|(_, batch)| weight(batch)).sum();
    if batches_weight + tables.rebuilds().len() as u64 <= RETAINED_MAX {
        return;
    }

    let mut cache = FairCache::default();
    for (&id, batch) in finished() {
        cache.insert(&quotas, Some(batch.tenant), id, weight(batch) + cx.state.rebuilds(id).count() as u64);
    }

    while let Some(id) = cache.victim(RETAINED_MAX)
        && let Some(batch) = tables::batches::remove(cx.state, &id)
    {
        cache.remove(&quotas, Some(batch.tenant), &id);
        hooks::delete_rebuilds(cx, id);
        if !cx.has_budget() {
            return;
        }
    }
}
