//! The tables that only `triggers` writes, with the indexes and charges that follow from their records.

use std::sync::Arc;

use berth_types::encoding::canonical::Digested;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::model::{Batch, EventQueue, LatestJoin, ParamsKey, PendingJoin, TriggerEvent};
use berth_types::time::business::BusinessCalendar;
use imbl::OrdSet;

use crate::store::{ColdTable, Memory, checkpoint_memory, tables};

tables! {
    owner: triggers;

    /// The unused successes of each job with `join: latest`. The job's own charge covers those for its defaults.
    19: joins: ColdTable<(JobHandle, ParamsKey), LatestJoin> {
        charge memory = |&(job, key), join, state|
            (key != ParamsKey::DEFAULTS).then(|| (state.job(job).tenant, join.memory()));
    },
    /// The upstream results that wait for the leader to match them with a date of their downstream job.
    80: pending_joins: ColdTable<PendingJoin, ()> {
        charge memory = |join, _, state| Some((state.job(join.job).tenant, join.memory()));
    },
    /// Backfills and repairs, by ID.
    27: batches: ColdTable<u64, Batch> {
        index pub batches_by_tenant: OrdSet<(TenantHandle, u64)> = |&id, batch| Some((batch.tenant, id));
    },
    56: event_queues: ColdTable<(TenantHandle, JobHandle), EventQueue>,
    57: trigger_events: ColdTable<(JobHandle, u64), TriggerEvent> {
        /// The job, name and ID of each event, to detect duplicates. File events have no name and are left to
        /// `known_files`, because a deleted file may reappear.
        index pub(crate) event_ids: OrdSet<(JobHandle, String, String)> =
            |&(job, _), event| (!event.name.is_empty()).then(|| (job, event.name.clone(), event.id.clone()));
        charge memory = |&(job, _), event, state| Some((state.job(job).tenant, event.memory()));
    },
    /// Files that a job's poller has seen, as sorted hashes of URI and version.
    58: known_files: ColdTable<JobHandle, Arc<Vec<u64>>>,
    /// What a job's queue poller reported together with its latest events. Only the poller interprets it.
    59: poller_checkpoints: ColdTable<JobHandle, Arc<String>> {
        charge memory = |&job, text, state| Some((state.job(job).tenant, checkpoint_memory(text)));
    },
    62: calendars: ColdTable<(TenantHandle, String), Digested<BusinessCalendar>> {
        charge memory = |&(tenant, _), calendar| Some((tenant, calendar.memory()));
    },
}
