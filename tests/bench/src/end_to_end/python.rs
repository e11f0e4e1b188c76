//! Runs a chain of trivial Python functions, each of which receives the previous result. The baseline is starting the
//! same interpreter as many times, in alternation with the runs. The chain also runs in a large project.
//! Another chain imports pandas, and its baseline is one import.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::baseline::Baseline;
use crate::end_to_end::cluster::{self, Cluster};
use crate::report::row::Row;
use crate::report::{Report, Size};

/// Target duration, as a multiple of that of the interpreter's starts.
const TARGET: f64 = 0.9;
/// Target duration of the pandas chain, as a multiple of that of one import.
const PANDAS_TARGET: f64 = 2.0;
const PANDAS_TASKS: usize = 10;
const TASKS: usize = 40;
const LARGE_PROJECT_FILES: usize = 500;
/// The search path of sandboxed tasks, which has no version manager's shims.
const PATH: &str = "/usr/local/bin:/usr/bin:/bin";
const JOB: &str = "
import berth

@berth.task
def increment(number, expected):
    assert number == expected
    return number + 1

@berth.job(OPTIONS)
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
    let server = cluster.endpoints().join(",");
    let rounds = size.pick(7, 3);

    report.section(&format!("a chain of {TASKS} Python functions"));
    let source = JOB.replace("TASKS", &TASKS.to_string()).replace("OPTIONS", "'chain'");
    let start = |_| time(Command::new("python3").args(["-c", "pass"]));
    let starts = || (0..TASKS).map(start).sum::<Result<Duration>>();
    for (name, files) in [("chain", 1), ("chain in a large project", LARGE_PROJECT_FILES)] {
        let (chain, baseline) = measure(&server, &source, files, rounds, starts)?;
        let baseline = Baseline::from_seconds("interpreter starts", baseline);
        report.target(Row::time(name, chain, &baseline), TARGET);
    }

    report.section(&format!("a chain of {PANDAS_TASKS} functions that import pandas"));
    let import = || time(Command::new("python3").args(["-c", "import pandas"]));
    if import().is_err() {
        report.note("pandas chain", "not measured: the system's Python has no pandas");
        return cluster.stop();
    }

    let source = JOB
        .replace("TASKS", &PANDAS_TASKS.to_string())
        .replace("import berth", "import pandas\nimport berth")
        .replace("OPTIONS", "'chain', defaults={'resources': {'memory': '256Mi'}}");
    let (chain, baseline) = measure(&server, &source, 1, rounds, import)?;
    let baseline = Baseline::from_seconds("one import", baseline);
    report.target(Row::time("pandas chain", chain, &baseline), PANDAS_TARGET);
    cluster.stop()
}

/// Runs a job in a project of `files` files. Returns the shortest durations of the job and the baseline, in seconds.
fn measure(
    server: &str,
    source: &str,
    files: usize,
    rounds: usize,
    baseline: impl Fn() -> Result<Duration>,
) -> Result<(f64, f64)> {
    let project = tempfile::tempdir()?;
    fs::write(project.path().join("flows.py"), source)?;

    // Pad the project with unused modules, 25 to a directory.
    for number in 1..files {
        let package = project.path().join(format!("package_{}", number / 25));
        fs::create_dir_all(&package)?;
        fs::write(package.join(format!("module_{number}.py")), format!("NUMBER = {number}\n"))?;
    }

    let binary = cluster::binary()?;
    let run_job = |job: &str| {
        let arguments = ["job", "run", job, "--wait", "--server", server];
        time(Command::new(&binary).args(arguments).current_dir(&project))
    };
    // The first run registers the job and brings its files to the node.
    run_job("flows.py")?;

    let mut best_chain = Duration::MAX;
    let mut best_baseline = Duration::MAX;
    for _ in 0..rounds {
        best_baseline = best_baseline.min(baseline()?);
        best_chain = best_chain.min(run_job("chain")?);
    }
    Ok((best_chain.as_secs_f64(), best_baseline.as_secs_f64()))
}

fn time(command: &mut Command) -> Result<Duration> {
    let started = Instant::now();
    let output = command.env("PATH", PATH).output().with_context(|| format!("cannot start {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(started.elapsed())
}
