//! The directories of volumes, which are created once and never again (`docs/design/services.md#volumes`).
//!
//! Tasks see the subdirectory `files` of a volume's directory. Its absence tells a volume that has been emptied, or whose
//! disk is not mounted, from one that is merely empty.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use berth_shim::{Owner, SMALL_IDS, VOLUME_OWNER};
use berth_types::assignment::Volume;
use berth_types::model;

use crate::executor::Launch;

/// The subdirectory of a volume that tasks see.
pub const FILES: &str = "files";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(
        "cannot mount volume `{name}`: {} is missing on the node; ask an operator to restore it or to mount its disk, or \
         start over with `berth volume delete {name}`",
        dir.display()
    )]
    Missing { name: String, dir: PathBuf },
    #[error("cannot open volume `{name}`: {cause}")]
    Io {
        name: String,
        #[source]
        cause: io::Error,
    },
}

/// Returns the directory to mount for one of a task's volumes, and creates it durably if the volume is new. `root` is the
/// parent of all volumes. `image_user` is the user that the task starts as, if its image decides that.
pub(crate) fn open(
    root: &Path,
    volume: &Volume,
    launch: &Launch,
    image_user: Option<Owner>,
) -> Result<PathBuf, Error> {
    let dir = files_dir(root, volume);
    let name = model::Volume::parse_dir_name(&volume.dir)
        .map_or_else(|| volume.dir.clone(), |dir| format!("{}/{}", dir.tenant, dir.name));
    let result =
        if volume.exists { dir.metadata().map(drop) } else { create(root, &dir, launch, image_user) };
    match result {
        Ok(()) => Ok(dir),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Err(Error::Missing { name, dir }),
        Err(cause) => Err(Error::Io { name, cause }),
    }
}

/// Returns the directory of a volume that tasks see.
pub(crate) fn files_dir(root: &Path, volume: &Volume) -> PathBuf {
    root.join(&volume.dir).join(FILES)
}

/// Checks that deleting a volume's directory would delete its files.
///
/// # Errors
/// Fails if an operator has moved them elsewhere and left a symlink, which deletions never follow.
pub fn check_deletable(dir: &Path) -> io::Result<()> {
    for path in [dir.to_owned(), dir.join(FILES)] {
        if berth_durable::is_symlink(&path)? {
            let message = format!("{} is a symlink; delete its target, and then the link", path.display());
            return Err(io::Error::other(message));
        }
    }
    Ok(())
}

/// Several tasks may create a volume at once. The first decides its owner, on which their mounts depend.
fn create(root: &Path, dir: &Path, launch: &Launch, image_user: Option<Owner>) -> io::Result<()> {
    let parent = dir.parent().unwrap_or(root);
    berth_durable::create_private_dir(root)?;
    berth_durable::create_private_dir(parent)?;
    let lock = File::open(parent)?;
    lock.lock()?;

    let is_root_agent = launch.user().is_some();
    if berth_durable::if_exists(dir.metadata())?.is_some_and(|found| !is_root_agent || found.uid() != 0) {
        return Ok(());
    }
    berth_durable::create_private_dir(dir)?;
    let files = File::open(dir)?;

    // A container may switch to other users. The parent keeps those of the host out.
    if image_user.is_some() {
        files.set_permissions(Permissions::from_mode(if is_root_agent { 0o755 } else { 0o777 }))?;
    }
    if is_root_agent {
        let owner = image_user.unwrap_or(Owner::ROOT);
        let stored = |id| if id < SMALL_IDS { VOLUME_OWNER + id } else { VOLUME_OWNER };
        fchown(&files, Some(stored(owner.user)), Some(stored(owner.group)))?;
    }
    files.sync_all()
}
