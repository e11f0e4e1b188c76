//! A redb storage backend that preallocates the log file, for ext4 and similar file systems.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;

use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

/// Maximum number of bytes to zero-fill each time the file grows.
const FILL_MAX: u64 = 16 << 20;
/// Size of each zero-fill write.
const FILL_STEP: usize = 256 << 10;

/// A file that is zero-filled when it grows. In a sparse file, the first write to each page allocates a
/// block, so every fsync must also commit the file system journal.
///
/// On ext4, a typical redb commit (seven pages and an fsync) took at best 0.58 ms in a preallocated file and
/// 1.14 ms in a sparse one. Under load, throughput was 303 and 214 commits per second, respectively.
#[derive(Debug)]
pub(super) struct LogFile {
    backend: FileBackend,
    file: File,
}

impl LogFile {
    pub(super) fn new(file: File) -> Result<LogFile, DatabaseError> {
        let second = file.try_clone().map_err(|error| DatabaseError::Storage(error.into()))?;
        Ok(LogFile { backend: FileBackend::new(file), file: second })
    }

    fn fill(&self, from: u64, to: u64) -> io::Result<()> {
        let zeros = vec![0; FILL_STEP];
        let mut at = from;
        while at < to {
            let step = usize::try_from(to - at).unwrap_or(FILL_STEP).min(FILL_STEP);
            self.file.write_all_at(&zeros[..step], at)?;
            at += step as u64;
        }
        Ok(())
    }
}

impl StorageBackend for LogFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.backend.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let before = self.backend.len()?;
        self.backend.set_len(len)?;
        Ok(self.fill(before, len.min(before.saturating_add(FILL_MAX)))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.backend.write(offset, data)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.backend.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.query_lock_range(start, end)
    }
}
