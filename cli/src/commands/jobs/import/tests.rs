use clap::Parser as _;
use serde_json::{Value, json};

use super::Import;
use super::outcome::check;
use crate::commands::cli::{Cli, Command, split_args};

const CHRONOS: &str = include_str!("../../../../../examples/import/chronos.json");

/// Returns the converted specs, or the errors. Asserts that a spec is valid if and only if it has no `todo`
/// list, and that it parses back to the same job without that list.
fn import_file(arguments: &str, text: &str) -> String {
    let import = command(&format!("{arguments} --prefix old-"));
    let outcomes = match import.drafts(text) {
        Ok(drafts) => check(drafts, import.files()),
        Err(failure) => return failure.render(false),
    };
    let texts = outcomes.iter().map(|outcome| {
        let Some(spec) = outcome.spec() else { return outcome.summary(import.files()) };
        assert_eq!(berth_spec::parse(spec.as_bytes(), "spec").is_ok(), outcome.is_complete(), "{spec}");
        let resolved = &spec[spec.find("\napiVersion").unwrap()..];
        assert_eq!(Some(berth_spec::parse(resolved.as_bytes(), "spec").unwrap().job), outcome.job);
        spec
    });
    texts.collect::<Vec<String>>().join("\n")
}

fn command(arguments: &str) -> Import {
    match Cli::parse_from(split_args(&format!("berth import {arguments} --tenant acme"))).command {
        Command::Import(import) => import,
        other => panic!("{other:?}"),
    }
}

fn crontab(text: &str) -> String {
    import_file("crontab - --timezone Europe/Berlin", text)
}

fn chronos_file(text: &str) -> String {
    import_file("chronos file", text)
}

fn chronos(mut job: Value) -> String {
    job["name"] = json!("a");
    job["command"] = job.get("command").cloned().unwrap_or(json!("x"));
    chronos_file(&job.to_string())
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} in:\n{text}");
}

/// Asserts that the spec can be applied and contains all `parts`.
#[track_caller]
fn assert_converted(spec: &str, parts: &[&str]) {
    assert!(spec.contains("\napiVersion") && !spec.contains("\ntodo:"), "{spec}");
    assert_contains(spec, parts);
}

/// Asserts that the spec's `todo` list has an item that starts with `what`.
#[track_caller]
fn assert_blocked(spec: &str, what: &str) {
    assert_contains(spec, &["\ntodo:\n", &format!("\n  - \"{what}")]);
}

#[test]
fn converts_example() {
    insta::assert_snapshot!("chronos", chronos_file(CHRONOS));
}

#[test]
fn reports_why_a_job_cannot_be_converted() {
    for (text, reason) in [
        ("[1]", "no `name`"),
        (r#"{"name": "a"}"#, "neither a `command`"),
        (r#"[{"name": "a b", "command": "x"}, {"name": "A.B"}]"#, "maps to the name `a-b`"),
    ] {
        assert_contains(&chronos_file(text), &[reason]);
    }
}

#[test]
fn unknown_fields_are_reported_and_escaped() {
    let job = json!({ "name": "../a", "command": "x", "mem": "much", "new\nkind": { "a": 1, "b": 0 } });
    assert_contains(&chronos_file(&job.to_string()), &["\"old-a\"", "- \"mem:", "kind.a:"]);
}

#[test]
fn disabled_job_has_no_schedule() {
    let job = |disabled| json!({ "name": "a", "command": "x", "schedule": "R//PT1H", "disabled": disabled });
    assert_contains(&chronos_file(&job(false).to_string()), &["\nschedule:"]);
    assert_contains(&chronos_file(&job(true).to_string()), &["# Note: disabled"]);
}

#[test]
fn wrongly_typed_values_do_not_panic() {
    fn pointers(value: &Value, at: String) -> Vec<String> {
        let fields = value.as_object().into_iter().flatten().map(|(name, inner)| (name.clone(), inner));
        let items = (0..).map(|index: u32| index.to_string()).zip(value.as_array().into_iter().flatten());
        let within = fields.chain(items).flat_map(|(name, inner)| pointers(inner, format!("{at}/{name}")));
        within.chain([at.clone()]).collect()
    }
    let whole: Value = serde_json::from_str(CHRONOS).unwrap();
    for pointer in pointers(&whole, String::new()) {
        for invalid in [json!(u64::MAX), json!("ü${/\n"), json!([[]])] {
            let mut changed = whole.clone();
            *changed.pointer_mut(&pointer).unwrap() = invalid;
            chronos_file(&changed.to_string());
        }
    }
}

#[test]
fn name_collision_never_changes_upstream_job() {
    let job = |name: &str, parents: &[&str]| json!({ "name": name, "command": "x", "parents": parents });
    let jobs = json!([job("A b", &[]), job("a.b", &[]), job("wrong", &["a.b"]), job("right", &["A b"])]);
    assert_contains(&chronos_file(&jobs.to_string()), &["wrong: no spec", "\"old-right\""]);
}

#[test]
fn reports_implicit_chronos_features() {
    let job = r#"{"name": "a", "command": "x $HOST", "arguments": ["$CHRONOS_JOB_NAME"],
        "container": {"image": "x"}, "disabled": "true", "schedule": "R//PT1H"}"#;
    assert_contains(&chronos_file(job), &["- \"HOST", "- \"CHRONOS_JOB", "host network", "is disabled"]);
}

#[test]
fn crontab_variables_reach_the_command() {
    let spec = crontab("APP=/srv/shop\nRAW=${APP}\nLOGNAME=x\n0 4 * * * du -s $APP/var $(date +\\%F)");
    insta::assert_snapshot!("crontab", spec);
    assert_converted(&spec, &[r#""APP": "/srv/shop""#, r#""PATH": "/usr/bin:/bin""#]);
}

#[test]
fn crontab_settings_are_converted() {
    for (text, expected) in [
        ("RANDOM_DELAY=5\n@daily /bin/x", "jitter: 5m"),
        ("MAILTO=\"\"\n@daily /bin/x", "notify: []"),
        ("CRON_TZ=Asia/Tokyo\n@daily /bin/x", r#"timezone: "Asia/Tokyo""#),
        ("TZ=Asia/Tokyo\n@daily /bin/x", r#""TZ": "Asia/Tokyo""#),
        ("SHELL=/bin/bash\n@daily /bin/x", r#"["/bin/bash", "-c", "/bin/x"]"#),
        ("HOME=/srv\n@daily ./x ~/y", r#""cd \"$HOME\" && exec \"$@\"", "sh", "/bin/sh", "-c", "./x ~/y"]"#),
        ("@daily cat%a", r#""stdin": { text: "a\n""#),
        ("@daily cd /srv && cat a", "old-cat"),
        ("@daily cat /etc/hostname", "old-cat"),
    ] {
        assert_converted(&crontab(text), &[expected]);
    }
}

#[test]
fn crontab_differences_block_the_spec() {
    for (text, what) in [
        (
            "*/5 * * * * deploy /usr/bin/id",
            "deploy: it may be a user name rather than a program; if so, import the file with --user-column",
        ),
        ("@daily www-data php /srv/cron.php", "www-data: it may be a user name"),
        ("@daily root /bin/x", "user root"),
        ("@daily sudo /bin/x", "sudo"),
        ("MAILTO=ops\n@daily /bin/x", "MAILTO"),
        ("MLS_LEVEL=SystemHigh\n@daily /bin/x", "MLS_LEVEL"),
        ("RANDOM_DELAY=soon\n@daily /bin/x", "RANDOM_DELAY"),
        ("DB_PASSWORD=hunter2\n@daily /bin/x", "DB_PASSWORD"),
        ("@daily rm -rf $HOME/cache", "HOME"),
        ("@daily rm -rf /var/cache/$LOGNAME", "LOGNAME"),
        ("@daily rm -rf cache", "the path cache"),
        ("@daily /bin/x &", "&"),
        ("@daily /usr/bin/flock -n /tmp/lock /bin/x", "flock"),
        ("@daily -n /bin/x", "-n"),
        ("0 0 2 * * * /bin/x", "*"),
    ] {
        let spec = crontab(text);
        assert_blocked(&spec, what);
        assert!(!spec.contains("hunter2"), "{spec}");
    }
}

#[test]
fn setting_blocks_every_crontab_entry_that_it_applies_to() {
    let specs =
        import_file("crontab - --timezone UTC --user-column", "@daily app a\nMAILTO=ops\n@daily app b");
    assert_eq!(["user app", "MAILTO: "].map(|what| specs.matches(what).count()), [2, 1], "{specs}");
}

#[test]
fn crontab_jobs_are_named_after_file_and_program() {
    let line = "@daily root if [ -x /usr/bin/tidy ]; then /usr/bin/tidy; fi";
    for file in ["mail", "web"] {
        let spec = import_file(&format!("crontab /etc/cron.d/{file} --timezone UTC"), line);
        assert_contains(&spec, &[&format!("\nname: \"old-{file}-tidy\"")]);
    }
}

#[test]
fn existing_files_are_never_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let import = command(&format!("crontab - --timezone UTC --dir {}/new", dir.path().display()));
    let outcomes = check(import.drafts("@daily backup\n@daily sweep").unwrap(), import.files());
    let specs = || outcomes.iter().map(|outcome| (outcome.job.as_ref().unwrap(), outcome.spec().unwrap()));
    import.files().write(specs()).unwrap();
    let first = dir.path().join("new/backup.yaml");
    std::fs::remove_file(&first).unwrap();
    let text = import.files().write(specs()).unwrap_err().render(false);
    assert!(text.contains("sweep.yaml` already exists; nothing was written") && !first.exists(), "{text}");
}

#[test]
fn chronos_settings_are_converted() {
    let pair = |value| json!({ "name": "A", "value": value });
    for (job, expected) in [
        (json!({ "schedule": "R//PT1H", "epsilon": "PT30M" }), "catch_up: { policy: latest, window: 30m }"),
        (json!({ "schedule": "R//PT1H", "concurrent": "true" }), "concurrency: unlimited"),
        (json!({ "shell": "false", "arguments": ["a b"] }), r#"["x", "a b"]"#),
        (json!({ "command": "x $A", "environmentVariables": [pair("1"), pair("2")] }), r#""A": "1""#),
        (json!({ "description": "text", "disk": 256 }), "# Note: disk"),
    ] {
        assert_converted(&chronos(job), &[expected]);
    }
}

#[test]
fn chronos_differences_block_the_spec() {
    for (job, what) in [
        (json!({ "newField": 1 }), "newField"),
        (json!({ "runAsUser": "etl" }), "runAsUser"),
        (json!({ "arguments": ["--dry-run"] }), "arguments"),
        (json!({ "command": "https://example.org/job.sh" }), "the URL"),
        (json!({ "command": "$JAVA_HOME/bin/java" }), "JAVA_HOME"),
        (json!({ "schedule": "R1//PT1H" }), "the schedule's empty start time"),
        (json!({ "schedule": "R//PT1H", "parents": ["b"] }), "schedule"),
    ] {
        assert_blocked(&chronos(job), what);
    }
    let jobs = r#"[{"name": "a", "command": "x", "softError": true}, {"name": "b", "command": "x", "parents": ["a"]}]"#;
    assert_blocked(&chronos_file(jobs), "the parent a");
}
