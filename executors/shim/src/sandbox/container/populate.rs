//! Fills an empty volume with the image's files at its mount point, as Docker does for named volumes. This code
//! runs as root in the container.
//!
//! A half-filled volume is no longer empty, so a crash could leave it incomplete forever. The files are
//! therefore copied into a staging directory in the volume, synced, and renamed into place. That directory is
//! removed last, and a task that finds it repeats the copy. A lock on the volume serializes tasks that start
//! at the same time.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::unistd::{fchdir, syncfs};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::fault::{self, if_available};
use crate::ids::Owner;
use crate::sandbox::idmap::DetachedMount;

/// Holds the copy until it is complete. The next task repeats an interrupted one.
const STAGING_DIR: &str = ".berth-populating";
/// How long a task waits for another one that is filling the same volume.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Copies the image's directory `source` into `volume`, unless that has files. Changes the current directory.
pub(super) fn fill_if_empty(volume: &DetachedMount, source: &Path, user: Owner) -> io::Result<()> {
    if !if_available(source.metadata())?.is_some_and(|found| found.is_dir()) {
        return Ok(());
    }
    fchdir(volume)?;
    if !needs_files()? {
        return Ok(());
    }

    // Another task may fill the volume while this one waits for the lock.
    let dir = lock_current_dir()?;
    if !needs_files()? {
        return Ok(());
    }

    fault::create_dir_all(STAGING_DIR)?;
    let staged = Path::new(STAGING_DIR);
    copy_entries(source, staged)?;
    // The task's `/tmp` does not outlast a power loss anyway.
    if source != Path::new("/tmp") {
        syncfs(&dir)?;
    }

    for entry in fs::read_dir(staged)? {
        let entry = entry?;
        match renameat_with(CWD, entry.path(), CWD, entry.file_name(), RenameFlags::NOREPLACE) {
            // The entry dates from an interrupted copy, or a task has written it since. Keep it, because it
            // may hold that task's data.
            Err(rustix::io::Errno::EXIST) => {}
            moved => moved?,
        }
    }

    // The volume takes the owner of the image's directory only if the task runs as root. Any other user could
    // otherwise lose write access to it.
    let top = fs::metadata(source)?;
    if user.user == 0 {
        lchown(".", Some(top.uid()), Some(top.gid()))?;
    }
    fs::set_permissions(".", top.permissions())?;
    fs::remove_dir_all(staged)
}

fn needs_files() -> io::Result<bool> {
    Ok(fs::read_dir(".")?.next().is_none() || Path::new(STAGING_DIR).try_exists()?)
}

fn lock_current_dir() -> io::Result<File> {
    let dir = File::open(".")?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while dir.try_lock().is_err() {
        if Instant::now() > deadline {
            return Err(nix::Error::EBUSY.into());
        }
        thread::sleep(LOCK_RETRY_DELAY);
    }
    Ok(dir)
}

fn copy_entries(source: &Path, destination: &Path) -> io::Result<()> {
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(source.join(&dir))? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let target = dir.join(entry.file_name());
            copy_entry(&entry.path(), &metadata, &destination.join(&target))?;
            if metadata.is_dir() {
                pending.push(target);
            }
        }
    }
    Ok(())
}

fn copy_entry(source: &Path, metadata: &Metadata, target: &Path) -> io::Result<()> {
    // An interrupted copy may have left the file. If it cannot be removed, creating it fails below.
    let _ = fs::remove_file(target);

    if metadata.is_dir() {
        fault::create_dir_all(target)?;
    } else if metadata.is_symlink() {
        symlink(fs::read_link(source)?, target)?;
    } else if metadata.is_file() {
        let mut copy = File::create_new(target)?;
        io::copy(&mut File::open(source)?, &mut copy)?;
        copy.set_modified(metadata.modified()?)?;
    } else {
        // Layers have no other special files.
        nix::unistd::mkfifo(target, nix::sys::stat::Mode::empty())?;
    }

    lchown(target, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(target, metadata.permissions())?;
    }
    Ok(())
}
