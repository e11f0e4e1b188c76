//! Repairs: batches that rebuild time windows. A repair marks all of its windows as stale up front.
//! Runs never start on stale inputs, so each window is rebuilt exactly once, in dependency order.
//!
//! A window is the period of a job's output that one run writes, and a stale window is one whose data must
//! not be read until it is written again. A repair has one `Rebuild` record for each of its windows:
//!
//! ```text
//!   Waiting ── inputs are fresh ──> Ready ── a run is requested ──> Running ──> Done or Failed
//! ```
//!
//! A window that the repair cannot or may not rebuild is `LeftStale`. `check_rebuilds` derives the state
//! again whenever a window or its inputs change, and `advance_repair` requests runs for the ready windows, up
//! to the repair's `max_parallel`. Resuming a repair makes its failed windows ready again.

use super::store_mark;
use berth_types::command::RepairRequest;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{RunHandle, RunId};
use berth_types::model::{
    Batch, BatchState, BatchWork, PARALLEL_DEFAULT, Rebuild, RebuildState, Repair, RunCause, Stale,
    StaleCause, TenantScope, Window, WorkItem,
};

use super::notify::{notify_rebuild_state, notify_stale};
use super::start::run_window;
use super::{mark_readers_later, spend_on_inputs, wake_readers_later};
use crate::lineage::edges::{has_lost_input, writer_of};
use crate::lineage::plan::RepairPlan;
use crate::lineage::{
    is_fresh, is_materialized, materializations, rebuilds_in, rebuilds_of, runs_for, tables,
};
use crate::store::Change;
use crate::{store, triggers};

pub(crate) fn repair(cx: &mut Change<'_>, request: &RepairRequest) -> Result<Reply, Rejection> {
    let plan = RepairPlan::new(cx.state, request, cx.now)?;
    let id = add_repair(cx, &plan, request.scope, request.max_parallel)?;

    let selected_cause = if request.only_stale { None } else { Some(StaleCause::Repair(id)) };
    mark_plan(cx, &plan, selected_cause);
    Ok(Reply::BatchStarted { id })
}

/// Starts a repair that covers a retried run's time window and everything downstream. The retry serves as
/// the repair's first rebuild.
pub(crate) fn repair_after(
    cx: &mut Change<'_>,
    handle: RunHandle,
    scope: TenantScope,
) -> Result<(), Rejection> {
    let run = cx.state.run(handle);
    let Some(target) = &run.target else { return Ok(()) };
    let window = target.window;
    let run_id = run.id;

    let plan = RepairPlan::from_windows(cx.state, vec![window], scope)?;
    let id = add_repair(cx, &plan, scope, PARALLEL_DEFAULT)?;
    set_rebuild(cx, id, window, RebuildState::Running, Some(run_id));
    mark_plan(cx, &plan, None);
    Ok(())
}

pub(crate) fn requeue_failed_windows(cx: &mut Change<'_>, id: u64) {
    for window in rebuilds_in(cx.state, id, RebuildState::Failed).collect::<Vec<_>>() {
        set_rebuild(cx, id, window, RebuildState::Ready, None);
    }
}

/// Releases the unfinished windows of a cancelled repair.
pub(crate) fn abandon_rebuilds(cx: &mut Change<'_>, id: u64) {
    let unfinished: Vec<_> = cx.state.rebuilds(id).filter(|(_, state)| !state.is_finished()).collect();
    for (window, state) in unfinished {
        if state == RebuildState::Running {
            set_rebuild(cx, id, window, RebuildState::Waiting, None);
        }

        // Readers wait for a missing optional input only while a repair is going to produce it.
        if !is_materialized(cx.state, window) {
            wake_readers_later(cx, window, false);
        }
    }
}

/// Updates the state of a window in every repair that includes it. The window is done once it is fresh,
/// regardless of which run materialized it.
pub(super) fn check_rebuilds(cx: &mut Change<'_>, window: Window) {
    let rebuilds: Vec<(u64, Rebuild)> = rebuilds_of(cx.state, window).collect();
    for (id, Rebuild { state, run }) in rebuilds {
        spend_on_inputs(cx, window);

        let is_active = runs_for(cx.state, window).any(|active| Some(cx.state.run(active).id) == run);

        // This matters only once the repair's run has ended. A run that succeeded without writing the window
        // is a failure too.
        let has_failed = run.is_some_and(|run| {
            materializations(cx.state, window).iter().all(|record| record.run != run)
                || cx.state.run_result(run).is_some_and(|reason| !reason.is_success())
        });

        let is_blocked = cx.state.blocker_of_new_run(window).is_some();
        let cannot_be_rebuilt = || {
            cx.state.dataset(window.dataset).job.is_none()
                || (window.dataset != repair_by_id(cx, id).dataset && has_lost_input(cx.state, window))
        };
        let next = if is_active {
            RebuildState::Running
        } else if is_fresh(cx.state, window) {
            RebuildState::Done
        } else if cannot_be_rebuilt() {
            RebuildState::LeftStale
        } else if has_failed {
            RebuildState::Failed
        } else if is_blocked {
            RebuildState::Waiting
        } else {
            RebuildState::Ready
        };

        if next != state {
            set_rebuild(cx, id, window, next, run);
            notify_rebuild_state(cx, id, window, next);
            cx.enqueue_work(WorkItem::Batch(id));
        }
    }
}

/// Requests at most one run, and returns the repair's new state.
pub(crate) fn advance_repair(cx: &mut Change<'_>, id: u64, repair: &Batch) -> BatchState {
    let running = rebuilds_in(cx.state, id, RebuildState::Running).count();
    cx.spend_on_reads(running);

    if cx.state.rebuilds(id).all(|(_, state)| state.is_finished()) {
        return BatchState::Succeeded;
    }
    if repair.state == BatchState::Paused {
        return BatchState::Paused;
    }

    let ready = rebuilds_in(cx.state, id, RebuildState::Ready).next();
    if let Some(window) = ready
        && running < repair.max_parallel as usize
    {
        rebuild(cx, id, window);
        return BatchState::Running;
    }
    if running > 0 {
        return BatchState::Running;
    }

    let has_failures = rebuilds_in(cx.state, id, RebuildState::Failed).next().is_some();
    if has_failures { BatchState::Failed } else { BatchState::Waiting }
}

fn rebuild(cx: &mut Change<'_>, id: u64, window: Window) {
    if cx.state.tenant(cx.state.dataset(window.dataset).tenant).is_deleted() {
        set_rebuild(cx, id, window, RebuildState::LeftStale, None);
        wake_readers_later(cx, window, false);
    } else if cx.state.blocker_of_new_run(window).is_some() {
        // Another repair has blocked the window since it became ready.
        set_rebuild(cx, id, window, RebuildState::Waiting, None);
    } else {
        let run = run_window(cx, window, |at| RunCause::Repair { id, at });
        set_rebuild(cx, id, window, RebuildState::Running, Some(run));
    }

    cx.enqueue_work(WorkItem::Batch(id));
}

fn add_repair(
    cx: &mut Change<'_>,
    plan: &RepairPlan,
    scope: TenantScope,
    max_parallel: u32,
) -> Result<u64, Rejection> {
    let RepairPlan { dataset, ref numbers, .. } = *plan;
    let job = cx.state.dataset(dataset).job.ok_or_else(|| {
        Rejection::Invalid("cannot repair time windows that the job no longer produces".into())
    })?;
    let repair = Repair { dataset, from: numbers.start, until: numbers.end, scope };
    let id = triggers::add_batch(cx, job, max_parallel, BatchWork::Repair(repair))?;

    let rebuilds: Vec<(Window, RebuildState)> = plan.rebuilds(cx.state, scope).collect();
    for (window, state) in rebuilds {
        set_rebuild(cx, id, window, state, None);
        cx.enqueue_work(WorkItem::Check(window));
    }
    Ok(id)
}

/// Marks the time windows in a repair plan as stale. The windows that the user selected, as opposed to
/// those downstream of them, are marked only if `selected_cause` is set.
fn mark_plan(cx: &mut Change<'_>, plan: &RepairPlan, selected_cause: Option<StaleCause>) {
    let since = store::unique_timestamp(cx);
    for (&window, input) in &plan.windows {
        let has_data = is_materialized(cx.state, window) || writer_of(cx.state, window).is_some();

        // A table that was only behind must now hold back its readers, which are rebuilt after it.
        let behind = cx.state.tables.stale().get(&window).filter(|_| !cx.state.is_unreliable(window));
        let behind = behind.and_then(|stale| stale.cause.changed_input()).map(StaleCause::Input);
        if has_data && let Some(cause) = input.map(StaleCause::Input).or(selected_cause).or(behind) {
            store_mark(cx, window, Stale { since, cause });
            notify_stale(cx, window);

            // The plan omits other tenants' windows, so the usual propagation has to mark those as stale.
            if !plan.is_complete {
                mark_readers_later(cx, window);
            }
        }
    }
}

fn repair_by_id<'a>(cx: &'a Change<'_>, id: u64) -> &'a Repair {
    let batch = cx.state.tables.batches().get(&id);
    batch.and_then(Batch::repair).expect("a repair exists as long as its rebuilds do")
}

fn set_rebuild(cx: &mut Change<'_>, id: u64, window: Window, state: RebuildState, run: Option<RunId>) {
    tables::rebuilds::insert(cx.state, (window, id), Rebuild { state, run });
}

/// Deletes the windows of a repair whose record is evicted.
pub(crate) fn delete_rebuilds(cx: &mut Change<'_>, id: u64) {
    for (window, _) in cx.state.rebuilds(id).collect::<Vec<_>>() {
        tables::rebuilds::remove(cx.state, &(window, id));
        cx.spend_on_reads(2);
    }
}
