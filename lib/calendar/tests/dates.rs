//! Compares date expressions and business days with the results of `dates.py`.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::collections::BTreeSet;
use std::iter::successors;

use berth_calendar::{CompiledSchedule, format_date};
use berth_types::job_spec::{Pattern, Recurrence, ScheduleOwner};
use berth_types::time::business::{BusinessCalendar, BusinessDays, Roll};
use berth_types::time::date_math::DateExpression;
use berth_types::time::{Millis, Timestamp};

/// Returns the remaining `N` words of each line of `dates.txt` that starts with `kind`.
fn cases<const N: usize>(kind: &str) -> Vec<[&'static str; N]> {
    let lines = include_str!("dates.txt").lines().filter_map(|line| line.strip_prefix(kind));
    let cases: Vec<_> =
        lines.map(|line| Vec::from_iter(line.split_whitespace()).try_into().unwrap()).collect();
    assert!(!cases.is_empty());
    cases
}

fn time(text: &str) -> Timestamp {
    Timestamp(text.parse::<jiff::Timestamp>().unwrap().as_millisecond().unsigned_abs())
}

fn list(text: &str) -> Vec<String> {
    text.split(',').map(str::to_owned).collect()
}

#[test]
fn date_expressions_match_python() {
    for [zone, start, text, expected] in cases("date") {
        let expression = DateExpression::parse(text).unwrap().unwrap();
        assert_eq!(format_date(zone, time(start), &expression).unwrap(), expected, "{text} in {zone}");
    }
}

#[test]
fn business_days_match_numpy_from_any_starting_point() {
    for [zone, weekdays, holidays, rule, expected] in cases("schedule") {
        // These are the schedules of `dates.py`. A roll skips or moves a time that is not on a business day.
        // The other rule selects the first, fourth and last business day of each month.
        let (crons, days) = match Roll::ALL.into_iter().find(|roll| roll.as_str() == rule) {
            Some(roll) => {
                (vec!["30 2 1,28 * *", "0 18 26,27 * *"], BusinessDays { roll, ..BusinessDays::default() })
            }
            None => (vec!["0 6 * * *"], BusinessDays { of_month: vec![1, 4, -1], ..BusinessDays::default() }),
        };
        let when = Recurrence {
            patterns: crons.into_iter().map(|cron| Pattern::Cron(cron.into())).collect(),
            timezone: zone.into(),
            business_days: Some(days.into()),
            ..Recurrence::new(Pattern::At(Timestamp(0)))
        };
        let calendar = BusinessCalendar::parse(&list(weekdays), &list(holidays)).unwrap().into();
        let owner = ScheduleOwner { tenant: "acme", job: "close", calendar: Some(&calendar) };
        let schedule = CompiledSchedule::new(&when, owner).unwrap();

        // A moved run starts before or after its scheduled time, and several may start together. So generate
        // times from well before the expected range to well after it, and compare the distinct starts in it.
        if when.moves_times() {
            let expected = Vec::from_iter(list(expected).iter().map(|text| time(text)));
            let range = expected[0]..=expected[expected.len() - 1];
            let first = schedule.next_after(expected[0] - Millis::from_secs(40 * 86_400));
            let times = successors(first, |last| schedule.next_after(last.at)).take(2 * expected.len() + 20);
            let starts = times.map(|time| schedule.moved(time).unwrap_or(time.at));
            let starts = BTreeSet::from_iter(starts.filter(|start| range.contains(start)));
            assert_eq!(Vec::from_iter(starts), expected, "{rule} in {zone}");
            continue;
        }

        // Between two fire times, search from every fifth hour and from the last millisecond.
        for pair in list(expected).windows(2) {
            let previous = time(&pair[0]);
            let next = time(&pair[1]);
            for after in (previous.0..next.0).step_by(5 * 3_600_000).chain([next.0 - 1]).map(Timestamp) {
                let found = schedule.next_after(after).unwrap().at;
                assert_eq!(found.rfc3339(), next.rfc3339(), "{rule} in {zone} after {}", after.rfc3339());
            }
        }
    }
}

#[test]
fn rejects_invalid_calendars() {
    // A calendar may have at most 180 consecutive days without a business day.
    let days = jiff::civil::date(2027, 1, 1).series(jiff::Span::new().days(1));
    let closed: Vec<String> = days.take(200).map(|day| day.to_string()).collect();
    assert!(BusinessCalendar::parse(&[], &closed[..100]).unwrap().check().is_ok());
    assert!(BusinessCalendar::parse(&[], &closed).unwrap().check().is_err());
    for holidays in [list("2027-02-29"), list("20270101")] {
        assert!(BusinessCalendar::parse(&[], &holidays).is_err(), "{holidays:?}");
    }
    assert!(BusinessCalendar::parse(&list("mo"), &[]).is_err());
}
