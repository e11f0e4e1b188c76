//! The only place that makes instants of civil time.
//!
//! ```text
//!                     clocks are set              clocks are set
//!   ───────────────────────┬──────────────────────────┬───────────────> time
//!     offset -05:00        │       offset -04:00      │   offset -05:00
//!                          │ 02:30 is skipped         │ 01:30 comes again
//! ```
//! From one change of the clocks to the next, a zone has the same distance to UTC. So a pattern is evaluated on
//! civil time there, and its instants follow from this offset.

use berth_types::time::{Millis, Timestamp};
use jiff::civil::{DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp as JiffTimestamp};

use crate::civil::{CivilPattern, Understood};
use crate::zone::{ClockChange, Instant, Precision};

/// After a longer gap, the clock is taken as corrected. Times that it skipped are not made up for.
const MADE_UP_MAX: SignedDuration = SignedDuration::from_hours(3);

/// A pattern in a time zone.
#[derive(Debug)]
pub(crate) struct WallClock {
    pattern: Box<dyn CivilPattern>,
    zone: TimeZone,
    /// The pattern has each of its times once on each day, also if clocks skip or repeat it. Otherwise the
    /// pattern has every instant at which a clock on the wall matches.
    fixed: bool,
}

/// A change of the clocks.
#[derive(Debug, Clone, Copy)]
struct Change {
    at: JiffTimestamp,
    /// What clocks would show at this instant without the change.
    old: DateTime,
    /// What they show with it.
    new: DateTime,
}

/// The time between two changes of the clocks.
#[derive(Debug)]
struct Stretch {
    offset: Offset,
    begin: Option<Change>,
    end: Option<Change>,
}

impl WallClock {
    pub(crate) fn new(Understood { pattern, fixed }: Understood, zone: TimeZone, literal: bool) -> WallClock {
        WallClock { pattern, zone, fixed: fixed && !literal }
    }

    pub(crate) fn precision(&self) -> Precision {
        self.pattern.precision()
    }

    /// Returns `None` if this is not an instant of the pattern. Otherwise returns an instant up to which the pattern has
    /// every one of this precision: the end of the day, or at least `at` itself.
    pub(crate) fn covers(&self, at: Timestamp, precision: Precision) -> Option<Timestamp> {
        let instant = JiffTimestamp::from_millisecond(i64::try_from(at.0).ok()?).ok()?;
        let stretch = Stretch::around(instant, &self.zone);
        let local = stretch.offset.to_datetime(instant);
        let begin = stretch.begin.filter(|_| self.fixed);
        let is_repeated = begin.is_some_and(|begin| local < begin.old);
        if is_repeated || !self.pattern.has(local) {
            let mut search = Search { pattern: &*self.pattern, known: None };
            let made_up =
                begin.filter(|begin| begin.at == instant).and_then(|begin| make_up(begin, &mut search));
            return made_up.map(|_| at);
        }
        let tomorrow = local.date().tomorrow().ok().filter(|_| !self.fixed);
        let end =
            tomorrow.filter(|_| self.pattern.has_all_of(local.date(), precision)).and_then(|tomorrow| {
                let midnight = self.zone.to_timestamp(tomorrow.to_datetime(Time::midnight())).ok()?;
                u64::try_from(midnight.as_millisecond()).ok()
            });
        Some(end.map_or(at, |end| at.max(Timestamp(end) - Millis(1))))
    }

    /// The first instant after `after`. `None` when nothing follows.
    pub(crate) fn next_after(&self, after: Timestamp) -> Option<Instant> {
        let mut from = JiffTimestamp::from_second(i64::try_from(after.0 / 1000 + 1).ok()?).ok()?;
        let mut search = Search { pattern: &*self.pattern, known: None };
        let mut is_over = false;
        loop {
            let stretch = Stretch::around(from, &self.zone);
            let mut local = stretch.offset.to_datetime(from);
            if let Some(begin) = stretch.begin.filter(|_| self.fixed) {
                if begin.at == from
                    && let Some(instant) = make_up(begin, &mut search)
                {
                    return Some(instant);
                }
                // The times that are repeated now were there before the change.
                local = local.max(begin.old);
            }
            let found = search.next(local);
            match found {
                Some(found) if stretch.end.is_none_or(|end| found < end.old) => {
                    return stretch.instant(found);
                }
                None if is_over => return None,
                _ => {}
            }
            // If nothing is found, only the times that the next change repeats can still follow.
            is_over = found.is_none();
            from = stretch.end?.at;
        }
    }
}

/// Looks for times that a change of the clocks skips. They all run at the first instant after the gap.
fn make_up(change: Change, search: &mut Search<'_>) -> Option<Instant> {
    if change.new.duration_since(change.old) > MADE_UP_MAX {
        return None;
    }
    let skipped = search.next(change.old).filter(|skipped| *skipped < change.new)?;
    let skipped = ClockChange::Skipped { time: skipped.time(), instead: change.new.time() };
    instant(change.at, Some(skipped))
}

/// Finds the instant of one civil time by the rule of RFC 5545: a time that is skipped moves forward by the
/// length of the gap, and of a time that comes twice the first is meant.
pub(crate) fn resolve(civil: DateTime, zone: &TimeZone) -> Option<(JiffTimestamp, Option<ClockChange>)> {
    let ambiguous = zone.to_ambiguous_timestamp(civil);
    let at = ambiguous.compatible().ok()?;
    let change = match ambiguous.offset() {
        AmbiguousOffset::Unambiguous { .. } => None,
        AmbiguousOffset::Fold { .. } => Some(ClockChange::First(civil.time())),
        AmbiguousOffset::Gap { .. } => {
            Some(ClockChange::Skipped { time: civil.time(), instead: zone.to_datetime(at).time() })
        }
    };
    Some((at, change))
}

fn instant(at: JiffTimestamp, change: Option<ClockChange>) -> Option<Instant> {
    Some(Instant { at: Timestamp(u64::try_from(at.as_millisecond()).ok()?), change })
}

impl Stretch {
    /// The stretch that has this instant.
    fn around(instant: JiffTimestamp, zone: &TimeZone) -> Stretch {
        let offset = zone.to_offset(instant);
        let change = |at: JiffTimestamp, before: Offset, after: Offset| Change {
            at,
            old: before.to_datetime(at),
            new: after.to_datetime(at),
        };
        let second = SignedDuration::from_secs(1);
        let begin = instant.checked_add(second).ok().and_then(|later| zone.preceding(later).next());
        let begin = begin.and_then(|begin| {
            let at = begin.timestamp();
            Some(change(at, zone.to_offset(at.checked_sub(second).ok()?), offset))
        });
        let end = zone.following(instant).next();
        Stretch { offset, begin, end: end.map(|end| change(end.timestamp(), offset, end.offset())) }
    }

    /// The instant of a civil time of this stretch.
    fn instant(&self, civil: DateTime) -> Option<Instant> {
        let change = if self.begin.is_some_and(|begin| civil < begin.old) {
            Some(ClockChange::Second(civil.time()))
        } else {
            self.end.filter(|end| civil >= end.new).map(|_| ClockChange::First(civil.time()))
        };
        instant(self.offset.to_timestamp(civil).ok()?, change)
    }
}

/// Asks a pattern, and remembers its last answer. Clocks are changed far more often than a leap day comes.
struct Search<'a> {
    pattern: &'a dyn CivilPattern,
    /// From where it has searched, and what it has found.
    known: Option<(DateTime, Option<DateTime>)>,
}

impl Search<'_> {
    fn next(&mut self, from: DateTime) -> Option<DateTime> {
        if let Some((start, found)) = self.known
            && start <= from
            && found.is_none_or(|found| from <= found)
        {
            return found;
        }
        let found = self.pattern.next(from);
        self.known = Some((from, found));
        found
    }
}
