//! Windows: the minutes, hours, days or months by which a job partitions its data.
//!
//! A window is a range of absolute time, so a local day can contain 23 or 25 hours. Time zone offsets are
//! replicated through the log, so all members compute the same ranges (`docs/design/schedules.md#lineage`).
//!
//! A window is identified by its number in a `Grid`, which converts between numbers, times, names and paths.
//! In a grid of months, window 0 is January 1970 and window 13 is February 1971.

pub mod format;
#[cfg(test)]
mod tests;

use std::ops::Range;

use crate::encoding::canonical::canonical;
use crate::time::{Millis, Timestamp, civil_from_days, days_from_civil};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// The latest supported time: the end of the year 9999. Every earlier minute window has a number that fits in
/// 32 bits.
const LAST: Timestamp = Timestamp(253_402_300_800_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Size {
    Minute,
    Hour,
    Day,
    Month,
    /// No time windows: each run replaces the whole dataset, which is window 0 and spans all time.
    Whole,
}

canonical!(enum Size { 1: Minute, 2: Hour, 3: Day, 4: Month, 5: Whole since 2 });

impl Size {
    pub const ALL: [Size; 5] = [Size::Minute, Size::Hour, Size::Day, Size::Month, Size::Whole];

    pub fn as_str(self) -> &'static str {
        match self {
            Size::Minute => "minute",
            Size::Hour => "hour",
            Size::Day => "day",
            Size::Month => "month",
            Size::Whole => "none",
        }
    }

    /// Returns whether windows of this size use a time zone. Minute and hour windows are always in UTC,
    /// because a local time of day can be ambiguous.
    pub fn has_zone(self) -> bool {
        matches!(self, Size::Day | Size::Month)
    }

    /// Returns the approximate number of `part` windows in one window of this size. A whole dataset counts as one.
    pub fn parts(self, part: Size) -> u64 {
        if self == Size::Whole { 1 } else { self.length().div_ceil(part.length()) }
    }

    fn length(self) -> u64 {
        match self {
            Size::Minute => MINUTE,
            Size::Hour => HOUR,
            Size::Day => DAY,
            Size::Month => 31 * DAY,
            Size::Whole => LAST.0,
        }
    }
}

/// A time zone transition: its time, and the UTC offset in seconds from then on.
pub type Offset = (Timestamp, i32);

/// All windows of one size in one time zone, numbered from 0 at the start of 1970.
#[derive(Debug, Clone, Copy)]
pub struct Grid<'a> {
    pub size: Size,
    offsets: &'a [Offset],
}

impl<'a> Grid<'a> {
    /// Creates a grid. `offsets` lists the time zone's transitions sorted by time, and is empty for UTC.
    pub fn new(size: Size, offsets: &'a [Offset]) -> Grid<'a> {
        Grid { size, offsets: if size.has_zone() { offsets } else { &[] } }
    }

    /// Returns the window that contains `time`.
    pub fn at(self, time: Timestamp) -> u32 {
        self.at_local(self.local(time.min(LAST)))
    }

    /// Returns the last window that has ended by `time`.
    pub fn before(self, time: Timestamp) -> u32 {
        self.at(self.start(self.at(time)) - Millis(1))
    }

    /// Returns whether the window exists. A day does not exist if the time zone skipped it entirely.
    pub fn has(self, number: u32) -> bool {
        self.offsets.is_empty() || !self.range(number).is_empty()
    }

    /// Returns the instant at which a window begins.
    pub fn start(self, number: u32) -> Timestamp {
        let number = u64::from(number);
        let local = match self.size {
            Size::Whole => number.min(1) * LAST.0,
            Size::Minute | Size::Hour | Size::Day => number * self.size.length(),
            Size::Month => days_from_civil(1970 + number / 12, number % 12 + 1, 1) * DAY,
        };
        // Converting local time to UTC needs the offset at the very instant that is sought. Try the offsets
        // of a day earlier and a day later, which differ only near a transition. A transition can skip or
        // repeat local midnight, so take the earlier candidate if the local clock has reached the window's
        // start by then, and otherwise the later one.
        let [one, other] = [local.saturating_sub(DAY), local + DAY]
            .map(|near| Timestamp(local.saturating_add_signed(-self.offset_ms(Timestamp(near)))));
        if self.local(one.min(other)) >= local { one.min(other) } else { one.max(other) }
    }

    pub fn range(self, number: u32) -> Range<Timestamp> {
        self.range_of(&(number..number + 1))
    }

    pub fn range_of(self, numbers: &Range<u32>) -> Range<Timestamp> {
        self.start(numbers.start)..self.start(numbers.end)
    }

    /// Returns the windows that overlap a time range.
    pub fn covering(self, range: &Range<Timestamp>) -> Range<u32> {
        self.at(range.start)..self.at(range.end - Millis(1)) + 1
    }

    /// Formats the start of a window with a format such as `%Y/%m/%d`.
    pub fn render(self, format: &str, number: u32) -> String {
        format::render(format, self.local(self.start(number)))
    }

    /// Returns the distinct strings that a format produces over a time range, in chronological order.
    pub fn expand(self, format: &str, range: Range<Timestamp>) -> impl Iterator<Item = String> {
        let grid = Grid::new(format::size(format).unwrap_or(Size::Whole), self.offsets);
        let mut last = None;
        let texts = grid.covering(&range).map(move |number| grid.render(format, number));
        texts.filter(move |text| last.replace(text.clone()).as_ref() != Some(text))
    }

    /// Returns the time range that a path refers to, by parsing it with `format`. The path may also be a
    /// parent directory of the formatted path, or a file inside it.
    pub fn locate(self, format: &str, text: &str) -> Option<Range<Timestamp>> {
        let (local, size) = format::read(format, text)?;

        // The format decides whether the time zone applies. An hourly format is in UTC, even if the path
        // names only a day.
        let zone = Grid::new(format::size(format)?, self.offsets);
        let grid = Grid::new(size, zone.offsets);
        Some(grid.range(grid.at_local(local)))
    }

    /// Returns the name of a window (`2026-03-01T05`) or of a range (`2026-03-01..2026-03-07`).
    pub fn name(self, numbers: &Range<u32>) -> String {
        let format = match self.size {
            Size::Minute => NAMES[3],
            Size::Hour => NAMES[2],
            Size::Day => NAMES[1],
            Size::Month => NAMES[0],
            Size::Whole => return WHOLE_NAME.to_owned(),
        };
        match numbers.len() {
            0 | 1 => self.render(format, numbers.start),
            _ => format!("{}..{}", self.render(format, numbers.start), self.render(format, numbers.end - 1)),
        }
    }

    /// Parses a name produced by [`Grid::name`] for any window size, and returns the windows that overlap it.
    pub fn parse(self, text: &str) -> Option<Range<u32>> {
        if self.size == Size::Whole {
            return ["", WHOLE_NAME].contains(&text).then_some(0..1);
        }

        let one = |text: &str| {
            let text = Some(text).filter(|text| !text.contains('/'))?;
            NAMES.iter().find_map(|format| self.locate(format, text.strip_suffix('Z').unwrap_or(text)))
        };
        let (first, last) = text.split_once("..").unwrap_or((text, text));
        let range = one(first)?.start..one(last)?.end;
        (!range.is_empty()).then(|| self.covering(&range))
    }

    fn at_local(self, local: u64) -> u32 {
        let number = match self.size {
            Size::Whole => 0,
            Size::Minute | Size::Hour | Size::Day => local / self.size.length(),
            Size::Month => {
                let (year, month, _) = civil_from_days(local / DAY);
                (year - 1970) * 12 + month - 1
            }
        };
        u32::try_from(number).expect("times are clamped to `LAST`")
    }

    /// Returns the local wall-clock time, in milliseconds since local midnight on 1970-01-01.
    fn local(self, time: Timestamp) -> u64 {
        time.0.saturating_add_signed(self.offset_ms(time))
    }

    fn offset_ms(self, time: Timestamp) -> i64 {
        let past = &self.offsets[..self.offsets.partition_point(|(from, _)| *from <= time)];
        past.last().map_or(0, |(_, seconds)| i64::from(*seconds) * 1000)
    }
}

/// The name of the only window of a dataset that has no time windows.
const WHOLE_NAME: &str = "all";

/// The accepted formats of window names.
const NAMES: [&str; 5] = ["%Y-%m", "%Y-%m-%d", "%Y-%m-%dT%H", "%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:00"];

/// Merges ascending numbers into contiguous ranges.
pub fn ranges(numbers: impl Iterator<Item = u32>) -> Vec<Range<u32>> {
    let mut ranges: Vec<Range<u32>> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some(last) if number <= last.end => last.end = number + 1,
            _ => ranges.push(number..number + 1),
        }
    }
    ranges
}
