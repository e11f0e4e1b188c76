use clap::Parser as _;
use serde_json::{Value, json};

use super::outcome::check;
use crate::args::{Cli, Command, words};

const CHRONOS: &str = include_str!("../../../../examples/import/chronos.json");
const SLURM: &str = include_str!("../../../../examples/import/align.sbatch");
const NOMAD: &str = include_str!("../../../../examples/import/report.nomad.json");

/// The specs, or why there are none. Each spec reads back as its job.
fn imported(scheduler: &str, text: &str) -> String {
    let line = format!("berth import {scheduler} file --tenant acme --prefix old-");
    let Command::Import(super::Import::Jobs(jobs)) = Cli::parse_from(words(&line)).command else {
        panic!("{line}")
    };
    let outcomes = match jobs.drafts(text) {
        Ok(drafts) => check(drafts, jobs.files()),
        Err(failure) => return failure.render(false),
    };
    let texts = outcomes.iter().map(|outcome| {
        let Some(spec) = outcome.spec() else { return outcome.summary(jobs.files()) };
        assert_eq!(Some(berth_spec::parse(spec.as_bytes(), "spec").unwrap().job), outcome.job);
        spec
    });
    texts.collect::<Vec<String>>().join("\n")
}

fn nomad(mut job: Value, tasks: Value) -> String {
    job["ID"] = json!("a");
    job["Type"] = json!("batch");
    job["TaskGroups"] = json!([{ "Tasks": tasks }]);
    imported("nomad", &job.to_string())
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} in:\n{text}");
}

#[test]
fn the_examples_become_specs_that_list_what_they_lack() {
    for (scheduler, text) in [("chronos", CHRONOS), ("slurm", SLURM), ("nomad", NOMAD)] {
        insta::assert_snapshot!(scheduler, imported(scheduler, text));
    }
}

#[test]
fn what_cannot_become_a_spec_says_why() {
    for (scheduler, text, why) in [
        ("nomad", "job \"a\" {}", "nomad job run -output"),
        ("nomad", r#"{"ID": "web"}"#, "not `batch`"),
        ("chronos", "[1]", "no `name`"),
        ("chronos", r#"{"name": "a"}"#, "neither a `command`"),
        ("chronos", r#"[{"name": "a b", "command": "x"}, {"name": "A.B"}]"#, "got the name `a-b`"),
        ("slurm", "echo", "`#!`"),
        ("slurm", "#!/bin/sh\n#SBATCH -t soon", "`--time=soon` is not valid"),
        ("slurm", "#!/bin/sh\n#SBATCH hetjob", "`hetjob` in line 2"),
    ] {
        assert_has(&imported(scheduler, text), &[why]);
    }
}

#[test]
fn unknown_fields_are_listed_and_cannot_leave_their_comment() {
    let job = json!({ "name": "../a", "command": "x", "mem": "much", "new\nkind": { "a": 1, "b": 0 } });
    assert_has(&imported("chronos", &job.to_string()), &["\"old-a\"", "#   mem:", "kind.a:"]);
}

#[test]
fn a_disabled_job_gets_no_schedule() {
    let job = |disabled| json!({ "name": "a", "command": "x", "schedule": "R//PT1H", "disabled": disabled });
    assert_has(&imported("chronos", &job(false).to_string()), &["\nschedule:"]);
    assert_has(&imported("chronos", &job(true).to_string()), &["#   schedule: the job is disabled"]);
}

#[test]
fn dispatch_becomes_parameters_and_hooks_become_an_order() {
    let task = |name: &str, lifecycle: Value| {
        let config = json!({ "command": "echo", "args": ["${NOMAD_META_Day}", "${HOME}", 3] });
        json!({ "Name": name, "Driver": "raw_exec", "Config": config, "Lifecycle": lifecycle })
    };
    let job = json!({ "Meta": { "n": "7" }, "ParameterizedJob": { "MetaRequired": ["Day"], "MetaOptional": ["n"] } });
    let (tidy, proxy) =
        (task("tidy", json!({ "Hook": "poststop" })), task("proxy", json!({ "Sidecar": true })));
    let spec = nomad(job, json!([tidy, task("main", Value::Null), proxy]));
    assert_has(
        &spec,
        &[r#""${params.day}", "$${HOME}", "3""#, r#"default: "7""#, "all_done", "#   task proxy"],
    );
}

#[test]
fn no_value_of_another_type_causes_a_panic() {
    fn pointers(value: &Value, at: String) -> Vec<String> {
        let fields = value.as_object().into_iter().flatten().map(|(name, inner)| (name.clone(), inner));
        let items = (0..).map(|place: u32| place.to_string()).zip(value.as_array().into_iter().flatten());
        let within = fields.chain(items).flat_map(|(name, inner)| pointers(inner, format!("{at}/{name}")));
        within.chain([at.clone()]).collect()
    }
    for (scheduler, text) in [("chronos", CHRONOS), ("nomad", NOMAD)] {
        let whole: Value = serde_json::from_str(text).unwrap();
        for pointer in pointers(&whole, String::new()) {
            for odd in [json!(u64::MAX), json!("ü${/\n"), json!([[]])] {
                let mut changed = whole.clone();
                *changed.pointer_mut(&pointer).unwrap() = odd;
                imported(scheduler, &changed.to_string());
            }
        }
    }
}
