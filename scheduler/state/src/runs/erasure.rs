//! Stops and removes the jobs, runs, volumes and semaphores of a deleted tenant, for `apply/erasure.rs`.
//!
//! A tenant can own more than one Raft log entry may remove. Each `erase_` function therefore does one small
//! piece of work and returns true if it made progress, and the caller repeats it while the entry's budget
//! lasts. Order matters: runs must have ended before their job is removed, and volumes go before jobs,
//! because a volume refers to the service that owns it.

use berth_types::id::{JobHandle, TenantHandle};
use berth_types::model::{FileLocation, Timer};
use berth_types::time::Millis;

use super::job::control::{purge_deleted_job, remove_job};
use super::job::disable_job;
use super::retention::{compact_run, delete_summary};
use super::tables;
use super::task::lose_attempt;
use super::volumes::remove_volume;
use crate::store::Change;
use crate::{Index, cluster, hooks};

/// How long after a tenant's deletion its erasure waits for connected nodes to report the end of its attempts.
const KILL_TIMEOUT: Millis = Millis::from_secs(300);

impl Index {
    /// Iterates over a tenant's jobs, including the deleted ones that still have a record.
    pub(crate) fn job_records_of(&self, tenant: TenantHandle) -> impl Iterator<Item = JobHandle> {
        self.job_records().range((tenant, JobHandle(0))..=(tenant, JobHandle(u64::MAX))).map(|(_, job)| *job)
    }

    /// Returns the first of [`Index::job_records_of`] that is not before `from`.
    pub(crate) fn next_job_record(&self, tenant: TenantHandle, from: JobHandle) -> Option<JobHandle> {
        let &(owner, job) = self.job_records().get_next(&(tenant, from))?;
        (owner == tenant).then_some(job)
    }
}

/// Stops a job and kills its runs. Returns true if it had no unfinished runs.
pub(crate) fn stop_for_erasure(cx: &mut Change<'_>, handle: JobHandle) -> bool {
    let job = cx.state.job(handle);
    let is_idle = cx.state.index.active_runs_of(handle).next().is_none();

    if job.enabled || (!is_idle && job.stopping.is_none()) {
        disable_job(cx, handle);
        // Stopping a job searches for its backfills.
        cx.spend_on_reads(cx.state.tables.batches().len());
    }
    is_idle
}

/// Records a deleted tenant's killed attempts as lost, if their node is disconnected or `KILL_TIMEOUT` has
/// passed. Stops when the budget runs out, but handles at least one.
///
/// Normally the servers first wait until an attempt must have stopped, so that it cannot overlap with its
/// replacement. These attempts get no replacement, and their nodes confirm the erasure only once they have
/// ended.
pub(crate) fn abandon_killed_attempts(cx: &mut Change<'_>, tenant: TenantHandle) {
    let state = &*cx.state;
    let disconnected = state.index.disconnected();
    let is_overdue =
        state.tenant(tenant).deletion.is_some_and(|deletion| cx.now >= deletion.at + KILL_TIMEOUT);
    if !is_overdue && disconnected.is_empty() {
        return;
    }

    let mut attempts = Vec::new();
    let mut reads = 0;
    for run in state.index.job_records_of(tenant).flat_map(|job| state.index.active_runs_of(job)) {
        let steps = state.run(run).step_handles();
        for task in steps.flat_map(|step| state.index.open_tasks_of(state.step(step))) {
            attempts.extend(state.task(task).latest_attempt());
            reads += 1;
        }
    }
    attempts.retain(|&attempt| {
        state.is_killed(attempt) && (is_overdue || disconnected.contains(&state.attempt(attempt).node))
    });

    for attempt in attempts {
        // A replaced node is removed with its last attempt.
        let node = cx.state.attempt(attempt).node;
        if !cx.state.node(node).owns_name() {
            cx.arm(cx.now, Timer::Evacuate(node));
        }

        lose_attempt(cx, attempt);
        if !cx.try_spend() {
            break;
        }
    }
    cx.spend_on_reads(reads);
}

/// Removes one of a deleted tenant's volumes. Returns false if it has none.
pub(crate) fn erase_volume(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let first = cx.state.tables.volumes().range(cluster::keys_of(tenant)).next();
    let Some((key, files)) = first.map(|(key, volume)| (key.clone(), volume.files.clone())) else {
        return false;
    };

    if let FileLocation::Node(node) = files {
        remove_volume(cx, &key, node);
    } else {
        tables::volumes::remove(cx.state, &key);
    }
    true
}

/// Deletes the first job of a tenant that has no volumes, or removes one of that job's runs. Returns false if there is no job,
/// or if it has a run that is unfinished or that a timer is still removing.
pub(crate) fn erase_job_record(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let index = &cx.state.index;
    let Some(job) = index.job_records_of(tenant).next() else { return false };
    if index.active_runs_of(job).chain(index.compacting_runs_of(job)).next().is_some() {
        return false;
    }

    let summary = index.summaries_of(job).next();
    let run = index.runs_of(job).next();
    if !cx.state.job(job).deleted {
        hooks::deleting_job(cx, job);
        remove_job(cx, job);
        cx.spend_on_reads(cx.state.tables.batches().len());
    } else if let Some(id) = summary {
        delete_summary(cx, id);
    } else if let Some(run) = run {
        compact_run(cx, run);
    } else {
        // Only a service's keys can still refer to the job.
        hooks::release_service_data(cx, job);
        purge_deleted_job(cx, job);
    }
    true
}

/// Removes one of a deleted tenant's semaphores. Returns false if it has none.
pub(crate) fn erase_semaphore(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let first =
        cx.state.tables.semaphores().range(cluster::keys_of(tenant)).next().map(|(key, _)| key.clone());
    let Some(key) = first else { return false };

    tables::semaphores::remove(cx.state, &key);
    true
}
