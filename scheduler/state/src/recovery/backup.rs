//! Records scheduled backups, so that a new leader continues the schedule.

use berth_types::command::reply::Reply;
use berth_types::model::BackupSeries;
use berth_types::time::Timestamp;

use crate::store::Change;

pub(crate) fn start_backups(cx: &mut Change<'_>) -> Reply {
    cx.state.tables.header.backups.get_or_insert(BackupSeries { id: cx.now.0, newest: None });
    Reply::Done
}

/// A former leader may finish its backup late, or after the clock has been reset.
pub(crate) fn record_backup(cx: &mut Change<'_>, as_of: Timestamp) -> Reply {
    if let Some(series) = &mut cx.state.tables.header.backups {
        series.newest = series.newest.max(Some(as_of.min(cx.now)));
    }
    Reply::Done
}
