//! Kills leaders while schedules fire. Each scheduled time must get exactly one run.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU. `specs::shell(name, count, cpu, script)` is a job of `count` tasks that each request `cpu` and run
//! the script. `size(default, long)` picks the second value if `BERTH_TEST_SIZE=long`.
//! `job_with_history(tenant, job, runs, outcomes)` returns what became of the latest `outcomes` scheduled
//! times, newest first.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use berth_client::api::SkipReason;
use berth_client::{Client, RunFilter, time};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;
use crate::size;

const JOBS: u64 = 6;
/// How many runs to wait for before killing a leader, and before restarting it.
const RUNS_BEFORE_KILL: usize = 10;
const RUNS_BEFORE_RESTART: usize = 3;
const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn each_scheduled_time_runs_once_across_leader_kills() {
    let kills = size(3, 30);
    with_cluster(3, async |cluster| {
        cluster.add_agent("a", "16")?;
        cluster.wait_for_node("a").await?;
        let client = cluster.client()?;

        // Each run appends its job and its scheduled time to one file.
        let run_log = cluster.directory("results")?.join("runs");
        // Make the file world-writable, because each run has a different user ID.
        fs::write(&run_log, "")?;
        fs::set_permissions(&run_log, fs::Permissions::from_mode(0o666))?;
        let script = format!("echo $BERTH_JOB $BERTH_LOGICAL_DATE >> {}", run_log.display());
        for job in 0..JOBS {
            let mut spec = specs::shell(&name(job), 1, "10m", &script)?;
            spec.schedule = Some(specs::every_without_gaps(interval(job)));
            client.submit(specs::submit(spec)).await?;
        }

        let ran = || fs::read_to_string(&run_log).unwrap_or_default().lines().count();
        for _ in 0..kills {
            let before = ran();
            until("new runs", MINUTE, async || Ok((ran() > before + RUNS_BEFORE_KILL).then_some(()))).await?;
            let leader = cluster.leader().await?;
            cluster.kill_server(leader)?;

            // Let the remaining servers run without the old leader for a while.
            let before = ran();
            until("runs without the old leader", MINUTE, async || {
                Ok((ran() > before + RUNS_BEFORE_RESTART).then_some(()))
            })
            .await?;
            cluster.start_server(leader)?;
        }

        // Pausing skips the times that are due but have not fired, so first let every schedule catch up.
        let kills_ended_ms = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?;
        for job in 0..JOBS {
            until("the schedule to catch up", MINUTE, async || {
                let latest = client.job_with_history("default", &name(job), 0, 1).await?.outcomes;
                let has_caught_up =
                    latest.iter().any(|due| time::timestamp_ms(due.logical_date) >= kills_ended_ms);
                Ok(has_caught_up.then_some(()))
            })
            .await?;
            client.pause_job("default", &name(job), "paused for verification", None).await?;
        }
        until("all runs to finish", MINUTE, async || {
            let filter = RunFilter { active_only: true, ..RunFilter::default() };
            Ok(client.runs(filter).collect().await?.is_empty().then_some(()))
        })
        .await?;

        let runs = fs::read_to_string(&run_log)?;
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        for run in runs.lines() {
            *counts.entry(run).or_default() += 1;
        }
        let duplicates: Vec<_> = counts.iter().filter(|(_, counts)| **counts > 1).collect();
        ensure!(duplicates.is_empty(), "scheduled times that ran more than once: {duplicates:?}");

        let mut due = 0;
        for job in 0..JOBS {
            due += check_history(&client, job, kills_ended_ms).await?;
        }
        ensure!(due == counts.len(), "{due} runs were due, but {} ran", counts.len());
        Ok(())
    });
}

fn name(job: u64) -> String {
    format!("tick-{job}")
}

/// Gives each job its own interval, from 1 s to 3.5 s.
fn interval(job: u64) -> Millis {
    Millis(1000 + 500 * job)
}

/// Checks that a job's history has exactly one successful run per scheduled time. Returns the number of runs.
async fn check_history(client: &Client, job: u64, kills_ended_ms: u64) -> Result<usize> {
    let mut history = client.job_with_history("default", &name(job), 0, 1000).await?.outcomes;

    // Another time may have become due just before the pause.
    let is_newest_skipped_by_pause = history.first().is_some_and(|due| {
        due.skipped() == SkipReason::Superseded && time::timestamp_ms(due.logical_date) > kills_ended_ms
    });
    if is_newest_skipped_by_pause {
        history.remove(0);
    }

    for pair in history.windows(2) {
        let (later, earlier) = (&pair[0], &pair[1]);
        let gap = time::timestamp_ms(later.logical_date) - time::timestamp_ms(earlier.logical_date);
        ensure!(gap == interval(job).0, "{}: gap of {gap} ms between {earlier:?} and {later:?}", name(job));
    }

    for due in &history {
        ensure!(due.skipped() == SkipReason::Unspecified && due.count == 1, "{}: {due:?}", name(job));
        let run = client.run(&due.run).await?;
        let reason = run.reason.context("the run has not finished")?;
        let reason = berth_proto::convert::reason::from_proto(reason)?;
        ensure!(reason == EndReason::Succeeded, "{}: {reason}", name(job));
    }
    Ok(history.len())
}
