//! What holds for every job and for every text.

#![allow(clippy::unwrap_used, reason = "a test that cannot make its values fails")]

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use berth_spec::{Code, Severity, json_schema, parse, to_yaml};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    After, CatchUp, Cause, Condition, ConditionKind, Constraint, Container, Count, Deadline, Dst,
    FakeProgram, FileContent, Handling, JobKind, JobSpec, Join, Missed, Network, Notify, Occasion,
    OnDisconnect, Overlap, Param, ParamKind, Pattern, Port, ProgramSpec, Remote, Retry, Rights, Schedule,
    TaskFile, TaskSpec, Transfer, Trigger, Upon, VolumeUse, Wait, When,
};
use berth_types::time::{Millis, Timestamp};

/// SplitMix64 (Steele, Lea, Flood 2014).
struct Dice(u64);

impl Dice {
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

    fn at(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).unwrap()
    }

    fn maybe<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.below(2) == 0).then(|| make(self))
    }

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
        (0..self.below(6)).map(|_| PIECES[self.at(PIECES.len())]).collect::<String>().replace('\0', "")
    }

    fn template(&mut self) -> Template {
        let plain = self.text().replace("${", "$");
        let variable = ["", "${run.id}", "${task.index}", "$${literal}"][self.at(4)];
        Template::parse(&format!("x{plain}{variable}")).unwrap()
    }

    fn millis(&mut self, min: u64, max: u64) -> Millis {
        let size = [1, 1000, 60_000, 3_600_000][self.at(4)];
        Millis((min + self.below(100) * size + self.below(2)).min(max))
    }
}

fn a_job(dice: &mut Dice) -> JobSpec {
    let tasks = 1 + dice.below(6);
    JobSpec {
        upload: None,
        data: None,
        events: None,
        kind: JobKind::Job,
        tenant: ["default", "acme", "0", "true", "no"][dice.at(5)].to_owned(),
        name: ["orders", "1", "null", "a_b-c"][dice.at(4)].to_owned(),
        priority: u8::try_from(dice.below(101)).unwrap(),
        schedule: dice.maybe(a_schedule),
        tasks: (0..tasks).map(|place| a_task(dice, u16::try_from(place).unwrap())).collect(),
        after: dice.maybe(|dice| After {
            jobs: vec!["import".to_owned(), "clean".to_owned()],
            join: [Join::SameRun, Join::Latest, Join::Window][dice.at(3)],
            on: Upon::ALL[dice.at(3)],
        }),
        timeout: dice.maybe(|dice| dice.millis(1, 86_400_000)),
        queue_timeout: dice.maybe(|dice| dice.millis(1, 86_400_000)),
        params: (0..dice.below(3))
            .map(|place| Param {
                name: format!("param-{place}"),
                kind: ParamKind::Text,
                default: Some(dice.template()),
                description: dice.text(),
            })
            .collect(),
        notify: dice.maybe(notify),
        deadline: dice.maybe(|dice| Deadline { after: dice.millis(1, 86_400_000), cancel: dice.at(2) == 1 }),
    }
}

fn notify(dice: &mut Dice) -> Vec<Notify> {
    let on = [vec![], vec![Occasion::Recovered], Occasion::ALL.to_vec()];
    let channels = ["ops", "1", "null"].into_iter().take(dice.at(4));
    channels.map(|name| Notify { channel: name.to_owned(), on: on[dice.at(3)].clone() }).collect()
}

fn a_schedule(dice: &mut Dice) -> Schedule {
    const OVERLAPS: [Overlap; 5] =
        [Overlap::Skip, Overlap::AllowAll, Overlap::BufferOne, Overlap::BufferAll, Overlap::CancelOther];
    let cron = [Pattern::Cron, Pattern::Quartz][dice.at(2)];
    Schedule {
        when: When {
            patterns: some_patterns(dice, cron, 1),
            except: some_patterns(dice, cron, 0),
            timezone: ["", "UTC", "Europe/Berlin"][dice.at(3)].to_owned(),
            dst: [Dst::Vixie, Dst::Literal][dice.at(2)],
            not_before: dice.maybe(|dice| Timestamp(dice.below(1_600_000_000_000))),
            not_after: dice.maybe(|dice| Timestamp(5_000_000_000_000 + dice.below(1000))),
        },
        overlap: OVERLAPS[dice.at(5)],
        max_parallel: 1 + u32::try_from(dice.below(3)).unwrap(),
        catch_up: CatchUp {
            missed: [Missed::Latest, Missed::Skip, Missed::All][dice.at(3)],
            window: dice.maybe(|dice| dice.millis(1, 86_400_000)),
            max: dice.maybe(|dice| 1 + u32::try_from(dice.below(10_000)).unwrap()),
        },
        jitter: dice.millis(0, 3_600_000),
        count: dice.maybe(|dice| 1 + u32::try_from(dice.below(1000)).unwrap()),
    }
}

/// Patterns in the order in which a text has them.
fn some_patterns(dice: &mut Dice, cron: fn(String) -> Pattern, least: u64) -> Vec<Pattern> {
    let mut patterns = Vec::new();
    for _ in 0..dice.below(2) {
        patterns.push(Pattern::Every(Millis(86_400_000 + dice.below(1000))));
    }
    for _ in 0..dice.below(3) {
        patterns.push(Pattern::At(Timestamp(2_000_000_000_000 + dice.below(2_000_000_000_000))));
    }
    for _ in 0..least + dice.below(2) {
        patterns.push(cron(format!("0 {} {} ? * MON", dice.below(60), dice.below(24))));
    }
    for _ in 0..dice.below(2) {
        patterns.push(Pattern::Iso("R/2026-01-31T02:00:00+01:00/P1M".to_owned()));
    }
    for _ in 0..dice.below(2) {
        patterns.push(Pattern::Calendar(format!("Mon..Fri {}:00", dice.below(24))));
    }
    patterns
}

fn a_container(dice: &mut Dice) -> Container {
    let port = |name: &str, node, udp| Port { name: name.to_owned(), container: 80, node, udp };
    Container {
        entrypoint: dice.maybe(|_| vec!["sh".to_owned(), "-e".to_owned()]).unwrap_or_default(),
        work_dir: dice.maybe(|_| "/srv".to_owned()),
        tmpfs: dice.maybe(|_| vec!["/run".to_owned()]).unwrap_or_default(),
        shared_memory: dice.maybe(|dice| 1 + dice.below(1 << 30)),
        writable: dice.at(2) == 0,
        ports: dice.maybe(|_| vec![port("a", None, false), port("b", Some(53), true)]).unwrap_or_default(),
    }
}

fn a_task(dice: &mut Dice, place: u16) -> TaskSpec {
    let mut after: Vec<u16> = (0..place).filter(|_| dice.below(3) == 0).collect();
    let length_of = after.first().copied().filter(|_| dice.below(3) == 0);
    if dice.below(2) == 0 {
        after.reverse();
    }
    let mut resources = BTreeMap::from([
        ("cpu".to_owned(), 1 + dice.below(5000)),
        ("memory".to_owned(), 1 + dice.below(1 << 40)),
    ]);
    if dice.below(3) == 0 {
        resources.insert("gpu".to_owned(), 1 + dice.below(9000));
        resources.insert("a.b-c_0".to_owned(), 1 + dice.below(9000));
    }
    let memory = resources["memory"];
    let program = a_program(dice);
    let is_exec = !matches!(program, ProgramSpec::Docker { .. } | ProgramSpec::Fake(_));
    let container = match program {
        ProgramSpec::Docker { .. } => dice.maybe(a_container).unwrap_or_default(),
        _ => Container::default(),
    };
    let trigger = if after.is_empty() { Trigger::default() } else { Trigger::ALL[dice.at(12)] };
    TaskSpec {
        trigger,
        name: format!("{}{place}", ["task", "", "no-"][dice.at(3)]),
        count: match length_of {
            Some(task) => Count::LengthOf { task, key: "parts".into() },
            None => match dice.below(4) {
                0 => Count::Fixed(1 + u32::try_from(dice.below(1_000_000)).unwrap()),
                1 => Count::Each(vec!["de".into(), "a \"b\": ${c".into(), "07".into()]),
                _ => Count::Single,
            },
        },
        after,
        program,
        container,
        resources,
        memory_max: dice.maybe(|dice| memory + dice.below(100)),
        env: (0..dice.below(3)).map(|n| (format!("NAME_{n}"), dice.template())).collect(),
        retry: dice
            .maybe(|dice| {
                let initial = dice.millis(1, 600_000);
                Retry {
                    max_attempts: u32::try_from(1 + dice.below(1000)).unwrap(),
                    initial,
                    factor_milli: u32::try_from(1000 + dice.below(99_001)).unwrap(),
                    max: Millis(initial.0 + dice.below(1000)),
                    jitter: dice.millis(0, 1000),
                    on: dice.maybe(|_| vec![Cause::Exit(75), Cause::TimedOut]).unwrap_or_default(),
                    not_on: dice.maybe(|dice| vec![Cause::WORDS[dice.at(7)]]).unwrap_or_default(),
                }
            })
            .unwrap_or_default(),
        handling: Handling {
            timeout: dice.maybe(|dice| dice.millis(1, 86_400_000)),
            stop_grace: dice.millis(0, 3_600_000),
            network: dice.maybe(|dice| Network::ALL[dice.at(3)]),
        },
        constraints: dice
            .maybe(|dice| {
                let all = ["class == db", "!gpu", "zone in (a, b)", "kernel.version >= 6.1"];
                vec![Constraint::parse(all[dice.at(4)]).unwrap()]
            })
            .unwrap_or_default(),
        volumes: dice
            .maybe(|dice| {
                let (path, read_only) = ("/var/lib/data".to_owned(), dice.at(2) == 0);
                vec![VolumeUse { name: "data".to_owned(), path, read_only }]
            })
            .unwrap_or_default(),
        files: dice.maybe(|dice| vec![a_file(dice, is_exec)]).unwrap_or_default(),
        one_per_node: dice.at(4) == 0,
        placing: berth_types::job_spec::Placing {
            gang: None,
            spread: (dice.at(4) == 0).then(|| berth_types::job_spec::Spread {
                over: "dc".into(),
                shares: [("a b".into(), 7)].into(),
            }),
        },
        cpu_max: dice.maybe(|dice| dice.below(100_000) + 1),
        disk_max: dice.maybe(|dice| dice.below(1 << 40) + 1),
        rights: dice
            .maybe(|dice| Rights {
                user: dice.maybe(|dice| u32::try_from(dice.below(5)).unwrap()),
                capabilities: dice
                    .maybe(|_| vec!["SYS_NICE".to_owned()])
                    .filter(|_| is_exec)
                    .unwrap_or_default(),
                devices: dice.maybe(|_| vec!["/dev/fuse".to_owned()]).unwrap_or_default(),
                all_system_calls: dice.at(2) == 0,
                privileged: false,
            })
            .unwrap_or_default(),
        on_disconnect: dice
            .maybe(|dice| OnDisconnect::StopAfter(dice.millis(5000, 86_400_000)))
            .or_else(|| dice.maybe(|_| OnDisconnect::KeepRunning))
            .or_else(|| dice.maybe(|_| OnDisconnect::Replace)),
    }
}

/// Only programs of a node can have files from elsewhere.
fn a_file(dice: &mut Dice, is_exec: bool) -> TaskFile {
    let content = match dice.at(2) {
        _ if !is_exec => FileContent::Text(dice.template()),
        0 => FileContent::Text(dice.template()),
        _ => FileContent::Download { url: dice.template(), sha256: "0a".repeat(32), unpack: dice.at(2) == 0 },
    };
    TaskFile { path: "conf/app.ini".to_owned(), executable: dice.at(2) == 0, content }
}

fn a_program(dice: &mut Dice) -> ProgramSpec {
    let command = |dice: &mut Dice, least: u64| (0..least + dice.below(3)).map(|_| dice.template()).collect();
    match dice.below(6) {
        0 => ProgramSpec::Exec { command: command(dice, 1), image: dice.maybe(|_| "python".to_owned()) },
        5 => {
            let all = [
                ("submit", "https://spark/batches"),
                ("body", "{\"name\": \"{key}\"}"),
                ("headers", "A: ${secrets.spark}\nB: c"),
                ("status", "https://spark/batches/{id}"),
                ("succeeded", "success"),
                ("failed", "dead\nkilled"),
                ("find", "POST https://spark/batches"),
                ("every", "15000"),
            ];
            let setting =
                |(name, value): &(&str, &str)| ((*name).to_owned(), Template::parse(value).unwrap());
            let chosen = all.iter().filter(|(name, _)| *name != "headers" || dice.below(2) == 0);
            ProgramSpec::Remote(Remote { settings: chosen.map(setting).collect() })
        }
        4 => {
            let subject = Template::parse("az://lake/in/${run.date}/_SUCCESS").unwrap();
            let mut settings = Vec::new();
            for (name, value) in
                [("min_count", 3), ("min_size", 1 << 20), ("newer_than", 3_600_000), ("stable_for", 60_000)]
            {
                settings.extend((dice.below(2) == 0).then(|| (name.to_owned(), value.to_string())));
            }
            let condition = Condition { kind: ConditionKind::Exists, subject, settings };
            ProgramSpec::Wait(Wait {
                conditions: vec![condition; 1 + dice.at(3)],
                every: dice.millis(1000, 3_600_000),
                timeout: dice.maybe(|dice| dice.millis(1, 86_400_000)),
                runs_anyway: false,
                skips: dice.below(2) == 0,
            })
        }
        3 => {
            let place = |text: &str| Template::parse(text).unwrap();
            let mut options = Vec::new();
            for (name, value) in [
                ("include", "*.gz"),
                ("include", "b/*"),
                ("exclude", "x"),
                ("mask", "mail"),
                ("mask", "phone"),
                ("drop", "note"),
                ("max_size", "1048576"),
                ("newer_than", "3600000"),
                ("overwrite", "never"),
                ("rows", "merge"),
                ("verify", "read_back"),
                ("query", "SELECT \"a\", 'b'"),
                ("newer_by", "at"),
                ("restore", "latest"),
                ("rename", "old=new"),
                ("rename", "a b=c"),
                ("add", "day=${run.date}"),
                ("mirror", "10"),
                ("bad_rows", "10"),
                ("generations", "7"),
                ("max_rate", "1048576"),
            ] {
                options.extend((dice.below(2) == 0).then(|| (name.to_owned(), place(value))));
            }
            if dice.below(2) == 0 {
                let lookup =
                    [("lookup", "pg://crm/regions"), ("by", "id"), ("take", "name"), ("take", "land")];
                options.extend(lookup.map(|(name, value)| (name.to_owned(), place(value))));
            }
            ProgramSpec::Transfer(Transfer {
                from: place("${run.dir}/out/"),
                to: place("az://lake/raw/${run.date}/"),
                options,
            })
        }
        1 => ProgramSpec::Docker { image: dice.template(), command: command(dice, 0) },
        _ => ProgramSpec::Fake(FakeProgram {
            runs_for: dice.millis(0, 86_400_000),
            fail_first: u32::try_from(dice.below(1000)).unwrap(),
            exit_code: i32::try_from(dice.below(256)).unwrap(),
            output: dice.text(),
        }),
    }
}

#[test]
fn a_job_reads_back_from_its_canonical_text() {
    let mut dice = Dice(1);
    for _ in 0..2000 {
        let job = a_job(&mut dice);
        let text = to_yaml(&job);
        match parse(text.as_bytes(), "canonical") {
            // Tasks that wait for nothing keep the order of the text, and so the whole stays equal.
            Ok(parsed) => assert_eq!(parsed.job, job, "{text}"),
            Err(report) => panic!("{}\n{text}", report.render(false)),
        }
    }
}

#[test]
fn no_text_makes_the_reader_panic_and_every_report_can_be_shown() {
    let mut dice = Dice(2);
    let good: Vec<Vec<u8>> = [
        include_bytes!("good/wordcount.yaml").as_slice(),
        include_bytes!("good/once.yaml"),
        include_bytes!("good/minimal.json"),
    ]
    .iter()
    .map(|bytes| bytes.to_vec())
    .collect();
    const ODD: &[&str] = &[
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
    for round in 0..20_000 {
        let mut text = good[dice.at(good.len())].clone();
        for _ in 0..=dice.below(4) {
            let at = dice.at(text.len());
            match dice.below(5) {
                0 => drop(text.remove(at)),
                1 => {
                    let end = (at + dice.at(40)).min(text.len());
                    drop(text.drain(at..end));
                }
                2 => text[at] = u8::try_from(dice.below(256)).unwrap(),
                3 => text.truncate(at.max(1)),
                _ => drop(text.splice(at..at, ODD[dice.at(ODD.len())].bytes())),
            }
            if text.is_empty() {
                text.push(b' ');
            }
        }
        match parse(&text, "job.yaml") {
            Ok(parsed) => {
                let canonical = to_yaml(&parsed.job);
                let again = parse(canonical.as_bytes(), "again").map_err(|report| report.render(false));
                assert_eq!(again.map(|parsed| parsed.job).as_ref(), Ok(&parsed.job), "round {round}");
            }
            Err(report) => {
                assert!(report.count(Severity::Error) > 0);
                let shown = report.render(false);
                assert!(!shown.chars().any(|c| c.is_control() && c != '\n'), "round {round}: {shown:?}");
                for found in &report.diagnostics {
                    assert!(found.span.line >= 1 && found.span.column >= 1);
                    assert!(found.span.line <= report.source.lines().max(1), "round {round}: {found:?}");
                }
            }
        }
    }
}

/// The text of a job with this many tasks, each after the one before.
fn a_chain(tasks: usize) -> String {
    let mut text = "apiVersion: berth/v1\nkind: Job\nname: chain\ntasks:\n".to_owned();
    for n in 0..tasks {
        let after = if n == 0 { String::new() } else { format!("after: [t{}], ", n - 1) };
        text.push_str(&format!(
            "  - {{ name: t{n}, {after}exec: {{ command: [x, \"${{tasks.t0.outputs.a}}\"] }} }}\n"
        ));
    }
    text.replacen("x, \"${tasks.t0.outputs.a}\"", "x", 1)
}

#[test]
fn the_largest_job_is_read_and_one_task_more_is_refused() {
    assert_eq!(parse(a_chain(5000).as_bytes(), "x").unwrap().job.tasks.len(), 5000);
    let report = parse(a_chain(5001).as_bytes(), "x").map(|parsed| parsed.job).unwrap_err();
    assert_eq!(report.diagnostics.iter().map(|found| found.code).collect::<Vec<_>>(), [Code::TooLarge]);
}

#[test]
fn hostile_texts_are_refused_in_little_time() {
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
                "1,".repeat(400_000)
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
        let spent = start.elapsed();
        println!("{name}: {spent:?}, {}", report.summary());
        assert!(shown.len() < 1 << 20, "{name}: {}", shown.len());
        // Only a guard against quadratic or exponential work, which takes hours on these inputs.
        assert!(spent < Duration::from_secs(120), "{name}: {spent:?}");
    }
}

#[test]
fn warnings_never_crowd_out_an_error() {
    let secrets: String = (0..3000).map(|n| format!("      PASSWORD_{n}: hunter2\n")).collect();
    let head = "apiVersion: berth/v1\nkind: Job\nname: a\ntasks:\n  - name: a\n    exec: { command: [x] }\n    env:\n";
    let warned = parse(format!("{head}{secrets}").as_bytes(), "x").unwrap();
    assert!(warned.warnings.len() >= 200);
    let report =
        parse(format!("{head}{secrets}colour: red\n").as_bytes(), "x").map(|parsed| parsed.job).unwrap_err();
    assert!(report.has_errors());
}

#[test]
fn the_schema_describes_every_field_and_knows_the_defaults() {
    let schema = json_schema();
    let task = &schema["properties"]["tasks"]["items"];
    assert_eq!(schema["properties"]["priority"]["default"], 50);
    assert_eq!(task["properties"]["stop_grace"]["default"], "10s");
    assert_eq!(task["properties"]["resources"]["properties"]["cpu"]["default"], "100m");
    assert_eq!(task["oneOf"].as_array().unwrap().len(), 6);
    assert_eq!(schema["additionalProperties"], false);
    insta::assert_snapshot!("schema", serde_json::to_string_pretty(&schema).unwrap());
}

/// `UPDATE_GOLDEN=1` writes it anew.
#[test]
fn the_reference_of_the_documentation_is_that_of_the_parser() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference.md");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(path, berth_spec::reference()).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == berth_spec::reference(), "run this with UPDATE_GOLDEN=1");
}

#[test]
fn what_a_cluster_finds_stands_at_its_place_in_the_text() {
    let text = include_bytes!("good/wordcount.yaml");
    let parsed = parse(text, "wordcount.yaml").unwrap();
    // In the text `merge` is first, in the job last.
    assert_eq!(parsed.job.task("merge").unwrap().0, 2);
    let path = parsed.task_path("split", "resources.memory").unwrap();
    assert_eq!(path, "tasks[1].resources.memory");
    let found = parsed.diagnostic_at(Code::NeverFits, &path, "no node has that much memory");
    assert_eq!(parsed.source.slice(found.span), "256Mi");
    let defaulted = parsed.locate(&parsed.task_path("merge", "resources.cpu").unwrap());
    assert_eq!((defaulted.line, defaulted.column), (8, 5));
    assert_eq!(parsed.locate("tenant").line, 4);
    assert_eq!(parsed.task_path("nobody", ""), None);
    insta::assert_snapshot!("added_by_the_cluster", parsed.report([found]).render(false));
}

#[test]
fn the_lines_of_a_file_read_back() {
    let lines = ["a: 'ü'", "", " ", "\tb ", "  # c", "---"];
    for place in 0..lines.len().pow(3) {
        let line = |digit| lines[place / lines.len().pow(digit) % lines.len()];
        let text = format!("{}\n{}\n{}\n", line(0), line(1), line(2));
        let task = serde_json::json!({ "name": "a", "exec": { "command": ["a"] }, "files": { "a": text } });
        let spec = format!("apiVersion: berth/v1\nkind: Job\nname: a\ntasks: [{task}]");
        let job = parse(spec.as_bytes(), "first").unwrap().job;
        assert_eq!(parse(to_yaml(&job).as_bytes(), "written").unwrap().job, job);
    }
}
