//! Follows the guides in `docs/` as a reader does.
//!
//! A `yaml` block is a file, named in its first line. In a `console` block, `$` begins a command. It must succeed unless its comment
//! names an exit code, and it must print the lines below it in their order. `…` stands for any text. A command with the comment
//! `after a moment` is repeated until all that holds.

use std::fs;
use std::path::Path;
use std::process::{self, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::cli::dev::dev_of_nobody;
use crate::harness::cluster::{READY_WITHIN, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::programs;
use crate::harness::shell::Shell;
use crate::harness::waiting::until;

#[test]
fn the_first_hour_goes_as_it_is_written() {
    beside_dev("first-hour.md");
}

#[test]
fn imported_jobs_run_as_it_is_written() {
    beside_dev("coming-from.md");
}

#[test]
fn a_nightly_copy_goes_as_it_is_written() {
    beside_dev("guides/nightly-copy.md");
}

#[test]
fn a_fan_out_goes_as_it_is_written() {
    beside_dev("guides/fan-out.md");
}

#[test]
fn a_bad_hour_is_repaired_as_it_is_written() {
    beside_dev("guides/repair.md");
}

#[test]
fn files_and_events_start_a_job_as_it_is_written() {
    beside_dev("guides/events.md");
}

#[test]
fn tenants_share_a_cluster_as_it_is_written() {
    beside_dev("guides/tenants.md");
}

#[test]
fn three_servers_are_set_up_and_upgraded_as_it_is_written() {
    with_own_daemons(&["guides/three-servers.md", "guides/upgrade.md"]);
}

#[test]
fn a_backup_is_restored_as_it_is_written() {
    with_own_daemons(&["guides/backup.md"]);
}

#[test]
fn every_guide_has_a_test() {
    for entry in fs::read_dir(programs::repository().join("docs/guides")).unwrap() {
        let name = format!("\"guides/{}\"", entry.unwrap().file_name().display());
        assert!(include_str!("guides.rs").contains(&name), "no test follows {name}");
    }
}

fn beside_dev(guide: &str) {
    with_cluster(0, async |cluster| {
        let (place, mut command) = dev_of_nobody(cluster, "reader")?;
        let mut shell = prepare(&place)?;
        command
            .args(["--listen", "127.0.0.1:0", "--writable", "lake", "--socket"])
            .arg(place.join("dev.sock"))
            .stdout(Stdio::null());
        let mut dev = Daemon::start("berth dev", &mut command, &cluster.path().join("dev.log"))?;
        until("the greeting", READY_WITHIN, async || Ok(dev.log()?.contains("/metrics").then_some(())))
            .await?;
        shell.run("export BERTH_SERVER=unix:$PWD/dev.sock").await?;
        follow(guide, &mut shell).await?;
        dev.stop().await.map(drop)
    });
}

fn with_own_daemons(guides: &[&str]) {
    with_cluster(0, async |cluster| {
        let mut shell = prepare(&dev_of_nobody(cluster, "reader")?.0)?;
        shell.run("export BERTH_SERVER_PAGE_LISTEN=127.0.0.1:0").await?;
        for guide in guides {
            if let Err(error) = follow(guide, &mut shell).await {
                return Err(error.context(shell.run("tail *.log").await?.1));
            }
        }
        shell.run("wait").await.map(drop)
    });
}

fn prepare(place: &Path) -> Result<Shell> {
    for name in ["berth-transfer", "berth-search"] {
        fs::copy(programs::program(name), place.join(name))?;
    }
    for example in fs::read_dir(programs::repository().join("examples/import"))? {
        let example = example?;
        fs::copy(example.path(), place.join(example.file_name()))?;
    }
    Shell::open(place)
}

async fn follow(guide: &str, shell: &mut Shell) -> Result<()> {
    // Guides use the usual ports, so each test process takes loopback addresses of its own.
    let [.., high, low] = process::id().to_be_bytes();
    let text = fs::read_to_string(programs::repository().join("docs").join(guide))?
        .replace("127.0.7.", &format!("127.{}.{low}.", high.max(1)));
    for block in text.split("```").skip(1).step_by(2) {
        if let Some(file) = block.strip_prefix("yaml\n# ") {
            let (name, content) = file.split_once('\n').context("an empty file")?;
            fs::write(shell.place.join(name), content)?;
            continue;
        }
        ensure!(block.starts_with("console\n$ "), "this block cannot be tried: {block}");
        for step in block.split("\n$ ").skip(1) {
            if step.contains("after a moment") {
                until(guide, READY_WITHIN, async || try_step(step, shell).await.map(Some)).await?;
            } else {
                try_step(step, shell).await?;
            }
        }
    }
    Ok(())
}

async fn try_step(step: &str, shell: &mut Shell) -> Result<()> {
    let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
    let wanted = line.split_once("exit code ").map_or(Ok(0), |(_, code)| code.parse())?;
    let (code, printed) = shell.run(line).await?;
    ensure!(code == wanted, "`{line}` has ended with {code}:\n{printed}");
    let mut rest = printed.as_str();
    for part in expected.split(['\n', '…']).map(str::trim) {
        (_, rest) = rest.split_once(part).with_context(|| format!("`{line}` lacks `{part}`:\n{printed}"))?;
    }
    Ok(())
}
