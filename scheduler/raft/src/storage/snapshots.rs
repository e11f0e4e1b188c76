//! Snapshots, stored in chunks in a separate database.
//!
//! A snapshot is written chunk by chunk, from the state here or from a peer. It counts only when the last
//! transaction marks it as whole. The store holds the newest whole snapshot, and at most one unfinished
//! snapshot from the state and one from a peer. Chunks that were fetched before a crash are not fetched
//! again.
//!
//! Before a snapshot is marked, it is read back into a state, which is compared with the original. This
//! matters because the new snapshot replaces the last good one, and the log behind it is deleted.

mod manifest;
mod reading;
mod receiving;
mod writing;

use std::io::ErrorKind;

use redb::{
    Database, Durability, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition, WriteTransaction,
};

use crate::machine::{CHUNK_BYTES_MAX, StateMachine};

pub use manifest::{Header, Manifest, NotAManifest};
pub use reading::StoredChunk;
pub use writing::Writing;

/// Maps (index of the snapshot, number of the chunk) to checksum and compressed bytes.
const CHUNKS: TableDefinition<'_, (u64, u32), &[u8]> = TableDefinition::new("chunks");
/// Maps an index to the manifest of a whole snapshot.
const WHOLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("whole");
/// Maps an index to the manifest of a snapshot that is being fetched.
const PARTIAL: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("partial");
const CACHE_BYTES: usize = 64 << 20;
/// Chunks between two syncs. A crash during a fetch loses at most this many.
const CHUNKS_PER_SYNC: u32 = 16;

/// Why a snapshot could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The disk returned other bytes than were written.
    #[error(
        "the snapshots of this member are damaged ({what}); the log before them is gone. On a healthy member run \
         `berth operator remove`, empty this data directory, then let it join anew: `berth operator join-token server`"
    )]
    Damaged { what: String },
    /// The disk or the database failed.
    #[error("the snapshot store failed while {doing}")]
    Failed {
        doing: &'static str,
        #[source]
        source: Box<redb::Error>,
    },
    /// There is no whole snapshot at this index, or no unfinished one. A newer snapshot may have replaced it.
    #[error("there is no such snapshot at index {index}")]
    Absent { index: u64 },
    /// The state machine made a chunk that is too long.
    #[error("a chunk has {bytes} bytes, {CHUNK_BYTES_MAX} are allowed")]
    ChunkTooLong { bytes: usize },
    #[error("chunk {number} from the peer is not what was announced")]
    BadChunk { number: u32 },
    /// The state could not be compressed or decompressed.
    #[error("compression failed")]
    Compression(#[source] std::io::Error),
    /// A snapshot was written or fetched, but does not restore its state. The snapshot before it is kept.
    #[error("the snapshot at index {index} does not give back the state it is of, and is not kept")]
    Unreadable {
        /// The index of the last entry that the snapshot covers.
        index: u64,
        #[source]
        source: Box<Error>,
    },
    /// The chunks do not hold a valid state.
    #[error(transparent)]
    Restore(#[from] crate::machine::RestoreError),
    #[error(transparent)]
    TooOld(#[from] crate::machine::TooOld),
}

impl Error {
    fn new(doing: &'static str, source: impl Into<redb::Error>) -> Self {
        match source.into() {
            redb::Error::Corrupted(what) => Self::Damaged { what },
            // This includes a file that does not look like a database, and a file that is cut short.
            redb::Error::Io(error)
                if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
            {
                Self::Damaged { what: error.to_string() }
            }
            source => Self::Failed { doing, source: Box::new(source) },
        }
    }

    fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged { what: what.into() }
    }
}

/// Rebuilds the state of a snapshot, to check the snapshot.
type ReadBack = fn(&SnapshotStore, &Manifest) -> Result<(), Error>;

/// All snapshots of one member.
#[derive(Debug)]
pub struct SnapshotStore {
    database: Database,
    read_back: ReadBack,
}

impl SnapshotStore {
    /// Opens the store. `M` is the state machine of the member. Deletes a snapshot that was being written
    /// from the state when the store was last closed.
    pub fn open<M: StateMachine>(backend: impl StorageBackend) -> Result<Self, Error> {
        const DOING: &str = "opening it";
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(true)
            .create_with_backend(backend)
            .map_err(|error| Error::new(DOING, error))?;
        let store = Self { database, read_back: |store, manifest| store.restore::<M>(manifest).map(drop) };
        store.transaction(DOING, Durability::Immediate, |transaction| {
            let whole = transaction.open_table(WHOLE).map_err(|error| Error::new(DOING, error))?;
            let partial = transaction.open_table(PARTIAL).map_err(|error| Error::new(DOING, error))?;
            let mut known = Vec::new();
            for table in [&whole, &partial] {
                for row in table.iter().map_err(|error| Error::new(DOING, error))? {
                    known.push(row.map_err(|error| Error::new(DOING, error))?.0.value());
                }
            }
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(DOING, error))?;
            chunks.retain(|key, _| known.contains(&key.0)).map_err(|error| Error::new(DOING, error))
        })?;
        Ok(store)
    }

    /// The newest whole snapshot.
    pub fn newest(&self) -> Result<Option<Manifest>, Error> {
        const DOING: &str = "looking for the newest snapshot";
        let transaction = self.database.begin_read().map_err(|error| Error::new(DOING, error))?;
        let table = transaction.open_table(WHOLE).map_err(|error| Error::new(DOING, error))?;
        let last = table.last().map_err(|error| Error::new(DOING, error))?;
        last.map(|(_, bytes)| described(bytes.value())).transpose()
    }

    /// The whole snapshot at this index.
    pub fn whole(&self, index: u64) -> Result<Option<Manifest>, Error> {
        const DOING: &str = "looking for a snapshot";
        let transaction = self.database.begin_read().map_err(|error| Error::new(DOING, error))?;
        let table = transaction.open_table(WHOLE).map_err(|error| Error::new(DOING, error))?;
        let found = table.get(index).map_err(|error| Error::new(DOING, error))?;
        found.map(|bytes| described(bytes.value())).transpose()
    }

    /// Deletes everything. Used if a directory does not yet belong to a member.
    pub fn clear(&self) -> Result<(), Error> {
        const DOING: &str = "clearing it";
        self.transaction(DOING, Durability::Immediate, |transaction| {
            for table in [WHOLE, PARTIAL] {
                let mut table = transaction.open_table(table).map_err(|error| Error::new(DOING, error))?;
                table.retain(|_, _| false).map_err(|error| Error::new(DOING, error))?;
            }
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(DOING, error))?;
            chunks.retain(|_, _| false).map_err(|error| Error::new(DOING, error))
        })
    }

    /// Deletes the chunks of an unfinished snapshot.
    fn drop_chunks(&self, index: u64, durability: Durability) -> Result<(), Error> {
        const DOING: &str = "dropping chunks";
        self.transaction(DOING, durability, |transaction| {
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(DOING, error))?;
            chunks
                .retain_in((index, 0)..=(index, u32::MAX), |_, _| false)
                .map_err(|error| Error::new(DOING, error))?;
            let mut partial = transaction.open_table(PARTIAL).map_err(|error| Error::new(DOING, error))?;
            partial.remove(index).map_err(|error| Error::new(DOING, error))?;
            Ok(())
        })
    }

    /// Reads back a snapshot whose chunks are complete, marks it as whole, and deletes all older snapshots.
    /// Deletes a snapshot that does not restore its state, and returns [`Error::Unreadable`].
    fn mark_whole(
        &self,
        manifest: &Manifest,
        check: impl FnOnce(&WriteTransaction) -> Result<(), Error>,
    ) -> Result<(), Error> {
        const DOING: &str = "marking a snapshot as whole";
        let index = manifest.header.entry.index;
        match (self.read_back)(self, manifest) {
            Ok(()) => {}
            Err(error @ Error::Failed { .. }) => return Err(error),
            Err(error) => {
                self.drop_chunks(index, Durability::Immediate)?;
                return Err(Error::Unreadable { index, source: Box::new(error) });
            }
        }
        self.transaction(DOING, Durability::Immediate, |transaction| {
            check(transaction)?;
            let mut whole = transaction.open_table(WHOLE).map_err(|error| Error::new(DOING, error))?;
            whole.retain_in(..index, |_, _| false).map_err(|error| Error::new(DOING, error))?;
            whole.insert(index, manifest.encode().as_slice()).map_err(|error| Error::new(DOING, error))?;
            let mut partial = transaction.open_table(PARTIAL).map_err(|error| Error::new(DOING, error))?;
            partial.retain_in(..=index, |_, _| false).map_err(|error| Error::new(DOING, error))?;
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(DOING, error))?;
            chunks.retain_in(..(index, 0), |_, _| false).map_err(|error| Error::new(DOING, error))
        })
    }

    fn transaction<T>(
        &self,
        doing: &'static str,
        durability: Durability,
        change: impl FnOnce(&WriteTransaction) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut transaction = self.database.begin_write().map_err(|error| Error::new(doing, error))?;
        transaction.set_durability(durability).map_err(|error| Error::new(doing, error))?;
        let done = change(&transaction)?;
        transaction.commit().map_err(|error| Error::new(doing, error))?;
        Ok(done)
    }
}

fn described(bytes: &[u8]) -> Result<Manifest, Error> {
    Manifest::decode(bytes).map_err(|_| Error::damaged("a manifest cannot be read"))
}

/// The durability of the transaction for the chunk with this number.
fn durability_of(number: u32) -> Durability {
    if number % CHUNKS_PER_SYNC == CHUNKS_PER_SYNC - 1 { Durability::Immediate } else { Durability::None }
}

#[cfg(test)]
mod tests;
