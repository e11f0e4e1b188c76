//! Derives the times that a job's sources share. Daily schedules are matched by calendar day, each in its own time zone
//! (`docs/design/schedules.md#periods`).
//!
//! A schedule is "daily" if it has at most one time a day, so weekly and monthly ones are too. The first daily source
//! of a timetable is its "lead". A job that follows daily sources runs on the days that all of them have, and its
//! logical date is the lead's first time on that day. Any other source must have that very time.

use std::ops::RangeInclusive;

use berth_types::job_spec::Recurrence;
use berth_types::time::{Millis, Timestamp};

use super::Timetable;
use super::calendar::{DAY, DAY_MS, LimitedCalendar, around};
use super::source::Source;

/// Schedules that share none of this many successive candidates are taken to have no time in common.
const CANDIDATES_MAX: usize = 1_000;

impl<'a> Timetable<'a> {
    pub(super) fn lead(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> Option<&Source<'a>> {
        self.sources.iter().find(|source| source.is_daily(calendar, time))
    }

    /// Returns the first `max` times that the sources share in a range, or fewer if that exhausts the calendar.
    pub(super) fn derived_times(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: RangeInclusive<Timestamp>,
        max: usize,
    ) -> Vec<Timestamp> {
        let (from, until) = range.into_inner();
        let mut after = from - Millis(1);
        let mut times = Vec::new();
        while times.len() < max
            && after < until
            && let Some(time) = self.next_time(calendar, after, until, usize::MAX)
        {
            times.push(time);
            after = time;
        }
        times
    }

    /// Returns true if all sources have further times, but none in common.
    pub(crate) fn is_disjoint(&self, calendar: &mut LimitedCalendar<'_>, now: Timestamp) -> bool {
        // A schedule that is about to end leaves no common time either, but that is what its spec asks for.
        let later = now + Millis(366 * DAY_MS);
        self.next_time(calendar, now, Timestamp::LATEST, CANDIDATES_MAX).is_none()
            && self.sources.iter().all(|source| source.next_after(calendar, later).is_some())
    }

    /// Returns the first shared time in `(after, until]`, unless that takes more than `tries` candidates.
    pub(super) fn next_time(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        mut after: Timestamp,
        until: Timestamp,
        tries: usize,
    ) -> Option<Timestamp> {
        if let [source] = &self.sources[..] {
            return source.next_after(calendar, after).filter(|time| *time <= until);
        }

        for _ in 0..tries {
            let lead = self.lead(calendar, after + Millis(1)).or(self.sources.first())?;
            let time = lead.next_after(calendar, after).filter(|time| *time <= until)?;
            let earliest = self.earliest_shared(calendar, time)?;
            if earliest == time {
                return Some(time);
            }
            if !calendar.try_read() {
                return None;
            }
            after = earliest - Millis(1);
        }
        None
    }

    /// Returns `time` if the sources share it. Otherwise, returns a later time before which they share none, or `None`
    /// if one of them has ended.
    fn earliest_shared(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> Option<Timestamp> {
        let lead = self.lead(calendar, time).map(|lead| (lead.job, lead.day_of(calendar, time)));

        let mut earliest = time;
        for source in &self.sources {
            let (lead, day) = match lead {
                Some(lead) if source.is_daily(calendar, time) => lead,
                Some(_) | None => {
                    earliest = earliest.max(source.next_after(calendar, time - Millis(1))?);
                    continue;
                }
            };

            match source.dates_on(calendar, day).first() {
                Some(first) if source.job != lead || *first == time => {}
                Some(_) => earliest = earliest.max(time + Millis(1)),
                None => {
                    // In a zone that is ahead of the lead's, the next day can have had its time already.
                    let next_day_begins = *around(day + DAY).start();
                    let next = source.next_after(calendar, time.min(next_day_begins - Millis(1)))?;
                    earliest = earliest.max(time + Millis(1)).max(next - Millis(3 * DAY_MS));
                }
            }
        }
        Some(earliest)
    }

    /// Returns the first few days from `day` on that have a time, or `None` if the job is not daily.
    pub(crate) fn next_days(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        day: Timestamp,
    ) -> Option<Vec<Timestamp>> {
        let times = self.derived_times(
            calendar,
            *around(day).start()..=Timestamp::LATEST,
            Recurrence::SAMPLED_TIMES + 2,
        );
        let day_of = |time| Some(self.lead(calendar, time)?.day_of(calendar, time));
        let days: Option<Vec<Timestamp>> = times.into_iter().map(day_of).collect();
        Some(days?.into_iter().filter(|other| *other >= day).take(Recurrence::SAMPLED_TIMES).collect())
    }
}
