//! Property and fuzz tests for the parser and serializer.
//!
//! The `random_*` functions generate valid specs from a fixed seed. Names such as `0`, `no` and `null` check
//! that the serializer quotes text that YAML would read as another type. Durations are in milliseconds:
//! 3,600,000 is an hour and 86,400,000 is a day.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "properties/variables.rs"]
mod variables;

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use berth_spec::{Code, Severity, json_schema, parse, to_yaml};
use berth_types::fixtures::test_options;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    AllowFailure, CatchUp, Condition, ConditionKind, Constraint, Container, ControlFlow, Count, Deadline,
    Dst, FailureKind, FakeProgram, FileContent, JobSpec, JoinPolicy, Metadata, Missed, Network,
    NotificationTrigger, Notify, OnDisconnect, OptionTree, OptionValue, Overlap, Param, ParamKind, Pattern,
    Port, Predicate, ProgramSpec, Recurrence, Remote, Retry, RuntimeOptions, Schedule, SecurityOptions,
    StopOptions, StopScope, StopSignal, TaskFile, TaskRole, TaskSpec, Tenancy, Transfer, Trigger,
    UpstreamJobs, UpstreamResult, VolumeMount, Wait,
};
use berth_types::time::{Millis, Timestamp};

/// SplitMix64 (Steele, Lea, Flood 2014).
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).unwrap()
    }

    fn maybe<T>(&mut self, generate: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.below(2) == 0).then(|| generate(self))
    }

    /// Returns up to five pieces of text, most of which need quoting or escaping in YAML or in a template.
    fn text(&mut self) -> String {
        const PIECES: [&str; 18] = [
            "a",
            "0",
            "-",
            ": ",
            "#",
            "\"",
            "'",
            "\\",
            "\n",
            "\t",
            "é",
            "日",
            "\u{1f600}",
            "\u{1b}",
            "$${x}",
            "${",
            "\u{85}",
            "null",
        ];
        (0..self.below(6)).map(|_| PIECES[self.index(PIECES.len())]).collect::<String>().replace('\0', "")
    }

    fn template(&mut self) -> Template {
        let plain = self.text().replace("${", "$");
        let variable =
            ["", "${run.id}", "${task.index}", "$${literal}", "${vars.x}", "${previous.date:-a: b}"]
                [self.index(6)];
        Template::parse(&format!("x{plain}{variable}")).unwrap()
    }

    /// Returns a duration in `min..=max`. It is `min` plus whole milliseconds, seconds, minutes or hours, and
    /// sometimes one more millisecond, so that both round and odd durations are serialized.
    fn millis(&mut self, min: u64, max: u64) -> Millis {
        let size = [1, 1000, 60_000, 3_600_000][self.index(4)];
        Millis((min + self.below(100) * size + self.below(2)).min(max))
    }
}

fn random_job(rng: &mut Rng) -> JobSpec {
    let tasks = 1 + rng.below(6);
    JobSpec {
        upload: None,
        data: None,
        events: None,
        service: None,
        metadata: Metadata { description: rng.text(), ..Metadata::default() },
        tenant: ["default", "acme", "0", "true", "no"][rng.index(5)].to_owned(),
        name: ["orders", "1", "null", "a_b-c"][rng.index(4)].to_owned(),
        priority: u8::try_from(rng.below(101)).unwrap(),
        schedule: rng.maybe(random_schedule),
        tasks: random_tasks(rng, u16::try_from(tasks).unwrap()),
        tenancy: Tenancy::Own,
        depends_on_past: false,
        after: rng.maybe(|rng| {
            let join = [JoinPolicy::SameRun, JoinPolicy::Latest, JoinPolicy::Window][rng.index(3)];
            UpstreamJobs {
                join,
                on: UpstreamResult::ALL[rng.index(3)],
                allow_gaps: join == JoinPolicy::Window && rng.index(2) == 1,
                ..UpstreamJobs::from_entries(["import", "clean"])
            }
        }),
        semaphores: [].into(),
        concurrency_limit: rng.maybe(|rng| 1 + u32::try_from(rng.below(3)).unwrap()),
        timeout: rng.maybe(|rng| rng.millis(1, 86_400_000)),
        queue_timeout: rng.maybe(|rng| rng.millis(1, 86_400_000)),
        values_are_text: false,
        cleanup_timeout: rng.maybe(|rng| rng.millis(1, 86_400_000)),
        params: (0..rng.below(3))
            .map(|index| Param {
                name: format!("param-{index}"),
                kind: ParamKind::Text,
                options: Vec::new(),
                default: Some(rng.template()),
                description: rng.text(),
            })
            .collect(),
        notify: rng.maybe(notify),
        deadline: rng.maybe(|rng| Deadline { after: rng.millis(1, 86_400_000), cancel: rng.index(2) == 1 }),
    }
}

fn notify(rng: &mut Rng) -> Vec<Notify> {
    let on = [vec![], vec![NotificationTrigger::Recovered], NotificationTrigger::ALL.to_vec()];
    let channels = ["ops", "1", "null"].into_iter().take(rng.index(4));
    channels
        .map(|name| Notify {
            channel: name.to_owned(),
            on: on[rng.index(3)].clone(),
            to: vec![Template::parse("a@x.org, ${vars.team}").unwrap(); rng.index(2)],
        })
        .collect()
}

fn random_schedule(rng: &mut Rng) -> Schedule {
    const OVERLAPS: [Overlap; 4] =
        [Overlap::Skip, Overlap::BufferOne, Overlap::BufferAll, Overlap::CancelOther];
    let cron = [Pattern::Cron, Pattern::Quartz][rng.index(2)];
    Schedule {
        when: Recurrence {
            patterns: random_patterns(rng, cron, 1),
            except: random_patterns(rng, cron, 0),
            timezone: ["", "UTC", "Europe/Berlin"][rng.index(3)].to_owned(),
            dst: [Dst::Vixie, Dst::Literal][rng.index(2)],
            // The range starts by 2020 and ends in 2128, so it contains every `Pattern::At` (2033 to 2096).
            not_before: rng.maybe(|rng| Timestamp(rng.below(1_600_000_000_000))),
            not_after: rng.maybe(|rng| Timestamp(5_000_000_000_000 + rng.below(1000))),
            business_days: None,
        },
        overlap: OVERLAPS[rng.index(4)],
        catch_up: CatchUp {
            missed: [Missed::Latest, Missed::Skip, Missed::All][rng.index(3)],
            window: rng.maybe(|rng| rng.millis(1, 86_400_000)),
            max: rng.maybe(|rng| 1 + u32::try_from(rng.below(10_000)).unwrap()),
        },
        jitter: rng.millis(0, 3_600_000),
        count: rng.maybe(|rng| 1 + u32::try_from(rng.below(1000)).unwrap()),
    }
}

/// Generates patterns in the order in which they are serialized.
fn random_patterns(rng: &mut Rng, cron: fn(String) -> Pattern, min: u64) -> Vec<Pattern> {
    let mut patterns = Vec::new();
    for _ in 0..rng.below(2) {
        patterns.push(Pattern::Every(Millis(86_400_000 + rng.below(1000))));
    }
    for _ in 0..rng.below(3) {
        patterns.push(Pattern::At(Timestamp(2_000_000_000_000 + rng.below(2_000_000_000_000))));
    }
    for _ in 0..min + rng.below(2) {
        patterns.push(cron(format!("0 {} {} ? * MON", rng.below(60), rng.below(24))));
    }
    for _ in 0..rng.below(2) {
        patterns.push(Pattern::Iso("R/2026-01-31T02:00:00+01:00/P1M".to_owned()));
    }
    patterns
}

fn random_container(rng: &mut Rng) -> Container {
    let port = |name: &str, node, udp| Port { name: name.to_owned(), container: 80, node, udp };
    Container {
        entrypoint: rng.maybe(|rng| vec!["sh".to_owned(); rng.index(3)]),
        work_dir: rng.maybe(|_| "/srv".to_owned()),
        tmpfs: rng.maybe(|_| vec!["/run".to_owned()]).unwrap_or_default(),
        shared_memory: rng.maybe(|rng| 1 + rng.below(1 << 30)),
        ports: rng.maybe(|_| vec![port("a", None, false), port("b", Some(53), true)]).unwrap_or_default(),
        pull_secret: rng.maybe(|_| "registry/login".to_owned()),
    }
}

/// Generates tasks, of which the last few that have dependencies may be handlers.
fn random_tasks(rng: &mut Rng, count: u16) -> Vec<TaskSpec> {
    let mut tasks: Vec<TaskSpec> = (0..count).map(|index| random_task(rng, index)).collect();
    let mut role = TaskRole::Finally;
    for task in tasks.iter_mut().rev().take_while(|task| !task.after.is_empty()) {
        role = role.min(TaskRole::ALL[rng.index(3)]);
        task.role = role;
    }
    tasks
}

fn random_task(rng: &mut Rng, index: u16) -> TaskSpec {
    let mut after = Vec::new();
    for earlier in 0..index {
        if rng.below(3) == 0 {
            after.push(earlier);
        }
    }
    let length_of = if !after.is_empty() && rng.below(3) == 0 { Some(after[0]) } else { None };
    if rng.below(2) == 0 {
        after.reverse();
    }

    let mut resources = BTreeMap::from([
        ("cpu".to_owned(), 1 + rng.below(5000)),
        ("memory".to_owned(), (1 << 20) + rng.below(1 << 40)),
    ]);
    if rng.below(3) == 0 {
        resources.insert("gpu".to_owned(), 1 + rng.below(9000));
        resources.insert("a.b-c_0".to_owned(), 1 + rng.below(9000));
    }
    let memory = resources["memory"];

    let program = random_program(rng);
    let is_exec = !matches!(program, ProgramSpec::Container { .. } | ProgramSpec::Fake(_));
    let container = match program {
        ProgramSpec::Container { .. } => rng.maybe(random_container).unwrap_or_default(),
        _ => Container::default(),
    };

    let trigger = if after.is_empty() { Trigger::default() } else { Trigger::ALL[rng.index(12)] };
    let stop = StopOptions {
        signal: rng.maybe(|rng| StopSignal::ALL[rng.index(7)]),
        scope: StopScope::ALL[rng.index(2)],
    };
    let min_stop_grace = if matches!(program, ProgramSpec::Remote(_)) { 2_000 } else { 0 };
    let has_command = matches!(program, ProgramSpec::Exec { .. } | ProgramSpec::Container { .. });

    let mut task = TaskSpec {
        trigger,
        role: TaskRole::Main,
        name: format!("{}{index}", ["task", "", "no-"][rng.index(3)]),
        count: match length_of {
            Some(task) => Count::LengthOf { task, key: "parts".into() },
            None => match rng.below(4) {
                0 => Count::Fixed(1 + u32::try_from(rng.below(1_000_000)).unwrap()),
                1 => Count::Each(vec!["de".into(), "a \"b\": ${c".into(), "07".into()]),
                _ => Count::Single,
            },
        },
        after,
        program,
        container,
        resources,
        memory_max: rng.maybe(|rng| memory + rng.below(100)),
        env: (0..rng.below(3)).map(|n| (format!("NAME_{n}"), rng.template())).collect(),
        retry: rng
            .maybe(|rng| {
                let initial = rng.millis(1, 600_000);
                Retry {
                    max_attempts: u32::try_from(1 + rng.below(1000)).unwrap(),
                    initial,
                    factor_milli: u32::try_from(1000 + rng.below(99_001)).unwrap(),
                    max: Millis(initial.0 + rng.below(1000)),
                    jitter: rng.millis(0, 1000),
                    on: rng.maybe(|_| vec![FailureKind::Exit(75), FailureKind::TimedOut]).unwrap_or_default(),
                    not_on: rng.maybe(|rng| vec![FailureKind::NAMED[rng.index(7)]]).unwrap_or_default(),
                }
            })
            .unwrap_or_default(),
        runtime: RuntimeOptions {
            timeout: rng.maybe(|rng| rng.millis(1, 86_400_000)),
            stop_grace: rng.millis(min_stop_grace, 3_600_000),
            network: rng.maybe(|rng| Network::ALL[rng.index(3)]),
            stop: if has_command { stop } else { StopOptions::default() },
            api: None,
        },
        constraints: rng
            .maybe(|rng| {
                let all = ["class == db", "!gpu", "zone in (a, b)", "kernel.version >= 6.1"];
                vec![Constraint::parse(all[rng.index(4)]).unwrap()]
            })
            .unwrap_or_default(),
        volumes: rng
            .maybe(|rng| {
                let path = "/var/lib/data".to_owned();
                let read_only = rng.index(2) == 0;
                vec![VolumeMount { name: "data".to_owned(), path, read_only, shared: false }]
            })
            .unwrap_or_default(),
        files: rng.maybe(|rng| vec![random_file(rng, is_exec)]).unwrap_or_default(),
        flow: ControlFlow {
            setup: false,
            fail_fast: false,
            group: None,
            is_postcondition: false,
            condition: rng.maybe(|_| Predicate::parse("run.cause != \"manual\"").unwrap()),
            after_each: Vec::new(),
            allow_failure: rng
                .maybe(|_| length_of.map_or(AllowFailure::Always, |_| AllowFailure::Percent(5))),
            outputs: Vec::new(),
            skip_exit_codes: rng.maybe(|_| vec![99, 3]).unwrap_or_default(),
        },
        service: None,
        one_per_node: rng.index(4) == 0,
        placement: berth_types::job_spec::PlacementOptions {
            semaphores: rng.maybe(|_| ("db".to_owned(), 2)).into_iter().collect(),
            gang: false,
            gang_timeout: None,
            max_parallel: length_of.and(rng.maybe(|_| 2)),
            spread: (rng.index(4) == 0).then(|| berth_types::job_spec::Spread {
                over: "dc".into(),
                shares: [("a b".into(), 7)].into(),
            }),
        },
        cpu_max: rng.maybe(|rng| rng.below(100_000) + 1),
        disk_max: rng.maybe(|rng| rng.below(1 << 40) + 1),
        processes: rng.maybe(|rng| rng.below(100_000) + 8),
        security: rng
            .maybe(|rng| SecurityOptions {
                user: rng.maybe(|rng| u32::try_from(rng.below(5)).unwrap()),
                capabilities: if rng.below(2) == 0 && is_exec {
                    vec!["SYS_NICE".to_owned()]
                } else {
                    Vec::new()
                },
                devices: rng.maybe(|_| vec!["/dev/fuse".to_owned()]).unwrap_or_default(),
                disable_seccomp: rng.index(2) == 0,
                privileged: false,
            })
            .unwrap_or_default(),
        on_disconnect: rng
            .maybe(|rng| OnDisconnect::StopAfter(rng.millis(5000, 86_400_000)))
            .or_else(|| rng.maybe(|_| OnDisconnect::KeepRunning))
            .or_else(|| rng.maybe(|_| OnDisconnect::Replace)),
    };

    // A wait manages its own attempts.
    if let ProgramSpec::Wait(_) = task.program {
        task.retry = Wait::default_retry();
        task.runtime.timeout = None;
        task.flow.skip_exit_codes.clear();
    }
    task
}

/// Generates a task file. It can be a download only if `is_exec` is set, because only `exec` tasks support
/// downloads.
fn random_file(rng: &mut Rng, is_exec: bool) -> TaskFile {
    let content = match rng.index(2) {
        _ if !is_exec => FileContent::Text(rng.template()),
        0 => FileContent::Text(rng.template()),
        _ => {
            FileContent::Download { url: rng.template(), sha256: "0a".repeat(32), unpack: rng.index(2) == 0 }
        }
    };
    TaskFile { path: "conf/app.ini".to_owned(), executable: rng.index(2) == 0, content }
}

fn random_program(rng: &mut Rng) -> ProgramSpec {
    let command = |rng: &mut Rng, min: u64| (0..min + rng.below(3)).map(|_| rng.template()).collect();
    match rng.below(6) {
        0 => ProgramSpec::Exec { command: command(rng, 1) },
        5 if rng.below(2) == 0 => {
            let settings = test_options(
                r#"{"kind": "livy", "url": "https://spark", "body": "{\"file\": \"a.py\"}",
                    "ca": "${secrets.spark}", "every": 15000}"#,
            );
            ProgramSpec::Remote(Remote { settings })
        }
        5 => {
            let mut settings = test_options(
                r#"{"submit": "https://spark/batches", "body": "{\"name\": \"{key}\"}",
                    "headers": ["A: ${secrets.spark}", "B: c"], "status": "https://spark/batches/{id}",
                    "succeeded": ["success"], "failed": ["dead", "killed"],
                    "find": "POST https://spark/batches", "every": 15000}"#,
            );
            settings.0.retain(|(name, _)| name != "headers" || rng.below(2) == 0);
            ProgramSpec::Remote(Remote { settings })
        }
        4 => {
            let subject = Template::parse("az://lake/in/${run.date}/_SUCCESS").unwrap();
            let mut settings = OptionTree::default();
            for (name, value) in
                [("min_count", 3), ("min_size", 1 << 20), ("newer_than", 3_600_000), ("stable_for", 60_000)]
            {
                if rng.below(2) == 0 {
                    settings.merge(name, OptionValue::Number(value));
                }
            }
            let condition = Condition { kind: ConditionKind::Exists, subject, settings };
            ProgramSpec::Wait(Wait {
                conditions: vec![condition; 1 + rng.index(3)],
                every: rng.millis(1000, 3_600_000),
                timeout: rng.maybe(|rng| rng.millis(1, 86_400_000)),
                runs_anyway: false,
                skips: rng.below(2) == 0,
            })
        }
        3 => ProgramSpec::Transfer(transfer(rng)),
        1 => ProgramSpec::Container { image: rng.template(), command: command(rng, 0) },
        _ => ProgramSpec::Fake(FakeProgram {
            runs_for: rng.millis(0, 86_400_000),
            fail_first: u32::try_from(rng.below(1000)).unwrap(),
            exit_code: i32::try_from(rng.below(256)).unwrap(),
            output: rng.text(),
        }),
    }
}

#[test]
fn canonical_yaml_round_trips() {
    let mut rng = Rng(1);
    for _ in 0..2000 {
        let job = random_job(&mut rng);
        let text = to_yaml(&job);
        match parse(text.as_bytes(), "canonical") {
            // The topological sort is stable, so task order is preserved and the jobs compare equal.
            Ok(parsed) => assert_eq!(parsed.job, job, "{text}"),
            Err(report) => panic!("{}\n{text}", report.render(false)),
        }
    }
}

#[test]
fn mutated_input_never_panics() {
    let mut rng = Rng(2);
    let good: Vec<Vec<u8>> = [
        include_bytes!("good/wordcount.yaml").as_slice(),
        include_bytes!("good/once.yaml"),
        include_bytes!("good/minimal.json"),
    ]
    .iter()
    .map(|bytes| bytes.to_vec())
    .collect();
    const TOKENS: &[&str] = &[
        "\t",
        "\n",
        ":",
        ": ",
        "- ",
        "&a ",
        "*a",
        "*",
        "{",
        "}",
        "[",
        "]",
        "\"",
        "'",
        "|",
        ">",
        "#",
        "%",
        "?",
        "? ",
        "!!str ",
        "!x ",
        "---\n",
        "...\n",
        "<<: ",
        "~",
        "\u{feff}",
        "\u{0}",
        "\u{1b}",
        "${",
        "${x}",
        "-1",
        "1e9",
        ".nan",
        "é",
        "\\",
        "\r",
        ",",
        "@",
        "tasks",
        "${tasks.a.outputs.b}",
        "\u{2028}",
    ];

    for iteration in 0..20_000 {
        let mut text = good[rng.index(good.len())].clone();
        for _ in 0..=rng.below(4) {
            let at = rng.index(text.len());

            // Delete a byte, delete a range, overwrite a byte, truncate, or insert a piece of YAML syntax.
            match rng.below(5) {
                0 => drop(text.remove(at)),
                1 => {
                    let end = (at + rng.index(40)).min(text.len());
                    drop(text.drain(at..end));
                }
                2 => text[at] = u8::try_from(rng.below(256)).unwrap(),
                3 => text.truncate(at.max(1)),
                _ => drop(text.splice(at..at, TOKENS[rng.index(TOKENS.len())].bytes())),
            }
            if text.is_empty() {
                text.push(b' ');
            }
        }

        match parse(&text, "job.yaml") {
            Ok(parsed) => {
                let canonical = to_yaml(&parsed.job);
                let again = parse(canonical.as_bytes(), "again").map_err(|report| report.render(false));
                assert_eq!(again.map(|parsed| parsed.job).as_ref(), Ok(&parsed.job), "round {iteration}");
            }
            Err(report) => {
                assert!(report.count(Severity::Error) > 0);
                let shown = report.render(false);
                assert!(!shown.chars().any(|c| c.is_control() && c != '\n'), "round {iteration}: {shown:?}");
                for diagnostic in &report.diagnostics {
                    assert!(diagnostic.span.line >= 1 && diagnostic.span.column >= 1);
                    assert!(
                        diagnostic.span.line <= report.source.lines().max(1),
                        "round {iteration}: {diagnostic:?}"
                    );
                }
            }
        }
    }
}

/// Returns a spec with a linear chain of `tasks` tasks.
fn task_chain(tasks: usize) -> String {
    let mut text = "apiVersion: berth/v1\nkind: Job\nname: chain\ntasks:\n".to_owned();
    for n in 0..tasks {
        let after = if n == 0 { String::new() } else { format!("after: [t{}], ", n - 1) };
        text.push_str(&format!(
            "  - {{ name: t{n}, {after}exec: {{ command: [x, \"${{tasks.t0.outputs.a}}\"] }} }}\n"
        ));
    }

    // The first task cannot use its own output.
    text.replacen("x, \"${tasks.t0.outputs.a}\"", "x", 1)
}

#[test]
fn enforces_task_limit() {
    let limit = 5000;
    assert_eq!(parse(task_chain(limit).as_bytes(), "x").unwrap().job.tasks.len(), limit);

    let report = parse(task_chain(limit + 1).as_bytes(), "x").map(|parsed| parsed.job).unwrap_err();
    assert_eq!(
        report.diagnostics.iter().map(|diagnostic| diagnostic.code).collect::<Vec<_>>(),
        [Code::TooLarge]
    );
}

#[test]
fn rejects_malicious_input_quickly() {
    let mib = 1 << 20;
    let repeat = |piece: &str| piece.repeat((mib - 64) / piece.len());
    let texts = [
        ("40 MiB", "x".repeat(40 * mib)),
        ("brackets", repeat("[")),
        ("maps", repeat("{a: ")),
        ("dashes", repeat("- ")),
        ("keys", repeat("? ")),
        ("colons", repeat("a: \n")),
        ("distinct", (0..100_000).map(|n| format!("k{n}: 1\n")).collect()),
        ("anchors", repeat("&a ")),
        ("quote", format!("\"{}", repeat("a"))),
        ("tabs", repeat("\t\n")),
        ("blank", repeat(" \n")),
        (
            "variables",
            format!(
                "apiVersion: berth/v1\nkind: Job\nname: a\ntasks: [{{name: a, exec: {{command: [\"{}\"]}}}}]",
                "${x}".repeat(200_000)
            ),
        ),
        (
            "one long list",
            format!("apiVersion: berth/v1\nkind: Job\nname: a\ntasks: [{}]", "a,".repeat(400_000)),
        ),
        (
            "wrong items",
            format!(
                "apiVersion: berth/v1\nkind: Job\nname: a\ntasks: [{{name: a, exec: {{command: [{}]}}}}]",
                "~,".repeat(400_000)
            ),
        ),
        ("flow keys", format!("{{{}}}", "a,".repeat(400_000))),
        ("text bomb", format!("a: &a \"{}\"\nb: [{}]\n", "x".repeat(400_000), "*a,".repeat(100_000))),
        (
            "circle",
            format!(
                "apiVersion: berth/v1\nkind: Job\nname: a\ntasks:\n{}",
                (0..5000)
                    .map(|n| format!("  - {{ name: t{n}, after: [t{}], fake: {{}} }}\n", (n + 1) % 5000))
                    .collect::<String>()
            ),
        ),
    ];

    for (name, text) in texts {
        let start = Instant::now();
        let report = parse(text.as_bytes(), name).map(|parsed| parsed.job).unwrap_err();
        let shown = report.render(false);
        let elapsed = start.elapsed();
        println!("{name}: {elapsed:?}, {}", report.summary());
        assert!(shown.len() < 1 << 20, "{name}: {}", shown.len());
        // A generous bound that only catches quadratic or exponential behavior, which would take hours on
        // these inputs.
        assert!(elapsed < Duration::from_secs(120), "{name}: {elapsed:?}");
    }
}

#[test]
fn warnings_never_displace_errors() {
    let secrets: String = (0..3000).map(|n| format!("      PASSWORD_{n}: hunter2\n")).collect();
    let head = "apiVersion: berth/v1\nkind: Job\nname: a\ntasks:\n  - name: a\n    exec: { command: [x] }\n    env:\n";
    let warned = parse(format!("{head}{secrets}").as_bytes(), "x").unwrap();
    assert!(warned.warnings.len() >= 200);
    let report =
        parse(format!("{head}{secrets}colour: red\n").as_bytes(), "x").map(|parsed| parsed.job).unwrap_err();
    assert!(report.has_errors());
}

#[test]
fn schema_describes_fields_and_defaults() {
    let whole = json_schema();
    let schema = &whole["oneOf"][0];
    let task = &schema["properties"]["tasks"]["items"];
    assert_eq!(schema["properties"]["priority"]["default"], 50);
    assert_eq!(task["properties"]["stop_grace"]["default"], "10s");
    assert_eq!(task["properties"]["resources"]["properties"]["cpu"]["default"], "100m");
    let kinds_of_task = 14;
    assert_eq!(task["oneOf"].as_array().unwrap().len(), kinds_of_task);
    assert_eq!(schema["additionalProperties"], false);
    insta::assert_snapshot!("schema", serde_json::to_string_pretty(&whole).unwrap());
}

/// Checks that the generated spec reference is current. Run with `UPDATE_GOLDEN=1` to regenerate it.
#[test]
fn spec_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/spec.md");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(path, berth_spec::reference()).unwrap();
    }
    assert!(
        fs::read_to_string(path).unwrap() == berth_spec::reference(),
        "spec.md is out of date; rerun with UPDATE_GOLDEN=1"
    );
}

#[test]
fn cluster_diagnostics_point_into_the_source() {
    let text = include_bytes!("good/wordcount.yaml");
    let parsed = parse(text, "wordcount.yaml").unwrap();
    // `merge` is first in the source but last in the job.
    assert_eq!(parsed.job.task("merge").unwrap().0, 2);
    let path = parsed.task_path("split", "resources.memory").unwrap();
    assert_eq!(path, "tasks[1].resources.memory");
    let diagnostic = parsed.diagnostic_at(Code::NeverFits, &path, "no node has that much memory");
    assert_eq!(parsed.source.slice(diagnostic.span), "256Mi");
    let defaulted = parsed.locate(&parsed.task_path("merge", "resources.cpu").unwrap());
    assert_eq!((defaulted.line, defaulted.column), (9, 5));
    assert_eq!(parsed.locate("tenant").line, 4);
    assert_eq!(parsed.task_path("nobody", ""), None);
    insta::assert_snapshot!("added_by_the_cluster", parsed.report([diagnostic]).render(false));
}

#[test]
fn multiline_files_round_trip() {
    let lines = ["a: 'ü'", "", " ", "\tb ", "  # c", "---"];

    // Try every sequence of three lines: each base-6 digit of `case` selects one.
    for case in 0..lines.len().pow(3) {
        let line = |digit| lines[case / lines.len().pow(digit) % lines.len()];
        let text = format!("{}\n{}\n{}\n", line(0), line(1), line(2));
        let task = serde_json::json!({ "name": "a", "exec": { "command": ["a"] }, "files": { "a": text } });
        let spec = format!("apiVersion: berth/v1\nkind: Job\nname: a\ntasks: [{task}]");
        let job = parse(spec.as_bytes(), "first").unwrap().job;
        assert_eq!(parse(to_yaml(&job).as_bytes(), "written").unwrap().job, job);
    }
}

/// Generates a transfer. Each group of options is valid on its own, and is in the parser's order.
fn transfer(rng: &mut Rng) -> Transfer {
    const FILES: &[&str] = &[
        r#"{"include": ["*.gz", "b/*"]}"#,
        r#"{"exclude": ["x"]}"#,
        r#"{"verify": "read_back"}"#,
        r#"{"exact": true, "allow_empty": true}"#,
        r#"{"max_rate": 1048576}"#,
        r#"{"files": {"max_size": 1048576}}"#,
        r#"{"files": {"newer_than": 3600000}}"#,
        r#"{"files": {"overwrite": "never"}}"#,
        r#"{"files": {"mirror": 10, "take_over": true}}"#,
    ];
    const BACKUP: &[&str] = &[r#"{"exclude": ["x"]}"#, r#"{"backup": {"generations": 7}}"#];
    const PAGES: &[&str] = &[
        r#"{"files": {"extract": "html"}}"#,
        r#"{"rows": {"mode": "append"}, "index": {"data_stream": true}}"#,
    ];
    const TABLES: &[&str] = &[
        r#"{"rows": {"mode": "merge", "query": "SELECT \"a\", 'b'", "newer_by": "at", "lookback": "3d"}}"#,
        r#"{"rows": {"bad_rows": 10}}"#,
        r#"{"rows": {"extract": {"body": "html"}}}"#,
        r#"{"rows": {"lookup": [{"from": "pg://crm/regions", "by": "id", "take": ["name", "land"]}]}}"#,
        r#"{"rows": {"lookup": [{"from": "/rates.csv", "by": "day", "take": ["rate"]}]}}"#,
        r#"{"rows": {"drop": ["note", "$${literal}"]}}"#,
        r#"{"rows": {"rename": {"old": "new", "a b": "c", "x=${y}": "z"}}}"#,
        r#"{"rows": {"add": {"day": "${run.date}"}}}"#,
        r#"{"rows": {"cast": {"rate": "round"}, "types": {"rate": "numeric(8,2)"}, "new_columns": "add"}}"#,
    ];
    const LOAD: &[&str] = &[
        r#"{"rows": {"mask": ["mail", "phone"], "mask_key": "pepper"}}"#,
        r#"{"csv": {"delimiter": "\t", "header": false, "null": "NULL", "columns": ["a"]}}"#,
    ];
    let (from, to, groups) = [
        ("${run.dir}/out/", "az://lake/raw/${run.date}/", FILES),
        ("/site/", "es://search/pages", PAGES),
        ("/data/", "s3://lake/backup/", BACKUP),
        ("pg://crm/orders", "pg://dwh/orders", TABLES),
        ("/data/orders.csv", "pg://dwh/orders", LOAD),
    ][rng.index(5)];

    let template = |text: &str| Template::parse(text).unwrap();
    let mut options = OptionTree::default();
    for group in groups {
        if rng.below(2) == 0 {
            test_options(group).0.into_iter().for_each(|(key, value)| options.merge(&key, value));
        }
    }
    Transfer { from: template(from), to: template(to), options, only: None }
}

/// Both specs are small, but expand quadratically: 1,500 `finally` tasks that each follow 1,500 tasks, and 32
/// long inputs for 1,500 tasks.
#[test]
fn implied_tasks_and_dependencies_are_limited_before_they_are_generated() {
    let tasks = |prefix: &str| -> String {
        (0..1_500).map(|n| format!("- {{name: {prefix}{n}, fake: {{}}}}\n")).collect()
    };
    let head = "apiVersion: berth/v1\nkind: Job\nname: a\n";
    let inputs: Vec<String> = (0..32).map(|n| format!("/{}{n}/", "x".repeat(400))).collect();
    for (text, path) in [
        (format!("{head}tasks:\n{}finally:\n{}", tasks("a"), tasks("b")), "finally"),
        (format!("{head}window: day\ninputs: [{}]\ntasks:\n{}", inputs.join(","), tasks("a")), "inputs"),
    ] {
        let report = parse(text.as_bytes(), "job.yaml").map(drop).unwrap_err();
        let found: Vec<_> =
            report.diagnostics.iter().map(|found| (found.code, found.path.as_str())).collect();
        assert_eq!(found, [(Code::TooLarge, path)]);
    }
}

#[test]
fn parser_applies_the_rules_of_the_server() {
    let text = "apiVersion: berth/v1\nkind: Job\nname: a\nafter: [b, b]\ntasks: [{name: a, fake: {}}]\n";
    let report = parse(text.as_bytes(), "job.yaml").map(drop).unwrap_err();
    assert_eq!(report.diagnostics[0].message, "after.jobs: duplicate value `b`");
    let job = parse(text.replace("b, b", "b").as_bytes(), "job.yaml").unwrap().job;
    let defaults = berth_types::job_spec::DEFAULT_REQUESTS.map(|(name, amount)| (name.to_owned(), amount));
    assert_eq!(job.tasks[0].resources, defaults.into());
}
