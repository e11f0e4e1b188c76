//! Tests cgroup behavior on this host and the exec executor's use of it: limits, OOM, kill, freeze, counters
//! and cleanup.
//!
//! This binary needs only a kernel with `/proc` and cgroups. It acts as its own shim and workload, so the
//! same file runs on the host and in a VM with another cgroup version. It prints `N passed, N failed`, and
//! skips all tests if it cannot create cgroups.
#![allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")]
#![allow(clippy::print_stdout, reason = "a test program that prints its results")]
#![allow(clippy::print_stderr, reason = "a test program that prints its results")]
#![allow(clippy::unwrap_used, reason = "a test program")]

mod cgroups;
mod container;
mod executor;
mod workloads;

use std::panic::catch_unwind;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use berth_executors::cgroups::{Mounts, detect};
use berth_test_support::Capability;

/// A test's name and function.
type Case = (&'static str, fn());

/// Returns the name of this test run's root cgroup.
fn root() -> String {
    format!("berth-behaviour-{}", std::process::id())
}

fn main() -> ExitCode {
    // This binary also serves as the shim and as the workloads that the cases run.
    let args: Vec<_> = std::env::args_os().collect();
    if berth_shim::is_shim(&args) {
        return berth_shim::main(&args);
    }
    if let Some(workload) = args
        .get(1)
        .and_then(|workload| workload.to_str())
        .and_then(|workload| workload.strip_prefix("workload:"))
    {
        return workloads::run(workload);
    }

    if args.iter().any(|argument| argument == "--list") {
        return ExitCode::SUCCESS;
    }

    if !Capability::Cgroups.require() {
        println!("0 passed, 0 failed");
        return ExitCode::SUCCESS;
    }
    println!("cgroups: {}", detect(&root()).unwrap().mode());

    let mut passed = 0;
    let mut failed = 0;
    for (name, case) in cgroups::CASES.iter().chain(container::CASES).chain(executor::CASES) {
        let started = Instant::now();
        let ok = catch_unwind(case).is_ok();
        println!("{} {name} ({} ms)", if ok { "ok    " } else { "FAILED" }, started.elapsed().as_millis());
        if ok { passed += 1 } else { failed += 1 }
    }

    match clean_up() {
        0 => passed += 1,
        left => {
            println!("FAILED cleanup: {left} cgroups remain");
            failed += 1;
        }
    }

    println!("{passed} passed, {failed} failed");
    ExitCode::from(u8::from(failed > 0))
}

/// Removes this test run's cgroups. Returns how many were still in use.
fn clean_up() -> usize {
    let mounts = Mounts::read().unwrap();
    let mut left = 0;
    for mount in mounts.v1.values().chain(&mounts.unified) {
        let root = mount.join(root());
        for dir in [root.join("attempts"), root.join("shims"), root] {
            let deadline = Instant::now() + Duration::from_secs(5);
            while dir.exists() && std::fs::remove_dir(&dir).is_err() {
                if Instant::now() > deadline {
                    left += 1;
                    break;
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
    left
}

/// Waits for a condition. The timeout is generous because the VM is emulated.
fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
