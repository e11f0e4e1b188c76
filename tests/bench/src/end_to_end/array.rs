//! Runs an array of `/bin/true` tasks through a server and an agent, with the full sandbox and all fsyncs.
//! The baselines are a plain spawn loop and the other sandboxes installed on this host, none of which persist
//! state or logs.
//!
//! A shim is the process that supervises a task. `size.pick(full, short)` chooses a figure for the full or
//! the short form of the benchmark.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use berth_client::Client;
use serde_json::{Value, json};

use crate::baseline::{self, Baseline};
use crate::end_to_end::cluster::{self, Cluster};
use crate::end_to_end::specs;
use crate::report::row::{Row, short};
use crate::report::{Report, Size};

/// Target task rate, as a fraction of the rate of a plain spawn loop.
const TARGET: f64 = 0.7;
const SHIM_BYTES_MAX: f64 = 256.0 * 1024.0;
const TIMEOUT: Duration = Duration::from_secs(300);
/// How long each third-party sandbox is measured.
const SANDBOX_DURATION: Duration = Duration::from_secs(3);
/// Number of threads that launch a third-party sandbox concurrently.
const SANDBOX_THREADS: usize = 8;
/// Host directories mounted into the third-party sandboxes.
const HOST_DIRS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let tasks = size.pick(5_000, 1_500);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    // Avoid /tmp, which may be a tmpfs.
    let directory = tempfile::tempdir_in(cluster::binary()?.with_file_name(""))?;

    let plain = baseline::spawns(tasks)?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 1))?;
    let measured = runtime.block_on(async { tokio::time::timeout(TIMEOUT, measure(&cluster, tasks)).await });
    let (rate, shim) = measured.context("timed out waiting for the tasks")??;
    cluster.stop()?;
    let plain = plain.mean(baseline::spawns(tasks)?);

    report.section(&format!("an array of {tasks} /bin/true"));
    report.note("spawn loop", &format!("{} /s", short(plain.value)));
    report.target(Row::rate("tasks", rate, &plain), TARGET);
    compare_with_sandboxes(directory.path(), rate, report);
    report.limit(Row::size("private memory of an idle shim", shim as f64, &Baseline::KIB), SHIM_BYTES_MAX);
    Ok(())
}

/// Compares Berth's task `rate` with that of each other sandbox that works on this host.
fn compare_with_sandboxes(dir: &Path, rate: f64, report: &mut Report) {
    let mounts = HOST_DIRS.map(|dir| format!("--ro-bind-try {dir} {dir}")).join(" ");
    // Berth reuses network namespaces instead of creating one per task. For a fair comparison, do not let
    // bubblewrap create one either.
    let bubblewrap =
        format!("bwrap --unshare-all --share-net {mounts} --proc /proc --dev /dev --tmpfs /tmp /bin/true");

    for (name, measured) in [
        ("bubblewrap", command_rate(dir, &bubblewrap)),
        (
            "runc run",
            create_bundle(dir).and_then(|()| command_rate(dir, "runc --root state run berth-bench-THREAD")),
        ),
        // `cargo xtask setup` starts a Docker engine with this image.
        (
            "docker run",
            command_rate(dir, "docker run --rm --pull never --network none berth-test:local /bin/true"),
        ),
    ] {
        match measured {
            Ok(value) => report.row(Row::rate(&format!("tasks vs. {name}"), rate, &Baseline { name, value })),
            Err(error) => report.note(name, &format!("not measured: {error}")),
        }
    }
}

/// Runs an array of `tasks` tasks. Returns their rate per second, and the
/// peak memory of the shim of a sleeping task.
async fn measure(cluster: &Cluster, tasks: usize) -> Result<(f64, u64)> {
    let client = cluster.client()?;

    // `/bin/true` exits too soon to be observed, so sample the shims of 20 sleeping tasks first.
    let mut shim = None;
    let mut sleepers = Box::pin(array(&client, 20, "[/bin/sleep, \"2\"]"));
    loop {
        tokio::select! {
            ended = &mut sleepers => break ended?,
            () = tokio::time::sleep(Duration::from_millis(200)) => {
                // Ignore errors, because the read fails if a shim exits at the same time.
                shim = shim.max(cluster.shim_memory().into_iter().flatten().max());
            }
        }
    }

    let started = Instant::now();
    Box::pin(array(&client, tasks, "[/bin/true]")).await?;
    let rate = tasks as f64 / started.elapsed().as_secs_f64();
    Ok((rate, shim.context("no shim process was found")?))
}

async fn array(client: &Client, count: usize, command: &str) -> Result<()> {
    let text = format!(
        "{{ apiVersion: berth/v1, kind: Job, name: array, tasks: [{{ name: each, count: {count}, \
         exec: {{ command: {command} }}, resources: {{ cpu: 50m, memory: 16Mi }} }}] }}"
    );

    let submitted = client.submit(specs::submit(specs::parse("array.yaml", &text)?).start()).await?;
    let end = client.wait(&*submitted.run.context("no run was started")?).await?;
    ensure!(end.succeeded(), "{:?}", end.reason);
    Ok(())
}

/// Creates an OCI bundle with runc's default configuration.
fn create_bundle(directory: &Path) -> Result<()> {
    run_once(directory, "runc spec")?;
    fs::create_dir(directory.join("rootfs"))?;

    let file = directory.join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&file)?)?;
    config["process"]["terminal"] = json!(false);
    config["process"]["args"] = json!(["/bin/true"]);

    let mounts = HOST_DIRS.iter().filter(|dir| Path::new(dir).exists());
    let mounts = mounts.map(|dir| json!({ "source": dir, "destination": dir, "options": ["rbind", "ro"] }));
    config["mounts"].as_array_mut().context("the runc config has no mounts")?.extend(mounts);
    Ok(fs::write(file, config.to_string())?)
}

/// Returns the combined rate at which several threads run a command. `THREAD` is replaced with the thread
/// number.
fn command_rate(directory: &Path, line: &str) -> Result<f64> {
    let started = Instant::now();
    let work = |number: usize| {
        let line = line.replace("THREAD", &number.to_string());
        let mut done = 0.0;
        while started.elapsed() < SANDBOX_DURATION {
            run_once(directory, &line)?;
            done += 1.0;
        }
        Ok(done)
    };

    let done: Result<f64> = thread::scope(|threads| {
        let all: Vec<_> = (0..SANDBOX_THREADS).map(|number| threads.spawn(move || work(number))).collect();
        all.into_iter().map(|thread| thread.join().ok().context("a thread panicked")?).sum()
    });
    Ok(done? / started.elapsed().as_secs_f64())
}

pub(super) fn run_once(directory: &Path, line: &str) -> Result<()> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command
        .args(words)
        .current_dir(directory)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    ensure!(command.status()?.success(), "`{line}` failed");
    Ok(())
}
