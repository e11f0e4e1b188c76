//! What timetables need from a calendar: days in a time zone, a search backward, and a limit on the work.
//!
//! A day is given as its start in UTC, whatever the zone.

use std::ops::RangeInclusive;

use berth_types::job_spec::{Calendar, Recurrence, ScheduleOwner};
use berth_types::time::{Millis, Timestamp};

/// Maximum number of calendar evaluations for one run. A command takes no further runs of a tenant once they have
/// used this many, so that a schedule with expensive exceptions cannot stall the leader.
pub(crate) const EVALUATIONS_MAX: u64 = 150_000;
const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
pub(crate) const DAY: Millis = Millis(DAY_MS);
/// Every time zone's offset is a multiple of this.
const OFFSET_STEP_MS: usize = 900_000;
/// How far a time zone can be ahead of UTC.
const OFFSET_AHEAD_MAX_MS: u64 = 14 * HOUR_MS;
/// How far a time zone can be behind UTC.
const OFFSET_BEHIND_MAX_MS: u64 = 12 * HOUR_MS;

/// Returns the instants that belong to a day in some time zone.
pub(crate) fn around(day: Timestamp) -> RangeInclusive<Timestamp> {
    day - Millis(OFFSET_AHEAD_MAX_MS)..=day + Millis(DAY_MS + OFFSET_BEHIND_MAX_MS)
}

/// Returns the day in a zone at `time`, as the start of that day in UTC.
pub(crate) fn day_in(calendar: &dyn Calendar, zone: &str, time: Timestamp) -> Timestamp {
    Timestamp(calendar.wall_clock(zone, time).0 / DAY_MS * DAY_MS)
}

/// Returns when a wall clock in a zone first shows `local`, or has just skipped it.
pub(super) fn instant_in(calendar: &dyn Calendar, zone: &str, local: Timestamp) -> Timestamp {
    if zone.is_empty() {
        return local;
    }

    // On most days, the offset does not change between the earliest instant that can show this time and the one that does.
    let earliest = local - Millis(OFFSET_AHEAD_MAX_MS);
    let guess = earliest + local.since(calendar.wall_clock(zone, earliest));
    if calendar.wall_clock(zone, guess) == local {
        return guess;
    }

    let shifts = (0..=OFFSET_AHEAD_MAX_MS + OFFSET_BEHIND_MAX_MS).step_by(OFFSET_STEP_MS);
    let mut times = shifts.map(|shift| local + Millis(shift) - Millis(OFFSET_AHEAD_MAX_MS));

    // Try every possible UTC offset, earliest instant first. A binary search would not work, because local
    // time goes backward when daylight saving time ends.
    times.find(|time| calendar.wall_clock(zone, *time) >= local).unwrap_or(local)
}

/// A calendar that finds no more times once it has reached a number of evaluations.
pub(crate) struct LimitedCalendar<'a> {
    calendar: &'a mut dyn Calendar,
    limit: u64,
    /// The outcomes that were read in place of a schedule. Each counts as an evaluation.
    reads: u64,
}

impl LimitedCalendar<'_> {
    pub(crate) fn new(calendar: &mut dyn Calendar, evaluations: u64) -> LimitedCalendar<'_> {
        LimitedCalendar { limit: calendar.evaluations() + evaluations, calendar, reads: 0 }
    }

    pub(crate) fn for_run(calendar: &mut dyn Calendar) -> LimitedCalendar<'_> {
        LimitedCalendar::new(calendar, EVALUATIONS_MAX)
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.evaluations() >= self.limit
    }

    /// Charges for reading one outcome, or for trying one time. Returns false if the calendar was already exhausted.
    pub(super) fn try_read(&mut self) -> bool {
        let is_allowed = !self.is_exhausted();
        self.reads += 1;
        is_allowed
    }
}

impl Calendar for LimitedCalendar<'_> {
    fn supports(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> bool {
        self.is_exhausted() || self.calendar.supports(when, owner)
    }

    fn next_after(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp> {
        if self.is_exhausted() { None } else { self.calendar.next_after(when, owner, after) }
    }

    fn wall_clock(&self, zone: &str, time: Timestamp) -> Timestamp {
        self.calendar.wall_clock(zone, time)
    }

    fn evaluations(&self) -> u64 {
        self.calendar.evaluations() + self.reads
    }
}

/// Finds the last scheduled time before `until`. Calendars only search forward, so this looks back over doubling
/// spans until it finds any earlier time, and then bisects.
pub(super) fn previous_time(
    next_after: &mut impl FnMut(Timestamp) -> Option<Timestamp>,
    until: Timestamp,
) -> Option<Timestamp> {
    let mut first_after = |time| next_after(time).filter(|next| *next < until);
    let spans =
        std::iter::successors(Some(1_000u64), |span| (*span < until.0).then(|| span.saturating_mul(2)));
    let mut found = spans.map(|span| until - Millis(span)).find_map(&mut first_after)?;

    // `found` is always a scheduled time, and there is none between `empty_after` and `until`. Each round at
    // least halves the gap between the two, until no time follows `found`.
    let mut empty_after = until;
    while let Some(later) = first_after(found) {
        let middle = Timestamp(later.0.midpoint(empty_after.0));
        match first_after(middle) {
            Some(time) => found = time,
            None => {
                found = later;
                empty_after = middle;
            }
        }
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn previous_time_matches_a_linear_search(
            times in prop::collection::btree_set(1u64..10_000_000, 0..200),
            until in 1u64..10_000_000,
        ) {
            let mut next_after = |after: Timestamp| times.range(after.0 + 1..).next().copied().map(Timestamp);
            let expected = times.range(..until).next_back().copied().map(Timestamp);
            prop_assert_eq!(previous_time(&mut next_after, Timestamp(until)), expected);
        }
    }
}
