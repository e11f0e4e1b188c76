//! Runs a chain of trivial Python functions, each of which receives the previous result. The baseline is starting the
//! same interpreter as many times, in alternation with the runs. A second chain preloads pandas, and its baseline is one import.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::baseline::Baseline;
use crate::end_to_end::cluster::{self, Cluster};
use crate::report::row::Row;
use crate::report::{Report, Size};

/// Target duration, as a multiple of that of the interpreter's starts.
const TARGET: f64 = 1.2;
/// Target duration of the preloaded chain, as a multiple of that of one import.
const PRELOADED_TARGET: f64 = 2.0;
const PRELOADED_TASKS: usize = 10;
const TASKS: usize = 40;
/// The search path of sandboxed tasks, which has no version manager's shims.
const PATH: &str = "/usr/local/bin:/usr/bin:/bin";
const JOB: &str = "
import berth

@berth.task
def increment(number, expected):
    assert number == expected
    return number + 1

@berth.job
def chain():
    number = 0
    for expected in range(TASKS):
        number = increment(number, expected)
";

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let binary = cluster::binary()?;
    // Avoid /tmp, which may be a tmpfs.
    let directory = tempfile::tempdir_in(binary.with_file_name(""))?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 1))?;
    let project = tempfile::tempdir()?;
    std::fs::write(project.path().join("flows.py"), JOB.replace("TASKS", &TASKS.to_string()))?;
    let preloaded = JOB
        .replace("TASKS", &PRELOADED_TASKS.to_string())
        .replace("import berth", "import berth, pandas")
        .replace(
            "@berth.job",
            "@berth.job('preloaded', preload=['pandas'], defaults={'resources': {'memory': '256Mi'}})",
        );
    std::fs::write(project.path().join("preloaded.py"), preloaded)?;
    let server = cluster.endpoints().join(",");
    let run_job = |job: &str| {
        time(
            Command::new(&binary)
                .args(["job", "run", job, "--wait", "--server", &server])
                .current_dir(&project),
        )
    };

    // The first run registers the job and brings its files to the node.
    run_job("flows.py")?;
    let mut chain = Duration::MAX;
    let mut starts = Duration::MAX;
    for _ in 0..size.pick(7, 3) {
        let start = |_| time(Command::new("python3").args(["-c", "pass"]));
        starts = starts.min((0..TASKS).map(start).sum::<Result<Duration>>()?);
        chain = chain.min(run_job("chain")?);
    }

    report.section(&format!("a chain of {TASKS} Python functions"));
    let baseline = Baseline::from_seconds("interpreter starts", starts.as_secs_f64());
    report.target(Row::time("chain", chain.as_secs_f64(), &baseline), TARGET);

    report.section(&format!("a chain of {PRELOADED_TASKS} functions that preload pandas"));
    let import = || time(Command::new("python3").args(["-c", "import pandas"]));
    if import().is_err() {
        report.note("preloaded chain", "not measured: the system's Python has no pandas");
        return cluster.stop();
    }
    run_job("preloaded.py")?;
    let mut chain = Duration::MAX;
    let mut one_import = Duration::MAX;
    for _ in 0..size.pick(7, 3) {
        one_import = one_import.min(import()?);
        chain = chain.min(run_job("preloaded")?);
    }
    let baseline = Baseline::from_seconds("one import", one_import.as_secs_f64());
    report.target(Row::time("preloaded chain", chain.as_secs_f64(), &baseline), PRELOADED_TARGET);
    cluster.stop()
}

fn time(command: &mut Command) -> Result<Duration> {
    let started = Instant::now();
    let output = command.env("PATH", PATH).output().with_context(|| format!("cannot start {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(started.elapsed())
}
