//! Lets 1,000 jobs start each second through three servers with all syncs: how late their runs are, and how long
//! other requests wait meanwhile, beside an idle cluster of the same run. The tasks ask for an engine that the node
//! lacks, so they only wait.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use berth_client::{Client, JobSpec, RunFilter, Submit};
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::baseline;
use crate::end_to_end::cluster::Cluster;
use crate::report::row::{Distribution, Row};
use crate::report::{Report, Size};

/// Jobs that start once a second.
const JOBS: usize = 1_000;
/// Submissions in flight at once.
const IN_FLIGHT: usize = 16;
/// The pause between two of these requests.
const PAUSE: Duration = Duration::from_millis(20);
/// The most that a fire may be late, at the 99th percentile.
const LATE: Duration = Duration::from_millis(100);
/// The most that other requests may wait longer than on the idle cluster, at the 99th percentile.
const LONGER: Duration = Duration::from_millis(50);
/// How long the disk is measured, before and after.
const SYNCS: Duration = Duration::from_secs(1);

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    // How long requests are measured, on the idle cluster and on the busy one.
    let span = size.pick(Duration::from_secs(15), Duration::from_secs(5));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let directory = tempfile::tempdir()?;
    let disk = baseline::syncs(directory.path(), SYNCS)?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 3))?;
    let (idle, busy, late) = runtime.block_on(measure(&cluster.client()?, span))?;
    cluster.stop()?;
    let disk = disk.mean(baseline::syncs(directory.path(), SYNCS)?);

    report.section(&format!("{JOBS} jobs that start each second"));
    report.tell("runs", &late.len().to_string());
    report.tell("how late they are", &late.to_string());
    let p99 = |all: &Distribution| all.per_mille(990).as_secs_f64();
    report.limit(Row::time("p99 of lateness", p99(&late), &disk), LATE.as_secs_f64());
    report.section("other requests: half of them read a job, half submit one");
    report.tell("on the idle cluster", &idle.to_string());
    report.tell("meanwhile", &busy.to_string());
    report.limit(
        Row::time("p99 of other requests meanwhile", p99(&busy), &disk),
        p99(&idle) + LONGER.as_secs_f64(),
    );
    Ok(())
}

async fn measure(client: &Client, span: Duration) -> Result<(Distribution, Distribution, Distribution)> {
    client.submit(Submit::spec(a_job("probe", "")?)).await?;
    let idle = requests(client, span).await?;
    let submit = |number: usize| async move {
        let schedule = "schedule: { every: 1s, overlap: allow_all }\n";
        client.submit(Submit::spec(a_job(&format!("job-{number}"), schedule)?)).await?;
        anyhow::Ok(())
    };
    futures_util::stream::iter((0..JOBS).map(submit)).buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
    let begun_ms = u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_millis())?;
    let busy = requests(client, span).await?;
    let wanted = usize::try_from(span.as_secs())? * JOBS;
    let runs = client.runs(RunFilter::default()).take(wanted).try_collect::<Vec<_>>().await?;
    let of_the_time = runs.iter().filter(|run| run.cause == "schedule" && run.nominal_ms >= begun_ms);
    let late = of_the_time.map(|run| Duration::from_millis(run.created_ms.saturating_sub(run.nominal_ms)));
    Ok((idle, busy, Distribution::of(late.collect())))
}

/// Makes requests one after the other for the time `span`, and measures each.
async fn requests(client: &Client, span: Duration) -> Result<Distribution> {
    let (begun, mut spans) = (Instant::now(), Vec::new());
    while begun.elapsed() < span {
        let asked = Instant::now();
        if spans.len() % 2 == 0 {
            client.job("default", "probe", 0).await?;
        } else {
            let priority = format!("priority: {}\n", spans.len() % 100);
            client.submit(Submit::spec(a_job("probe", &priority)?)).await.context("a submission failed")?;
        }
        spans.push(asked.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    Ok(Distribution::of(spans))
}

fn a_job(name: &str, more: &str) -> Result<JobSpec> {
    let text = format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\n{more}tasks:\n  - name: only\n    docker: {{ image: none }}\n"
    );
    Ok(berth_client::parse_spec(name, &text)?)
}
