//! Counts heap allocations with a global allocator that keeps statistics.

use anyhow::{Result, ensure};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region};

use crate::table::{self, Counts, Table, Tolerance};
use crate::workloads::{self, WORKLOADS};

const TOLERANCE: Tolerance = Tolerance { percent: 2.0, absolute: 0.1 };

#[cfg(debug_assertions)]
#[global_allocator]
static ALLOCATOR: &stats_alloc::StatsAlloc<std::alloc::System> = &INSTRUMENTED_SYSTEM;

/// A release build counts instructions instead, including those of the allocator that `berth` uses.
#[cfg(not(debug_assertions))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
#[cfg(debug_assertions)]
use mimalloc as _;

pub(crate) fn check(table: &Table) -> Result<()> {
    ensure!(cfg!(debug_assertions), "cannot count allocations in a release build, which optimizes some away");

    let mut counts = Counts::new();
    for workload in WORKLOADS {
        let work = (workload.prepare)()?;
        let region = Region::new(&INSTRUMENTED_SYSTEM);
        let _kept = work()?;
        let change = region.change();

        let mut insert = |what, count: usize| {
            counts.insert(workload.label(what), count as f64 / f64::from(workload.units));
        };
        insert("allocations", change.allocations + change.reallocations);
        insert("bytes allocated", change.bytes_allocated);
    }

    // Memory that was allocated and not freed belongs to the state, which is still alive.
    let region = Region::new(&INSTRUMENTED_SYSTEM);
    let _state = workloads::running_tasks()?;
    let change = region.change();
    let retained = change.bytes_allocated - change.bytes_deallocated;
    counts.insert("state: bytes per running task".to_owned(), retained as f64 / f64::from(workloads::TASKS));
    counts.insert("Raft log: bytes per job".to_owned(), workloads::log_bytes_per_job()?);

    table::compare(&table.allocations, &counts, TOLERANCE)
}
