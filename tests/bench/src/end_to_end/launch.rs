//! Runs one-task jobs of `/bin/true` through three servers and an agent, with all processes and all syncs.
//! The comparison is a plain loop that starts the same program as often.
//!
//! Wait a minute between two runs. The directory of one run holds some 15,000 files, and when ext4 makes new
//! files, it skips each inode that was deleted a moment ago. The processor time of a job then doubles.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use berth_client::api::run_event::Kind;
use berth_client::{Client, JobSpec, RunFilter, Submit, WatchFilter, Watched};
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::baseline;
use crate::end_to_end::cluster::{Cluster, Used};
use crate::report::row::{Distribution, Row, short};
use crate::report::{Report, Size};

/// Submissions in flight at once.
const IN_FLIGHT: usize = 64;
/// The least number of jobs a second, from the first submission to the last end.
const RATE: f64 = 200.0;
/// The longest median time from the submission until the program runs.
const RUNNING: Duration = Duration::from_millis(20);
/// How long each measurement may take.
const DONE_MAX: Duration = Duration::from_secs(120);
/// How long the disk is measured, before and after.
const SYNCS: Duration = Duration::from_secs(1);

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    // The jobs of the throughput measurement, and those that run one after the other.
    let (jobs, single_jobs) = size.pick((1_000, 50), (300, 20));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let directory = tempfile::tempdir()?;

    let disk = baseline::syncs(directory.path(), SYNCS)?;
    let plain = baseline::spawns(jobs)?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 3))?;
    let measured = runtime.block_on(async {
        let client = cluster.client()?;
        let singles = tokio::time::timeout(DONE_MAX, singles(&client, single_jobs))
            .await
            .context("single jobs took too long")??;
        let took = tokio::time::timeout(DONE_MAX, many(&cluster, &client, jobs))
            .await
            .context("the jobs took too long")??;
        let runs = client.runs(RunFilter::default()).collect().await?;
        let succeeded = runs.iter().filter(|run| run.tasks == 1 && run.tasks_succeeded == 1).count();
        ensure!(succeeded == jobs + single_jobs, "{succeeded} runs succeeded, not {}", jobs + single_jobs);
        anyhow::Ok((singles, took))
    });
    let (singles, (took, used)) = match measured {
        Ok(measured) => measured,
        Err(error) => {
            // The servers' logs are in this directory.
            let kept = directory.keep();
            return Err(error.context(format!("logs are in {}", kept.display())));
        }
    };
    cluster.stop()?;
    let disk = disk.mean(baseline::syncs(directory.path(), SYNCS)?);
    let plain = plain.mean(baseline::spawns(jobs)?);

    report.section(&format!("{jobs} jobs of /bin/true, {IN_FLIGHT} submissions at once"));
    report.tell("a plain loop of spawn and wait", &format!("{} /s", short(plain.value)));
    report.limit(Row::rate("jobs, submitted to done", jobs as f64 / took.as_secs_f64(), &plain), RATE);
    let each = |used: Duration| used.as_secs_f64() / jobs as f64;
    report.row(Row::time("processor time a job, three servers", each(used.servers), &plain));
    report.row(Row::time("processor time a job, agent and shims", each(used.agent), &plain));

    report.section(&format!("{single_jobs} jobs one after the other on an idle cluster"));
    report.tell("submit to running, in state time", &singles.running.to_string());
    report.tell("submit to acknowledged, seen by the client", &singles.acknowledged.to_string());
    let running = singles.running.per_mille(500).as_secs_f64();
    report.limit(Row::time("p50 from submit to running", running, &disk), RUNNING.as_secs_f64());
    Ok(())
}

fn a_job(name: &str, command: &str) -> Result<JobSpec> {
    let text = format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: default\ntasks:\n  - name: only\n    exec: {{ command: \
         {command} }}\n    resources: {{ cpu: 10m, memory: 16Mi }}\n"
    );
    Ok(berth_client::parse_spec(name, &text)?)
}

/// The results of the jobs that run one after the other.
struct Singles {
    /// From the moment at which the leader makes the run until it learns that the program runs.
    running: Distribution,
    /// From the client's call to its answer.
    acknowledged: Distribution,
}

/// Submits one job after the other. Each runs long enough to be seen running.
async fn singles(client: &Client, jobs: usize) -> Result<Singles> {
    let mut watch = client.watch(WatchFilter { with_tasks: true, ..WatchFilter::default() });
    while !matches!(watch.next().await.context("the watch ended")??, Watched::Mark(_)) {}
    let (mut running, mut acknowledged) = (Vec::new(), Vec::new());
    for number in 0..jobs {
        let spec = a_job(&format!("single-{number}"), "[\"/bin/sleep\", \"0.1\"]")?;
        let began = Instant::now();
        let submitted = client.submit(Submit::spec(spec).start()).await?;
        acknowledged.push(began.elapsed());
        let run = submitted.run.context("no run was started")?;
        let (mut created, mut started) = (None, None);
        loop {
            let Watched::Event(event) = watch.next().await.context("the watch ended")?? else { continue };
            if event.run != run {
                continue;
            }
            match event.kind() {
                Kind::RunCreated => created = Some(event.time_ms),
                Kind::AttemptStarted => started = Some(event.time_ms),
                Kind::RunEnded => break,
                _ => {}
            }
        }
        let (created, started) =
            created.zip(started).context("a run ended without having been seen running")?;
        running.push(Duration::from_millis(started.saturating_sub(created)));
    }
    Ok(Singles { running: Distribution::of(running), acknowledged: Distribution::of(acknowledged) })
}

/// Submits all jobs and waits until all have ended. Returns the time from the first submission to the last
/// end, and the processor time that was used.
async fn many(cluster: &Cluster, client: &Client, jobs: usize) -> Result<(Duration, Used)> {
    let specs: Vec<JobSpec> =
        (0..jobs).map(|number| a_job(&format!("many-{number}"), "[\"/bin/true\"]")).collect::<Result<_>>()?;
    let mut watch = client.watch(WatchFilter::default());
    while !matches!(watch.next().await.context("the watch ended")??, Watched::Mark(_)) {}

    let before = cluster.used()?;
    let began = Instant::now();
    let room = Arc::new(Semaphore::new(IN_FLIGHT));
    let mut submissions = JoinSet::new();
    for spec in specs {
        let (client, room) = (client.clone(), Arc::clone(&room));
        submissions.spawn(async move {
            let _permit = room.acquire().await;
            client.submit(Submit::spec(spec).start()).await
        });
    }
    let mut ended = HashSet::new();
    while ended.len() < jobs {
        tokio::select! {
            Some(submitted) = submissions.join_next() => {
                submitted??;
            }
            watched = watch.next() => match watched.context("the watch ended")?? {
                Watched::Event(event) if event.kind() == Kind::RunEnded => {
                    ended.insert(event.run);
                }
                Watched::Event(_) | Watched::Snapshot(_) | Watched::Mark(_) => {}
                Watched::Gap { .. } => bail!("events were lost"),
            },
        }
    }
    let took = began.elapsed();
    let after = cluster.used()?;
    Ok((took, Used { servers: after.servers - before.servers, agent: after.agent - before.agent }))
}
