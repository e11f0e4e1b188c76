//! Tests of `Grid`, which divides time into consecutively numbered minutes, hours, days or months.
//!
//! A time zone is a list of transitions: a UTC time, and the offset in seconds that applies from then on.

use super::*;
use crate::fixtures::{berlin, timestamp};

#[test]
fn day_length_follows_dst_transitions() {
    // Santiago changes between UTC-3 and UTC-4 at midnight, right on the boundary of a window.
    let santiago = vec![
        (Timestamp(0), -10800),
        (timestamp("2026-04-05T03"), -14400),
        (timestamp("2026-09-06T04"), -10800),
    ];
    for (zone, day, hours) in [
        (berlin(), "2026-03-28", 24),
        (berlin(), "2026-03-29", 23),
        (berlin(), "2026-10-25", 25),
        (santiago.clone(), "2026-04-04", 25),
        (santiago.clone(), "2026-04-05", 24),
        (santiago, "2026-09-06", 23),
    ] {
        let days = Grid::new(Size::Day, &zone);
        let numbers = days.parse(day).unwrap();
        assert_eq!(days.name(&numbers), day);
        assert_eq!(days.expand("%Y%m%d%H", days.range_of(&numbers)).count(), hours, "{day}");
    }
}

#[test]
fn windows_are_contiguous() {
    let zone = berlin();
    for grid in [Size::Minute, Size::Hour, Size::Day, Size::Month].map(|size| Grid::new(size, &zone)) {
        for number in (grid.at(timestamp("2026-03"))..).take(1000) {
            assert_eq!(grid.covering(&grid.range(number)), number..number + 1);
            assert_eq!(grid.parse(&grid.name(&(number..number + 3))), Some(number..number + 3));
        }
        assert!(!grid.range(grid.before(Timestamp::MAX)).is_empty());
    }
}

#[test]
fn locates_matching_paths_and_rejects_others() {
    let hours = Grid::new(Size::Hour, &[]);
    let named = |text| hours.locate("/raw/%Y/%m/%d/%H", text).map(|span| hours.name(&hours.covering(&span)));
    assert_eq!(named("/raw/2026/03/01/05/a.json").unwrap(), "2026-03-01T05");
    assert_eq!(named("/raw/2026/03/01/").unwrap(), "2026-03-01T00..2026-03-01T23");
    assert_eq!([named("/raw/2026/03/01/055"), named("/raw"), named("/raw/2026/0é")], [None, None, None]);
    for text in ["", "2026", "2026-02-30", "2026-13", "1969-01", "2026-03-02..2026-03-01", "2026-03-01T24"] {
        assert_eq!(hours.parse(text), None, "{text}");
    }
}

/// Samoa moved from UTC-10 to UTC+14, so December 29, 2011 was followed by December 31.
#[test]
fn skipped_day_has_no_window() {
    let samoa = [(Timestamp(0), -36_000), (timestamp("2011-12-30T10"), 50_400)];
    let days = Grid::new(Size::Day, &samoa);
    let first = days.parse("2011-12-29").unwrap().start;
    assert_eq!([0, 1, 2].map(|later| days.has(first + later)), [true, false, true]);
    assert_eq!(days.before(days.range(first).end), first);
}
