use super::*;
use crate::fixtures::{berlin, instant};

#[test]
fn a_day_has_as_many_hours_as_its_clocks_give_it() {
    let santiago =
        vec![(Timestamp(0), -10800), (instant("2026-04-05T03"), -14400), (instant("2026-09-06T04"), -10800)];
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
        assert_eq!(days.expand("%Y%m%d%H", days.span_of(&numbers)).count(), hours, "{day}");
    }
}

#[test]
fn each_window_begins_where_the_one_before_ends() {
    let zone = berlin();
    for grid in Size::ALL.map(|size| Grid::new(size, &zone)) {
        for number in (grid.at(instant("2026-03"))..).take(1000) {
            assert_eq!(grid.covering(&grid.span(number)), number..number + 1);
            assert_eq!(grid.parse(&grid.name(&(number..number + 3))), Some(number..number + 3));
        }
        assert!(!grid.span(grid.before(Timestamp::FAR)).is_empty());
    }
}

#[test]
fn a_path_names_its_time_and_other_texts_name_none() {
    let hours = Grid::new(Size::Hour, &[]);
    let named = |text| hours.locate("/raw/%Y/%m/%d/%H", text).map(|span| hours.name(&hours.covering(&span)));
    assert_eq!(named("/raw/2026/03/01/05/a.json").unwrap(), "2026-03-01T05");
    assert_eq!(named("/raw/2026/03/01/").unwrap(), "2026-03-01T00..2026-03-01T23");
    assert_eq!([named("/raw/2026/03/01/055"), named("/raw"), named("/raw/2026/0é")], [None, None, None]);
    for text in ["", "2026", "2026-02-30", "2026-13", "1969-01", "2026-03-02..2026-03-01", "2026-03-01T24"] {
        assert_eq!(hours.parse(text), None, "{text}");
    }
}

#[test]
fn a_day_that_a_zone_has_left_out_is_no_window() {
    let samoa = [(Timestamp(0), -36_000), (instant("2011-12-30T10"), 50_400)];
    let days = Grid::new(Size::Day, &samoa);
    let first = days.parse("2011-12-29").unwrap().start;
    assert_eq!([0, 1, 2].map(|later| days.has(first + later)), [true, false, true]);
    assert_eq!(days.before(days.span(first).end), first);
}
