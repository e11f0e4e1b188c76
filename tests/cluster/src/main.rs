//! End-to-end tests that run real servers, agents and clients as processes, on loopback or in network namespaces.
//!
//! `harness` starts the processes, and each other module tests one area. Several clusters run at once, each
//! with its own directory, ports and cgroups.
//! Everything that a test starts is killed and removed when it ends, even after a panic.
//!
//! `BERTH_TEST_PROGRAMS=DIR` uses prebuilt binaries. `BERTH_TEST_KEEP=1` preserves the clusters' directories.

mod cli;
mod company;
mod docker;
mod failover;
mod faults;
mod first_job;
mod harness;
mod jobs;
mod nodes;
mod observability;
mod secret_references;
mod security;
mod services;
mod standby;
mod stores;
mod upgrade;
mod values;
#[path = "../../../executors/tests/support/hung_engine.rs"]
mod hung_engine;

/// Returns the size of a test: `long` if `BERTH_TEST_SIZE=long`, otherwise `default`.
fn size(default: u64, long: u64) -> u64 {
    if std::env::var("BERTH_TEST_SIZE").is_ok_and(|size| size == "long") { long } else { default }
}
