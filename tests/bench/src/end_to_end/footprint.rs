//! Measures the size of the `berth` binary and the memory of an idle server and agent.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::baseline::Baseline;
use crate::end_to_end::cluster::{self, Cluster};
use crate::report::row::Row;
use crate::report::{Report, Size};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Memory is considered stable after this many consecutive equal readings.
const STABLE_READINGS: usize = 10;
/// Two memory readings count as equal if they differ by at most 1%.
const TOLERANCE_DIVISOR: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run(_: Size, report: &mut Report) -> Result<()> {
    let binary = std::fs::metadata(cluster::binary()?)?.len();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let directory = tempfile::tempdir()?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 1))?;
    let memory = stable_memory(&cluster)?;
    cluster.stop()?;

    report.section("footprint");
    report.row(Row::size("binary size", binary as f64, &Baseline::MIB));
    for (name, bytes) in ["idle server memory", "idle agent memory"].iter().zip(memory) {
        report.row(Row::size(name, bytes as f64, &Baseline::MIB));
    }
    Ok(())
}

/// Waits for the memory of all processes to stabilize, and returns it.
fn stable_memory(cluster: &Cluster) -> Result<Vec<u64>> {
    let started = Instant::now();
    let mut last = cluster.memory()?;
    let mut equal = 0;
    while equal < STABLE_READINGS {
        ensure!(started.elapsed() < TIMEOUT, "memory did not stabilize within {TIMEOUT:?}");
        thread::sleep(POLL_INTERVAL);
        let now = cluster.memory()?;
        let is_equal =
            now.iter().zip(&last).all(|(now, last)| now.abs_diff(*last) <= last / TOLERANCE_DIVISOR);
        if is_equal {
            equal += 1;
        } else {
            (last, equal) = (now, 0);
        }
    }
    Ok(last)
}
