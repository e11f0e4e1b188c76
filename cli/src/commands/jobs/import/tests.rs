use clap::Parser as _;
use serde_json::{Value, json};

use super::Import;
use super::outcome::check;
use crate::commands::cli::{Cli, Command, split_args};

const CHRONOS: &str = include_str!("../../../../../examples/import/chronos.json");
const SLURM: &str = include_str!("../../../../../examples/import/align.sbatch");
const NOMAD: &str = include_str!("../../../../../examples/import/report.nomad.json");

/// Returns the converted specs, or the errors. Asserts that a spec is valid if and only if it has no `todo`
/// list, and that it parses back to the same job without that list.
fn import(scheduler: &str, text: &str) -> String {
    import_file(&format!("{scheduler} file"), text)
}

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

fn chronos(mut job: Value) -> String {
    job["name"] = json!("a");
    job["command"] = job.get("command").cloned().unwrap_or(json!("x"));
    import("chronos", &job.to_string())
}

fn slurm(lines: &str) -> String {
    import("slurm", &format!("#!/bin/sh\n{lines}\n"))
}

/// Imports a Nomad job whose only task has the given fields.
fn nomad_task(job: Value, mut task: Value) -> String {
    task["Name"] = json!("t");
    task["Driver"] = task.get("Driver").cloned().unwrap_or(json!("exec"));
    task["Config"]["command"] = json!("x");
    nomad(job, json!([task]))
}

fn nomad(mut job: Value, tasks: Value) -> String {
    job["ID"] = json!("a");
    job["Type"] = json!("batch");
    job["TaskGroups"] = json!([{ "Tasks": tasks }]);
    import("nomad", &job.to_string())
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
fn converts_examples() {
    for (scheduler, text) in [("chronos", CHRONOS), ("slurm", SLURM), ("nomad", NOMAD)] {
        insta::assert_snapshot!(scheduler, import(scheduler, text));
    }
}

#[test]
fn reports_why_a_job_cannot_be_converted() {
    for (scheduler, text, reason) in [
        ("nomad", "job \"a\" {}", "nomad job run -output"),
        ("nomad", r#"{"ID": "web"}"#, "not `batch`"),
        ("chronos", "[1]", "no `name`"),
        ("chronos", r#"{"name": "a"}"#, "neither a `command`"),
        ("chronos", r#"[{"name": "a b", "command": "x"}, {"name": "A.B"}]"#, "maps to the name `a-b`"),
        ("slurm", "echo", "`#!`"),
        ("slurm", "#!/bin/sh\n#SBATCH -t soon", "`--time=soon` is not valid"),
        ("slurm", "#!/bin/sh\n#SBATCH hetjob", "`hetjob` on line 2"),
    ] {
        assert_contains(&import(scheduler, text), &[reason]);
    }
}

#[test]
fn unknown_fields_are_reported_and_escaped() {
    let job = json!({ "name": "../a", "command": "x", "mem": "much", "new\nkind": { "a": 1, "b": 0 } });
    assert_contains(&import("chronos", &job.to_string()), &["\"old-a\"", "- \"mem:", "kind.a:"]);
}

#[test]
fn disabled_job_has_no_schedule() {
    let job = |disabled| json!({ "name": "a", "command": "x", "schedule": "R//PT1H", "disabled": disabled });
    assert_contains(&import("chronos", &job(false).to_string()), &["\nschedule:"]);
    assert_contains(&import("chronos", &job(true).to_string()), &["# Note: disabled"]);
}

#[test]
fn converts_dispatch_to_params_and_hooks_to_dependencies() {
    let task = |name: &str, lifecycle: Value| {
        let config = json!({ "command": "echo", "args": ["${NOMAD_META_Day}", "${HOME}", 3] });
        json!({ "Name": name, "Driver": "raw_exec", "Config": config, "Lifecycle": lifecycle })
    };
    let job = json!({ "Meta": { "n": "7" }, "ParameterizedJob": { "MetaRequired": ["Day"], "MetaOptional": ["n"] } });
    let tidy = task("tidy", json!({ "Hook": "poststop" }));
    let proxy = task("proxy", json!({ "Sidecar": true }));
    let spec = nomad(job, json!([tidy, task("main", Value::Null), proxy]));
    assert_contains(
        &spec,
        &[r#""${params.day}", "$${HOME}", "3""#, r#"default: "7""#, "all_done", "- \"task proxy"],
    );
}

#[test]
fn wrongly_typed_values_do_not_panic() {
    fn pointers(value: &Value, at: String) -> Vec<String> {
        let fields = value.as_object().into_iter().flatten().map(|(name, inner)| (name.clone(), inner));
        let items = (0..).map(|index: u32| index.to_string()).zip(value.as_array().into_iter().flatten());
        let within = fields.chain(items).flat_map(|(name, inner)| pointers(inner, format!("{at}/{name}")));
        within.chain([at.clone()]).collect()
    }
    for (scheduler, text) in [("chronos", CHRONOS), ("nomad", NOMAD)] {
        let whole: Value = serde_json::from_str(text).unwrap();
        for pointer in pointers(&whole, String::new()) {
            for invalid in [json!(u64::MAX), json!("ü${/\n"), json!([[]])] {
                let mut changed = whole.clone();
                *changed.pointer_mut(&pointer).unwrap() = invalid;
                import(scheduler, &changed.to_string());
            }
        }
    }
}

#[test]
fn omitted_secret_appears_nowhere_in_spec() {
    let meta = json!({ "token": "hunter2", "api-key": "hunter2" });
    let job = json!({ "Meta": meta, "ParameterizedJob": { "MetaOptional": ["api-key"] } });
    let env = json!({ "DB_PASSWORD": "hunter2", "DB": "pg://u:hunter2@h", "COPY": "${NOMAD_META_token}" });
    let config = json!({ "command": "x", "args": ["--pw=${DB_PASSWORD}", "${DB}", "${NOMAD_META_api_key}"] });
    let spec = nomad(job, json!([{ "Name": "t", "Driver": "exec", "Env": env, "Config": config }]));
    assert!(!spec.contains("hunter2"), "{spec}");
    assert_contains(
        &spec,
        &["- \"${DB_PASSWORD} in task t", r#""--pw=$${DB_PASSWORD}", "$${DB}", "${params.api-key}""#],
    );
}

#[test]
fn stopped_or_parameterized_nomad_job_has_no_schedule() {
    for mut job in [json!({ "Stop": true }), json!({ "ParameterizedJob": { "MetaOptional": ["a"] } })] {
        job["Periodic"] = json!({ "Spec": "@daily" });
        let spec = nomad(job, json!([{ "Driver": "exec", "Config": { "command": "x" } }]));
        assert!(spec.contains("Periodic:") && !spec.contains("\nschedule:"), "{spec}");
    }
}

#[test]
fn nomad_variables_are_converted_or_reported() {
    let entrypoint = ["${NOMAD_TASK_NAME}", "${NOMAD_TASK_DIR}", "${NOMAD_ALLOC_DIR}", "/local/c"];
    let config = json!({ "image": "x", "entrypoint": entrypoint });
    let env = json!({ "PATH": "/a:${PATH}" });
    let spec =
        nomad(json!({}), json!([{ "Name": "My.Task", "Driver": "docker", "Config": config, "Env": env }]));
    assert_contains(
        &spec,
        &[
            r#"command: ["local", "${run.dir}", "/local/c"], entrypoint: ["My.Task"]"#,
            "local/.keep",
            "indexes share",
            "within PATH",
            "no /local",
        ],
    );
}

#[test]
fn name_collision_never_changes_upstream_job() {
    let job = |name: &str, parents: &[&str]| json!({ "name": name, "command": "x", "parents": parents });
    let jobs = json!([job("A b", &[]), job("a.b", &[]), job("wrong", &["a.b"]), job("right", &["A b"])]);
    assert_contains(&import("chronos", &jobs.to_string()), &["wrong: no spec", "\"old-right\""]);
}

#[test]
fn reports_implicit_chronos_features() {
    let job = r#"{"name": "a", "command": "x $HOST", "arguments": ["$CHRONOS_JOB_NAME"],
        "container": {"image": "x"}, "disabled": "true", "schedule": "R//PT1H"}"#;
    assert_contains(&import("chronos", job), &["- \"HOST", "- \"CHRONOS_JOB", "host network", "is disabled"]);
}

#[test]
fn slurm_array_limit_becomes_max_parallel() {
    let array = |value: &str| import("slurm", &format!("#!/bin/sh\n#SBATCH --array={value}\nls"));
    assert_contains(&array("1-6%2"), &["max_parallel: 2"]);
    assert_contains(&array("1-6%x"), &["`--array=1-6%x` is not valid"]);
    assert!(!array("1-6").contains("max_parallel") && !array("1-6%0").contains("max_parallel"));
}

#[test]
fn sums_resources_of_single_node_slurm_tasks() {
    let script = "#!/bin/sh\n#SBATCH -N 1 -n 8 --mem-per-cpu=2G -t 0:30\n/usr/bin/srun x $SLURMD_NODENAME";
    assert_contains(
        &import("slurm", script),
        &["cpu: 8, memory: 16Gi", "timeout: 1m", "srun on line 3", "- \"SLURMD_"],
    );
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
fn slurm_job_id_has_both_names() {
    let ids = [r#""SLURM_JOBID": "${run.id}""#, r#""SLURM_JOB_ID": "${run.id}""#];
    assert_converted(&slurm("#SBATCH -A lab --export=ALL\necho $SLURM_JOBID"), &ids);
    assert_converted(&slurm("#SBATCH -a 1-2\ntrue"), &[r#""SLURM_JOBID": "${run.id}_${task.index}""#]);
}

#[test]
fn slurm_differences_block_the_spec() {
    for (lines, what) in [
        ("#SBATCH --new-option", "--new-option"),
        ("#SBATCH --dependency=singleton", "--dependency"),
        ("#SBATCH --no-requeue", "--no-requeue"),
        ("#SBATCH --export=A=b", "--export"),
        ("#SBATCH --mem=0", "all of a node's memory"),
        ("#PBS -l walltime=1:00:00", "#PBS"),
        ("rm -rf $SCRATCH/tmp", "SCRATCH"),
        ("echo $SLURM_NTASKS", "SLURM_NTASKS"),
        ("python3 train.py", "the path train.py"),
        ("echo \"$1\"", "the script's arguments"),
        ("echo $((SLURM_JOB_ID % 10))", "arithmetic"),
    ] {
        assert_blocked(&slurm(lines), what);
    }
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
    assert_blocked(&import("chronos", jobs), "the parent a");
}

#[test]
fn nomad_defaults_are_converted() {
    let periodic = json!({ "Periodic": { "Spec": "30 2 * * *", "TimeZone": "Europe/Berlin" } });
    assert_converted(
        &nomad_task(periodic, json!({})),
        &["dst: literal", "max_attempts: 8", "stop_grace: 5s"],
    );
    let once = json!({ "Reschedule": { "Attempts": 0, "Delay": 1 } });
    let restart = json!({ "Attempts": 0, "Mode": "fail", "Interval": 86_400_000_000_000u64 });
    let spec = nomad_task(once, json!({ "RestartPolicy": restart, "LogConfig": { "MaxFiles": 10 } }));
    assert_converted(&spec, &["# Note: TaskGroups[0].Tasks[0].LogConfig.MaxFiles"]);
    assert!(!spec.contains("retry"), "{spec}");
}

#[test]
fn nomad_differences_block_the_spec() {
    let periodic = json!({ "Periodic": { "Spec": "@daily" }, "ParameterizedJob": {} });
    for (job, what) in [
        (json!({ "NewField": true }), "NewField"),
        (json!({ "Reschedule": { "Unlimited": true } }), "Reschedule"),
        (json!({ "Meta": { "host": "${node.unique.name}" } }), "variables within meta host"),
        (json!({ "ParameterizedJob": { "MetaRequired": ["a.b", "a-b"] } }), "the parameter a-b"),
        (periodic, "Periodic"),
    ] {
        assert_blocked(&nomad_task(job, json!({})), what);
    }
    for (task, what) in [
        (json!({ "User": "etl" }), "TaskGroups[0].Tasks[0].User"),
        (json!({ "RestartPolicy": { "Mode": "delay" } }), "TaskGroups[0].Tasks[0].RestartPolicy"),
        (json!({ "Config": { "args": ["${DATA}/a"] } }), "DATA in task t"),
        (json!({ "Config": { "args": ["--out=/alloc/data"] } }), "file paths in task t"),
    ] {
        assert_blocked(&nomad_task(json!({}), task), what);
    }
    let task = json!({ "Driver": "docker", "Config": { "image": "x", "work_dir": "${NOMAD_ALLOC_DIR}" } });
    assert_contains(&nomad_task(json!({}), task), &["no spec", "`work_dir`"]);
}
