//! Records scheduled backups, so that a new leader continues the schedule.

use berth_types::command::reply::Reply;
use berth_types::model::BackupSeries;
use berth_types::time::Timestamp;

use super::Change;

impl Change<'_> {
    pub(super) fn start_backups(&mut self) -> Reply {
        self.state.tables.header.backups.get_or_insert(BackupSeries { id: self.now.0, newest: None });
        Reply::Done
    }

    /// A former leader may finish its backup late, or after the clock has been reset.
    pub(super) fn record_backup(&mut self, as_of: Timestamp) -> Reply {
        if let Some(series) = &mut self.state.tables.header.backups {
            series.newest = series.newest.max(Some(as_of.min(self.now)));
        }
        Reply::Done
    }
}
