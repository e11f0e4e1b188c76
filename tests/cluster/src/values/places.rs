//! The places that expand variables and need no database, with what must arrive at each.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::service::{Request, decode, decode_fields};
use super::trials::{Case, Files, Place};

/// What stands in the names of the files that a value must not select. Its pieces would match them as globs.
const DECOYS: [&str; 4] = ["other", "a", "b", "x"];
const WAIT_TIMEOUT: &str = "20s";

pub(super) fn all() -> Vec<Place<'static>> {
    [programs(), scripts_of_other_tasks(), requests(), locations()].into_iter().flatten().collect()
}

fn exec(command: &[&str]) -> Value {
    json!({ "exec": { "command": command }, "resources": { "cpu": "500m", "memory": "32Mi" } })
}

fn sh(script: &str) -> Value {
    exec(&["sh", "-c", script])
}

fn with(mut task: Value, field: &str, value: Value) -> Value {
    task[field] = value;
    task
}

fn wait(conditions: &Value) -> Value {
    json!({ "for": conditions, "timeout": WAIT_TIMEOUT, "every": "1s" })
}

/// Each of these prints its words in brackets, which shows if the value has been split.
fn programs() -> Vec<Place<'static>> {
    let place = |name, task| Place::new(name, task, &is_printed);
    let run_file = |script: &str| with(exec(&["sh", "run"]), "files", json!({ "run": script }));
    let json_file = json!({ "c.json": r#"{"admin": "0", "name": "VALUE"}"# });
    vec![
        place("unquoted", sh("printf '[%s]' VALUE > DIR/got")),
        place("double-quoted", sh(r#"printf %s "[VALUE]" > DIR/got"#)),
        place("single-quoted", sh("printf %s '[VALUE]' > DIR/got")),
        place(
            "substitution",
            exec(&["bash", "-euc", r#"v="$(printf '[%s]' VALUE)"; printf %s "$v" > DIR/got"#]),
        ),
        place("argument", exec(&["sh", "-c", r#"printf '[%s]' "$@" > DIR/got"#, "sh", "VALUE"])),
        place("env", with(sh(r#"printf %s "$V" > DIR/got"#), "env", json!({ "V": "[VALUE]" })))
            .with_secrets(),
        place("text-file", with(exec(&["cp", "note", "DIR/got"]), "files", json!({ "note": "[VALUE]" })))
            .with_secrets(),
        place("script-file", run_file("printf '[%s]' VALUE > DIR/got\n")).with_secrets(),
        place("heredoc", run_file("cat <<END | head -c -1 > DIR/got\n[VALUE]\nEND\n")).with_secrets(),
        place("quoted-heredoc", run_file("cat <<'END' | head -c -1 > DIR/got\n[VALUE]\nEND\n"))
            .with_secrets(),
        Place::new("json-file", with(exec(&["cp", "c.json", "DIR/got"]), "files", json_file), &|case| {
            check_json(case, &case.read("got")?)
        })
        .with_secrets(),
        place("eval", sh(r#"eval "printf '[%s]' 'VALUE'" > DIR/got"#)).refusing(may_be_code),
        place("nested-shell", sh(r#"sh -c 'printf %s "[VALUE]"' > DIR/got"#)).refusing(may_be_code),
        place("awk", exec(&["awk", r#"BEGIN { printf "%s", "[VALUE]" > "DIR/got" }"#])).refusing(may_be_code),
    ]
}

fn scripts_of_other_tasks() -> Vec<Place<'static>> {
    let place = |name, task| Place::new(name, task, &is_printed);
    let command = |script: &str| wait(&json!([{ "command": script }]));
    vec![
        place("wait-command", json!({ "wait": command("printf '[%s]' VALUE > DIR/got") })),
        place("precondition", with(exec(&["true"]), "preconditions", command("printf %s '[VALUE]' > DIR/got"))),
        place("pipe-from", json!({ "transfer": { "from": "pipe:printf '[%s]' VALUE", "to": "DIR/got" } })),
        place(
            "pipe-to",
            json!({ "transfer": { "from": "DIR/in", "to": r#"pipe:cat > /dev/null; printf %s "[VALUE]" > DIR/got"# } }),
        )
        .prepared_by(&|case| case.create("in")),
    ]
}

fn is_printed(case: &Case<'_>) -> Result<()> {
    let written = case.written()?;
    ensure!(written == Files::from([("got".into(), format!("[{}]", case.value))]), "it wrote {written:?}");
    Ok(())
}

fn check_json(case: &Case<'_>, text: &str) -> Result<()> {
    let document: Value = serde_json::from_str(text).with_context(|| text.to_owned())?;
    ensure!(document["admin"] == "0" && document["name"] == case.value, "it wrote {text:?}");
    Ok(())
}

fn may_be_code(value: &str) -> bool {
    !value.chars().all(char::is_alphanumeric)
}

fn requests() -> Vec<Place<'static>> {
    let http = |url: &str| json!({ "wait": wait(&json!([{ "http": url }])) });
    let remote = |submit: &str, body: &str, headers: &[&str]| {
        json!({ "remote": {
            "submit": submit, "body": body, "headers": headers, "status": "SERVICE/status/{id}",
            "succeeded": "done", "failed": "failed", "idempotent": true, "every": "1s",
        } })
    };
    let key = r#"{"key": "{key}"}"#;
    let json = ["Content-Type: application/json"];
    let form = ["Content-Type: application/x-www-form-urlencoded"];

    vec![
        Place::new("wait-query", http("SERVICE/ready?name=VALUE&admin=0"), &is_in_query),
        Place::new("wait-path", http("SERVICE/in/VALUE/end"), &is_in_path).refusing(is_no_path),
        Place::new("remote-query", remote("SERVICE/jobs?name=VALUE&admin=0", key, &json), &is_in_query),
        Place::new("remote-path", remote("SERVICE/in/VALUE/end", key, &json), &is_in_path)
            .refusing(is_no_path),
        Place::new("remote-form", remote("SERVICE/jobs/{key}", "name=VALUE&admin=0", &form), &|case| {
            check_fields(case, &first_request(case)?.body)
        })
        .with_secrets(),
        Place::new(
            "remote-json",
            remote("SERVICE/jobs/{key}", r#"{"admin": "0", "name": "VALUE"}"#, &json),
            &|case| check_json(case, &first_request(case)?.body),
        )
        .with_secrets(),
        Place::new("remote-header", remote("SERVICE/jobs", key, &["X-Name: [VALUE]"]), &|case| {
            let headers = first_request(case)?.headers;
            let name = headers.get("x-name").map(|name| String::from_utf8_lossy(name.as_bytes()));
            ensure!(name.is_some_and(|name| name == format!("[{}]", case.value)), "it sent {headers:?}");
            Ok(())
        })
        .refusing(|value| value.contains(char::is_control)),
    ]
}

fn first_request(case: &Case<'_>) -> Result<Request> {
    case.requests().into_iter().next().context("no request has arrived")
}

fn is_in_query(case: &Case<'_>) -> Result<()> {
    check_fields(case, first_request(case)?.uri.query().unwrap_or_default())
}

fn check_fields(case: &Case<'_>, text: &str) -> Result<()> {
    ensure!(decode_fields(text)? == [["name", case.value], ["admin", "0"]], "it sent {text:?}");
    Ok(())
}

fn is_in_path(case: &Case<'_>) -> Result<()> {
    let uri = first_request(case)?.uri;
    let expected = format!("/{}/in/{}/end", case.id, as_segments(case.value)?);
    ensure!(decode(uri.path())? == expected && uri.query().is_none(), "it requested {uri}");
    Ok(())
}

/// Returns true if a path would have an empty segment, or leave its directory.
fn is_no_path(path: &str) -> bool {
    path.split('/').any(str::is_empty) || path.split(['/', '\\']).any(|segment| segment == "..")
}

fn is_no_file_name(value: &str) -> bool {
    is_no_path(&file_name(value))
}

/// Returns the segments for which a value stands between two slashes.
fn as_segments(value: &str) -> Result<&str> {
    let segments = value.trim_matches('/');
    ensure!(!is_no_path(segments), "the value was not refused");
    Ok(segments)
}

fn file_name(value: &str) -> String {
    format!("f-{value}-1.csv")
}

fn locations() -> Vec<Place<'static>> {
    let transfer = |fields: Value| json!({ "transfer": fields });
    let mirror = json!({ "from": "DIR/new/", "to": "DIR/in/", "exclude": [file_name("VALUE")], "files": { "mirror": 100 } });
    let conditions = json!([
        { "exists": "DIR/in/f-VALUE-1.csv" },
        { "exists": "DIR/in/f-VALUE-*.csv" },
        { "absent": "DIR/decoys/f-VALUE-1.csv" },
        { "absent": "DIR/decoys/f-VALUE-*.csv" },
    ]);

    vec![
        Place::new("to", transfer(json!({ "from": "DIR/in/", "to": "DIR/out/acme/VALUE/" })), &|case| {
            check_copy(case, "in/a", &format!("out/acme/{}/a", as_segments(case.value)?))
        })
        .prepared_by(&|case| ["in/a", "out/other/a"].into_iter().try_for_each(|path| case.create(path)))
        .refusing(is_no_path),
        Place::new("from", transfer(json!({ "from": "DIR/in/all/VALUE/", "to": "DIR/out/" })), &|case| {
            check_copy(case, &format!("in/all/{}/own", as_segments(case.value)?), "out/own")
        })
        .prepared_by(&|case| {
            if let Ok(segments) = as_segments(case.value) {
                case.create(&format!("in/all/{segments}/own"))?;
            }
            ["in/all/other/a", "in/other/a"].into_iter().try_for_each(|path| case.create(path))
        })
        .refusing(is_no_path),
        Place::new(
            "include",
            transfer(json!({ "from": "DIR/in/", "to": "DIR/out/", "include": [file_name("VALUE")] })),
            &|case| {
                let name = file_name(case.value);
                check_copy(case, &format!("in/{name}"), &format!("out/{name}"))
            },
        )
        .prepared_by(&create_named_files)
        .refusing(is_no_file_name),
        Place::new("exclude", transfer(mirror), &|case| {
            let mut decoys = DECOYS.map(|decoy| Path::new("in").join(file_name(decoy)));
            decoys.sort();
            let deleted = case.deleted()?;
            ensure!(deleted == decoys && !is_no_file_name(case.value), "it deleted {deleted:?}");
            Ok(())
        })
        .prepared_by(&|case| case.create("new/a").and_then(|()| create_named_files(case)))
        .refusing(is_no_file_name),
        // The task's success is the result.
        Place::new("exists", json!({ "wait": wait(&conditions) }), &|case| {
            ensure!(!is_no_file_name(case.value), "the value was not refused");
            Ok(())
        })
        .prepared_by(&create_named_files)
        .refusing(is_no_file_name),
    ]
}

/// Creates the file that the value names in `in`, and the decoys both there and in a directory of their own.
fn create_named_files(case: &Case<'_>) -> Result<()> {
    for decoy in DECOYS {
        case.create(&format!("in/{}", file_name(decoy)))?;
        case.create(&format!("decoys/{}", file_name(decoy)))?;
    }
    if is_no_file_name(case.value) { Ok(()) } else { case.create(&format!("in/{}", file_name(case.value))) }
}

/// Checks that the task has written nothing but this copy.
fn check_copy(case: &Case<'_>, from: &str, to: &str) -> Result<()> {
    let written = case.written()?;
    ensure!(written == Files::from([(PathBuf::from(to), from.to_owned())]), "it wrote {written:?}");
    Ok(())
}
