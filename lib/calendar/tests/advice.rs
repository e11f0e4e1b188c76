//! Follows the advice of diagnostics, and checks that the result means what was typed.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;

use berth_calendar::{CompiledSchedule, ScheduleCache, time_zone, warnings};
use berth_types::job_spec::{Calendar as _, Pattern, Recurrence, ScheduleOwner};
use berth_types::time::{Millis, Timestamp};
use jiff::ZonedDateTime;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use proptest::prelude::*;

const OWNER: ScheduleOwner<'_> = ScheduleOwner { tenant: "acme", job: "nightly", calendar: None };
/// 2025-01-01T00:00:00Z.
const START: Timestamp = Timestamp(1_735_689_600_000);
const DAY_MS: u64 = 86_400_000;

fn cron(text: &str) -> Recurrence {
    Recurrence::new(Pattern::Cron(text.into()))
}

fn fire_times(when: &Recurrence, count: usize) -> Vec<Timestamp> {
    let plan = CompiledSchedule::new(when, OWNER).unwrap();
    let next = |at: Timestamp| plan.next_after(at).map(|next| next.at);
    std::iter::successors(next(START), |at| next(*at)).take(count).collect()
}

fn help_of(text: &str) -> String {
    CompiledSchedule::new(&cron(text), OWNER).unwrap_err().remove(0).help.unwrap()
}

/// Returns the first text in backticks.
fn quoted(help: &str) -> &str {
    help.split('`').nth(1).unwrap()
}

fn suggested_zone(name: &str) -> Option<String> {
    let help = time_zone(name).unwrap_err().help.unwrap();
    (!help.starts_with("use an IANA name")).then(|| quoted(&help).to_owned())
}

/// Returns a zone's offsets in seconds, in January and July.
fn offsets(name: &str) -> [i32; 2] {
    let zone = time_zone(name).unwrap();
    [START, START + Millis(181 * DAY_MS)].map(|at| at.in_zone(&zone).unwrap().offset().seconds())
}

#[test]
fn zone_for_an_offset_has_that_offset() {
    for hours in (-12..=14).filter(|hours| *hours != 0) {
        for name in [
            format!("GMT{hours:+}"),
            format!("utc{hours:+}"),
            format!("UTC {hours:+03}:00"),
            format!("{hours:+03}00"),
        ] {
            assert_eq!(offsets(&suggested_zone(&name).unwrap()), [hours * 3600; 2], "{name}");
        }
    }
    assert_eq!(suggested_zone("+00:00").unwrap(), "UTC");
}

#[test]
fn similar_name_of_another_place_gets_no_zone() {
    let names = "CEST EDT West China India Portland Austria Victoria Petersburg Asia/China America/Portland \
                 America/San_Juan Europe/Cordoba Canada/London Australia/East UK/Central GMT+5:30 UTC+0530 GMT+15 \
                 Etc/GMT+13 Etc/GMT+02 CET+1";
    for name in names.split(' ') {
        assert_eq!(suggested_zone(name), None, "{name}");
    }
}

#[test]
fn city_or_misspelled_zone_gets_a_zone_with_its_clock() {
    let mut suggestions = 0;
    let zones = TimeZoneDatabase::bundled();
    for zone in zones.available() {
        let zone = zone.as_str();
        let Some((_, city)) = zone.split_once('/') else { continue };
        if zone.starts_with("Etc/") {
            continue;
        }

        for typed in [city.replace('_', " "), zone[..zone.len() - 1].to_owned()] {
            if time_zone(&typed).is_err()
                && let Some(suggested) = suggested_zone(&typed)
            {
                assert_eq!(offsets(&suggested), offsets(zone), "{typed}: {suggested}");
                suggestions += 1;
            }
        }
    }
    assert!(suggestions > 500, "{suggestions}");
}

/// A cron field that repeats with a fixed length.
#[derive(Debug, Clone, Copy)]
struct Cycle {
    /// An expression with `_` in place of the field.
    expression: &'static str,
    first: i8,
    last: i8,
    read: fn(&ZonedDateTime) -> i8,
}

const CYCLES: [Cycle; 5] = [
    Cycle { expression: "_ * * * * *", first: 0, last: 59, read: ZonedDateTime::second },
    Cycle { expression: "_ * * * *", first: 0, last: 59, read: ZonedDateTime::minute },
    Cycle { expression: "0 _ * * *", first: 0, last: 23, read: ZonedDateTime::hour },
    Cycle { expression: "0 0 1 _ *", first: 1, last: 12, read: ZonedDateTime::month },
    Cycle { expression: "0 0 * * _", first: 0, last: 6, read: |time| time.weekday().to_sunday_zero_offset() },
];

fn reversed_range() -> impl Strategy<Value = (Cycle, i8, i8)> {
    prop::sample::select(CYCLES.to_vec())
        .prop_flat_map(|cycle| (Just(cycle), cycle.first + 1..=cycle.last))
        .prop_flat_map(|(cycle, from)| (Just(cycle), Just(from), cycle.first..from))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn advice_for_a_reversed_range_fires_at_its_values((cycle, from, to) in reversed_range(), step in 1..7_usize) {
        let meant: BTreeSet<i8> = (from..=cycle.last).chain(cycle.first..=to).step_by(step).collect();

        let help = help_of(&cycle.expression.replace('_', &format!("{from}-{to}/{step}")));
        let times = fire_times(&cron(&cycle.expression.replace('_', quoted(&help))), 60);
        let fired: BTreeSet<i8> = times.iter().map(|at| (cycle.read)(&at.in_zone(&TimeZone::UTC).unwrap())).collect();
        prop_assert_eq!(fired, meant, "{}", help);
    }

    #[test]
    fn advice_for_an_overlong_step_fires_at_that_interval(
        (expression, unit_ms) in prop::sample::select(vec![
            ("_ * * * * *", 1000), ("_ * * * *", 60_000), ("0 _ * * *", 3_600_000), ("0 0 _ * *", DAY_MS),
        ]),
        step in 61..366_u64,
    ) {
        let help = help_of(&expression.replace('_', &format!("*/{step}")));
        let times = fire_times(&cron(quoted(&help)), 4);
        prop_assert!(times.windows(2).all(|pair| pair[1].0 - pair[0].0 == step * unit_ms), "{}", help);
    }

    #[test]
    fn advice_for_local_times_keeps_the_days(days in 1..30_u64) {
        let zone = time_zone("Europe/Berlin").unwrap();
        let in_berlin = |pattern| Recurrence { timezone: "Europe/Berlin".into(), ..Recurrence::new(pattern) };
        let dates = |when: &Recurrence| -> Vec<_> {
            fire_times(when, 5).iter().map(|at| at.in_zone(&zone).unwrap().date()).collect()
        };

        let typed = in_berlin(Pattern::Every(Millis(days * DAY_MS)));
        let help = warnings(&typed).remove(0).help.unwrap();
        let (key, value) = quoted(&help).split_once(": ").unwrap();
        let pattern = if key == "iso" { Pattern::Iso } else { Pattern::Cron };
        prop_assert_eq!(dates(&in_berlin(pattern(value.trim_matches('"').into()))), dates(&typed));
    }
}

#[test]
fn no_replacement_is_offered_if_none_has_the_meaning() {
    for text in ["0 0 28-5/2 * *", "0 0 0 1 1 * 2030-2026"] {
        assert!(!help_of(text).contains('`'), "{text}");
    }
    for text in ["0 0 * * SUN-MON,XYZ", "0 5-5,99 * * *", "0 22-6/0 * * *"] {
        assert!(help_of(text).ends_with("are also valid"), "{text}");
    }
    for text in ["*/90 9-17 * * *", "30 */36 * * *", "0 0 * * */14", "0 0 1 */18 *", "H/90 * * * *"] {
        assert_eq!(help_of(text), "for a fixed interval, use `every` or `iso`", "{text}");
    }
}

#[test]
fn stored_job_with_an_overlong_step_keeps_firing() {
    let when = cron("*/90 * * * *");
    let in_an_hour = START + Millis(3_600_000);
    assert_eq!(ScheduleCache::default().next_after(&when, OWNER, START), Some(in_an_hour));
    assert_eq!(CompiledSchedule::stored(&when, OWNER).unwrap().next_after(START).unwrap().at, in_an_hour);
}

#[test]
fn only_misleading_steps_cause_a_warning() {
    for (text, count) in [
        ("*/60 * * * *", 0),
        ("0 */24 * * *", 0),
        ("0 0 1 */12 *", 0),
        ("0-59/45 * * * *", 0),
        ("0 */15 * * * *", 0),
        ("*/15 * * * * * *", 0),
        ("*/45 * * * *", 1),
        ("0 */5 * * *", 1),
        ("*/15 * * * * *", 1),
    ] {
        assert!(CompiledSchedule::new(&cron(text), OWNER).is_ok(), "{text}");
        assert_eq!(warnings(&cron(text)).len(), count, "{text}");
    }
}

#[test]
fn long_names_mean_their_abbreviations() {
    for (long, short) in [
        ("0 0 * * friday", "0 0 * * 5"),
        ("0 0 * * Tues-Thursday,sunday", "0 0 * * 2-4,0"),
        ("0 0 * * saturday-sunday", "0 0 * * 6,0"),
        ("0 0 * * fridayL,monday#2", "0 0 * * 5L,1#2"),
        ("0 0 13 * +friday", "0 0 13 * +5"),
        ("0 0 1 april,jul,sept-december/2 *", "0 0 1 4,7,9,11 *"),
    ] {
        assert_eq!(fire_times(&cron(long), 8), fire_times(&cron(short), 8), "{long}");
    }
    for text in ["0 0 * * fr", "0 0 * * fridge", "0 0 * * month", "0 0 1 marathon *"] {
        assert!(CompiledSchedule::new(&cron(text), OWNER).is_err(), "{text}");
    }
}
