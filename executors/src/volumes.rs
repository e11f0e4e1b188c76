//! The directories of volumes, which are created once and never again (ADR 148).
//!
//! Tasks see the subdirectory `files` of a volume's directory. Its absence tells a volume that has been emptied, or whose
//! disk is not mounted, from one that is merely empty.

use std::io;
use std::path::{Path, PathBuf};

use berth_types::assignment::Volume;
use berth_types::model;

use crate::executor::Launch;

const FILES: &str = "files";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(
        "cannot mount volume `{name}`: {} is missing on the node; ask an operator to restore it or to mount its disk, or \
         start over with `berth volume delete {name}`",
        dir.display()
    )]
    Missing { name: String, dir: PathBuf },
    #[error("cannot open volume `{name}`: {cause}")]
    Io { name: String, cause: io::Error },
}

/// Returns the directory to mount for one of a task's volumes, and creates it durably if the volume is new. `root` is the
/// parent of all volumes.
pub(crate) fn open(root: &Path, volume: &Volume, launch: &Launch) -> Result<PathBuf, Error> {
    let dir = root.join(&volume.dir).join(FILES);
    let name = model::Volume::parse_dir_name(&volume.dir)
        .map_or_else(|| volume.dir.clone(), |(tenant, name, _)| format!("{tenant}/{name}"));
    let result = if volume.exists { dir.metadata().map(drop) } else { create(root, &dir, launch) };
    match result {
        Ok(()) => Ok(dir),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Err(Error::Missing { name, dir }),
        Err(cause) => Err(Error::Io { name, cause }),
    }
}

/// Several tasks may create a volume at once, so each step can be repeated.
fn create(root: &Path, dir: &Path, launch: &Launch) -> io::Result<()> {
    berth_durable::create_private_dir(root)?;
    berth_durable::create_private_dir(dir)?;
    if launch.user().is_some() {
        let owner = Some(berth_shim::VOLUME_OWNER);
        std::os::unix::fs::chown(dir, owner, owner)?;
    }
    std::fs::File::open(dir)?.sync_all()
}
