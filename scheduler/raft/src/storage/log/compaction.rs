//! Incremental log compaction. Each write deletes some of the entries that a snapshot covers, because
//! deleting them all in one transaction would stall commits.

use std::sync::atomic::{AtomicU64, Ordering};

use redb::{ReadableTable, Table};

use super::{Error, START, WriteBatch, encode_id, put, verify_checksum};
use crate::entry::{EntryId, decode_entry};

/// Limits the compaction work per transaction. A transaction may delete up to this many more entries than it
/// appends.
pub(super) const SURPLUS_MAX: u64 = 512;
const OPERATION: &str = "compacting";

/// Tracks how far the log may be compacted. The target is not persisted; after a restart, the next snapshot
/// sets it again.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// The index of the last entry that may be deleted.
    upto: AtomicU64,
}

impl Compaction {
    /// Deletes the next range of entries, within the transaction that wrote `batches`.
    pub(super) fn advance(
        &self,
        rows: &mut Table<'_, u64, &'static [u8]>,
        meta: &mut Table<'_, &'static str, &'static [u8]>,
        batches: &[WriteBatch],
    ) -> Result<(), Error> {
        let failed = |error| Error::new(OPERATION, error);

        let requested = batches.iter().filter_map(|batch| batch.compact).map(|entry| entry.index).max();
        let upto = self.upto.load(Ordering::Relaxed).max(requested.unwrap_or(0));
        self.upto.store(upto, Ordering::Relaxed);

        let first = rows.first().map_err(failed)?.map(|(index, _)| index.value());
        let Some(first) = first else { return Ok(()) };
        if first > upto {
            return Ok(());
        }

        let appended: u64 = batches.iter().map(|batch| batch.entries.len() as u64).sum();
        let index = upto.min(first + appended + SURPLUS_MAX - 1);

        // The last deleted entry becomes the log's start, so read its term before it is gone.
        let last = rows.get(index).map_err(failed)?;
        let last = last.and_then(|record| decode_entry(verify_checksum(record.value())?).ok());
        let last = last.ok_or_else(|| Error::corrupt(format!("cannot decode entry {index}")))?;

        rows.retain_in(..=index, |_, _| false).map_err(failed)?;
        put(meta, START, &encode_id(EntryId { term: last.term, index }), OPERATION)
    }
}
