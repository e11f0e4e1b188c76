//! Runs the guides in `docs/` as a reader would.
//!
//! A `yaml` or `python` block is written to the file named on its first line.
//! In a `console` block, `$` starts a command.
//! The command must succeed, unless its comment names an exit code, and must print the following lines in
//! order; `…` matches any text. A command with the comment `after a moment` is retried until it passes.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};

use crate::cli::dev::unprivileged_dev;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::programs;
use crate::harness::shell::Shell;
use crate::harness::waiting::until;

#[test]
fn tutorial() {
    run_with_dev("tutorial.md");
}

#[test]
fn migration_guide() {
    run_with_dev("guides/migration.md");
}

#[test]
fn transfers_guide() {
    run_with_dev("guides/transfers.md");
}

#[test]
fn nightly_copy_guide() {
    run_with_dev("guides/nightly-copy.md");
}

#[test]
fn fan_out_guide() {
    run_with_dev("guides/fan-out.md");
}

#[test]
fn control_flow_guide() {
    run_with_dev("guides/control-flow.md");
}

#[test]
fn deploy_guide() {
    run_with_dev("guides/deploy.md");
}

#[test]
fn job_templates_guide() {
    run_with_dev("guides/job-templates.md");
}

#[test]
fn repair_guide() {
    run_with_dev("guides/repair.md");
}

#[test]
fn events_guide() {
    run_with_dev("guides/events.md");
}

#[test]
fn services_guide() {
    run_with_dev("guides/services.md");
}

#[test]
fn tenants_guide() {
    run_with_dev("guides/tenants.md");
}

#[test]
fn three_servers_and_upgrade_guides() {
    run_standalone(&["guides/three-servers.md", "guides/upgrade.md"]);
}

#[test]
fn backup_guide() {
    run_standalone(&["guides/backup.md"]);
}

#[test]
fn standby_drill() {
    run_standalone(&["guides/standby-drill.md"]);
}

#[test]
fn every_guide_with_console_blocks_has_a_test() {
    for entry in fs::read_dir(programs::repository().join("docs/guides")).unwrap() {
        let entry = entry.unwrap();
        // This guide needs the Python SDK, so `sdk/python/tests/test_hosting.py` runs it.
        if entry.file_name() == "hosting.md" {
            continue;
        }

        let name = format!("\"guides/{}\"", entry.file_name().display());
        let is_runnable = fs::read_to_string(entry.path()).unwrap().contains("```console");
        assert!(!is_runnable || include_str!("guides.rs").contains(&name), "no test runs {name}");
    }
}

fn run_with_dev(guide: &str) {
    with_dev(async |shell| run_guide(guide, shell).await);
}

/// Runs `test` with a shell that is connected to `berth dev`, whose tasks can write to the directory `lake`.
pub(super) fn with_dev(test: impl AsyncFnOnce(&mut Shell) -> Result<()>) {
    with_cluster(0, async |cluster| {
        let (dir, mut command) = unprivileged_dev(cluster, "reader")?;
        let mut shell = prepare(&dir)?;
        command
            .args(["--listen", "127.0.0.1:0", "--writable", "lake", "--socket"])
            .arg(dir.join("dev.sock"))
            .stdout(Stdio::null());
        let mut dev = Daemon::start("berth dev", &mut command, &cluster.path().join("dev.log"))?;
        until("the banner", READY_TIMEOUT, async || Ok(dev.log()?.contains("/metrics").then_some(())))
            .await?;
        shell.run("export BERTH_SERVER=unix:$PWD/dev.sock").await?;
        test(&mut shell).await?;
        dev.stop().await.map(drop)
    });
}

/// Runs guides that start their own servers, in order and in one shell.
fn run_standalone(guides: &[&str]) {
    with_cluster(0, async |cluster| {
        let mut shell = prepare(&unprivileged_dev(cluster, "reader")?.0)?;
        shell.run("export BERTH_SERVER_UI_LISTEN=127.0.0.1:0").await?;
        for guide in guides {
            if let Err(error) = run_guide(guide, &mut shell).await {
                return Err(error.context(shell.run("tail *.log").await?.1));
            }
        }
        shell.run("wait").await.map(drop)
    });
}

fn prepare(dir: &Path) -> Result<Shell> {
    for name in ["berth-transfer", "berth-search"] {
        programs::install(name, dir)?;
    }
    for example in fs::read_dir(programs::repository().join("examples/import"))? {
        let example = example?;
        fs::copy(example.path(), dir.join(example.file_name()))?;
    }
    Shell::open(dir)
}

async fn run_guide(guide: &str, shell: &mut Shell) -> Result<()> {
    // The guides use the default ports, so each shell gets its own loopback addresses.
    let text = fs::read_to_string(programs::repository().join("docs").join(guide))?
        .replace("127.0.7.", &shell.loopback_prefix);

    // After splitting at the fences, every second piece is a code block.
    for block in text.split("```").skip(1).step_by(2) {
        if let Some(file) = block.strip_prefix("yaml\n# ").or_else(|| block.strip_prefix("python\n# ")) {
            let (name, content) = file.split_once('\n').context("an empty file")?;
            // The shell creates the directory, so that its user can edit and delete the file.
            shell.run(&format!("mkdir -p $(dirname {name})")).await?;
            fs::write(shell.dir.join(name), content)?;
            continue;
        }
        ensure!(block.starts_with("console\n$ "), "cannot run this block: {block}");
        for step in block.split("\n$ ").skip(1) {
            if step.contains("after a moment") {
                until(guide, READY_TIMEOUT, async || run_step(step, shell).await.map(Some)).await?;
            } else {
                run_step(step, shell).await?;
            }
        }
    }
    Ok(())
}

/// Runs the command on the first line of `step`, and checks its output against the other lines.
pub(super) async fn run_step(step: &str, shell: &mut Shell) -> Result<()> {
    let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
    let expected_code = line.split_once("exit code ").map_or(Ok(0), |(_, code)| code.parse())?;
    let (code, printed) = shell.run(line).await?;
    ensure!(code == expected_code, "`{line}` exited with {code}:\n{printed}");
    let mut rest = printed.as_str();
    for part in expected.split(['\n', '…']).map(str::trim) {
        (_, rest) =
            rest.split_once(part).with_context(|| format!("`{line}` did not print `{part}`:\n{printed}"))?;
    }
    Ok(())
}
