//! Runs a mapped group of three `/bin/true` tasks through a server and an agent. The baseline is the same tasks as
//! three plain arrays, measured before and after.
//!
//! Both forms run `a`, `b` and `c` for each item. In a mapped group, each item proceeds independently; with
//! arrays, all of `a` finishes before `b` starts. `size.pick(full, short)` chooses a figure for the full or
//! the short form of the benchmark.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use berth_client::Client;

use crate::baseline::Baseline;
use crate::end_to_end::cluster::{self, Cluster};
use crate::end_to_end::specs;
use crate::report::row::Row;
use crate::report::{Report, Size};

/// Target duration, as a multiple of that of the plain arrays.
const TARGET: f64 = 1.2;
const TIMEOUT: Duration = Duration::from_secs(600);
const WORK: &str = "exec: { command: [/bin/true] }, resources: { cpu: 50m, memory: 16Mi }";

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let items = size.pick(1_000, 200);
    let chain = |fields: &str| {
        format!(
            "[{{ name: a, {fields} }}, {{ name: b, after: [a], {fields} }}, {{ name: c, after: [b], {fields} }}]"
        )
    };
    let arrays = chain(&format!("count: {items}, {WORK}"));
    let group = format!("[{{ name: each, count: {items}, tasks: {} }}]", chain(WORK));

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    // Avoid /tmp, which may be a tmpfs.
    let directory = tempfile::tempdir_in(cluster::binary()?.with_file_name(""))?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 1))?;
    let measure =
        |tasks: &str| runtime.block_on(async { Box::pin(seconds(&cluster.client()?, tasks)).await });
    let before = measure(&arrays)?;
    let mapped = measure(&group)?;
    let after = measure(&arrays)?;
    cluster.stop()?;

    report.section(&format!("three tasks for each of {items} items"));
    report.note("plain arrays", &format!("{before:.1} s and {after:.1} s"));
    let baseline = Baseline { name: "plain arrays", value: 1.0 / before.midpoint(after) };
    report.target(Row::time("mapped group", mapped, &baseline), TARGET);
    Ok(())
}

async fn seconds(client: &Client, tasks: &str) -> Result<f64> {
    let text = format!("{{ apiVersion: berth/v1, kind: Job, name: group, tasks: {tasks} }}");
    let started = Instant::now();
    let submitted = client.submit(specs::submit(specs::parse("group.yaml", &text)?).start()).await?;
    let end =
        tokio::time::timeout(TIMEOUT, client.wait(&*submitted.run.context("no run was started")?)).await??;
    ensure!(end.succeeded(), "{:?}", end.reason);
    Ok(started.elapsed().as_secs_f64())
}
