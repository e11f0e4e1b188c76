//! Rewrites the log into a new file without its beginning, so that no trace of those entries remains.

use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend};

use super::{
    Contents, ENTRIES, Error, HARD_STATE, INCARNATIONS, LogStore, META, START, decode_id, encode_id,
    verify_checksum,
};
use crate::entry::{EntryId, decode_entry, decode_hard_state};
use crate::storage::replaceable::{Files, copy_rows};

const OPERATION: &str = "rewriting the log";

impl LogStore {
    /// Returns true if a committed entry is durable here or has been compacted, and no later write will touch it or those
    /// before it. `term` must be one that this member has reached since it applied the entry, because a queued write of an
    /// earlier term can still replace that.
    pub(crate) fn has_stored(&self, entry: EntryId, term: u64) -> Result<bool, Error> {
        let database = &self.contents.get().database;
        let check = || Ok(stored_term(database)? >= term && start_after(database, entry)?.is_some());
        check().map_err(|error: redb::Error| Error::new(OPERATION, error))
    }

    /// Copies all that follows an entry to the empty backend of a copy, and continues there. Writes wait meanwhile.
    ///
    /// A durable snapshot must cover the entry, and [`LogStore::has_stored`] must hold for it.
    pub(crate) fn purge(
        &self,
        through: EntryId,
        backend: impl StorageBackend,
        files: &Files,
    ) -> Result<(), Error> {
        let (copy, _) = Contents::open(backend)?;

        let original = self.contents.lock().map_err(|error| Error::io(OPERATION, error))?;
        let start = start_after(&original.database, through).map_err(|error| Error::new(OPERATION, error))?;
        let start = start.ok_or_else(|| Error::corrupt(format!("entry {} is missing", through.index)))?;
        copy_after(&original.database, &copy.database, start)
            .map_err(|error| Error::new(OPERATION, error))?;

        copy.commit_marker.record(self.written()).map_err(|error| Error::io(OPERATION, error))?;
        original.replace(copy, files).map_err(|error| Error::io(OPERATION, error))
    }
}

fn stored_term(database: &Database) -> Result<u64, redb::Error> {
    let transaction = database.begin_read()?;
    let meta = transaction.open_table(META)?;
    let state =
        meta.get(HARD_STATE)?.and_then(|record| decode_hard_state(verify_checksum(record.value())?).ok());
    Ok(state.map_or(0, |state| state.term))
}

/// Returns where the log starts without the entries up to this one, or `None` if it does not reach that entry.
fn start_after(database: &Database, through: EntryId) -> Result<Option<EntryId>, redb::Error> {
    let transaction = database.begin_read()?;
    let start = transaction.open_table(META)?.get(START)?.and_then(|record| decode_id(record.value()));
    if start.is_some_and(|start| start.index >= through.index) {
        return Ok(start);
    }

    let entries = transaction.open_table(ENTRIES)?;
    let record = entries.get(through.index)?;
    let stored = record.and_then(|record| decode_entry(verify_checksum(record.value())?).ok());
    Ok(stored.filter(|stored| stored.term == through.term).map(|_| through))
}

fn copy_after(original: &Database, copy: &Database, start: EntryId) -> Result<(), redb::Error> {
    let (from, to) = (original.begin_read()?, copy.begin_write()?);
    copy_rows(&from, &to, ENTRIES, start.index + 1..)?;
    copy_rows(&from, &to, INCARNATIONS, ..)?;
    copy_rows(&from, &to, META, ..)?;

    to.open_table(META)?.insert(START, encode_id(start).as_slice())?;
    Ok(to.commit()?)
}
