//! Tests Python job files, and deploying a directory from Git: pruning, versions and rollbacks.
//!
//! A job remembers its source: the Git repository and path from which it was applied, or the name given to
//! `--source`. `--prune` deletes the jobs of that source that are no longer defined there.
//!
//! `with_cluster(1, ..)` starts one server. `berth(cluster, line, code, texts)` requires that exit code and
//! each text in the output. `spec(name, fields)` is a job that waits for an hour, so its run stays active.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::exit;

const FLOWS: &str = r#"
import berth
from words import WORD

print("importing")

@berth.task
def say():
    print("the word is", WORD)

@berth.job
def first():
    say()

@berth.job
def second():
    say()
"#;

fn spec(name: &str, fields: &str) -> String {
    format!("apiVersion: berth/v1\nkind: Job\nname: {name}\n{fields}\ntasks: [{{ name: t, delay: 1h }}]\n")
}

fn write(cluster: &Cluster, file: &str, text: &str) -> Result<()> {
    let path = cluster.path().join(file);
    fs::create_dir_all(path.parent().context("no parent")?)?;
    Ok(fs::write(path, text)?)
}

/// Runs `berth` and checks its exit code and output. Returns its stdout.
fn berth(cluster: &Cluster, line: &str, exit: i32, parts: &[&str]) -> Result<Vec<u8>> {
    let output = cluster.berth(&line.split(' ').collect::<Vec<_>>())?;
    check_output(&output, exit, parts).with_context(|| format!("berth {line}"))?;
    Ok(output.stdout)
}

fn git(dir: &Path, line: &str) -> Result<String> {
    let mut command = Command::new("git");
    command.args(["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]);
    let output = command.args(line.split(' ')).current_dir(dir).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn check_jobs(cluster: &Cluster, tenant: &str, expected: &[&str]) -> Result<()> {
    let list: Value = serde_json::from_slice(&berth(cluster, "job list -o json", exit::OK, &[])?)?;
    let jobs = list["jobs"].as_array().context("no jobs")?.iter().filter(|job| job["tenant"] == tenant);
    let names: Vec<_> = jobs.filter_map(|job| job["name"].as_str()).collect();
    ensure!(names == expected, "expected {expected:?}, got {names:?}");
    Ok(())
}

#[test]
fn another_checkout_prunes_only_the_jobs_that_are_gone() {
    with_cluster(1, async |cluster| {
        // Two checkouts name the same repository, by SSH and by HTTPS. `other` (from a directory with a
        // similar name) and `manual` (from outside the repository) must never be pruned.
        let one = cluster.path().join("one");
        let two = cluster.path().join("two");
        for (name, fields) in [("a", ""), ("b", "after: { jobs: [a] }"), ("busy", ""), ("moved", "")] {
            write(cluster, &format!("one/jobs/{name}.yaml"), &spec(name, fields))?;
        }
        write(cluster, "one/jobs/dbt_project.yml", "name: {{ broken")?;
        write(cluster, "one/jobs-old/other.yaml", &spec("other", ""))?;

        for line in
            ["init", "add .", "commit -m jobs", "remote add origin git@example.com:a/b.git", "clone . ../two"]
        {
            git(&one, line)?;
        }
        git(&two, "remote set-url origin https://ci:token@example.com/a/b")?;
        write(cluster, "manual.yaml", &spec("manual", ""))?;

        berth(
            cluster,
            "job apply one manual.yaml",
            exit::OK,
            &["skipped 1 file with tests or without jobs: one/jobs/dbt_project.yml"],
        )?;

        berth(cluster, "tenant apply staging", exit::OK, &[])?;
        berth(cluster, "job apply one/jobs --tenant staging --prune", exit::OK, &[])?;

        berth(cluster, "job show a", exit::OK, &["example.com/a/b/jobs/a.yaml"])?;
        berth(cluster, "job versions a", exit::OK, &[&git(&one, "rev-parse HEAD")?[..12]])?;
        berth(cluster, "job apply two/jobs --prune --plan", exit::OK, &[])?;

        // A file that is skipped or invalid must not be mistaken for a deleted one.
        write(cluster, "two/jobs/b.yaml", &spec("b", "").replace("apiVersion", "apiVerison"))?;
        berth(cluster, "job apply two/jobs --prune", exit::CONFLICT, &["b.yaml` exists but was skipped"])?;
        git(&two, "rm -f jobs/a.yaml jobs/b.yaml jobs/busy.yaml")?;
        git(&two, "mv jobs/moved.yaml jobs/renamed.yaml")?;
        write(cluster, "two/jobs/broken.yaml", &spec("broken", "labels: ["))?;
        berth(cluster, "job apply two/jobs --prune", exit::INVALID_SPEC, &["none were applied"])?;
        fs::remove_file(two.join("jobs/broken.yaml"))?;

        // Nothing is deleted by `--plan`, or without `--prune`.
        berth(cluster, "job run one/jobs/busy.yaml", exit::OK, &[])?;
        berth(
            cluster,
            "job apply two/jobs --prune --plan",
            exit::HAS_CHANGES,
            &["default/a: would be deleted", "1 active run"],
        )?;
        berth(cluster, "job apply two/jobs", exit::OK, &["default/moved: unchanged, version 1"])?;
        check_jobs(cluster, "default", &["a", "b", "busy", "manual", "moved", "other"])?;

        berth(
            cluster,
            "job apply two/jobs --prune",
            exit::CONFLICT,
            &["default/a: deleted", "cannot prune default/busy"],
        )?;

        // Only `a` and `b` are gone: `busy` has an active run, and the file of `moved` was merely renamed.
        check_jobs(cluster, "default", &["busy", "manual", "moved", "other"])?;
        check_jobs(cluster, "staging", &["a", "b", "busy", "moved"])
    });
}

#[test]
fn deployments_keep_other_tenants_jobs_and_report_takeovers() {
    with_cluster(1, async |cluster| {
        berth(cluster, "tenant apply staging", exit::OK, &[])?;
        for tenant in ["default", "staging"] {
            write(cluster, &format!("{tenant}/a.yaml"), &spec("a", &format!("tenant: {tenant}")))?;
        }
        berth(cluster, "job apply staging --source one --prune", exit::OK, &[])?;
        berth(cluster, "job apply default --source one --prune", exit::OK, &["berth job delete staging/a"])?;
        berth(cluster, "job apply staging --source one --prune --plan", exit::OK, &["kept default/a"])?;
        check_jobs(cluster, "staging", &["a"])?;

        // Another source takes the job over, which is reported until it has been applied once.
        let warning = ["default/a was last applied from `one`"];
        berth(cluster, "job apply default --source two --plan", exit::OK, &warning)?;
        berth(cluster, "job apply default --source two", exit::OK, &warning)?;
        let again = berth(cluster, "job apply default --source two -o json", exit::OK, &[])?;
        let again: Value = serde_json::from_slice(&again)?;
        ensure!(again["takeovers"] == serde_json::json!([]), "{again}");
        Ok(())
    });
}

#[test]
fn job_with_outputs_is_renamed_in_two_steps() {
    with_cluster(1, async |cluster| {
        let outputs = "outputs: \"table://sales/${window:%Y%m%d}\"";
        write(cluster, "jobs/a.yaml", &spec("old", outputs))?;
        berth(cluster, "job apply jobs", exit::OK, &[])?;

        // Two jobs cannot declare the same output, so the old one must be deleted first.
        write(cluster, "jobs/a.yaml", &spec("new", outputs))?;
        berth(cluster, "job apply jobs --prune", exit::INVALID_SPEC, &[])?;
        berth(cluster, "job delete old", exit::OK, &[])?;
        berth(cluster, "job apply jobs --prune", exit::OK, &[])?;
        check_jobs(cluster, "default", &["new"])
    });
}

#[test]
fn rollback_and_prune_reach_the_instances_of_a_template() {
    with_cluster(1, async |cluster| {
        berth(cluster, "tenant apply customers", exit::OK, &[])?;
        berth(cluster, "tenant apply acme --parent customers", exit::OK, &[])?;

        // Apply two versions of a template, of which the child tenant `acme` gets an instance.
        for owner in ["alice", "bob"] {
            let fields = format!("tenant: customers\nfor_each_tenant: true\nowner: {owner}");
            write(cluster, &format!("{owner}/sync.yaml"), &spec("sync", &fields))?;
            berth(cluster, &format!("job apply {owner} --source release --plan"), exit::HAS_CHANGES, &[])?;
            berth(cluster, &format!("job apply {owner} --source release"), exit::OK, &[])?;
        }
        berth(cluster, "job diff customers/sync", exit::OK, &["version 1 -> 2", "~ owner", "alice", "bob"])?;
        berth(cluster, "job show customers/sync --spec --at 1", exit::OK, &["alice"])?;
        berth(cluster, "job rollback customers/sync 7", exit::NOT_FOUND, &["retained versions are 1, 2"])?;
        berth(cluster, "job rollback customers/sync 1", exit::OK, &["restored version 1 as version 3"])?;
        berth(cluster, "job versions customers/sync", exit::OK, &["rollback to version 1"])?;
        berth(cluster, "job show acme/sync", exit::OK, &["alice"])?;

        fs::remove_file(cluster.path().join("alice/sync.yaml"))?;
        berth(
            cluster,
            "job apply alice --source release --tenant customers --prune",
            exit::OK,
            &["customers/sync: deleted"],
        )?;
        check_jobs(cluster, "acme", &[])
    });
}

#[test]
fn python_project_is_deployed_and_rolled_back_with_its_files() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "2")?;
        cluster.wait_for_node("a").await?;
        for dir in ["one", "two"] {
            write(cluster, &format!("{dir}/flows.py"), FLOWS)?;
            write(cluster, &format!("{dir}/words.py"), "WORD = 'old'")?;
            write(cluster, &format!("{dir}/script.py"), "import berth\nraise SystemExit('executed')")?;
        }

        // Files without jobs are skipped, not executed, and an identical copy of the project changes nothing.
        let applied: Value =
            serde_json::from_slice(&berth(cluster, "job apply one -o json", exit::OK, &[])?)?;
        ensure!(applied["skipped"] == serde_json::json!(["one/script.py", "one/words.py"]), "{applied}");
        berth(cluster, "job apply two --plan", exit::OK, &["default/second: unchanged"])?;
        berth(cluster, "job run one/flows.py", exit::USAGE, &["first, second", "--job"])?;
        let mut validate = cluster.command();
        validate.args(["job", "validate", "one/flows.py"]).env("BERTH_PYTHON", "/missing/python");
        check_output(&validate.output()?, exit::ERROR, &["cannot start /missing/python"])?;

        // An import error prunes nothing.
        write(cluster, "one/words.py", "\nWORD = 1 / 0")?;
        berth(
            cluster,
            "job apply one --prune",
            exit::INVALID_SPEC,
            &["words.py\", line 2", "ZeroDivisionError"],
        )?;
        check_jobs(cluster, "default", &["first", "second"])?;

        // Deploy a changed module. The rollback must restore the old module along with the spec.
        write(cluster, "one/words.py", "WORD = 'brand new'")?;
        write(cluster, "one/flows.py", &FLOWS.replace("second", "third"))?;
        berth(cluster, "job apply one --prune", exit::OK, &["default/second: deleted"])?;
        berth(cluster, "job run one/flows.py --job first --wait", exit::OK, &[])?;
        berth(cluster, "logs first", exit::OK, &["the word is brand new"])?;
        berth(cluster, "job rollback first 1", exit::OK, &[])?;
        berth(cluster, "job run first --wait", exit::OK, &[])?;
        berth(cluster, "logs first", exit::OK, &["the word is old"])?;
        berth(cluster, "dev --run one/flows.py --job third", exit::OK, &["the word is brand new"]).map(drop)
    });
}

#[test]
fn deployment_never_discards_pending_events_silently() {
    with_cluster(1, async |cluster| {
        write(cluster, "plain.yaml", &spec("load", ""))?;
        write(cluster, "jobs/load.yaml", &spec("load", "events: { names: [order] }"))?;
        write(cluster, "jobs/other.yaml", &spec("other", ""))?;
        berth(cluster, "job apply plain.yaml", exit::OK, &[])?;
        berth(cluster, "job apply jobs --source shop", exit::OK, &[])?;

        // An empty queue is no obstacle.
        berth(cluster, "job rollback load 1", exit::OK, &[])?;
        berth(cluster, "job apply jobs --source shop", exit::OK, &[])?;

        // The paused job queues an event. Pruning it is refused, and so is a spec without events, such as version 1.
        berth(cluster, "job pause load", exit::OK, &[])?;
        berth(cluster, "event emit order", exit::OK, &[])?;
        berth(cluster, "job rollback load 1", exit::INVALID_SPEC, &["1 pending event"])?;

        fs::remove_file(cluster.path().join("jobs/load.yaml"))?;
        berth(cluster, "job apply jobs --source shop --prune", exit::CONFLICT, &["1 pending event"])?;
        berth(cluster, "job apply plain.yaml", exit::INVALID_SPEC, &["1 pending event"])?;
        Ok(())
    });
}

#[test]
fn directory_is_applied_whole_or_not_at_all() {
    with_cluster(1, async |cluster| {
        write(cluster, "jobs/ingest.yaml", &spec("ingest", ""))?;
        for at in 0..70 {
            write(cluster, &format!("jobs/r{at}.yaml"), &spec(&format!("r{at}"), "after: [ingest]"))?;
        }

        // Each of these is valid on its own. The second has the name of the first one's poller.
        write(cluster, "jobs/x.yaml", &spec("x", "events: { files: /in/ }"))?;
        write(cluster, "jobs/y.yaml", &spec("x-files", ""))?;
        for command in ["validate", "apply"] {
            berth(
                cluster,
                &format!("job {command} jobs"),
                exit::INVALID_SPEC,
                &["together with the others"],
            )?;
        }
        berth(cluster, "job show ingest", exit::NOT_FOUND, &[])?;

        fs::remove_file(cluster.path().join("jobs/y.yaml"))?;
        berth(cluster, "job apply jobs", exit::OK, &["r69: registered"])?;
        Ok(())
    });
}

#[test]
fn jobs_of_one_directory_are_checked_against_each_other() {
    with_cluster(1, async |cluster| {
        let apply = |tasks: &str, child_fields: &str| {
            let caller = format!("apiVersion: berth/v1\nkind: Job\nname: a\ntasks: [{tasks}]\n");
            write(cluster, "jobs/a.yaml", &caller)?;
            write(cluster, "jobs/z.yaml", &spec("z", child_fields))?;

            let output = cluster.berth(&["job", "apply", "jobs"])?;
            check_output(&output, exit::OK, &[])?;
            anyhow::Ok(String::from_utf8(output.stderr)?)
        };

        let text = apply("{ name: w, wait_for_run: z }, { name: c, job: { name: z } }", "")?;
        ensure!(!text.contains("cannot"), "{text}");

        // A parameter that neither version of the child has is a mistake, and one that the new version adds is not.
        let with_param = "{ name: c, job: { name: z, params: { n: 1 } } }";
        let text = apply(with_param, "")?;
        ensure!(text.contains("it has no parameter `n`"), "{text}");
        let text = apply(with_param, "params: { n: { default: 0 } }")?;
        ensure!(!text.contains("cannot"), "{text}");
        Ok(())
    });
}

#[test]
fn trial_respects_the_deployed_job() {
    with_cluster(1, async |cluster| {
        write(cluster, "one.yaml", &spec("one", "concurrency: 1"))?;
        berth(cluster, "job apply one.yaml", exit::OK, &[])?;
        write(cluster, "one.yaml", &spec("one", "concurrency: 1\npriority: 7"))?;
        let with_key = "job run one.yaml --idempotency-key 0123456789abcdef0123456789abcdef";
        let trial = berth(cluster, with_key, exit::OK, &["one-trial"])?;
        berth(cluster, "job run one.yaml", exit::CONFLICT, &["at its limit", "counting trials"])?;

        berth(cluster, "job run one", exit::OK, &[])?;
        ensure!(berth(cluster, with_key, exit::OK, &[])? == trial, "a retry must return the same run");
        berth(cluster, "job run one.yaml", exit::CONFLICT, &["at its limit", "--force"])?;
        berth(cluster, "job run one.yaml --force", exit::OK, &["one-trial"])?;

        // One run is in progress and one waits for its upstream job, which leaves room for a trial.
        write(cluster, "two.yaml", &spec("two", "concurrency: 2\nafter: [one]"))?;
        berth(cluster, "job apply two.yaml", exit::OK, &[])?;
        berth(cluster, "job run two --force", exit::OK, &[])?;
        berth(cluster, "job run two --as-of 2020-01-01", exit::OK, &["waiting"])?;
        write(cluster, "two.yaml", &spec("two", "concurrency: 2\nafter: [one]\npriority: 7"))?;
        berth(cluster, "job run two.yaml", exit::OK, &["two-trial"])?;

        // The deployed job alone is at its limit.
        write(cluster, "three.yaml", &spec("three", "concurrency: 1"))?;
        berth(cluster, "job apply three.yaml", exit::OK, &[])?;
        berth(cluster, "job run three", exit::OK, &[])?;
        write(cluster, "three.yaml", &spec("three", "concurrency: 1\npriority: 7"))?;
        let with_key = "job run three.yaml --idempotency-key fedcba9876543210fedcba9876543210";
        berth(cluster, with_key, exit::CONFLICT, &["at its limit"])?;

        write(cluster, "tpl.yaml", &spec("tpl", "for_each_tenant: true"))?;
        berth(cluster, "job apply tpl.yaml", exit::OK, &[])?;
        write(cluster, "tpl.yaml", &spec("tpl", "for_each_tenant: true\npriority: 7"))?;
        berth(cluster, "job run tpl.yaml", exit::USAGE, &["a template has no trial"])?;
        Ok(())
    });
}
