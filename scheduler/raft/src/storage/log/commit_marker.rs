//! Commit marker: the sequence number of the last acknowledged transaction, stored in front of the database
//! in the same file.
//!
//! redb rolls back an unreadable last transaction, whether it was torn by a crash (and never acknowledged) or
//! corrupted after being acknowledged. The marker detects the second case. It is not fsynced: it survives a
//! process exit, and the next transaction makes it durable.

use std::io;
use std::ops::Bound;
use std::sync::Arc;

use redb::{BackendError, StorageBackend};

/// Offset of the database in the file.
const OFFSET: u64 = 4_096;
/// Offsets of the two marker slots, which are written alternately. They are in different sectors, so that a
/// torn write leaves one intact.
const SLOTS: [u64; 2] = [0, 2_048];
/// Size of a marker: the sequence number followed by its checksum.
const MARKER_BYTES: usize = 12;

/// Reads and writes the marker slots of the log file.
#[derive(Debug)]
pub(super) struct CommitMarker {
    storage: Arc<dyn StorageBackend>,
}

/// The part of the log file after the commit marker, which redb uses as its storage backend.
#[derive(Debug)]
pub(super) struct OffsetBackend {
    storage: Arc<dyn StorageBackend>,
}

impl CommitMarker {
    pub(super) fn split(storage: impl StorageBackend) -> (Self, OffsetBackend) {
        let storage: Arc<dyn StorageBackend> = Arc::new(storage);
        (Self { storage: Arc::clone(&storage) }, OffsetBackend { storage })
    }

    /// Returns the sequence number of the last transaction known to be acknowledged, or 0 if there is none.
    pub(super) fn last(&self) -> io::Result<u64> {
        let length = self.storage.len()?;
        let mut last = 0;
        for slot in SLOTS {
            if length < slot + MARKER_BYTES as u64 {
                break;
            }

            let mut marker = [0; MARKER_BYTES];
            self.storage.read(slot, &mut marker)?;

            // A slot with a wrong checksum was torn or never written.
            let (sequence, checksum) = marker.split_at(8);
            if crc32c::crc32c(sequence).to_le_bytes() == *checksum {
                let sequence = sequence.try_into().expect("the slice has 8 bytes");
                last = last.max(u64::from_le_bytes(sequence));
            }
        }
        Ok(last)
    }

    /// Records that this transaction is durable. Call this before acknowledging the transaction.
    pub(super) fn record(&self, sequence: u64) -> io::Result<()> {
        let mut marker = [0; MARKER_BYTES];
        let bytes = sequence.to_le_bytes();
        marker[..8].copy_from_slice(&bytes);
        marker[8..].copy_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());

        let slot = SLOTS[usize::from(sequence % 2 == 1)];
        Ok(self.storage.write(slot, &marker)?)
    }
}

impl StorageBackend for OffsetBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.storage.len()?.saturating_sub(OFFSET))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.storage.read(offset + OFFSET, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.storage.set_len(len + OFFSET)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.storage.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.storage.write(offset + OFFSET, data)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.storage.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.storage.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.storage.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.storage.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.storage.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.storage.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.storage.query_lock_range(start, end)
    }
}
