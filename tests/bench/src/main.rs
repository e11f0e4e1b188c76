//! Benchmarks of Berth. Each prints its figures next to a yardstick of the same run, and next to a limit.
//! It fails when a hard limit is broken.
//!
//! ```text
//!   state      1,000,000 live tasks in the state machine: memory, speed, snapshots, restoring
//!   time       100,000 schedules due at one instant, and the memory of 1,000,000 that wait
//!   placement  1,000,000 waiting tasks of 1,000 tenants on 10,000 nodes: the planner alone
//!   lineage    1,000,000 edges between windows: their memory, a trace and the dry run of a repair
//!   log        proposals through three member processes, beside what the disk can do
//!   launch     1,000 jobs of `/bin/true` through a cluster of processes, beside a plain loop that starts them
//!   array      one array of 5,000 `/bin/true`, beside that loop and other sandboxes; the memory of a shim
//!   cluster    5,000 agents and 1,100,000 tasks: the leader's processor time, memory, and waits beside a backlog
//!   fires      1,000 jobs that start each second, through a cluster of processes
//!   copies     1 GiB in one file, and small files, beside `cp`
//!   search     5 GB of logs into the index, and searches in them, beside reading all of them
//!   footprint  the size of the binary, and the memory of an idle server and agent
//!   all        all of them in a short form: one table, beside the ratios in docs/benchmarks.md
//! ```
//!
//! `berth-bench nodes COUNT SERVER` measures nothing: it gives a cluster that many nodes from one process.
//!
//! The benchmarks measure only production code, leave nothing behind, and run for a bounded time.

#![expect(clippy::print_stdout, reason = "printing figures is what it is for")]

mod all;
mod baseline;
mod components;
mod end_to_end;
mod in_process;
mod report;

use std::process::ExitCode;

use anyhow::{Context, Result, bail};

use report::{Form, Report, Size};

/// Runs the measurements of a benchmark and reports their rows.
type Benchmark = fn(Size, &mut Report) -> Result<()>;

const BENCHMARKS: [(&str, Benchmark); 12] = [
    ("state", in_process::state::run),
    ("time", in_process::schedules::run),
    ("placement", in_process::placement::run),
    ("lineage", in_process::lineage::run),
    ("log", components::raft_log::run),
    ("launch", end_to_end::launch::run),
    ("array", end_to_end::array::run),
    ("cluster", end_to_end::large_cluster::run),
    ("fires", end_to_end::fires::run),
    ("copies", components::transfers::run),
    ("search", components::search::run),
    ("footprint", end_to_end::footprint::run),
];

/// The same as in `berth`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments.as_slice() {
        ["all", options @ ..] => all::run(options),
        ["log-member", member] => components::raft_log::member::run(member),
        ["nodes", count, servers] => end_to_end::nodes::run(count, servers),
        [name] => run(name, Size::Full, Form::People),
        // For trials. Small states give better figures than large ones.
        [name, "--short"] => run(name, Size::Short, Form::People),
        [name, "--rows"] => run(name, Size::Short, Form::Rows),
        _ => bail!(
            "usage: berth-bench NAME [--short], berth-bench nodes COUNT SERVER, or berth-bench all [--keep]"
        ),
    }
}

fn run(name: &str, size: Size, form: Form) -> Result<ExitCode> {
    let known = BENCHMARKS.iter().find(|(known, _)| *known == name);
    let (_, benchmark) = known.with_context(|| format!("there is no benchmark {name}"))?;
    let mut report = Report::new(form);
    benchmark(size, &mut report)?;
    report.end()
}
