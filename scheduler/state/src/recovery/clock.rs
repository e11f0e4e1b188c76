//! Cluster time: how each command advances it, and the `ResetClock` command (`docs/design/replication.md#cluster-time`).

mod rewind;
#[cfg(test)]
mod tests;

use berth_types::command::reply::Reply;
use berth_types::model::TimeGap;
use berth_types::time::Timestamp;

use self::rewind::rewind;
use crate::runs::metering;
use crate::store::Change;
use crate::{runs, store};

/// Advances cluster time to the timestamp of a log entry, unless it is already later.
pub(crate) fn advance_clock(cx: &mut Change<'_>, stamp: Timestamp) {
    let before = cx.state.time();
    let clock = cx.state.tables.header.clock;
    let now = before.max(stamp - clock.rewound);

    if store::is_gap_until(cx.state, now) {
        let from = store::gap_holding(cx.state, before).map_or(before, |earlier| earlier.from);
        // The gap postpones compaction even if the command is rejected.
        let compaction = cx.state.next_to_compact().map(|(at, _)| at);
        cx.state.tables.header.clock.gap = Some(TimeGap { from, to: now });
        runs::rearm_compaction(cx, compaction);
    }

    set_time(cx, now);
}

/// Sets cluster time to `time`. The operator has confirmed it, so retention is no longer held.
pub(crate) fn reset_clock(cx: &mut Change<'_>, time: Timestamp) -> Reply {
    if time < cx.now {
        rewind(cx, time);
    }

    cx.state.tables.header.clock.gap = None;
    set_time(cx, time);
    Reply::Done
}

fn set_time(cx: &mut Change<'_>, now: Timestamp) {
    metering::meter_until(cx.state, now);
    cx.state.tables.header.time = now;
    cx.now = now;
}
