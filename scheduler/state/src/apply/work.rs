//! The work queues, in which cascades continue across log entries (`docs/design/state-machine.md#work-budget`).
//!
//! Each tenant has its own queue. A command ends by serving the queues that it added to, so a small cascade finishes
//! in the same entry and no command pays for another tenant's backlog. `Advance` serves all queues.

use std::mem;

use crate::cluster;
use berth_types::id::TenantHandle;
use berth_types::model::{Timer, WorkItem};
use berth_types::time::Timestamp;

use crate::store::Change;
use crate::{lineage, runs, services, store, triggers};

/// Opens the steps that are ready, and serves the queues in [`Change::queues`] while the budget lasts.
pub(super) fn process_work_items(cx: &mut Change<'_>) {
    runs::open_steps(cx);

    while cx.has_budget() && !cx.queues.is_empty() {
        let queues = mem::take(&mut cx.queues).into_iter().map(|tenant| (Some(tenant), tenant)).collect();
        let unfinished = cx.take_turns(queues, |cx, tenant| serve_queue(cx, *tenant));
        cx.queues.extend(unfinished.into_iter().map(|(_, tenant)| tenant));
    }

    // A timer continues with the items that the budget did not cover.
    if cx.queues.iter().any(|tenant| store::next_work_item(cx.state, *tenant).is_some()) {
        cx.arm(cx.now, Timer::WorkItems);
    }
}

/// Processes only the items that pass a run's result on to other runs, while the budget lasts.
pub(crate) fn propagate_results(cx: &mut Change<'_>) {
    let is_result = |item: &WorkItem| {
        matches!(
            item,
            WorkItem::SyncChild(_)
                | WorkItem::Retime { .. }
                | WorkItem::Withdraw { .. }
                | WorkItem::Follow { .. }
                | WorkItem::Join { .. }
                | WorkItem::CheckWaiters { .. }
                | WorkItem::SkipDownstream { .. }
                | WorkItem::Request(_)
                | WorkItem::Retry(_)
        )
    };

    for tenant in cx.queues.clone() {
        while cx.has_budget()
            && let Some(item) = store::next_work_item(cx.state, tenant).filter(is_result)
        {
            process_work_item(cx, tenant, item);
        }
    }
}

/// Processes a tenant's items. Returns true if it stopped because the budget is exhausted.
fn serve_queue(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    while let Some(item) = store::next_work_item(cx.state, tenant) {
        if must_wait(cx, &item) {
            // Round up, so that all commands within the same second arm the same timer.
            let next_second = Timestamp((cx.now.0 + 1).next_multiple_of(1000));
            cx.arm(next_second, Timer::WorkItems);
            return false;
        }
        if !cx.has_budget() {
            return true;
        }

        process_work_item(cx, tenant, item);
    }
    false
}

fn must_wait(cx: &Change<'_>, item: &WorkItem) -> bool {
    match item {
        WorkItem::Open(_)
        | WorkItem::Release { .. }
        | WorkItem::CancelRuns { .. }
        | WorkItem::SyncChild(_)
        | WorkItem::Join { .. }
        | WorkItem::Retime { .. }
        | WorkItem::Withdraw { .. }
        | WorkItem::Follow { .. }
        | WorkItem::CheckWaiters { .. }
        | WorkItem::SkipDownstream { .. }
        | WorkItem::Request(_)
        | WorkItem::Retry(_)
        | WorkItem::Reschedule { .. }
        | WorkItem::SyncTemplate { .. }
        | WorkItem::SyncTenant { .. }
        | WorkItem::EventQueue(_)
        | WorkItem::Link(_)
        | WorkItem::PassDown { .. }
        | WorkItem::MarkReaders { .. } => false,
        // After a restore, wait until the attempts reported by agents show which runs already exist.
        WorkItem::Wake { .. }
        | WorkItem::Recheck { .. }
        | WorkItem::WakeRuns { .. }
        | WorkItem::Check(_)
        | WorkItem::CheckNodes(_)
        | WorkItem::SyncServices(_)
        | WorkItem::Reconcile(_)
        | WorkItem::Admit(_)
        | WorkItem::OfferPermits { .. }
        | WorkItem::Dispatch(_)
        | WorkItem::Batch(_)
        | WorkItem::Start(_)
        | WorkItem::StartQueued(_) => cx.state.is_frozen(),
    }
}

fn process_work_item(cx: &mut Change<'_>, tenant: TenantHandle, item: WorkItem) {
    store::dequeue_work(cx, tenant, &item);
    cx.serving = Some(tenant);

    match item {
        WorkItem::Open(step) => runs::open_queued_step(cx, step),
        WorkItem::Release { step, from, until } => runs::release_items(cx, step, from..until),
        WorkItem::CancelRuns { job, from, until, cause } => {
            runs::cancel_runs(cx, job, from..until, cause, None)
        }
        WorkItem::SkipDownstream { logical_date, job } => {
            triggers::skip_downstream_jobs(cx, job, logical_date)
        }
        WorkItem::Join { upstream, job, logical_date, ad_hoc, is_new } => {
            triggers::resume_join(cx, triggers::DateJoin { upstream, job, logical_date, ad_hoc, is_new })
        }
        WorkItem::Withdraw { result, had_succeeded, from } => {
            triggers::withdraw(cx, result, had_succeeded, from)
        }
        WorkItem::Follow { result, from } => triggers::continue_following(cx, result, from),
        WorkItem::Request(request) => triggers::create_downstream_run(cx, &request),
        WorkItem::Retry(run) => runs::retry_downstream(cx, run),
        WorkItem::Reschedule { tenant, calendar, from } => triggers::reschedule(cx, tenant, calendar, from),
        WorkItem::SyncTemplate { tenant, name, from } => runs::sync_template(cx, tenant, name, from),
        WorkItem::SyncTenant { tenant, after } => runs::sync_tenant(cx, tenant, &after),
        WorkItem::EventQueue(job) => triggers::start_event_run(cx, job),
        WorkItem::PassDown { tenant, from } => cluster::pass_down(cx, tenant, from),
        WorkItem::CheckNodes(step) => runs::check_nodes(cx, step),
        WorkItem::Link(dataset) => lineage::link(cx, dataset),
        WorkItem::MarkReaders { window, from } => lineage::mark_readers(cx, window, from),
        WorkItem::Wake { window, starts, from } => lineage::wake_readers(cx, window, starts, from),
        WorkItem::Recheck { from, until } => lineage::recheck_windows(cx, from.dataset, from.number..until),
        WorkItem::WakeRuns { job, date, from, until } => {
            runs::wake_runs_from(cx, job, date..=until, from, |_| true);
        }
        WorkItem::Check(window) => lineage::check_window(cx, window),
        WorkItem::SyncServices(run) => services::sync_services(cx, run),
        WorkItem::Reconcile(job) => services::reconcile_service(cx, job),
        WorkItem::Admit(run) => runs::readmit(cx, run),
        WorkItem::SyncChild(task) => runs::sync_child(cx, task),
        WorkItem::Retime { job, at } => runs::retime(cx, job, at),
        WorkItem::CheckWaiters { job, date, from, until } => runs::check_waiters(cx, job, date..=until, from),
        WorkItem::OfferPermits { tenant, semaphore, from } => {
            runs::offer_permits(cx, tenant, semaphore, from)
        }
        WorkItem::Dispatch(job) => {
            runs::dispatch_queue(cx, job);
        }
        WorkItem::Batch(id) => triggers::advance_batch(cx, id),
        WorkItem::Start(window) => lineage::start_window(cx, window),
        WorkItem::StartQueued(dataset) => lineage::start_queued(cx, dataset),
    }

    runs::open_steps(cx);
    cx.serving = None;

    // Charge afterwards, so that an item with a position always has the budget to advance it.
    cx.spend_saturating(1);
}
