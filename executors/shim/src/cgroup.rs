//! Reads the counters of a task's cgroups, and freezes and kills them, on v1, v2 and hybrid hosts. See cgroups(7).
//!
//! The agent makes groups and sets their limits. Shims and agents read and end groups through this module. On
//! a hybrid machine, each task is in v1 groups for its limits, and in a group of the otherwise empty v2 tree
//! for membership, kill and freeze, which v1 does badly.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::process::read_small;
use crate::record::format::Fields;

#[cfg(test)]
mod tests;

/// The control groups of one task. Empty when the node cannot make any.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CgroupSet {
    /// Its group in the cgroup v2 tree.
    pub unified: Option<PathBuf>,
    /// Its groups in v1 hierarchies, by controller.
    pub v1: BTreeMap<String, PathBuf>,
}

/// The counters of a task's groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Memory in use, in bytes.
    pub memory: u64,
    /// The most memory that was in use at once, in bytes.
    pub memory_peak: u64,
    /// Processor time used, in microseconds.
    pub cpu_us: u64,
    /// The present number of processes and threads.
    pub pids: u64,
    /// Processes that the kernel killed at the memory limit.
    pub oom_kills: u64,
}

/// What a running task uses, in more detail than its record of the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LiveUsage {
    pub usage: Usage,
    /// For so long it had to wait at its limit of processor time, in microseconds.
    pub throttled_us: u64,
    /// Bytes read from and written to disks; `None` if the kernel does not count them for the task.
    pub io: Option<(u64, u64)>,
}

impl CgroupSet {
    pub fn is_empty(&self) -> bool {
        self.unified.is_none() && self.v1.is_empty()
    }

    /// Every directory, v2 first.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.unified.iter().chain(self.v1.values()).map(PathBuf::as_path)
    }

    /// The directory with the files of a controller.
    pub fn of(&self, controller: &str) -> Option<&Path> {
        self.v1.get(controller).or(self.unified.as_ref()).map(PathBuf::as_path)
    }

    /// The pids in the group, without those that this pid namespace cannot see.
    ///
    /// # Errors
    /// The group cannot be read. A group that was removed has no pids.
    pub fn pids(&self) -> io::Result<Vec<i32>> {
        let Some(group) = self.paths().next() else { return Ok(Vec::new()) };
        let text = match fs::read_to_string(group.join("cgroup.procs")) {
            Ok(text) => text,
            Err(error) if gone(&error) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        Ok(text.lines().filter_map(|line| line.parse().ok()).filter(|&pid| pid > 0).collect())
    }

    /// Returns true when a process is in the group or below it.
    ///
    /// # Errors
    /// The group cannot be read. A group that was removed is empty.
    pub fn populated(&self) -> io::Result<bool> {
        let Some(unified) = &self.unified else { return Ok(!self.pids()?.is_empty()) };
        match read_small(&unified.join("cgroup.events")) {
            Ok(text) => Ok(counter(&text, "populated") != Some(0)),
            Err(error) if gone(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Kills every process in the group, and waits until none is left. Returns false when some are still
    /// there after `patience`, because they are stuck in the kernel.
    ///
    /// # Errors
    /// The group cannot be read or written.
    pub fn kill(&self, patience: Duration) -> io::Result<bool> {
        let deadline = Instant::now() + patience;
        let mut pause = Duration::from_micros(200);
        while self.populated()? {
            if !self.kill_at_once()? {
                self.kill_each()?;
            }
            if !self.populated()? {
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

    /// Stops every process of the group, or lets all of them go on.
    ///
    /// # Errors
    /// `Unsupported` when there is neither a v2 group nor a v1 freezer.
    pub fn freeze(&self, frozen: bool) -> io::Result<()> {
        if let Some(unified) = &self.unified {
            return fs::write(unified.join("cgroup.freeze"), if frozen { "1" } else { "0" });
        }
        match self.v1.get("freezer") {
            Some(group) => fs::write(group.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" }),
            None => Err(io::Error::new(io::ErrorKind::Unsupported, "no freezer")),
        }
    }

    /// Reads the counters. A counter that cannot be read is zero.
    pub fn usage(&self) -> Usage {
        let memory = self.memory();
        Usage {
            memory,
            memory_peak: self.memory_peak().max(memory),
            cpu_us: self.cpu_us(),
            pids: number(&self.file("pids", "pids.current", "pids.current")),
            oom_kills: self.oom_kills(),
        }
    }

    /// The bytes of memory in use.
    pub fn memory(&self) -> u64 {
        number(&self.file("memory", "memory.current", "memory.usage_in_bytes"))
    }

    pub(crate) fn memory_peak(&self) -> u64 {
        match number(&self.file("memory", "memory.peak", "memory.max_usage_in_bytes")) {
            // Before Linux 5.19, v2 has no peak. The present use is then the best value.
            0 => self.memory(),
            peak => peak,
        }
    }

    pub(crate) fn cpu_us(&self) -> u64 {
        match &self.unified {
            Some(group) => counter_in(&group.join("cpu.stat"), "usage_usec"),
            None => number(&self.file("cpuacct", "", "cpuacct.usage")) / 1000,
        }
    }

    /// How many processes the kernel has killed at the memory limit.
    pub fn oom_kills(&self) -> u64 {
        counter_in(&self.file("memory", "memory.events", "memory.oom_control"), "oom_kill")
    }

    fn file(&self, controller: &str, of_v2: &str, of_v1: &str) -> PathBuf {
        let name = if self.v1.is_empty() { of_v2 } else { of_v1 };
        self.of(controller).map(|dir| dir.join(name)).unwrap_or_default()
    }

    /// Reads all counters that say something of a running task.
    pub fn live_usage(&self) -> LiveUsage {
        let throttled_us = match self.v1.get("cpu") {
            Some(group) => counter_in(&group.join("cpu.stat"), "throttled_time") / 1000,
            None => {
                self.unified.as_ref().map_or(0, |group| counter_in(&group.join("cpu.stat"), "throttled_usec"))
            }
        };
        let io = self.unified.as_ref().and_then(|group| fs::read_to_string(group.join("io.stat")).ok());
        LiveUsage { usage: self.usage(), throttled_us, io: io.as_deref().map(io_bytes) }
    }

    /// Adds the groups to a record.
    pub(crate) fn put(&self, fields: &mut Fields) {
        fields.put_some("unified", self.unified.as_ref().map(|path| path.display()));
        for (controller, path) in &self.v1 {
            fields.put("v1", format_args!("{controller} {}", path.display()));
        }
    }

    /// Reads the groups from a record.
    pub(crate) fn take(fields: &Fields) -> CgroupSet {
        let v1 = fields.all("v1").filter_map(|line| line.split_once(' '));
        CgroupSet {
            unified: fields.all("unified").next().map(PathBuf::from),
            v1: v1.map(|(controller, path)| (controller.to_owned(), path.into())).collect(),
        }
    }

    /// Kills all processes at once, which needs Linux 5.14 or later. Returns false where that is not
    /// possible.
    fn kill_at_once(&self) -> io::Result<bool> {
        let Some(unified) = &self.unified else { return Ok(false) };
        match fs::write(unified.join("cgroup.kill"), "1") {
            Ok(()) => Ok(true),
            Err(error) if gone(&error) || error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Freezes the group, so that no process can fork, and kills its processes one by one. In a v1 group, the
    /// signals take effect after the thaw.
    fn kill_each(&self) -> io::Result<()> {
        let frozen = self.freeze(true).is_ok();
        let killed = self.pids().map(|pids| {
            for pid in pids {
                // A process that has just ended needs no signal.
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        });
        // The group is thawed after an error too, because a frozen process can never end.
        let thawed = if frozen { self.freeze(false) } else { Ok(()) };
        killed.and(thawed)
    }
}

/// Returns true when the group was removed. Opening a file then gives one error, and using an open file
/// another.
fn gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ENODEV)
}

fn number(path: &Path) -> u64 {
    read_small(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Adds up lines such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0`, one for each disk.
fn io_bytes(text: &str) -> (u64, u64) {
    let sum = |key: &str| {
        let values =
            text.split_ascii_whitespace().filter_map(|word| word.strip_prefix(key)?.parse::<u64>().ok());
        values.sum()
    };
    (sum("rbytes="), sum("wbytes="))
}

fn counter_in(path: &Path, key: &str) -> u64 {
    read_small(path).ok().and_then(|text| counter(&text, key)).unwrap_or(0)
}

fn counter(text: &str, key: &str) -> Option<u64> {
    text.lines().filter_map(|line| line.split_once(' ')).find(|(k, _)| *k == key)?.1.trim().parse().ok()
}
