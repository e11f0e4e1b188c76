//! The calendar period that each run of a schedule stands for.

use berth_types::time::{Millis, Timestamp};

use super::calendar::DAY_MS;

/// A schedule has the longest of these in each of which it has exactly one time. One that leaves days out in any other
/// way is still daily, and one with several times a day has no cadence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cadence {
    Day,
    /// From Monday to Sunday.
    Week,
    Month,
    Quarter,
    Year,
}

impl Cadence {
    /// Returns the cadence of a schedule that has one time on each of these days, and none between them.
    pub(super) fn of_days(days: &[Timestamp]) -> Cadence {
        let is_cadence = |cadence: &Cadence| {
            days.len() > 2
                && days.windows(2).all(|pair| cadence.period_of(pair[0]) + 1 == cadence.period_of(pair[1]))
        };
        [Cadence::Year, Cadence::Quarter, Cadence::Month, Cadence::Week]
            .into_iter()
            .find(is_cadence)
            .unwrap_or(Cadence::Day)
    }

    /// Returns the number of the period that contains a day.
    pub(super) fn period_of(self, day: Timestamp) -> u64 {
        /// The Unix epoch is a Thursday.
        const DAYS_SINCE_MONDAY: u64 = 3;
        match self {
            Cadence::Day => day.0 / DAY_MS,
            Cadence::Week => (day.0 / DAY_MS + DAYS_SINCE_MONDAY) / 7,
            Cadence::Month => day.months(),
            Cadence::Quarter => day.months() / 3,
            Cadence::Year => day.months() / 12,
        }
    }

    /// Returns how far apart two times of one period can be, whatever their zones.
    pub(super) fn reach(self) -> Millis {
        let days = match self {
            Cadence::Day => 1,
            Cadence::Week => 7,
            Cadence::Month => 31,
            Cadence::Quarter => 92,
            Cadence::Year => 366,
        };
        Millis((days + 2) * DAY_MS)
    }

    /// Returns the period in which a run under one schedule replaces a run under the other.
    pub(super) fn shared_with(self, other: Cadence) -> Cadence {
        if self == other { self } else { Cadence::Day }
    }
}

#[cfg(test)]
mod tests {
    use berth_types::fixtures::timestamp;

    use super::*;

    #[test]
    fn cadence_is_the_longest_period_that_has_exactly_one_time() {
        for (days, expected) in [
            (["2027-01-01", "2027-01-04", "2027-01-05"], Cadence::Day),
            (["2027-01-03", "2027-01-04", "2027-01-17"], Cadence::Week),
            (["2027-01-04", "2027-01-18", "2027-02-01"], Cadence::Day),
            (["2026-12-31", "2027-01-31", "2027-02-28"], Cadence::Month),
            (["2026-10-01", "2027-01-01", "2027-04-01"], Cadence::Quarter),
            (["2026-03-01", "2027-03-01", "2028-03-01"], Cadence::Year),
        ] {
            assert_eq!(Cadence::of_days(&days.map(timestamp)), expected, "{days:?}");
        }
    }
}
