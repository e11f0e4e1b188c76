//! Drops the fire times that are not on business days, or moves their runs. `next` and `previous` are the "following" and
//! "preceding" conventions of date rolling in finance.

use std::iter::successors;
use std::sync::Arc;

use berth_types::encoding::canonical::Digested;
use berth_types::time::business::{BusinessCalendar, BusinessDays, Roll};
use berth_types::time::{Millis, Timestamp};
use jiff::civil::{Date, DateTime};
use jiff::tz::{AmbiguousOffset, TimeZone};

use crate::plan::EVALUATIONS_MAX;
use crate::zone::{ClockChange, FireTime};

/// A schedule's rule for business days, with the calendar and the time zone that define those days.
#[derive(Debug)]
pub(crate) struct Adjustment {
    pub(crate) rule: Arc<BusinessDays>,
    pub(crate) calendar: Digested<BusinessCalendar>,
    pub(crate) zone: TimeZone,
}

impl Adjustment {
    /// Returns the first time after `after` that the rule does not drop. `search` finds the times of the patterns.
    pub(crate) fn next_after(
        &self,
        mut after: Timestamp,
        evaluations: &mut u64,
        search: impl Fn(Timestamp, &mut u64) -> Option<FireTime>,
    ) -> Option<FireTime> {
        let limit = *evaluations + EVALUATIONS_MAX as u64;
        while *evaluations < limit {
            let found = search(after, evaluations)?;
            let date = found.at.in_zone(&self.zone)?.date();
            if self.rule.roll != Roll::Skip
                || (self.calendar.is_business_day(date) && self.is_selected(date, evaluations))
            {
                return Some(found);
            }

            // The rule drops all other times of this day too.
            after = self.end_of(date)?.max(found.at);
        }
        None
    }

    /// Returns when the run for a time starts, or `None` if the rule does not move it.
    pub(crate) fn moved(&self, time: FireTime, evaluations: &mut u64) -> Option<Timestamp> {
        let step: Step = match self.rule.roll {
            Roll::Skip => return None,
            Roll::Next => Date::tomorrow,
            Roll::Previous => Date::yesterday,
        };

        let local = time.at.in_zone(&self.zone)?.datetime();
        let day = self.find_business_day(local.date(), step, evaluations)?;
        if day == local.date() {
            return None;
        }

        // If a clock change skipped the scheduled time of day, the moved run still uses that time.
        let time_of_day = match time.change {
            Some(ClockChange::Skipped { time, .. }) => time,
            _ => local.time(),
        };
        self.resolve(day.to_datetime(time_of_day))
    }

    /// Returns whether a business day has one of the positions in `of_month`.
    fn is_selected(&self, date: Date, evaluations: &mut u64) -> bool {
        // Counting back to the first of the month gives the position from its start, and counting forward that from its end.
        let mut position = |step: Step| -> i32 {
            let in_month = days(date, step, evaluations).take_while(|day| day.month() == date.month());
            in_month.map(|day| i32::from(self.calendar.is_business_day(day))).sum()
        };

        let selected = &self.rule.of_month;
        selected.is_empty()
            || selected.contains(&position(Date::yesterday))
            || selected.contains(&-position(Date::tomorrow))
    }

    fn find_business_day(&self, from: Date, step: Step, evaluations: &mut u64) -> Option<Date> {
        days(from, step, evaluations).take(EVALUATIONS_MAX).find(|day| self.calendar.is_business_day(*day))
    }

    fn end_of(&self, date: Date) -> Option<Timestamp> {
        Some(self.resolve(date.tomorrow().ok()?.into())? - Millis(1))
    }

    /// Returns the first moment at which the wall clock has reached `local`, but none before the Unix epoch.
    fn resolve(&self, local: DateTime) -> Option<Timestamp> {
        let ambiguous = self.zone.to_ambiguous_timestamp(local);
        let mut at = ambiguous.earlier().ok()?;
        if let AmbiguousOffset::Gap { .. } = ambiguous.offset() {
            at = self.zone.following(at).next()?.timestamp();
        }
        Some(Timestamp(u64::try_from(at.as_millisecond()).unwrap_or(0)))
    }
}

/// [`Date::tomorrow`] or [`Date::yesterday`].
type Step = fn(Date) -> Result<Date, jiff::Error>;

/// Iterates over consecutive days, and counts each as one evaluation.
fn days(first: Date, step: Step, evaluations: &mut u64) -> impl Iterator<Item = Date> {
    successors(Some(first), move |day| step(*day).ok()).inspect(|_| *evaluations += 1)
}
