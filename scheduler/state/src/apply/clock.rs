//! Cluster time: how each command advances it, and the `ResetClock` command (`docs/adr/0081`).

mod rewind;

use berth_types::command::reply::Reply;
use berth_types::model::TimeGap;
use berth_types::time::Timestamp;

use super::Change;
use crate::metering;

impl Change<'_> {
    /// Advances cluster time to the timestamp of a log entry, unless it is already later.
    pub(super) fn advance_clock(&mut self, stamp: Timestamp) {
        let (before, clock) = (self.state.time(), self.state.tables.header.clock);
        let now = before.max(stamp - clock.rewound);
        if self.state.is_gap_until(now) {
            let from = self.state.gap_holding(before).map_or(before, |earlier| earlier.from);
            // The gap postpones compaction even if the command is rejected.
            let compaction = self.state.next_to_compact().map(|(at, _)| at);
            self.state.tables.header.clock.gap = Some(TimeGap { from, to: now });
            self.rearm_compaction(compaction);
        }
        self.set_time(now);
    }

    /// Sets cluster time to `time`. The operator has confirmed it, so retention is no longer held.
    pub(super) fn reset_clock(&mut self, time: Timestamp) -> Reply {
        if time < self.now {
            self.rewind(time);
        }
        self.state.tables.header.clock.gap = None;
        self.set_time(time);
        Reply::Done
    }

    fn set_time(&mut self, now: Timestamp) {
        metering::meter_until(self.state, now);
        (self.state.tables.header.time, self.now) = (now, now);
    }
}
