use clap::Parser as _;
use serde_json::{Value, json};

use super::outcome::check;
use crate::args::{Cli, Command, words};

const CHRONOS: &str = include_str!("../../../../../examples/import/chronos.json");
const SLURM: &str = include_str!("../../../../../examples/import/align.sbatch");
const NOMAD: &str = include_str!("../../../../../examples/import/report.nomad.json");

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

#[test]
fn a_secret_that_is_left_out_is_nowhere_in_the_spec() {
    let meta = json!({ "token": "hunter2", "api-key": "hunter2" });
    let job = json!({ "Meta": meta, "ParameterizedJob": { "MetaOptional": ["api-key"] } });
    let env = json!({ "DB_PASSWORD": "hunter2", "DB": "pg://u:hunter2@h", "COPY": "${NOMAD_META_token}" });
    let config = json!({ "command": "x", "args": ["--pw=${DB_PASSWORD}", "${DB}", "${NOMAD_META_api_key}"] });
    let spec = nomad(job, json!([{ "Name": "t", "Driver": "exec", "Env": env, "Config": config }]));
    assert!(!spec.contains("hunter2"), "{spec}");
    assert_has(
        &spec,
        &["#   ${DB_PASSWORD} in task t", r#""--pw=$${DB_PASSWORD}", "$${DB}", "${params.api-key}""#],
    );
}

#[test]
fn a_job_that_nomad_does_not_start_gets_no_schedule() {
    for mut job in [json!({ "Stop": true }), json!({ "ParameterizedJob": { "MetaOptional": ["a"] } })] {
        job["Periodic"] = json!({ "Spec": "@daily" });
        let spec = nomad(job, json!([{ "Driver": "exec", "Config": { "command": "x" } }]));
        assert!(spec.contains("#   Periodic:") && !spec.contains("\nschedule:"), "{spec}");
    }
}

#[test]
fn the_variables_of_nomad_are_kept_or_listed() {
    let entrypoint = ["${NOMAD_TASK_NAME}", "${NOMAD_TASK_DIR}", "${NOMAD_ALLOC_DIR}", "/local/c"];
    let (config, env) = (json!({ "image": "x", "entrypoint": entrypoint }), json!({ "PATH": "/a:${PATH}" }));
    let spec =
        nomad(json!({}), json!([{ "Name": "My.Task", "Driver": "docker", "Config": config, "Env": env }]));
    assert_has(
        &spec,
        &[r#"["My.Task", "local""#, "local/.keep", "indexes share", "within PATH", "no /local"],
    );
}

#[test]
fn a_child_never_follows_a_job_with_a_similar_name() {
    let job = |name: &str, parents: &[&str]| json!({ "name": name, "command": "x", "parents": parents });
    let jobs = json!([job("A b", &[]), job("a.b", &[]), job("wrong", &["a.b"]), job("right", &["A b"])]);
    assert_has(&imported("chronos", &jobs.to_string()), &["wrong: no spec", "\"old-right\""]);
}

#[test]
fn what_chronos_gives_unasked_is_listed() {
    let job = r#"{"name": "a", "command": "x $HOST", "arguments": ["$CHRONOS_JOB_NAME"],
        "container": {"image": "x"}, "disabled": "true", "schedule": "R//PT1H"}"#;
    assert_has(&imported("chronos", job), &["#   HOST", "#   CHRONOS_JOB", "of the host", "is disabled"]);
}

#[test]
fn the_tasks_of_slurm_on_one_node_add_up() {
    let script = "#!/bin/sh\n#SBATCH -N 1 -n 8 --mem-per-cpu=2G -t 0:30\n/usr/bin/srun x $SLURMD_NODENAME";
    assert_has(
        &imported("slurm", script),
        &["cpu: 8, memory: 16Gi", "timeout: 1m", "srun in line 3", "#   SLURMD_"],
    );
}
