//! Dates in patterns, fields that take no variables, lists, code, and refusals.

use std::fs;
use std::process::Output;

use anyhow::{Result, ensure};

use super::trials::{Lab, create_file, files_in};
use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;

const DATE: &str = "--as-of=2026-01-31T03:00:00Z";

fn with_lab(test: impl FnOnce(&Lab) -> Result<()>) {
    with_cluster(0, async |cluster| test(&Lab::start(cluster).await?));
}

/// Runs the job `j`, which has these fields and the parameter `v`. `DIR` stands for a directory that tasks can write to.
fn run(lab: &Lab, fields: &str, value: &str) -> Result<Output> {
    let fields = fields.replace("DIR", &lab.dir().to_string_lossy());
    let spec =
        format!("apiVersion: berth/v1\nkind: Job\nname: j\nparams: {{ v: {{ default: '' }} }}\n{fields}\n");
    fs::write(lab.dir().join("j.yaml"), spec)?;
    lab.run(&["job", "run", "j.yaml", "--wait", "--timeout=1m", DATE, &format!("--param=v={value}")])
}

/// Returns the fields of a job whose one task has these.
fn task(fields: &str) -> String {
    format!("tasks: [{{ name: main, {fields} }}]")
}

fn script(script: &str) -> String {
    task(&format!("exec: {{ command: [sh, -c, {}] }}", serde_json::Value::from(script)))
}

fn check_prints(lab: &Lab, fields: &str, value: &str, expected: &str) -> Result<()> {
    check_output(&run(lab, fields, value)?, exit::OK, &[])?;
    let printed = lab.berth(&["logs", "j", "--task", "main", "--raw"])?;
    ensure!(printed.trim_end() == expected, "{fields} with {value:?} prints {printed:?}");
    Ok(())
}

/// Checks that the task fails with these texts in the message, without starting and without a retry.
fn check_refused(lab: &Lab, fields: &str, value: &str, message: &[&str]) -> Result<()> {
    check_output(&run(lab, fields, value)?, exit::RUN_FAILED, message)?;
    let attempts = &lab.tasks("j")?[0]["attempts"];
    ensure!(
        attempts[0]["started_ms"].is_null() && attempts[1].is_null(),
        "{fields} with {value:?}: {attempts}"
    );
    Ok(())
}

fn names_in(lab: &Lab, dir: &str) -> Result<Vec<String>> {
    Ok(files_in(&lab.dir().join(dir))?.keys().map(|path| path.display().to_string()).collect())
}

#[test]
fn patterns_expand_dates() {
    with_lab(|lab| {
        for name in ["in/orders-2026-01-30.csv", "in/orders-2026-01-31.csv"] {
            create_file(lab.dir(), name, "")?;
        }
        let copy = task(r#"transfer: { from: DIR/in/, to: DIR/out/, include: ["orders-${run.date}.csv"] }"#);
        check_output(&run(lab, &copy, "")?, exit::OK, &[])?;
        assert_eq!(names_in(lab, "out")?, ["orders-2026-01-31.csv"]);

        for name in ["out/keep-2026-01-30.log", "out/keep-2026-01-31.log"] {
            create_file(lab.dir(), name, "")?;
        }
        let mirror = r#"transfer: { from: DIR/in/, to: DIR/out/, exclude: ["keep-${run.date}.log"], files: { mirror: 50 } }"#;
        check_output(&run(lab, &task(mirror), "")?, exit::OK, &[])?;
        assert_eq!(
            names_in(lab, "out")?,
            ["keep-2026-01-31.log", "orders-2026-01-30.csv", "orders-2026-01-31.csv"]
        );
        Ok(())
    });
}

#[test]
fn fields_that_expand_nothing_reject_variables() {
    with_lab(|lab| {
        for (field, fields) in [
            ("entrypoint", r#"container: { image: "berth-any:1", entrypoint: [echo, "${params.v}"] }"#),
            ("tmpfs", r#"container: { image: "berth-any:1", tmpfs: ["/t${params.v}"] }"#),
            ("constraints", r#"exec: { command: ["true"] }, constraints: "name == ${params.v}""#),
        ] {
            check_output(&run(lab, &task(fields), "a")?, exit::INVALID_SPEC, &[field, "takes no variables"])?;
        }

        let described =
            format!("description: Uses ${{params.v}}\n{}", script("v=text; echo '$${params.v}' $${v}"));
        check_prints(lab, &described, "a", "${params.v} text")
    });
}

#[test]
fn code_takes_only_values_that_cannot_change_it() {
    with_lab(|lab| {
        let remedies = [r#"env: { VALUE: "${params.v}" }"#, "${raw:params.v}"];
        for (fields, value) in [
            (script("eval echo ${params.v}"), "a; echo ran"),
            (script(r#"sh -c "echo ${params.v}""#), "$(echo ran)"),
            (task(r#"exec: { command: [awk, 'BEGIN { print "${params.v}" }'] }"#), r#"a"; print "ran"#),
            (task(r#"exec: { command: [sed, "s/x/${params.v}/", in] }, files: { in: "x\n" }"#), "a/;s/a/ran"),
            (
                task(r#"exec: { command: [make, -s] }, files: { Makefile: "all:\n\techo ${params.v}\n" }"#),
                "$(shell echo ran)",
            ),
        ] {
            check_refused(lab, &fields, value, &remedies)?;
            check_prints(lab, &fields, "orders-1.csv", "orders-1.csv")?;
        }

        let sum = script("echo $((${params.v} + 1))");
        check_refused(lab, &sum, "1 + 1", &["not an integer"])?;
        check_prints(lab, &sum, "-3", "-2")
    });
}

#[test]
fn raw_variables_and_whole_scripts_are_code() {
    with_lab(|lab| {
        check_prints(lab, &script("printf '[%s]' ${params.v}"), "-a 'b c'", "[-a 'b c']")?;
        check_prints(lab, &script("printf '[%s]' ${raw:params.v}"), "-a 'b c'", "[-a][b c]")?;
        check_prints(lab, &script("eval ${raw:params.v}"), "echo $((1 + 1))", "2")?;
        check_prints(lab, &script("${params.v}"), "echo $((1 + 1))", "2")
    });
}

#[test]
fn unquoted_list_gives_one_word_per_item() {
    const OUTPUTS: &str = r#"
tasks:
  - { name: list, exec: { command: [sh, -c, 'printf "v=%s\n" "a b" "*" "\$(echo ran)" > $BERTH_OUTPUT'] } }
  - { name: main, after: [list], exec: { command: [sh, -c, 'printf "[%s]" ${tasks.list.outputs.v} "${tasks.list.outputs.v}"'] } }"#;
    const FAILED_TASKS: &str = r#"
tasks: [{ name: one, exec: { command: ["false"] } }, { name: two, exec: { command: ["false"] } }]
finally: [{ name: main, exec: { command: [sh, -c, 'printf "[%s]" ${run.failed_tasks}'] } }]"#;

    with_lab(|lab| {
        check_prints(lab, OUTPUTS, "", "[a b][*][$(echo ran)][a b * $(echo ran)]")?;

        check_output(&run(lab, FAILED_TASKS, "")?, exit::RUN_FAILED, &[])?;
        assert_eq!(lab.berth(&["logs", "j", "--task", "main", "--raw"])?.trim_end(), "[one][two]");
        Ok(())
    });
}

#[test]
fn location_takes_segments_or_a_whole_path_but_stays_in_its_directory() {
    with_lab(|lab| {
        create_file(lab.dir(), "in/a", "new")?;
        create_file(lab.dir(), "out/other/a", "old")?;

        let below = task(r#"transfer: { from: DIR/in/, to: "DIR/out/acme/${params.v}/" }"#);
        check_refused(lab, &below, "../other", &["`params.v`", "`..`"])?;
        check_refused(lab, &below, "", &["`params.v`", "empty"])?;
        check_output(&run(lab, &below, "2026/01")?, exit::OK, &[])?;

        let whole = task(r#"transfer: { from: DIR/in/, to: "${params.v}" }"#);
        check_output(&run(lab, &whole, &format!("{}/out/whole/", lab.dir().display()))?, exit::OK, &[])?;

        assert_eq!(names_in(lab, "out")?, ["acme/2026/01/a", "other/a", "whole/a"]);
        assert_eq!(fs::read_to_string(lab.dir().join("out/other/a"))?, "old");
        Ok(())
    });
}

#[test]
fn value_that_can_never_work_fails_at_once_and_logs_say_why() {
    with_lab(|lab| {
        // Without `network: host`, this is the task's own loopback interface.
        let remote =
            task(r#"remote: { kind: livy, url: "http://127.0.0.1:8998", body: '{"v": ${params.v}}' }"#);
        check_refused(lab, &remote, "not JSON", &["`params.v`", "JSON"])?;

        let logs = lab.run(&["logs", "j"])?;
        let text =
            [logs.stdout, logs.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
        ensure!(text.contains("`params.v`") && !text.contains("may be down"), "{text}");
        Ok(())
    });
}
