//! The `Accept` command, and storage and eviction of materialization records.

use std::sync::Arc;

use berth_types::command::WindowSelector;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::DatasetHandle;
use berth_types::model::{DataVersion, Materialization, WINDOWS_PER_PAGE, Window, WorkItem};
use berth_types::time::Timestamp;

use super::wake_readers_later;
use crate::lineage::edges::writer_of;
use crate::lineage::plan::select_windows;
use crate::lineage::{datasets_of, is_fresh, tables};
use crate::store;
use crate::store::Change;

/// Number of materialization records retained for each time window of a dataset.
const RECORDS_PER_WINDOW_MAX: usize = 8;
/// Maximum number of pages evicted for one write. Even if they are small, they free more than the largest write takes.
const EVICTIONS_MAX: usize = 16;

/// Marks time windows as fresh without running their job. The data is unchanged, so nothing becomes
/// stale. Accepting a missing window does not trigger downstream jobs, because their outputs may already
/// exist too.
pub(crate) fn accept(cx: &mut Change<'_>, selection: &WindowSelector) -> Result<Reply, Rejection> {
    let mut windows = select_windows(cx.state, selection, false, cx.now)?;
    windows.retain(|window| !is_fresh(cx.state, *window));
    if let Some((run, _)) = windows.iter().find_map(|window| writer_of(cx.state, *window)) {
        return Err(Rejection::RunNotFinished(run.id));
    }

    let now = store::unique_timestamp(cx);
    for &window in &windows {
        let was_stale = tables::stale::remove(cx.state, &window).is_some();
        cx.enqueue_work(WorkItem::Check(window));
        wake_readers_later(cx, window, was_stale);
    }

    for page in windows.chunk_by(|one, other| one.page() == other.page()) {
        let revision = cx.state.dataset(page[0].dataset).revision;
        let run = Materialization::ACCEPTED;
        let data_version = DataVersion::default();
        let record = |window: &Window| Materialization {
            slot: window.slot(),
            revision,
            job_version: 0,
            run,
            started: now,
            ended: now,
            data_version,
            version_key: 0,
            unchanged_since: Timestamp(0),
        };
        record_in_page(cx, page[0], page.iter().map(record));
    }
    Ok(Reply::Done)
}

pub(super) fn record_materialization(cx: &mut Change<'_>, window: Window, record: Materialization) {
    record_in_page(cx, window, [record]);
}

/// Adds records to the page that contains `window`. A page is sorted by slot, and then from oldest to newest.
fn record_in_page(cx: &mut Change<'_>, window: Window, records: impl IntoIterator<Item = Materialization>) {
    evict_pages(cx);

    let stored = cx.state.tables.materializations().get(&window.page());
    let mut page = stored.map(|page| Vec::clone(page)).unwrap_or_default();
    if page.is_empty() {
        tables::datasets::update(cx.state, &window.dataset, |dataset| dataset.pages += 1);
    }

    for record in records {
        let end = page.partition_point(|other| other.slot <= record.slot);
        page.insert(end, record);

        // If the record this far back is of the same window, that window has one too many.
        if let Some(oldest) = end.checked_sub(RECORDS_PER_WINDOW_MAX)
            && page[oldest].slot == record.slot
        {
            page.remove(oldest);
        }
    }

    page.shrink_to_fit();
    tables::materializations::insert(cx.state, window.page(), Arc::new(page));
}

/// Evicts pages of materialization records while they exceed their capacity. Picks the tenant that holds the
/// most, then its largest dataset, and evicts that dataset's oldest page.
fn evict_pages(cx: &mut Change<'_>) {
    for _ in 0..EVICTIONS_MAX {
        let state = &*cx.state;
        let Some((any, _)) = state.index.ledger.pages.victim(store::materialization_capacity(state)) else {
            return;
        };

        let datasets = datasets_of(state, state.dataset(any).tenant);
        let largest = datasets.max_by_key(|dataset| state.dataset(*dataset).pages).unwrap_or(any);
        let Some((&(dataset, page), _)) = state.tables.materializations().range((largest, 0)..).next() else {
            return;
        };
        delete_page(cx, dataset, page);
    }
}

pub(super) fn delete_page(cx: &mut Change<'_>, dataset: DatasetHandle, page: u32) {
    tables::materializations::remove(cx.state, &(dataset, page));
    tables::datasets::update(cx.state, &dataset, |dataset| dataset.pages -= 1);

    let first = page * WINDOWS_PER_PAGE;
    for number in first..first + WINDOWS_PER_PAGE {
        let window = Window { dataset, number };
        if tables::stale::remove(cx.state, &window).is_some() {
            wake_readers_later(cx, window, false);
        }
    }
}
