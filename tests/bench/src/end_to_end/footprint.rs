//! Measures the product's binary, and the memory of a server and an agent that have nothing to do.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::baseline::Baseline;
use crate::end_to_end::cluster::{self, Cluster};
use crate::report::row::Row;
use crate::report::{Report, Size};

const POLL: Duration = Duration::from_millis(200);
/// The memory has settled when so many readings in a row are equal.
const SETTLED: usize = 10;
/// Two readings are equal when they differ by no more than one part in so many.
const PARTS: u64 = 100;
const SETTLES_WITHIN: Duration = Duration::from_secs(60);

pub(crate) fn run(_: Size, report: &mut Report) -> Result<()> {
    let binary = std::fs::metadata(cluster::binary()?)?.len();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let directory = tempfile::tempdir()?;
    let cluster = runtime.block_on(Cluster::start(directory.path(), 1))?;
    let memory = settled(&cluster)?;
    cluster.stop()?;

    report.section("footprint");
    report.row(Row::size("the binary", binary as f64, &Baseline::MIB));
    for (name, bytes) in ["memory of an idle server", "memory of an idle agent"].iter().zip(memory) {
        report.row(Row::size(name, bytes as f64, &Baseline::MIB));
    }
    Ok(())
}

/// Waits until the memory of all processes no longer changes, and returns it.
fn settled(cluster: &Cluster) -> Result<Vec<u64>> {
    let began = Instant::now();
    let (mut last, mut equal) = (cluster.memory()?, 0);
    while equal < SETTLED {
        ensure!(began.elapsed() < SETTLES_WITHIN, "the memory still changes after {SETTLES_WITHIN:?}");
        thread::sleep(POLL);
        let now = cluster.memory()?;
        let is_equal = now.iter().zip(&last).all(|(now, last)| now.abs_diff(*last) <= last / PARTS);
        if is_equal {
            equal += 1;
        } else {
            (last, equal) = (now, 0);
        }
    }
    Ok(last)
}
