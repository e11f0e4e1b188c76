//! Runs the jobs of the tenant `values`, which have a variable where the release kept it as text or did not escape it.
//! Each gets the fix, or fails with the cause, both before and after the upgrade is finalized.

use std::fs;
use std::path::Path;
use std::process::Output;

use anyhow::{Result, ensure};

use super::host::{Host, for_each_release};
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::waiting::eventually;

const AWKWARD: &str = "O'Brien \"$(echo ran)\"";

#[test]
fn stored_jobs_keep_values_as_data() {
    for_each_release(async |host| {
        host.start().await?;
        check_jobs(host).await
    });
}

#[test]
fn stored_jobs_keep_values_as_data_after_the_upgrade_is_finalized() {
    for_each_release(async |host| {
        host.start().await?;
        eventually("the upgrade to be finalized", || Ok(host.run("operator upgrade finalize")?.0 == 0))
            .await?;
        check_jobs(host).await?;

        // Once the job is applied again, its variable means text.
        apply_again(host, "b1-shell-unquoted", "${params.v}")?;
        check_prints(host, "b1-shell-unquoted", "-a -b", "[-a -b]")?;
        apply_again(host, "b1-shell-unquoted", "${raw:params.v}")?;
        check_prints(host, "b1-shell-unquoted", "-a -b", "[-a][-b]")
    });
}

async fn check_jobs(host: &Host) -> Result<()> {
    check_prints(host, "a-plain-text", "", "/berth/task/work")?;
    check_prints(host, "b1-shell-quoted", AWKWARD, &format!("got {AWKWARD}"))?;
    check_prints(host, "b1-shell-unquoted", "-a", "[-a]")?;
    check_prints(host, "b1-shell-whole-script", "echo $((1 + 1))", "2")?;
    check_prints(host, "b3-awk", "two words", "two words")?;
    check_prints(host, "b3-json-file", "a\"b", r#"{"dry_run": true, "name": "a\"b"}"#)?;

    for job in ["b1-wait-command", "b1-precondition"] {
        check_output(&run(host, job, AWKWARD)?, exit::OK, &[])?;
    }
    check_output(&run(host, "b1-pipe", "O'Brien")?, exit::OK, &[])?;
    assert_eq!(fs::read_to_string("/srv/data/values-b1")?, "O'Brien\n");

    for (job, value, message) in [
        ("a1-include", "", "`transfer.include` has `${run.date}` as text"),
        ("a2-exclude", "", "`transfer.exclude` has `${run.date}` as text"),
        ("a4-constraint", "n1", "`constraints` has `${params.v}` as text"),
        ("b1-shell-unquoted", "-a -b", "${raw:params.v}"),
        ("b1-pipe", "two words", "${raw:params.v}"),
        ("b3-awk", AWKWARD, "could change the code for `awk`"),
        ("b3-makefile", AWKWARD, "could change the code for `make`"),
        ("b4-location", "../other", "would add the segment `..`"),
    ] {
        check_fails(host, job, value, message).await?;
    }
    ensure!(!Path::new("/srv/data/other").exists());
    check_patterns(host)?;

    // Only a new spec is rejected for parameters that share an environment variable.
    host.berth("job run values/c1-colliding-params --wait")?;

    let mut emit = host.command("event emit order --id 2 --tenant values --data");
    check_output(&emit.arg(AWKWARD).output()?, exit::OK, &[])?;
    eventually("the event's run", || {
        Ok(host.berth("logs values/b1-shell-event --raw")? == format!("got {AWKWARD}\n"))
    })
    .await
}

/// Checks that a run is rejected with this message, or that its first attempt fails with it.
async fn check_fails(host: &Host, job: &str, value: &str, message: &str) -> Result<()> {
    let started =
        host.command(&format!("job run values/{job}")).arg(format!("--param=v={value}")).output()?;
    if !started.status.success() {
        return check_output(&started, exit::CONFLICT, &[message]);
    }

    // Until the upgrade is finalized, the task's `retry` applies.
    let run = String::from_utf8(started.stdout)?;
    eventually(&format!("{job} to fail"), || {
        let shown = host.berth(&format!("run show {run} --tasks -o json"))?;
        ensure!(shown.contains(message), "{shown}");
        Ok(true)
    })
    .await?;
    host.run(&format!("run cancel {run}")).map(drop)
}

/// The patterns expand once their jobs are applied again. The release copied nothing for `a1`, and all files for `a2`.
fn check_patterns(host: &Host) -> Result<()> {
    apply_again(host, "a1-include", "")?;
    apply_again(host, "a2-exclude", "")?;

    check_output(&run(host, "a1-include", "")?, exit::OK, &[])?;
    let copied = fs::read_dir("/srv/data/values-a1")?.map(|file| Ok(file?.file_name()));
    assert_eq!(copied.collect::<Result<Vec<_>>>()?, ["orders-2026-11-05.csv"]);

    fs::remove_file("/srv/data/in/keep-2026-11-05.log")?;
    check_output(&run(host, "a2-exclude", "")?, exit::OK, &[])?;
    assert_eq!(fs::read_to_string("/srv/data/values-a2/keep-2026-11-05.log")?, "kept\n");
    Ok(())
}

fn run(host: &Host, job: &str, value: &str) -> Result<Output> {
    let mut command = host.command(&format!("job run values/{job} --wait --timeout 1m"));
    Ok(command.arg(format!("--param=v={value}")).output()?)
}

fn check_prints(host: &Host, job: &str, value: &str, expected: &str) -> Result<()> {
    check_output(&run(host, job, value)?, exit::OK, &[])?;
    let printed = host.berth(&format!("logs values/{job} --raw"))?;
    ensure!(printed.trim_end() == expected, "{job} prints {printed:?}");
    Ok(())
}

/// Applies the spec that a job shows, with this spelling for `${params.v}`.
fn apply_again(host: &Host, job: &str, variable: &str) -> Result<()> {
    let spec = host.berth(&format!("job show values/{job} --spec"))?;
    fs::write("/srv/again.yaml", spec.replace("${params.v}", variable))?;
    host.berth("job apply again.yaml").map(drop)
}
