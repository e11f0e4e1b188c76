//! Host fingerprinting: detects the capacity and attributes that the node advertises.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io, thread};

use berth_executors::cgroups::Mounts;
use berth_executors::executor::Health;
use berth_shim::fault;
use berth_types::encoding::level;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{ExecutorStatus, NodeFacts};
use berth_types::resources::{CPU, MEMORY, NamedResources};

use crate::disk::reserve::Reserve;
use crate::disk::space::{FREE_MIN, Space};

/// CPU reserved for the host, in millicores.
const RESERVED_CPU: u64 = 100;
/// Minimum memory reserved for the host, in bytes. Large hosts reserve more.
const RESERVED_MEMORY: u64 = 256 << 20;
/// Cgroup v1 reports a value above this when no limit is set.
const NO_LIMIT: u64 = 1 << 60;

/// Operator overrides for the node's allocatable resources.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Capacity {
    /// Allocatable CPU in millicores. `None` means the detected amount minus what is reserved for the host.
    pub cpu_milli: Option<u64>,
    /// Allocatable memory in bytes. `None` means the detected amount minus what is reserved for the host.
    pub memory: Option<u64>,
    /// Millicores reserved for the host. `None` means 100.
    pub reserved_cpu_milli: Option<u64>,
    /// Memory reserved for the host, in bytes. `None` means 5% of total memory, but at least 256 MiB.
    pub reserved_memory: Option<u64>,
    /// Amounts of other named resources, in thousandths of a unit.
    pub others: NamedResources,
}

impl Capacity {
    /// Returns the memory that is reserved for the host, as configured or by default.
    ///
    /// # Errors
    /// Fails if the host's memory cannot be read.
    pub fn reserved_memory_bytes(&self) -> io::Result<u64> {
        self.reserved_memory.map_or_else(|| Ok(RESERVED_MEMORY.max(memory()? / 20)), Ok)
    }
}

/// A directory shared by several nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedDir {
    pub path: PathBuf,
    /// Identifies the directory across nodes. Nodes that use the same name must see the same files.
    pub name: String,
}

#[derive(Debug, Clone)]
pub struct Inventory {
    /// Operator overrides for the detected capacity.
    pub capacity: Capacity,
    /// Operator-defined attributes, such as `class`. They override detected attributes of the same name.
    pub attributes: BTreeMap<String, String>,
    /// The agent's data directory. The node accepts no new work while its disk is almost full.
    pub data_dir: PathBuf,
    /// The parent of all run directories.
    pub run_dirs: PathBuf,
    /// The name of the shared directory that contains `run_dirs`, or `None` if `run_dirs` is local.
    pub shared: Option<String>,
}

impl Inventory {
    /// Inspects the host and returns the node's capacity, attributes and executor health.
    ///
    /// # Errors
    /// Fails after a node error. What the host lacks or denies is left out.
    pub fn facts(&self, executors: impl Iterator<Item = (ExecutorKind, Health)>) -> io::Result<NodeFacts> {
        let executors = executors
            .map(|(kind, health)| {
                let offer = match health {
                    Health::Ready { detail, missing } => ExecutorStatus { ready: true, detail, missing },
                    Health::Unavailable { reason } => {
                        ExecutorStatus { ready: false, detail: reason, missing: BTreeSet::new() }
                    }
                };
                (kind, offer)
            })
            .collect();

        let mut attributes = host_attributes()?;
        attributes.extend(self.attributes.clone());
        // Set these attributes last, so that an operator cannot override them. The servers rely on them.
        attributes.insert(level::ATTRIBUTE.to_owned(), level::MAX_SUPPORTED.to_string());
        attributes.insert(level::VERSION_ATTRIBUTE.to_owned(), env!("CARGO_PKG_VERSION").to_owned());

        Ok(NodeFacts {
            capacity: self.allocatable()?,
            attributes,
            executors,
            run_dirs: self.run_dirs.display().to_string(),
            shared: self.shared.clone(),
            unhealthy: disk_shortage(&self.data_dir)?,
            shutting_down: false,
            over_disk_quota: BTreeMap::new(),
            tenants: BTreeSet::new(),
        })
    }

    fn allocatable(&self) -> io::Result<NamedResources> {
        let reserved_cpu = self.capacity.reserved_cpu_milli.unwrap_or(RESERVED_CPU);
        let cpu = match self.capacity.cpu_milli {
            Some(configured) => configured,
            None => cpu_milli()?.saturating_sub(reserved_cpu),
        };
        let memory = match self.capacity.memory {
            Some(configured) => configured,
            None => memory()?.saturating_sub(self.capacity.reserved_memory_bytes()?),
        };

        let builtin = [(CPU.to_owned(), cpu), (MEMORY.to_owned(), memory)];
        Ok(self.capacity.others.clone().into_iter().chain(builtin).collect())
    }
}

/// Returns a message if the disk that contains `dir` is almost out of space or inodes. The message omits
/// amounts, because the node re-registers whenever the message changes.
pub(crate) fn disk_shortage(dir: &Path) -> io::Result<Option<String>> {
    let Some(space) = Space::read(dir)? else { return Ok(None) };

    // After the emergency disk reserve is released, lower the threshold so that tasks can use that space even
    // if it is only a small fraction of the disk.
    let free_min = if Reserve::new(dir).is_released()? { FREE_MIN } else { space.free_min() };
    if space.free < free_min {
        return Ok(Some(format!("the disk that holds {} is almost full", dir.display())));
    }
    Ok(space
        .lacks_inodes()
        .then(|| format!("the disk that holds {} has almost no inodes left", dir.display())))
}

/// Returns the millicores available to this process, given its CPU affinity and cgroup quota.
fn cpu_milli() -> io::Result<u64> {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    if cores > 1 {
        return Ok(u64::try_from(cores).unwrap_or(1).saturating_mul(1000));
    }

    // The standard library rounds a quota down to whole cores, but never below one.
    let mut millicores: u64 = 1000;
    for dir in own_cgroups("cpu")? {
        millicores = millicores.min(cpu_quota(&dir)?.unwrap_or(u64::MAX));
    }
    Ok(millicores)
}

/// Returns the CPU quota of a v1 or v2 cgroup in millicores, or `None` if it has none.
fn cpu_quota(dir: &Path) -> io::Result<Option<u64>> {
    let mut text = String::new();
    for file in ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"] {
        text += &read(dir.join(file))?.unwrap_or_default();
    }

    // Either version gives the quota and then the period. An unlimited quota is `max` or -1.
    let mut numbers = text.split_whitespace().map(str::parse::<u64>);
    let (Some(Ok(quota)), Some(Ok(period))) = (numbers.next(), numbers.next()) else { return Ok(None) };
    Ok(quota.saturating_mul(1000).checked_div(period))
}

/// Returns the host's memory in bytes, or this process's cgroup limit if that is lower.
fn memory() -> io::Result<u64> {
    let total = read("/proc/meminfo")?.and_then(|text| mem_total(&text)).unwrap_or(0);
    Ok(cgroup_memory_limit()?.map_or(total, |limit| limit.min(total)))
}

fn mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors.
fn cgroup_memory_limit() -> io::Result<Option<u64>> {
    let mut limits: Vec<u64> = Vec::new();
    for dir in own_cgroups("memory")? {
        for file in ["memory.max", "memory.limit_in_bytes"] {
            limits.extend(read(dir.join(file))?.and_then(|text| text.trim().parse::<u64>().ok()));
        }
    }
    Ok(limits.into_iter().filter(|limit| *limit < NO_LIMIT).min())
}

/// Returns the directories of this process's cgroup and its ancestors, in the hierarchy that has `controller`.
fn own_cgroups(controller: &str) -> io::Result<Vec<PathBuf>> {
    let (Some(mounts), Some(groups)) = (mounts()?, read("/proc/self/cgroup")?) else { return Ok(Vec::new()) };
    let (mount, group) = match mounts.v1.get(controller) {
        Some(mount) => (Some(mount), find_cgroup(&groups, Some(controller))),
        None => (mounts.unified.as_ref(), find_cgroup(&groups, None)),
    };
    let (Some(mount), Some(group)) = (mount, group) else { return Ok(Vec::new()) };

    // Inside a container, `group` may be the cgroup's path on the host. In that case, the mount point itself is
    // our cgroup.
    let own = mount.join(group);
    Ok(own.ancestors().take_while(|dir| dir.starts_with(mount)).map(Path::to_path_buf).collect())
}

/// Returns the relative path of the cgroup for a v1 `controller`, or for `None`, that in the v2 hierarchy.
/// `groups` has lines of the form `ID:CONTROLLERS:PATH`; see cgroups(7).
fn find_cgroup<'a>(groups: &'a str, controller: Option<&str>) -> Option<&'a str> {
    for line in groups.lines() {
        let Some((_id, rest)) = line.split_once(':') else { continue };
        let Some((controllers, path)) = rest.split_once(':') else { continue };

        let is_match = match controller {
            Some(name) => controllers.split(',').any(|listed| listed == name),
            None => controllers.is_empty(),
        };
        if is_match {
            return Some(path.trim_start_matches('/'));
        }
    }
    None
}

fn host_attributes() -> io::Result<BTreeMap<String, String>> {
    let line = |path: &str| read(path).map(|text| text.map(|text| text.trim().to_owned()));
    let cgroup_mode = mounts()?.and_then(|mounts| mounts.mode().ok()).map(|mode| mode.to_string());

    let attributes = [
        ("arch", Some(std::env::consts::ARCH.to_owned())),
        ("os", Some(std::env::consts::OS.to_owned())),
        ("kernel.version", line("/proc/sys/kernel/osrelease")?),
        ("hostname", line("/proc/sys/kernel/hostname")?),
        ("cgroup.mode", Some(cgroup_mode.unwrap_or_else(|| "none".to_owned()))),
    ];
    Ok(attributes.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect())
}

fn mounts() -> io::Result<Option<Mounts>> {
    fault::if_available(Mounts::read().map_err(io::Error::other))
}

fn read(path: impl AsRef<Path>) -> io::Result<Option<String>> {
    let path = path.as_ref();
    fault::if_available(fs::read_to_string(path))
        .map_err(|error| fault::with_context(format!("cannot read {}", path.display()), error))
}

#[cfg(test)]
mod tests {
    use berth_types::model::Isolation;

    use super::*;

    fn inventory() -> Inventory {
        Inventory {
            data_dir: "/nowhere".into(),
            capacity: Capacity::default(),
            attributes: [("class".to_owned(), "db".to_owned()), ("os".to_owned(), "mine".to_owned())].into(),
            run_dirs: "/data/runs".into(),
            shared: None,
        }
    }

    #[test]
    fn reserves_host_resources_unless_overridden() {
        let facts = inventory().facts(std::iter::empty()).unwrap();
        let all = memory().unwrap();
        assert!(all > 0);
        assert!(facts.capacity[MEMORY] <= all - (256 << 20));
        assert_eq!(facts.capacity[CPU] % 1000, 900);

        let capacity =
            Capacity { reserved_cpu_milli: Some(750), reserved_memory: Some(1 << 20), ..Capacity::default() };
        let facts = Inventory { capacity, ..inventory() }.facts(std::iter::empty()).unwrap();
        assert_eq!((facts.capacity[CPU] % 1000, facts.capacity[MEMORY]), (250, all - (1 << 20)));

        let capacity = Capacity {
            cpu_milli: Some(8_000),
            memory: Some(1 << 30),
            others: [("gpu".to_owned(), 2_000)].into(),
            ..Capacity::default()
        };
        let facts = Inventory { capacity, ..inventory() }.facts(std::iter::empty()).unwrap();
        assert_eq!((facts.capacity[CPU], facts.capacity[MEMORY]), (8_000, 1 << 30));
        assert_eq!(facts.capacity["gpu"], 2_000);
    }

    #[test]
    fn operator_attributes_take_precedence() {
        let facts = inventory().facts(std::iter::empty()).unwrap();
        assert_eq!(facts.attributes["class"], "db");
        assert_eq!(facts.attributes["os"], "mine");
        assert!(facts.attributes.contains_key("kernel.version"));
        assert!(facts.attributes.contains_key("cgroup.mode"));
    }

    #[test]
    fn operator_cannot_override_feature_level() {
        let attributes = [(level::ATTRIBUTE.to_owned(), "99".to_owned())].into();
        assert_eq!(
            Inventory { attributes, ..inventory() }.facts(std::iter::empty()).unwrap().level(),
            level::MAX_SUPPORTED
        );
    }

    #[test]
    fn unavailable_executor_reports_reason() {
        let health = Health::Unavailable { reason: "no engine".into() };
        let facts = inventory().facts([(ExecutorKind::Container, health)].into_iter()).unwrap();
        let offer = &facts.executors[&ExecutorKind::Container];
        assert_eq!((offer.ready, offer.detail.as_str()), (false, "no engine"));
    }

    #[test]
    fn executor_reports_missing_isolation() {
        let missing = BTreeSet::from([Isolation::PidNamespace]);
        let health = Health::Ready { detail: "cgroup v2".into(), missing: missing.clone() };
        let facts = inventory().facts([(ExecutorKind::Exec, health)].into_iter()).unwrap();
        assert_eq!(facts.executors[&ExecutorKind::Exec].missing, missing);
    }

    #[test]
    fn reads_the_cpu_quota_of_either_cgroup_version() {
        let period = ("cpu.cfs_period_us", "100000\n");
        for (files, expected) in [
            (vec![("cpu.max", "50000 100000\n")], Some(500)),
            (vec![("cpu.max", "max 100000\n")], None),
            (vec![("cpu.cfs_quota_us", "25000\n"), period], Some(250)),
            (vec![("cpu.cfs_quota_us", "-1\n"), period], None),
            (Vec::new(), None),
        ] {
            let dir = tempfile::tempdir().unwrap();
            for (name, text) in &files {
                fs::write(dir.path().join(name), text).unwrap();
            }
            assert_eq!(cpu_quota(dir.path()).unwrap(), expected, "{files:?}");
        }
    }

    #[test]
    fn parses_mem_total_as_kibibytes() {
        assert_eq!(mem_total("MemFree: 1 kB\nMemTotal:       2048 kB\n"), Some(2048 << 10));
    }
}
