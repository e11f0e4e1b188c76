//! Erases a deleted tenant from all subsystems, over as many log entries as that takes (`docs/design/placement.md#erasure`).
//!
//! ```text
//!   DeleteTenant ──> stop its work ──> remove its records ──> number the erasure ──> hosts delete files and confirm
//!                     StopTenant          EraseTenant                                     ConfirmErasures
//! ```
//! Until its erasure has a number, the tenant has exactly one of the two timers.
//!
//! Applying one log entry may do only a bounded amount of work, its *budget*. When that is spent, the erasure
//! arms a timer (`StopTenant` or `EraseTenant`) for the current time, and continues in a later entry. When it
//! has to wait, for example for tasks to stop, it arms the timer for the next poll instead. Erasures are
//! numbered consecutively, so that a server or node can confirm with one number whose files it has deleted.

use berth_types::command::reply::Reply;
use berth_types::id::{EntryId, JobHandle, TenantHandle};
use berth_types::model::Timer;
use berth_types::time::{Millis, Timestamp};

use crate::store::{Change, Check, ensure};
use crate::{State, cluster, lineage, notifications, recovery, runs, store, triggers};

/// The interval at which an erasure checks whether what it waits for has finished.
const POLL_INTERVAL: Millis = Millis::from_secs(1);

/// Removes a small part of a tenant's records. Returns false if there was nothing to remove.
type Eraser = fn(&mut Change<'_>, TenantHandle) -> bool;

/// Remove a tenant's jobs and what refers to them.
const JOB_ERASERS: &[Eraser] = &[triggers::erase_batch, runs::erase_volume, runs::erase_job_record];

/// Remove what is left once the jobs are gone. Each table that tenants can fill, other than through a job, needs one.
const OTHER_ERASERS: &[Eraser] = &[
    cluster::erase_token,
    cluster::erase_secret,
    cluster::erase_retired_values,
    cluster::erase_variable,
    runs::erase_semaphore,
    triggers::erase_calendar,
    lineage::erase_dataset_record,
    lineage::erase_store,
    notifications::erase_notification,
    store::erase_cached_reply,
    cluster::erase_blob,
    recovery::erase_unknown_volumes,
];

/// Deletes `tenants`, which must list parents before children, and begins to erase them.
pub(super) fn delete_tenants(cx: &mut Change<'_>, mut tenants: Vec<TenantHandle>) -> Reply {
    tenants.retain(|tenant| !cx.state.tenant(*tenant).is_deleted());
    cluster::mark_deleted(cx, &tenants);

    for tenant in tenants.into_iter().rev() {
        // Defer the tenant if the budget is spent, or if the cluster was just restored and does not know yet
        // which of the tenant's tasks are running.
        if !cx.has_budget() || cx.state.is_frozen() {
            cx.arm(cx.now, new_pass(tenant));
        } else if has_jobs(cx.state, tenant) {
            stop_work(cx, tenant, JobHandle(0), true);
        } else {
            erase_records(cx, tenant);
        }
    }
    Reply::Done
}

/// Continues a pass that stops a tenant's jobs, starting at the job `from`. `is_idle` says whether all jobs
/// that the pass has visited so far had no work.
///
/// Runs refer to other jobs, so no record may be removed while any job is active. Passes therefore repeat
/// until one finds all jobs idle.
pub(super) fn stop_work(cx: &mut Change<'_>, tenant: TenantHandle, mut from: JobHandle, mut is_idle: bool) {
    while let Some(job) = cx.state.index.next_job_record(tenant, from) {
        is_idle &= runs::stop_for_erasure(cx, job);
        from = JobHandle(job.0 + 1);
        if !cx.try_spend() {
            return cx.arm(cx.now, Timer::StopTenant { tenant, from, is_idle });
        }
    }

    if is_idle && store::next_work_item(cx.state, tenant).is_none() {
        return cx.arm(cx.now, Timer::EraseTenant(tenant));
    }

    runs::abandon_killed_attempts(cx, tenant);
    poll(cx, new_pass(tenant));
}

/// Removes a tenant's records while the budget lasts, and numbers its erasure when none is left.
pub(super) fn erase_records(cx: &mut Change<'_>, tenant: TenantHandle) {
    // Erase the children first, because their jobs refer to this tenant's job templates and uploaded files.
    if cluster::has_unerased_children(cx.state, tenant) {
        return poll(cx, Timer::EraseTenant(tenant));
    }

    if !run_erasers(cx, tenant, JOB_ERASERS) {
        return cx.arm(cx.now, Timer::EraseTenant(tenant));
    }
    // A large run is still being removed, or a job has got a run after the last pass visited it.
    if has_jobs(cx.state, tenant) {
        return poll(cx, new_pass(tenant));
    }

    if !run_erasers(cx, tenant, OTHER_ERASERS) {
        return cx.arm(cx.now, Timer::EraseTenant(tenant));
    }
    cluster::mark_erased(cx, tenant);
}

/// Calls each eraser until it has nothing left to remove. Returns false if the budget ran out first. The
/// budget is checked after a removal rather than before, so that every call makes progress.
fn run_erasers(cx: &mut Change<'_>, tenant: TenantHandle, erasers: &[Eraser]) -> bool {
    for erase in erasers {
        while erase(cx, tenant) {
            if !cx.try_spend() {
                return false;
            }
        }
    }
    true
}

fn has_jobs(state: &State, tenant: TenantHandle) -> bool {
    state.index.job_records_of(tenant).next().is_some()
}

fn new_pass(tenant: TenantHandle) -> Timer {
    Timer::StopTenant { tenant, from: JobHandle(0), is_idle: true }
}

/// Arms a timer for the next multiple of the poll interval, so that one log entry serves all erasures that wait.
fn poll(cx: &mut Change<'_>, timer: Timer) {
    let next_poll = Timestamp((cx.now.0 + 1).next_multiple_of(POLL_INTERVAL.0));
    cx.arm(next_poll, timer);
}

/// Checks that no erasure is lost, and that nothing is added to a tenant afterwards.
pub(crate) fn deleted_tenants_are_erased(state: &State) -> Check {
    for &(ref name, tenant) in state.index.deleted_tenants() {
        let is_erased = state.tenant(tenant).erasure_number().is_some();
        let timers = state.tables.timers().iter().filter(|((_, timer), ())| {
            matches!(*timer, Timer::StopTenant { tenant: own, .. } | Timer::EraseTenant(own) if own == tenant)
        });
        let is_driven = timers.count() == usize::from(!is_erased);
        ensure("exactly the unfinished erasures have a timer", is_driven, || name.clone())?;

        let is_leaf = state.index.quotas.children(tenant).next().is_none();
        ensure("a deleted tenant has only deleted children", is_leaf, || name.clone())?;
        ensure("an erased tenant has no records", !is_erased || !has_records(state, tenant), || {
            name.clone()
        })?;
    }
    Ok(())
}

/// Returns whether anything of a tenant remains, in part by trying the erasers on a copy of the state.
fn has_records(state: &State, tenant: TenantHandle) -> bool {
    let ledger = &state.index.ledger;
    let charges = [
        ledger.classes.held(tenant),
        ledger.service_names.held(tenant),
        ledger.finished.held(tenant),
        ledger.pages.held(tenant),
    ];
    let has_event_queue = state.tables.event_queues().iter().any(|((owner, _), _)| *owner == tenant);
    if has_jobs(state, tenant) || has_event_queue || charges != [0; 4] {
        return true;
    }

    // Ignore blobs. One that another tenant still used survives the erasure, and is left to the ordinary
    // garbage collection once it is released.
    let mut copy = state.clone();
    let mut cx = Change::new(&mut copy, EntryId::default(), String::new());
    while cluster::erase_blob(&mut cx, tenant) {}

    JOB_ERASERS.iter().chain(OTHER_ERASERS).any(|erase| erase(&mut cx, tenant))
}
