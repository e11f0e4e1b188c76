//! One cgroup per tenant, which limits the processes of all its tasks together (`docs/design/agent.md#shares-of-a-node`).
//!
//! ```text
//! attempts/                 three quarters of the host's PIDs; the rest is for the agent and the host
//!   @<tenant>/              half of the host's PIDs
//!     <attempt name>/       the task's `resources.processes`
//!     @<tenant>--<child>/   three quarters of the level above
//! ```
//! Only the hierarchy with the `pids` controller has this level. With cgroup v2, that hierarchy also divides CPU
//! time and I/O, so a tenant's weight is kept at the sum of its tasks' weights.
//!
//! The limit keeps one tenant from exhausting the host's PIDs with many tasks. The weight keeps the extra
//! level from changing the division of CPU time: a tenant with three one-core tasks has the weight 300, so
//! each gets as much as the single one-core task of another tenant.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use super::controllers::{self, read_limit};
use super::{Error, create_dir};

/// Name prefix of a tenant's cgroup. No attempt name starts with it.
pub(super) const PREFIX: &str = "@";
/// The kernel's default for `kernel.pid_max`, assumed if no limit can be read.
const DEFAULT_PID_MAX: u64 = 32_768;

/// The tenants' cgroups. Each exists while it contains an attempt's cgroup.
#[derive(Debug)]
pub(super) struct TenantGroups {
    /// The parent of the tenants' cgroups.
    parent: PathBuf,
    is_v2: bool,
    /// Maximum number of processes and threads per tenant.
    pids_max: u64,
    /// The attempts in the tenants' cgroups, by name. The directories are the source of truth, because they
    /// outlive the agent.
    members: Mutex<HashMap<String, Member>>,
}

#[derive(Debug)]
struct Member {
    /// The tenant's cgroup.
    group: PathBuf,
    cpu_milli: u64,
}

impl TenantGroups {
    /// Limits the processes under `parent`, the cgroup of all tasks.
    pub(super) fn new(parent: PathBuf, is_v2: bool) -> Result<TenantGroups, Error> {
        let mut pids = host_pids()?;
        for group in parent.ancestors().skip(1) {
            pids = pids.min(read_limit(group, "pids.max")?.unwrap_or(u64::MAX));
        }
        let pids_of_all_tasks = pids / 4 * 3;
        let pids_per_tenant = pids / 2;
        controllers::limit_pids(&parent, pids_of_all_tasks)?;

        let groups = TenantGroups { parent, is_v2, pids_max: pids_per_tenant, members: Mutex::default() };
        groups.discover(&mut groups.members())?;
        Ok(groups)
    }

    pub(super) fn parent(&self) -> &Path {
        &self.parent
    }

    /// Records that an attempt belongs to `tenant`, and creates the tenant's cgroup if necessary.
    pub(super) fn add(&self, name: &str, tenant: &str, cpu_milli: u64) -> Result<(), Error> {
        let mut members = self.members();
        let mut group = self.parent.clone();
        for (level, pids_max) in berth_shares::fixed_limits(tenant, self.pids_max) {
            group.push(format!("{PREFIX}{level}"));
            // An existing cgroup may be left from an interrupted setup. Only one that has members is known to
            // have its limit.
            let is_configured = match create_dir(&group) {
                Ok(()) => false,
                Err(Error::Exists { .. }) => members.values().any(|member| member.group.starts_with(&group)),
                Err(error) => return Err(error),
            };
            if !is_configured {
                controllers::limit_pids(&group, pids_max)?;
                if self.is_v2 {
                    controllers::enable_for_tasks(&group)?;
                }
            }
        }

        members.insert(name.to_owned(), Member { group: group.clone(), cpu_milli });
        self.update(&members, &group);
        Ok(())
    }

    /// Returns the cgroup of an attempt's tenant, or `None` if the attempt is in none.
    pub(super) fn find(&self, name: &str) -> Option<PathBuf> {
        let mut members = self.members();
        // The cgroups of this agent and of its predecessors are known already, so an error hides at most those that
        // another process has created since.
        let is_in = |group: &PathBuf| matches!(berth_durable::exists(group.join(name)), Ok(true));
        if !members.contains_key(name)
            && self.groups().is_ok_and(|groups| groups.iter().any(is_in))
            && let Err(error) = self.discover(&mut members)
        {
            tracing::warn!(%error, "cannot list the tenants' cgroups");
        }
        members.get(name).map(|member| member.group.clone())
    }

    /// Records that an attempt's cgroup is gone.
    pub(super) fn remove(&self, name: &str) {
        let mut members = self.members();
        if let Some(member) = members.remove(name) {
            self.update(&members, &member.group);
        }
    }

    /// Lists the tenants' cgroups, each after those that it contains.
    pub(super) fn groups(&self) -> Result<Vec<PathBuf>, Error> {
        groups_below(&self.parent)
    }

    /// Adjusts a tenant's weight to its attempts, or removes its cgroup if it has none. Errors are ignored,
    /// because neither affects a limit.
    fn update(&self, members: &HashMap<String, Member>, group: &Path) {
        for group in group.ancestors().take_while(|group| *group != self.parent.as_path()) {
            let own = members.values().filter(|member| member.group.starts_with(group));
            let Some(cpu_milli) = own.map(|member| member.cpu_milli).reduce(u64::saturating_add) else {
                let _ = fs::remove_dir(group);
                continue;
            };

            if self.is_v2 {
                let _ = controllers::set_v2_weights(group, cpu_milli);
            }
        }
    }

    /// Adds the attempts whose cgroups another process created, such as the previous agent.
    fn discover(&self, members: &mut HashMap<String, Member>) -> Result<(), Error> {
        for group in self.groups()? {
            for attempt in subdirs(&group)?.into_iter().filter(|entry| !is_tenant(entry)) {
                let name = attempt.file_name().to_string_lossy().into_owned();
                let cpu_milli = controllers::v2_cpu_milli(&attempt.path())?;
                members.entry(name).or_insert_with(|| Member { group: group.clone(), cpu_milli });
            }
        }
        Ok(())
    }

    fn members(&self) -> MutexGuard<'_, HashMap<String, Member>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns how many processes and threads the kernel allows.
pub(super) fn host_pids() -> Result<u64, Error> {
    let read = |file| read_limit(Path::new("/proc/sys/kernel"), file);
    Ok(read("pid_max")?.into_iter().chain(read("threads-max")?).min().unwrap_or(DEFAULT_PID_MAX))
}

fn groups_below(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut groups = Vec::new();
    for entry in subdirs(dir)?.into_iter().filter(is_tenant) {
        groups.extend(groups_below(&entry.path())?);
        groups.push(entry.path());
    }
    Ok(groups)
}

fn is_tenant(entry: &fs::DirEntry) -> bool {
    entry.file_name().to_string_lossy().starts_with(PREFIX)
}

fn subdirs(dir: &Path) -> Result<Vec<fs::DirEntry>, Error> {
    let list = || -> io::Result<_> {
        let mut dirs = Vec::new();
        for entry in berth_durable::if_exists(fs::read_dir(dir))?.into_iter().flatten() {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                dirs.push(entry);
            }
        }
        Ok(dirs)
    };
    list().map_err(|source| Error::List { path: dir.to_owned(), source })
}
