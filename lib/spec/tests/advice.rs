//! Writes known values in other notations, follows the advice, and checks that the result is the same value.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use berth_spec::{parse, parse_amount, parse_duration};

/// Returns a spec with one task, which has `field` on a line of its own.
fn spec(field: &str) -> String {
    format!(
        "apiVersion: berth/v1\nkind: Job\nname: j\ntasks:\n  - name: a\n    exec: {{ command: [x] }}\n    {field}\n"
    )
}

fn resource(name: &str, value: &str) -> String {
    spec(&format!("resources:\n      {name}: {value}"))
}

/// Returns the help of all diagnostics.
fn help(spec: &str) -> String {
    let report = parse(spec.as_bytes(), "job.yaml").map(|parsed| parsed.job).expect_err(spec);
    report.diagnostics.into_iter().filter_map(|diagnostic| diagnostic.help).collect::<Vec<_>>().join("\n")
}

fn quoted(help: &str) -> Vec<&str> {
    help.split('`').skip(1).step_by(2).collect()
}

/// Returns numbers in quarters, each with its spellings.
fn numbers() -> Vec<(u64, Vec<String>)> {
    let spellings = |quarters: u64| {
        let whole = quarters / 4;
        let hundredths = quarters % 4 * 25;
        vec![
            format!("{whole}.{hundredths:02}"),
            format!("{whole},{hundredths:02}"),
            format!("{}E-02", quarters * 25),
            format!("0.{:05}e+3", quarters * 25),
        ]
    };
    (1..400).step_by(13).map(|quarters| (quarters, spellings(quarters))).collect()
}

#[test]
fn advice_for_a_size_has_that_size() {
    let units: [(&str, &[u64]); 5] = [
        (" Gi", &[1 << 30]),
        ("GiB", &[1 << 30]),
        ("mib", &[1 << 20]),
        ("GB", &[1 << 30, 1_000_000_000]),
        (" K", &[1 << 10, 1000]),
    ];
    for (quarters, spellings) in numbers() {
        for number in spellings {
            for (unit, sizes) in units {
                let help = help(&resource("memory", &format!("{number}{unit}")));
                let offered: Vec<u64> =
                    quoted(&help).into_iter().map(|size| parse_amount("memory", size).unwrap()).collect();
                let meant: Vec<u64> = sizes.iter().map(|size| size * quarters / 4).collect();
                assert_eq!(offered, meant, "{number}{unit}: {help}");
            }
        }
    }
}

#[test]
fn advice_for_a_duration_has_that_length() {
    for (quarters, spellings) in numbers() {
        for number in spellings {
            for (unit, seconds) in
                [("S", 1), (" Minutes", 60), ("h", 3600), (" days", 86_400), ("w", 604_800)]
            {
                let help = help(&spec(&format!("timeout: {number}{unit}")));
                let offered = parse_duration(help.strip_prefix("use ").unwrap()).unwrap();
                assert_eq!(offered.0, quarters * 250 * seconds, "{number}{unit}: {help}");
            }
        }
    }
}

#[test]
fn cpu_is_accepted_or_corrected_in_every_notation() {
    let job = |cpu: &str| parse(resource("cpu", cpu).as_bytes(), "job.yaml").unwrap().job;
    for (quarters, spellings) in numbers() {
        let meant = job(&format!("{}m", quarters * 250));
        for number in spellings {
            if number.contains(',') {
                assert_eq!(job(quoted(&help(&resource("cpu", &number)))[0]), meant, "{number}");
            } else {
                assert_eq!(job(&number), meant, "{number}");
            }
        }
    }
}

#[test]
fn decimal_comma_is_read_whole_in_both_styles_of_yaml() {
    for text in [resource("memory", "1,5Gi"), spec("resources: { memory: 1,5Gi }")] {
        let help = help(&text);
        assert!(help.contains("use `1.5Gi`") && !help.contains("1Mi"), "{help}");
    }
}

#[test]
fn advice_for_an_integer_has_that_value() {
    for (typed, meant) in
        [("1,500", 1500), ("1_000", 1000), ("2.5e3", 2500), ("30e-1", 3), ("2.0", 2), ("0x10", 16)]
    {
        assert_eq!(help(&spec(&format!("count: {typed}"))), format!("use count: {meant}"));
    }
}

#[test]
fn value_without_one_clear_meaning_gets_no_replacement() {
    for typed in ["1,5", "1 2", "1,2,3", "1.000", "-1e3", "-010"] {
        assert_eq!(help(&spec(&format!("count: {typed}"))), "", "{typed}");
    }
    for typed in ["1,500Gi", "50%", "2Ei", "8 Gbit", "1Gi512Mi", "-1GB", "4 pages", "2x4Gi"] {
        assert!(help(&resource("memory", typed)).starts_with("use a size such as"), "{typed}");
    }
    for typed in ["1 0s", "1,500s", "1.5M", "-5 minutes"] {
        assert!(help(&spec(&format!("timeout: {typed}"))).starts_with("use a duration such as"), "{typed}");
    }
    assert!(help(&resource("cpu", "1,000")).starts_with("use a value such as"));
}

#[test]
fn months_are_never_turned_into_minutes() {
    let scheduled = |pattern: &str| format!("{}schedule:\n  {pattern}\n", spec(""));
    for (typed, period) in [("1M", "/P1M"), ("3 months", "/P3M"), ("6mo", "/P6M"), ("1y", "/P1Y")] {
        let advice = help(&scheduled(&format!("every: {typed}")));
        let pattern = quoted(&advice)[0];
        assert!(pattern.starts_with("iso: ") && pattern.ends_with(period), "{advice}");
        assert!(parse(scheduled(pattern).as_bytes(), "job.yaml").is_ok(), "{advice}");

        assert!(help(&spec(&format!("timeout: {typed}"))).starts_with("months and years vary"), "{typed}");
    }
}

#[test]
fn advice_for_a_timestamp_keeps_its_day_and_zone() {
    let advice = |time: &str| help(&format!("{}schedule:\n  every: 1h\n  not_after: \"{time}\"\n", spec("")));
    assert!(advice("2036-12-31").contains("2036-12-31T23:59:59Z"));
    assert!(!advice("2036-12-31T02:00[Asia/Tokyo]").contains("02:00:00Z"));
}
