//! What the machine offers to tasks, as far as the agent can see.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;

use berth_executors::cgroups::Mounts;
use berth_executors::executor::Health;
use berth_types::encoding::level;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{ExecutorOffer, NodeFacts};
use berth_types::resources::{CPU, MEMORY, NamedResources};

use crate::disk::reserve::Reserve;
use crate::disk::space::{FREE_MIN, Space};

/// CPU that is reserved for the machine itself, in thousandths of a core.
const RESERVED_CPU: u64 = 100;
/// The least memory that is reserved for the machine itself, in bytes. Large machines reserve more.
const RESERVED_MEMORY: u64 = 256 << 20;
/// A control group v1 without a limit shows a number above this.
const NO_LIMIT: u64 = 1 << 60;

/// What a node offers to tasks, as far as its operator sets it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Capacity {
    /// Thousandths of a core; `None` for what the machine has, less the reserve.
    pub cpu_milli: Option<u64>,
    /// Bytes; `None` for what the machine has, less the reserve.
    pub memory: Option<u64>,
    /// Thousandths of a core that the machine keeps for itself; `None` for 100.
    pub reserved_cpu_milli: Option<u64>,
    /// Bytes that the machine keeps for itself; `None` for 5 % and at least 256 MiB.
    pub reserved_memory: Option<u64>,
    /// Other resources, in thousandths.
    pub others: NamedResources,
}

/// A directory that several nodes see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedDir {
    pub path: PathBuf,
    /// Nodes that give the same name see the same files.
    pub name: String,
}

#[derive(Debug, Clone)]
pub struct Inventory {
    /// What the operator sets. It replaces what the machine has.
    pub capacity: Capacity,
    /// The operator's own facts, such as `class`. They replace facts of the machine with the same name.
    pub attributes: BTreeMap<String, String>,
    /// The agent's own directory. When its disk is almost full, the node takes no new work.
    pub data_dir: PathBuf,
    /// The directory that holds the directories of runs.
    pub run_dirs: PathBuf,
    /// The name of the shared directory that holds `run_dirs`; `None` when only this node sees `run_dirs`.
    pub shared: Option<String>,
}

impl Inventory {
    /// Examines the machine, and adds the health of its executors.
    pub fn facts(&self, executors: impl Iterator<Item = (ExecutorKind, Health)>) -> NodeFacts {
        let executors = executors
            .map(|(kind, health)| {
                let offer = match health {
                    Health::Ready { detail, missing } => ExecutorOffer { ready: true, detail, missing },
                    Health::Unavailable { reason } => {
                        ExecutorOffer { ready: false, detail: reason, missing: BTreeSet::new() }
                    }
                };
                (kind, offer)
            })
            .collect();
        let mut attributes = machine();
        attributes.extend(self.attributes.clone());
        // An operator cannot replace these: the servers rely on them.
        attributes.insert(level::ATTRIBUTE.to_owned(), level::KNOWN.to_string());
        attributes.insert(level::VERSION_ATTRIBUTE.to_owned(), env!("CARGO_PKG_VERSION").to_owned());
        NodeFacts {
            capacity: self.offered(),
            attributes,
            executors,
            run_dirs: self.run_dirs.display().to_string(),
            shared: self.shared.clone(),
            trouble: shortage(&self.data_dir),
            over_budget: BTreeMap::new(),
        }
    }

    fn offered(&self) -> NamedResources {
        let reserved_cpu = self.capacity.reserved_cpu_milli.unwrap_or(RESERVED_CPU);
        let cpu = self.capacity.cpu_milli.unwrap_or_else(|| cpu_milli().saturating_sub(reserved_cpu));
        let memory = self.capacity.memory.unwrap_or_else(|| {
            let all = memory();
            all.saturating_sub(self.capacity.reserved_memory.unwrap_or(RESERVED_MEMORY.max(all / 20)))
        });
        let usual = [(CPU.to_owned(), cpu), (MEMORY.to_owned(), memory)];
        self.capacity.others.clone().into_iter().chain(usual).collect()
    }
}

/// Returns what the disk of a directory lacks, if it is almost full. The text has no amounts: whenever it
/// changes, the node is registered again.
pub(crate) fn shortage(dir: &Path) -> Option<String> {
    let space = Space::of(dir)?;
    // The reserve is there to be used, even if it is a small share of the disk.
    let free_min = if Reserve::of(dir).is_released() { FREE_MIN } else { space.free_min() };
    if space.free < free_min {
        return Some(format!("the disk of {} is almost full", dir.display()));
    }
    space.lacks_inodes().then(|| format!("the disk of {} has almost no inodes left", dir.display()))
}

/// The CPU that this process may use, in thousandths of a core: its affinity, within the quota of its control
/// group.
fn cpu_milli() -> u64 {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    u64::try_from(cores).unwrap_or(1).saturating_mul(1000)
}

/// The machine's memory in bytes, or the limit of this process's control group if that is lower.
fn memory() -> u64 {
    let total = read("/proc/meminfo").and_then(|text| mem_total(&text)).unwrap_or(0);
    own_limit().map_or(total, |limit| limit.min(total))
}

fn mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// The lowest memory limit of this process's control group and of the groups above it.
fn own_limit() -> Option<u64> {
    let mounts = Mounts::read().ok()?;
    let groups = read("/proc/self/cgroup")?;
    let v1 = mounts.v1.get("memory").map(|mount| (mount.clone(), "memory.limit_in_bytes"));
    let v2 = mounts.unified.clone().map(|mount| (mount, "memory.max"));
    let group = |controller: Option<&str>| {
        groups.lines().find_map(|line| {
            let mut parts = line.splitn(3, ':');
            let (_, controllers, path) = (parts.next()?, parts.next()?, parts.next()?);
            let fits = match controller {
                Some(name) => controllers.split(',').any(|controller| controller == name),
                None => controllers.is_empty(),
            };
            fits.then(|| path.trim_start_matches('/').to_owned())
        })
    };
    let v1 = v1.and_then(|(mount, file)| Some(limits_above(&mount, &group(Some("memory"))?, file)));
    let v2 = v2.and_then(|(mount, file)| Some(limits_above(&mount, &group(None)?, file)));
    v1.into_iter().chain(v2).flatten().min()
}

fn limits_above(mount: &Path, group: &str, file: &str) -> Option<u64> {
    let dir = mount.join(group);
    // In a container, this can be the path outside the container. Then the mount itself is the group.
    dir.ancestors()
        .take_while(|dir| dir.starts_with(mount))
        .filter_map(|dir| fs::read_to_string(dir.join(file)).ok()?.trim().parse().ok())
        .filter(|limit| *limit < NO_LIMIT)
        .min()
}

/// Facts of the machine itself.
fn machine() -> BTreeMap<String, String> {
    let line = |path: &str| read(path).map(|text| text.trim().to_owned());
    let cgroup_mode = Mounts::read().ok().and_then(|mounts| mounts.mode().ok()).map(|mode| mode.to_string());
    [
        ("arch", Some(std::env::consts::ARCH.to_owned())),
        ("os", Some(std::env::consts::OS.to_owned())),
        ("kernel.version", line("/proc/sys/kernel/osrelease")),
        ("hostname", line("/proc/sys/kernel/hostname")),
        ("cgroup.mode", Some(cgroup_mode.unwrap_or_else(|| "none".to_owned()))),
    ]
    .into_iter()
    .filter_map(|(key, value)| Some((key.to_owned(), value?)))
    .collect()
}

fn read(path: &str) -> Option<String> {
    fs::read_to_string(path).ok()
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
    fn the_machine_keeps_a_reserve_and_the_operator_decides_otherwise() {
        let facts = inventory().facts(std::iter::empty());
        let all = memory();
        assert!(all > 0);
        assert!(facts.capacity[MEMORY] <= all - (256 << 20));
        assert_eq!(facts.capacity[CPU] % 1000, 900);
        let capacity =
            Capacity { reserved_cpu_milli: Some(750), reserved_memory: Some(1 << 20), ..Capacity::default() };
        let facts = Inventory { capacity, ..inventory() }.facts(std::iter::empty());
        assert_eq!((facts.capacity[CPU] % 1000, facts.capacity[MEMORY]), (250, all - (1 << 20)));
        let capacity = Capacity {
            cpu_milli: Some(8_000),
            memory: Some(1 << 30),
            others: [("gpu".to_owned(), 2_000)].into(),
            ..Capacity::default()
        };
        let facts = Inventory { capacity, ..inventory() }.facts(std::iter::empty());
        assert_eq!((facts.capacity[CPU], facts.capacity[MEMORY]), (8_000, 1 << 30));
        assert_eq!(facts.capacity["gpu"], 2_000);
    }

    #[test]
    fn the_operators_attributes_win() {
        let facts = inventory().facts(std::iter::empty());
        assert_eq!(facts.attributes["class"], "db");
        assert_eq!(facts.attributes["os"], "mine");
        assert!(facts.attributes.contains_key("kernel.version"));
        assert!(facts.attributes.contains_key("cgroup.mode"));
    }

    #[test]
    fn an_operator_cannot_claim_a_level_for_the_agent() {
        let attributes = [(level::ATTRIBUTE.to_owned(), "99".to_owned())].into();
        assert_eq!(Inventory { attributes, ..inventory() }.facts(std::iter::empty()).level(), level::KNOWN);
    }

    #[test]
    fn an_executor_that_takes_no_work_says_why() {
        let health = Health::Unavailable { reason: "no engine".into() };
        let facts = inventory().facts([(ExecutorKind::Docker, health)].into_iter());
        let offer = &facts.executors[&ExecutorKind::Docker];
        assert_eq!((offer.ready, offer.detail.as_str()), (false, "no engine"));
    }

    #[test]
    fn what_is_missing_of_isolation_is_offered_with_the_executor() {
        let missing = BTreeSet::from([Isolation::PidNamespace]);
        let health = Health::Ready { detail: "cgroup v2".into(), missing: missing.clone() };
        let facts = inventory().facts([(ExecutorKind::Exec, health)].into_iter());
        assert_eq!(facts.executors[&ExecutorKind::Exec].missing, missing);
    }

    #[test]
    fn memory_is_read_in_kibibytes() {
        assert_eq!(mem_total("MemFree: 1 kB\nMemTotal:       2048 kB\n"), Some(2048 << 10));
    }
}
