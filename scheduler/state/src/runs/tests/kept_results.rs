//! A retry with the current version rejects the results of changed tasks, and names those that may be out of date.
//!
//! In every test, `price` (position 0) has succeeded and `total` (position 1) has failed. The job is then
//! edited and the run retried. The retry is refused (`REJECTED`), keeps the result of `price` with a warning
//! (`NAMED`), or keeps it without one (`SILENT`).

use berth_types::blob::Digest;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, RetryRun};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ExecutorKind, JobSpec, ProgramSpec, Python, PythonEntry, TaskSpec, upload};
use berth_types::reason::EndReason;

use crate::testing::{Cluster, submit};

const RUN: RunHandle = RunHandle(0);
const REJECTED: &str = "task `price` is different";
const NAMED: &str = "kept the results of `price`, although the job's upload or packages have changed";
const SILENT: &str = "no warnings";

fn words(line: &str) -> Vec<Template> {
    line.split(' ').map(Template::literal).collect()
}

fn exec(line: &str) -> ProgramSpec {
    ProgramSpec::Exec { command: words(line) }
}

fn container(image: &str) -> ProgramSpec {
    ProgramSpec::Container { image: Template::literal(image), command: Vec::new() }
}

fn python(script: &str, args: &str, requirement: &str, preload: &str) -> ProgramSpec {
    let python = Python {
        entry: PythonEntry::Script(script.into()),
        requirements: vec![requirement.into()],
        dependencies: None,
        index: None,
        preload: vec![preload.into()],
    };
    ProgramSpec::Python { python, args: words(args) }
}

/// A job whose task `price` runs `program`. `manifest` selects one of two sets of uploaded files, `one` or
/// `two`.
fn job(program: ProgramSpec, manifest: &str) -> JobSpec {
    let tasks = vec![TaskSpec { program, ..test_task("price", &[]) }, test_task("total", &[0])];
    let upload = Some(upload::name("default", Digest::of(manifest.as_bytes())));
    JobSpec { upload, ..test_job("j", tasks) }
}

fn finish(cluster: &mut Cluster, position: u16, reason: EndReason) {
    let attempt = cluster.place(cluster.task(RUN, position, 0), NodeHandle(0)).unwrap();
    cluster.end(attempt, reason);
}

/// Runs `old` until `total` has failed, and applies `new`.
fn edited(old: JobSpec, new: JobSpec) -> Cluster {
    let mut node = test_node("n1");
    let status = node.facts.executors[&ExecutorKind::Fake].clone();
    node.facts.executors.insert(ExecutorKind::Exec, status.clone());
    node.facts.executors.insert(ExecutorKind::Container, status);

    let mut cluster = Cluster::new();
    cluster.execute(Command::RegisterNode(node));
    cluster.store_blobs(&["file"], Some("one"));
    cluster.store_blobs(&["file"], Some("two"));

    assert_eq!(cluster.run(old), RUN);
    finish(&mut cluster, 0, EndReason::Succeeded);
    finish(&mut cluster, 1, EndReason::FailedExit(1));
    assert!(matches!(cluster.execute(submit(new, None)), Reply::Submitted { .. }));
    cluster
}

/// Retries the run, and checks the rejection or the warnings. `from` names tasks to rerun, and `current`
/// switches to the job's latest version.
#[track_caller]
fn assert_retry(cluster: &mut Cluster, from: &[&str], current: bool, expected: &str) {
    let run = cluster.state.run(RUN).id;
    let from = from.iter().map(ToString::to_string).collect();
    let retry = RetryRun { run, from, current, downstream: false, repair: None };

    let text = match cluster.execute(Command::RetryRun(retry)) {
        Reply::Done => {
            let warnings = cluster.state.retry_warnings(cluster.state.run(RUN));
            if warnings.is_empty() { SILENT.to_owned() } else { warnings.join("\n") }
        }
        Reply::Rejected(rejection) => rejection.to_string(),
        other => panic!("{other:?}"),
    };
    assert!(text.contains(expected), "expected {expected:?}, got {text:?}");
}

#[test]
fn only_what_can_affect_a_result_is_rejected_or_named() {
    // `.berth/run.py` runs a function of the Python SDK. The function's line number does not affect its
    // result.
    let function = |line, requirement, preload| python(".berth/run.py", line, requirement, preload);
    let started_by =
        |program: &str, line: u32| exec(&format!("{program} /berth/files/.berth/run.py f.py:{line}"));
    let pinned = container(&format!("etl@sha256:{}", "a".repeat(64)));

    for (old, new, expected) in [
        (function("f.py:3", "a", "a"), function("f.py:4", "a", "b"), SILENT),
        (function("f.py:3", "a", "a"), function("f.py:3", "a>2", "a"), NAMED),
        (started_by("python3", 3), started_by("python3", 4), SILENT),
        (started_by("python3", 3), started_by("pypy", 3), REJECTED),
        (python("own.py", "3", "a", "a"), python("own.py", "4", "a", "a"), REJECTED),
        (exec("echo 3"), exec("echo 4"), REJECTED),
        (container("etl:1"), container("etl:2"), REJECTED),
        (container("etl:1"), container("etl:1"), "`price`, although an image's tag may have moved"),
        (pinned.clone(), pinned, SILENT),
    ] {
        let mut cluster = edited(job(old, "one"), job(new, "one"));
        assert_retry(&mut cluster, &[], true, expected);
    }
}

#[test]
fn result_of_an_older_upload_is_named_until_its_task_runs_again() {
    let mut cluster = edited(job(exec("sh price.sh"), "one"), job(exec("sh price.sh"), "two"));

    // Successive retries of one run. Once it has switched to the new upload, even a plain retry warns.
    for (current, expected) in [(false, SILENT), (true, NAMED), (true, NAMED), (false, NAMED)] {
        assert_retry(&mut cluster, &[], current, expected);
        finish(&mut cluster, 1, EndReason::FailedExit(1));
    }

    assert_retry(&mut cluster, &["price"], true, SILENT);
}

#[test]
fn result_of_a_script_on_the_node_is_named() {
    let without_upload = JobSpec { upload: None, ..job(exec("sh /opt/price.sh"), "one") };
    for (current, expected) in [(false, SILENT), (true, "`price`, although a script on the node")] {
        let mut cluster = edited(without_upload.clone(), without_upload.clone());
        assert_retry(&mut cluster, &[], current, expected);
    }
}

#[test]
fn task_that_cannot_read_the_upload_is_not_named() {
    let fake = test_task("price", &[]).program;
    let mut cluster = edited(job(fake.clone(), "one"), job(fake, "two"));
    assert_retry(&mut cluster, &[], true, SILENT);
}
