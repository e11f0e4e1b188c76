//! Kills the leader while jobs are being submitted.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU. `specs::shell(name, count, cpu, script)` is a job of `count` tasks that each request `cpu` and run
//! the script.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, TaskFilter};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::specs;

const JOBS: usize = 200;
const CONCURRENCY: usize = 16;
/// The leader is killed once this many job submissions have been acknowledged.
const KILL_AFTER: usize = 60;
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Accepted {
    job: usize,
    run: String,
    sent_at: Instant,
    acknowledged_at: Instant,
}

#[test]
fn leader_kill_neither_loses_nor_duplicates_jobs() {
    with_cluster(3, async |cluster| {
        for name in ["a", "b"] {
            cluster.add_agent(name, "2")?;
            cluster.wait_for_node(name).await?;
        }
        let written = cluster.directory("written")?;
        let (accepted, killed) = submit_all(cluster, &written).await?;

        let writes =
            accepted.iter().filter(|job| job.sent_at >= killed).map(|job| job.acknowledged_at - killed);
        let first = writes.min().context("no job was submitted after the kill")?;
        println!("first write {} ms after the leader was killed", first.as_millis());

        let client = cluster.client()?;
        let started = Instant::now();
        check_all_ran_once(&client, &accepted, &written).await?;
        println!(
            "all {} jobs finished {} ms after the last was accepted",
            accepted.len(),
            started.elapsed().as_millis()
        );
        cluster.wait_for_convergence().await
    });
}

/// Submits jobs concurrently, kills the leader partway through, and restarts the killed server at the end.
async fn submit_all(cluster: &mut Cluster, written: &Path) -> Result<(Vec<Accepted>, Instant)> {
    let leader = cluster.leader().await?;
    let next = Arc::new(AtomicUsize::new(0));
    let client = cluster.client()?;

    let (sender, mut receiver) = mpsc::channel(CONCURRENCY);
    let mut submitting = JoinSet::new();
    for _ in 0..CONCURRENCY {
        let next = Arc::clone(&next);
        let client = client.clone();
        let sender = sender.clone();
        let written = written.to_owned();
        submitting.spawn(async move {
            loop {
                let job = next.fetch_add(1, Ordering::Relaxed);
                if job >= JOBS {
                    return Ok(());
                }
                sender.send(submit(&client, job, &written).await?).await?;
            }
        });
    }
    drop(sender);

    let mut accepted: Vec<Accepted> = Vec::new();
    let mut killed = None;
    while let Some(job) = receiver.recv().await {
        accepted.push(job);
        if accepted.len() == KILL_AFTER {
            cluster.kill_server(leader)?;
            killed = Some(Instant::now());

            // One extra job is certain to be sent after the kill, so that the outage can be measured.
            accepted.push(submit(&client, JOBS, written).await?);
        }
    }
    submitting.join_all().await.into_iter().collect::<Result<Vec<()>>>()?;
    cluster.start_server(leader)?;
    ensure!(accepted.len() == JOBS + 1, "only {} were accepted", accepted.len());
    Ok((accepted, killed.context("the leader was never killed")?))
}

async fn submit(client: &Client, job: usize, written: &Path) -> Result<Accepted> {
    let script = format!("echo ${{run.id}} ${{attempt}} >> {}/{job}", written.display());
    let spec = specs::shell(&format!("job-{job}"), 1, "50m", &script)?;
    let sent_at = Instant::now();
    let submitted = client.submit(specs::submit(spec).start()).await?;
    let run = submitted.run.context("no run was started")?;
    Ok(Accepted { job, run, sent_at, acknowledged_at: Instant::now() })
}

async fn check_all_ran_once(client: &Client, accepted: &[Accepted], written: &Path) -> Result<()> {
    for Accepted { job, run, .. } in accepted {
        // Each job has its own timeout, so that only a stuck job fails the test, and not a slow host.
        let waited = tokio::time::timeout(COMPLETION_TIMEOUT, client.wait(run)).await;
        let result = waited.with_context(|| format!("job {job} is stuck"))?;
        let result = result.with_context(|| format!("cannot wait for accepted job {job}"))?;
        ensure!(result.succeeded(), "job {job}: {:?}", result.reason);
        let lines = fs::read_to_string(written.join(job.to_string()))?;

        // Each start appends its run ID and attempt number, so a single line for attempt 1 means exactly one
        // start.
        ensure!(lines == format!("{run} 1\n"), "job {job} wrote {lines:?}");
        let tasks = client.tasks(run, TaskFilter::default()).collect().await?;
        ensure!(tasks.len() == 1 && tasks[0].attempts.len() == 1, "job {job}: {tasks:?}");
    }
    let mut runs = BTreeMap::new();
    for run in client.runs(Default::default()).collect().await? {
        *runs.entry(run.job).or_insert(0) += 1;
    }
    ensure!(
        runs.len() == accepted.len() && runs.values().all(|&count| count == 1),
        "runs of each job: {runs:?}"
    );
    Ok(())
}
