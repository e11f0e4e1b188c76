//! Converts civil-time patterns to fire times. All daylight saving logic lives here.
//!
//! ```text
//!                      transition                 transition
//!   ───────────────────────┬──────────────────────────┬───────────────> time
//!     offset -05:00        │       offset -04:00      │   offset -05:00
//!                          │ 02:30 is skipped         │ 01:30 is repeated
//! ```
//! A zone's UTC offset is constant between two transitions. Within each such period, the pattern is evaluated
//! in civil time and converted with that offset.
//!
//! A pattern with fixed times of day fires once despite a transition: above, `30 2 * * *` fires at 03:00 when
//! 02:30 is skipped, and `30 1 * * *` only at the first 01:30. Any other pattern, such as `*/30 * * * *`,
//! fires whenever the clock shows a matching time.

use berth_types::time::{Millis, Timestamp};
use jiff::civil::{DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp as JiffTimestamp};

use crate::civil::{CivilPattern, ParsedPattern};
use crate::zone::{ClockChange, FireTime, Precision};

/// The longest forward clock change that counts as daylight saving. A longer one is treated as a clock
/// correction, and the times that it skips do not fire.
const GAP_MAX: SignedDuration = SignedDuration::from_hours(3);

/// A pattern in a time zone.
#[derive(Debug)]
pub(crate) struct WallClock {
    pattern: Box<dyn CivilPattern>,
    zone: TimeZone,
    /// If true, each time fires exactly once a day, even if a transition skips or repeats it. Otherwise the
    /// pattern fires whenever the wall clock matches.
    fixed: bool,
}

/// A change of the zone's UTC offset.
///
/// If the clocks go forward from 02:00 (`old`) to 03:00 (`new`), the times in `old..new` are skipped. If they
/// go back from 02:00 to 01:00, those in `new..old` are repeated.
#[derive(Debug, Clone, Copy)]
struct Transition {
    at: JiffTimestamp,
    /// The civil time of the transition under the old offset.
    old: DateTime,
    /// The civil time of the transition under the new offset.
    new: DateTime,
}

/// The period between two transitions.
#[derive(Debug)]
struct OffsetPeriod {
    offset: Offset,
    begin: Option<Transition>,
    end: Option<Transition>,
}

impl WallClock {
    /// Places a pattern in a zone. With `literal`, even fixed times fire exactly when the clock shows them.
    pub(crate) fn new(
        ParsedPattern { pattern, fixed }: ParsedPattern,
        zone: TimeZone,
        literal: bool,
    ) -> WallClock {
        WallClock { pattern, zone, fixed: fixed && !literal }
    }

    pub(crate) fn precision(&self) -> Precision {
        self.pattern.precision()
    }

    /// Checks whether the pattern matches `at`, and returns `None` if not. Otherwise, returns a time up to
    /// which the pattern keeps matching every time at the given precision: either the end of the day or `at`
    /// itself.
    ///
    /// This is used for a schedule's exceptions, so that the search can skip an excluded day in one step.
    pub(crate) fn covers(&self, at: Timestamp, precision: Precision) -> Option<Timestamp> {
        let instant = JiffTimestamp::from_millisecond(i64::try_from(at.0).ok()?).ok()?;
        let period = OffsetPeriod::containing(instant, &self.zone);
        let local = period.offset.to_datetime(instant);
        let begin = if self.fixed { period.begin } else { None };
        let is_repeated = begin.is_some_and(|begin| local < begin.old);

        // The time on the clock is no match, or is the second occurrence of a fixed time. `at` can still be
        // the end of a gap, at which the skipped matches fire.
        if is_repeated || !self.pattern.has(local) {
            let mut search = CachedSearch { pattern: &*self.pattern, cached: None };
            let skipped_fire =
                begin.filter(|begin| begin.at == instant).and_then(|begin| fire_skipped(begin, &mut search));
            return skipped_fire.map(|_| at);
        }

        if !self.fixed
            && self.pattern.has_all_of(local.date(), precision)
            && let Some(midnight) = self.next_midnight(local)
        {
            return Some(at.max(midnight - Millis(1)));
        }
        Some(at)
    }

    fn next_midnight(&self, local: DateTime) -> Option<Timestamp> {
        let tomorrow = local.date().tomorrow().ok()?;
        let midnight = self.zone.to_timestamp(tomorrow.to_datetime(Time::midnight())).ok()?;
        u64::try_from(midnight.as_millisecond()).ok().map(Timestamp)
    }

    /// Returns the first fire time after `after`, if any.
    pub(crate) fn next_after(&self, after: Timestamp) -> Option<FireTime> {
        let mut from = JiffTimestamp::from_second(i64::try_from(after.0 / 1000 + 1).ok()?).ok()?;
        let mut search = CachedSearch { pattern: &*self.pattern, cached: None };
        let mut is_exhausted = false;

        loop {
            let period = OffsetPeriod::containing(from, &self.zone);
            let mut local = period.offset.to_datetime(from);
            if self.fixed
                && let Some(begin) = period.begin
            {
                if begin.at == from
                    && let Some(instant) = fire_skipped(begin, &mut search)
                {
                    return Some(instant);
                }
                // Skip the wall-clock times that the transition repeats, because the pattern already fired at
                // their first occurrence.
                local = local.max(begin.old);
            }

            let found = search.next(local);
            match found {
                Some(found) if period.end.is_none_or(|end| found < end.old) => {
                    return period.fire_time(found);
                }
                None if is_exhausted => return None,
                _ => {}
            }

            // Even if the pattern has no later match, the next transition may set the clock back and repeat a
            // matching time, so check one more period.
            is_exhausted = found.is_none();
            from = period.end?.at;
        }
    }
}

/// Returns a fire time if a forward clock change skips any times that match the pattern. All skipped matches
/// fire once, at the end of the gap.
fn fire_skipped(change: Transition, search: &mut CachedSearch<'_>) -> Option<FireTime> {
    if change.new.duration_since(change.old) > GAP_MAX {
        return None;
    }

    let skipped = search.next(change.old).filter(|skipped| *skipped < change.new)?;
    let skipped = ClockChange::Skipped { time: skipped.time(), instead: change.new.time() };
    fire_time(change.at, Some(skipped))
}

/// Resolves a civil time as in RFC 5545: a skipped time moves forward by the length of the gap, and a
/// repeated time means its first occurrence.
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

fn fire_time(at: JiffTimestamp, change: Option<ClockChange>) -> Option<FireTime> {
    Some(FireTime { at: Timestamp(u64::try_from(at.as_millisecond()).ok()?), change })
}

impl OffsetPeriod {
    /// Returns the period that contains `instant`.
    fn containing(instant: JiffTimestamp, zone: &TimeZone) -> OffsetPeriod {
        let offset = zone.to_offset(instant);
        let change = |at: JiffTimestamp, before: Offset, after: Offset| Transition {
            at,
            old: before.to_datetime(at),
            new: after.to_datetime(at),
        };

        // `preceding` excludes its argument, so start a second later to find a transition exactly at
        // `instant`.
        let second = SignedDuration::from_secs(1);
        let begin = instant.checked_add(second).ok().and_then(|later| zone.preceding(later).next());
        let begin = begin.and_then(|begin| {
            let at = begin.timestamp();
            Some(change(at, zone.to_offset(at.checked_sub(second).ok()?), offset))
        });
        let end = zone.following(instant).next();
        OffsetPeriod { offset, begin, end: end.map(|end| change(end.timestamp(), offset, end.offset())) }
    }

    /// Converts a civil time within this period to a fire time.
    fn fire_time(&self, civil: DateTime) -> Option<FireTime> {
        let change = if self.begin.is_some_and(|begin| civil < begin.old) {
            Some(ClockChange::Second(civil.time()))
        } else if self.end.is_some_and(|end| civil >= end.new) {
            Some(ClockChange::First(civil.time()))
        } else {
            None
        };
        fire_time(self.offset.to_timestamp(civil).ok()?, change)
    }
}

/// Caches a pattern's last result. A rare match such as a leap day would otherwise be searched for again at
/// every transition.
struct CachedSearch<'a> {
    pattern: &'a dyn CivilPattern,
    /// The start and the result of the last search.
    cached: Option<(DateTime, Option<DateTime>)>,
}

impl CachedSearch<'_> {
    fn next(&mut self, from: DateTime) -> Option<DateTime> {
        if let Some((start, found)) = self.cached
            && start <= from
            && found.is_none_or(|found| from <= found)
        {
            return found;
        }

        let found = self.pattern.next(from);
        self.cached = Some((from, found));
        found
    }
}
