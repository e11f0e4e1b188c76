use berth_types::id::{DatasetHandle, JobHandle, RunHandle, TenantHandle};
use berth_types::model::{DatasetRevision, RebuildState, RevisionId, Window};
use imbl::OrdSet;

use super::{RunEnd, Tables};

/// Datasets by tenant and address. The tenant comes first, so that its addresses cannot slow down others' lookups.
pub(crate) type Addresses = OrdSet<(TenantHandle, String, DatasetHandle)>;

/// The part of the index that covers data lineage and trigger events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Links {
    pub(crate) named: OrdSet<(TenantHandle, String, DatasetHandle)>,
    /// Datasets that still have a job, by tenant and the addresses that they write.
    pub(crate) writers: Addresses,
    /// Datasets that still have a job, by tenant and the addresses that they read.
    pub(crate) readers: Addresses,
    /// Dependencies between datasets, as `(producer, revision of the consumer)`.
    pub(crate) read_by: OrdSet<(DatasetHandle, RevisionId)>,
    /// Unfinished runs, by window.
    pub(crate) runs: OrdSet<(Window, RunHandle)>,
    pub(crate) rebuilds: OrdSet<(u64, RebuildState, Window)>,
    /// The job, name and ID of each retained trigger event, used to detect duplicates.
    pub(crate) trigger_events: OrdSet<(JobHandle, String, String)>,
}

impl Links {
    pub(super) fn of(tables: &Tables) -> Links {
        let mut links = Links::default();
        for (handle, dataset) in tables.datasets.iter() {
            links.named.insert((dataset.tenant, dataset.name.clone(), *handle));
            if let Some(revision) =
                dataset.job.and(tables.dataset_revisions.get(&(*handle, dataset.revision)))
            {
                links.insert(dataset.tenant, *handle, revision);
            }
        }
        for (&(dataset, number), revision) in tables.dataset_revisions.iter() {
            let id = RevisionId { dataset, number };
            links.read_by.extend(revision.producers().map(|producer| (producer, id)));
        }
        for (handle, run) in tables.runs.iter().filter(|(_, run)| RunEnd::of(run).is_none()) {
            links.runs.extend(run.target.as_ref().map(|target| (target.window, handle)));
        }
        links
            .rebuilds
            .extend(tables.rebuilds.iter().map(|((window, id), rebuild)| (*id, rebuild.state, *window)));
        let trigger_events =
            tables.trigger_events.iter().filter(|(_, trigger_event)| !trigger_event.name.is_empty());
        links.trigger_events.extend(
            trigger_events.map(|((job, _), trigger_event)| {
                (*job, trigger_event.name.clone(), trigger_event.id.clone())
            }),
        );
        links
    }

    pub(crate) fn insert(
        &mut self,
        tenant: TenantHandle,
        dataset: DatasetHandle,
        revision: &DatasetRevision,
    ) {
        self.readers.extend(revision.reads.iter().map(|read| (tenant, read.address.clone(), dataset)));
        self.writers.extend(revision.writes.iter().map(|write| (tenant, write.address.clone(), dataset)));
    }

    pub(crate) fn remove(
        &mut self,
        tenant: TenantHandle,
        dataset: DatasetHandle,
        revision: &DatasetRevision,
    ) {
        for read in &revision.reads {
            self.readers.remove(&(tenant, read.address.clone(), dataset));
        }
        for write in &revision.writes {
            self.writers.remove(&(tenant, write.address.clone(), dataset));
        }
    }
}
