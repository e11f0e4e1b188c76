//! Measures the size of finished array tasks.

use std::num::NonZeroU32;

use anyhow::Result;
use berth_state::testing::Fixture;
use berth_state::{Tables, snapshot};
use berth_types::id::{AttemptHandle, NodeHandle, TaskHandle};
use berth_types::model::DoneTask;

use crate::baseline::{Baseline, resident_bytes};
use crate::report::Report;
use crate::report::row::Row;

const TASKS: u64 = 1_000_000;
/// Limit for the size of a finished task in bytes, both in memory and in a snapshot.
const BYTES_MAX: f64 = 32.0;

/// Measures a million finished tasks. Returns the tables to keep them allocated, because reusing freed memory
/// would distort the next measurement.
pub(super) fn measure(report: &mut Report) -> Result<Tables> {
    report.section("finished array tasks");
    let before = resident_bytes()?;
    let mut tables = Tables::new();
    for number in 0..TASKS {
        let done = DoneTask {
            attempt: AttemptHandle(5_000_000_000 + number),
            node: NodeHandle(u32::try_from(number % 1_000)?),
            ended: NonZeroU32::MIN.saturating_add(u32::try_from(number)?),
            ran: 7_200_000,
            memory_peak_kib: 256 << 10,
        };
        Fixture(&mut tables).done_tasks().insert(TaskHandle(number), done);
    }
    let growth = resident_bytes()?.saturating_sub(before);
    let stored: usize = snapshot::encode(&tables).map(|chunk| chunk.len()).sum();
    for (name, bytes) in [("in memory", growth as f64), ("in a snapshot", stored as f64)] {
        let row = Row::size(&format!("finished task {name}"), bytes / TASKS as f64, &Baseline::KIB);
        report.limit(row, BYTES_MAX);
    }
    Ok(tables)
}
