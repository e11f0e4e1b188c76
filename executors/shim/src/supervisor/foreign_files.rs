//! Finds what a container has left in a volume or a run's directory that a later task cannot read.
//!
//! An ID-mapped mount shows only one stored owner as the task's user. If a container has used several, the private
//! files of the others stay out of reach, and the task's log explains that.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, openat2, statat};

use crate::ids::{RANGE_LEN, VOLUME_OWNER};
use crate::record::LaunchSpec;
use crate::sandbox::idmap::adopted_owner;

/// The number of entries that are examined, starting at the top.
const ENTRIES_MAX: usize = 256;

/// Returns a warning for each volume in which the task cannot read something. After an error, there is none.
pub(super) fn check_volumes(spec: &LaunchSpec) -> Vec<String> {
    let volumes = spec.sandbox.iter().flat_map(|sandbox| &sandbox.volumes);
    let warnings = volumes.filter_map(|volume| {
        let image_user = match spec.container() {
            Some(container) if container.user.user == 0 => return None,
            Some(container) => container.large_ids.position(container.user.user),
            None => None,
        };
        let stored_user = image_user.map(|position| VOLUME_OWNER + position);

        let adopted = adopted_owner(&volume.source, |owner| Some(owner) == stored_user).ok()?;
        warning(&volume.source, &volume.target, adopted.map(|owner| owner.user).or(stored_user))
    });
    warnings.collect()
}

/// Returns a warning if the task cannot read something in its run's directory.
pub(super) fn check_run_dir(spec: &LaunchSpec) -> Option<String> {
    if spec.container().is_some_and(|container| container.user.user == 0) {
        return None;
    }
    let dir = spec.run_dir.as_ref()?;
    warning(dir, dir, None)
}

/// `target` is where the task sees `dir`, and `own` the stored owner that it stands for.
fn warning(dir: &Path, target: &Path, own: Option<u32>) -> Option<String> {
    let (path, owner) = find_unreadable(dir, own).ok()??;
    Some(format!(
        "warning: `{}` belongs to user {} of a container, and this task cannot read it; use a container that starts \
         as root, or have the first one run `chmod -R a+rX` on it",
        target.join(path).display().to_string().escape_debug(),
        owner - VOLUME_OWNER
    ))
}

/// Other tasks may be changing the directory, so no symlink is followed.
fn find_unreadable(top: &Path, own: Option<u32>) -> io::Result<Option<(PathBuf, u32)>> {
    let top = File::open(top)?;
    let mut pending = VecDeque::from([PathBuf::new()]);
    let mut remaining = ENTRIES_MAX;

    while let Some(relative) = pending.pop_front()
        && remaining > 0
    {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir =
            openat2(&top, Path::new(".").join(&relative), flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;

        for entry in Dir::read_from(&dir)?.take(remaining) {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            remaining -= 1;

            let found = statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
            let is_dir = FileType::from_raw_mode(found.st_mode).is_dir();
            let needed = if is_dir { 0o005 } else { 0o004 };
            let is_foreign =
                (VOLUME_OWNER..VOLUME_OWNER + RANGE_LEN).contains(&found.st_uid) && Some(found.st_uid) != own;

            if is_foreign && found.st_mode & needed != needed {
                return Ok(Some((relative.join(name), found.st_uid)));
            }
            if is_dir {
                pending.push_back(relative.join(name));
            }
        }
    }
    Ok(None)
}
