//! The directory that a location names. It is not an entry of any listing.

use std::env;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid, getgroups};

use super::Files;
use super::attributes::{self, Inode};
use crate::error::if_visible;
use crate::privacy::{self, Audience};
use crate::store::acl::Acl;
use crate::store::{Owner, PrivateRoot};

pub(super) const GROUP_BITS: u32 = 0o070;
/// The types of ext4, XFS, Btrfs, ZFS, tmpfs and OverlayFS (see `statfs(2)`), which only one host mounts.
const LOCAL_FILE_SYSTEMS: [i128; 6] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0x0102_1994, 0x794C_7630];

/// Returns `true` for the run's directory or one in it. Berth, not the user, has chosen its node and its access.
pub(super) fn belongs_to_run(dir: &Path) -> bool {
    env::var_os("BERTH_RUN_DIR").is_some_and(|run_dir| !run_dir.is_empty() && dir.starts_with(run_dir))
}

/// Returns the mode and owner of a directory, unless all users may read it.
pub(super) fn find_private(dir: &Path) -> io::Result<Option<PrivateRoot>> {
    let Some(found) = berth_durable::if_exists(fs::metadata(dir))? else { return Ok(None) };
    let mode = Files::mode_without_acl(dir, &found)?;
    if !privacy::is_private_dir(mode) {
        return Ok(None);
    }

    let owner = Owner { uid: found.uid(), gid: found.gid() };
    Ok(Some(PrivateRoot { mode: mode & 0o777, owner: Some(owner) }))
}

/// Returns the users who can enter a directory and every directory above it. Nobody can enter a missing one.
///
/// `restored` is the ACL of the source directory. If `dir` has it too, the users that it names are no new readers.
pub(super) fn audience(dir: &Path, restored: Option<&Acl>) -> io::Result<Audience> {
    let Some(dir) = if_visible(dir.canonicalize())? else { return Ok(Audience::Owner) };

    let mut audience = Audience::All;
    for ancestor in dir.ancestors() {
        let found = fs::metadata(ancestor)?;
        let gid = Some(found.gid());
        audience = audience.intersect(match Inode::Behind(ancestor).acl()? {
            Some(acl)
                if ancestor == dir && restored.is_some_and(|restored| restored.has_same_names(&acl)) =>
            {
                Audience::of(acl.narrow(found.mode()), gid, privacy::ENTER)
            }
            Some(acl) => Audience::of_acl(&acl, gid, privacy::ENTER),
            None => Audience::of(found.mode(), gid, privacy::ENTER),
        });
    }
    Ok(audience)
}

/// Returns `true` if a copy in `dir` that has another group than its source must not keep the group bits of `mode`,
/// because they would admit new readers.
pub(super) fn must_close_to_group(dir: &Path, mode: u32) -> bool {
    privacy::is_private_file(mode)
        && mode & GROUP_BITS != 0
        && !matches!(audience(dir, None), Ok(Audience::Owner))
}

/// Returns `true` if this process may give its files to a group.
pub(super) fn can_use_group(gid: u32) -> bool {
    geteuid().is_root()
        || getegid().as_raw() == gid
        || getgroups().is_ok_and(|groups| groups.iter().any(|group| group.as_raw() == gid))
}

/// Creates and opens a directory that only this user can use. Returns `None` if it exists.
pub(super) fn create_closed(dir: &Path) -> io::Result<Option<File>> {
    if berth_durable::exists(dir)? {
        return Ok(None);
    }

    // A trailing slash would make `open` follow a symlink.
    let dir = dir.components().as_path();
    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(privacy::PRIVATE_DIR).create(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(None),
        created => created?,
    }

    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(Some(File::from(rustix::fs::open(dir, flags, Mode::empty())?)))
}

/// Creates a directory that is as private as `source`, but writable for its owner. An existing one is not changed.
pub(super) fn create_private(dir: &Path, source: PrivateRoot) -> io::Result<()> {
    let Some(created) = create_closed(dir)? else { return Ok(()) };
    attributes::remove_inherited_acl(&created)?;

    // The rights of the source's group must not go to another group.
    let mut mode = created.metadata()?.mode() | (source.mode & 0o777);
    if source.owner.is_none_or(|owner| fchown(&created, None, Some(owner.gid)).is_err()) {
        mode &= !GROUP_BITS;
    }

    // Some file systems have no modes, and only root can give a directory to another user.
    let _ = created.set_permissions(Permissions::from_mode(mode));
    let _ = fchown(&created, source.owner.map(|owner| owner.uid), None);
    Ok(())
}

/// Returns the name of this node or machine, if no other one can have mounted the directory.
pub(super) fn find_host(dir: &Path) -> io::Result<Option<String>> {
    let file_system = match rustix::fs::statfs(dir) {
        // A FUSE file system need not support the call.
        Err(Errno::NOSYS) => None,
        found => if_visible(found.map_err(io::Error::from))?,
    };
    if file_system.is_none_or(|found| !LOCAL_FILE_SYSTEMS.contains(&i128::from(found.f_type))) {
        return Ok(None);
    }

    crate::task::host_name()
}
