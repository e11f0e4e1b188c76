//! Says for each task field, on each kind of task, whether it is honored or rejected. None may be silently ignored.
//!
//! A field counts as honored if it changes the job that the servers get. Before you list it as such, check that whatever
//! carries out that kind of task reads it. If not, reject it in `berth_types::job_spec::rules`.

use std::collections::BTreeSet;

use berth_types::job_spec::JobSpec;

use super::TaskFields;
use crate::reader::object::{Object, Presence};

/// Each kind of task with an example, in the order of the columns of [`FIELDS`].
const KINDS: [(&str, &str); 14] = [
    ("exec", "{ command: [x] }"),
    ("python", "{ code: pass }"),
    ("container", "{ image: i }"),
    ("transfer", "{ from: /a, to: /b }"),
    ("wait", "/a"),
    ("remote", "{ kind: livy, url: 'https://livy', body: '{}' }"),
    ("sql", "{ connection: db, run: SELECT 1 }"),
    ("duckdb", "{ inputs: { t: /a.csv }, query: FROM t, output: /b.csv }"),
    ("wait_for_run", "other"),
    ("delay", "1m"),
    ("approval", "{}"),
    ("job", "{ name: other }"),
    ("notify", "{ channel: ops, text: done }"),
    ("tasks", "[{ name: member, delay: 1m }]"),
];

/// The columns are the result for each kind, the field, a value, and the other fields that it needs.
///
/// `y` means honored, and `-` rejected. The kinds are grouped like this:
/// `exec python container | transfer wait remote sql | duckdb | wait_for_run delay approval job notify | tasks`.
const FIELDS: &[(&str, &str, &str, &str)] = &[
    ("yyy yyyy y yyyyy y", "after", "[first]", ""),
    ("yyy yyyy y yyyyy y", "trigger_rule", "all_done", "after: [first]"),
    ("yyy yyyy y yyyyy y", "if", "run.day == 1", ""),
    ("yyy yyyy y yyyyy y", "allow_failure", "true", ""),
    ("yyy yyyy - yyyyy y", "fail_fast", "true", "count: 2"),
    ("yyy yyyy - yyyyy -", "setup", "true", ""),
    ("yyy y-yy - ----- -", "skip_exit_codes", "3", ""),
    ("yyy yyyy - yyyyy y", "count", "2", ""),
    ("yyy yyyy - yyyyy y", "for_each", "[a, b]", ""),
    ("yyy yyyy - yyyyy y", "max_parallel", "1", "count: 2"),
    ("yyy yyyy y ----- -", "semaphores", "[db]", ""),
    ("yyy yyyy y ----- -", "resources", "{ cpu: 2 }", ""),
    ("yyy yyyy - ----- -", "env", "{ A: b }", ""),
    ("yyy yy-- - ----- -", "connections", "[crm]", ""),
    ("yyy y-yy y ---y- -", "retry", "{ max_attempts: 2 }", ""),
    ("yyy y-yy y y-yyy -", "timeout", "3s", ""),
    ("yyy yyyy - ----- -", "stop_grace", "1m", ""),
    ("yyy ---- - ----- -", "stop_signal", "SIGINT", ""),
    ("yyy ---- - ----- -", "stop_scope", "main", ""),
    ("yyy yyyy y ----- -", "network", "none", ""),
    ("yyy ---- - ----- -", "api", "viewer", ""),
    ("yyy yyyy - ----- -", "on_disconnect", "keep_running", ""),
    ("yyy yyyy y ----- -", "constraints", "class == db", ""),
    ("yyy yyyy y ----- -", "volumes", "['data:/data']", ""),
    ("yyy yyyy - ----- -", "files", "{ a.txt: text }", ""),
    ("yyy yyyy - ----- -", "distinct", "node", "count: 2"),
    ("yyy yyyy - ----- -", "spread", "{ over: rack }", "count: 2"),
    ("yyy yyyy - ----- -", "gang", "true", "count: 2"),
    ("yyy yyyy - ----- -", "gang_timeout", "1m", "count: 2, gang: true"),
    ("yyy yyyy - ----- -", "security", "{ user: 1000 }", ""),
    ("--y ---- - ----- -", "security", "{ privileged: true }", ""),
    ("yyy yyyy - yyyyy -", "inputs", "'/in/${window:%Y-%m-%d}/'", ""),
    ("yyy yyyy - yyyyy -", "outputs", "'/out/${window:%Y-%m-%d}/'", ""),
    ("yyy yyyy - yyyyy -", "preconditions", "/in", ""),
    ("yyy yyyy - yyyyy -", "postconditions", "/out", ""),
];

/// Parses a job whose second task has these fields.
fn parse(fields: &[&str]) -> Result<JobSpec, String> {
    let fields = Vec::from_iter(fields.iter().copied().filter(|field| !field.is_empty())).join(", ");
    let text = format!(
        "apiVersion: berth/v1\nkind: Job\nname: j\ntasks: [{{ name: first, delay: 1m }}, {{ name: t, {fields} }}]"
    );
    crate::parse(text.as_bytes(), "job.yaml").map(|parsed| parsed.job).map_err(|report| report.render(false))
}

#[test]
fn table_lists_every_field_and_kind() {
    let kinds = BTreeSet::from_iter(KINDS.map(|(kind, _)| kind));
    assert_eq!(kinds, BTreeSet::from_iter(TaskFields::LAYOUT.names(Presence::Executor)));

    let fields = BTreeSet::from_iter(FIELDS.iter().map(|(_, field, ..)| *field));
    assert_eq!(fields, BTreeSet::from_iter(TaskFields::LAYOUT.names(Presence::Optional)));
}

#[test]
fn field_is_honored_or_rejected() {
    let mut mismatches = Vec::new();
    for (column, (kind, example)) in KINDS.into_iter().enumerate() {
        let executor = format!("{kind}: {example}");
        parse(&[&executor]).unwrap();

        for (results, field, value, needs) in FIELDS {
            let without = parse(&[&executor, needs]);
            let (actual, detail) = match parse(&[&executor, needs, &format!("{field}: {value}")]) {
                Ok(job) if without.as_ref() == Ok(&job) => ('?', "is silently ignored".to_owned()),
                Ok(_) => ('y', "is honored".to_owned()),
                Err(error) => ('-', format!("is rejected:\n{error}")),
            };

            if results.replace(' ', "").chars().nth(column) != Some(actual) {
                mismatches.push(format!("`{field}: {value}` on `{kind}` {detail}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn limits_of_an_attempt_point_to_the_timeout_of_a_wait() {
    for field in ["retry: { max_attempts: 1 }", "timeout: 3s"] {
        let error = parse(&["wait: /a", field]).unwrap_err();
        assert!(error.contains("`wait.timeout`"), "{error}");
    }
}
