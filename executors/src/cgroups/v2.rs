//! cgroup v2: one group for each task.

use std::fs;
use std::path::{Path, PathBuf};

use berth_shim::group::Groups;

use super::mounts::NEEDED;
use super::{
    Cgroups, Error, GroupLimits, Mode, Mounts, SHIMS, TASKS, children, controllers, make, make_all, remove,
};

#[derive(Debug)]
pub struct V2 {
    root: PathBuf,
}

impl V2 {
    /// Makes the groups above those of tasks, and enables the controllers in them.
    ///
    /// # Errors
    /// The kernel refuses: for want of rights, or because there are processes in the root group itself.
    pub fn new(mounts: &Mounts, root: &str) -> Result<V2, Error> {
        let mount =
            mounts.unified.as_ref().ok_or_else(|| Error::Unavailable("there is no cgroup v2".into()))?;
        let root = mount.join(root.trim_start_matches('/'));
        make_all(&root.join(TASKS))?;
        make_all(&root.join(SHIMS))?;
        let tasks = root.join(TASKS);
        let mut above: Vec<&Path> = tasks.ancestors().take_while(|path| path.starts_with(mount)).collect();
        above.reverse();
        for path in above {
            hand_down(path, &NEEDED)?;
            if mounts.unified_controllers.iter().any(|offered| offered == "io") {
                // A service manager may keep this one for itself.
                let _ = hand_down(path, &["io"]);
            }
        }
        Ok(V2 { root })
    }

    fn limit(&self, path: &Path, limits: &GroupLimits) -> Result<(), Error> {
        controllers::cpu(path, true, limits)?;
        controllers::memory(path, true, limits)?;
        controllers::pids(path, limits)?;
        controllers::io(path, limits);
        // When the kernel kills one process of a task for want of memory, it kills the whole task, so that no
        // task goes on without a part. Linux before 4.19 does not have the file.
        let together = "memory.oom.group";
        if path.join(together).exists() { controllers::set(path, "memory", together, 1) } else { Ok(()) }
    }
}

impl Cgroups for V2 {
    fn mode(&self) -> Mode {
        Mode::V2
    }

    fn create(&self, name: &str, limits: &GroupLimits) -> Result<Groups, Error> {
        let groups = self.groups(name);
        for path in groups.paths() {
            make(path)?;
            if let Err(error) = self.limit(path, limits) {
                // The first error is the one to report.
                let _ = remove(&groups);
                return Err(error);
            }
        }
        Ok(groups)
    }

    fn groups(&self, name: &str) -> Groups {
        Groups { unified: Some(self.root.join(TASKS).join(name)), ..Groups::default() }
    }

    fn names(&self) -> Result<Vec<String>, Error> {
        children(&self.root.join(TASKS))
    }

    fn trial_group(&self) -> Option<PathBuf> {
        Some(self.root.join(SHIMS))
    }

    fn roots(&self) -> Vec<PathBuf> {
        vec![self.root.clone()]
    }

    fn shim_groups(&self) -> Vec<PathBuf> {
        vec![self.root.join(SHIMS)]
    }
}

/// Enables controllers for the groups below `path`, unless they are enabled already.
fn hand_down(path: &Path, wanted: &[&str]) -> Result<(), Error> {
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
