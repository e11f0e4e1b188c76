//! Reads the counters of a task's cgroups, and freezes and kills them, on v1, v2 and hybrid hosts. See cgroups(7).
//!
//! The agent creates the cgroups and sets their limits; both shims and the agent read and kill them through
//! this module. On a hybrid host, each task has v1 cgroups for its limits, plus a v2 cgroup without
//! controllers for membership, kill and freeze, which v1 handles poorly.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::fault;
use crate::process::read_small;

#[cfg(test)]
mod tests;

/// The cgroups of one task. Empty if the node cannot create any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CgroupSet {
    /// The cgroup in the v2 hierarchy.
    #[serde(rename = "unified")]
    pub unified: Option<PathBuf>,
    /// The cgroups in the v1 hierarchies, by controller.
    #[serde(rename = "v1")]
    pub v1: BTreeMap<String, PathBuf>,
}

/// The resource counters of a task's cgroups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Memory in use, in bytes.
    pub memory: u64,
    /// Peak memory usage, in bytes.
    pub memory_peak: u64,
    /// CPU time, in microseconds.
    pub cpu_us: u64,
    /// Current number of processes and threads.
    pub pids: u64,
    /// Number of processes killed by the OOM killer.
    pub oom_kills: u64,
}

/// The resource usage of a running task, with more detail than its exit record has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LiveUsage {
    pub usage: Usage,
    /// Memory in use excluding the page cache, in bytes; `None` if the kernel does not account for it.
    pub unreclaimable_memory: Option<u64>,
    /// Time spent throttled by the CPU limit, in microseconds.
    pub throttled_us: u64,
    /// Bytes of block I/O as `(read, written)`; `None` if the kernel does not account for it.
    pub io: Option<(u64, u64)>,
}

impl CgroupSet {
    pub fn is_empty(&self) -> bool {
        self.unified.is_none() && self.v1.is_empty()
    }

    /// Returns all cgroup directories, v2 first.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.unified.iter().chain(self.v1.values()).map(PathBuf::as_path)
    }

    /// Returns the directory that holds a controller's files.
    pub fn controller_dir(&self, controller: &str) -> Option<&Path> {
        self.v1.get(controller).or(self.unified.as_ref()).map(PathBuf::as_path)
    }

    /// Returns the PIDs in the cgroup, omitting those not visible in this PID namespace.
    ///
    /// # Errors
    /// Returns an error if the cgroup cannot be read. A removed cgroup counts as empty.
    pub fn pids(&self) -> io::Result<Vec<i32>> {
        let Some(cgroup) = self.paths().next() else { return Ok(Vec::new()) };
        let text = match fs::read_to_string(cgroup.join("cgroup.procs")) {
            Ok(text) => text,
            Err(error) if is_removed(&error) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        Ok(text.lines().filter_map(|line| line.parse().ok()).filter(|&pid| pid > 0).collect())
    }

    /// Returns true if the cgroup or any of its descendants contains a process.
    ///
    /// # Errors
    /// Returns an error if the cgroup cannot be read. A removed cgroup counts as empty.
    pub fn is_populated(&self) -> io::Result<bool> {
        let Some(unified) = &self.unified else { return Ok(!self.pids()?.is_empty()) };
        match read_small(&unified.join("cgroup.events")) {
            Ok(text) => Ok(parse_counter(&text, "populated") != Some(0)),
            Err(error) if is_removed(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Kills every process in the cgroup and waits until it is empty. Returns false if any remain after
    /// `timeout`, which means that they are stuck in the kernel.
    ///
    /// # Errors
    /// Returns an error if the cgroup cannot be read or written.
    pub fn kill(&self, timeout: Duration) -> io::Result<bool> {
        let deadline = Instant::now() + timeout;
        let mut pause = Duration::from_micros(200);
        while self.is_populated()? {
            if !self.kill_atomically()? {
                self.kill_each()?;
            }
            if !self.is_populated()? {
                break;
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            thread::sleep(pause);
            pause = (pause * 2).min(Duration::from_millis(20));
        }
        Ok(true)
    }

    /// Freezes or thaws the cgroup.
    ///
    /// # Errors
    /// Returns `Unsupported` if there is neither a v2 cgroup nor a v1 freezer.
    pub fn freeze(&self, frozen: bool) -> io::Result<()> {
        if let Some(unified) = &self.unified {
            return fs::write(unified.join("cgroup.freeze"), if frozen { "1" } else { "0" });
        }
        match self.v1.get("freezer") {
            Some(cgroup) => fs::write(cgroup.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" }),
            None => Err(io::Error::new(io::ErrorKind::Unsupported, "no cgroup freezer is available")),
        }
    }

    /// Returns true if the cgroup has been told to freeze.
    ///
    /// # Errors
    /// Returns an error if the cgroup cannot be read. A removed cgroup counts as thawed.
    pub fn is_frozen(&self) -> io::Result<bool> {
        let (file, thawed) = match (&self.unified, self.v1.get("freezer")) {
            (Some(unified), _) => (unified.join("cgroup.freeze"), "0"),
            (None, Some(freezer)) => (freezer.join("freezer.state"), "THAWED"),
            (None, None) => return Ok(false),
        };
        Ok(read_control_file(&file)?.is_some_and(|state| state.trim() != thawed))
    }

    /// Reads the counters for display. Unreadable counters are reported as zero, so nothing may be decided by them.
    pub fn usage(&self) -> Usage {
        let memory = self.memory();
        Usage {
            memory,
            memory_peak: self.memory_peak().max(memory),
            cpu_us: self.cpu_us(),
            pids: read_number(&self.file("pids", "pids.current", "pids.current")),
            oom_kills: self.oom_kills().unwrap_or(0),
        }
    }

    /// Returns the current memory usage in bytes.
    pub fn memory(&self) -> u64 {
        read_number(&self.file("memory", "memory.current", "memory.usage_in_bytes"))
    }

    pub(crate) fn memory_peak_file(&self) -> PathBuf {
        self.file("memory", "memory.peak", "memory.max_usage_in_bytes")
    }

    pub(crate) fn memory_peak(&self) -> u64 {
        match read_number(&self.memory_peak_file()) {
            // Cgroup v2 has no `memory.peak` before Linux 5.19, so fall back to the current usage.
            0 => self.memory(),
            peak => peak,
        }
    }

    /// Returns the CPU time of all processes that have run in the cgroup.
    pub fn cpu_us(&self) -> u64 {
        match &self.unified {
            Some(cgroup) => read_counter(&cgroup.join("cpu.stat"), "usage_usec"),
            None => read_number(&self.file("cpuacct", "", "cpuacct.usage")) / 1000,
        }
    }

    /// Returns the number of processes killed by the OOM killer.
    ///
    /// # Errors
    /// Returns an error if the cgroup cannot be read. A removed cgroup has none.
    pub fn oom_kills(&self) -> io::Result<u64> {
        let events = read_control_file(&self.file("memory", "memory.events", "memory.oom_control"));
        Ok(fault::if_available(events)?
            .flatten()
            .and_then(|text| parse_counter(&text, "oom_kill"))
            .unwrap_or(0))
    }

    /// Returns the path of a control file. Without a cgroup, the path is empty, so its counter reads as zero.
    fn file(&self, controller: &str, v2_name: &str, v1_name: &str) -> PathBuf {
        let name = if self.v1.is_empty() { v2_name } else { v1_name };
        self.controller_dir(controller).map(|dir| dir.join(name)).unwrap_or_default()
    }

    /// Reads all counters that are relevant to a running task.
    pub fn live_usage(&self) -> LiveUsage {
        let throttled_us = match self.v1.get("cpu") {
            Some(cgroup) => read_counter(&cgroup.join("cpu.stat"), "throttled_time") / 1000,
            None => self
                .unified
                .as_ref()
                .map_or(0, |cgroup| read_counter(&cgroup.join("cpu.stat"), "throttled_usec")),
        };
        let io = self.unified.as_ref().and_then(|cgroup| fs::read_to_string(cgroup.join("io.stat")).ok());
        let stat = fs::read_to_string(self.file("memory", "memory.stat", "memory.stat")).unwrap_or_default();
        let unreclaimable_memory = unreclaimable_memory(|key| parse_counter(&stat, key));
        LiveUsage { usage: self.usage(), unreclaimable_memory, throttled_us, io: io.as_deref().map(io_bytes) }
    }

    /// Kills all processes atomically through `cgroup.kill` (Linux 5.14). Returns false if that is
    /// unavailable.
    fn kill_atomically(&self) -> io::Result<bool> {
        let Some(unified) = &self.unified else { return Ok(false) };
        match fs::write(unified.join("cgroup.kill"), "1") {
            Ok(()) => Ok(true),
            Err(error) if is_removed(&error) || error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Freezes the cgroup to prevent forks, then kills its processes one by one. On v1, the signals take
    /// effect after the thaw.
    fn kill_each(&self) -> io::Result<()> {
        let frozen = fault::if_available(self.freeze(true));
        let killed = self.pids().map(|pids| {
            for pid in pids {
                // The process may already have exited.
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        });
        // Thaw even after an error, because a frozen process can never exit.
        let thawed = frozen.and_then(|frozen| frozen.map_or(Ok(()), |()| self.freeze(false)));
        killed.and(thawed)
    }
}

/// Sums anonymous and shared memory, given the counters of `memory.stat` in either cgroup version.
pub fn unreclaimable_memory(counter: impl Fn(&str) -> Option<u64>) -> Option<u64> {
    let anonymous = counter("anon").or_else(|| counter("total_rss"))?;
    Some(anonymous.saturating_add(counter("total_shmem").or_else(|| counter("shmem")).unwrap_or(0)))
}

/// Returns true if the cgroup was removed, which causes `ENOENT` on open and `ENODEV` on an already open
/// file.
fn is_removed(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ENODEV)
}

/// Returns `None` if the cgroup was removed, or the kernel lacks the file.
fn read_control_file(path: &Path) -> io::Result<Option<String>> {
    match read_small(path) {
        Err(error) if is_removed(&error) => Ok(None),
        text => text.map(Some),
    }
}

fn read_number(path: &Path) -> u64 {
    read_small(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Sums the per-device lines of `io.stat`, such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
fn io_bytes(text: &str) -> (u64, u64) {
    let sum = |key: &str| {
        let values =
            text.split_ascii_whitespace().filter_map(|word| word.strip_prefix(key)?.parse::<u64>().ok());
        values.sum()
    };
    (sum("rbytes="), sum("wbytes="))
}

fn read_counter(path: &Path, key: &str) -> u64 {
    read_small(path).ok().and_then(|text| parse_counter(&text, key)).unwrap_or(0)
}

fn parse_counter(text: &str, key: &str) -> Option<u64> {
    text.lines().filter_map(|line| line.split_once(' ')).find(|(k, _)| *k == key)?.1.trim().parse().ok()
}
