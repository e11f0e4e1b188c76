//! Keeps the tests from leaving processes or mounts behind.
//!
//! While this process is a *subreaper* (prctl(2)), it inherits every descendant whose parent exits. It reaps those, which
//! PID 1 of a container often does not, and kills those that are still running at the end.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, WaitOptions, getpid, set_child_subreaper, waitpid};

use super::pool::kill_tree;
use crate::command::{command, quiet};

/// Shims and proxies need a moment to notice that their agent has exited.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// `ip netns add` and Berth's agents make this directory a mount point.
const NAMESPACES: &str = "/run/netns";

#[derive(Debug)]
pub(super) struct Leftovers {
    /// The children that this process had before the tests, such as a Docker engine.
    own_children: BTreeSet<i32>,
    had_namespace_mount: bool,
}

impl Leftovers {
    /// Starts to inherit the processes that tests abandon.
    pub(super) fn watch() -> Result<Leftovers> {
        set_child_subreaper(Some(getpid())).context("cannot become a subreaper")?;
        Ok(Leftovers { own_children: children(), had_namespace_mount: is_mount_point(NAMESPACES) })
    }

    /// Reaps the inherited processes that have exited, and returns the others. `jobs` are not inherited.
    pub(super) fn reap(&self, jobs: &[Pid]) -> Vec<Pid> {
        let inherited = &children() - &self.own_children;
        let inherited = inherited.into_iter().filter_map(Pid::from_raw).filter(|pid| !jobs.contains(pid));
        inherited.filter(|&pid| matches!(waitpid(Some(pid), WaitOptions::NOHANG), Ok(None))).collect()
    }

    /// Kills and names the processes that the tests have left, and removes the mount that they have caused.
    pub(super) fn remove(self) {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while !self.reap(&[]).is_empty() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }

        for pid in self.reap(&[]) {
            let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            eprintln!(
                "killing a process that a test left: {}",
                String::from_utf8_lossy(&arguments).replace('\0', " ")
            );
            kill_tree(pid);
        }

        // This fails if another program has named a namespace since, and then the mount must stay.
        if !self.had_namespace_mount && is_mount_point(NAMESPACES) {
            let _ = quiet(&mut command("umount", &[NAMESPACES]));
        }
    }
}

fn children() -> BTreeSet<i32> {
    let mut children = BTreeSet::new();
    for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(list.split_whitespace().filter_map(|pid| pid.parse::<i32>().ok()));
    }
    children
}

fn is_mount_point(path: &str) -> bool {
    crate::host::mount_points().iter().any(|point| point == Path::new(path))
}
