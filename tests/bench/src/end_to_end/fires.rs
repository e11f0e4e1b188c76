//! Runs 1,000 jobs that are each scheduled every second, on three servers with fsync enabled. Measures the
//! scheduling delay, and the latency of other requests compared with an idle cluster. The tasks require an
//! executor that the node lacks, so they stay queued.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use berth_client::api::RunCause;
use berth_client::{Client, RunFilter, time};
use berth_types::job_spec::JobSpec;
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::baseline;
use crate::end_to_end::cluster::Cluster;
use crate::end_to_end::specs;
use crate::report::row::{Distribution, Row};
use crate::report::{Report, Size};

/// Number of jobs, each scheduled every second.
const JOBS: usize = 1_000;
/// Number of concurrent submissions.
const IN_FLIGHT: usize = 16;
/// Delay between probe requests.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Limit for the p99 scheduling delay.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// Limit for the increase in p99 request latency over the idle cluster.
const SLOWDOWN_MAX: Duration = Duration::from_millis(50);
/// Duration of the disk baseline measurement, which runs before and after the benchmark.
const BASELINE_DURATION: Duration = Duration::from_secs(1);

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    // Duration of each latency measurement, idle and under load.
    let duration = size.pick(Duration::from_secs(15), Duration::from_secs(5));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let directory = tempfile::tempdir()?;

    let disk = baseline::syncs(directory.path(), BASELINE_DURATION)?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 3))?;
    let Latencies { idle, busy, delays } = runtime.block_on(measure(&cluster.client()?, duration))?;
    cluster.stop()?;
    let disk = disk.mean(baseline::syncs(directory.path(), BASELINE_DURATION)?);

    report.section(&format!("{JOBS} jobs scheduled every second"));
    report.note("runs", &delays.len().to_string());
    report.note("scheduling delay", &delays.to_string());
    let p99 = |all: &Distribution| all.per_mille(990).as_secs_f64();
    report.limit(Row::time("p99 scheduling delay", p99(&delays), &disk), DELAY_MAX.as_secs_f64());

    report.section("other requests: half job reads, half submissions");
    report.note("idle", &idle.to_string());
    report.note("under load", &busy.to_string());
    report.limit(
        Row::time("p99 request latency under load", p99(&busy), &disk),
        p99(&idle) + SLOWDOWN_MAX.as_secs_f64(),
    );
    Ok(())
}

struct Latencies {
    /// Requests before any schedule exists.
    idle: Distribution,
    /// Requests while the schedules fire.
    busy: Distribution,
    /// The time from when a run is due until it is created.
    delays: Distribution,
}

async fn measure(client: &Client, duration: Duration) -> Result<Latencies> {
    client.submit(specs::submit(job_spec("probe", "")?)).await?;
    let idle = requests(client, duration).await?;

    let submit = |number: usize| async move {
        let schedule = "schedule: { every: 1s, catch_up: all }\nconcurrency: unlimited\n";
        client.submit(specs::submit(job_spec(&format!("job-{number}"), schedule)?)).await?;
        anyhow::Ok(())
    };
    futures_util::stream::iter((0..JOBS).map(submit)).buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;

    let started_ms = u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_millis())?;
    let busy = requests(client, duration).await?;

    // Each job has created one run per second. Ignore runs that were due while jobs were still being
    // registered.
    let expected = usize::try_from(duration.as_secs())? * JOBS;
    let runs = client.runs(RunFilter::default()).take(expected).try_collect::<Vec<_>>().await?;
    let during_load = runs.iter().filter(|run| {
        run.cause() == RunCause::Schedule && time::timestamp_ms(run.logical_date) >= started_ms
    });
    let delays = during_load.map(|run| {
        let created_ms = time::timestamp_ms(run.created_at);
        let due_ms = time::timestamp_ms(run.logical_date);
        Duration::from_millis(created_ms.saturating_sub(due_ms))
    });
    Ok(Latencies { idle, busy, delays: Distribution::new(delays.collect()) })
}

/// Sends requests sequentially for `duration` and returns their latencies.
async fn requests(client: &Client, duration: Duration) -> Result<Distribution> {
    let started = Instant::now();
    let mut latencies = Vec::new();
    while started.elapsed() < duration {
        let sent = Instant::now();

        // Alternate between reading the job, without any runs, and changing its priority to force a new
        // version.
        if latencies.len() % 2 == 0 {
            client.job("default", "probe", 0).await?;
        } else {
            let priority = format!("priority: {}\n", latencies.len() % 100);
            client
                .submit(specs::submit(job_spec("probe", &priority)?))
                .await
                .context("a submission failed")?;
        }
        latencies.push(sent.elapsed());
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    Ok(Distribution::new(latencies))
}

fn job_spec(name: &str, extra: &str) -> Result<JobSpec> {
    let text = format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\n{extra}tasks:\n  - name: only\n    container: {{ image: none }}\n"
    );
    specs::parse(name, &text)
}
