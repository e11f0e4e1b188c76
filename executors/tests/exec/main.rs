//! Tests of the exec executor with real processes: the executor contract, sandbox escapes and fault
//! injection.
//!
//! `contract` and `slots` need only BusyBox, and also run in the cgroup v2 test VM.
#![allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "measurements and skips are printed")]

#[path = "../support/attack_scripts.rs"]
mod attack_scripts;

mod shutdown;
mod slots;
mod attacks;
mod cgroups;
mod contract;
mod disks;
mod environment;
mod exits;
mod fixture;
mod preload;
mod python;
mod restarts;
mod stuck;
