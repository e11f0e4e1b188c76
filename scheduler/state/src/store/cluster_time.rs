//! Queries that must stay safe when cluster time has jumped (`docs/design/replication.md#cluster-time`).

use berth_types::model::{TimeGap, Token};
use berth_types::time::{Millis, Timestamp};

use super::change::Change;
use crate::State;

impl State {
    /// Returns the timestamp for a log entry that is proposed at the cluster time `now`.
    pub fn entry_time(&self, now: Timestamp) -> Timestamp {
        now + self.tables.header.clock.rewound
    }

    /// Returns the time by which to judge the age of stored data at `now`. After a long gap, it stays at the
    /// start of the gap for a while, so that a wrong clock can be corrected before anything is deleted.
    pub fn retention_time(&self, now: Timestamp) -> Timestamp {
        match gap_holding(self, now) {
            Some(gap) => gap.from.min(now),
            None if now.since(self.time()) > self.limits.time_gap => self.time(),
            None => now,
        }
    }

    /// Returns whether a token has expired. Its lifetime elapses in cluster time, `now`, so setting the wall clock
    /// back does not revive it. However, a gap counts only as far as the wall clock confirms it.
    pub fn is_token_expired(&self, token: &Token, now: Timestamp, wall: Timestamp) -> bool {
        let gap = self.tables.header.clock.gap.filter(|gap| token.created <= gap.from);
        let now = gap.map_or(now, |gap| wall.max(now - gap.to.since(gap.from)));
        token.expires.is_some_and(|at| at <= now)
    }
}

/// Returns whether a command at `now` would end a long gap.
pub(crate) fn is_gap_until(state: &State, now: Timestamp) -> bool {
    state.time() > Timestamp(0) && now.since(state.time()) > state.limits.time_gap
}

/// Returns the gap because of which retention is held at `now`, if any.
pub(crate) fn gap_holding(state: &State, now: Timestamp) -> Option<TimeGap> {
    state.tables.header.clock.gap.filter(|gap| now < gap.held_until())
}

/// Maps timestamps from before a rewind to after it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shift {
    /// The new cluster time.
    pub(crate) to: Timestamp,
    pub(crate) by: Millis,
}

impl Shift {
    /// Maps the time of a past event. One that is not in the future may predate the wrong clock, so it stays.
    pub(crate) fn event(self, at: Timestamp) -> Timestamp {
        self.counted_from(at, at)
    }

    /// Maps a deadline that is a fixed duration after the event at `start`.
    pub(crate) fn counted_from(self, start: Timestamp, due: Timestamp) -> Timestamp {
        if start > self.to { due - self.by } else { due }
    }

    /// Maps a deadline whose start is not recorded.
    pub(crate) fn deadline(self, due: Timestamp) -> Timestamp {
        (due - self.by).max(self.to)
    }

    pub(crate) fn move_event(self, at: &mut Timestamp) {
        *at = self.event(*at);
    }

    pub(crate) fn move_deadline(self, due: &mut Timestamp) {
        *due = self.deadline(*due);
    }
}

/// Returns a strictly increasing timestamp at or slightly after the current time.
pub(crate) fn unique_timestamp(cx: &mut Change<'_>) -> Timestamp {
    let last = &mut cx.state.tables.header.data_time;
    *last = cx.now.max(*last + Millis(1));
    *last
}
