//! The workloads that this binary runs when it is started as a task.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

/// Returns the command that makes this binary run a workload.
pub(crate) fn command(workload: &str) -> Vec<String> {
    vec![std::env::current_exe().unwrap().to_str().unwrap().to_owned(), format!("workload:{workload}")]
}

/// Runs a workload: `exit N`, `sleep`, `hog MIB`, `keep-hog MIB`, `daemons N`, `count FILE`, `burn MS`,
/// `spin THREADS`, or one of the two halves of a container.
pub(crate) fn run(workload: &str) -> ExitCode {
    let (name, argument) = workload.split_once(' ').unwrap_or((workload, ""));
    let number = argument.parse::<u64>().unwrap_or(0);
    match name {
        "exit" => return ExitCode::from(u8::try_from(number).unwrap()),
        "sleep" => std::thread::sleep(Duration::from_secs(600)),
        "daemon" => {
            nix::unistd::setsid().unwrap();
            std::thread::sleep(Duration::from_secs(600));
        }
        "hog" => hog(number),
        // Only a child allocates, so the main process survives if that child is OOM-killed.
        "keep-hog" => {
            start(&format!("hog {number}"));
            return run("sleep");
        }
        "daemons" => {
            for _ in 0..number {
                start("daemon");
            }
        }
        "spin" => spin(number),
        "count" => count(argument),
        "runtime" => return crate::container::run_runtime(argument),
        "agent" => crate::container::run_agent(argument),
        "burn" => {
            let until = Instant::now() + Duration::from_millis(number);
            while Instant::now() < until {}
        }
        _ => return ExitCode::from(99),
    }
    ExitCode::SUCCESS
}

fn start(workload: &str) -> bool {
    let command = command(workload);
    let quiet = || Stdio::null();
    Command::new(&command[0]).arg(&command[1]).stdin(quiet()).stdout(quiet()).stderr(quiet()).spawn().is_ok()
}

/// Keeps the first core busy with this many threads, for at most two minutes.
fn spin(threads: u64) {
    let allowed = sched_getaffinity(Pid::this()).unwrap();
    let first_core = (0..CpuSet::count()).find(|core| allowed.is_set(*core).unwrap()).unwrap();
    let mut affinity = CpuSet::new();
    affinity.set(first_core).unwrap();
    sched_setaffinity(Pid::this(), &affinity).unwrap();

    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| run("burn 120000"));
        }
    });
}

/// Allocates this many MiB and touches every page.
fn hog(mib: u64) {
    let mut blocks = Vec::new();
    for _ in 0..mib {
        let mut block = vec![0u8; 1 << 20];
        for page in block.chunks_mut(4096) {
            page[0] = 1;
        }
        blocks.push(block);
    }
    println!("used {} MiB", std::hint::black_box(&blocks).len());
    std::thread::sleep(Duration::from_millis(50));
}

/// Repeatedly overwrites a file with an increasing counter, so that it holds a valid number whenever the
/// process is frozen.
fn count(path: &str) {
    let file = File::create(path).unwrap();
    for number in 0..=u64::MAX {
        file.write_all_at(&number.to_be_bytes(), 0).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
}
