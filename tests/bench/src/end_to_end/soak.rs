//! Runs a light, mixed workload through a server and an agent with short retention, to show that memory and disk
//! usage reach a plateau.
//!
//! The Raft log grows until a snapshot compacts it, which would take this workload many hours. Each round therefore
//! also submits a large, unchanged spec. The result compares the peaks of the second and the last third of the run,
//! each of which then spans several compactions.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, RetentionUpdate};
use berth_raft::config::SnapshotPolicy;
use berth_types::job_spec::JobSpec;
use berth_types::model::DEFAULT_TENANT;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::baseline::Baseline;
use crate::end_to_end::cluster::{self, Cluster};
use crate::end_to_end::specs;
use crate::report::row::{Kind, Row};
use crate::report::{Report, Size};

/// The target for the later peak, as a multiple of the earlier one.
const TARGET: f64 = 1.1;
/// The time between the starts of two rounds. A slow round delays the next, so no backlog builds up.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
const ROUND_TIMEOUT: Duration = Duration::from_secs(300);
const ROUNDS_PER_LINE: usize = 6;
const PADDING_BYTES: usize = 60_000;
const PADDINGS_PER_ROUND: usize = 20;
/// This leaves room for 1,024 cached replies and as many run summaries, which would otherwise be kept for a day or more.
const STATE_MEMORY: u64 = 2 << 20;
const RUN_RETENTION: Duration = Duration::from_secs(60);
const SETTINGS: [(&str, &str); 3] = [
    ("BERTH_SERVER_LOG_RETENTION", "1m"),
    ("BERTH_AGENT_LOG_RETENTION", "1m"),
    ("BERTH_AGENT_FAILED_LOG_RETENTION", "1m"),
];
const SERIES: [&str; 5] = ["server memory", "server disk", "server task logs", "agent memory", "agent disk"];

const SCHEDULED: &str = "schedule: { every: 5s }\ntasks: [{ name: pause, delay: 1s }]";
const PIPELINE: &str = r#"tasks:
  - name: split
    exec: { command: [sh, -c, 'for part in a b c; do echo part=$part; done >> $BERTH_OUTPUT'] }
    resources: { cpu: 10m, memory: 64Mi }
  - name: work
    after: [split]
    for_each: "${tasks.split.outputs.part}"
    if: "task.index > 0"
    exec: { command: [echo, "${task.value}"] }
    resources: { cpu: 10m, memory: 64Mi }
"#;

struct Sample {
    elapsed: Duration,
    /// The number of successful rounds so far.
    rounds: usize,
    /// The value of each of [`SERIES`].
    bytes: [u64; 5],
}

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let duration = Duration::from_secs(size.pick(3_600, 300));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    // Avoid /tmp, which may be a tmpfs.
    let directory = tempfile::tempdir_in(cluster::binary()?.with_file_name(""))?;
    let cluster = runtime.block_on(Cluster::start_with_env(directory.path(), 1, &SETTINGS))?;

    report.section(&SERIES.join(", "));
    let samples = runtime.block_on(Box::pin(soak(&cluster, directory.path(), duration, report)));
    for (process, warnings) in cluster.warnings() {
        report.note(&format!("warnings from {process}"), &warnings);
    }

    let stopped = cluster.stop();
    compare(&samples?, duration, report)?;
    stopped
}

async fn soak(
    cluster: &Cluster,
    directory: &Path,
    duration: Duration,
    report: &Report,
) -> Result<Vec<Sample>> {
    let client = cluster.client()?;
    client.set_state_memory(STATE_MEMORY).await?;
    let retention = Some(RUN_RETENTION);
    client.set_retention(RetentionUpdate { succeeded: retention, failed: retention, bytes: None }).await?;
    Box::pin(client.submit(specs::submit(job("scheduled", SCHEDULED)?))).await?;
    let padding = padding()?;

    let mut ticks = interval(ROUND_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let started = Instant::now();
    let mut samples = Vec::new();
    let mut rounds = 0;
    while started.elapsed() < duration {
        ticks.tick().await;
        let number = samples.len();
        let result = timeout(ROUND_TIMEOUT, Box::pin(run_round(&client, number, &padding))).await;
        match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(()) => rounds += 1,
            Err(error) => report.note(&format!("round {number} failed"), &format!("{error:#}")),
        }

        // A busy host can fail a few rounds, but an idle cluster's plateau would prove nothing.
        let failed = number + 1 - rounds;
        ensure!(failed <= 3 + rounds / 10, "{failed} rounds failed, and only {rounds} succeeded");

        let sample = Sample { elapsed: started.elapsed(), rounds, bytes: measure(cluster, directory)? };
        if number.is_multiple_of(ROUNDS_PER_LINE) {
            let figures = sample.bytes.map(|bytes| format!("{:>12}", Kind::Size.format(bytes as f64)));
            report.note(&format!("{} s, {rounds} rounds", sample.elapsed.as_secs()), &figures.concat());
        }
        samples.push(sample);
    }
    Ok(samples)
}

/// Runs a new version of a pipeline, and three jobs that succeed, fail and are cancelled, which it then deletes.
async fn run_round(client: &Client, number: usize, padding: &JobSpec) -> Result<()> {
    let names = ["succeeds", "fails", "cancelled"].map(|name| format!("{name}-{number}"));
    let [succeeds, fails, cancelled] = &names;
    let sleeping = start(client, one_task(cancelled, "[sleep, '30']", 1)?).await?;

    // The timeout differs in each round, which makes the pipeline a new version. The failing job has two
    // attempts.
    for (spec, is_success) in [
        (job("pipeline", &format!("timeout: {}s\n{PIPELINE}", 600 + number))?, true),
        (one_task(succeeds, "[seq, '100']", 1)?, true),
        (one_task(fails, "[sh, -c, 'echo error >&2; exit 1']", 2)?, false),
    ] {
        let run = start(client, spec).await?;
        let end = Box::pin(client.wait(&*run)).await?;
        ensure!(end.succeeded() == is_success, "run {run} ended unexpectedly: {:?}", end.reason);
    }

    client.cancel(&*sleeping).await?;
    Box::pin(client.wait(&*sleeping)).await?;
    for name in &names {
        client.delete_job(DEFAULT_TENANT, name).await?;
    }

    for _ in 0..PADDINGS_PER_ROUND {
        Box::pin(client.submit(specs::submit(padding.clone()))).await?;
    }
    Ok(())
}

async fn start(client: &Client, spec: JobSpec) -> Result<String> {
    Box::pin(client.submit(specs::submit(spec).start())).await?.run.context("no run was started")
}

fn job(name: &str, fields: &str) -> Result<JobSpec> {
    let text = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: {DEFAULT_TENANT}\n{fields}\n");
    specs::parse(name, &text)
}

fn one_task(name: &str, command: &str, attempts: u32) -> Result<JobSpec> {
    let retry = format!("retry: {{ max_attempts: {attempts}, backoff: {{ initial: 1s }} }}");
    let work = format!("exec: {{ command: {command} }}, resources: {{ cpu: 10m, memory: 64Mi }}");
    job(name, &format!("tasks: [{{ name: only, {work}, {retry} }}]"))
}

fn padding() -> Result<JobSpec> {
    one_task("padding", &format!("[echo, {}]", "x".repeat(PADDING_BYTES)), 1)
}

fn measure(cluster: &Cluster, directory: &Path) -> Result<[u64; 5]> {
    let memory = cluster.anonymous_memory()?;
    let server = directory.join("server-1");
    Ok([
        memory[0],
        disk_usage(&server)?,
        disk_usage(&server.join("task-logs"))?,
        memory[1],
        disk_usage(&directory.join("agent"))?,
    ])
}

/// Returns the bytes allocated to a file or a directory tree. Files may be deleted meanwhile.
fn disk_usage(path: &Path) -> io::Result<u64> {
    let metadata = fs::symlink_metadata(path)?;

    // stat(2) counts blocks of 512 bytes on every file system.
    let mut bytes = 512 * metadata.blocks();
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            bytes += match disk_usage(&entry?.path()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
                usage => usage?,
            };
        }
    }
    Ok(bytes)
}

fn compare(samples: &[Sample], duration: Duration, report: &mut Report) -> Result<()> {
    let first_sample_from = |time: Duration| samples.partition_point(|sample| sample.elapsed < time);
    let second = first_sample_from(duration / 3);
    let last = first_sample_from(duration * 2 / 3);
    ensure!(second < last && last < samples.len(), "cannot compare the thirds of the run: one has no sample");

    report.section("peaks in the last third of the run");
    for (at, name) in SERIES.into_iter().enumerate() {
        let peak = |part: &[Sample]| part.iter().map(|sample| sample.bytes[at]).max().unwrap_or(0) as f64;
        let earlier = Baseline { name: "peak in the second third", value: peak(&samples[second..last]) };
        report.target(Row::size(name, peak(&samples[last..]), &earlier), TARGET);
    }

    // The log has its full size only after the retained bytes and two compactions have been written.
    let policy = SnapshotPolicy::default();
    let written = (samples[last].rounds * PADDINGS_PER_ROUND * PADDING_BYTES) as u64;
    if written < policy.retain_bytes_max + 2 * policy.every_bytes {
        report.note("server memory and server disk", "inconclusive: the Raft log was still filling");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specs_are_valid() {
        job("scheduled", SCHEDULED).unwrap();
        job("pipeline", PIPELINE).unwrap();
        padding().unwrap();
    }
}
