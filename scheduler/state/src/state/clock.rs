//! Queries that must stay safe when cluster time has jumped (`docs/adr/0081`).

use berth_types::model::{TimeGap, Token};
use berth_types::time::Timestamp;

use crate::State;

impl State {
    /// Returns the timestamp for a log entry that is proposed at the cluster time `now`.
    pub fn entry_time(&self, now: Timestamp) -> Timestamp {
        now + self.tables.header.clock.rewound
    }

    /// Returns the time by which to judge the age of stored data at `now`. After a long gap, it stays at the
    /// start of the gap for a while, so that a wrong clock can be corrected before anything is deleted.
    pub fn retention_time(&self, now: Timestamp) -> Timestamp {
        match self.gap_holding(now) {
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

    /// Returns whether a command at `now` would end a long gap.
    pub(crate) fn is_gap_until(&self, now: Timestamp) -> bool {
        self.time() > Timestamp(0) && now.since(self.time()) > self.limits.time_gap
    }

    /// Returns the gap because of which retention is held at `now`, if any.
    pub(crate) fn gap_holding(&self, now: Timestamp) -> Option<TimeGap> {
        self.tables.header.clock.gap.filter(|gap| now < gap.held_until())
    }
}
