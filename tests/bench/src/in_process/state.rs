//! Measures 1,000,000 live tasks of 10,000 jobs: their memory, how fast they change, how much a snapshot
//! slows that down, and how long it takes to restore them. Also measures what is kept of finished tasks.

pub(crate) mod feed;
mod finished;
mod fleet;
mod frozen;
mod work;

use anyhow::Result;
use berth_state::State;
use berth_types::model::TaskState;

use crate::baseline::{self, Baseline, resident_bytes};
use crate::report::row::{Row, short};
use crate::report::{Report, Size};

use feed::{Feed, Measured};
use fleet::Fleet;
use work::Grain;

/// The most bytes of resident memory that a live task may use. The aim is half of it.
const TASK_BYTES: f64 = 512.0;
/// The least number of task transitions a second on one core.
const TRANSITIONS_RATE: f64 = 200_000.0;
/// The most by which a snapshot may raise the p99.9 of applied commands, in seconds.
const SNAPSHOT_SLOWDOWN_SECS: f64 = 0.01;
/// The least number of tasks that are restored in a second.
const RESTORE_RATE: f64 = 100_000.0;

/// Indexes of each job's array.
const TASKS_A_JOB: u32 = 100;
/// Nodes of the cluster.
const NODES: u32 = 1_000;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    // A round of steady work has some 4,000 transitions.
    let (jobs, rounds) = size.pick((10_000, 250), (2_000, 100));
    let _finished = finished::measure(report)?;
    let mut fleet = Fleet::new(jobs);
    let mut feed = Feed::new();
    let before = resident_bytes()?;

    report.section(&format!("filling: {jobs} jobs of {TASKS_A_JOB} tasks on {NODES} nodes"));
    work::fill(&mut fleet, &mut feed, report);
    check(feed.state(), fleet.tasks());
    let growth = resident_bytes()?.saturating_sub(before);

    report.section("memory");
    let a_task = growth as f64 / f64::from(fleet.tasks());
    report.tell("resident memory grew by", &format!("{:.1} MiB", growth as f64 / f64::from(1 << 20)));
    report.limit(Row::size("a live task in memory", a_task, &Baseline::KIB), TASK_BYTES);

    report.section("applying, at full size (decode, apply, publish a view every 64 commands)");
    let steady = work::steady(&mut fleet, &mut feed, Grain::COALESCED, rounds);
    tell(report, &steady);
    let plain = baseline::changes();
    report.limit(Row::rate("task transitions", steady.rate(), &plain), TRANSITIONS_RATE);
    let single = work::steady(&mut fleet, &mut feed, Grain::SINGLE, rounds / 5);
    report.row(Row::rate("task transitions, each a command", single.rate(), &plain));

    report.section("a snapshot on another thread");
    let directory = tempfile::tempdir()?;
    let store = frozen::store(directory.path())?;
    let (during, written) = frozen::write_meanwhile(&store, &mut fleet, &mut feed, steady.commands())?;
    let (free, slowed) = (steady.slowest_thousandth(), during.slowest_thousandth());
    report.tell("snapshot", &written.to_string());
    report.tell("apply without it", &steady.latencies().to_string());
    report.tell("apply during it", &during.latencies().to_string());
    report.tell("transitions a second during it", &format!("{} /s", short(during.rate())));
    report
        .limit(Row::time("p99.9 of apply during a snapshot", slowed, &plain), free + SNAPSHOT_SLOWDOWN_SECS);

    report.section("restoring");
    let restored = frozen::restore(&store, &feed)?;
    report.tell(
        "of which decoding, without disk and zstd",
        &format!("{} s", short(restored.decode.as_secs_f64())),
    );
    report.tell("of which the indexes", &format!("{} s", short(restored.index.as_secs_f64())));
    let rate = f64::from(fleet.tasks()) / restored.whole.as_secs_f64();
    report.limit(Row::rate("tasks restored", rate, &plain), RESTORE_RATE);
    Ok(())
}

fn tell(report: &Report, measured: &Measured) {
    report.tell("commands", &measured.to_string());
    report.tell("on the core's own clock", &format!("{} transitions/s", short(measured.rate_of_core())));
}

/// Checks that a third of the tasks wait for a node, a third run, and a third wait for a retry.
fn check(state: &State, tasks: u32) {
    let mut counts = [0u32; 3];
    for (_, task) in state.tables().tasks.iter() {
        let kind = match task.state {
            TaskState::Ready => 0,
            TaskState::Live => 1,
            TaskState::Backoff { .. } => 2,
            TaskState::Ended(_) => panic!("no task is over yet"),
        };
        counts[kind] += 1;
    }
    let third = tasks / 3;
    assert!(counts.iter().all(|count| count.abs_diff(third) <= 2), "thirds, not {counts:?}");
}
