//! Admission of runs from the CLI to the node: downstream jobs, window dependencies, limits and backfills.
//!
//! Results are checked in a log file that the tasks write.
//!
//! A backfill runs a job for past scheduled times. The CLI calls it a *batch*, and numbers batches from 1.
//! The schedules end in the past (`not_after`), so they start no runs by themselves.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::AttemptRef;
use berth_client::api::UsageHistory;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{exit, programs};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Applies a job with the given top-level fields and one shell task. In the script, `LOG` is the job's log file
/// and `DIR` is the directory that contains it.
fn apply(cluster: &Cluster, name: &str, fields: &str, script: &str) -> Result<()> {
    let dir = cluster.directory("data")?;
    let log = dir.join(name);
    fs::write(&log, "")?;
    fs::set_permissions(&log, fs::Permissions::from_mode(0o666))?;
    let script = script.replace("LOG", &log.display().to_string()).replace("DIR", &dir.display().to_string());
    let task = format!(
        "{{ name: t, exec: {{ command: [sh, -c, '{script}'] }}, resources: {{ cpu: 10m, memory: 16Mi }} }}"
    );
    let spec = format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: default\n{fields}\ntasks: [{task}]\n"
    );
    fs::write(cluster.path().join("job.yaml"), spec)?;
    berth(cluster, "job apply job.yaml", exit::OK, &[])
}

fn berth(cluster: &Cluster, line: &str, exit: i32, parts: &[&str]) -> Result<()> {
    check_output(&cluster.berth(&line.split(' ').collect::<Vec<_>>())?, exit, parts)
        .with_context(|| line.to_owned())
}

fn log(cluster: &Cluster, job: &str) -> Result<Vec<String>> {
    Ok(fs::read_to_string(cluster.path().join("data").join(job))?.lines().map(str::to_owned).collect())
}

async fn wait_for_log(cluster: &Cluster, job: &str, expected: &[&str]) -> Result<()> {
    let lines = until(&format!("the log of {job}"), TIMEOUT, async || {
        Ok(Some(log(cluster, job)?).filter(|lines| lines.len() >= expected.len()))
    })
    .await?;
    ensure!(lines == expected, "{job} wrote {lines:?}");
    Ok(())
}

/// Waits until `berth why JOB` prints all of `parts`. After a timeout, one more call reports the actual
/// output.
async fn wait_for_reason(cluster: &Cluster, job: &str, parts: &[&str]) -> Result<()> {
    let why = format!("why {job}");
    let explained =
        until("an explanation", TIMEOUT, async || Ok(berth(cluster, &why, exit::OK, parts).ok())).await;
    explained.or_else(|_| berth(cluster, &why, exit::OK, parts))
}

async fn add_node(cluster: &mut Cluster) -> Result<()> {
    cluster.add_agent("a", "2")?;
    cluster.wait_for_node("a").await
}

/// Lets the tasks that wait for the file `name` continue.
fn release(cluster: &Cluster, name: &str) -> Result<()> {
    Ok(fs::write(cluster.path().join("data").join(name), "")?)
}

#[test]
fn release_example_waits_for_approval_child_runs_and_permits() {
    with_cluster(1, async |cluster| {
        add_node(cluster).await?;
        // The example asks for an admin's approval.
        cluster.sign_in("admin").await?;
        for file in ["release.yaml", "deploy.yaml"] {
            fs::copy(programs::repository().join("examples/release").join(file), cluster.path().join(file))?;
        }

        // The semaphore has one permit, which the first run of `prune` holds until `go` exists.
        berth(cluster, "semaphore set registry 1", exit::OK, &[])?;
        let script = "echo start >> LOG; until [ -e DIR/go ]; do sleep 0.1; done; echo end >> LOG";
        apply(cluster, "prune", "semaphores: [registry]", script)?;
        for line in ["job run prune", "job run prune", "job apply deploy.yaml", "job run release.yaml"] {
            berth(cluster, line, exit::OK, &[])?;
        }

        // The release waits for its approval, and then its `deploy` runs wait for the permit.
        wait_for_reason(cluster, "release", &["berth run approve"]).await?;
        berth(cluster, "run approve release --comment checked", exit::OK, &[])?;
        wait_for_reason(cluster, "deploy", &["`registry` is held by prune run"]).await?;

        // Now everything finishes. The two runs of `prune` must not have overlapped.
        release(cluster, "go")?;
        berth(cluster, "run wait release", exit::OK, &[])?;
        wait_for_log(cluster, "prune", &["start", "end", "start", "end"]).await?;
        berth(
            cluster,
            "logs release",
            exit::OK,
            &["deployed eu/app:1.4.2 us/app:1.4.2 asia/app:1.4.2: checked"],
        )?;
        berth(
            cluster,
            "run show release",
            exit::OK,
            &["sign-off: approved by", "Deploy version 1.4.2?", "deploy[asia]"],
        )?;
        berth(cluster, "audit", exit::OK, &["approve task"])
    });
}

#[test]
fn control_tasks_are_named_by_value_and_need_no_node() {
    with_cluster(1, async |cluster| {
        // The servers carry out approvals, delays and `job` tasks, so the parent finishes without a node.
        apply(cluster, "child", "params: { tag: { default: '' } }", "echo tag=$BERTH_PARAM_TAG. >> LOG")?;
        let spec = "{ apiVersion: berth/v1, kind: Job, name: parent, tasks: [\
                    { name: ok, for_each: [fr, de], approval: {} }, \
                    { name: pause, after: [ok], delay: 100ms }, \
                    { name: go, after: [pause], job: { name: child, wait: false } }] }";
        fs::write(cluster.path().join("parent.yaml"), spec)?;
        berth(cluster, "job run parent.yaml", exit::OK, &[])?;
        wait_for_reason(cluster, "parent", &["berth run approve"]).await?;
        berth(cluster, "run approve parent ok[de]", exit::OK, &["ok[de]: approved"])?;
        berth(cluster, "run show parent", exit::OK, &["ok[fr]: waiting", "ok[de]: approved"])?;
        berth(cluster, "run approve parent", exit::OK, &["ok[fr]: approved"])?;
        berth(cluster, "run wait parent", exit::OK, &[])?;
        for line in ["logs parent", "logs parent --task go", "logs parent --follow"] {
            berth(cluster, line, exit::NOT_FOUND, &["task `go` runs job `child`", "berth logs "])?;
        }

        // Only the child needs one.
        add_node(cluster).await?;
        wait_for_log(cluster, "child", &["tag=."]).await
    });
}

#[test]
fn downstream_jobs_process_the_dates_of_a_backfill() {
    with_cluster(1, async |cluster| {
        add_node(cluster).await?;

        // Three jobs follow `load`. Each must run for the dates of the backfill, in Berlin's time zone.
        let say = "echo ${run.date} >> LOG";
        let schedule =
            r#"schedule: { cron: "30 0 * * *", timezone: Europe/Berlin, not_after: "2026-04-01T00:00:00Z" }"#;
        apply(cluster, "load", schedule, say)?;
        apply(cluster, "latest", "after: { jobs: [load], join: latest }\nconcurrency: 1", say)?;
        apply(cluster, "paused", "after: [load]", say)?;
        let serial = "after: [load]\nconcurrency: 1\ndeadline: { after: 6h, cancel: true }";
        apply(
            cluster,
            "serial",
            serial,
            &format!("{say}; until test -e DIR/go; do sleep 0.1; done; echo end >> LOG"),
        )?;
        berth(cluster, "job pause paused", exit::OK, &[])?;

        let range = "--from 2026-03-09T12:00:00Z --until 2026-03-12T12:00:00Z --wait";
        let days = ["2026-03-10", "2026-03-11", "2026-03-12"];
        berth(cluster, &format!("job backfill load {range}"), exit::OK, &[])?;
        wait_for_log(cluster, "load", &days).await?;
        wait_for_log(cluster, "latest", &days).await?;

        // `serial` is blocked in its first run. The other dates wait, and then run one at a time.
        wait_for_reason(cluster, "serial", &["concurrency: 1"]).await?;
        release(cluster, "go")?;
        wait_for_log(cluster, "serial", &days.map(|day| [day, "end"]).concat()).await?;

        // The job that was paused catches up through a backfill, with one run per date.
        berth(cluster, "job resume paused", exit::OK, &[])?;
        berth(cluster, &format!("job backfill paused {range}"), exit::OK, &[])?;
        wait_for_log(cluster, "paused", &days).await
    });
}

#[test]
fn backfill_of_a_report_waits_until_its_upstream_runs_succeed() {
    with_cluster(3, async |cluster| {
        add_node(cluster).await?;
        let schedule = |cron| format!(r#"schedule: {{ cron: "{cron}", not_after: "2026-04-01T00:00:00Z" }}"#);
        apply(cluster, "part", &schedule("0 */6 * * *"), "test -e DIR/fixed && echo ok >> LOG")?;
        apply(
            cluster,
            "report",
            &format!("after: [part]\n{}", schedule("0 0 * * *")),
            "cat DIR/part >> LOG",
        )?;

        // The daily report depends on four runs of `part`. They all fail (batch 1), so the report (batch 2)
        // waits.
        let day = "--from 2026-03-01T00:00:01Z --until 2026-03-02T00:00:00Z";
        berth(cluster, &format!("job backfill part {day} --wait"), exit::RUN_FAILED, &[])?;
        berth(cluster, &format!("job backfill report {day}"), exit::OK, &[])?;
        let failed = [
            "needs job part for 2026-03-01T06:00:00Z (and 3 later times), which has failed",
            "--from 2026-03-01T06:00:00Z --until 2026-03-02T00:00:00Z --mode failed",
        ];
        wait_for_reason(cluster, "report", &failed).await?;
        berth(cluster, "batch show 2", exit::OK, &["needs job part for"])?;

        // Under a new leader, the four runs are repeated and succeed. The report then sees all four lines.
        let leader = cluster.leader().await?;
        cluster.kill_server(leader)?;
        release(cluster, "fixed")?;
        berth(cluster, "batch resume 1", exit::OK, &[])?;
        berth(cluster, "batch wait 2", exit::OK, &[])?;
        wait_for_log(cluster, "report", &["ok"; 4]).await
    });
}

#[test]
fn manual_runs_respect_limits_and_count_for_backfills() {
    with_cluster(1, async |cluster| {
        add_node(cluster).await?;
        let schedule = r#"schedule: { cron: "0 3 * * *", not_after: "2026-04-01T00:00:00Z" }"#;
        apply(
            cluster,
            "daily",
            schedule,
            "echo ${run.date} >> LOG; until test -e DIR/go; do sleep 0.1; done",
        )?;

        // All runs block until `go` exists, so the backfill stays at March 1. A manual run can start beside
        // it.
        berth(cluster, "job backfill daily --from 2026-03-01 --until 2026-03-03", exit::OK, &[])?;
        wait_for_log(cluster, "daily", &["2026-03-01"]).await?;
        berth(cluster, "job run daily --as-of 2026-03-02", exit::OK, &[])?;
        wait_for_log(cluster, "daily", &["2026-03-01", "2026-03-02"]).await?;

        // A second manual run waits for the first, unless it has `--force`.
        berth(
            cluster,
            "job run daily --as-of 2026-02-01T03:00:00Z",
            exit::OK,
            &["`concurrency: 1`, the default"],
        )?;
        berth(cluster, "job run daily --as-of 2026-02-02T03:00:00Z --force", exit::OK, &[])?;
        wait_for_log(cluster, "daily", &["2026-03-01", "2026-03-02", "2026-02-02"]).await?;

        // While the job is paused, neither the waiting run nor the rest of the backfill starts.
        berth(cluster, "job pause daily", exit::OK, &[])?;
        release(cluster, "go")?;
        wait_for_reason(cluster, "daily", &["berth job resume default/daily"]).await?;
        ensure!(log(cluster, "daily")?.len() == 3, "a paused job started a run");

        // In the end, each day has run once: the backfill does not repeat the manual run of March 2.
        berth(cluster, "job resume daily", exit::OK, &[])?;
        berth(cluster, "batch wait 1", exit::OK, &[])?;
        let mut days = until("all runs", TIMEOUT, async || {
            Ok(Some(log(cluster, "daily")?).filter(|days| days.len() >= 5))
        })
        .await?;
        days.sort();
        ensure!(days == ["2026-02-01", "2026-02-02", "2026-03-01", "2026-03-02", "2026-03-03"], "{days:?}");
        Ok(())
    });
}

#[test]
fn sdk_reads_the_grid_and_usage_history() {
    with_cluster(1, async |cluster| {
        add_node(cluster).await?;
        apply(cluster, "once", "", "true")?;
        berth(cluster, "job run once --wait", exit::OK, &[])?;
        let client = cluster.client()?;
        let grid = client.grid("default", "once").collect().await?.pop().context("no grid")?;

        // The grid has a column per run, with a letter per task. `s` means succeeded.
        ensure!(grid.tasks == ["t"] && grid.columns[0].states == "s", "{grid:?}");
        let run = grid.columns[0].run.as_ref().context("no run")?;

        // In millicores, the task requested 10 and the node has 2,000. The tenant has nothing running
        // anymore.
        let cpu =
            |history: UsageHistory| history.current.and_then(|sample| sample.cpu).context("no CPU sample");
        ensure!(cpu(client.task_usage_history(&AttemptRef::new(&run.id, "t")).await?)?.requested == 10);
        ensure!(cpu(client.node_usage_history("a", TIMEOUT).await?)?.limit == Some(2_000));
        ensure!(cpu(client.tenant_usage_history("default", TIMEOUT).await?)?.requested == 0);
        Ok(())
    });
}
