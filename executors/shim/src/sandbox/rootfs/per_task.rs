//! The per-task mounts that are added to the root filesystem of a warm (reusable) sandbox.

use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;

use super::plan::c_string;
use super::system::{SHARED_MEMORY, TMP, shared_memory};
use super::{CGROUP_DIR, MountOp, Rootfs, TASK_DIR, TMP_DIR, apply_all, visible_cgroup};
use crate::launch::WORK_DIR;
use crate::project::PROJECT_IN_SANDBOX;
use crate::record::LaunchSpec;
use crate::sandbox::idmap::DetachedMount;
use crate::sys::MountAttributes;

/// The mounts for one task's own directories and cgroup.
#[derive(Debug, Default)]
pub(crate) struct TaskMounts {
    ops: Vec<MountOp>,
    visible: Vec<PathBuf>,
}

impl TaskMounts {
    /// Opens detached mounts for the task in the attempt directory `dir`. They must be opened in advance,
    /// because their source paths are not reachable from inside a warm sandbox.
    ///
    /// # Errors
    /// Returns an error if one of the paths no longer exists.
    pub(crate) fn plan(dir: &Path, spec: &LaunchSpec) -> io::Result<TaskMounts> {
        let mut mounts = TaskMounts::default();
        mounts.attach(&dir.join(TMP_DIR), Path::new(TMP), MountAttributes::NONE)?;
        mounts.ops.push(shared_memory(c_string(Path::new(SHARED_MEMORY))?));
        if let Some(cgroup) = visible_cgroup(spec) {
            mounts.attach(cgroup, Path::new(CGROUP_DIR), MountAttributes::READ_ONLY)?;
        }
        if spec.project.is_some() {
            mounts.attach(&dir.join(WORK_DIR), Path::new(PROJECT_IN_SANDBOX), MountAttributes::NONE)?;
        }
        mounts.dirs(attempts_dir(dir), dir)?;
        mounts.ops.push(MountOp::empty_tmpfs(c_string(attempts_dir(dir))?));
        for path in [&dir.join(TASK_DIR)].into_iter().chain(&spec.run_dir) {
            mounts.dirs(path, dir)?;
            mounts.attach(path, path, MountAttributes::NONE)?;
            mounts.visible.push(path.clone());
        }
        Ok(mounts)
    }

    /// Returns true if a task's own mounts would hide a path that is visible in the warm (reusable) sandbox.
    pub(crate) fn would_hide(warm: &Rootfs, dir: &Path, spec: &LaunchSpec) -> bool {
        let mount_points = || fresh_dirs(dir).into_iter().chain(spec.run_dir.as_deref());
        warm.visible.iter().any(|visible| mount_points().any(|mount_point| visible.starts_with(mount_point)))
    }

    /// Returns true if this host path is visible to the task.
    pub(crate) fn is_visible(&self, path: &Path) -> bool {
        self.visible.iter().any(|visible| path.starts_with(visible))
    }

    /// Attaches the mounts in a copy of the warm sandbox's mount namespace.
    ///
    /// Runs between clone and exec: allocates nothing.
    pub(crate) fn apply(&self) -> Result<(), Errno> {
        apply_all(&self.ops)
    }

    fn attach(&mut self, from: &Path, at: &Path, attributes: MountAttributes) -> io::Result<()> {
        self.ops.push(MountOp::Attach {
            detached: DetachedMount::unmapped(from, attributes)?,
            at: c_string(at)?,
        });
        Ok(())
    }

    /// Creates `path` and its ancestors, if they are inside a directory that starts out empty for each task.
    fn dirs(&mut self, path: &Path, dir: &Path) -> io::Result<()> {
        let is_fresh = |parent: &&Path| fresh_dirs(dir).iter().any(|fresh| parent.starts_with(fresh));
        if let Some(parent) = path.parent().filter(is_fresh) {
            self.dirs(parent, dir)?;
            self.ops.push(MountOp::Dir(c_string(path)?));
        }
        Ok(())
    }
}

/// Returns the parent of all attempt directories.
pub(super) fn attempts_dir(dir: &Path) -> &Path {
    dir.parent().unwrap_or(dir)
}

/// Returns the directories that start out empty for each task. `/var/tmp` is a symlink to `/tmp`.
fn fresh_dirs(dir: &Path) -> [&Path; 4] {
    [Path::new(TMP), Path::new("/var/tmp"), Path::new(SHARED_MEMORY), attempts_dir(dir)]
}
