//! Business calendars, which tenants define, and the rules by which schedules use them (`docs/design/schedules.md`).

use std::collections::BTreeSet;
use std::fmt;

use jiff::civil::Date;

use super::parse_date;
use crate::command::UpdateMask;
use crate::encoding::canonical::canonical;

const HOLIDAYS_MAX: usize = 2_000;
/// The maximum number of consecutive days without a business day. It bounds the search for a moved run.
const CLOSED_DAYS_MAX: usize = 180;
const MONDAY_TO_FRIDAY: u8 = 0b1_1111;
const WEEKDAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

/// The days on which a business is open. The default is Monday to Friday without holidays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BusinessCalendar {
    /// One bit per working day of the week. Monday is bit 0.
    weekdays: u8,
    /// Dates as the decimal number `YYYYMMDD`.
    holidays: BTreeSet<i32>,
}

canonical!(BusinessCalendar { 1: weekdays, 2: holidays });

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("invalid weekday `{0:.40}`: expected mon, tue, wed, thu, fri, sat or sun")]
    Weekday(String),
    #[error("invalid holiday `{0:.40}`: expected a date such as 2027-01-01")]
    Holiday(String),
    #[error("a calendar can have at most {HOLIDAYS_MAX} holidays; remove the oldest")]
    TooManyHolidays,
    #[error("there is no business day for more than {CLOSED_DAYS_MAX} days from {0}; pause the jobs instead")]
    ClosedTooLong(Date),
}

impl Default for BusinessCalendar {
    fn default() -> BusinessCalendar {
        BusinessCalendar { weekdays: MONDAY_TO_FRIDAY, holidays: BTreeSet::new() }
    }
}

impl BusinessCalendar {
    /// Parses weekdays such as `mon` and holidays such as `2027-01-01`. No weekdays means Monday to Friday.
    pub fn parse(weekdays: &[String], holidays: &[String]) -> Result<BusinessCalendar, Error> {
        if holidays.len() > HOLIDAYS_MAX {
            return Err(Error::TooManyHolidays);
        }

        let mut bits = if weekdays.is_empty() { MONDAY_TO_FRIDAY } else { 0 };
        for name in weekdays {
            let position = WEEKDAYS.iter().position(|day| day.eq_ignore_ascii_case(name));
            bits |= 1 << position.ok_or_else(|| Error::Weekday(name.clone()))?;
        }

        let dates = holidays.iter().map(|text| parse_date(text).ok_or_else(|| Error::Holiday(text.clone())));
        let dates: BTreeSet<Date> = dates.collect::<Result<_, _>>()?;
        Ok(BusinessCalendar { weekdays: bits, holidays: dates.into_iter().map(to_yyyymmdd).collect() })
    }

    /// Replaces the settings that `mask` selects with those of `update`.
    pub fn with_update(mut self, update: &BusinessCalendar, mask: &UpdateMask) -> BusinessCalendar {
        mask.copy("weekdays", &update.weekdays, &mut self.weekdays);
        mask.copy("holidays", &update.holidays, &mut self.holidays);
        self
    }

    /// Checks that the weekdays and holidays together do not close the business for too long.
    pub fn check(&self) -> Result<(), Error> {
        let stays_closed = |first: &Date| {
            let days = std::iter::successors(Some(*first), |day| day.tomorrow().ok());
            days.take_while(|day| !self.is_business_day(*day)).nth(CLOSED_DAYS_MAX).is_some()
        };

        match self.holidays().filter_map(|text| parse_date(&text)).find(stays_closed) {
            Some(first) => Err(Error::ClosedTooLong(first)),
            None => Ok(()),
        }
    }

    pub fn is_business_day(&self, date: Date) -> bool {
        self.weekdays & (1 << date.weekday().to_monday_zero_offset()) != 0
            && !self.holidays.contains(&to_yyyymmdd(date))
    }

    /// Returns the names of the working days of the week, from Monday.
    pub fn weekdays(&self) -> impl Iterator<Item = &'static str> {
        (0..).zip(WEEKDAYS).filter(|(bit, _)| self.weekdays & (1 << bit) != 0).map(|(_, name)| name)
    }

    /// Returns the holidays as `YYYY-MM-DD`, in ascending order.
    pub fn holidays(&self) -> impl ExactSizeIterator<Item = String> {
        self.holidays
            .iter()
            .map(|date| format!("{:04}-{:02}-{:02}", date / 10_000, date / 100 % 100, date % 100))
    }
}

fn to_yyyymmdd(date: Date) -> i32 {
    i32::from(date.year()) * 10_000 + i32::from(date.month()) * 100 + i32::from(date.day())
}

/// Restricts a schedule to business days.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct BusinessDays {
    /// The name of one of the tenant's calendars. `None` means the default calendar.
    pub calendar: Option<String>,
    /// If not empty, only these business days of each month count. 1 is the first, and -1 the last.
    pub of_month: Vec<i32>,
    pub roll: Roll,
}

canonical!(BusinessDays { 1: calendar, 2: of_month, 3: roll });

/// What happens to a time that is not on a business day.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Roll {
    #[default]
    Skip,
    /// Its run starts at the same time of day on the next business day.
    Next,
    /// Its run starts at the same time of day on the previous business day.
    Previous,
}

canonical!(enum Roll { 0: Skip, 1: Next, 2: Previous });

impl Roll {
    pub const ALL: [Roll; 3] = [Roll::Skip, Roll::Next, Roll::Previous];

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            Roll::Skip => "skip",
            Roll::Next => "next",
            Roll::Previous => "previous",
        }
    }
}

impl BusinessDays {
    /// Returns an error message if `of_month` is invalid.
    pub fn validation_error(&self) -> Option<&'static str> {
        let valid: BTreeSet<_> =
            self.of_month.iter().filter(|day| (1..=31).contains(&day.unsigned_abs())).collect();
        if valid.len() < self.of_month.len() {
            return Some(
                "`of_month` takes distinct numbers from 1 to 31, or from -1 to -31 to count from the end",
            );
        }
        if !valid.is_empty() && self.roll != Roll::Skip {
            return Some("`of_month` selects only business days, so `roll` has nothing to move; remove one");
        }

        None
    }
}

/// Formats the rule for display, such as `on business day 1 and 4 of the month (calendar de)`.
impl fmt::Display for BusinessDays {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let days: Vec<String> = self.of_month.iter().map(i32::to_string).collect();
        match self.roll {
            Roll::Skip if days.is_empty() => f.write_str("on business days")?,
            Roll::Skip => write!(f, "on business day {} of the month", days.join(" and "))?,
            Roll::Next | Roll::Previous => write!(f, "or on the {} business day", self.roll.as_str())?,
        }
        self.calendar.iter().try_for_each(|name| write!(f, " (calendar {name})"))
    }
}
