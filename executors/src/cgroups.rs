//! Creates, limits and removes cgroups. See cgroups(7).
//!
//! Tasks run in `<root>/attempts/<slot name>`, or deeper (see `tenants`), and their shims in
//! `<root>/shims`. Reading, freezing and killing cgroups is in [`berth_shim::cgroup`], because shims need it too.
//!
//! With cgroup v2, a task has one cgroup. With v1, it has one per controller hierarchy. Hybrid hosts add one
//! in the v2 hierarchy, which is used to list the task's processes and kill them atomically.
//!
//! A slot is the set of cgroups and the sandbox in which the tasks of one run follow each other. A shim is
//! the process that supervises a slot's tasks.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use berth_shim::cgroup::CgroupSet;
use berth_shim::fault;

pub use mounts::Mounts;
use mounts::REQUIRED_CONTROLLERS;
pub use nesting::nest_in_container;
use tenants::TenantGroups;

pub mod containers;
mod controllers;
mod mounts;
mod nesting;
mod tenants;
#[cfg(test)]
mod tests;

/// Parent of the task cgroups, under the root cgroup. It cannot be called `tasks`, because every v1 cgroup
/// has a file of that name.
const TASKS: &str = "attempts";
/// The cgroup that contains the shims.
const SHIMS: &str = "shims";

/// The cgroup layout of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Only cgroup v2 is used.
    V2,
    /// Only cgroup v1 is mounted.
    V1,
    /// The controllers are in v1, and a v2 hierarchy without controllers is also mounted.
    Hybrid,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Mode::V2 => "v2",
            Mode::V1 => "v1",
            Mode::Hybrid => "hybrid",
        })
    }
}

/// Resource limits of a cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CgroupLimits {
    /// CPU weight relative to other cgroups, in millicores.
    pub cpu_milli: u64,
    /// Hard CPU limit in millicores, enforced even if CPUs are idle. `None` is unlimited.
    pub cpu_max: Option<u64>,
    /// Memory limit in bytes, with no additional swap. Exceeding it triggers an OOM kill. `None` is
    /// unlimited.
    pub memory_max: Option<u64>,
    /// Maximum number of processes and threads.
    pub pids_max: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot create cgroup {path}: {source}")]
    Create { path: PathBuf, source: io::Error },
    #[error("cgroup {path} already exists")]
    Exists { path: PathBuf },
    #[error("cannot set the {limit} limit of cgroup {path}: {source}")]
    Limit { limit: &'static str, path: PathBuf, source: io::Error },
    /// Removal failed with an error other than `EBUSY`.
    #[error("cannot remove cgroup {path}: {source}")]
    Remove { path: PathBuf, source: io::Error },
    #[error("cannot read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot enable cgroup controllers in {path}: {source}{hint}")]
    Enable { path: PathBuf, source: io::Error, hint: &'static str },
    #[error("cannot move the container's processes to cgroup {path}: {source}")]
    Move { path: PathBuf, source: io::Error },
    #[error("cannot list cgroups in {path}: {source}")]
    List { path: PathBuf, source: io::Error },
    /// `systemctl` could not set the limit of a slice.
    #[error(transparent)]
    Systemctl(crate::networks::Error),
    /// The host has no usable cgroups. The message explains what is missing.
    #[error("{0}")]
    Unavailable(String),
}

/// The cgroups managed by an agent.
#[derive(Debug)]
pub struct Cgroups {
    mode: Mode,
    /// The agent's root cgroup in each hierarchy.
    roots: CgroupSet,
    tenants: TenantGroups,
}

/// Detects the host's cgroup layout and creates the parent cgroups under `root`, a path relative to the mount
/// point such as `berth`. After [`nest_in_container`], it is relative to the container's cgroup.
///
/// # Errors
/// Returns [`Error::Unavailable`] if the host has no usable cgroups. All messages are written for operators.
pub fn detect(root: &str) -> Result<Cgroups, Error> {
    let mounts = Mounts::read()?;
    let mode = mounts.mode().map_err(Error::Unavailable)?;
    Cgroups::new(mode, &mounts, &nesting::resolve(root, mode)?.to_string_lossy())
}

/// Moves a process that outlives the agent to the shims' cgroup under `root`, wherever that cgroup exists.
pub fn move_to_shims(root: &str, pid: u32) {
    let Ok(mounts) = fault::retry_briefly(Mounts::read) else { return };
    let Ok(mode) = mounts.mode() else { return };
    let Ok(root) = fault::retry_briefly(|| nesting::resolve(root, mode)) else { return };

    for mount in mounts.unified.iter().chain(mounts.v1.values()) {
        let procs = mount.join(&root).join(SHIMS).join("cgroup.procs");
        if let Err(error) = fault::retry_briefly(|| fs::write(&procs, pid.to_string()))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::debug!(file = %procs.display(), %error, "cannot move a process to the shims' cgroup");
        }
    }
}

impl Cgroups {
    pub(crate) fn new(mode: Mode, mounts: &Mounts, root: &str) -> Result<Cgroups, Error> {
        let mut all = CgroupSet { unified: mounts.unified.clone(), v1: mounts.v1.clone() };
        all.v1.retain(|name, _| match mode {
            Mode::V2 => false,
            // Prefer the v2 hierarchy for accounting and freezing.
            Mode::Hybrid => REQUIRED_CONTROLLERS.contains(&name.as_str()),
            Mode::V1 => {
                REQUIRED_CONTROLLERS.contains(&name.as_str()) || name == "cpuacct" || name == "freezer"
            }
        });

        let roots = join_all(&all, Path::new(root.trim_start_matches('/')));
        for path in roots.paths().flat_map(|root| [root.join(TASKS), root.join(SHIMS)]) {
            fs::create_dir_all(&path).map_err(|source| Error::Create { path, source })?;
        }

        // In v2, every ancestor must enable a controller, from the top down.
        if mode == Mode::V2
            && let Some(mount) = &mounts.unified
            && let Some(root) = &roots.unified
        {
            let tasks = root.join(TASKS);
            let ancestors: Vec<&Path> =
                tasks.ancestors().take_while(|path| path.starts_with(mount)).collect();
            ancestors.into_iter().rev().try_for_each(controllers::enable_for_tasks)?;
        }

        let pids = roots.controller_dir("pids").expect("the controller is required in every mode");
        let tenants = TenantGroups::new(pids.join(TASKS), mode == Mode::V2)?;
        Ok(Cgroups { mode, roots, tenants })
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Makes the cgroup that is created next for a slot count toward its tenant's limit on processes.
    ///
    /// # Errors
    /// Returns an error if the tenant's cgroup cannot be created.
    pub fn assign_tenant(&self, name: &str, tenant: &str, limits: &CgroupLimits) -> Result<(), Error> {
        self.tenants.add(name, tenant, limits.cpu_milli)
    }

    /// Creates a slot's cgroup and sets its limits.
    ///
    /// # Errors
    /// Returns [`Error::Exists`] if the slot already has a cgroup. After any other error, the partially
    /// created cgroup is removed.
    pub fn create(&self, name: &str, limits: &CgroupLimits) -> Result<CgroupSet, Error> {
        let groups = self.groups(name);
        // Controllers that are mounted together share a directory, so deduplicate the paths.
        let created = groups
            .unified
            .iter()
            .chain(BTreeSet::from_iter(groups.v1.values()))
            .try_for_each(|path| create_dir(path));

        match created.and_then(|()| controllers::limit(&groups, limits)) {
            Ok(()) => Ok(groups),
            // Do not remove a cgroup that already existed, because this call did not create it.
            Err(error @ Error::Exists { .. }) => Err(error),
            Err(error) => {
                // Ignore cleanup errors, so that the original error is reported.
                let _ = self.remove(name);
                Err(error)
            }
        }
    }

    /// Returns the paths of a slot's cgroup, which need not exist.
    pub fn groups(&self, name: &str) -> CgroupSet {
        let mut groups = join_all(&self.roots, &Path::new(TASKS).join(name));

        // Only the hierarchy with the `pids` controller has a level for tenants. There, the path is
        // `attempts/@TENANT/NAME` instead of `attempts/NAME`.
        if let Some(tenant) = self.tenants.find(name) {
            let paths = groups.unified.iter_mut().chain(groups.v1.values_mut());
            for path in paths.filter(|path| path.parent() == Some(self.tenants.parent())) {
                *path = tenant.join(name);
            }
        }
        groups
    }

    /// Removes a slot's cgroup if it exists. Returns `false` if it is still busy. A dead process can
    /// linger in it briefly, so the caller should retry.
    ///
    /// # Errors
    /// Returns any error other than `ENOENT` or `EBUSY`.
    pub fn remove(&self, name: &str) -> Result<bool, Error> {
        let is_removed = remove(&self.groups(name))?;
        if is_removed {
            self.tenants.remove(name);
        }
        Ok(is_removed)
    }

    /// Lists the slots that have a cgroup.
    ///
    /// # Errors
    /// Returns an error if the cgroup directories cannot be read.
    pub fn names(&self) -> Result<Vec<String>, Error> {
        names_in(self.roots.paths()).map(Vec::from_iter)
    }

    /// Returns the cgroups that shims join so that their memory and CPU usage is not charged to the agent.
    ///
    /// With cgroup v1, service managers track processes in a separate hierarchy, and a unit with
    /// `KillMode=process` does not kill the shims.
    pub(crate) fn shim_groups(&self) -> Vec<PathBuf> {
        let roots = BTreeSet::from_iter(
            ["cpu", "memory"].into_iter().filter_map(|controller| self.roots.controller_dir(controller)),
        );
        roots.into_iter().map(|root| root.join(SHIMS)).collect()
    }

    /// Returns a v2 cgroup without limits in which to start feature probe processes, or `None` if there is no
    /// v2 hierarchy.
    pub(crate) fn probe_cgroup(&self) -> Option<PathBuf> {
        self.roots.unified.as_ref().map(|root| root.join(SHIMS))
    }

    /// Takes an exclusive lock on the cgroups, held until the file is closed. Returns `None` if another
    /// process holds it.
    pub(crate) fn lock(&self) -> io::Result<Option<File>> {
        let Some(dir) = self.roots.controller_dir("cpu") else { return Ok(None) };
        let Some(file) = fault::if_available(File::open(dir))? else { return Ok(None) };
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Removes the agent's root cgroups if they are empty.
    pub fn remove_root(&self) {
        let own = self.roots.paths().flat_map(|root| [root.join(TASKS), root.join(SHIMS), root.into()]);
        for group in self.tenants.groups().into_iter().flatten().chain(own) {
            // A busy cgroup is left in place, along with its ancestors.
            let _ = fs::remove_dir(group);
        }
    }
}

/// Lists the task cgroups under the given root cgroups.
fn names_in<'a>(roots: impl Iterator<Item = &'a Path>) -> Result<BTreeSet<String>, Error> {
    let mut names = BTreeSet::new();
    let mut parents: Vec<PathBuf> = roots.map(|root| root.join(TASKS)).collect();
    while let Some(path) = parents.pop() {
        let error = |source| Error::List { path: path.clone(), source };
        let entries = match fs::read_dir(&path) {
            // A tenant's last task has just finished.
            Err(source) if source.kind() == io::ErrorKind::NotFound && !path.ends_with(TASKS) => continue,
            entries => entries.map_err(error)?,
        };

        for entry in entries {
            let entry = entry.map_err(error)?;
            if !entry.file_type().map_err(error)?.is_dir() {
                continue;
            }

            let Ok(name) = entry.file_name().into_string() else { continue };
            if name.starts_with(tenants::PREFIX) {
                parents.push(entry.path());
            } else {
                names.insert(name);
            }
        }
    }
    Ok(names)
}

fn join_all(groups: &CgroupSet, path: &Path) -> CgroupSet {
    CgroupSet {
        unified: groups.unified.as_ref().map(|group| group.join(path)),
        v1: groups.v1.iter().map(|(controller, group)| (controller.clone(), group.join(path))).collect(),
    }
}

fn remove(groups: &CgroupSet) -> Result<bool, Error> {
    let mut removed = true;
    for path in groups.paths() {
        match fs::remove_dir(path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => removed = false,
            Err(source) => return Err(Error::Remove { path: path.to_owned(), source }),
        }
    }
    Ok(removed)
}

/// Creates a cgroup directory, failing if it exists.
fn create_dir(path: &Path) -> Result<(), Error> {
    fs::create_dir(path).map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => Error::Exists { path: path.to_owned() },
        _ => Error::Create { path: path.to_owned(), source },
    })
}
