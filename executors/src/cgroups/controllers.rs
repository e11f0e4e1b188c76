//! Sets limits: which value goes into which file of a group.

use std::fs;
use std::path::Path;

use berth_shim::group::Groups;

use super::{Error, GroupLimits};

/// The period for which a hard share of processor time is counted, in microseconds.
const CPU_PERIOD_US: u64 = 100_000;

pub(super) fn limit(groups: &Groups, limits: &GroupLimits) -> Result<(), Error> {
    let of = |controller| groups.of(controller).expect("each mode has these controllers");
    let v2 = groups.v1.is_empty();
    cpu(of("cpu"), v2, limits)?;
    memory(of("memory"), v2, limits)?;
    if v2 {
        io(of("io"), limits);
        // When the kernel kills one process of a task for want of memory, it kills the whole task, so that no
        // task goes on without a part.
        set(of("memory"), "memory", "memory.oom.group", 1)?;
    }
    set(of("pids"), "pids", "pids.max", limits.pids_max)
}

/// Sets the memory limit of the group at `path`.
fn memory(path: &Path, v2: bool, limits: &GroupLimits) -> Result<(), Error> {
    let Some(bytes) = limits.memory_max else { return Ok(()) };
    let file = if v2 { "memory.max" } else { "memory.limit_in_bytes" };
    set(path, "memory", file, bytes)?;
    // v2 limits swap by itself, v1 memory and swap together. A machine without swap accounting does not have
    // the file, and sets no limit.
    let (file, swap) = if v2 { ("memory.swap.max", 0) } else { ("memory.memsw.limit_in_bytes", bytes) };
    match set(path, "swap", file, swap) {
        Err(_) if !path.join(file).exists() => Ok(()),
        result => result,
    }
}

/// Sets the share of processor time of the group at `path`.
fn cpu(path: &Path, v2: bool, limits: &GroupLimits) -> Result<(), Error> {
    // An untouched group has the share of a whole core: weight 100 in v2, 1024 shares in v1.
    if v2 {
        set(path, "cpu", "cpu.weight", (limits.cpu_milli / 10).clamp(1, 10_000))?;
    } else {
        let shares = (limits.cpu_milli.saturating_mul(1024) / 1000).clamp(2, 262_144);
        set(path, "cpu", "cpu.shares", shares)?;
    }
    let Some(max) = limits.cpu_max else { return Ok(()) };
    // The kernel refuses less than a millisecond in each period.
    let quota = (max.saturating_mul(CPU_PERIOD_US) / 1000).max(1000);
    if v2 {
        return set(path, "cpu", "cpu.max", format!("{quota} {CPU_PERIOD_US}"));
    }
    set(path, "cpu", "cpu.cfs_period_us", CPU_PERIOD_US)?;
    set(path, "cpu", "cpu.cfs_quota_us", quota)
}

/// Gives the v2 group at `path` the same share of the disks as of the processors. The kernel has two ways to divide a
/// disk, each with a file of its own. Where it has neither, tasks run without a share.
fn io(path: &Path, limits: &GroupLimits) {
    for (file, most) in [("io.weight", 10_000), ("io.bfq.weight", 1_000)] {
        let _ = set(path, "io", file, (limits.cpu_milli / 10).clamp(1, most));
    }
}

/// Writes a value into a file of the group at `path`; `limit` names it in an error.
fn set(path: &Path, limit: &'static str, file: &str, value: impl ToString) -> Result<(), Error> {
    let refused =
        |error: std::io::Error| Error::Limit { limit, path: path.to_owned(), cause: error.to_string() };
    fs::write(path.join(file), value.to_string()).map_err(refused)
}

/// Enables controllers for the groups below `path`, unless they are enabled already.
pub(super) fn hand_down(path: &Path, wanted: &[&str]) -> Result<(), Error> {
    let file = path.join("cgroup.subtree_control");
    let has = fs::read_to_string(&file).unwrap_or_default();
    if wanted.iter().all(|wanted| has.split_whitespace().any(|controller| controller == *wanted)) {
        return Ok(());
    }
    let wish = format!("+{}", wanted.join(" +"));
    fs::write(&file, wish).map_err(|error| {
        let hint = if error.kind() == std::io::ErrorKind::ResourceBusy {
            "; processes in it have to move to a group below it (in a systemd unit: Delegate=yes and DelegateSubgroup=)"
        } else {
            ""
        };
        Error::Unavailable(format!("cannot hand controllers down from {}: {error}{hint}", path.display()))
    })
}
