//! Records whose disk space is allocated in advance, so that a task's exit can be recorded even if the task filled the disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

use crate::record::format::{self, Record};

/// Bytes to preallocate, which is more than any record needs.
const RESERVED_BYTES: i64 = 4096;

/// An open file with space for one record.
#[derive(Debug)]
pub(crate) struct PreallocatedRecord {
    file: File,
    path: PathBuf,
}

impl PreallocatedRecord {
    /// Creates an empty file and allocates its space with fallocate(2).
    ///
    /// # Errors
    /// Returns an error if the file cannot be created, or the disk is full. No file is left behind.
    pub(crate) fn new(path: impl Into<PathBuf>) -> io::Result<PreallocatedRecord> {
        let path = path.into();
        let file = format::create(&path)?;
        match fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, RESERVED_BYTES) {
            // Run the task even if the file system does not support preallocation.
            Ok(()) | Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => {}
            Err(error) => {
                let _ = fs::remove_file(&path);
                return Err(error.into());
            }
        }
        Ok(PreallocatedRecord { file, path })
    }

    /// Writes the record and renames the file to `path`, so that it appears there atomically. Returns the file,
    /// which is not synced yet. A power failure can leave an incomplete record, which readers treat as missing.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written or renamed.
    pub(crate) fn publish(self, record: &impl Record, path: &Path) -> io::Result<File> {
        self.file.write_all_at(&record.encode(), 0)?;
        fs::rename(&self.path, path)?;
        Ok(self.file)
    }
}
