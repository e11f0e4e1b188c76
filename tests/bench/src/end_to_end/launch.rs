//! Runs single-task `/bin/true` jobs through three servers and an agent, with real processes and all fsyncs.
//! The baseline is a plain loop that spawns the same command.
//!
//! Wait a minute between runs. A run creates about 15,000 files, and ext4 skips recently deleted inodes when
//! allocating new ones, which doubles the CPU time per job.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use berth_client::api::run_event::Kind;
use berth_client::{Client, RunFilter, WatchFilter, WatchMessage, time};
use berth_types::job_spec::JobSpec;
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::baseline;
use crate::end_to_end::cluster::{Cluster, CpuTime};
use crate::end_to_end::specs;
use crate::report::row::{Distribution, Row, short};
use crate::report::{Report, Size};

/// Number of concurrent submissions.
const IN_FLIGHT: usize = 64;
/// Minimum jobs per second, from the first submission to the last completion.
const RATE_MIN: f64 = 200.0;
/// Limit for the median time from submission until the task is running.
const START_LATENCY_MAX: Duration = Duration::from_millis(20);
/// Timeout for each measurement.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Duration of the disk baseline measurement, which runs before and after the benchmark.
const BASELINE_DURATION: Duration = Duration::from_secs(1);

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    // Job counts for the throughput and latency measurements.
    let (jobs, single_jobs) = size.pick((1_000, 50), (300, 20));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let directory = tempfile::tempdir()?;

    let disk = baseline::syncs(directory.path(), BASELINE_DURATION)?;
    let plain = baseline::spawns(jobs)?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 3))?;
    let measured = runtime.block_on(async {
        let client = cluster.client()?;
        let singles = tokio::time::timeout(TIMEOUT, run_sequentially(&client, single_jobs))
            .await
            .context("timed out waiting for the sequential jobs")??;
        let (elapsed, used) = tokio::time::timeout(TIMEOUT, run_concurrently(&cluster, &client, jobs))
            .await
            .context("timed out waiting for the concurrent jobs")??;

        let runs = client.runs(RunFilter::default()).collect().await?;
        let succeeded = runs.iter().filter(|run| run.tasks == 1 && run.tasks_succeeded == 1).count();
        ensure!(succeeded == jobs + single_jobs, "{succeeded} of {} runs succeeded", jobs + single_jobs);
        anyhow::Ok((singles, elapsed, used))
    });
    let (singles, elapsed, used) = match measured {
        Ok(measured) => measured,
        Err(error) => {
            // Keep the directory, which contains the servers' logs.
            let kept = directory.keep();
            return Err(error.context(format!("logs are in {}", kept.display())));
        }
    };

    cluster.stop()?;
    let disk = disk.mean(baseline::syncs(directory.path(), BASELINE_DURATION)?);
    let plain = plain.mean(baseline::spawns(jobs)?);

    report.section(&format!("{jobs} /bin/true jobs, {IN_FLIGHT} concurrent submissions"));
    report.note("spawn loop", &format!("{} /s", short(plain.value)));
    report.limit(Row::rate("jobs, submit to finish", jobs as f64 / elapsed.as_secs_f64(), &plain), RATE_MIN);
    let each = |used: Duration| used.as_secs_f64() / jobs as f64;
    report.row(Row::time("CPU time per job, three servers", each(used.servers), &plain));
    report.row(Row::time("CPU time per job, agent and shims", each(used.agent), &plain));

    report.section(&format!("{single_jobs} sequential jobs on an idle cluster"));
    report.note("submit to running, by event timestamps", &singles.running.to_string());
    report.note("submit to acknowledgment, at the client", &singles.acknowledged.to_string());
    let running = singles.running.per_mille(500).as_secs_f64();
    report.limit(Row::time("p50 submit to running", running, &disk), START_LATENCY_MAX.as_secs_f64());
    Ok(())
}

fn job_spec(name: &str, command: &str) -> Result<JobSpec> {
    let text = format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: default\ntasks:\n  - name: only\n    exec: {{ command: \
         {command} }}\n    resources: {{ cpu: 10m, memory: 16Mi }}\n"
    );
    specs::parse(name, &text)
}

/// Latencies of jobs that are submitted one at a time.
struct Latencies {
    /// Time from when the leader creates the run until it learns that the task is running.
    running: Distribution,
    /// Time from the client's request to the response.
    acknowledged: Distribution,
}

/// Submits jobs one at a time. Each runs long enough to be observed running.
async fn run_sequentially(client: &Client, jobs: usize) -> Result<Latencies> {
    let mut watch = client.watch(WatchFilter { with_tasks: true, ..WatchFilter::default() });
    // The first mark shows that the watch is established, so no later event is missed.
    while !matches!(watch.next().await.context("the watch ended")??, WatchMessage::Mark(_)) {}

    let mut running = Vec::new();
    let mut acknowledged = Vec::new();
    for number in 0..jobs {
        let spec = job_spec(&format!("single-{number}"), "[\"/bin/sleep\", \"0.1\"]")?;
        let start = Instant::now();
        let submitted = client.submit(specs::submit(spec).start()).await?;
        acknowledged.push(start.elapsed());

        let run = submitted.run.context("no run was started")?;
        let mut created = None;
        let mut started = None;
        loop {
            let WatchMessage::Event(event) = watch.next().await.context("the watch ended")?? else {
                continue;
            };
            if event.run != run {
                continue;
            }
            match event.kind() {
                Kind::RunCreated => created = event.time.map(time::timestamp_ms),
                Kind::AttemptStarted => started = event.time.map(time::timestamp_ms),
                Kind::RunEnded => break,
                _ => {}
            }
        }

        let (created, started) =
            created.zip(started).context("a run finished without being observed running")?;
        running.push(Duration::from_millis(started.saturating_sub(created)));
    }
    Ok(Latencies { running: Distribution::new(running), acknowledged: Distribution::new(acknowledged) })
}

/// Submits all jobs and waits for them to finish. Returns the elapsed time and the CPU time used.
async fn run_concurrently(cluster: &Cluster, client: &Client, jobs: usize) -> Result<(Duration, CpuTime)> {
    let specs: Vec<JobSpec> = (0..jobs)
        .map(|number| job_spec(&format!("many-{number}"), "[\"/bin/true\"]"))
        .collect::<Result<_>>()?;
    let mut watch = client.watch(WatchFilter::default());
    // The first mark shows that the watch is established, so no later event is missed.
    while !matches!(watch.next().await.context("the watch ended")??, WatchMessage::Mark(_)) {}

    let before = cluster.cpu_time()?;
    let start = Instant::now();
    let permits = Arc::new(Semaphore::new(IN_FLIGHT));
    let mut submissions = JoinSet::new();
    for spec in specs {
        let client = client.clone();
        let permits = Arc::clone(&permits);
        submissions.spawn(async move {
            let _permit = permits.acquire().await;
            client.submit(specs::submit(spec).start()).await
        });
    }

    let mut ended = HashSet::new();
    while ended.len() < jobs {
        tokio::select! {
            Some(submitted) = submissions.join_next() => {
                submitted??;
            }
            watched = watch.next() => match watched.context("the watch ended")?? {
                WatchMessage::Event(event) if event.kind() == Kind::RunEnded => {
                    ended.insert(event.run);
                }
                WatchMessage::Event(_) | WatchMessage::Snapshot(_) | WatchMessage::Mark(_) => {}
                WatchMessage::Gap { .. } => bail!("events were lost"),
            },
        }
    }

    let elapsed = start.elapsed();
    let after = cluster.cpu_time()?;
    Ok((elapsed, CpuTime { servers: after.servers - before.servers, agent: after.agent - before.agent }))
}
