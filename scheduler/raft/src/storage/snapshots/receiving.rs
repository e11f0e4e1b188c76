//! Stores a snapshot fetched from a peer, chunk by chunk. The transfer resumes after a crash.

use redb::{Durability, ReadableDatabase, ReadableTable, WriteTransaction};

use super::{CHUNKS, Error, Manifest, PARTIAL, SnapshotStore, StoredChunk, durability_of};

impl SnapshotStore {
    /// Prepares to receive a snapshot and returns the next chunk number, or `None` if all chunks are present.
    /// Keeps existing chunks of this exact snapshot and deletes all other partial snapshots.
    ///
    /// A complete local snapshot is never modified, even if the peer chunked the same state differently,
    /// because a restore may be reading it.
    pub fn receive(&self, manifest: &Manifest) -> Result<Option<u32>, Error> {
        const OPERATION: &str = "starting to fetch a snapshot";
        let index = manifest.header.entry.index;
        if self.find_equivalent(manifest)?.is_some() {
            return Ok(None);
        }

        let encoded = manifest.encode();
        self.transaction(OPERATION, Durability::Immediate, |transaction| {
            let mut partial =
                transaction.open_table(PARTIAL).map_err(|error| Error::new(OPERATION, error))?;
            let resumed = partial
                .get(index)
                .map_err(|error| Error::new(OPERATION, error))?
                .is_some_and(|existing| existing.value() == encoded);

            // Forget every other unfinished fetch, and then delete its chunks.
            let mut dropped = Vec::new();
            partial
                .retain(|other, _| {
                    let keep = other == index && resumed;
                    if !keep {
                        dropped.push(other);
                    }
                    keep
                })
                .map_err(|error| Error::new(OPERATION, error))?;
            if !resumed {
                dropped.push(index);
                partial.insert(index, encoded.as_slice()).map_err(|error| Error::new(OPERATION, error))?;
            }

            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(OPERATION, error))?;
            for other in dropped {
                chunks
                    .retain_in((other, 0)..=(other, u32::MAX), |_, _| false)
                    .map_err(|error| Error::new(OPERATION, error))?;
            }
            Ok(())
        })?;

        self.next_missing(manifest)
    }

    /// Stores a chunk from the peer and returns the next chunk number, or `None` if all chunks are present.
    pub fn receive_chunk(
        &self,
        manifest: &Manifest,
        number: u32,
        chunk: &StoredChunk,
    ) -> Result<Option<u32>, Error> {
        const OPERATION: &str = "fetching a snapshot";
        let index = manifest.header.entry.index;
        if number >= manifest.chunks || !chunk.is_valid() {
            return Err(Error::BadChunk { number });
        }

        self.transaction(OPERATION, durability_of(number), |transaction| {
            check_in_progress(transaction, manifest, OPERATION)?;
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(OPERATION, error))?;
            chunks
                .insert((index, number), chunk.encode().as_slice())
                .map_err(|error| Error::new(OPERATION, error))?;
            Ok(())
        })?;

        self.next_missing(manifest)
    }

    /// Verifies the received snapshot and marks it complete. Returns its manifest, which differs from the
    /// peer's if a complete snapshot of the same state already existed.
    ///
    /// # Errors
    /// Returns [`Error::Unreadable`] if the snapshot does not restore the state that the manifest describes.
    pub fn finish_receiving(&self, manifest: &Manifest) -> Result<Manifest, Error> {
        if let Some(existing) = self.find_equivalent(manifest)? {
            return Ok(existing);
        }

        const OPERATION: &str = "finishing a fetch";
        let in_progress =
            |transaction: &WriteTransaction| check_in_progress(transaction, manifest, OPERATION);
        self.transaction(OPERATION, Durability::None, in_progress)?;

        // Check again, because another fetch may have started and deleted these chunks.
        self.mark_complete(manifest, in_progress)?;
        Ok(manifest.clone())
    }

    /// Returns the complete local snapshot with the same header, if any.
    fn find_equivalent(&self, manifest: &Manifest) -> Result<Option<Manifest>, Error> {
        let index = manifest.header.entry.index;
        let Some(existing) = self.get_complete(index)? else { return Ok(None) };
        if existing.header == manifest.header {
            return Ok(Some(existing));
        }

        tracing::error!(
            log.index = index,
            "a peer's snapshot differs from the local snapshot at the same index"
        );
        Err(Error::NotFound { index })
    }

    fn next_missing(&self, manifest: &Manifest) -> Result<Option<u32>, Error> {
        const OPERATION: &str = "looking for missing chunks";
        let index = manifest.header.entry.index;
        let database = self.database.get();
        let transaction = database.begin_read().map_err(|error| Error::new(OPERATION, error))?;
        let table = transaction.open_table(CHUNKS).map_err(|error| Error::new(OPERATION, error))?;

        // Chunks arrive in order, so the first missing chunk follows the last stored one.
        let last = table
            .range((index, 0)..=(index, u32::MAX))
            .map_err(|error| Error::new(OPERATION, error))?
            .next_back()
            .transpose()
            .map_err(|error| Error::new(OPERATION, error))?;
        let next = last.map_or(0, |(key, _)| key.value().1 + 1);
        Ok((next < manifest.chunks).then_some(next))
    }
}

/// Returns [`Error::NotFound`] unless this exact snapshot is being fetched.
fn check_in_progress(
    transaction: &WriteTransaction,
    manifest: &Manifest,
    operation: &'static str,
) -> Result<(), Error> {
    let index = manifest.header.entry.index;
    let partial = transaction.open_table(PARTIAL).map_err(|error| Error::new(operation, error))?;
    let existing = partial.get(index).map_err(|error| Error::new(operation, error))?;
    match existing {
        Some(existing) if existing.value() == manifest.encode() => Ok(()),
        Some(_) | None => Err(Error::NotFound { index }),
    }
}
