//! Remembers who has done what.

use berth_types::model::{Deed, DeedKind, DeedRecord};

use super::Change;

impl Change<'_> {
    /// Adds a deed, and forgets the oldest of its kind if there are too many.
    pub(super) fn remember_deed(&mut self, deed: Deed, from: String) {
        let tables = &mut self.state.tables;
        let deeds = match deed.kind {
            DeedKind::Rule => &mut tables.deeds_of_rule,
            DeedKind::Work => &mut tables.deeds_of_work,
            DeedKind::Run => &mut tables.deeds_of_runs,
        };
        let record = DeedRecord { at: self.now, by: self.actor.clone(), from, deed };
        deeds.insert(self.entry.index, record);
        if deeds.len() > self.state.ceilings.deeds {
            let oldest = deeds.iter().next().map(|(index, _)| *index);
            oldest.and_then(|oldest| deeds.remove(&oldest));
        }
    }
}
