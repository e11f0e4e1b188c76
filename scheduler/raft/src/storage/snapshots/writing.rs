//! Writes a snapshot of this member's own state.

use redb::Durability;

use super::{CHUNKS, Error, Header, Manifest, SnapshotStore, StoredChunk, durability_of};
use crate::machine::CHUNK_BYTES_MAX;

/// The fastest level. The disk is the limit, so a higher level gains nothing.
const ZSTD_LEVEL: i32 = 1;

/// A snapshot that is being written from the state.
#[derive(Debug)]
pub struct Writing<'a> {
    store: &'a SnapshotStore,
    header: Header,
    chunks: u32,
    bytes: u64,
    hasher: blake3::Hasher,
}

impl SnapshotStore {
    /// Starts to write a snapshot of the state. There must be no whole snapshot at this index.
    pub fn write(&self, header: Header) -> Result<Writing<'_>, Error> {
        self.drop_chunks(header.entry.index, Durability::None)?;
        Ok(Writing { store: self, header, chunks: 0, bytes: 0, hasher: blake3::Hasher::new() })
    }

    fn put(&self, index: u64, number: u32, stored: &StoredChunk) -> Result<(), Error> {
        const DOING: &str = "writing a chunk";
        self.transaction(DOING, durability_of(number), |transaction| {
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(DOING, error))?;
            chunks
                .insert((index, number), stored.encode().as_slice())
                .map_err(|error| Error::new(DOING, error))?;
            Ok(())
        })
    }
}

impl Writing<'_> {
    /// Adds the next chunk of the state.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), Error> {
        if chunk.len() > CHUNK_BYTES_MAX {
            return Err(Error::ChunkTooLong { bytes: chunk.len() });
        }
        let compressed = zstd::bulk::compress(chunk, ZSTD_LEVEL).map_err(Error::Compression)?;
        self.hasher.update(&compressed);
        self.bytes += u64::try_from(compressed.len()).expect("a length fits 64 bits");
        let stored = StoredChunk::new(compressed.into());
        self.store.put(self.header.entry.index, self.chunks, &stored)?;
        self.chunks += 1;
        Ok(())
    }

    /// Ends the snapshot after its last chunk. Reads it back, marks it as whole, and deletes the snapshot
    /// before it. Meanwhile a second state is in memory.
    ///
    /// # Errors
    /// [`Error::Absent`] if a newer snapshot became whole meanwhile: then this one is not needed.
    /// [`Error::Unreadable`] if the snapshot does not restore its state.
    pub fn finish(self) -> Result<Manifest, Error> {
        let index = self.header.entry.index;
        if self.store.newest()?.is_some_and(|newest| newest.header.entry.index > index) {
            return Err(Error::Absent { index });
        }
        let manifest = Manifest {
            header: self.header,
            chunks: self.chunks,
            bytes: self.bytes,
            blake3: *self.hasher.finalize().as_bytes(),
        };
        self.store.mark_whole(&manifest, |_| Ok(()))?;
        Ok(manifest)
    }
}
