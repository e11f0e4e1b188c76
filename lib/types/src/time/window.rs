//! Windows: the minutes, hours, days or months into which a job divides its data.
//!
//! A window is a span between two instants, so a day has as many hours as overlap it. The offsets of a time zone come
//! through the log, so all members find the same spans (`docs/adr/0044`).

pub mod format;
#[cfg(test)]
mod tests;

use std::ops::Range;

use crate::encoding::canonical::canonical;
use crate::time::{Millis, Timestamp, civil, days_until};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// The end of the year 9999. The number of each earlier minute fits into 32 bits.
const LAST: Timestamp = Timestamp(253_402_300_800_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Size {
    Minute,
    Hour,
    Day,
    Month,
}

canonical!(enum Size { 1: Minute, 2: Hour, 3: Day, 4: Month });

impl Size {
    pub const ALL: [Size; 4] = [Size::Minute, Size::Hour, Size::Day, Size::Month];

    pub fn word(self) -> &'static str {
        match self {
            Size::Minute => "minute",
            Size::Hour => "hour",
            Size::Day => "day",
            Size::Month => "month",
        }
    }

    /// Minutes and hours are always those of UTC. Elsewhere two of them can have the same name.
    pub fn has_zone(self) -> bool {
        self >= Size::Day
    }

    /// About how many windows of the size `part` one window of this size overlaps.
    pub fn parts(self, part: Size) -> u64 {
        self.length().div_ceil(part.length())
    }

    fn length(self) -> u64 {
        match self {
            Size::Minute => MINUTE,
            Size::Hour => HOUR,
            Size::Day => DAY,
            Size::Month => 31 * DAY,
        }
    }
}

/// From this instant on, the clocks of a time zone are this many seconds ahead of UTC.
pub type Offset = (Timestamp, i32);

/// All windows of one size in one time zone. They have numbers, from 0 for the first one of 1970.
#[derive(Debug, Clone, Copy)]
pub struct Grid<'a> {
    pub size: Size,
    offsets: &'a [Offset],
}

impl<'a> Grid<'a> {
    /// `offsets` are in the order of time. UTC has none.
    pub fn new(size: Size, offsets: &'a [Offset]) -> Grid<'a> {
        Grid { size, offsets: if size.has_zone() { offsets } else { &[] } }
    }

    /// The window that contains an instant.
    pub fn at(self, instant: Timestamp) -> u32 {
        self.at_local(self.local(instant.min(LAST)))
    }

    /// The last window that is over at an instant.
    pub fn before(self, instant: Timestamp) -> u32 {
        self.at(self.start(self.at(instant)) - Millis(1))
    }

    /// False for a day that a time zone has left out.
    pub fn has(self, number: u32) -> bool {
        self.offsets.is_empty() || !self.span(number).is_empty()
    }

    pub fn start(self, number: u32) -> Timestamp {
        let number = u64::from(number);
        let local = match self.size {
            Size::Minute | Size::Hour | Size::Day => number * self.size.length(),
            Size::Month => days_until(1970 + number / 12, number % 12 + 1, 1) * DAY,
        };
        // Clocks may change at midnight. The window begins when they first show its beginning or a later time.
        let [one, other] = [local.saturating_sub(DAY), local + DAY]
            .map(|near| Timestamp(local.saturating_add_signed(-self.offset_ms(Timestamp(near)))));
        if self.local(one.min(other)) >= local { one.min(other) } else { one.max(other) }
    }

    pub fn span(self, number: u32) -> Range<Timestamp> {
        self.span_of(&(number..number + 1))
    }

    pub fn span_of(self, numbers: &Range<u32>) -> Range<Timestamp> {
        self.start(numbers.start)..self.start(numbers.end)
    }

    /// The windows that overlap a span.
    pub fn covering(self, span: &Range<Timestamp>) -> Range<u32> {
        self.at(span.start)..self.at(span.end - Millis(1)) + 1
    }

    /// Writes the beginning of a window in a format such as `%Y/%m/%d`.
    pub fn render(self, format: &str, number: u32) -> String {
        format::render(format, self.local(self.start(number)))
    }

    /// All texts that a format gives within a span, in the order of time.
    pub fn expand(self, format: &str, span: Range<Timestamp>) -> impl Iterator<Item = String> {
        let grid = Grid::new(format::size(format).unwrap_or(Size::Month), self.offsets);
        let mut last = None;
        let texts = grid.covering(&span).map(move |number| grid.render(format, number));
        texts.filter(move |text| last.replace(text.clone()).as_ref() != Some(text))
    }

    /// The span that a text means, if it is a path with this format, a folder above that or a file below.
    pub fn locate(self, format: &str, text: &str) -> Option<Range<Timestamp>> {
        let (local, size) = format::read(format, text)?;
        let zone = Grid::new(format::size(format)?, self.offsets);
        let grid = Grid::new(size, zone.offsets);
        Some(grid.span(grid.at_local(local)))
    }

    /// `2026-03-01T05`, or `2026-03-01..2026-03-07` for several windows.
    pub fn name(self, numbers: &Range<u32>) -> String {
        let format = match self.size {
            Size::Minute => NAMES[3],
            Size::Hour => NAMES[2],
            Size::Day => NAMES[1],
            Size::Month => NAMES[0],
        };
        match numbers.len() {
            0 | 1 => self.render(format, numbers.start),
            _ => format!("{}..{}", self.render(format, numbers.start), self.render(format, numbers.end - 1)),
        }
    }

    /// The windows that overlap what a text of [`Grid::name`] means, also that of another size.
    pub fn parse(self, text: &str) -> Option<Range<u32>> {
        let one = |text: &str| {
            let text = Some(text).filter(|text| !text.contains('/'))?;
            NAMES.iter().find_map(|format| self.locate(format, text.strip_suffix('Z').unwrap_or(text)))
        };
        let (first, last) = text.split_once("..").unwrap_or((text, text));
        let span = one(first)?.start..one(last)?.end;
        (!span.is_empty()).then(|| self.covering(&span))
    }

    fn at_local(self, local: u64) -> u32 {
        let number = match self.size {
            Size::Minute | Size::Hour | Size::Day => local / self.size.length(),
            Size::Month => {
                let (year, month, _) = civil(local / DAY);
                (year - 1970) * 12 + month - 1
            }
        };
        u32::try_from(number).expect("no instant is far after `LAST`")
    }

    /// What the clocks show at an instant, in milliseconds since they showed the beginning of 1970.
    fn local(self, instant: Timestamp) -> u64 {
        instant.0.saturating_add_signed(self.offset_ms(instant))
    }

    fn offset_ms(self, instant: Timestamp) -> i64 {
        let past = &self.offsets[..self.offsets.partition_point(|(from, _)| *from <= instant)];
        past.last().map_or(0, |(_, seconds)| i64::from(*seconds) * 1000)
    }
}

/// How people name windows.
const NAMES: [&str; 5] = ["%Y-%m", "%Y-%m-%d", "%Y-%m-%dT%H", "%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:00"];

/// Joins rising numbers into ranges.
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
