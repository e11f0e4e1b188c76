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
        ("labels: { team: a b }", FAKE, "invalid key or value"),
        ("params: { p: { type: choice } }", FAKE, "required for a choice"),
        ("params: { p: { options: [a] } }", FAKE, "requires `type: choice`"),
        ("params: { p: { type: list, options: [a], default: [b] } }", FAKE, "items from a"),
        ("params: { p: { default: [b] } }", FAKE, "set `type: list`"),
        ("params: { p: {} }", "count: '${params.p}', fake: {}", "`integer` or `list`"),
        ("params: { p: { type: integer, default: -1 } }", "count: '${params.p}', fake: {}", "from 0 to"),
        (LIST, "exec: { command: ['${params.p[*]}'] }", "only in the arguments"),
        (LIST, "exec: { command: [x, '${params.p[*]}${params.p[*]}'] }", "once per argument"),
        (LIST, "for_each: '${params.p}', exec: { command: [sh, -c, 'x ${task.value.a}'] }", "E209"),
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
