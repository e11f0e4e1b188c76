//! The size of a file system, and what is free of it.

use std::path::Path;

use nix::sys::statvfs::statvfs;

/// A disk is full when it has fewer free bytes than this, or than a hundredth of its size.
pub(crate) const FREE_MIN: u64 = 4 << 20;
/// With so many free bytes or inodes a disk is not full, whatever share of it that is.
const FREE_ENOUGH: u64 = 4 << 30;
const INODES_ENOUGH: u64 = 10_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    pub(crate) bytes: u64,
    pub(crate) free: u64,
    /// Zero if the file system has no fixed number.
    pub(crate) inodes: u64,
    pub(crate) free_inodes: u64,
}

impl Space {
    /// Asks the file system of a directory; `None` if it does not tell its size.
    pub(crate) fn of(dir: &Path) -> Option<Space> {
        let disk = statvfs(dir).ok().filter(|disk| disk.blocks() > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        Some(Space {
            bytes: bytes(disk.blocks()),
            free: bytes(disk.blocks_available()),
            inodes: disk.files(),
            free_inodes: disk.files_available(),
        })
    }

    /// With fewer free bytes the disk is full.
    pub(crate) fn free_min(self) -> u64 {
        (self.bytes / 100).clamp(FREE_MIN, FREE_ENOUGH)
    }

    pub(crate) fn lacks_inodes(self) -> bool {
        self.free_inodes < (self.inodes / 100).min(INODES_ENOUGH)
    }

    /// True if more than a twentieth of the free bytes or inodes has gone since `before`.
    pub(crate) fn has_shrunk(self, before: Space) -> bool {
        let shrunk = |now: u64, before: u64| now < before - before / 20;
        shrunk(self.free, before.free) || shrunk(self.free_inodes, before.free_inodes)
    }
}
