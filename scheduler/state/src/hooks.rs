//! Every call from a subsystem to one above it, except for the read-only methods of `State` (`docs/design/state-machine.md`).
//!
//! Hooks run synchronously, and their order is part of the state machine's behavior, because IDs come from counters and
//! work is charged to a budget. An event to which several things react in a row is a function here, named for what has
//! happened. A request or a question that has one addressee is a re-export.

use berth_types::command::reply::Rejection;
use berth_types::id::{JobHandle, RunHandle, StepHandle, TenantHandle};
use berth_types::job_spec::JobSpec;
use berth_types::model::{Followed, OutcomeKind, WorkItem};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use crate::store::Change;
use crate::{State, lineage, notifications, runs, services, triggers};

// Used by `store`.
pub(crate) use crate::services::wake_services;

// Used by `cluster`.
pub(crate) use crate::lineage::{forget_store, relink_inherited, relink_variable, set_store};
pub(crate) use crate::recovery::take_unknown_volumes;
pub(crate) use crate::runs::metering::cut_usage;
pub(crate) use crate::runs::{
    abandon_attempts, allocate_attempt_handle, check_volumes_on, end_steps_needing_files, retry_instances,
    stop_attempts_on, sync_tenant_later,
};
pub(crate) use crate::services::{
    check_drain_can_finish, discard_instance_volumes, wake_node_dependent_services,
};

// Used by `runs`.
pub(crate) use crate::lineage::{
    Blocker, begin_window, blocker_of_run, blocker_of_target, declare_data, inputs_of, is_materialized,
    is_wait_satisfied, repair_after, superseding_repair, target_window_for, uris_to_check, window_blocker,
};
pub(crate) use crate::notifications::{
    arm_deadline, disarm_deadline, notify, send_message, withdraw_message,
};
pub(crate) use crate::recovery::forecast::simulate;
pub(crate) use crate::recovery::update_recovered;
pub(crate) use crate::services::{
    begin_rollout, check_cancellable, check_same_kind, check_services_fit, close_service_attempt,
    delete_crashes, discovery, draining_predecessor, end_sessions_of, hand_over_capacity, is_singleton,
    keep_capacity, mark_ready_if_unchecked, names_of_run, not_runnable, open_service_attempt,
    pin_service_image, release_service_data, reschedule_service, restart_hold, run_services, service_failure,
    service_pin, service_rival, sync_services_later, update_leader, use_kept_capacity, watch_service,
};
pub(crate) use crate::triggers::{
    begin_schedule, check_not_poller, end_schedule, has_fired, known_files, owner_of_poller,
    poller_checkpoint, poller_of, rejoin_current_day, remap_join, revoke_unused_successes, stop_backfills,
    sync_event_queue, track_backfill_run, trigger_task_dependents, wake_downstream, wake_gap_readers,
    withdraw_result,
};

// Used by `triggers`.
pub(crate) use crate::lineage::{
    abandon_rebuilds, advance_repair, delete_rebuilds, files_arrived, notify_repair_ended,
    requeue_failed_windows, runs_of_repair, windows_at,
};
pub(crate) use crate::recovery::downstream_run_recovered;

// Used by `recovery`.
pub(crate) use crate::apply::apply;
pub(crate) use crate::apply::work::propagate_results;

/// A step has finished, and its downstream steps have yet to be updated.
pub(crate) fn step_ended(cx: &mut Change<'_>, step: StepHandle) {
    trigger_task_dependents(cx, step);
    sync_services_later(cx, cx.state.step(step).run);
}

/// A run has finished, and its outcome is about to be recorded.
pub(crate) fn run_ended(cx: &mut Change<'_>, run: RunHandle, reason: &EndReason) {
    disarm_deadline(cx, run);
    if cx.state.run(run).cause.instance_index().is_some() {
        return services::end_instance(cx, run);
    }

    notifications::notify_run_ended(cx, run);
    lineage::end_window(cx, run, reason.is_success());
}

/// The outcome of a finished run has been recorded, so other runs may follow from it.
pub(crate) fn outcome_recorded(cx: &mut Change<'_>, run: RunHandle, reason: &EndReason) {
    triggers::enqueue_polled_events(cx, run);
    runs::fill_free_slots(cx, cx.state.run(run).job);
    triggers::trigger_downstream(cx, run, reason);
    if reason.is_failure() {
        withdraw_result(cx, run, false);
    }
    track_backfill_run(cx, run);
}

/// A logical date of a job has been recorded as skipped.
pub(crate) fn date_skipped(cx: &mut Change<'_>, job: JobHandle, logical_date: Timestamp, kind: OutcomeKind) {
    notifications::arm_missed_run_deadline(cx, job, logical_date, kind);
    triggers::skip_downstream_jobs_later(cx, job, logical_date);
}

/// A job may have room for another run.
pub(crate) fn slots_freed(cx: &mut Change<'_>, job: JobHandle) {
    triggers::recheck_event_queue(cx, job);
    if cx.state.spec(cx.state.job(job).spec).data.is_some()
        && let Some(dataset) = cx.state.dataset_of(job)
    {
        lineage::recheck_queued(cx, dataset);
    }
}

/// A job's pause has ended at the time `at`, from which its schedule continues.
pub(crate) fn pause_ended(cx: &mut Change<'_>, job: JobHandle, at: Timestamp) {
    if cx.state.job(job).enabled {
        let schedule = cx.state.spec(cx.state.job(job).spec).schedule.clone();
        begin_schedule(cx, job, schedule.as_ref(), at);
    }

    job_resumed(cx, job);
}

/// A job is no longer paused or stopped.
pub(crate) fn job_resumed(cx: &mut Change<'_>, job: JobHandle) {
    runs::resume_owed_dates(cx, job);
    if let Some(dataset) = cx.state.dataset_of(job) {
        lineage::recheck_dataset(cx, dataset);
    }
}

/// A job is about to be deleted, and can still be found by its name.
pub(crate) fn deleting_job(cx: &mut Change<'_>, job: JobHandle) {
    triggers::remove_poller(cx, job);
    triggers::remove_event_queue(cx, job);
}

/// A job has been marked as deleted, and still has its spec.
pub(crate) fn job_deleted(cx: &mut Change<'_>, job: JobHandle) {
    triggers::forget_join(cx, job);
    stop_backfills(cx, job);
    lineage::unlink_job(cx, job);
    services::remove_service(cx, job);
    notifications::resolve_all_stalls(cx, job);
}

/// Rejects a spec whose services conflict with those that exist.
pub(crate) fn check_service_spec(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
) -> Result<(), Rejection> {
    services::check_names(state, tenant, spec)?;
    services::check_leader_lock(state, tenant, spec)
}

/// Returns the tenant in whose queue an item belongs, or `None` if the item's subject no longer exists.
pub(crate) fn queue_for(cx: &Change<'_>, item: &WorkItem) -> Option<TenantHandle> {
    let state = &*cx.state;
    match *item {
        WorkItem::Open(step)
        | WorkItem::CheckNodes(step)
        | WorkItem::Release { step, .. }
        | WorkItem::Follow { result: Followed::Step(step), .. } => {
            state.owner_of_run(state.tables.steps().get(step)?.run)
        }
        WorkItem::SyncChild(task) => Some(state.tenant_of_step(state.step(state.step_of(task)?))),
        WorkItem::OfferPermits { tenant, .. } => Some(tenant),
        WorkItem::Retry(run)
        | WorkItem::Admit(run)
        | WorkItem::SyncServices(run)
        | WorkItem::Follow { result: Followed::Run(run), .. } => state.owner_of_run(run),
        WorkItem::Withdraw { result, .. } => state.owner_of_job(result.job),
        WorkItem::Request(ref request) => state.owner_of_job(request.job),
        WorkItem::CancelRuns { job, .. }
        | WorkItem::Retime { job, .. }
        | WorkItem::CheckWaiters { job, .. }
        | WorkItem::Join { job, .. }
        | WorkItem::Follow { result: Followed::Skip { job, .. }, .. }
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
        | WorkItem::Check(window) => cx.serving.or_else(|| Some(state.dataset(window.dataset).tenant)),
        WorkItem::Start(window) => Some(state.dataset(window.dataset).tenant),
        WorkItem::Link(dataset) | WorkItem::StartQueued(dataset) => Some(state.dataset(dataset).tenant),
        WorkItem::Reschedule { tenant, .. }
        | WorkItem::SyncTemplate { tenant, .. }
        | WorkItem::PassDown { tenant, .. }
        | WorkItem::SyncTenant { tenant, .. } => Some(tenant),
        WorkItem::Batch(id) => state.tables.batches().get(&id).map(|batch| batch.tenant),
    }
}
