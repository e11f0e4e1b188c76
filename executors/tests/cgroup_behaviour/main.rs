//! Tests what control groups do on this machine, and how the exec executor uses them: limits, OOM, kill,
//! freeze, counters, and that nothing is left over.
//!
//! This binary needs only a kernel with `/proc` and control groups. It is its own shim and its own
//! misbehaving task, so the same file runs on the host and in a guest with another cgroup version. It prints
//! `N passed, N failed`. Without the right to make control groups, it says so and counts as skipped.

#![allow(clippy::print_stdout, reason = "a test program that prints its results")]
#![allow(clippy::print_stderr, reason = "a test program that prints its results")]
#![allow(clippy::unwrap_used, reason = "a test program")]

mod cgroups;
mod executor;
mod workloads;

use std::panic::catch_unwind;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use berth_executors::cgroups::{Mounts, detect};

/// A named rule.
type Case = (&'static str, fn());

/// The root group of this run.
fn root() -> String {
    format!("berth-behaviour-{}", std::process::id())
}

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if berth_shim::is_shim(&args) {
        return berth_shim::main(&args);
    }
    if let Some(deed) = args.get(1).and_then(|deed| deed.to_str()).and_then(|deed| deed.strip_prefix("deed:"))
    {
        return workloads::act(deed);
    }
    if args.iter().any(|argument| argument == "--list") {
        return ExitCode::SUCCESS;
    }
    match detect(&root()) {
        Ok(found) => println!("control groups: {}", found.mode()),
        Err(error) => {
            eprintln!("SKIPPED: no control groups to test with: {error}");
            println!("0 passed, 0 failed, all skipped");
            return ExitCode::SUCCESS;
        }
    }
    let (mut passed, mut failed) = (0, 0);
    for (name, case) in cgroups::CASES.iter().chain(executor::CASES) {
        let began = Instant::now();
        let ok = catch_unwind(case).is_ok();
        println!("{} {name} ({} ms)", if ok { "ok    " } else { "FAILED" }, began.elapsed().as_millis());
        if ok { passed += 1 } else { failed += 1 }
    }
    match clean_up() {
        0 => passed += 1,
        left => {
            println!("FAILED nothing is left over: {left} groups");
            failed += 1;
        }
    }
    println!("{passed} passed, {failed} failed");
    ExitCode::from(u8::from(failed > 0))
}

/// Removes the groups of this run. Returns how many of them were still in use.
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

/// Waits for a condition. The time limit is generous, because the guest is emulated.
fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "{what} did not come in time");
        std::thread::sleep(Duration::from_millis(2));
    }
}
