//! Runs one array of `/bin/true` through a server and an agent, with the whole sandbox and all syncs. Beside it run a
//! plain loop, and the other sandboxes that this machine has. Those keep no state and no logs.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use berth_client::{Client, Submit};
use serde_json::{Value, json};

use crate::baseline::{self, Baseline};
use crate::end_to_end::cluster::{self, Cluster};
use crate::report::row::{Row, short};
use crate::report::{Report, Size};

/// The share of the plain loop's rate that Berth aims at.
const AIM: f64 = 0.35;
const SHIM_BYTES_MAX: f64 = 256.0 * 1024.0;
const DONE_MAX: Duration = Duration::from_secs(300);
/// How long each other sandbox is measured, and how many of it start at once.
const PEER_SPAN: Duration = Duration::from_secs(3);
const PEER_THREADS: usize = 8;
/// What other sandboxes show of the machine.
const PROGRAMS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let tasks = size.pick(5_000, 1_500);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    // Not in /tmp, which may be in memory.
    let directory = tempfile::tempdir_in(cluster::binary()?.with_file_name(""))?;
    let plain = baseline::spawns(tasks)?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 1))?;
    let measured = runtime.block_on(async { tokio::time::timeout(DONE_MAX, measure(&cluster, tasks)).await });
    let (took, shim) = measured.context("the tasks took too long")??;
    cluster.stop()?;
    let plain = plain.mean(baseline::spawns(tasks)?);

    let rate = tasks as f64 / took.as_secs_f64();
    report.section(&format!("an array of {tasks} /bin/true"));
    report.tell("a plain loop of spawn and wait", &format!("{} /s", short(plain.value)));
    report.aim(Row::rate("tasks", rate, &plain), AIM);
    let shown = PROGRAMS.map(|dir| format!("--ro-bind-try {dir} {dir}")).join(" ");
    // Berth uses its networks again, so this peer need not make any.
    let bubblewrap =
        format!("bwrap --unshare-all --share-net {shown} --proc /proc --dev /dev --tmpfs /tmp /bin/true");
    let at = directory.path();
    for (name, measured) in [
        ("bubblewrap", peer(at, &bubblewrap)),
        ("runc run", bundle(at).and_then(|()| peer(at, "runc --root state run berth-bench-THREAD"))),
        // `cargo xtask setup` starts an engine with this image.
        ("docker run", peer(at, "docker run --rm --pull never --network none berth-test:local /bin/true")),
    ] {
        match measured {
            Ok(value) => {
                report.row(Row::rate(&format!("tasks beside {name}"), rate, &Baseline { name, value }))
            }
            Err(error) => report.tell(name, &format!("not measured: {error}")),
        }
    }
    report.limit(Row::size("own memory of an idle shim", shim as f64, &Baseline::KIB), SHIM_BYTES_MAX);
    Ok(())
}

/// Returns how long the array takes, and the most memory that the shim of a sleeping task had.
async fn measure(cluster: &Cluster, tasks: usize) -> Result<(Duration, u64)> {
    let client = cluster.client()?;
    let mut shim = None;
    let mut sleepers = Box::pin(array(&client, 20, "[/bin/sleep, \"2\"]"));
    loop {
        tokio::select! {
            ended = &mut sleepers => break ended?,
            () = tokio::time::sleep(Duration::from_millis(200)) => {
                // This fails when a shim ends meanwhile.
                shim = shim.max(cluster.memory_of_shims().into_iter().flatten().max());
            }
        }
    }
    let began = Instant::now();
    Box::pin(array(&client, tasks, "[/bin/true]")).await?;
    Ok((began.elapsed(), shim.context("no shim was seen")?))
}

async fn array(client: &Client, count: usize, command: &str) -> Result<()> {
    let text = format!(
        "{{ apiVersion: berth/v1, kind: Job, name: array, tasks: [{{ name: each, count: {count}, \
         exec: {{ command: {command} }}, resources: {{ cpu: 50m, memory: 16Mi }} }}] }}"
    );
    let submitted =
        client.submit(Submit::spec(berth_client::parse_spec("array.yaml", &text)?).start()).await?;
    let end = client.wait(&*submitted.run.context("no run was started")?).await?;
    ensure!(end.succeeded(), "{}", end.reason);
    Ok(())
}

/// Makes a directory a bundle for runc, with runc's own defaults.
fn bundle(directory: &Path) -> Result<()> {
    once(directory, "runc spec")?;
    fs::create_dir(directory.join("rootfs"))?;
    let file = directory.join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&file)?)?;
    config["process"]["terminal"] = json!(false);
    config["process"]["args"] = json!(["/bin/true"]);
    let shown = PROGRAMS.iter().filter(|dir| Path::new(dir).exists());
    let shown = shown.map(|dir| json!({ "source": dir, "destination": dir, "options": ["rbind", "ro"] }));
    config["mounts"].as_array_mut().context("runc names no mounts")?.extend(shown);
    Ok(fs::write(file, config.to_string())?)
}

/// How often a second several threads together run a command. `THREAD` in it stands for the thread's number.
fn peer(directory: &Path, line: &str) -> Result<f64> {
    let began = Instant::now();
    let work = |number: usize| {
        let (line, mut done) = (line.replace("THREAD", &number.to_string()), 0.0);
        while began.elapsed() < PEER_SPAN {
            once(directory, &line)?;
            done += 1.0;
        }
        Ok(done)
    };
    let done: Result<f64> = thread::scope(|threads| {
        let all: Vec<_> = (0..PEER_THREADS).map(|number| threads.spawn(move || work(number))).collect();
        all.into_iter().map(|thread| thread.join().ok().context("a thread panicked")?).sum()
    });
    Ok(done? / began.elapsed().as_secs_f64())
}

fn once(directory: &Path, line: &str) -> Result<()> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command
        .args(words)
        .current_dir(directory)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    ensure!(command.status()?.success(), "`{line}` fails");
    Ok(())
}
