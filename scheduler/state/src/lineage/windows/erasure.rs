//! Erases the datasets of a deleted tenant. Each leaves an anonymous record, because other tenants' lineage refers to it.

use berth_types::id::{DatasetHandle, TenantHandle};
use berth_types::model::{Cost, Window};

use super::record::delete_page;
use super::wake_readers_later;
use crate::lineage::{ALL_WINDOWS, tables};
use crate::store::Change;
use crate::{State, cluster};

/// The name of an erased dataset. It sorts before all job names.
const ERASED: &str = "(erased)";

/// Removes one lineage record of a tenant that has no jobs. Returns false if all its datasets are erased.
pub(crate) fn erase_dataset_record(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let state = &*cx.state;
    let Some(dataset) = first_unerased_dataset(state, tenant) else { return false };

    // Each call removes only the first record that it finds, so that its work is bounded.
    let page = state.tables.materializations().range((dataset, 0)..=(dataset, u32::MAX)).next();
    if let Some((&(_, page), _)) = page {
        delete_page(cx, dataset, page);
        return true;
    }

    let stale = state.stale_in(dataset, ALL_WINDOWS).next();
    if let Some(window) = stale {
        tables::stale::remove(cx.state, &window);
        let starts_new_windows = false;
        wake_readers_later(cx, window, starts_new_windows);
        return true;
    }

    let queued = state.tables.queued_windows().range(Window::range(dataset, ALL_WINDOWS)).next();
    if let Some((&window, _)) = queued {
        tables::queued_windows::remove(cx.state, &window);
        tables::datasets::update(cx.state, &dataset, |record| record.queued -= 1);
        return true;
    }

    // The dataset falls back to revision 0, which can stay because it has no inputs or outputs.
    let revision = state.tables.dataset_revisions().range((dataset, 1)..=(dataset, u16::MAX)).next();
    if let Some((&key, _)) = revision {
        tables::datasets::update(cx.state, &dataset, |record| record.revision = 0);
        tables::dataset_revisions::remove(cx.state, &key);
        return true;
    }

    // Only the dataset's own record is left. Once it is renamed, the next call moves on to another dataset.
    tables::datasets::update(cx.state, &dataset, |record| {
        record.name = ERASED.into();
        record.cost = Cost::default();
    });
    true
}

fn first_unerased_dataset(state: &State, tenant: TenantHandle) -> Option<DatasetHandle> {
    // The index is ordered by tenant, name and handle, so this key follows all of the tenant's erased datasets.
    let after_erased = (tenant, ERASED.to_owned(), DatasetHandle(u32::MAX));
    let &(owner, _, dataset) = state.index.dataset_names().get_next(&after_erased)?;
    (owner == tenant).then_some(dataset)
}

/// Removes one of a deleted tenant's storage locations. Returns false if it has none.
pub(crate) fn erase_store(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let first = cx.state.tables.stores().range(cluster::keys_of(tenant)).next().map(|(key, _)| key.clone());
    let Some(key) = first else { return false };

    tables::stores::remove(cx.state, &key);
    true
}
