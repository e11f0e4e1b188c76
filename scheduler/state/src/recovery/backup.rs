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

    /// Notes, in a reader's copy, that the server's data directory is that of a trial restore. The state may not show
    /// that, because a trial restore has not always drawn an identity.
    pub fn mark_as_trial(&mut self) {
        self.is_marked_as_trial = true;
    }

    /// Returns the identity that tasks get.
    pub(crate) fn identity_for_tasks(&self) -> Option<BackupSeries> {
        let header = &self.tables.header;
        if !self.is_marked_as_trial || header.backups.is_some_and(BackupSeries::is_trial) {
            return header.backups;
        }

        // The epoch, which is the time of the restore, tells apart two trials of one cluster.
        let stored = header.backups.map_or(0, |series| series.id);
        Some(BackupSeries::new(u128::from(stored) + (u128::from(header.cluster_epoch) << 31), true))
    }
}

/// A former leader may finish its backup late, or after the clock has been reset.
pub(crate) fn record_backup(cx: &mut Change<'_>, as_of: Timestamp) -> Reply {
    if let Some(series) = &mut cx.state.tables.header.backups {
        series.newest = series.newest.max(Some(as_of.min(cx.now)));
    }
    Reply::Done
}
