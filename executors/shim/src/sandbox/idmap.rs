//! ID-mapped mounts for volumes and writable host directories. On disk their files belong to a user that runs no
//! processes; each task sees them as its own. See mount_setattr(2).

use std::ffi::{CStr, CString};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::{Gid, Pid, Uid, chown, pause};

use crate::record::VolumeSpec;
use crate::sys::{self, MountAttributes, Namespaces};

/// The user to whom the files of volumes belong on the disk. It is outside of the usual range of runs, and no program
/// has it.
const OWNER: u32 = 0x7000_0000 - 1;

/// A directory as a task is to see it: a mount that is nowhere yet.
#[derive(Debug)]
pub(crate) struct DetachedMount(OwnedFd);

impl DetachedMount {
    /// Makes the directory of a volume if it does not exist. Its files are those of the user and group.
    ///
    /// # Errors
    /// There is no such directory and none can be made, or its file system cannot show files as those of another user.
    pub(crate) fn of_volume(order: &VolumeSpec, ids: (u32, u32)) -> io::Result<DetachedMount> {
        make(&order.from)?;
        let attributes = if order.read_only { MountAttributes::READ_ONLY } else { MountAttributes::NONE };
        DetachedMount::of(&order.from, attributes, Some(&Users::only(OWNER, ids)?), false)
    }

    /// A directory of the machine, with all that is mounted below it.
    ///
    /// # Errors
    /// A file system there cannot show files as those of another user.
    pub(crate) fn of_share(dir: &Path, users: &Users) -> io::Result<DetachedMount> {
        DetachedMount::of(dir, MountAttributes::NONE, Some(users), true)
    }

    /// A file or directory as it is, with all that is mounted below it.
    ///
    /// # Errors
    /// It does not exist.
    pub(crate) fn plain(path: &Path, attributes: MountAttributes) -> io::Result<DetachedMount> {
        DetachedMount::of(path, attributes, None, true)
    }

    fn of(
        dir: &Path,
        attributes: MountAttributes,
        users: Option<&Users>,
        below: bool,
    ) -> io::Result<DetachedMount> {
        let mount = sys::detached_mount(&CString::new(dir.as_os_str().as_bytes())?, below)?;
        let attributes = attributes | MountAttributes::NO_SETUID | MountAttributes::NO_DEVICES;
        sys::change_detached(mount.as_fd(), attributes, users.map(|users| users.0.as_fd()), below)?;
        Ok(DetachedMount(mount))
    }

    /// Shows it at a path that exists.
    pub(crate) fn attach(&self, at: &CStr) -> Result<(), Errno> {
        sys::attach_mount(self.0.as_fd(), at)
    }
}

/// Shows a directory to a user at `order.at` in the mounts of this process: a volume, or with an `owner` one of the
/// machine.
pub(crate) fn show(order: &VolumeSpec, ids: (u32, u32), owner: Option<u32>) -> io::Result<()> {
    let view = match owner {
        Some(owner) => DetachedMount::of_share(&order.from, &Users::exchange(owner, ids)?)?,
        None => DetachedMount::of_volume(order, ids)?,
    };
    Ok(view.attach(&CString::new(order.at.as_os_str().as_bytes())?)?)
}

fn make(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    if let Some(above) = dir.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(above)?;
    }
    // Another task may make the same volume now. Both give it to the same user.
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    Ok(chown(dir, Some(Uid::from_raw(OWNER)), Some(Gid::from_raw(OWNER)))?)
}

/// As whose files a task sees the files of a directory. It is a user namespace, which exists only with a process in it or a
/// descriptor of it.
#[derive(Debug)]
pub(crate) struct Users(OwnedFd);

impl Users {
    /// The owner's files are those of the user and group, and all others belong to nobody.
    fn only(owner: u32, (user, group): (u32, u32)) -> io::Result<Users> {
        Users::of(&format!("{owner} {user} 1"), &format!("{owner} {group} 1"))
    }

    /// The owner's files are those of the user and group, and the other way round. All others stay as they are.
    pub(crate) fn exchange(owner: u32, (user, group): (u32, u32)) -> io::Result<Users> {
        Users::of(&exchanged(owner, user), &exchanged(owner, group))
    }

    fn of(users: &str, groups: &str) -> io::Result<Users> {
        let child = sys::clone_process(Namespaces::Users, None, || {
            // It waits for the kill.
            loop {
                pause();
            }
        })?;
        let namespace = (|| {
            fs::write(format!("/proc/{child}/uid_map"), users)?;
            fs::write(format!("/proc/{child}/gid_map"), groups)?;
            File::open(format!("/proc/{child}/ns/user"))
        })();
        let _ = kill(Pid::from_raw(child), Signal::SIGKILL);
        let _ = waitpid(Pid::from_raw(child), None);
        Ok(Users(namespace?.into()))
    }
}

/// A map of all ids that exchanges two of them: lines of first id on the disk, first id as it is seen, and how many.
fn exchanged(one: u32, other: u32) -> String {
    let (low, high) = (one.min(other), one.max(other));
    let same = |from: u32, to: u32| (from, from, to.saturating_sub(from));
    let middle = same(low.saturating_add(1), high);
    let lines = match low == high {
        true => vec![same(0, u32::MAX)],
        false => vec![same(0, low), (low, high, 1), middle, (high, low, 1), same(high + 1, u32::MAX)],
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
    fn two_ids_change_places_and_all_others_stay() {
        assert_eq!(exchanged(7, 5), "0 0 5\n5 7 1\n6 6 1\n7 5 1\n8 8 4294967287\n");
        assert_eq!(exchanged(1, 0), "0 1 1\n1 0 1\n2 2 4294967293\n");
        assert_eq!(exchanged(3, 3), "0 0 4294967295\n");
    }
}
