//! Erases the datasets of a deleted tenant. Each leaves an anonymous record, because other tenants' lineage refers to it.

use berth_types::id::{DatasetHandle, TenantHandle};
use berth_types::model::{Cost, Window};

use super::record::delete_page;
use super::wake_readers_later;
use crate::cluster;
use crate::lineage::{ALL_WINDOWS, tables};
use crate::store::Change;

/// The name of an erased dataset. It sorts before all job names.
const ERASED: &str = "(erased)";

/// Removes one lineage record of a tenant that has no jobs. Returns false if all its datasets are erased.
pub(crate) fn erase_dataset_record(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let state = &*cx.state;
    let next = state.index.dataset_names().get_next(&(tenant, ERASED.to_owned(), DatasetHandle(u32::MAX)));
    let Some(&(.., dataset)) = next.filter(|(owner, ..)| *owner == tenant) else { return false };

    let page = state.tables.materializations().range((dataset, 0)..=(dataset, u32::MAX)).next();
    if let Some((&(_, page), _)) = page {
        delete_page(cx, dataset, page);
        return true;
    }

    let stale = state.stale_in(dataset, ALL_WINDOWS).next();
    if let Some(window) = stale {
        tables::stale::remove(cx.state, &window);
        wake_readers_later(cx, window, false);
        return true;
    }

    let queued = state.tables.queued_windows().range(Window::range(dataset, ALL_WINDOWS)).next();
    if let Some((&window, _)) = queued {
        tables::queued_windows::remove(cx.state, &window);
        tables::datasets::update(cx.state, &dataset, |record| record.queued -= 1);
        return true;
    }

    // Revision 0 has no inputs or outputs.
    let revision = state.tables.dataset_revisions().range((dataset, 1)..=(dataset, u16::MAX)).next();
    if let Some((&key, _)) = revision {
        tables::datasets::update(cx.state, &dataset, |record| record.revision = 0);
        tables::dataset_revisions::remove(cx.state, &key);
        return true;
    }

    tables::datasets::update(cx.state, &dataset, |record| {
        record.name = ERASED.into();
        record.cost = Cost::default();
    });
    true
}

/// Removes one of a deleted tenant's storage locations. Returns false if it has none.
pub(crate) fn erase_store(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let first = cx.state.tables.stores().range(cluster::keys_of(tenant)).next().map(|(key, _)| key.clone());
    let Some(key) = first else { return false };

    tables::stores::remove(cx.state, &key);
    true
}
