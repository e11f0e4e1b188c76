//! Counts the system calls that a server, an agent and their sandboxes make per task, with strace.
//!
//! `berth dev` runs each job in a small and a large size, so the difference excludes startup. Only expensive calls are
//! counted, and only those whose number does not depend on timing.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::Capability;

use crate::table::{self, Counts, Table, Tolerance};

const TOLERANCE: Tolerance = Tolerance { percent: 10.0, absolute: 0.25 };
const TASK: &str = "exec: { command: [/bin/true] }, resources: { cpu: 1, memory: 16Mi }";

/// The kinds of operation that are counted, each with the system calls that perform it.
const OPERATIONS: [(&str, &[&str]); 3] = [
    ("programs started", &["execve", "execveat"]),
    ("mount calls", &["mount", "umount2", "move_mount", "mount_setattr", "pivot_root"]),
    ("disk syncs", &["fsync", "fdatasync", "syncfs"]),
];

/// Part of the commands with which an agent checks its firewall. Their number depends only on the time.
const PERIODIC: &str = "tables-save";

struct Job {
    name: &'static str,
    /// Returns the YAML list of that many tasks.
    tasks: fn(u32) -> String,
    /// The small and the large number of tasks.
    sizes: [u32; 2],
}

const JOBS: [Job; 2] = [
    Job { name: "chain", tasks: chain, sizes: [5, 45] },
    Job { name: "array", tasks: array, sizes: [20, 120] },
];

/// Each task waits for the previous one, so nothing is batched and each needs a new sandbox.
fn chain(length: u32) -> String {
    let mut tasks = format!("  - {{ name: t0, {TASK} }}\n");
    for task in 1..length {
        let _ = writeln!(tasks, "  - {{ name: t{task}, after: [t{}], {TASK} }}", task - 1);
    }
    tasks
}

/// The tasks of an array reuse a sandbox. They run one at a time, because batching would make the counts depend on timing.
fn array(count: u32) -> String {
    format!("  - {{ name: work, count: {count}, max_parallel: 1, {TASK} }}\n")
}

pub(crate) fn check(table: &Table) -> Result<()> {
    if !Capability::Sandboxes.require() {
        return Ok(());
    }
    let mut counts = Counts::new();
    for job in JOBS {
        let [small, large] = job.sizes;
        let few = trace(&(job.tasks)(small))?;
        let many = trace(&(job.tasks)(large))?;
        for (operation, calls) in OPERATIONS {
            let total =
                |made: &BTreeMap<String, f64>| calls.iter().filter_map(|call| made.get(*call)).sum::<f64>();
            let per_task = (total(&many) - total(&few)) / f64::from(large - small);
            counts.insert(format!("{}: {operation} per task", job.name), per_task);
        }
    }
    table::compare(&table.system_calls, &counts, TOLERANCE)
}

/// Runs a job with these tasks, and returns how often each system call was made.
fn trace(tasks: &str) -> Result<BTreeMap<String, f64>> {
    // A task that mounts a directory under /tmp cannot reuse a sandbox.
    let dir = tempfile::tempdir_in("/run")?;
    let spec = dir.path().join("job.yaml");
    let log = dir.path().join("log");
    fs::write(&spec, format!("apiVersion: berth/v1\nkind: Job\nname: counts\ntasks:\n{tasks}"))?;

    let mut strace = Command::new("strace");
    let counted = Vec::from_iter(OPERATIONS.iter().flat_map(|(_, calls)| calls.iter().copied()));
    strace.args(["--follow-forks", "--trace", &counted.join(","), "--output"]).arg(&log);
    strace.arg(env::current_exe()?.with_file_name("berth")).args(["dev", "--run"]).arg(spec);
    let output = strace.output().context("cannot run strace")?;
    ensure!(output.status.success(), "the job failed: {}", String::from_utf8_lossy(&output.stderr));

    let mut made = BTreeMap::new();
    for line in fs::read_to_string(log)?.lines() {
        if line.contains(PERIODIC) {
            continue;
        }

        // A call starts with a line such as `1234  fsync(7) = 0`.
        let name = line.split_whitespace().nth(1).and_then(|call| call.split_once('('));
        if let Some((name, _)) = name {
            *made.entry(name.to_owned()).or_default() += 1.0;
        }
    }
    Ok(made)
}
