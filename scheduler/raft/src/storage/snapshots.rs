//! The snapshot store: compressed, checksummed chunks in a separate redb database.
//!
//! A snapshot is written chunk by chunk, from the local state or from a peer, and becomes valid only when a
//! final transaction marks it complete. The store holds the latest complete snapshot, and at most one partial
//! snapshot from each source. A fetch resumes after a crash.
//!
//! Before it is marked complete, a snapshot is verified by restoring it and comparing state hashes. This
//! matters because it replaces the last good snapshot, and the log before it is deleted.

mod manifest;
mod reading;
mod receiving;
mod writing;

use std::io::{self, ErrorKind};

use redb::{
    Database, Durability, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition, WriteTransaction,
};

use crate::machine::{CHUNK_BYTES_MAX, StateMachine};
use crate::storage::replaceable::{Files, Replaceable, copy_rows};

pub use manifest::{Header, InvalidManifestError, Manifest};
pub use reading::StoredChunk;
pub use writing::SnapshotWriter;

/// Maps (snapshot index, chunk number) to the checksum and compressed bytes.
const CHUNKS: TableDefinition<'_, (u64, u32), &[u8]> = TableDefinition::new("chunks");
/// Maps an index to the manifest of a complete snapshot.
const COMPLETE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("whole");
/// Maps an index to the manifest of a snapshot that is being fetched.
const PARTIAL: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("partial");
const CACHE_BYTES: usize = 64 << 20;
/// Number of chunks per fsync. A crash during a fetch loses at most this many.
const CHUNKS_PER_SYNC: u32 = 16;

/// A snapshot could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The stored data is corrupt.
    #[error(
        "this server's snapshots are corrupt ({reason}) and the log before \
         them was compacted. Move this data directory aside, and keep it for its keys \
         and task logs. Then run `berth operator remove` on a healthy server, and rejoin through \
         `server.peers` or `berth operator join-token server`. If this is the only server, restore a backup with \
         `berth operator snapshot restore` instead"
    )]
    Corrupt { reason: String },
    /// The disk or the database failed.
    #[error("the snapshot store failed while {operation}")]
    Failed {
        operation: &'static str,
        #[source]
        source: Box<redb::Error>,
    },
    /// No matching snapshot exists at this index. A newer one may have replaced it.
    #[error("snapshot at index {index} not found")]
    NotFound { index: u64 },
    /// The state machine produced an oversized chunk.
    #[error("snapshot chunk is too large: {bytes} bytes (limit {CHUNK_BYTES_MAX})")]
    ChunkTooLong { bytes: usize },
    #[error("chunk {number} from the peer is invalid")]
    BadChunk { number: u32 },
    /// The state could not be compressed or decompressed.
    #[error("compression failed")]
    Compression(#[source] io::Error),
    /// A new snapshot failed verification. The previous one is retained.
    #[error("the snapshot at index {index} failed verification and was discarded")]
    Unreadable {
        /// The index of the last entry that the snapshot covers.
        index: u64,
        #[source]
        source: Box<Error>,
    },
    /// The chunks do not contain a valid state.
    #[error(transparent)]
    Restore(#[from] crate::machine::RestoreError),
    #[error(transparent)]
    TooOld(#[from] crate::machine::TooOldError),
}

impl Error {
    fn new(operation: &'static str, source: impl Into<redb::Error>) -> Self {
        match source.into() {
            redb::Error::Corrupted(reason) => Self::Corrupt { reason },
            // These I/O errors indicate a truncated file, or a file that is not a redb database.
            redb::Error::Io(error)
                if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
            {
                Self::Corrupt { reason: error.to_string() }
            }
            source => Self::Failed { operation, source: Box::new(source) },
        }
    }

    fn corrupt(reason: impl Into<String>) -> Self {
        Self::Corrupt { reason: reason.into() }
    }
}

/// Verifies a snapshot by restoring its state.
type Verify = fn(&SnapshotStore, &Manifest) -> Result<(), Error>;

/// All snapshots of one member.
#[derive(Debug)]
pub struct SnapshotStore {
    database: Replaceable<Database>,
    verify: Verify,
}

impl SnapshotStore {
    /// Opens the store for the state machine `M`. Deletes any local snapshot that was left unfinished.
    pub fn open<M: StateMachine>(backend: impl StorageBackend) -> Result<Self, Error> {
        const OPERATION: &str = "opening the database";
        let database =
            Replaceable::new(open_database(backend).map_err(|error| Error::new(OPERATION, error))?);
        let store = Self { database, verify: |store, manifest| store.restore::<M>(manifest).map(drop) };

        store.transaction(OPERATION, Durability::Immediate, |transaction| {
            let complete = transaction.open_table(COMPLETE).map_err(|error| Error::new(OPERATION, error))?;
            let partial = transaction.open_table(PARTIAL).map_err(|error| Error::new(OPERATION, error))?;

            let mut known = Vec::new();
            for table in [&complete, &partial] {
                for row in table.iter().map_err(|error| Error::new(OPERATION, error))? {
                    known.push(row.map_err(|error| Error::new(OPERATION, error))?.0.value());
                }
            }

            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(OPERATION, error))?;
            chunks.retain(|key, _| known.contains(&key.0)).map_err(|error| Error::new(OPERATION, error))
        })?;
        Ok(store)
    }

    /// Returns the latest complete snapshot.
    pub fn latest(&self) -> Result<Option<Manifest>, Error> {
        const OPERATION: &str = "looking up the latest snapshot";
        let database = self.database.get();
        let transaction = database.begin_read().map_err(|error| Error::new(OPERATION, error))?;
        let table = transaction.open_table(COMPLETE).map_err(|error| Error::new(OPERATION, error))?;
        let last = table.last().map_err(|error| Error::new(OPERATION, error))?;
        last.map(|(_, bytes)| decode_manifest(bytes.value())).transpose()
    }

    /// Returns the complete snapshot at this index.
    pub fn get_complete(&self, index: u64) -> Result<Option<Manifest>, Error> {
        const OPERATION: &str = "looking up a snapshot";
        let database = self.database.get();
        let transaction = database.begin_read().map_err(|error| Error::new(OPERATION, error))?;
        let table = transaction.open_table(COMPLETE).map_err(|error| Error::new(OPERATION, error))?;
        let found = table.get(index).map_err(|error| Error::new(OPERATION, error))?;
        found.map(|bytes| decode_manifest(bytes.value())).transpose()
    }

    /// Deletes all snapshots. Used when initializing a directory.
    pub fn clear(&self) -> Result<(), Error> {
        const OPERATION: &str = "clearing the database";
        self.transaction(OPERATION, Durability::Immediate, |transaction| {
            for table in [COMPLETE, PARTIAL] {
                let mut table =
                    transaction.open_table(table).map_err(|error| Error::new(OPERATION, error))?;
                table.retain(|_, _| false).map_err(|error| Error::new(OPERATION, error))?;
            }

            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(OPERATION, error))?;
            chunks.retain(|_, _| false).map_err(|error| Error::new(OPERATION, error))
        })
    }

    /// Copies the snapshots to the empty backend of a copy, and continues there. No trace of deleted ones remains.
    pub(crate) fn purge(&self, backend: impl StorageBackend, files: &Files) -> Result<(), Error> {
        let rewrite = || -> Result<(), redb::Error> {
            let copy = open_database(backend)?;
            let original = self.database.lock().map_err(redb::Error::Io)?;

            let (from, to) = (original.begin_read()?, copy.begin_write()?);
            copy_rows(&from, &to, COMPLETE, ..)?;
            copy_rows(&from, &to, PARTIAL, ..)?;
            copy_rows(&from, &to, CHUNKS, ..)?;
            to.commit()?;
            drop(from);

            original.replace(copy, files).map_err(redb::Error::Io)
        };
        rewrite().map_err(|error| Error::new("rewriting the database", error))
    }

    /// Deletes the chunks of an unfinished snapshot.
    fn drop_chunks(&self, index: u64, durability: Durability) -> Result<(), Error> {
        const OPERATION: &str = "deleting chunks";
        self.transaction(OPERATION, durability, |transaction| {
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(OPERATION, error))?;
            chunks
                .retain_in((index, 0)..=(index, u32::MAX), |_, _| false)
                .map_err(|error| Error::new(OPERATION, error))?;

            let mut partial =
                transaction.open_table(PARTIAL).map_err(|error| Error::new(OPERATION, error))?;
            partial.remove(index).map_err(|error| Error::new(OPERATION, error))?;
            Ok(())
        })
    }

    /// Verifies a fully written snapshot, marks it complete and deletes all older snapshots. If verification
    /// fails, deletes the new snapshot instead and returns [`Error::Unreadable`].
    fn mark_complete(
        &self,
        manifest: &Manifest,
        check: impl FnOnce(&WriteTransaction) -> Result<(), Error>,
    ) -> Result<(), Error> {
        const OPERATION: &str = "marking a snapshot complete";
        let index = manifest.header.entry.index;

        match (self.verify)(self, manifest) {
            Ok(()) => {}
            // A failure of the disk says nothing about the snapshot.
            Err(error @ Error::Failed { .. }) => return Err(error),
            Err(error) => {
                self.drop_chunks(index, Durability::Immediate)?;
                return Err(Error::Unreadable { index, source: Box::new(error) });
            }
        }

        self.transaction(OPERATION, Durability::Immediate, |transaction| {
            check(transaction)?;
            let mut complete =
                transaction.open_table(COMPLETE).map_err(|error| Error::new(OPERATION, error))?;
            complete.retain_in(..index, |_, _| false).map_err(|error| Error::new(OPERATION, error))?;
            complete
                .insert(index, manifest.encode().as_slice())
                .map_err(|error| Error::new(OPERATION, error))?;

            let mut partial =
                transaction.open_table(PARTIAL).map_err(|error| Error::new(OPERATION, error))?;
            partial.retain_in(..=index, |_, _| false).map_err(|error| Error::new(OPERATION, error))?;

            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(OPERATION, error))?;
            chunks.retain_in(..(index, 0), |_, _| false).map_err(|error| Error::new(OPERATION, error))
        })
    }

    fn transaction<T>(
        &self,
        operation: &'static str,
        durability: Durability,
        change: impl FnOnce(&WriteTransaction) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let database = self.database.lock().map_err(|error| Error::new(operation, redb::Error::Io(error)))?;
        let mut transaction = database.begin_write().map_err(|error| Error::new(operation, error))?;
        transaction.set_durability(durability).map_err(|error| Error::new(operation, error))?;

        let done = change(&transaction)?;
        transaction.commit().map_err(|error| Error::new(operation, error))?;
        Ok(done)
    }
}

fn open_database(backend: impl StorageBackend) -> Result<Database, redb::DatabaseError> {
    Database::builder()
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true)
        .create_with_backend(backend)
}

fn decode_manifest(bytes: &[u8]) -> Result<Manifest, Error> {
    Manifest::decode(bytes).map_err(|_| Error::corrupt("invalid manifest"))
}

/// Returns the durability to use when writing this chunk.
fn durability_of(number: u32) -> Durability {
    if number % CHUNKS_PER_SYNC == CHUNKS_PER_SYNC - 1 { Durability::Immediate } else { Durability::None }
}

#[cfg(test)]
mod tests;
