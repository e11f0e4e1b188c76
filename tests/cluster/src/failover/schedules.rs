//! Schedules that fire while leaders are killed: each due instant gets exactly one run.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use crate::size;
use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, EndReason, RunFilter, Submit};
use berth_types::fixtures;
use berth_types::job_spec::Overlap;
use berth_types::time::Millis;

use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

const JOBS: u64 = 6;
const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn every_due_instant_gets_one_run_while_leaders_are_killed() {
    let kills = size(3, 30);
    with_cluster(3, async |cluster| {
        cluster.add_agent("a", "16")?;
        cluster.node_ready("a").await?;
        let client = cluster.client()?;
        let witness = cluster.directory("witness")?.join("runs");
        // Each run is another user.
        fs::write(&witness, "")?;
        fs::set_permissions(&witness, fs::Permissions::from_mode(0o666))?;
        let line = format!("echo $BERTH_JOB $BERTH_NOMINAL >> {}", witness.display());
        for job in 0..JOBS {
            let mut spec = specs::shell(&name(job), 1, "10m", &line)?;
            spec.schedule = Some(fixtures::every(period(job), Overlap::AllowAll));
            client.submit(Submit::spec(spec)).await?;
        }
        let ran = || fs::read_to_string(&witness).unwrap_or_default().lines().count();
        for _ in 0..kills {
            let before = ran();
            until("new runs", MINUTE, async || Ok((ran() > before + 10).then_some(()))).await?;
            let leader = cluster.leader().await?;
            cluster.kill_server(leader)?;
            // The others go on without it for a while.
            let before = ran();
            until("runs without the old leader", MINUTE, async || Ok((ran() > before + 3).then_some(())))
                .await?;
            cluster.start_server(leader)?;
        }
        for job in 0..JOBS {
            client.pause_job("default", &name(job), "the test looks at it", None).await?;
        }
        until("the end of all runs", MINUTE, async || {
            let filter = RunFilter { active_only: true, ..RunFilter::default() };
            Ok(client.runs(filter).collect().await?.is_empty().then_some(()))
        })
        .await?;
        let runs = fs::read_to_string(&witness)?;
        let mut times: BTreeMap<&str, u32> = BTreeMap::new();
        runs.lines().for_each(|run| *times.entry(run).or_default() += 1);
        let twice: Vec<_> = times.iter().filter(|(_, times)| **times > 1).collect();
        ensure!(twice.is_empty(), "instants that ran twice: {twice:?}");
        let mut due = 0;
        for job in 0..JOBS {
            due += every_instant_ran(&client, job).await?;
        }
        ensure!(due == times.len(), "{due} instants were due, and {} ran", times.len());
        Ok(())
    });
}

fn name(job: u64) -> String {
    format!("tick-{job}")
}

fn period(job: u64) -> Millis {
    Millis(1000 + 500 * job)
}

/// Checks that the history of a job has each instant once, each with a run. Returns the number of instants.
async fn every_instant_ran(client: &Client, job: u64) -> Result<usize> {
    let history = client.job_with_history("default", &name(job), 0, 1000).await?.outcomes;
    for two in history.windows(2) {
        let gap = two[0].nominal_ms - two[1].nominal_ms;
        ensure!(gap == period(job).0, "{}: {gap} ms lie between {:?} and {:?}", name(job), two[1], two[0]);
    }
    for due in &history {
        ensure!(due.skipped.is_empty() && due.count == 1, "{}: {due:?}", name(job));
        let run = client.run(&due.run).await?;
        let reason = run.reason.context("the run is over")?;
        let reason = berth_proto::convert::reason::from_proto(reason)?;
        ensure!(reason == EndReason::Succeeded, "{}: {reason}", name(job));
    }
    Ok(history.len())
}
