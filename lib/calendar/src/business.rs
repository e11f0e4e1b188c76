//! Drops or moves the fire times that are not on business days. `next` and `previous` are the "following" and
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
    /// Returns the first adjusted time after `after`. `search` finds unadjusted times.
    ///
    /// Rolling keeps days in order, but interleaves the times of the days that it merges. So this takes the earliest
    /// candidate from each day that rolls to the same business day.
    pub(crate) fn next_after(
        &self,
        after: Timestamp,
        evaluations: &mut u64,
        search: impl Fn(Timestamp, &mut u64) -> Option<FireTime>,
    ) -> Option<FireTime> {
        let limit = *evaluations + EVALUATIONS_MAX as u64;
        let start = after.in_zone(&self.zone)?.datetime();
        let mut cursor = after;
        if self.rule.roll == Roll::Next {
            cursor = self.end_of(self.find_business_day(
                start.date().yesterday().ok()?,
                Date::yesterday,
                evaluations,
            )?)?;
        }
        let mut best: Option<(Date, FireTime)> = None;
        while let Some(found) = search(cursor, evaluations) {
            if *evaluations >= limit {
                return None;
            }
            let local = found.at.in_zone(&self.zone)?.datetime();
            cursor = self.end_of(local.date())?.max(found.at);
            let Some(day) = self.adjust(local.date(), evaluations).filter(|day| *day >= start.date()) else {
                continue;
            };
            if best.is_some_and(|(best_day, _)| best_day < day) {
                break;
            }
            let moved = match found.change {
                _ if day == local.date() => found,
                Some(ClockChange::Skipped { time, .. }) => {
                    FireTime::plain(self.resolve(day.to_datetime(time))?)
                }
                _ => FireTime::plain(self.resolve(day.to_datetime(local.time()))?),
            };
            if moved.at <= after {
                cursor = found.at.max(self.resolve(local.date().to_datetime(start.time()))? - Millis(1));
            } else if self.rule.roll == Roll::Skip {
                return Some(moved);
            } else if best.is_none_or(|(_, best)| moved.at < best.at) {
                best = Some((day, moved));
            }
        }
        best.map(|(_, time)| time)
    }

    /// Returns the day on which the times of `date` fire, or `None` if they are dropped.
    fn adjust(&self, date: Date, evaluations: &mut u64) -> Option<Date> {
        match self.rule.roll {
            Roll::Next => self.find_business_day(date, Date::tomorrow, evaluations),
            Roll::Previous => self.find_business_day(date, Date::yesterday, evaluations),
            Roll::Skip => {
                (self.calendar.is_business_day(date) && self.is_selected(date, evaluations)).then_some(date)
            }
        }
    }

    /// Returns whether a business day has one of the positions in `of_month`.
    fn is_selected(&self, date: Date, evaluations: &mut u64) -> bool {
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
