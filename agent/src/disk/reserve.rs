//! Emergency disk space, reserved in a file with fallocate(2), and emergency inodes, reserved in empty files.
//!
//! A task can fill the disk between two measurements, and the agent never deletes volumes. Instead it blocks
//! the offending tenant and releases the reserve, so that other tenants can keep running.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};

use super::log_failure;
use super::space::Space;

const INODES_DIR: &str = "reserve-inodes";
/// Maximum number of reserved inodes.
const INODES_MAX: u64 = 4_000;
/// With this many free inodes, none are reserved, because a task cannot use them up between two measurements.
const INODES_PLENTY: u64 = 500_000;
const RESERVE_FILE: &str = "reserve";
/// Marker file that exists while the reserved disk space is released. It lists the blocked tenants, one per
/// line, so that they stay blocked across an agent restart.
const RELEASED_FILE: &str = "reserve-released";

#[derive(Debug)]
pub(crate) struct Reserve {
    file: PathBuf,
    released: PathBuf,
}

impl Reserve {
    pub(crate) fn new(data_dir: &Path) -> Reserve {
        Reserve { file: data_dir.join(RESERVE_FILE), released: data_dir.join(RELEASED_FILE) }
    }

    /// Returns the number of bytes currently reserved.
    pub(crate) fn bytes(&self) -> u64 {
        fs::metadata(&self.file).map_or(0, |file| file.len())
    }

    pub(crate) fn is_released(&self) -> io::Result<bool> {
        berth_durable::exists(&self.released)
    }

    /// Preallocates `bytes` of disk space, replacing any existing reserve file.
    pub(crate) fn allocate(&self, bytes: u64) -> io::Result<()> {
        remove(&self.released)?;
        remove(&self.file)?;
        if bytes > 0 {
            let bytes = bytes.try_into().map_err(io::Error::other)?;
            fallocate(File::create(&self.file)?, FallocateFlags::empty(), 0, bytes)?;
        }
        Ok(())
    }

    /// Releases the reserved disk space for use by all tenants except `blocked`.
    pub(crate) fn release(&self, blocked: &BTreeMap<String, String>) -> io::Result<()> {
        remove(&self.file)?;
        fs::write(
            &self.released,
            blocked.iter().map(|(tenant, reason)| format!("{tenant} {reason}\n")).collect::<String>(),
        )
    }

    /// Returns the tenants that must not use the released space, with the reason.
    pub(crate) fn blocked(&self) -> BTreeMap<String, String> {
        let text = berth_shim::fault::retry_briefly(|| fs::read_to_string(&self.released));
        let text = log_failure(text, "read", &self.released).unwrap_or_default();
        text.lines()
            .filter_map(|line| line.split_once(' '))
            .map(|(tenant, reason)| (tenant.into(), reason.into()))
            .collect()
    }
}

/// A twentieth of the file system's inodes, up to [`INODES_MAX`].
#[derive(Debug)]
pub(crate) struct InodeReserve(PathBuf);

impl InodeReserve {
    pub(crate) fn new(data_dir: &Path) -> InodeReserve {
        InodeReserve(data_dir.join(INODES_DIR))
    }

    /// Reserves the inodes unless they are reserved already, or that would take most of the free ones.
    pub(crate) fn allocate(&self, space: Space) {
        let count = (space.inodes / 20).min(INODES_MAX);
        let file = |number: u64| self.0.join(number.to_string());

        // The files are created in order, so the last one shows that all exist.
        if count == 0 || !matches!(berth_durable::exists(file(count)), Ok(false)) {
            return;
        }
        if space.free_inodes < 2 * count || space.free_inodes >= INODES_PLENTY {
            return;
        }

        let created = fs::create_dir_all(&self.0)
            .and_then(|()| (1..=count).try_for_each(|number| File::create(file(number)).map(drop)));
        if let Err(error) = created {
            tracing::warn!(%error, "cannot reserve emergency inodes");
        }
    }

    pub(crate) fn release(&self) {
        if fs::remove_dir_all(&self.0).is_ok() {
            tracing::error!(
                "the disk has no inodes left: releasing reserved ones for tenants within their quota"
            );
        }
    }
}

fn remove(file: &Path) -> io::Result<()> {
    fs::remove_file(file)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_inodes_are_reserved_again_only_once_others_are_free() {
        let home = tempfile::tempdir().unwrap();
        let reserve = InodeReserve::new(home.path());
        let reserved_with = |free_inodes| {
            reserve.allocate(Space { bytes: 1, free: 1, inodes: 1_000, free_inodes });
            fs::read_dir(&reserve.0).map_or(0, Iterator::count)
        };
        assert_eq!(reserved_with(900), 50);
        reserve.release();
        assert_eq!([55, 100].map(reserved_with), [0, 50]);
    }
}
