//! Berth's benchmarks. Each prints its results next to a baseline from the same run and a target, and fails if a
//! hard limit is exceeded.
//!
//! ```text
//!   state      1,000,000 live tasks in the state machine: memory, throughput, snapshot and restore
//!   time       100,000 schedules due simultaneously, and the memory of 1,000,000 idle ones
//!   placement  the planner alone, with 1,000,000 queued tasks from 1,000 tenants on 10,000 nodes
//!   lineage    1,000,000 edges between windows: memory, a trace and a repair dry run
//!   growth     the growth of CPU time when tasks, outputs, jobs, tenants, services or history double
//!   tenants    10,000 tenants with a daily job for 100 days: time, memory and the usage report
//!   log        Raft proposals through three member processes, compared with the disk's fsync rate
//!   launch     1,000 `/bin/true` jobs on a local cluster, compared with a plain spawn loop
//!   array      an array of 5,000 `/bin/true` tasks, compared with that loop and other sandboxes; shim memory
//!   container  one task from a cached image, compared with `docker run`
//!   group      a mapped group over 1,000 items, compared with the same tasks as plain arrays
//!   python     a chain of 40 Python functions, compared with starting the interpreter 40 times
//!   cluster    5,000 agents and 1,100,000 tasks: leader CPU time, memory, latency under a backlog, and a failover
//!   fires      1,000 jobs scheduled every second on a local cluster
//!   transfers  one 1 GiB file and many small files, compared with `cp`; tables, and backups
//!   backups    only the backups of `transfers`: six generations compared with restic, and memory
//!   search     indexing and searching 5 GB of logs, compared with a full scan
//!   proxy      HTTP requests through the service proxy, compared with HAProxy
//!   footprint  binary size, and the memory of an idle server and agent
//!   soak       the memory and disk usage of a server and an agent during an hour of mixed work
//!   all        the short form of all but `soak`, compared with the ratios in docs/reference/benchmarks.md
//! ```
//!
//! `berth-bench nodes COUNT SERVER` is not a benchmark. It adds COUNT simulated nodes to a cluster from one process.
//!
//! The benchmarks measure only production code, clean up after themselves, and have a bounded running time.

mod all;
mod baseline;
mod components;
mod end_to_end;
mod in_process;
mod report;

use std::process::ExitCode;

use anyhow::{Context, Result, bail};

use report::{Format, Report, Size};

/// Runs a benchmark and adds its rows to the report.
type Benchmark = fn(Size, &mut Report) -> Result<()>;

/// This benchmark takes too long to be part of `all`.
const SOAK: (&str, Benchmark) = ("soak", end_to_end::soak::run);

/// `transfers` includes this benchmark, so `all` does not run it again.
const BACKUPS: (&str, Benchmark) = ("backups", components::transfers::backups::run);

const BENCHMARKS: [(&str, Benchmark); 18] = [
    ("state", in_process::state::run),
    ("time", in_process::schedules::run),
    ("placement", in_process::placement::run),
    ("lineage", in_process::lineage::run),
    ("growth", in_process::growth::run),
    ("tenants", in_process::tenants::run),
    ("log", components::raft_log::run),
    ("launch", end_to_end::launch::run),
    ("array", end_to_end::array::run),
    ("container", end_to_end::container::run),
    ("group", end_to_end::group::run),
    ("python", end_to_end::python::run),
    ("cluster", end_to_end::large_cluster::run),
    ("fires", end_to_end::fires::run),
    ("transfers", components::transfers::run),
    ("search", components::search::run),
    ("proxy", components::proxy::run),
    ("footprint", end_to_end::footprint::run),
];

/// The allocator that `berth` uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments.as_slice() {
        ["all", options @ ..] => all::run(options),
        ["log-member", member] => components::raft_log::member::run(member),
        ["nodes", count, servers] => end_to_end::nodes::run(count, servers),
        [name] => run(name, Size::Full, Format::Text),
        // `--short` is for quick experiments. Its smaller state gives better results than the full size does.
        [name, "--short"] => run(name, Size::Short, Format::Text),
        [name, "--rows"] => run(name, Size::Short, Format::Json),
        _ => bail!(
            "usage: berth-bench NAME [--short], berth-bench nodes COUNT SERVER, or berth-bench all [--keep]"
        ),
    }
}

fn run(name: &str, size: Size, form: Format) -> Result<ExitCode> {
    let known = BENCHMARKS.into_iter().chain([SOAK, BACKUPS]).find(|(known, _)| *known == name);
    let (_, benchmark) = known.with_context(|| format!("unknown benchmark {name}"))?;
    let mut report = Report::new(form);
    benchmark(size, &mut report)?;
    report.finish()
}
