//! Property tests for daylight saving transitions: random cron expressions are checked against a
//! minute-by-minute reference model.
//!
//! With `Dst::Literal`, a schedule fires whenever the local clock matches. `Dst::Vixie` differs for *fixed*
//! times, whose minute and hour do not start with `*`: a time that the clock skips fires right after the gap,
//! if that is at most three hours long, and a repeated time fires only at its first occurrence.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use berth_calendar::CompiledSchedule;
use berth_types::job_spec::{Dst, Pattern, Recurrence, ScheduleOwner};
use berth_types::time::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, ToSpan as _};
use proptest::collection::btree_set;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::BTreeSet;

const OWNER: ScheduleOwner<'_> = ScheduleOwner { tenant: "acme", job: "nightly", calendar: None };
const MINUTE: SignedDuration = SignedDuration::from_mins(1);
/// How far fire times are compared. A test starts less than 48 hours before a transition, so this includes
/// it.
const HORIZON: SignedDuration = SignedDuration::from_hours(60);

/// Time zones that cover the kinds of clock change: by an hour, half an hour, two hours or a whole day, at
/// midnight, or none at all.
const ZONES: [&str; 11] = [
    "America/New_York",
    "Europe/Berlin",
    "Australia/Lord_Howe",
    "Antarctica/Troll",
    "Pacific/Apia",
    "Asia/Beirut",
    "America/Havana",
    "Africa/Casablanca",
    "America/Sao_Paulo",
    "Asia/Kathmandu",
    "UTC",
];

/// A cron field and the values that it matches.
#[derive(Clone)]
struct Field {
    text: String,
    values: BTreeSet<i8>,
}

impl std::fmt::Debug for Field {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

fn field(min: i8, max: i8) -> impl Strategy<Value = Field> {
    let any = Just(Field { text: "*".into(), values: (min..=max).collect() });
    let steps = (1..=max).prop_map(move |step| Field {
        text: format!("*/{step}"),
        values: (min..=max).step_by(usize::try_from(step).unwrap()).collect(),
    });
    let list = btree_set(min..=max, 1..4).prop_map(|values| Field {
        text: values.iter().map(i8::to_string).collect::<Vec<_>>().join(","),
        values,
    });
    let range = (min..=max, min..=max).prop_map(|(a, b)| Field {
        text: format!("{}-{}", a.min(b), a.max(b)),
        values: (a.min(b)..=a.max(b)).collect(),
    });
    prop_oneof![3 => any, 1 => steps, 3 => list, 1 => range]
}

#[derive(Debug, Clone)]
struct Expression {
    minute: Field,
    hour: Field,
    day: Field,
    month: Field,
    weekday: Field,
}

impl Expression {
    fn text(&self) -> String {
        let fields = [&self.minute, &self.hour, &self.day, &self.month, &self.weekday];
        fields.map(|field| field.text.as_str()).join(" ")
    }

    fn has(&self, at: DateTime) -> bool {
        let day = self.day.values.contains(&at.day());
        let weekday = self.weekday.values.contains(&at.weekday().to_sunday_zero_offset());

        // If both day fields are restricted, cron requires only one of them to match.
        let is_day = match (&*self.day.text, &*self.weekday.text) {
            ("*", _) | (_, "*") => day && weekday,
            _ => day || weekday,
        };
        is_day
            && self.minute.values.contains(&at.minute())
            && self.hour.values.contains(&at.hour())
            && self.month.values.contains(&at.month())
    }

    /// The reference model: finds the fire times by checking every minute.
    fn walk(&self, from: jiff::Timestamp, zone: &TimeZone, dst: Dst) -> Vec<jiff::Timestamp> {
        let fixed =
            dst == Dst::Vixie && !self.minute.text.starts_with('*') && !self.hour.text.starts_with('*');
        let mut found = Vec::new();
        let mut at = from;
        while at <= from + HORIZON {
            let local = zone.to_datetime(at);

            // This is what the clock would show without a transition. Times from here up to `local` were
            // skipped.
            let expected = zone.to_datetime(at - MINUTE) + MINUTE;
            let gap = local.duration_since(expected);
            let skipped = std::iter::successors(Some(expected), |time| Some(*time + MINUTE));
            let fires_after_gap = fixed
                && gap <= SignedDuration::from_hours(3)
                && skipped.take_while(|time| *time < local).any(|time| self.has(time));
            let is_first = zone.to_ambiguous_timestamp(local).earlier().unwrap() == at;
            if fires_after_gap || self.has(local) && (is_first || !fixed) {
                found.push(at);
            }
            at += MINUTE;
        }
        found
    }
}

fn expression() -> impl Strategy<Value = Expression> {
    (field(0, 59), field(0, 23), field(1, 31), field(1, 12), field(0, 6))
        .prop_map(|(minute, hour, day, month, weekday)| Expression { minute, hour, day, month, weekday })
}

/// Returns a start time for a test: `hours` before the zone's first transition in or after `year` (or before
/// the start of that year if there is none), rounded down to a whole minute.
fn start(zone: &TimeZone, year: i16, hours: i64) -> jiff::Timestamp {
    let begin = jiff::civil::date(year, 1, 1).to_zoned_datetime(TimeZone::UTC).unwrap().timestamp();
    let change = zone.following(begin).next().map_or(begin, |change| change.timestamp());
    jiff::Timestamp::from_second(change.as_second() / 60 * 60).unwrap() - hours.hours()
}

fn fire_times(plan: &CompiledSchedule, from: jiff::Timestamp) -> Vec<jiff::Timestamp> {
    // `next_after` is exclusive, so start 1 ms early to include `from`.
    let mut after = Timestamp(u64::try_from(from.as_millisecond()).unwrap() - 1);
    let next = || {
        after = plan.next_after(after)?.at;
        jiff::Timestamp::from_millisecond(after.0.try_into().unwrap()).ok().filter(|at| *at <= from + HORIZON)
    };
    std::iter::from_fn(next).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn exception_excludes_exactly_its_own_times(
        exception in expression(),
        zone in select(&ZONES[..]),
        dst in select(&[Dst::Vixie, Dst::Literal][..]),
        year in 2005i16..2040,
        hours in 0i64..48,
    ) {
        let when = |patterns: &str, except| Recurrence {
            timezone: zone.into(),
            dst,
            except,
            ..Recurrence::new(Pattern::Cron(patterns.into()))
        };
        let exception = exception.text();
        let Ok(left_out) = CompiledSchedule::new(&when(&exception, Vec::new()), OWNER) else { return Ok(()) };
        let all = CompiledSchedule::new(&when("* * * * *", Vec::new()), OWNER).unwrap();
        let from = start(&TimeZone::get(zone).unwrap(), year, hours);
        let left_out = fire_times(&left_out, from);
        let expected: Vec<_> =
            fire_times(&all, from).into_iter().filter(|at| !left_out.contains(at)).collect();
        let rest = match CompiledSchedule::new(&when("* * * * *", vec![Pattern::Cron(exception.clone())]), OWNER) {
            Ok(plan) => fire_times(&plan, from),
            Err(_) => Vec::new(),
        };
        prop_assert_eq!(rest, expected, "{} in {}", exception, zone);
    }

    #[test]
    fn fire_times_match_reference_model(
        expression in expression(),
        zone in select(&ZONES[..]),
        dst in select(&[Dst::Vixie, Dst::Literal][..]),
        year in 2005i16..2040,
        hours in 0i64..48,
        later in 0i64..3600,
    ) {
        let when = Recurrence { timezone: zone.into(), dst, ..Recurrence::new(Pattern::Cron(expression.text())) };
        // Some random dates do not exist.
        let Ok(plan) = CompiledSchedule::new(&when, OWNER) else { return Ok(()) };
        let zone = TimeZone::get(zone).unwrap();
        let from = start(&zone, year, hours);
        let walked = expression.walk(from, &zone, dst);
        prop_assert_eq!(&fire_times(&plan, from), &walked, "{} in {:?} from {}", expression.text(), zone, from);

        // The times must not depend on where in the horizon, of 3,600 minutes, the search starts.
        let other_start = from + later.minutes();
        let rest: Vec<_> = walked.into_iter().filter(|at| *at >= other_start).collect();
        let found = fire_times(&plan, other_start);
        prop_assert_eq!(&found[..rest.len()], &rest[..], "from {}", other_start);
    }
}
