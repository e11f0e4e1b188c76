//! Tests of `berth import`, which converts crontabs and Chronos jobs into job specs.
//!
//! A difference that needs a human decision *blocks* a spec: it becomes an item of a `todo` list, which makes
//! the spec invalid until it is removed. A lesser one becomes a `# Note:`. Jobs get the prefix `old-`.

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

/// Imports one Chronos job, named `a`, whose command defaults to `x`.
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
    assert_contains(&chronos_file(&job.to_string()), &["\"old-a\"", "- \"mem:", "kind: Chronos ignores"]);
}

#[test]
fn wrongly_typed_values_do_not_panic() {
    /// Returns the JSON pointers of a value and of everything inside it.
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

/// `A b` and `a.b` both map to `a-b`, which the first one gets. A child of the second must not end up
/// depending on the first.
#[test]
fn name_collision_never_changes_upstream_job() {
    let job = |name: &str, parents: &[&str]| json!({ "name": name, "command": "x", "parents": parents });
    let jobs = json!([job("A b", &[]), job("a.b", &[]), job("wrong", &["a.b"]), job("right", &["A b"])]);
    assert_contains(&chronos_file(&jobs.to_string()), &["wrong: no spec", "\"old-right\""]);
}

#[test]
fn crontab_variables_reach_the_command() {
    let spec = crontab("APP=/opt/shop\nRAW=${APP}\nLOGNAME=x\n0 4 * * * du -s $APP/var $(date +\\%F)");
    insta::assert_snapshot!("crontab", spec);
    assert_converted(&spec, &[r#""APP": "/opt/shop""#, r#""PATH": "/usr/bin:/bin""#]);
}

#[test]
fn crontab_settings_are_converted() {
    for (text, expected) in [
        ("RANDOM_DELAY=5\n@daily /bin/x", "jitter: 5m"),
        ("MAILTO=\"\"\n@daily /bin/x", "notify: []"),
        ("CRON_TZ=Asia/Tokyo\n@daily /bin/x", r#"timezone: "Asia/Tokyo""#),
        ("TZ=Asia/Tokyo\n@daily /bin/x", r#""TZ": "Asia/Tokyo""#),
        ("SHELL=/bin/bash\n@daily /bin/x", r#"["/bin/bash", "-c", "/bin/x"]"#),
        ("HOME=/opt\n@daily ./x ~/y", r#""cd \"$HOME\" && exec \"$@\"", "sh", "/bin/sh", "-c", "./x ~/y"]"#),
        ("MAILTO=ops@localhost\n@daily /bin/x", r#"owner: "ops@localhost""#),
        ("@daily php /opt/app/cron.php", "old-cron"),
        ("@daily php8.2 /usr/local/bin/composer update", "composer update"),
        ("@daily bundle exec rake", "old-bundle"),
        ("@daily cat%a", r#""stdin": { text: "a\n""#),
        ("@daily cd /opt && cat a", "old-cat"),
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
        (
            "0 4 * * * tar cf - /var/log/apt | gzip > /data/logs.tgz",
            "the host's /data/logs.tgz, /var/log/apt:",
        ),
        ("APP=/srv/app\nDB=localhost\n@daily du $APP", "the host's /srv/app, localhost:"),
        ("@daily docker system prune", "docker"),
        ("MLS_LEVEL=SystemHigh\n@daily /bin/x", "MLS_LEVEL"),
        ("RANDOM_DELAY=soon\n@daily /bin/x", "RANDOM_DELAY"),
        ("@daily rm -rf $HOME/cache", "HOME"),
        ("@daily rm -rf /var/cache/$LOGNAME", "LOGNAME"),
        ("@daily rm -rf cache", "the path cache"),
        ("@daily /bin/x &", "&"),
        ("@daily /usr/bin/flock -n /tmp/lock /bin/x", "flock"),
        ("@daily -n /bin/x", "-n"),
        ("0 0 2 * * * /bin/x", "*"),
    ] {
        assert_blocked(&crontab(text), what);
    }
}

#[test]
fn setting_blocks_every_crontab_entry_that_it_applies_to() {
    let specs =
        import_file("crontab - --timezone UTC --user-column", "@daily app a\nMLS_LEVEL=a\n@daily app b");

    // Both entries run as `app`, but only the second comes after the setting.
    assert_eq!(["user app", "MLS_LEVEL: "].map(|what| specs.matches(what).count()), [2, 1], "{specs}");
}

#[test]
fn user_column_is_decided_for_the_whole_file() {
    let doubtful =
        ["appuser $APP/bin/backup", "appuser report --all", "node worker.js", "_apt tidy", "j.doe ./x"];
    for command in doubtful {
        let specs = crontab(&format!("APP=/opt/app\n@daily {command}\n@daily deploy /usr/bin/id"));
        let user = command.split(' ').next().unwrap();
        assert_blocked(&specs, &format!("{user}: it may be a user name"));
    }

    assert_blocked(
        &crontab("APP=/opt/app\n@daily appuser $APP/bin/backup"),
        "appuser: it may be a user name",
    );
    assert!(!crontab("@daily report --all\n@daily node worker.js").contains("--user-column"));
}

#[test]
fn crontab_gives_the_same_specs_however_it_was_saved() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("tab");
    let arguments = format!("crontab {} --timezone UTC", path.display());

    for text in ["# nightly\n0 2 * * * /bin/a\n@daily /bin/b\n", "0 2 * * * /bin/a\nB=1\n@daily /bin/b"] {
        let expected = import_file(&arguments, text);
        assert_eq!(expected.matches("\napiVersion").count(), 2, "{expected}");

        for line_end in ["\n", "\r\n", "\r"] {
            let saved = format!("\u{feff}{}", text.replace('\n', line_end));
            let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [saved.into_bytes(), utf16] {
                std::fs::write(&path, &bytes).unwrap();
                let read = command(&arguments).files().read().unwrap();
                assert_eq!(import_file(&arguments, &read), expected, "{bytes:?}");
            }
        }
    }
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
        (json!({ "schedule": "R//PT1H", "epsilon": "PT30M" }), "# Note: epsilon"),
        (json!({ "schedule": "R/2026-01-01/P1D", "epsilon": "PT60S" }), r#"{ iso: "R/2026-01-01/P1D" }"#),
        (json!({ "schedule": "R//PT1H", "concurrent": "true" }), "concurrency: unlimited"),
        (json!({ "shell": "false", "arguments": ["a b"] }), r#"["x", "a b"]"#),
        (json!({ "command": "x $A", "environmentVariables": [pair("1"), pair("2")] }), r#""A": "1""#),
        (json!({ "disk": 256, "async": true }), "# Note: disk 256"),
        (json!({ "description": "text" }), "\ndescription: \"text\""),
        (json!({ "owner": "a@b.org", "ownerName": "Ann" }), "\nowner: \"Ann <a@b.org>\""),
        (json!({ "owner": "a@b.org" }), "# Note: owner: no email"),
        (json!({ "maxCompletionTime": 600 }), "timeout: 10m"),
        (json!({ "execute_now": true }), "# Note: execute_now: Chronos ignores"),
        // The first attempt plus four retries.
        (json!({ "retries": "4" }), "max_attempts: 5"),
        (json!({ "schedule": "R3//PT1H" }), "count: 3"),
        // `catch_up: latest` is the default, which a spec omits.
        (json!({ "schedule": "R/2026-01-01/P1D" }), r#"schedule: { iso: "R/2026-01-01/P1D" }"#),
        (json!({ "command": "x $HOST $MESOS_SANDBOX" }), r#""HOST": "${node.name}""#),
        (json!({ "uris": ["https://example.org/a.tgz"] }), "&& tar -xf ./a.tgz && exec"),
        (json!({ "constraints": [["rack", "LIKE", "a|b"]] }), "rack in (a, b)"),
        (json!({ "constraints": [["hostname", "UNLIKE", "db.local"]] }), "name != db.local"),
        (json!({ "container": { "image": "i", "network": "HOST" } }), "\n    network: host"),
        (json!({ "container": { "image": "i", "forcePullImage": true } }), "# Note: host network"),
        (json!({ "container": { "image": "i" }, "command": "/app/x $A", "runAsUser": "root" }), "/app/x"),
    ] {
        assert_converted(&chronos(job), &[expected]);
    }
}

#[test]
fn chronos_differences_block_the_spec() {
    for (job, what) in [
        (json!({ "taskInfoData": "a" }), "taskInfoData"),
        (json!({ "container": { "image": "i", "newField": 1 } }), "container.newField"),
        (json!({ "runAsUser": "etl" }), "runAsUser"),
        (json!({ "shell": false, "arguments": ["/srv/a b"] }), "the host's /srv/a b:"),
        (json!({ "container": { "image": "i" }, "command": "curl localhost" }), "the host's localhost"),
        (json!({ "container": { "image": "i" }, "command": "cd $MESOS_SANDBOX" }), "MESOS_SANDBOX"),
        (json!({ "container": { "image": "i" }, "uris": ["https://example.org/a"] }), "uris ["),
        (json!({ "uris": ["https://ann:hunter2@example.org/a"] }), "uris: "),
        (json!({ "constraints": [["rack", "LIKE", "a.*"]] }), "constraints [["),
        (json!({ "arguments": ["--dry-run"] }), "arguments"),
        (json!({ "command": "https://example.org/job.sh" }), "the URL"),
        (json!({ "command": "$JAVA_HOME/bin/java" }), "JAVA_HOME"),
    ] {
        assert_blocked(&chronos(job), what);
    }
}

/// Parents that all descend from one scheduled job are matched by that job's run (`same_run`). With several
/// or unknown origins, the child uses each parent's `latest` run.
#[test]
fn join_depends_on_the_ancestors() {
    let import_child = |parents: &[&str]| {
        let jobs = json!([
            { "name": "top", "command": "x", "schedule": "R//PT1H" },
            { "name": "other", "command": "x", "schedule": "R//PT2H" },
            { "name": "slow", "command": "x", "parents": ["top"] },
            { "name": "fast", "command": "x", "parents": ["top"] },
            { "name": "mixed", "command": "x", "parents": ["top", "other"] },
            { "name": "soft", "command": "x", "parents": ["top"], "softError": true },
            { "name": "end", "command": "x", "parents": parents },
        ]);
        chronos_file(&jobs.to_string()).split_once("# Imported from end").unwrap().1.to_owned()
    };

    assert_converted(&import_child(&["slow", "fast"]), &["], join: same_run"]);
    assert_converted(&import_child(&["top", "slow"]), &["], join: same_run"]);
    assert_converted(&import_child(&["slow", "mixed"]), &["], join: latest"]);
    assert_converted(&import_child(&["slow", "absent"]), &["], join: latest", "# Note: ancestors"]);
    assert_converted(&import_child(&["soft"]), &["on: ended"]);
    assert_blocked(&import_child(&["soft", "slow"]), "the parent soft");
}

#[test]
fn time_zones_have_their_meaning_in_java() {
    for (zone, expected) in [
        ("PST", r#"T18:32:00/P1D", timezone: "America/Los_Angeles""#),
        ("BST", r#"timezone: "Asia/Dhaka""#),
        ("Asia/Tokyo", r#"timezone: "Asia/Tokyo""#),
        ("GMT+8", r#"T18:32:00+08:00/P1D" }"#),
        ("GMT-0330", r#"T18:32:00-03:30/P1D" }"#),
        ("CEST", "# Note: scheduleTimeZone CEST: Java reads it as UTC"),
    ] {
        let job = json!({ "schedule": "R/2026-01-10T18:32:00Z/P1D", "scheduleTimeZone": zone });
        assert_converted(&chronos(job), &[expected]);
    }
}

#[test]
fn omitted_schedule_is_kept_as_a_comment() {
    for (job, comment) in [
        (json!({ "schedule": "R/2026-01-01/P1D", "disabled": "true" }), r#""iso":"R/2026-01-01/P1D""#),
        (json!({ "parents": ["b"], "disabled": true }), r#"omits `after: {"jobs":["old-b"]"#),
        (json!({ "schedule": "R1//PT24H", "epsilon": "PT5M" }), "# Note: schedule R1//PT24H"),
        (json!({ "schedule": "R0/2026-01-01/P1D", "scheduleTimeZone": "PST" }), "# Note: schedule R0/"),
        (json!({ "schedule": "R//PT1H", "parents": ["b"] }), "# Note: schedule \"R//PT1H\""),
    ] {
        let spec = chronos(job);
        assert_converted(&spec, &[comment]);
        assert!(!spec.contains("\nschedule:"), "{spec}");
    }
}

#[test]
fn secret_becomes_a_reference() {
    let spec = crontab("DB_PASSWORD=hunter2\n@daily /bin/x");
    assert_converted(&spec, &["${secrets.old-x/DB_PASSWORD}", "berth secret set old-x/DB_PASSWORD"]);
    assert!(!spec.contains("hunter2"), "{spec}");
}
