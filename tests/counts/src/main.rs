//! Catches performance regressions by counts, which do not depend on the speed or the load of the host.
//!
//! ```text
//!   berth-counts allocations    heap allocations and bytes of the workloads, in a debug build
//!   berth-counts instructions   instructions of the workloads under Cachegrind, in a release build
//!   berth-counts system-calls   system calls of `berth dev` and its tasks under strace; needs root
//! ```
//!
//! Each command compares its counts with `counts.toml`. `cargo xtask test` runs the first, and its suite `counts` the others.

mod allocations;
mod instructions;
mod system_calls;
mod table;
mod workloads;

use anyhow::{Result, bail};

use table::Table;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["allocations"] => allocations::check(&Table::committed()?),
        ["instructions"] => instructions::check(&Table::committed()?),
        ["system-calls"] => system_calls::check(&Table::committed()?),
        [instructions::PREPARE, name] => instructions::run_workload(name, false),
        [instructions::RUN, name] => instructions::run_workload(name, true),
        _ => bail!("usage: berth-counts allocations | instructions | system-calls"),
    }
}
