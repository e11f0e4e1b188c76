//! The `Accept` command, and storage and eviction of materialization records.

use std::sync::Arc;

use berth_types::command::WindowSelector;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::DatasetHandle;
use berth_types::model::{DataVersion, Materialization, WINDOWS_PER_PAGE, Window, WorkItem};

use crate::apply::Change;
use crate::shares::Memory;

/// Number of materialization records retained for each time window of a dataset.
const RECORDS_PER_WINDOW_MAX: usize = 8;
/// Maximum number of pages evicted for one write. So many of the smallest pages outweigh the largest write.
const EVICTIONS_MAX: usize = 16;

impl Change<'_> {
    /// Marks time windows as fresh without running their job. The data is unchanged, so nothing becomes
    /// stale. Accepting a missing window does not trigger downstream jobs, because their outputs may already
    /// exist too.
    pub(in crate::apply) fn accept(&mut self, selection: &WindowSelector) -> Result<Reply, Rejection> {
        let mut windows = self.state.select_windows(selection, false, self.now)?;
        windows.retain(|window| !self.state.is_fresh(*window));
        if let Some((run, _)) = windows.iter().find_map(|window| self.state.writer_of(*window)) {
            return Err(Rejection::RunNotFinished(run.id));
        }
        let now = self.unique_timestamp();
        for &window in &windows {
            let starts = self.state.tables.stale.remove(&window).is_some();
            self.enqueue_work(WorkItem::Check(window));
            self.wake_readers_later(window, starts);
        }
        for page in windows.chunk_by(|one, other| one.page() == other.page()) {
            let (revision, run, data_version) = (
                self.state.dataset(page[0].dataset).revision,
                Materialization::ACCEPTED,
                DataVersion::default(),
            );
            let record = |window: &Window| Materialization {
                slot: window.slot(),
                revision,
                job_version: 0,
                run,
                started: now,
                ended: now,
                data_version,
            };
            self.record_in_page(page[0], page.iter().map(record));
        }
        Ok(Reply::Done)
    }

    pub(super) fn record(&mut self, window: Window, record: Materialization) {
        self.record_in_page(window, [record]);
    }

    fn record_in_page(&mut self, window: Window, records: impl IntoIterator<Item = Materialization>) {
        self.evict_pages();
        let mut page = self
            .state
            .tables
            .materializations
            .get(&window.page())
            .map(|page| Vec::clone(page))
            .unwrap_or_default();
        if page.is_empty() {
            self.state.tables.datasets.update(&window.dataset, |dataset| dataset.pages += 1);
        }
        for record in records {
            let end = page.partition_point(|other| other.slot <= record.slot);
            page.insert(end, record);
            if let Some(oldest) =
                end.checked_sub(RECORDS_PER_WINDOW_MAX).filter(|oldest| page[*oldest].slot == record.slot)
            {
                page.remove(oldest);
            }
        }
        page.shrink_to_fit();
        let (tenant, index) = (self.state.dataset(window.dataset).tenant, &mut self.state.index);
        index.ledger.pages.insert(&index.quotas, Some(tenant), window.page(), page.memory());
        self.state.tables.materializations.insert(window.page(), Arc::new(page));
    }

    /// Evicts pages of materialization records while they exceed their capacity. Picks the tenant that holds the
    /// most, then its largest dataset, and evicts that dataset's oldest page.
    fn evict_pages(&mut self) {
        for _ in 0..EVICTIONS_MAX {
            let state = &*self.state;
            let Some((any, _)) = state.index.ledger.pages.victim(state.materialization_capacity()) else {
                return;
            };
            let datasets = state.datasets_of(state.dataset(any).tenant);
            let largest = datasets.max_by_key(|dataset| state.dataset(*dataset).pages).unwrap_or(any);
            let Some((&(dataset, page), _)) = state.tables.materializations.range((largest, 0)..).next()
            else {
                return;
            };
            self.delete_page(dataset, page);
        }
    }

    fn delete_page(&mut self, dataset: DatasetHandle, page: u32) {
        let (tenant, index) = (self.state.dataset(dataset).tenant, &mut self.state.index);
        index.ledger.pages.remove(&index.quotas, Some(tenant), &(dataset, page));
        let tables = &mut self.state.tables;
        tables.materializations.remove(&(dataset, page));
        tables.datasets.update(&dataset, |dataset| dataset.pages -= 1);
        for window in
            (page * WINDOWS_PER_PAGE..(page + 1) * WINDOWS_PER_PAGE).map(|number| Window { dataset, number })
        {
            if self.state.tables.stale.remove(&window).is_some() {
                self.wake_readers_later(window, false);
            }
        }
    }
}
