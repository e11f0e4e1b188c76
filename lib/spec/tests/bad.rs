//! Snapshot tests of the diagnostics for each invalid spec in `bad/`.
//!
//! A file is named after the code that it provokes, such as `e727` for E727. The argument of `render` turns
//! colors on or off.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::fs;
use std::path::PathBuf;

use berth_spec::{Severity, parse};

fn files(dir: &str) -> Vec<PathBuf> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests").join(dir);
    let mut files: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn name(path: &std::path::Path) -> String {
    path.file_name().unwrap().to_string_lossy().into_owned()
}

#[test]
fn bad_files_match_snapshots() {
    for path in files("bad") {
        let name = name(&path);
        let report = parse(&fs::read(&path).unwrap(), &name).map(|parsed| parsed.job).expect_err(&name);
        insta::assert_snapshot!(name, report.render(false));
    }
}

#[test]
fn bad_files_report_the_code_in_their_name() {
    for path in files("bad") {
        let name = name(&path);
        let report = parse(&fs::read(&path).unwrap(), &name).map(|parsed| parsed.job).expect_err(&name);
        let Some(code) = name.strip_prefix('e').and_then(|rest| rest.get(..3)) else { continue };

        // These two files test the report itself, with many errors at once and with unprintable characters.
        // Their diagnostics have other codes.
        if matches!(code, "706" | "954") {
            continue;
        }
        let code = format!("E{code}");
        assert!(
            report.diagnostics.iter().any(|diagnostic| diagnostic.code.as_str() == code),
            "{name}: {code}"
        );
    }
}

#[test]
fn diagnostics_are_sorted_and_unique() {
    for path in files("bad") {
        let name = name(&path);
        let report = parse(&fs::read(&path).unwrap(), &name).map(|parsed| parsed.job).expect_err(&name);
        let keys: Vec<_> = report.diagnostics.iter().map(|d| (d.span, d.code, d.message.clone())).collect();
        assert!(keys.is_sorted_by(|a, b| a < b), "{name}: {keys:#?}");
        assert!(report.has_errors());
    }
}

#[test]
fn messages_do_not_leak_internals() {
    for path in files("bad") {
        let name = name(&path);
        let text =
            parse(&fs::read(&path).unwrap(), &name).map(|parsed| parsed.job).expect_err(&name).render(false);
        for internal in ["while parsing", "while scanning", "Some(", "None", "invalid digit", "simple key"] {
            assert!(!text.contains(internal), "{name}: {internal}\n{text}");
        }
        assert!(!text.chars().any(|c| c.is_control() && c != '\n'), "{name}: a control character\n{text:?}");
    }
}

#[test]
fn options_that_cannot_apply_to_control_tasks_or_semaphores_are_rejected() {
    for (fields, expected) in [
        ("approval: {}, resources: { cpu: 1 }", "resources: cannot be used with `approval`"),
        ("approval: { on_timeout: skip }", "requires the task to set `timeout`"),
        ("approval: {}, retry: { max_attempts: 2 }", "`berth run retry` asks again"),
        ("approval: { message: '${secrets.key}' }", "secret"),
        ("job: { name: b }, semaphores: [db]", "semaphores: cannot be used with `job`"),
        ("job: { name: b, params: { dir: '${run.dir}' } }", "available only on a node"),
        ("job: { name: b }, retry: { max_attempts: 2, on: [3] }", "never ends with `3`"),
        ("job: { name: b }, count: 10001", "at most 10000"),
        ("job: { name: a }", "cannot run itself"),
        ("fake: {}, semaphores: [lock]", "the run already holds `lock`"),
    ] {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: a\nsemaphores: lock\ntasks: [{{ name: t, {fields} }}]"
        );
        let report = parse(text.as_bytes(), "a").map(|parsed| parsed.job).expect_err(fields);
        assert!(
            report.diagnostics.iter().any(|error| error.message.contains(expected)),
            "{}",
            report.render(false)
        );
    }
}

#[test]
fn secrets_are_masked() {
    let path = files("bad").into_iter().find(|path| name(path).starts_with("e727")).unwrap();
    let report = parse(&fs::read(&path).unwrap(), "e727").map(|parsed| parsed.job).unwrap_err();

    // The file has literal secrets in `DB_PASSWORD`, `UPLOAD`, `DEPLOY_KEY` and `OTHER_SECRET`.
    assert_eq!(report.count(Severity::Warning), 4);
    let text = format!("{}{}", report.render(true), report.to_json());
    for secret in ["hunter2", "AKIAABC", "OPENSSH"] {
        assert!(!text.contains(secret), "{secret}");
    }
}

#[test]
fn json_report_matches_snapshot() {
    let path = files("bad").into_iter().find(|path| name(path).starts_with("e706")).unwrap();
    let report = parse(&fs::read(&path).unwrap(), "job.yaml").map(|parsed| parsed.job).unwrap_err();
    insta::assert_snapshot!("e706_json", serde_json::to_string_pretty(&report.to_json()).unwrap());
}

#[test]
fn good_files_parse() {
    for path in files("good") {
        let name = name(&path);
        match parse(&fs::read(&path).unwrap(), &name) {
            Ok(parsed) => insta::assert_snapshot!(format!("good_{name}"), berth_spec::to_yaml(&parsed.job)),
            Err(report) => panic!("{}", report.render(false)),
        }
    }
}

#[test]
fn on_disconnect_accepts_only_documented_values() {
    let text = "apiVersion: berth/v1\nkind: Job\nname: j\ntasks:\n  - name: a\n    exec: { command: [x] }\n    on_disconnect: ";
    let warnings = |word: &str| {
        let parsed =
            parse(format!("{text}{word}\n").as_bytes(), "job.yaml").unwrap_or_else(|_| panic!("{word}"));
        parsed.warnings.iter().map(|diagnostic| diagnostic.code.as_str()).collect::<Vec<_>>()
    };
    assert!(parse(format!("{text}keep\n").as_bytes(), "job.yaml").is_err());
    assert!(warnings("keep_running").is_empty());
    assert_eq!(warnings("replace"), Vec::<&str>::new());
}

fn job_with(fields: &str) -> String {
    format!(
        "apiVersion: berth/v1\nkind: Job\nname: a\n{fields}\ntasks: [{{ name: t, exec: {{ command: [x] }} }}]\n"
    )
}

#[test]
fn run_limit_in_a_trigger_points_to_the_job_field() {
    for trigger in ["schedule: { every: 1h", "events: { names: order"] {
        for key in ["max_parallel", "max_active_runs", "max_runs"] {
            let text = job_with(&format!("{trigger}, {key}: 2 }}"));
            let report = parse(text.as_bytes(), "job.yaml").unwrap_err().render(false);
            assert!(report.contains("set `concurrency: {"), "{report}");
        }
    }
}

#[test]
fn allow_gaps_requires_a_window_join() {
    for join in ["", ", join: same_run", ", join: latest"] {
        let text = job_with(&format!("after: {{ jobs: [b], allow_gaps: true{join} }}"));
        let report = parse(text.as_bytes(), "job.yaml").unwrap_err().render(false);
        assert!(report.contains("after.allow_gaps: cannot be used with `join: "), "{report}");
    }
    let text = job_with("schedule: { every: 1h }\nafter: { jobs: [b], allow_gaps: true }");
    assert!(parse(text.as_bytes(), "job.yaml").is_ok());
}

#[test]
fn limits_that_have_an_effect_cause_no_warning() {
    let text = job_with(
        "concurrency: { limit: 3, overlap: buffer_all }\nschedule: { every: 1h, catch_up: { policy: skip, window: 1m } }",
    );
    assert!(parse(text.as_bytes(), "job.yaml").unwrap().warnings.is_empty());
}

#[test]
fn warns_about_suspicious_schedules() {
    let text = "\
apiVersion: berth/v1
kind: Job
name: orders
schedule:
  cron: 0 2 */2 * MON
  iso: R/2026-01-31T02:00:00+05:00/P1M
  timezone: Europe/Berlin
  catch_up: { policy: latest, max: 3 }
tasks: [{ name: load, exec: { command: [x] } }]
";
    let parsed = parse(text.as_bytes(), "job.yaml").unwrap();
    insta::assert_snapshot!("warnings_of_a_schedule", parsed.report([]).render(false));
}

#[test]
fn overlap_that_discards_missed_times_warns() {
    // `expected` is the number of warnings. `catch_up: all` requests a run for every missed time, which is
    // pointless if the overlap policy then skips or cancels those runs.
    for (rules, concurrency, expected) in [
        ("catch_up: all", "{ overlap: skip }", 1),
        ("catch_up: { policy: all, window: 7d }", "{ overlap: cancel_other }", 1),
        ("catch_up: all", "{ overlap: buffer_all }", 0),
        ("catch_up: latest", "{ overlap: skip }", 0),
        ("catch_up: all", "2", 0),
    ] {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: orders\nschedule: {{ every: 1h, {rules} }}\n\
             concurrency: {concurrency}\ntasks: [{{ name: load, exec: {{ command: [x] }} }}]\n"
        );
        let warnings = parse(text.as_bytes(), "job.yaml").unwrap().warnings;
        assert_eq!(warnings.len(), expected, "{rules}: {warnings:?}");
        assert!(warnings.iter().all(|warning| warning.message.contains("missed times")), "{warnings:?}");
    }
}

#[test]
fn azure_locations_get_their_equivalent_and_show_no_secret() {
    for (location, equivalent) in [
        ("https://a.blob.core.windows.net/raw/?sig=SECRET&sv=1", "`az://a/raw/`"),
        ("AccountKey=SECRET;AccountName=a", "`az://a/CONTAINER/PATH`"),
        ("abfss://raw@a.dfs.core.windows.net/x/", "`az://a/raw/x/`"),
    ] {
        for program in [
            format!("transfer: {{ from: '{location}', to: /out/ }}"),
            format!("transfer: {{ from: /in/, to: '{location}' }}"),
            format!("wait: {{ exists: '{location}' }}"),
        ] {
            let spec =
                format!("apiVersion: berth/v1\nkind: Job\nname: j\ntasks:\n  - name: t\n    {program}\n");
            let report = parse(spec.as_bytes(), "job.yaml").map(|parsed| parsed.job).unwrap_err();

            let shown = format!("{} {}", report.render(false), report.to_json());
            assert!(shown.contains("`berth connection set a --account a`"), "{shown}");
            assert!(shown.contains(equivalent) && !shown.contains("SECRET"), "{shown}");
        }
    }
}
