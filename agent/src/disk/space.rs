//! File system size and free space, from statvfs(3).

use std::path::Path;

use nix::sys::statvfs::statvfs;

/// Lower bound of the full-disk threshold. The disk counts as full when its free space drops below this many
/// bytes or below 1% of its size.
pub(crate) const FREE_MIN: u64 = 4 << 20;
/// With this many free bytes or inodes, the disk never counts as full, regardless of its size.
const FREE_ENOUGH: u64 = 4 << 30;
const INODES_ENOUGH: u64 = 1_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    pub(crate) bytes: u64,
    pub(crate) free: u64,
    /// Total number of inodes, or zero if the file system allocates them dynamically.
    pub(crate) inodes: u64,
    pub(crate) free_inodes: u64,
}

impl Space {
    /// Queries the file system that contains `dir`. Returns `None` if it does not report a size.
    pub(crate) fn read(dir: &Path) -> std::io::Result<Option<Space>> {
        let disk = berth_shim::fault::if_available(statvfs(dir))?.filter(|disk| disk.blocks() > 0);
        let Some(disk) = disk else { return Ok(None) };

        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        Ok(Some(Space {
            bytes: bytes(disk.blocks()),
            free: bytes(disk.blocks_available()),
            inodes: disk.files(),
            free_inodes: disk.files_available(),
        }))
    }

    /// Like [`Space::read`], for a periodic cleanup, which does nothing while the space is unknown.
    pub(crate) fn of(dir: &Path) -> Option<Space> {
        Space::read(dir).ok()?
    }

    /// Returns the free space threshold, in bytes, below which the disk counts as full.
    pub(crate) fn free_min(self) -> u64 {
        (self.bytes / 100).clamp(FREE_MIN, FREE_ENOUGH)
    }

    pub(crate) fn lacks_inodes(self) -> bool {
        self.free_inodes < (self.inodes / 100).min(INODES_ENOUGH)
    }

    /// Returns true if free bytes or inodes have dropped by more than 5% since `before`.
    pub(crate) fn has_dropped_since(self, before: Space) -> bool {
        let shrunk = |now: u64, before: u64| now < before - before / 20;
        shrunk(self.free, before.free) || shrunk(self.free_inodes, before.free_inodes)
    }
}
