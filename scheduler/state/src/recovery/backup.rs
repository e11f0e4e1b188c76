//! Records the cluster's identity, and its scheduled backups, so that a new leader continues the schedule.

use berth_types::command::reply::Reply;
use berth_types::encoding::level;
use berth_types::id::RequestId;
use berth_types::model::BackupSeries;
use berth_types::time::Timestamp;

use crate::State;
use crate::store::Change;

/// The key of a request is random. At the base level, the identity is the time in milliseconds.
pub(crate) fn start_backups(cx: &mut Change<'_>, key: Option<RequestId>) -> Reply {
    let header = &mut cx.state.tables.header;
    let series = match key {
        Some(key) if header.feature_level > level::BASE => BackupSeries::new(key.0, false),
        _ => BackupSeries { id: cx.now.0, newest: None },
    };
    header.backups.get_or_insert(series);
    Reply::Done
}

impl State {
    /// Gives a restored state its identity. It keeps that of the backup, unless it is a trial or that has none.
    #[must_use]
    pub fn identified(mut self, random: u128, is_trial: bool) -> State {
        let series = &mut self.tables.header.backups;
        if is_trial || series.is_none() {
            let newest = series.and_then(|series| series.newest);
            *series = Some(BackupSeries { newest, ..BackupSeries::new(random, is_trial) });
        }
        self
    }
}

/// A former leader may finish its backup late, or after the clock has been reset.
pub(crate) fn record_backup(cx: &mut Change<'_>, as_of: Timestamp) -> Reply {
    if let Some(series) = &mut cx.state.tables.header.backups {
        series.newest = series.newest.max(Some(as_of.min(cx.now)));
    }
    Reply::Done
}
