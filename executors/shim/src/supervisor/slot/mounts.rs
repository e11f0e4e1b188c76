//! Replaces the directories of a sandbox's previous task with those of the next. See setns(2) and
//! open_tree(2).
//!
//! Tasks that reuse a sandbox each get fresh directories, including `/tmp` and `/dev/shm`. The sandbox's init
//! (PID 1) has given up the right to mount, so the shim, its supervisor on the host, does this between tasks:
//!
//! 1. On the host, it opens the new directories as detached mounts.
//! 2. It enters the sandbox's mount namespace, and clones the mounts of host paths such as `/tmp/data`, which
//!    would disappear with the old `/tmp`.
//! 3. It swaps the directories, attaches those clones again, and returns to the host's namespace.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::fstat;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, chroot, fchdir, geteuid};

use crate::fault;
use crate::record::LaunchSpec;
use crate::sandbox::idmap::DetachedMount;
use crate::sandbox::rootfs::{self, SHARED_MEMORY, TMP, TaskDir};
use crate::supervisor::init_handle::Init;
use crate::sys::{self, MountAttributes, Namespaces};

/// The directories that are replaced, and in which host paths can be mounted. `/var/tmp` is a symlink to `/tmp`.
const TEMPORARY_DIRS: [&str; 3] = [TMP, "/var/tmp", SHARED_MEMORY];

/// Mounts the directories of the attempt in `dir`, which is the current directory. After an error, the sandbox is unusable.
pub(super) fn replace(init: &Init, spec: &LaunchSpec, dir: &Path) -> io::Result<()> {
    if !geteuid().is_root() {
        return in_user_namespace(init, || Replacement::plan(init, spec, dir)?.apply(init));
    }

    let replacement = Replacement::plan(init, spec, dir)?;
    let namespace = File::open("/proc/self/ns/mnt")?;
    let root = File::open("/")?;
    let current = File::open(".")?;
    // A thread that has just been joined may still share the current directory, which setns(2) does not allow.
    unshare(CloneFlags::CLONE_FS)?;

    let result = replacement.apply(init);

    // The shim must not go on to resolve the host's paths in the sandbox.
    setns(namespace, CloneFlags::CLONE_NEWNS)
        .and_then(|()| fchdir(root))
        .and_then(|()| chroot("."))
        .and_then(|()| fchdir(current))
        .expect("the shim can return to its mount namespace");
    result
}

/// Runs `work` in the sandbox's user namespace, where a shim that is not root has the right to mount.
///
/// A process cannot leave a user namespace again, so this uses a child.
fn in_user_namespace(init: &Init, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let child = sys::clone_process(Namespaces::None, None, || {
        let entered =
            setns(&init.process, CloneFlags::CLONE_NEWUSER).and_then(|()| unshare(CloneFlags::CLONE_NEWNS));
        if entered.is_err() {
            return libc::EXIT_FAILURE;
        }
        match work() {
            Ok(()) => libc::EXIT_SUCCESS,
            Err(_) => libc::EXIT_FAILURE,
        }
    })?;

    match waitpid(Pid::from_raw(child), None)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        _ => Err(io::Error::other("cannot mount in the user namespace")),
    }
}

struct Replacement {
    dirs: Vec<(&'static str, DetachedMount)>,
    /// The host paths that are mounted in the [`TEMPORARY_DIRS`], as they are on the host.
    nested: Vec<(PathBuf, Metadata)>,
}

impl Replacement {
    fn plan(init: &Init, spec: &LaunchSpec, dir: &Path) -> io::Result<Replacement> {
        let mut dirs = Vec::new();
        for TaskDir { source, target, is_read_only } in rootfs::task_dirs(spec, dir) {
            let attributes = if is_read_only { MountAttributes::READ_ONLY } else { MountAttributes::NONE };
            dirs.push((target, DetachedMount::unmapped(&source, attributes)?));
        }

        let visible = init.visible.as_deref().unwrap_or_default();
        let mut nested = Vec::new();
        for path in visible {
            if [TMP, SHARED_MEMORY].iter().any(|dir| Path::new(dir).starts_with(path)) {
                return Err(io::Error::other("a host path covers a temporary directory"));
            }
            let is_outermost = || !visible.iter().any(|other| path != other && path.starts_with(other));
            if TEMPORARY_DIRS.iter().any(|dir| path.starts_with(dir)) && is_outermost() {
                nested.push((path.clone(), path.symlink_metadata()?));
            }
        }
        Ok(Replacement { dirs, nested })
    }

    /// Enters the sandbox's mount namespace, and stays there.
    fn apply(self, init: &Init) -> io::Result<()> {
        setns(&init.process, CloneFlags::CLONE_NEWNS)?;

        let mut kept = Vec::new();
        for (path, on_host) in &self.nested {
            kept.push(copy_unmoved(path, on_host)?);
        }

        umount2(SHARED_MEMORY, MntFlags::MNT_DETACH)?;
        rootfs::mount_shared_memory()?;
        for (target, detached) in &self.dirs {
            umount2(*target, MntFlags::MNT_DETACH)?;
            detached.attach_on(File::open(target)?.as_fd())?;
        }

        for ((path, on_host), detached) in self.nested.iter().zip(kept) {
            if !berth_durable::exists(path)? {
                detached.attach_on(create_mount_point(path, on_host.is_dir())?.as_fd())?;
            }
        }
        Ok(())
    }
}

/// Copies the mount at `path`, unless the previous task has put something else there by renaming one of its parents.
fn copy_unmoved(path: &Path, on_host: &Metadata) -> io::Result<DetachedMount> {
    let detached = DetachedMount::copy(path)?;
    let found = fstat(&detached)?;
    if (found.st_dev, found.st_ino) != (on_host.dev(), on_host.ino()) {
        return Err(io::Error::other("a mount has moved"));
    }
    Ok(detached)
}

fn create_mount_point(path: &Path, is_dir: bool) -> io::Result<File> {
    if is_dir {
        fault::create_dir_all(path)?;
        return File::open(path);
    }

    if let Some(parent) = path.parent() {
        fault::create_dir_all(parent)?;
    }
    File::create_new(path)
}
