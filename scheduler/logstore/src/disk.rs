//! How much room the disk has for logs. Logs give way before the replicated log on the same disk has to refuse anything.

use std::path::Path;

/// A larger disk needs no more free bytes than one of this size.
const LARGE_BYTES: u64 = 80 << 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    pub free_bytes: u64,
    pub bytes: u64,
}

impl Disk {
    /// A disk that cannot be measured counts as empty: a write will say what is wrong with it.
    pub fn of(dir: &Path) -> Disk {
        rustix::fs::statvfs(dir).map_or(Disk { free_bytes: u64::MAX, bytes: u64::MAX }, |disk| Disk {
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }

    /// New logs take the place of old ones.
    pub fn is_low(self) -> bool {
        self.free_bytes < self.bytes.min(LARGE_BYTES) / 10
    }

    /// Neither logs nor the index grow.
    pub fn is_full(self) -> bool {
        self.free_bytes < self.bytes.min(LARGE_BYTES) / 16
    }
}
