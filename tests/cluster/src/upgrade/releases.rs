//! Starts the current build on what each release in `tests/releases` has stored.
//!
//! `tests/releases/record/record_cluster.py` ran a server and an agent for four days, until a Thursday morning. It saved
//! a backup and what the CLI showed, started the jobs called `last-*`, and killed everything. Each task of a scheduled
//! job appends its job and date to `/srv/data/ran`.

mod host;
mod manual;
mod records;
mod values;
mod views;

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use berth_shim::record::{EXIT_FILE, ExitRecord, LAUNCH_SPEC_FILE, Record as _};
use serde_json::{Value, json};

use crate::harness::waiting::eventually;
use host::{Host, for_each_release};
use views::View;

const RAN: &str = "/srv/data/ran";
const DECODE_RESULT: &str = r#"
import sys
from berth._values import Decoder, archive, from_line
from samples import SAMPLES

for index, ((name, expected), line) in enumerate(zip(SAMPLES.items(), sys.argv[1:], strict=True)):
    is_file = line.startswith("blob:")
    value = archive.read(f"/run/result-{index}", True) if is_file else Decoder(True).decode(from_line(line))
    assert repr(value) == repr(expected), f"{name}: {value!r}"
"#;

#[test]
fn continues_a_killed_cluster() {
    for_each_release(async |host| {
        let ran = lines_of_ran()?;
        host.start().await?;
        check_last_attempts(host).await?;
        views::compare(host, |_| true)?;
        check_python_results(host)?;

        check_stored_jobs_run(host).await?;
        check_friday(host, &ran).await
    });
}

#[test]
fn continues_after_the_upgrade_is_finalized() {
    for_each_release(async |host| {
        let ran = lines_of_ran()?;
        host.start().await?;
        check_last_attempts(host).await?;

        let mut tokens = token_names(host)?;
        ensure!(tokens.remove("made-by-old-parent"), "the token from before a move is missing");

        host.berth("operator upgrade finalize")?;
        host.kill()?;
        host.start().await?;
        ensure!(!host.run("operator doctor -o json")?.1.contains("upgrade_not_finalized"));
        ensure!(token_names(host)? == tokens, "only the token of a former parent is revoked");
        views::compare(host, |view| {
            (view.is_overview() && view.command != "token list") || view.command.starts_with("job history")
        })?;

        check_stored_jobs_run(host).await?;
        check_friday(host, &ran).await
    });
}

fn token_names(host: &Host) -> Result<BTreeSet<String>> {
    let list: Value = serde_json::from_str(&host.berth("token list -o json")?)?;
    let tokens = list["tokens"].as_array().into_iter().flatten();
    Ok(tokens.filter_map(|token| token["name"].as_str()).map(str::to_owned).collect())
}

#[test]
fn starts_from_a_snapshot() {
    for_each_release(async |host| {
        for file in fs::read_dir("/srv/snapshot")? {
            let file = file?;
            fs::copy(file.path(), format!("/srv/server/{}", file.file_name().display()))?;
        }

        host.start().await?;
        check_last_attempts(host).await?;
        views::compare(host, View::is_overview)
    });
}

#[test]
fn restores_a_cluster_backup() {
    for_each_release(async |host| {
        let ran = lines_of_ran()?;
        View::read("/srv/backup/view.json")?.compare(host)?;

        fs::remove_dir_all("/srv/server")?;
        host.berth(
            "operator snapshot restore backup/cluster.backup --keys backup/keys --logs backup/logs \
             --config etc/berth.toml --yes",
        )?;
        host.start().await?;
        eventually("the restored cluster to resume", || Ok(host.run("operator resume --yes")?.0 == 0))
            .await?;

        // Only the agent's journal knows of this run.
        wait_for_result(host, "shop/last-after-backup", "succeeded").await?;
        ensure!(lines_of_ran()? == ran, "a task has run again");
        views::compare(host, View::is_in_backup)?;
        check_stored_jobs_run(host).await
    });
}

#[test]
fn unsupported_record_fails_only_its_attempt() {
    for_each_release(async |host| {
        // The attempts without a result were running when the host lost its power.
        for attempt in fs::read_dir("/srv/agent/attempts")? {
            let dir = attempt?.path();
            if ExitRecord::find(&dir.join(EXIT_FILE))?.is_none() {
                let spec = fs::read_to_string(dir.join(LAUNCH_SPEC_FILE))?;
                fs::write(dir.join(LAUNCH_SPEC_FILE), spec.replacen("berth-record 2", "berth-record 99", 1))?;
            }
        }

        host.start().await?;
        wait_for_result(host, "shop/last-unseen-success", "succeeded").await?;
        eventually("the attempt to fail with the cause", || {
            let shown = host.berth("run show shop/last-interrupted --tasks -o json")?;
            Ok(shown.contains(LAUNCH_SPEC_FILE) && shown.contains("start the release that wrote it"))
        })
        .await
    });
}

/// Checks the attempts that ended after the server was killed, or after the agent was killed too.
async fn check_last_attempts(host: &Host) -> Result<()> {
    for (job, result) in [
        ("shop/last-unreported", "succeeded"),
        ("shop/last-unreported-large", "succeeded"),
        ("shop/last-unseen-success", "succeeded"),
        ("shop/last-unseen", "failed(exit code 4)"),
    ] {
        wait_for_result(host, job, result).await?;
        ensure!(host.berth(&format!("logs {job} --raw"))? == "before the gate\nafter the gate\n", "{job}");

        let starts = lines_of_ran()?.iter().filter(|line| **line == format!("{job} started")).count();
        ensure!(starts == 1, "{job} has started {starts} times");
    }

    ensure!(host.berth("run output shop/last-unseen-success --task main --key answer")? == "42\n");
    ensure!(host.berth("run output shop/last-unreported-large --task main --key n")?.lines().count() == 500);

    // These were running when the host lost its power.
    fs::write("/srv/data/gate-last-interrupted", "")?;
    eventually("the interrupted run to end", || {
        Ok(host.json("run show shop/last-interrupted")?["state"] == "ended")
    })
    .await?;
    eventually("a new instance of the service", || {
        let is_ready = host.json("service list --tenant shop")?["services"][0]["ready"] == 1;
        Ok(is_ready && host.is_running("web")?)
    })
    .await
}

async fn wait_for_result(host: &Host, job: &str, expected: &str) -> Result<()> {
    let show = || Ok::<Value, anyhow::Error>(host.json(&format!("run show {job}"))?["reason"]["text"].take());
    eventually(&format!("the result of {job}"), || Ok(!show()?.is_null())).await?;

    let result = show()?;
    ensure!(result == expected, "{job}: {result}");
    Ok(())
}

/// Decodes with the current SDK what the release's runtime has encoded.
fn check_python_results(host: &Host) -> Result<()> {
    let output = "run output shop/results --task sample --key berth-result";
    let lines: Vec<String> = serde_json::from_value(host.json(output)?["values"].take())?;
    for (index, _) in lines.iter().enumerate().filter(|(_, line)| line.starts_with("blob:")) {
        let file = host.command(&format!("{output} --index {index} --file")).output()?;
        fs::write(format!("/run/result-{index}"), file.stdout)?;
    }

    let mut python = host.program("python3");
    let decoded = python.env("PYTHONPATH", "/srv/sdk:/srv/project").args(["-c", DECODE_RESULT]).args(lines);
    let decoded = decoded.output()?;
    ensure!(decoded.status.success(), "{}", String::from_utf8_lossy(&decoded.stderr));
    Ok(())
}

/// Uses the stored tokens, secrets, connection, volume, uploads and run directory.
async fn check_stored_jobs_run(host: &Host) -> Result<()> {
    for (token, command, code) in [
        ("submitter", "job run shop/use-secret --wait", 0),
        ("submitter", "job run shop/read-volume --wait", 0),
        ("submitter", "job run shop/blobs --wait", 0),
        // This job has the release's runtime in its upload.
        ("submitter", "job run shop/results --wait", 0),
        ("submitter", "run approve shop/approval", 0),
        ("viewer", "job run shop/talk", 5),
        ("revoked", "job list", 5),
    ] {
        let token = fs::read_to_string(format!("/srv/etc/tokens/{token}"))?;
        let output = host.command(command).env("BERTH_TOKEN", token.trim()).output()?;
        ensure!(output.status.code() == Some(code), "{command}: {output:?}");
    }

    wait_for_result(host, "shop/approval", "succeeded").await?;
    ensure!(host.berth("run output shop/blobs --task main --key report --file")? == "words from an upload\n");
    ensure!(host.berth("logs shop/use-secret --raw --context viewer")? == "the key is ******************\n");

    let found = host.json("search café --since 2026-11-05 --tenant shop")?;
    ensure!(found["items"].as_array().is_some_and(|lines| lines.len() == 2), "{found}");
    Ok(())
}

/// Lets the next day begin. Jobs must run for it, no date may run again, and every stall must remain.
async fn check_friday(host: &mut Host, recorded: &[String]) -> Result<()> {
    let stalled = views::recorded("operator doctor")?.stalled_jobs();
    ensure!(!stalled.is_empty());

    for (time, jobs) in [
        ("2026-11-06T02:00:00Z", &["early", "stalled-next", "backfill-up-next", "pause-owed-b1-next"][..]),
        ("2026-11-06T06:00:00Z", &["backfill-up-report"]),
        ("2026-11-06T09:00:00Z", &["late", "after-edit-added", "joined-frequent"]),
    ] {
        host.kill()?;
        host.set_clock(time)?;
        host.start().await?;

        for job in jobs {
            let friday = format!("dates/{job} 2026-11-06T");
            let has_run = || Ok(lines_of_ran()?.iter().any(|line| line.starts_with(&friday)));
            eventually(&format!("{job} to run on Friday"), has_run).await?;
        }
        eventually("the other jobs to run", || {
            Ok(host.json("queue")?["steps"] == json!([]) && !host.is_running("main")?)
        })
        .await?;
    }

    let lines = lines_of_ran()?;
    let new = lines.strip_prefix(recorded).context("the recorded lines have changed")?;
    let mut seen = BTreeSet::from_iter(recorded);
    for line in new {
        ensure!(seen.insert(line), "this has run twice: {line}");
    }

    eventually("every stall to be reported", || {
        let current = View::take(host, "operator doctor")?.stalled_jobs();
        ensure!(current.is_superset(&stalled), "not reported: {:?}", stalled.difference(&current));
        Ok(true)
    })
    .await
}

/// Returns what has run, except for the task that rightly starts again because it died with its host.
fn lines_of_ran() -> Result<Vec<String>> {
    let ran = fs::read_to_string(RAN)?;
    Ok(ran.lines().filter(|line| !line.starts_with("shop/last-interrupted")).map(str::to_owned).collect())
}
