//! `Accept`, and how the records of windows are kept and forgotten.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::command::Windows;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::model::{Chore, Made, PAGE, Seal, Window};

use crate::apply::Change;

/// So many runs are remembered for one window.
const TIMES_MAX: usize = 8;

impl Change<'_> {
    /// The data has not changed, so nothing becomes stale. Windows that were missing start no jobs: their results may be there, too.
    pub(in crate::apply) fn accept(&mut self, named: &Windows) -> Result<Reply, Refusal> {
        let mut windows = self.state.windows_named(named, false, self.now)?;
        windows.retain(|window| !self.state.is_fresh(*window));
        if let Some((run, _)) = windows.iter().find_map(|window| self.state.writer_of(*window)) {
            return Err(Refusal::RunNotOver(run.id));
        }
        let now = self.unique_instant();
        for &window in &windows {
            let starts = self.state.tables.stale.remove(&window).is_some();
            self.add_chore(Chore::Check(window));
            self.add_chore(Chore::Wake { window, starts });
        }
        for page in windows.chunk_by(|one, other| one.page() == other.page()) {
            let (recipe, run, seal) =
                (self.state.stage(page[0].stage).recipe, Made::ACCEPTED, Seal::default());
            let made = |window: &Window| Made {
                slot: window.slot(),
                recipe,
                job_version: 0,
                run,
                begun: now,
                ended: now,
                seal,
            };
            self.record_in_page(page[0], page.iter().map(made));
        }
        Ok(Reply::Done)
    }

    pub(super) fn record(&mut self, window: Window, made: Made) {
        self.record_in_page(window, [made]);
    }

    fn record_in_page(&mut self, of: Window, records: impl IntoIterator<Item = Made>) {
        let mut page =
            self.state.tables.made.get(&of.page()).map(|page| Vec::clone(page)).unwrap_or_default();
        if page.is_empty() {
            self.make_room_for_page();
            self.state.tables.stages.update(&of.stage, |stage| stage.pages += 1);
        }
        for made in records {
            let end = page.partition_point(|other| other.slot <= made.slot);
            page.insert(end, made);
            if let Some(oldest) = end.checked_sub(TIMES_MAX).filter(|oldest| page[*oldest].slot == made.slot)
            {
                page.remove(oldest);
            }
        }
        page.shrink_to_fit();
        self.state.tables.made.insert(of.page(), Arc::new(page));
    }

    /// When the cluster has too many windows, the tenant with the most forgets the oldest of its largest stage.
    fn make_room_for_page(&mut self) {
        let tables = &mut self.state.tables;
        if tables.made.len() < self.state.ceilings.pages {
            return;
        }
        let mut of_tenants = BTreeMap::new();
        for (_, stage) in tables.stages.iter() {
            *of_tenants.entry(stage.tenant).or_insert(0) += stage.pages;
        }
        let largest = tables.stages.iter().max_by_key(|(_, stage)| (of_tenants[&stage.tenant], stage.pages));
        let largest = largest.map(|(handle, _)| *handle);
        let oldest = largest.and_then(|stage| tables.made.range((stage, 0)..).next());
        let Some((&(stage, page), _)) = oldest else { return };
        tables.made.remove(&(stage, page));
        tables.stages.update(&stage, |stage| stage.pages -= 1);
        for window in (page * PAGE..(page + 1) * PAGE).map(|number| Window { stage, number }) {
            if self.state.tables.stale.remove(&window).is_some() {
                self.add_chore(Chore::Wake { window, starts: false });
            }
        }
    }
}
