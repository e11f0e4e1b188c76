//! Records whose disk space is allocated in advance, so that a task's exit can be recorded even if the task filled the disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

use crate::record::format::{self, Record};
use crate::record::fsync;

/// The bytes that are reserved for a record; more than any record has.
const ROOM: i64 = 4096;

/// An open file with space for one record.
#[derive(Debug)]
pub(crate) struct PreallocatedRecord {
    file: File,
    path: PathBuf,
}

impl PreallocatedRecord {
    /// Makes an empty file and reserves its space.
    ///
    /// # Errors
    /// The file cannot be made, or the disk has no space for it. There is no file then.
    pub(crate) fn new(path: impl Into<PathBuf>) -> io::Result<PreallocatedRecord> {
        let path = path.into();
        let file = format::create(&path)?;
        match fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, ROOM) {
            // A file system that cannot reserve space is no reason not to run the task.
            Ok(()) | Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => {}
            Err(error) => {
                let _ = fs::remove_file(&path);
                return Err(error.into());
            }
        }
        Ok(PreallocatedRecord { file, path })
    }

    /// Writes the record, and then renames the file to `path`. So the record appears there complete. It is
    /// durable when the call returns; a loss of power before that can leave it torn, which counts as absent.
    ///
    /// # Errors
    /// The file cannot be written or renamed.
    pub(crate) fn publish(self, record: &impl Record, path: &Path) -> io::Result<()> {
        self.file.write_all_at(&record.encode(), 0)?;
        fs::rename(&self.path, path)?;
        fsync::sync_new(&self.file, path)
    }
}
