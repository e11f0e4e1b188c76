//! Fetches a snapshot from a peer, chunk by chunk, and continues after a crash.

use redb::{Durability, ReadableDatabase, ReadableTable, WriteTransaction};

use super::{CHUNKS, Error, Manifest, PARTIAL, SnapshotStore, StoredChunk, durability_of};

impl SnapshotStore {
    /// Prepares to receive the snapshot, and returns the number of the next chunk; `None` if all chunks are
    /// here. Keeps the chunks of exactly this snapshot, and deletes all other unfinished ones.
    ///
    /// A snapshot that is whole here is never changed, even if the peer has divided the same state into other
    /// chunks: the state may be being restored from it.
    pub fn receive(&self, manifest: &Manifest) -> Result<Option<u32>, Error> {
        const DOING: &str = "starting to fetch a snapshot";
        let index = manifest.header.entry.index;
        if self.whole_for(manifest)?.is_some() {
            return Ok(None);
        }
        let encoded = manifest.encode();
        self.transaction(DOING, Durability::Immediate, |transaction| {
            let mut partial = transaction.open_table(PARTIAL).map_err(|error| Error::new(DOING, error))?;
            let resumed = partial
                .get(index)
                .map_err(|error| Error::new(DOING, error))?
                .is_some_and(|known| known.value() == encoded);
            let mut dropped = Vec::new();
            partial
                .retain(|other, _| {
                    let keep = other == index && resumed;
                    if !keep {
                        dropped.push(other);
                    }
                    keep
                })
                .map_err(|error| Error::new(DOING, error))?;
            if !resumed {
                dropped.push(index);
                partial.insert(index, encoded.as_slice()).map_err(|error| Error::new(DOING, error))?;
            }
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(DOING, error))?;
            for other in dropped {
                chunks
                    .retain_in((other, 0)..=(other, u32::MAX), |_, _| false)
                    .map_err(|error| Error::new(DOING, error))?;
            }
            Ok(())
        })?;
        self.next_missing(manifest)
    }

    /// Stores a chunk from the peer, and returns the number of the next one; `None` if all chunks are here.
    pub fn receive_chunk(
        &self,
        manifest: &Manifest,
        number: u32,
        chunk: &StoredChunk,
    ) -> Result<Option<u32>, Error> {
        const DOING: &str = "fetching a snapshot";
        let index = manifest.header.entry.index;
        if number >= manifest.chunks || !chunk.is_sound() {
            return Err(Error::BadChunk { number });
        }
        self.transaction(DOING, durability_of(number), |transaction| {
            still_under_way(transaction, manifest, DOING)?;
            let mut chunks = transaction.open_table(CHUNKS).map_err(|error| Error::new(DOING, error))?;
            chunks
                .insert((index, number), chunk.encode().as_slice())
                .map_err(|error| Error::new(DOING, error))?;
            Ok(())
        })?;
        self.next_missing(manifest)
    }

    /// Ends the fetch after the last chunk. Reads the snapshot back and marks it as whole. Returns its
    /// manifest, which differs from the peer's if the same state was already whole here.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if the snapshot does not restore the announced state.
    pub fn finish_receiving(&self, manifest: &Manifest) -> Result<Manifest, Error> {
        if let Some(known) = self.whole_for(manifest)? {
            return Ok(known);
        }
        const DOING: &str = "finishing a fetch";
        let under_way = |transaction: &WriteTransaction| still_under_way(transaction, manifest, DOING);
        self.transaction(DOING, Durability::None, under_way)?;
        // Check again: another fetch may have begun meanwhile and deleted the chunks of this one.
        self.mark_whole(manifest, under_way)?;
        Ok(manifest.clone())
    }

    /// The whole snapshot here that holds the same state at the same index.
    fn whole_for(&self, manifest: &Manifest) -> Result<Option<Manifest>, Error> {
        let index = manifest.header.entry.index;
        let Some(known) = self.whole(index)? else { return Ok(None) };
        if known.header == manifest.header {
            return Ok(Some(known));
        }
        tracing::error!(log.index = index, "a peer offers another state at the index of a snapshot here");
        Err(Error::Absent { index })
    }

    fn next_missing(&self, manifest: &Manifest) -> Result<Option<u32>, Error> {
        const DOING: &str = "looking for missing chunks";
        let index = manifest.header.entry.index;
        let transaction = self.database.begin_read().map_err(|error| Error::new(DOING, error))?;
        let table = transaction.open_table(CHUNKS).map_err(|error| Error::new(DOING, error))?;
        // Chunks arrive in order, so the first missing chunk follows the last one here.
        let last = table
            .range((index, 0)..=(index, u32::MAX))
            .map_err(|error| Error::new(DOING, error))?
            .next_back()
            .transpose()
            .map_err(|error| Error::new(DOING, error))?;
        let next = last.map_or(0, |(key, _)| key.value().1 + 1);
        Ok((next < manifest.chunks).then_some(next))
    }
}

/// Returns [`Error::Absent`] unless exactly this snapshot is being fetched.
fn still_under_way(
    transaction: &WriteTransaction,
    manifest: &Manifest,
    doing: &'static str,
) -> Result<(), Error> {
    let index = manifest.header.entry.index;
    let partial = transaction.open_table(PARTIAL).map_err(|error| Error::new(doing, error))?;
    let known = partial.get(index).map_err(|error| Error::new(doing, error))?;
    match known {
        Some(known) if known.value() == manifest.encode() => Ok(()),
        Some(_) | None => Err(Error::Absent { index }),
    }
}
