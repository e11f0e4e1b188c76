//! Measures 1,000,000 live tasks in 10,000 jobs: memory, transition rate, slowdown during a snapshot, and
//! restore time. Also measures the size of finished tasks.
//!
//! A transition is a task being placed, started, finished or requeued. `Fleet` generates the commands of
//! clients and agents, and `Driver` applies and times them. `size.pick(full, short)` chooses a figure for the
//! full or the short form of the benchmark.

pub(crate) mod driver;
mod finished;
mod fleet;
mod snapshots;
mod workload;

use anyhow::Result;
use berth_state::State;
use berth_types::model::TaskState;

use crate::baseline::{self, Baseline, resident_bytes};
use crate::report::row::{Row, short};
use crate::report::{Report, Size};

use driver::{Driver, Measurement};
use fleet::Fleet;
use workload::Batching;

/// Hard limit for resident memory per live task, in bytes. The design target is half of this.
const TASK_BYTES_MAX: f64 = 512.0;
/// Minimum task transitions per second on one core.
const TRANSITIONS_RATE: f64 = 200_000.0;
/// Limit for the increase in p99.9 apply latency during a snapshot, in seconds.
const SNAPSHOT_SLOWDOWN_SECS: f64 = 0.01;
/// Minimum number of tasks restored per second.
const RESTORE_RATE: f64 = 100_000.0;

/// Array size of each job.
const TASKS_PER_JOB: u32 = 100;
const NODES: u32 = 1_000;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    // One steady-state round has about 4,000 transitions: 64 nodes * 16 tasks * 4 kinds of transition.
    let (jobs, rounds) = size.pick((10_000, 250), (2_000, 100));
    let _finished = finished::measure(report)?;
    let mut fleet = Fleet::new(jobs);
    let mut driver = Driver::new();
    let before = resident_bytes()?;

    report.section(&format!("filling: {jobs} jobs of {TASKS_PER_JOB} tasks on {NODES} nodes"));
    workload::fill(&mut fleet, &mut driver, report);
    assert_thirds(driver.state(), fleet.tasks());
    let growth = resident_bytes()?.saturating_sub(before);

    report.section("memory");
    let per_task = growth as f64 / f64::from(fleet.tasks());
    report.note("resident memory grew by", &format!("{:.1} MiB", growth as f64 / f64::from(1 << 20)));
    report.limit(Row::size("memory per live task", per_task, &Baseline::KIB), TASK_BYTES_MAX);

    report.section("apply at full size (decode, apply, and publish a view every 64 commands)");
    let steady = workload::steady(&mut fleet, &mut driver, Batching::COALESCED, rounds);
    print_rates(report, &steady);
    let plain = baseline::map_updates();
    report.limit(Row::rate("task transitions", steady.rate(), &plain), TRANSITIONS_RATE);
    let single = workload::steady(&mut fleet, &mut driver, Batching::SINGLE, rounds / 5);
    report.row(Row::rate("task transitions, unbatched", single.rate(), &plain));

    report.section("a snapshot on another thread");
    let directory = tempfile::tempdir()?;
    let store = snapshots::store(directory.path())?;
    let (during, written) = snapshots::write_under_load(&store, &mut fleet, &mut driver, steady.commands())?;

    let undisturbed = steady.p999_secs();
    let slowed = during.p999_secs();
    report.note("snapshot", &written.to_string());
    report.note("apply without a snapshot", &steady.latencies().to_string());
    report.note("apply during a snapshot", &during.latencies().to_string());
    report.note("transitions during a snapshot", &format!("{} /s", short(during.rate())));
    report.limit(
        Row::time("p99.9 apply latency during a snapshot", slowed, &plain),
        undisturbed + SNAPSHOT_SLOWDOWN_SECS,
    );

    report.section("restore");
    let restored = snapshots::restore(&store, &driver)?;
    report.note("decoding, excluding disk and zstd", &format!("{} s", short(restored.decode.as_secs_f64())));
    report.note("rebuilding indexes", &format!("{} s", short(restored.index.as_secs_f64())));
    let rate = f64::from(fleet.tasks()) / restored.total.as_secs_f64();
    report.limit(Row::rate("tasks restored", rate, &plain), RESTORE_RATE);
    Ok(())
}

fn print_rates(report: &Report, measured: &Measurement) {
    report.note("commands", &measured.to_string());
    report.note("by thread CPU time", &format!("{} transitions/s", short(measured.cpu_rate())));
}

/// Asserts that a third of the tasks are queued, a third are running and a third are in retry backoff.
fn assert_thirds(state: &State, tasks: u32) {
    let mut counts = [0u32; 3];
    for (_, task) in state.tables().tasks().iter() {
        let kind = match task.state {
            TaskState::Ready => 0,
            TaskState::Live => 1,
            TaskState::Backoff { .. } => 2,
            TaskState::Ended(_) | TaskState::Blocked(_) => panic!("unexpected state {:?}", task.state),
        };
        counts[kind] += 1;
    }

    let third = tasks / 3;
    assert!(counts.iter().all(|count| count.abs_diff(third) <= 2), "expected equal thirds, got {counts:?}");
}
