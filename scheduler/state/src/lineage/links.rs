//! Datasets by the addresses that their current revisions read and write.

use berth_types::id::{DatasetHandle, TenantHandle};
use berth_types::model::DatasetRevision;
use imbl::OrdSet;

use crate::{Index, Tables};

/// Datasets by tenant and address. The tenant comes first, so that its addresses cannot slow down others' lookups.
pub(crate) type Addresses = OrdSet<(TenantHandle, String, DatasetHandle)>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Links {
    /// Datasets that still have a job, by tenant and the addresses that they write.
    pub(crate) writers: Addresses,
    /// Datasets that still have a job, by tenant and the addresses that they read.
    pub(crate) readers: Addresses,
}

impl Links {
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

impl Index {
    pub(crate) fn derive_links(&mut self, tables: &Tables) {
        for (handle, dataset) in tables.datasets().iter() {
            if let Some(revision) =
                dataset.job.and(tables.dataset_revisions().get(&(*handle, dataset.revision)))
            {
                self.lineage.links.insert(dataset.tenant, *handle, revision);
            }
        }
    }
}
