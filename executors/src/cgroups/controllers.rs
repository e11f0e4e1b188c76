//! Sets cgroup limits with the controllers of `cgroups-rs` (`docs/design/sandbox.md#cgroups`). See cgroups(7).
//!
//! Each controller is constructed directly on the cgroup's directory. The library's `Cgroup` would read `mountinfo` for
//! every task, and its `apply` discards errors.
//!
//! CPU amounts are in millicores. A request of 500 becomes a v2 weight of 50, or 512 v1 shares, which matter
//! only under contention. A hard limit of 500 becomes a quota of 50 ms in each period of 100 ms.

use std::error::Error as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::{fs, io};

use berth_shim::cgroup::CgroupSet;
use berth_shim::fault;
use cgroups_rs::fs::MaxValue;
use cgroups_rs::fs::blkio::BlkIoController;
use cgroups_rs::fs::cpu::CpuController;
use cgroups_rs::fs::error::Error as LibraryError;
use cgroups_rs::fs::memory::MemController;
use cgroups_rs::fs::pid::PidController;

use super::{CgroupLimits, Error, REQUIRED_CONTROLLERS};

/// The CFS bandwidth period, in microseconds.
const CPU_PERIOD_US: u64 = 100_000;
/// One core maps to the default v2 weight of 100.
const MILLICORES_PER_WEIGHT: u64 = 10;
/// The range of CFS quotas that is passed to the kernel, in microseconds. It rejects values far outside it.
const CPU_QUOTA_US: RangeInclusive<u64> = 1_000..=1 << 40;
/// The kernel's bounds for v2 weights, BFQ weights and v1 CPU shares.
const V2_WEIGHT_MAX: u64 = 10_000;
const BFQ_WEIGHT_MAX: u64 = 1_000;
const V1_SHARES_MIN: u64 = 2;
const V1_SHARES_MAX: u64 = 262_144;

pub(super) fn limit(groups: &CgroupSet, limits: &CgroupLimits) -> Result<(), Error> {
    let v2 = groups.v1.is_empty();
    let cgroup = |controller| Cgroup {
        path: groups.controller_dir(controller).expect("the controller is required in every mode"),
        v2,
    };

    cgroup("cpu").limit_cpu(limits)?;
    cgroup("memory").limit_memory(limits)?;
    if v2 {
        cgroup("io").weigh_io(limits.cpu_milli)?;
    }
    cgroup("pids").limit_pids(limits.pids_max)
}

/// Limits the processes and threads of a cgroup and its descendants.
pub(super) fn limit_pids(path: &Path, max: u64) -> Result<(), Error> {
    // The controller is the same in both versions.
    Cgroup { path, v2: false }.limit_pids(max)
}

/// Sets the CPU and I/O weights of a v2 cgroup.
pub(super) fn set_v2_weights(path: &Path, cpu_milli: u64) -> Result<(), Error> {
    let cgroup = Cgroup { path, v2: true };
    cgroup.weigh_cpu(cpu_milli).and_then(|()| cgroup.weigh_io(cpu_milli))
}

/// Returns the CPU request that a v2 cgroup's weight stands for, or 0 if it has no weight.
pub(super) fn v2_cpu_milli(path: &Path) -> Result<u64, Error> {
    Ok(read_limit(path, "cpu.weight")?.unwrap_or(0).saturating_mul(MILLICORES_PER_WEIGHT))
}

/// The directory of a cgroup in one hierarchy.
struct Cgroup<'a> {
    path: &'a Path,
    v2: bool,
}

impl Cgroup<'_> {
    fn weigh_cpu(&self, cpu_milli: u64) -> Result<(), Error> {
        let shares = if self.v2 {
            (cpu_milli / MILLICORES_PER_WEIGHT).clamp(1, V2_WEIGHT_MAX)
        } else {
            // One core maps to the default of 1024 shares.
            (cpu_milli.saturating_mul(1024) / 1000).clamp(V1_SHARES_MIN, V1_SHARES_MAX)
        };
        self.check("cpu", self.controller(CpuController::new).set_shares(shares))
    }

    fn limit_cpu(&self, limits: &CgroupLimits) -> Result<(), Error> {
        self.weigh_cpu(limits.cpu_milli)?;

        let Some(max) = limits.cpu_max else { return Ok(()) };
        let quota =
            (max.saturating_mul(CPU_PERIOD_US) / 1000).clamp(*CPU_QUOTA_US.start(), *CPU_QUOTA_US.end());

        // Cgroup v1 rejects a quota above an ancestor's, which limits the task anyway.
        if !self.v2 && self.inherited_v1_quota()?.is_some_and(|inherited| inherited <= quota) {
            return Ok(());
        }

        let cpu = self.controller(CpuController::new);
        self.check("cpu", cpu.set_cfs_quota_and_period(Some(signed(quota)), Some(CPU_PERIOD_US)))
    }

    /// Returns the lowest CFS quota of the ancestors, in microseconds per [`CPU_PERIOD_US`].
    fn inherited_v1_quota(&self) -> Result<Option<u64>, Error> {
        let mut quotas = Vec::new();
        for group in self.path.ancestors().skip(1) {
            if let Some(quota) = read_limit(group, "cpu.cfs_quota_us")?
                && let Some(period) = read_limit(group, "cpu.cfs_period_us")?
            {
                quotas.extend(quota.saturating_mul(CPU_PERIOD_US).checked_div(period));
            }
        }
        Ok(quotas.into_iter().min())
    }

    fn limit_memory(&self, limits: &CgroupLimits) -> Result<(), Error> {
        if self.v2 {
            // Make an OOM kill terminate the whole task, so that it never keeps running with one of its
            // processes missing.
            self.write("memory", "memory.oom.group", 1)?;
        }

        let Some(bytes) = limits.memory_max.map(signed) else { return Ok(()) };
        let memory = self.controller(MemController::new);
        self.check("memory", memory.set_limit(bytes))?;

        // Cgroup v2 limits swap separately, while v1 limits the sum of memory and swap. The file does not
        // exist if swap accounting is disabled.
        let (file, swap) =
            if self.v2 { ("memory.swap.max", 0) } else { ("memory.memsw.limit_in_bytes", bytes) };
        self.if_supported(file, self.check("swap", memory.set_memswap_limit(swap)))
    }

    /// Sets the v2 I/O weight in proportion to the CPU weight, for both iocost and BFQ. A kernel may have neither.
    fn weigh_io(&self, cpu_milli: u64) -> Result<(), Error> {
        let weight = cpu_milli / MILLICORES_PER_WEIGHT;
        self.if_supported("io.weight", self.write("io", "io.weight", weight.clamp(1, V2_WEIGHT_MAX)))?;
        let bfq = self.controller(BlkIoController::new).set_weight(weight.clamp(1, BFQ_WEIGHT_MAX));
        self.if_supported("io.bfq.weight", self.check("io", bfq))
    }

    fn limit_pids(&self, max: u64) -> Result<(), Error> {
        let max = MaxValue::Value(signed(max));
        self.check("pids", self.controller(PidController::new).set_pid_max(max))
    }

    fn controller<C>(&self, new: fn(PathBuf, PathBuf, bool) -> C) -> C {
        // The second argument is the root of the cgroup mount. It can be empty, because the setters do not
        // use it.
        new(self.path.to_owned(), PathBuf::new(), self.v2)
    }

    /// Writes a file for which the library has no setter.
    fn write(&self, limit: &'static str, file: &str, value: u64) -> Result<(), Error> {
        fs::write(self.path.join(file), value.to_string()).map_err(|source| self.error(limit, source))
    }

    /// Ignores a failed write if the kernel does not provide `file`. Other failures are returned.
    fn if_supported(&self, file: &str, result: Result<(), Error>) -> Result<(), Error> {
        if result.is_err() && matches!(berth_durable::exists(self.path.join(file)), Ok(false)) {
            return Ok(());
        }
        result
    }

    fn check(&self, limit: &'static str, result: Result<(), LibraryError>) -> Result<(), Error> {
        result.map_err(|error| self.error(limit, to_io_error(error)))
    }

    fn error(&self, limit: &'static str, source: io::Error) -> Error {
        Error::Limit { limit, path: self.path.to_owned(), source }
    }
}

/// Reads a number from a control file. Returns `None` if the file is missing or says "unlimited".
pub(super) fn read_limit(dir: &Path, file: &str) -> Result<Option<u64>, Error> {
    Ok(read(dir, file)?.trim().parse().ok())
}

/// Reads a control file, which counts as empty if the kernel lacks it or the host hides it.
pub(super) fn read(dir: &Path, file: &str) -> Result<String, Error> {
    let path = dir.join(file);
    let text =
        fault::if_available(fs::read_to_string(&path)).map_err(|source| Error::Read { path, source })?;
    Ok(text.unwrap_or_default())
}

/// Converts a `cgroups-rs` error to an I/O error with the underlying errno, which the library shows only in
/// its `Debug` output.
fn to_io_error(error: LibraryError) -> io::Error {
    let errno = error.source().and_then(|source| source.downcast_ref::<io::Error>()?.raw_os_error());
    errno.map_or_else(|| io::Error::other(error), io::Error::from_raw_os_error)
}

/// Converts to `i64`, saturating instead of wrapping, because `cgroups-rs` treats a negative value as
/// "unlimited".
fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Enables the v2 controllers that tasks need for the children of `path`.
pub(super) fn enable_for_tasks(path: &Path) -> Result<(), Error> {
    enable_in_subtree(path, &REQUIRED_CONTROLLERS)?;

    // The kernel may lack the `io` controller, or the service manager may not have delegated it.
    let offered = read(path, "cgroup.controllers")?;
    if offered.split_whitespace().any(|controller| controller == "io")
        && let Err(error) = enable_in_subtree(path, &["io"])
        && fault::is_node_error(&error)
    {
        return Err(error);
    }
    Ok(())
}

/// Enables controllers for the children of `path`, unless they are already enabled.
fn enable_in_subtree(path: &Path, wanted: &[&str]) -> Result<(), Error> {
    let file = path.join("cgroup.subtree_control");
    let enabled = read(path, "cgroup.subtree_control")?;
    if wanted.iter().all(|wanted| enabled.split_whitespace().any(|controller| controller == *wanted)) {
        return Ok(());
    }

    let request = format!("+{}", wanted.join(" +"));
    fs::write(&file, request).map_err(|error| {
        let hint = if error.kind() == io::ErrorKind::ResourceBusy {
            "; move its processes to a child cgroup (in a systemd unit, set Delegate=yes and \
             DelegateSubgroup=)"
        } else {
            ""
        };
        Error::Enable { path: path.to_owned(), source: error, hint }
    })
}
