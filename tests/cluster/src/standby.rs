//! A cluster with a standby site.
//!
//! Standbys are servers at a second site that replicate the log without voting. This file has the workload
//! that their tests share. `sites.json(n, line)` runs a CLI command on server `n`.
//!
//! `specs::shell` builds a job from its name, number of tasks, CPU per task and script.

mod credentials;
mod promotion;
mod switchover;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use berth_types::time::Millis;
use jiff::Timestamp;

use crate::cli::command_line::check_output;
use crate::harness::sites::Sites;
use crate::harness::waiting::eventually;
use crate::harness::{exit, specs};

/// Starts a long task at each site, and a job that fires every second with `tasks` tasks, one of which fits each site.
async fn start_work(sites: &Sites, tasks: u32) -> Result<()> {
    let dir = &sites.hosts.dir;
    let work = sites.hosts.dir.join("work");
    for file in ["ticks", "starts"] {
        // Each run has a different user ID.
        fs::write(work.join(file), "")?;
        fs::set_permissions(work.join(file), fs::Permissions::from_mode(0o666))?;
    }
    let work = work.display();

    // Each site has a node of one CPU, which fits one long task (600m) and one scheduled task (300m).
    let script = format!("cd {work}; echo >> starts; until [ -e done ]; do sleep 1; done");
    fs::write(dir.join("long.yaml"), berth_spec::to_yaml(&specs::shell("long", 2, "600m", &script)?))?;
    let mut tick = specs::shell(
        "tick",
        tasks,
        "300m",
        &format!("echo $BERTH_LOGICAL_DATE $BERTH_TASK_INDEX >> {work}/ticks"),
    )?;
    tick.schedule = Some(specs::every_without_gaps(Millis(1000)));
    fs::write(dir.join("tick.yaml"), berth_spec::to_yaml(&tick))?;
    sites.json(1, "job run long.yaml")?;
    eventually("the tasks", || Ok(lines(sites, "starts")?.len() == 2)).await?;
    sites.json(1, "job apply tick.yaml")?;
    eventually("the schedule", || Ok(!ticks(sites)?.is_empty())).await
}

fn lines(sites: &Sites, file: &str) -> Result<Vec<String>> {
    Ok(fs::read_to_string(sites.hosts.dir.join("work").join(file))?.lines().map(str::to_owned).collect())
}

/// Returns the logical date and the index of each scheduled task that has run.
fn ticks(sites: &Sites) -> Result<Vec<(Timestamp, u32)>> {
    let parse = |line: String| -> Result<(Timestamp, u32)> {
        let (date, index) = line.split_once(' ').context("no index")?;
        Ok((date.parse()?, index.parse()?))
    };
    lines(sites, "ticks")?.into_iter().map(parse).collect()
}

/// Checks that the tasks survived: they started once, and can still succeed.
fn check_tasks_kept_running(sites: &Sites, host: u32) -> Result<()> {
    fs::write(sites.hosts.dir.join("work/done"), "")?;
    let runs = sites.json(host, "run list --job long")?;
    let run = runs["runs"][0]["id"].as_str().context("no run")?;
    check_output(&sites.berth(host, &format!("run wait {run}"))?, exit::OK, &[])?;
    ensure!(lines(sites, "starts")?.len() == 2, "a task was restarted");
    Ok(())
}
