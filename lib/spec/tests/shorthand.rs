//! Tests of defaults, typed parameters, lists, date expressions and labels.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use berth_spec::{Parsed, Report, to_yaml};

fn parse(body: &str) -> Result<Parsed, Report> {
    berth_spec::parse(format!("apiVersion: berth/v1\nkind: Job\nname: j\n{body}\n").as_bytes(), "job.yaml")
}

#[test]
fn defaults_equal_the_fields_written_out() {
    let short = "
defaults: { env: { A: 1, B: 2 }, retry: { max_attempts: 3 }, resources: { cpu: 2 }, container: { image: etl } }
tasks:
  - { name: a, container: { command: [x] }, env: { B: own }, resources: { memory: 1Gi } }
  - { name: b, wait: /in/ready }
  - { name: g, tasks: [{ name: ask, approval: {} }, { name: w, wait: /in/ready }] }
finally:
  - { name: c, exec: { command: [x] }, retry: { max_attempts: 1 } }";
    let long = "
tasks:
  - { name: a, container: { image: etl, command: [x] }, env: { A: 1, B: own }, resources: { cpu: 2, memory: 1Gi },
      retry: { max_attempts: 3 } }
  - { name: b, wait: /in/ready, env: { A: 1, B: 2 } }
  - { name: g, tasks: [{ name: ask, approval: {} }, { name: w, wait: /in/ready, env: { A: 1, B: 2 } }] }
finally:
  - { name: c, exec: { command: [x] }, env: { A: 1, B: 2 }, resources: { cpu: 2 }, retry: { max_attempts: 1 } }";
    assert_eq!(parse(short).unwrap().job, parse(long).unwrap().job);
}

/// A default of 60 kB would grow to 6 MB when copied into 100 tasks.
#[test]
fn defaults_cannot_multiply_beyond_the_size_limit() {
    let tasks: String = (0..100).map(|n| format!("\n  - {{ name: t{n}, fake: {{}} }}")).collect();
    let report =
        parse(&format!("defaults: {{ env: {{ A: {} }} }}\ntasks:{tasks}", "x ".repeat(30_000))).unwrap_err();
    assert!(report.diagnostics[0].message.contains("too large with these defaults"));
}

#[test]
fn spec_round_trips_through_yaml() {
    let text = r#"
description: "Closes\nthe month"
owner: Ann <ann@example.com>
labels: { team: data, tier: 1 }
schedule: { cron: "0 6 * * *", business_days: { calendar: de, of_month: [1, -1] } }
params:
  mode: { type: choice, options: [full, "$${x}"], default: "$${x}" }
  parts: { type: list, default: [a b, 3.10, "$${x}"] }
tasks:
  - { name: a, for_each: "${params.parts}", exec: { command: [x, "${params.parts[*]}", "${run.date - 1M /M}"] } }
  - { name: b, for_each: [{ os: { tag: 9 } }], exec: { command: [x, "${task.value.os.tag}"] } }"#;
    let job = parse(text).unwrap().job;
    assert_eq!(job.params[1].constant_value(None).unwrap(), r#"["a b",3.10,"${x}"]"#);
    assert_eq!(berth_spec::parse(to_yaml(&job).as_bytes(), "job.yaml").unwrap().job, job);
}

#[test]
fn reports_each_error_once() {
    const LIST: &str = "params: { p: { type: list } }";
    const FAKE: &str = "fake: {}";

    // Columns: fields of the job, fields of task `a`, and part of the only diagnostic. The job has two tasks,
    // so an error in `defaults` could be reported twice.
    for (job, task, expected) in [
        ("defaults: { timeout: soon }", FAKE, "soon"),
        ("defaults: { env: { A: '${params.p}' } }", FAKE, "undefined variable"),
        ("defaults: { stop_signal: SIGINT }", FAKE, "applies to none"),
        ("", "container: {}", "missing field `image`"),
        ("max_active_runs: 1", FAKE, "did you mean `concurrency`"),
        ("schedule: { every: 1h, overlap: skip }", FAKE, "set `concurrency: {"),
        ("schedule: { every: 1h }\nconcurrency: { overlap: allow_all }", FAKE, "`concurrency: unlimited`"),
        ("schedule: { every: 1h }\nconcurrency: { limit: unlimited, overlap: skip }", FAKE, "needs a limit"),
        ("concurrency: { overlap: skip }", FAKE, "only to a schedule"),
        ("inputs: '/in/${window:%Y%m%d}'\nconcurrency: unlimited", FAKE, "needs a limit"),
        ("inputs: '/in/{window:%Y%m%d}'", FAKE, "write `${window:...}`"),
        ("", "env: { A: { secret: a } }, fake: {}", "${secrets.NAME}"),
        ("", "files: { a: { secret: a } }, fake: {}", "${secrets.NAME}"),
        ("", "wait: { job: load }", "`wait_for_run: JOB`"),
        ("", "wait_for_run: { job: load, date: yesterday }", "must be a day"),
        ("schedule: daily", FAKE, "`\"@daily\"`"),
        ("", "python: { code: x, args: a b }", "expected a list"),
        ("", "exec: { command: [x, ~] }", "found null"),
        ("labels: { team: a b }", FAKE, "invalid key or value"),
        ("params: { p: { type: choice } }", FAKE, "required for a choice"),
        ("params: { p: { options: [a] } }", FAKE, "requires `type: choice`"),
        ("params: { p: { type: list, options: [a], default: [b] } }", FAKE, "items from a"),
        ("params: { p: { default: [b] } }", FAKE, "set `type: list`"),
        ("params: { p: {} }", "count: '${params.p}', fake: {}", "`integer` or `list`"),
        ("params: { p: { type: integer, default: -1 } }", "count: '${params.p}', fake: {}", "from 0 to"),
        (LIST, "exec: { command: ['${params.p[*]}'] }", "only in the arguments"),
        (LIST, "exec: { command: [x, '${params.p[*]}${params.p[*]}'] }", "once per argument"),
        (
            "",
            "for_each: [{ a: 1 }, { b: 2 }], exec: { command: ['${task.value.a}'] }",
            "index 1 has no field",
        ),
        ("", "exec: { command: ['${run.date-1m}'] }", "`M` for months"),
        ("", "exec: { command: ['${run.date-7}'] }", "the units are"),
        ("", "exec: { command: ['${run.date:YYYY}'] }", "such as `%Y%m%d`"),
        ("", "exec: { command: ['{{.Id}} {{ dsn }}', '{{ ds }}'] }", "`${run.date}`"),
        ("schedule: { every: 1d, business_days: { of_month: 0 } }", FAKE, "from 1 to 31"),
        ("schedule: { every: 1d, business_days: { of_month: 1, roll: next } }", FAKE, "nothing to move"),
    ] {
        let parsed = parse(&format!("{job}\ntasks: [{{ name: a, {task} }}, {{ name: b, {FAKE} }}]"));
        let report = parsed.map_or_else(|report| report, |parsed| parsed.report([]));
        let text = report.render(false);
        assert!(report.diagnostics.len() == 1 && text.contains(expected), "{job} {task}: {text}");
    }
}

#[test]
fn short_forms_equal_the_long_ones() {
    // The last `_` in each of these specs is replaced with the short or the long form.
    const JOB: &str = "tasks: [{ name: a, fake: {} }]\n_";
    const TASK: &str = "tasks: [{ name: a, fake: {} }, { name: b, _ }]";
    const FAKE: &str = "tasks: [{ name: a, fake: {} }, { name: b, fake: {}, _ }]";
    const BACKOFF: &str = "tasks: [{ name: a, fake: {}, retry: { max_attempts: 2, backoff: { _ } } }]";
    const RESTART: &str =
        "tasks: [{ name: a, after: [db], fake: {} }]\nservices: [{ name: db, fake: {}, restart: { _ } }]";
    for (spec, short, long) in [
        (JOB, "schedule: 0 2 * * *", "schedule: { cron: '0 2 * * *' }"),
        (JOB, "schedule: ['@daily', 0 6 * * *]", "schedule: { cron: ['@daily', '0 6 * * *'] }"),
        (JOB, "after: build", "after: [build]"),
        (JOB, "after: { jobs: build.test }", "after: [build.test]"),
        (JOB, "notify: { channel: ops, on: failed }", "notify: { channel: ops, on: [failed] }"),
        (FAKE, "after: a", "after: [a]"),
        (FAKE, "resources: { memory_max: 64Mi }", "resources: { memory: 64Mi, memory_max: 64Mi }"),
        (FAKE, "resources: { memory_max: 1Gi }", "resources: { memory: 256Mi, memory_max: 1Gi }"),
        (TASK, "exec: { command: [true, 5, 3.10, 007] }", "exec: { command: ['true', '5', '3.10', '007'] }"),
        (TASK, "exec: { command: [x] }, volumes: 'd:/d'", "exec: { command: [x] }, volumes: ['d:/d']"),
        (
            TASK,
            "container: { image: i, entrypoint: [x, 5] }",
            "container: { image: i, entrypoint: [x, '5'] }",
        ),
        (TASK, "python: { code: x, args: [5] }", "python: { code: x, args: ['5'] }"),
        (BACKOFF, "initial: 30m", "initial: 30m, max: 30m"),
        (BACKOFF, "initial: 1m", "initial: 1m, max: 5m"),
        (BACKOFF, "max: 2s", "initial: 2s, max: 2s"),
        (RESTART, "initial: 2m", "initial: 2m, max: 2m"),
    ] {
        let (before, after) = spec.rsplit_once('_').unwrap();
        let job = |fields: &str| parse(&format!("{before}{fields}{after}")).unwrap().job;
        assert_eq!(job(short), job(long), "{short}");
    }
}

#[test]
fn interval_that_ignores_the_time_zone_warns() {
    // `expected` is part of the schedule that the warning suggests instead, or `None` for no warning.
    for (schedule, expected) in [
        ("every: 1d, timezone: America/New_York", Some("0 0 * * *")),
        ("every: 1d, timezone: Europe/London", Some("0 0 * * *")),
        ("cron: '@every 6h', timezone: Europe/Berlin", Some("0 */6 * * *")),
        ("every: 7d, timezone: Asia/Tokyo", Some("0 0 * * THU")),
        ("every: 2d, timezone: Asia/Tokyo", Some("/P2D")),
        ("every: 1h, timezone: America/New_York", None),
        ("every: 7h, timezone: America/New_York", None),
        ("every: 1d, timezone: UTC", None),
        ("every: 1d", None),
    ] {
        let parsed =
            parse(&format!("schedule: {{ {schedule} }}\ntasks: [{{ name: a, fake: {{}} }}]")).unwrap();
        assert_eq!(parsed.warnings.len(), usize::from(expected.is_some()), "{schedule}");
        assert!(parsed.report([]).render(false).contains(expected.unwrap_or("no errors")), "{schedule}");
    }
}

/// A precondition becomes a task named `TASK-ready`. Shortening these names to fit the suffix removes the
/// digit in which they differ, so the second gets a number.
#[test]
fn conditions_of_tasks_with_similar_long_names_get_distinct_names() {
    let stem = "a".repeat(60);
    let task =
        |end| format!("{{ name: {stem}{end}, exec: {{ command: [x] }}, preconditions: {{ exists: /in }} }}");

    let job = parse(&format!("tasks: [{}, {}]", task(1), task(2))).unwrap().job;
    let ends: Vec<_> = job.tasks.iter().map(|task| task.name.trim_start_matches('a')).collect();
    assert_eq!(ends, ["-ready", "1", "-ready2", "2"]);
}

#[test]
fn condition_has_the_environment_and_user_of_its_task() {
    let text = "
defaults: { env: { A: b } }
tasks:
  - name: t
    count: 2
    exec: { command: [x] }
    env: { OUT: '${run.dir}/out', PART: '${task.index}' }
    security: { user: 1000 }
    preconditions: { command: ./ready.sh }
    postconditions: { command: 'test $A = b && test -e $OUT' }";
    let job = parse(text).unwrap().job;
    for (task, expected) in [("t-ready", &["A"][..]), ("t-check", &["A", "OUT"])] {
        let (_, task) = job.task(task).unwrap();
        assert_eq!(Vec::from_iter(task.env.iter().map(|(name, _)| name.as_str())), expected);
        assert_eq!(task.security.user, Some(1000));
    }
    assert_eq!(berth_spec::parse(to_yaml(&job).as_bytes(), "job.yaml").unwrap().job, job);
}

#[test]
fn condition_cannot_rely_on_what_only_its_task_has() {
    for (fields, expected) in [
        ("postconditions: { exists: out }", Some("working directory")),
        ("preconditions: { absent: ./lock }", Some("working directory")),
        ("count: 2, postconditions: '/out/${task.index}'", Some("`task.index`")),
        ("postconditions: '/out/${attempt}'", Some("`attempt`")),
        (
            "for_each: [a], env: { F: '${task.value}' }, postconditions: { command: 'test -e $F' }",
            Some("`task.value`"),
        ),
        ("retry: { max_attempts: 2, on: [postcondition_failed] }", Some("does not cover postconditions")),
        ("for_each: [a], env: { F: '${task.value}' }, postconditions: { command: 'test -e /F' }", None),
        ("postconditions: ['${run.dir}/out', '/out/${task.index}', { command: 'test -e out' }]", None),
    ] {
        let result = parse(&format!("tasks: [{{ name: t, exec: {{ command: [x] }}, {fields} }}]"));
        match (result.map_err(|report| report.render(false)), expected) {
            (Ok(_), None) => {}
            (Err(error), Some(part)) => assert!(error.contains(part), "{fields}: {error}"),
            (result, _) => panic!("{fields}: {:?}", result.err()),
        }
    }
}
