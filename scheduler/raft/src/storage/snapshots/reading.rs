//! Reads snapshot chunks: compressed for peers, or decompressed and verified for the state machine.

use prost::bytes::Bytes;
use redb::{ReadableDatabase, ReadableTable};

use super::{CHUNKS, COMPLETE, Error, Manifest, SnapshotStore};
use crate::machine::{CHUNK_BYTES_MAX, StateMachine};

/// A chunk in its storage and wire format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredChunk {
    /// The compressed contents of the chunk.
    pub bytes: Bytes,
    /// The checksum of the compressed bytes.
    pub crc32c: u32,
}

impl StoredChunk {
    /// Computes the checksum of `bytes`.
    pub fn new(bytes: Bytes) -> Self {
        let crc32c = crc32c::crc32c(&bytes);
        Self { bytes, crc32c }
    }

    /// Whether the bytes match the checksum.
    pub fn is_valid(&self) -> bool {
        crc32c::crc32c(&self.bytes) == self.crc32c
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut record = self.crc32c.to_le_bytes().to_vec();
        record.extend_from_slice(&self.bytes);
        record
    }

    fn decode(record: &[u8]) -> Option<Self> {
        let (checksum, bytes) = record.split_first_chunk::<4>()?;
        Some(Self { bytes: Bytes::copy_from_slice(bytes), crc32c: u32::from_le_bytes(*checksum) })
    }
}

impl SnapshotStore {
    /// Returns one chunk of a complete snapshot, to send to a peer.
    pub fn chunk(&self, index: u64, number: u32) -> Result<StoredChunk, Error> {
        const OPERATION: &str = "reading a chunk";
        let database = self.database.get();
        let transaction = database.begin_read().map_err(|error| Error::new(OPERATION, error))?;
        let complete = transaction.open_table(COMPLETE).map_err(|error| Error::new(OPERATION, error))?;
        if complete.get(index).map_err(|error| Error::new(OPERATION, error))?.is_none() {
            return Err(Error::NotFound { index });
        }
        drop(complete);

        self.read_chunk(index, number)?.ok_or(Error::NotFound { index })
    }

    /// Restores the state. Verifies each chunk's checksum, the hash of all chunks and the state hash.
    pub fn restore<M: StateMachine>(&self, manifest: &Manifest) -> Result<M, Error> {
        M::check_level(manifest.header.feature_level)?;

        // The state machine takes plain chunks, so a read error ends the iterator and is returned afterward.
        let index = manifest.header.entry.index;
        let mut hasher = blake3::Hasher::new();
        let mut failure = None;
        let mut numbers = 0..manifest.chunks;
        let mut chunks = std::iter::from_fn(|| {
            let number = numbers.next()?;
            match self.decompress_chunk(index, number, &mut hasher) {
                Ok(chunk) => Some(chunk),
                Err(error) => {
                    failure = Some(error);
                    numbers = 0..0;
                    None
                }
            }
        });

        let machine = M::restore(&mut chunks);
        // Drain the remaining chunks: the state machine may stop reading early, but the hash covers all of
        // them.
        while chunks.next().is_some() {}

        if let Some(error) = failure {
            return Err(error);
        }
        let machine = machine?;

        if hasher.finalize().as_bytes() != &manifest.blake3 {
            return Err(Error::corrupt(format!("hash mismatch in the snapshot at index {index}")));
        }
        if machine.state_hash() != manifest.header.state_hash {
            let message = format!("state hash mismatch after restoring the snapshot at index {index}");
            return Err(Error::corrupt(message));
        }

        Ok(machine)
    }

    pub(super) fn read_chunk(&self, index: u64, number: u32) -> Result<Option<StoredChunk>, Error> {
        const OPERATION: &str = "reading a chunk";
        let database = self.database.get();
        let transaction = database.begin_read().map_err(|error| Error::new(OPERATION, error))?;
        let table = transaction.open_table(CHUNKS).map_err(|error| Error::new(OPERATION, error))?;
        let Some(record) = table.get((index, number)).map_err(|error| Error::new(OPERATION, error))? else {
            return Ok(None);
        };

        let chunk = StoredChunk::decode(record.value()).filter(StoredChunk::is_valid).ok_or_else(|| {
            Error::corrupt(format!("checksum mismatch in chunk {number} of the snapshot at index {index}"))
        })?;
        Ok(Some(chunk))
    }

    fn decompress_chunk(
        &self,
        index: u64,
        number: u32,
        hasher: &mut blake3::Hasher,
    ) -> Result<Vec<u8>, Error> {
        let Some(stored) = self.read_chunk(index, number)? else {
            return Err(Error::corrupt(format!(
                "chunk {number} of the snapshot at index {index} is missing"
            )));
        };

        hasher.update(&stored.bytes);
        zstd::bulk::decompress(&stored.bytes, CHUNK_BYTES_MAX).map_err(Error::Compression)
    }
}
