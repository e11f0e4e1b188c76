//! Berth as real processes on loopback: servers and agents that are killed, restarted, removed and added, the
//! command line, and the programs of the SDK.
//!
//! ```text
//!   programs ──> daemon ──> control_groups, attempts ──> cluster      the harness
//!                               └ the tests, one file for each subject
//! ```
//!
//! Only one cluster exists at a time. Everything that a test starts is killed and removed when the test ends,
//! also after a panic. No test relies on timing: `until` waits for a condition, with a time limit.
//!
//! `BERTH_TEST_PROGRAMS=DIR` takes the programs from a folder instead of building them. `BERTH_TEST_KEEP=1`
//! keeps the directories of the clusters.

mod programs;
mod waiting;

mod attempts;
mod control_groups;
mod daemon;
mod next_release;
mod ports;
mod receiver;
#[path = "../../../executors/tests/support/silent_engine.rs"]
mod silent_engine;

mod cluster;
mod guarded;
mod specs;

mod access;
mod agent_restart;
mod busy_agent;
mod container_examples;
mod containers;
mod command_line;
mod dev;
mod disk_budget;
mod doors;
mod elsewhere;
mod shell;
mod guides;
mod huge_pages;
mod joining;
mod lineage;
mod machines;
mod restore;
mod kept_releases;
mod membership;
mod monitoring;
mod nodes;
mod notices;
mod pools;
mod fair_shares;
mod refusals;
mod retries;
mod run_dirs;
mod schedules;
mod sdk_examples;
mod search;
mod signs;
mod silence;
mod slow_disks;
mod spec_fields;
mod submissions;
mod recipes;
mod tracing_spans;
mod transfers;
mod upgrades;
mod uploads;
mod visits;
mod volumes;
mod word_count;

/// Returns the size of a test: `long` if `BERTH_TEST_LONG` is set, otherwise `default`.
fn size(default: u64, long: u64) -> u64 {
    if std::env::var_os("BERTH_TEST_LONG").is_some() { long } else { default }
}
