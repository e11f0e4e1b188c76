//! Compares the cron dialects where they should agree, and checks the errors for invalid schedules.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use berth_calendar::CompiledSchedule;
use berth_types::job_spec::{Pattern, Recurrence, ScheduleOwner};
use berth_types::time::{Millis, Timestamp};
use proptest::prelude::*;

const OWNER: ScheduleOwner<'_> = ScheduleOwner { tenant: "acme", job: "nightly", calendar: None };
/// Wednesday, 2025-01-01T00:00:00Z. Searches return times strictly after it.
const START: Timestamp = Timestamp(1_735_689_600_000);

fn fire_times(pattern: Pattern, owner: ScheduleOwner<'_>, count: usize) -> Vec<String> {
    let plan = CompiledSchedule::new(&Recurrence::new(pattern), owner).unwrap();
    let next = |at: Timestamp| plan.next_after(at).map(|next| next.at);
    std::iter::successors(next(START), |at| next(*at)).take(count).map(Timestamp::rfc3339).collect()
}

/// Returns the first three fire times.
fn cron(text: &str) -> Vec<String> {
    fire_times(Pattern::Cron(text.into()), OWNER, 3)
}

fn field(min: u8, max: u8) -> impl Strategy<Value = String> {
    let pair = move || (min..=max, min..=max).prop_map(|(a, b)| (a.min(b), a.max(b)));
    prop_oneof![
        Just("*".to_owned()),
        (1..=max).prop_map(|step| format!("*/{step}")),
        pair().prop_map(|(from, to)| format!("{from}-{to}")),
        pair().prop_map(|(one, other)| format!("{one},{other}")),
        (min..=max, 1..=max).prop_map(|(from, step)| format!("{from}/{step}")),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_input_never_panics(text in "[-+*/?#@,.:~0-9A-Zaz() ]{0,24}|\\PC{0,24}|R[0-9]?/2026-01-31/P[0-9YMWDTHS.]{1,20}") {
        for pattern in [Pattern::Cron, Pattern::Quartz, Pattern::Iso] {
            if let Ok(plan) = CompiledSchedule::new(&Recurrence::new(pattern(text.clone())), OWNER) {
                let next = plan.next_after(START);
                prop_assert!(next.is_none_or(|next| next.at > START), "{next:?}");
            }
        }
    }

    /// Checks that the Unix dialect, parsed by `croner`, agrees with the Quartz dialect, parsed by the `cron`
    /// crate.
    #[test]
    fn dialects_agree_on_common_syntax(
        time in (field(0, 59), field(0, 59), field(0, 23)),
        month in field(1, 12),
        days in prop_oneof![
            field(1, 28).prop_map(|day| format!("{day} {{}} ?")),
            prop::sample::select(vec!["? {} MON", "? {} TUE-SAT", "? {} SUN,WED"]).prop_map(str::to_owned),
        ],
    ) {
        let (second, minute, hour) = time;
        let text = format!("{second} {minute} {hour} {}", days.replace("{}", &month));
        let unix = fire_times(Pattern::Cron(text.clone()), OWNER, 5);
        prop_assert_eq!(unix, fire_times(Pattern::Quartz(text.clone()), OWNER, 5), "{}", text);
    }
}

/// The fields are second, minute, hour, day, month and weekday, so `13 * 6` is Friday the 13th.
#[test]
fn quartz_numbers_sunday_as_1_and_requires_both_days() {
    let quartz = |text: &str| fire_times(Pattern::Quartz(text.into()), OWNER, 2);
    assert_eq!(quartz("0 0 9 ? * 1"), ["2025-01-05T09:00:00Z", "2025-01-12T09:00:00Z"]);
    assert_eq!(quartz("0 0 9 13 * 6"), ["2025-06-13T09:00:00Z", "2026-02-13T09:00:00Z"]);
    // The `cron` crate does not support the following syntax, so `croner` handles it.
    assert_eq!(quartz("0 0 9 L-1 * ?"), ["2025-01-30T09:00:00Z", "2025-02-27T09:00:00Z"]);
    assert_eq!(quartz("0 0 9 ? * 6L"), ["2025-01-31T09:00:00Z", "2025-02-28T09:00:00Z"]);
    assert_eq!(quartz("0 0 9 ? * SAT-SUN"), ["2025-01-04T09:00:00Z", "2025-01-05T09:00:00Z"]);
}

/// `L-30` is 30 days before a month's last day, and so needs a month of 31 days. In February, `L-28` needs a
/// leap year. `W` moves to the nearest weekday, and 2032-02-01 is a Sunday.
#[test]
fn last_day_offset_skips_short_months() {
    assert_eq!(
        cron("0 0 L-30 * *"),
        ["2025-03-01T00:00:00Z", "2025-05-01T00:00:00Z", "2025-07-01T00:00:00Z"]
    );
    assert_eq!(
        cron("0 0 L-28W 2 *"),
        ["2028-02-01T00:00:00Z", "2032-02-02T00:00:00Z", "2036-02-01T00:00:00Z"]
    );
}

#[test]
fn hash_is_stable_per_job_and_spreads_jobs() {
    // `H` is a value derived from a hash of the job. 600 jobs should cover all 60 minutes, which are
    // characters 14 and 15 of a timestamp.
    let minutes: std::collections::BTreeSet<String> = (0..600)
        .map(|job| {
            let job = format!("job-{job}");
            let owner = ScheduleOwner { tenant: "acme", job: &job, calendar: None };
            let found = fire_times(Pattern::Cron("H * * * *".into()), owner, 1);
            assert_eq!(found, fire_times(Pattern::Cron("H(0-59) * * * *".into()), owner, 1));
            found[0][14..16].to_owned()
        })
        .collect();
    assert_eq!(minutes.len(), 60);
    let quarters: Vec<String> = fire_times(Pattern::Cron("H/15 2 * * *".into()), OWNER, 4);
    assert!(quarters.iter().all(|at| at.starts_with("2025-01-01T02:")), "{quarters:?}");
}

#[test]
fn exceptions_and_bounds_exclude_times() {
    let cron = |text: &str| Pattern::Cron(text.into());
    let instant = |day: u64| Timestamp(START.0 + day * 86_400_000);

    // The bounds leave January 2 to 6. The exceptions remove the 2nd, and the weekend of the 4th and 5th.
    let when = Recurrence {
        except: vec![cron("0 9 2 1 *"), cron("* * * * SAT,SUN")],
        not_before: Some(instant(1)),
        not_after: Some(instant(6)),
        ..Recurrence::new(cron("0 9 * * *"))
    };
    let plan = CompiledSchedule::new(&when, OWNER).unwrap();
    let next = |at: Timestamp| plan.next_after(at).map(|next| next.at);
    let found: Vec<String> =
        std::iter::successors(next(START), |at| next(*at)).map(Timestamp::rfc3339).collect();
    assert_eq!(found, ["2025-01-03T09:00:00Z", "2025-01-06T09:00:00Z"]);
}

/// Formats the code, message and help of each diagnostic.
fn diagnostics_of(when: &Recurrence) -> String {
    let diagnostics = CompiledSchedule::new(when, OWNER).unwrap_err();
    let lines = diagnostics.iter().map(|diagnostic| {
        format!(
            "{} {:?}: {diagnostic}\n  {}\n",
            diagnostic.code,
            diagnostic.part,
            diagnostic.help.as_deref().unwrap_or("-")
        )
    });
    lines.collect()
}

#[test]
fn rejects_invalid_patterns_with_help() {
    let texts = [
        "60 0 * * *",
        "*/0 * * * *",
        "0 0 30 2 *",
        "0 0 * * XYZ",
        "0 0 * * 1#6",
        "0 0 * * FRI-MON",
        "0 22-2 * * *",
        "* * * *",
        "/5 * * * *",
        "0 0 ?,1 * *",
        "0 0 * NOV-FEB/2 *",
        "0 0 H(1-31) * *",
        "0 0 L-31 * *",
        "",
        "CRON_TZ=UTC 0 2 * * *",
        "@reboot",
        "@fortnightly",
        "@every 10",
        "@every 0s",
        "@at tomorrow",
        "0 0 * * \u{1b}[2J",
    ];
    let mut text: String =
        texts.map(|text| diagnostics_of(&Recurrence::new(Pattern::Cron(text.into())))).concat();
    text.push_str(&diagnostics_of(&Recurrence::new(Pattern::Quartz("0 9 * * 1".into()))));
    text.push_str(&diagnostics_of(&Recurrence::new(Pattern::Quartz("0 60 9 * * ?".into()))));
    for iso in [
        "R/2008-03-01T13:00:00Z",
        "R/2008-03-01/-P1D",
        "R/2008-03-01/P1.5D",
        "R/2008-03-01/P",
        "5/2008-03-01/P1D",
        "R/soon/P1D",
        "R/2008-03-01/2009-03-01",
    ] {
        text.push_str(&diagnostics_of(&Recurrence::new(Pattern::Iso(iso.into()))));
    }
    insta::assert_snapshot!(text);
}

#[test]
fn rejects_empty_schedule_or_unknown_zone() {
    let minutely = || Recurrence::new(Pattern::Cron("* * * * *".into()));
    let all = vec![Pattern::Cron("* * * * *".into())];
    let quartz = vec![Pattern::Quartz("0 0 9 ? * 1".into())];
    let text = [
        Recurrence { timezone: "Berlin".into(), ..minutely() },
        Recurrence { timezone: "CST".into(), ..minutely() },
        Recurrence { except: all, ..minutely() },
        Recurrence { except: quartz, ..minutely() },
        Recurrence { not_before: Some(Timestamp(2)), not_after: Some(Timestamp(1)), ..minutely() },
        Recurrence {
            patterns: vec![Pattern::Cron("x".into()), Pattern::Iso("y".into())],
            except: vec![Pattern::Cron("z".into())],
            timezone: "Europe/Berlim".into(),
            ..minutely()
        },
    ];
    insta::assert_snapshot!(text.iter().map(diagnostics_of).collect::<String>());
}

#[test]
fn exception_can_exclude_months_of_minutes() {
    let except = vec![Pattern::Cron("* * * 2-12 *".into())];
    let plan = |pattern| {
        CompiledSchedule::new(&Recurrence { except: except.clone(), ..Recurrence::new(pattern) }, OWNER)
            .unwrap()
    };
    for pattern in [Pattern::Cron("* * * * *".into()), Pattern::Every(Millis(60_000))] {
        // Search from January 31, 23:59, the last minute before the exception.
        let next = plan(pattern).next_after(Timestamp(START.0 + 31 * 86_400_000 - 60_000)).unwrap();
        assert_eq!(next.at.rfc3339(), "2026-01-01T00:00:00Z");
    }
    let secondly = plan(Pattern::Cron("* * * * * *".into())).next_after(Timestamp(START.0 + 40 * 86_400_000));
    assert_eq!(
        secondly.unwrap().at.rfc3339(),
        "2025-02-10T00:00:01Z",
        "the exception excludes only second 0 of each minute"
    );
}
