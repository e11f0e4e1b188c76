//! The tables that only `lineage` writes, with the indexes and charges that follow from their records.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::id::{DatasetHandle, TenantHandle};
use berth_types::model::{
    Dataset, DatasetRevision, Materialization, Rebuild, RebuildState, RevisionId, Stale, Window,
};
use berth_types::time::window::Offset;
use imbl::OrdSet;

use super::links::Links;
use crate::store::{ColdTable, Memory, store_memory, tables};

tables! {
    owner: lineage;

    /// UTC offset tables for the time zones of datasets.
    47: zones: ColdTable<String, Arc<Vec<Offset>>>,
    /// The storage location behind each connection that a job's inputs or outputs refer to, by tenant and
    /// connection name.
    48: stores: ColdTable<(TenantHandle, String), String> {
        charge memory = |&(tenant, _), store| Some((tenant, store_memory(store)));
    },
    49: datasets: ColdTable<DatasetHandle, Dataset> {
        index pub(crate) dataset_names: OrdSet<(TenantHandle, String, DatasetHandle)> =
            |&handle, dataset| Some((dataset.tenant, dataset.name.clone(), handle));
        charge memory = |_, dataset| Some((dataset.tenant, dataset.memory()));
    },
    50: dataset_revisions: ColdTable<(DatasetHandle, u16), Arc<DatasetRevision>> {
        /// Dependencies between datasets, as `(producer, revision of the consumer)`.
        index pub(crate) read_by: OrdSet<(DatasetHandle, RevisionId)> = |&(dataset, number), revision|
            BTreeSet::from_iter(revision.producers().map(|producer| (producer, RevisionId { dataset, number })));
        charge memory =
            |&(dataset, _), revision, state| Some((state.dataset(dataset).tenant, revision.memory()));
    },
    /// Pages of materialization records, each sorted by window and then by time.
    51: materializations: ColdTable<(DatasetHandle, u32), Arc<Vec<Materialization>>> {
        charge pages = |&key, page, state| Some((Some(state.dataset(key.0).tenant), key, page.memory()));
    },
    52: stale: ColdTable<Window, Stale>,
    54: rebuilds: ColdTable<(Window, u64), Rebuild> {
        index pub(crate) rebuild_states: OrdSet<(u64, RebuildState, Window)> =
            |&(window, id), rebuild| Some((id, rebuild.state, window));
    },
    /// Time windows that are waiting until their job can start another run.
    55: queued_windows: ColdTable<Window, ()>,

    joins {
        pub(crate) links: Links,
    }
}
