//! The per-task mounts that are added to the root filesystem of a warm (reusable) sandbox.

use std::ffi::CString;
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};

use super::plan::c_string;
use super::sysfs::cgroup_mounts;
use super::system::{SHARED_MEMORY, TMP, shared_memory};
use super::{MountOp, Rootfs, TASK_DIR, TMP_DIR, apply_all};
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
    /// The directories that start out empty.
    fresh: Vec<PathBuf>,
    /// The mount points that are not inside another one. The task cannot change their paths.
    outermost: Vec<CString>,
}

impl TaskMounts {
    /// Opens detached mounts for the task in the attempt directory `dir`. They must be opened in advance,
    /// because their source paths are not reachable from inside a warm sandbox.
    ///
    /// # Errors
    /// Returns an error if one of the paths no longer exists.
    pub(crate) fn plan(dir: &Path, spec: &LaunchSpec) -> io::Result<TaskMounts> {
        let mut mounts = TaskMounts {
            fresh: fresh_dirs(dir, spec).map(Path::to_owned).collect(),
            ..TaskMounts::default()
        };
        mounts.attach(&dir.join(TMP_DIR), Path::new(TMP), MountAttributes::NONE)?;
        mounts.mount(Path::new(SHARED_MEMORY), shared_memory)?;
        mounts.attach_cgroups(spec)?;
        if spec.project.is_some() {
            mounts.attach(&dir.join(WORK_DIR), Path::new(PROJECT_IN_SANDBOX), MountAttributes::NONE)?;
        }
        mounts.mount(attempts_dir(dir), MountOp::empty_tmpfs)?;
        for path in [&dir.join(TASK_DIR)].into_iter().chain(&spec.run_dir) {
            mounts.attach(path, path, MountAttributes::NONE)?;
            mounts.visible.push(path.clone());
        }
        if let Some((secrets, root)) = spec.secrets.as_ref().zip(secrets_root(spec)) {
            mounts.mount(root, MountOp::empty_tmpfs)?;
            mounts.attach(&secrets.files(), &secrets.files(), MountAttributes::READ_ONLY)?;
        }
        Ok(mounts)
    }

    /// Plans for a mount namespace that already has the task's directories, under the name of the `previous` attempt.
    pub(crate) fn inherit(previous: &Path, dir: &Path, spec: &LaunchSpec) -> io::Result<TaskMounts> {
        Ok(TaskMounts {
            ops: vec![MountOp::Rename { from: c_string(previous)?, to: c_string(dir)? }],
            visible: [dir.join(TASK_DIR)].into_iter().chain(spec.run_dir.clone()).collect(),
            ..TaskMounts::default()
        })
    }

    /// Returns the mounts of a process that belongs to no attempt: temporary directories in memory, and the
    /// cgroups of its first task, whose limits a module may read when it is imported.
    pub(crate) fn scratch(spec: &LaunchSpec) -> io::Result<TaskMounts> {
        let mut mounts = TaskMounts::cgroups(spec)?;
        for path in [TMP, SHARED_MEMORY] {
            mounts.mount(Path::new(path), shared_memory)?;
        }
        Ok(mounts)
    }

    /// Returns only the mounts of a task's cgroups.
    pub(crate) fn cgroups(spec: &LaunchSpec) -> io::Result<TaskMounts> {
        let mut mounts = TaskMounts::default();
        mounts.attach_cgroups(spec)?;
        Ok(mounts)
    }

    /// Returns true if a task's own mounts would hide a path that is visible in the warm (reusable) sandbox.
    pub(crate) fn would_hide(warm: &Rootfs, dir: &Path, spec: &LaunchSpec) -> bool {
        let mount_points = || fresh_dirs(dir, spec).chain(spec.run_dir.as_deref());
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

    /// Undoes [`TaskMounts::apply`]. Allocates nothing.
    pub(crate) fn remove(&self) -> Result<(), Errno> {
        let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
        self.outermost.iter().rev().try_for_each(|at| umount2(at.as_c_str(), flags))
    }

    fn attach_cgroups(&mut self, spec: &LaunchSpec) -> io::Result<()> {
        for (cgroup, at) in cgroup_mounts(&spec.cgroups) {
            self.attach(cgroup, &at, MountAttributes::READ_ONLY)?;
        }
        Ok(())
    }

    fn attach(&mut self, from: &Path, at: &Path, attributes: MountAttributes) -> io::Result<()> {
        let detached = DetachedMount::unmapped(from, attributes)?;
        self.mount(at, |at| MountOp::Attach { detached, at })
    }

    fn mount(&mut self, at: &Path, op: impl FnOnce(CString) -> MountOp) -> io::Result<()> {
        if self.fresh_parent(at).is_none() {
            self.outermost.push(c_string(at)?);
        }
        self.dirs(at)?;
        self.ops.push(op(c_string(at)?));
        Ok(())
    }

    /// Creates `path` and its ancestors, if they are inside a directory that starts out empty for each task.
    fn dirs(&mut self, path: &Path) -> io::Result<()> {
        if let Some(parent) = self.fresh_parent(path) {
            self.dirs(parent)?;
            self.ops.push(MountOp::Dir(c_string(path)?));
        }
        Ok(())
    }

    fn fresh_parent<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        path.parent().filter(|parent| self.fresh.iter().any(|fresh| parent.starts_with(fresh)))
    }
}

/// Returns the parent of the secrets of the tasks in a warm sandbox. Only forked tasks can have any.
pub(super) fn secrets_root(spec: &LaunchSpec) -> Option<&Path> {
    spec.preload.as_ref().map(|preload| preload.secrets_root.as_path())
}

/// Returns the parent of all attempt directories.
pub(super) fn attempts_dir(dir: &Path) -> &Path {
    dir.parent().unwrap_or(dir)
}

/// Returns the directories that start out empty for each task. `/var/tmp` is a symlink to `/tmp`.
fn fresh_dirs<'a>(dir: &'a Path, spec: &'a LaunchSpec) -> impl Iterator<Item = &'a Path> {
    [Path::new(TMP), Path::new("/var/tmp"), Path::new(SHARED_MEMORY), attempts_dir(dir)]
        .into_iter()
        .chain(secrets_root(spec))
}
