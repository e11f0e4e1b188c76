//! Checks at startup that replaying the log gives the state that this member had before.
//!
//! A member that was killed computes its state again from its snapshot and its log. A release with different rules would
//! silently compute another one. The member therefore keeps the index and the state hash of its last applied entry in a
//! file, and does not start if the replay disagrees. The file is never fsynced: whichever record survives a power loss is
//! still true, because applied entries never change.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::StartError;
use crate::entry::EntryId;
use crate::machine::StateMachine;
use crate::storage::recovery::Opened;

/// Holds the little-endian fields of a [`Record`], followed by their CRC32C. Another layout needs another name.
pub(super) const FILE: &str = "raft-applied";

/// What a replay depends on, besides the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Origin {
    /// A restore starts a new log under a new incarnation.
    incarnation: u64,
    /// The length of the skip list, which only grows. Skipping another entry changes the state on purpose.
    skipped_entries: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Record {
    origin: Origin,
    entry: EntryId,
    hash: u128,
}

impl Record {
    fn encode(self) -> Vec<u8> {
        let Record { origin, entry, hash } = self;
        let numbers = [origin.incarnation, origin.skipped_entries, entry.term, entry.index];
        let mut bytes = [numbers.map(u64::to_le_bytes).as_flattened(), &hash.to_le_bytes()].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Returns `None` for a file that is empty or torn.
    fn decode(bytes: &[u8]) -> Option<Record> {
        let (fields, checksum) = bytes.split_last_chunk()?;
        if crc32c::crc32c(fields) != u32::from_le_bytes(*checksum) {
            return None;
        }

        let (numbers, hash) = fields.split_last_chunk()?;
        let numbers: [[u8; 8]; 4] = numbers.as_chunks().0.try_into().ok()?;
        let [incarnation, skipped_entries, term, index] = numbers.map(u64::from_le_bytes);
        Some(Record {
            origin: Origin { incarnation, skipped_entries },
            entry: EntryId { term, index },
            hash: u128::from_le_bytes(*hash),
        })
    }
}

/// Records the state hash of a running member.
#[derive(Debug)]
pub(super) struct AppliedHash {
    /// `None` if the file cannot be created, as on a full disk.
    file: Option<File>,
    origin: Origin,
    /// The index that the file had at startup. A replay must not replace it with an earlier one.
    verified_index: u64,
}

impl AppliedHash {
    /// Replays the log on a copy of the state, up to the recorded entry, and compares the hashes.
    ///
    /// # Errors
    /// Fails if the hashes differ, or if the file is unreadable.
    pub(super) fn verify<M: StateMachine>(
        opened: &mut Opened<M>,
        directory: &Path,
    ) -> Result<AppliedHash, StartError> {
        let path = directory.join(FILE);
        let bytes = berth_durable::if_exists(fs::read(&path))
            .map_err(|source| StartError::File { path: path.clone(), source })?;
        let origin = Origin {
            incarnation: opened.identity.incarnation,
            skipped_entries: opened.applier.skip_list_length(),
        };

        let record = bytes.as_deref().and_then(Record::decode).filter(|record| record.origin == origin);
        if let Some(record) = record {
            check_replay(opened, record)?;
        }

        let verified_index = record.map_or(0, |record| record.entry.index);
        let file = File::options().write(true).create(true).truncate(record.is_none()).open(path);
        let file = file.inspect_err(|error| tracing::warn!(%error, "cannot create `{FILE}`")).ok();
        Ok(AppliedHash { file, origin, verified_index })
    }

    pub(super) fn record(&self, entry: EntryId, hash: u128) {
        if let Some(file) = &self.file
            && entry.index > self.verified_index
        {
            // If this fails, the previous record remains true.
            let _ = file.write_all_at(&Record { origin: self.origin, entry, hash }.encode(), 0);
        }
    }
}

fn check_replay<M: StateMachine>(opened: &mut Opened<M>, record: Record) -> Result<(), StartError> {
    let replayed = opened.start.tail.after(opened.start.applied.index);
    let entries: Vec<_> = replayed.take_while(|entry| entry.index <= record.entry.index).cloned().collect();

    // If the snapshot covers the entry, the snapshot's own hash has been checked.
    let last = entries.last().map(|entry| EntryId { term: entry.term, index: entry.index });
    if last != Some(record.entry) {
        return Ok(());
    }

    if opened.applier.hash_after(&entries)? != record.hash {
        return Err(StartError::ReplayDiffers { index: record.entry.index });
    }
    Ok(())
}
