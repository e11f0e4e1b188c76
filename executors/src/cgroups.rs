//! Makes, limits and removes control groups.
//!
//! Tasks run in `<root>/attempts/<attempt name>`, and their shims in `<root>/shims`. [`berth_shim::cgroup`]
//! reads, freezes and kills groups, because shims do that too.
//!
//! With cgroup v2 a task has one group. With v1 it has one in each hierarchy that limits it, and on a hybrid machine
//! one more in the v2 tree, which lists its processes and kills them all at once.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use berth_shim::cgroup::CgroupSet;

pub use mounts::Mounts;
use mounts::NEEDED;
use pool::CgroupPool;

mod controllers;
mod mounts;
mod pool;
#[cfg(test)]
mod tests;

/// The directory of the tasks' groups, below the root group. It is not called `tasks`, because in cgroup v1
/// every group has a file of that name.
const TASKS: &str = "attempts";
/// The group of the shims.
const SHIMS: &str = "shims";

/// Which control groups a machine has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// cgroup v2 with its controllers.
    V2,
    /// cgroup v1 alone.
    V1,
    /// Controllers in v1, and a v2 tree without them beside it.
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

/// The limits of one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupLimits {
    /// Share of processor time in thousandths of a core; a weight against other groups.
    pub cpu_milli: u64,
    /// Thousandths of a core that cannot be exceeded even when processors are idle; `None` for no such limit.
    pub cpu_max: Option<u64>,
    /// The most bytes of memory, without swap on top. Beyond them the kernel kills. `None` for no limit.
    pub memory_max: Option<u64>,
    /// The most processes and threads.
    pub pids_max: u64,
}

/// Why an operation on a control group failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot make the control group {path}: {source}")]
    Create { path: PathBuf, source: io::Error },
    #[error("the control group {path} exists already")]
    Exists { path: PathBuf },
    #[error("cannot set the {limit} limit of the control group {path}: {source}")]
    Limit { limit: &'static str, path: PathBuf, source: io::Error },
    /// A directory could not be removed, for another reason than that it is in use.
    #[error("cannot remove the control group {path}: {source}")]
    Remove { path: PathBuf, source: io::Error },
    #[error("cannot list the control groups in {path}: {source}")]
    List { path: PathBuf, source: io::Error },
    /// This machine has no control groups that can be used; the text says what is missing.
    #[error("{0}")]
    Unavailable(String),
}

/// The control groups of an agent.
#[derive(Debug)]
pub struct Cgroups {
    mode: Mode,
    /// The agent's own group in each hierarchy.
    roots: CgroupSet,
    spares: Mutex<CgroupPool>,
}

/// Uses the control groups of this machine, below the group `root` (a path below the mount, such as `berth`).
/// Makes the groups above those of tasks.
///
/// # Errors
/// [`Error::Unavailable`] and others, in words for an operator.
pub fn detect(root: &str) -> Result<Cgroups, Error> {
    let mounts = Mounts::read()?;
    Cgroups::new(mounts.mode().map_err(Error::Unavailable)?, &mounts, root)
}

impl Cgroups {
    pub(crate) fn new(mode: Mode, mounts: &Mounts, root: &str) -> Result<Cgroups, Error> {
        let mut all = CgroupSet { unified: mounts.unified.clone(), v1: mounts.v1.clone() };
        all.v1.retain(|name, _| match mode {
            Mode::V2 => false,
            // The v2 tree is better at counting and freezing.
            Mode::Hybrid => NEEDED.contains(&name.as_str()),
            Mode::V1 => NEEDED.contains(&name.as_str()) || name == "cpuacct" || name == "freezer",
        });
        let roots = below(&all, Path::new(root.trim_start_matches('/')));
        for path in roots.paths().flat_map(|root| [root.join(TASKS), root.join(SHIMS)]) {
            fs::create_dir_all(&path).map_err(|source| Error::Create { path, source })?;
        }
        if let (Mode::V2, Some(mount), Some(root)) = (mode, &mounts.unified, &roots.unified) {
            let tasks = root.join(TASKS);
            let above: Vec<&Path> = tasks.ancestors().take_while(|path| path.starts_with(mount)).collect();
            for path in above.into_iter().rev() {
                controllers::hand_down(path, &NEEDED)?;
                if mounts.unified_controllers.iter().any(|offered| offered == "io") {
                    // A service manager may keep this one for itself.
                    let _ = controllers::hand_down(path, &["io"]);
                }
            }
        }
        let cgroups = Cgroups { mode, roots, spares: Mutex::default() };
        cgroups.remove_spares();
        Ok(cgroups)
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Makes the group of an attempt and sets its limits.
    ///
    /// # Errors
    /// [`Error::Exists`] when the attempt has a group already. Otherwise the kernel refused something, and
    /// nothing is left behind.
    pub fn create(&self, name: &str, limits: &GroupLimits) -> Result<CgroupSet, Error> {
        let groups = self.groups(name);
        // Controllers that are mounted together have one directory. The v2 group comes first, or the others would count as spares.
        let made = groups
            .unified
            .iter()
            .chain(BTreeSet::from_iter(groups.v1.values()))
            .try_for_each(|path| make(path));
        match made.and_then(|()| controllers::limit(&groups, limits)) {
            Ok(()) => Ok(groups),
            // The group belongs to something else and must not be touched.
            Err(error @ Error::Exists { .. }) => Err(error),
            Err(error) => {
                // The first error is the one to report.
                let _ = self.remove(name);
                Err(error)
            }
        }
    }

    /// The directories of an attempt's group, whether or not they exist.
    pub fn groups(&self, name: &str) -> CgroupSet {
        below(&self.roots, &Path::new(TASKS).join(name))
    }

    /// Removes the group of an attempt. A group that does not exist counts as removed. Returns false when the
    /// group is still in use: a dead process can stay in it for a moment, so try again later.
    ///
    /// # Errors
    /// The kernel refuses for another reason.
    pub fn remove(&self, name: &str) -> Result<bool, Error> {
        self.give_up(name);
        remove(&self.groups(name))
    }

    /// The attempts that have a group.
    ///
    /// # Errors
    /// The groups cannot be read.
    pub fn names(&self) -> Result<Vec<String>, Error> {
        // Each process of a task is in the v2 tree, if there is one. The other trees also have spares.
        let trees = self.roots.paths().take(if self.roots.unified.is_some() { 1 } else { usize::MAX });
        Ok(Vec::from_iter(names_in(trees)?))
    }

    /// The groups to which shims move to leave the agent's accounts of memory and processor time. With v1, service managers track processes
    /// in a hierarchy of their own, and a unit with `KillMode=process` leaves them alone.
    pub(crate) fn shim_groups(&self) -> Vec<PathBuf> {
        let roots = BTreeSet::from_iter(
            ["cpu", "memory"].into_iter().filter_map(|controller| self.roots.of(controller)),
        );
        roots.into_iter().map(|root| root.join(SHIMS)).collect()
    }

    /// A group of the v2 tree without limits, in which a process can start as a test; `None` when there is no
    /// such tree.
    pub(crate) fn trial_group(&self) -> Option<PathBuf> {
        self.roots.unified.as_ref().map(|root| root.join(SHIMS))
    }

    /// Locks the groups for one process, until the file is closed; `None` when another process holds the lock.
    pub(crate) fn lock(&self) -> Option<File> {
        let file = File::open(self.roots.of("cpu")?).ok()?;
        file.try_lock().ok().map(|()| file)
    }

    /// Removes the agent's own groups if they are empty.
    pub fn remove_root(&self) {
        for group in self.roots.paths().flat_map(|root| [root.join(TASKS), root.join(SHIMS), root.into()]) {
            // A group that is in use stays, and so do those above it.
            let _ = fs::remove_dir(group);
        }
    }
}

/// The names of the tasks' groups below these groups of an agent.
fn names_in<'a>(roots: impl Iterator<Item = &'a Path>) -> Result<BTreeSet<String>, Error> {
    let mut names = BTreeSet::new();
    for path in roots.map(|root| root.join(TASKS)) {
        let error = |source| Error::List { path: path.clone(), source };
        for entry in fs::read_dir(&path).map_err(error)? {
            let entry = entry.map_err(error)?;
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                names.extend(entry.file_name().into_string());
            }
        }
    }
    Ok(names)
}

fn below(groups: &CgroupSet, path: &Path) -> CgroupSet {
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

/// Makes a directory that must not exist yet.
fn make(path: &Path) -> Result<(), Error> {
    fs::create_dir(path).map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => Error::Exists { path: path.to_owned() },
        _ => Error::Create { path: path.to_owned(), source },
    })
}
