//! Times a job with one `/bin/true` task from a cached image, from its submission to its result, next to `docker run` of the
//! same image. Only Berth's container has a network, because the engine of the tests has no default bridge.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.
//! `per_mille(500)` is the median.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use berth_client::Client;

use crate::baseline::Baseline;
use crate::end_to_end::array::run_once;
use crate::end_to_end::cluster::{self, Cluster};
use crate::end_to_end::specs;
use crate::report::row::{Distribution, Row};
use crate::report::{Report, Size};

/// `cargo xtask setup` starts a Docker engine with this image.
const DOCKER_RUN: &str = "docker run --rm --pull never --network none berth-test:local /bin/true";
const SPEC: &str = "{ apiVersion: berth/v1, kind: Job, name: container, tasks: [{ name: only, \
    container: { image: 'berth-test:local', command: [/bin/true] }, resources: { cpu: 1, memory: 64Mi } }] }";
const POLICY: [(&str, &str); 1] = [("BERTH_POLICY_IMAGES", r#"[{ name = "berth-test" }]"#)];
const TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    report.section("one task from a cached image");
    // Avoid /tmp, which may be a tmpfs.
    let directory = tempfile::tempdir_in(cluster::binary()?.with_file_name(""))?;
    if let Err(error) = run_once(directory.path(), DOCKER_RUN) {
        report.note("docker run", &format!("not measured: {error}"));
        return Ok(());
    }

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let cluster = runtime.block_on(Cluster::start_with_env(directory.path(), 1, &POLICY))?;
    let measuring = measure(&cluster, directory.path(), size.pick(50, 15), report);
    let measured = runtime.block_on(async { tokio::time::timeout(TIMEOUT, measuring).await });
    measured.context("timed out waiting for the tasks")??;
    cluster.stop()
}

async fn measure(cluster: &Cluster, directory: &Path, rounds: usize, report: &mut Report) -> Result<()> {
    // The first run fills the node's cache.
    let client = cluster.client()?;
    let first = client.run(&Box::pin(run_job(&client)).await?).await?;
    let image = first.images.first().context("the run has no image")?;
    let runtimes = Vec::from_iter(image.runtimes().map(|runtime| runtime.to_string()));
    report.note("runtime", &runtimes.join(", "));

    // The two take turns, so that other load on the host affects both alike.
    let mut berth = Vec::new();
    let mut docker = Vec::new();
    for _ in 0..rounds {
        let started = Instant::now();
        Box::pin(run_job(&client)).await?;
        berth.push(started.elapsed());

        let started = Instant::now();
        run_once(directory, DOCKER_RUN)?;
        docker.push(started.elapsed());
    }

    let [berth, docker] = [berth, docker].map(Distribution::new);
    let baseline = Baseline { name: "docker run", value: 1.0 / docker.per_mille(500).as_secs_f64() };
    report.note("docker run", &docker.to_string());
    report.row(Row::time("p50 submit to finish", berth.per_mille(500).as_secs_f64(), &baseline));
    Ok(())
}

/// Runs the job to its end, and returns the run's ID.
async fn run_job(client: &Client) -> Result<String> {
    let spec = specs::parse("container.yaml", SPEC)?;
    let run = client.submit(specs::submit(spec).start()).await?.run.context("no run was started")?;
    let end = client.wait(&*run).await?;
    ensure!(end.succeeded(), "{:?}", end.reason);
    Ok(run)
}
