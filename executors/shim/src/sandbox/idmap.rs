//! ID-mapped mounts for volumes and writable host directories. On disk, their files belong to a UID that no
//! process runs as, and each task sees them as its own. See mount_setattr(2).

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, pause};

use crate::record::VolumeSpec;
use crate::sys::{self, MountAttributes, Namespaces};

/// The on-disk owner of volume files. It is outside the default UID range for runs, and no process runs as
/// it.
pub const VOLUME_OWNER: u32 = 0x7000_0000 - 1;

/// A bind mount that is not yet attached to the mount tree. See open_tree(2).
#[derive(Debug)]
pub(crate) struct DetachedMount(OwnedFd);

impl DetachedMount {
    /// Creates a mount of a volume in which its files appear to belong to `user` and `group`.
    ///
    /// # Errors
    /// Returns an error if the directory does not exist, or its file system does not support ID-mapped
    /// mounts.
    pub(crate) fn volume(spec: &VolumeSpec, user: u32, group: u32) -> io::Result<DetachedMount> {
        let attributes = if spec.read_only { MountAttributes::READ_ONLY } else { MountAttributes::NONE };
        DetachedMount::new(
            &spec.source,
            attributes,
            Some(&IdMapping::single(VOLUME_OWNER, user, group)?),
            false,
        )
    }

    /// Creates a recursive bind mount of a host directory, with an ID mapping.
    ///
    /// # Errors
    /// Returns an error if one of the file systems does not support ID-mapped mounts.
    pub(crate) fn writable_path(dir: &Path, mapping: &IdMapping) -> io::Result<DetachedMount> {
        DetachedMount::new(dir, MountAttributes::NONE, Some(mapping), true)
    }

    /// Creates a recursive bind mount of a file or directory, without an ID mapping.
    ///
    /// # Errors
    /// Returns an error if the path does not exist.
    pub(crate) fn unmapped(path: &Path, attributes: MountAttributes) -> io::Result<DetachedMount> {
        DetachedMount::new(path, attributes, None, true)
    }

    fn new(
        dir: &Path,
        attributes: MountAttributes,
        mapping: Option<&IdMapping>,
        recursive: bool,
    ) -> io::Result<DetachedMount> {
        let mount = sys::open_tree(&CString::new(dir.as_os_str().as_bytes())?, recursive)?;
        let attributes = attributes | MountAttributes::NO_SETUID | MountAttributes::NO_DEVICES;
        sys::change_detached(mount.as_fd(), attributes, mapping.map(|mapping| mapping.0.as_fd()), recursive)?;
        Ok(DetachedMount(mount))
    }

    /// Attaches the mount at an existing path.
    pub(crate) fn attach(&self, at: &CStr) -> Result<(), Errno> {
        sys::attach_mount(self.0.as_fd(), at)
    }
}

/// Creates an ID-mapped mount at the spec's target in this process's mount namespace. The source is a volume,
/// or a host directory if `owner` is set.
pub(crate) fn mount_for_user(spec: &VolumeSpec, user: u32, group: u32, owner: Option<u32>) -> io::Result<()> {
    let mount = match owner {
        Some(owner) => DetachedMount::writable_path(&spec.source, &IdMapping::swap(owner, user, group)?)?,
        None => DetachedMount::volume(spec, user, group)?,
    };
    Ok(mount.attach(&CString::new(spec.target.as_os_str().as_bytes())?)?)
}

/// The ID mapping of a mount, in the form of a user namespace that this file descriptor keeps alive.
#[derive(Debug)]
pub(crate) struct IdMapping(OwnedFd);

impl IdMapping {
    /// Maps `owner` to `user` and `group`. All other IDs are unmapped and appear as `nobody`.
    fn single(owner: u32, user: u32, group: u32) -> io::Result<IdMapping> {
        IdMapping::new(&format!("{owner} {user} 1"), &format!("{owner} {group} 1"))
    }

    /// Creates a mapping that swaps the ID `owner` with the UID `user` and with the GID `group`. All other
    /// IDs map to themselves.
    pub(crate) fn swap(owner: u32, user: u32, group: u32) -> io::Result<IdMapping> {
        IdMapping::new(&swap_map(owner, user), &swap_map(owner, group))
    }

    fn new(uid_map: &str, gid_map: &str) -> io::Result<IdMapping> {
        let child = sys::clone_process(Namespaces::User, None, || {
            // The child process only keeps the namespace alive until it is killed.
            loop {
                pause();
            }
        })?;
        let namespace = (|| {
            fs::write(format!("/proc/{child}/uid_map"), uid_map)?;
            fs::write(format!("/proc/{child}/gid_map"), gid_map)?;
            File::open(format!("/proc/{child}/ns/user"))
        })();
        let _ = kill(Pid::from_raw(child), Signal::SIGKILL);
        let _ = waitpid(Pid::from_raw(child), None);
        Ok(IdMapping(namespace?.into()))
    }
}

/// Returns a `uid_map` that swaps two IDs and maps all others to themselves. Each line has the first on-disk
/// ID, the first visible ID and a count.
fn swap_map(one: u32, other: u32) -> String {
    let low = one.min(other);
    let high = one.max(other);
    let same = |from: u32, to: u32| (from, from, to.saturating_sub(from));
    let middle = same(low.saturating_add(1), high);
    let lines = if low == high {
        vec![same(0, u32::MAX)]
    } else {
        vec![same(0, low), (low, high, 1), middle, (high, low, 1), same(high + 1, u32::MAX)]
    };
    lines
        .into_iter()
        .filter(|(_, _, count)| *count > 0)
        .map(|(disk, seen, count)| format!("{disk} {seen} {count}\n"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swaps_two_ids_and_keeps_the_rest() {
        assert_eq!(swap_map(7, 5), "0 0 5\n5 7 1\n6 6 1\n7 5 1\n8 8 4294967287\n");
        assert_eq!(swap_map(1, 0), "0 1 1\n1 0 1\n2 2 4294967293\n");
        assert_eq!(swap_map(3, 3), "0 0 4294967295\n");
    }
}
