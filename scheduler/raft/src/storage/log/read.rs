//! Reads and validates the entire log at startup.

use raft::eraftpb::{Entry, HardState};
use redb::{Database, ReadableDatabase, ReadableTable};

use super::{
    ENTRIES, Error, HARD_STATE, IDENTITY, INVALIDATED, META, PEERS, Peers, Recovered, START, decode_id,
    verify_checksum,
};
use crate::entry::{EntryId, decode_entry, decode_hard_state};
use crate::identity::Identity;

const OPERATION: &str = "reading the log";

/// Reads the peers' reported transaction counts. Fails if this log was invalidated.
pub(super) fn peers(database: &Database) -> Result<Peers, Error> {
    let transaction = database.begin_read().map_err(|error| Error::new(OPERATION, error))?;
    let meta = transaction.open_table(META).map_err(|error| Error::new(OPERATION, error))?;
    if let Some(reason) = meta.get(INVALIDATED).map_err(|error| Error::new(OPERATION, error))? {
        return Err(Error::corrupt(String::from_utf8_lossy(reason.value())));
    }

    let record = meta.get(PEERS).map_err(|error| Error::new(OPERATION, error))?;
    let Some(record) = record else { return Ok(Peers::default()) };
    Peers::decode(record.value())
}

pub(super) fn recover(database: &Database) -> Result<Recovered, Error> {
    let transaction = database.begin_read().map_err(|error| Error::new(OPERATION, error))?;
    let meta = transaction.open_table(META).map_err(|error| Error::new(OPERATION, error))?;
    let read = |key: &str| -> Result<Option<Vec<u8>>, Error> {
        Ok(meta.get(key).map_err(|error| Error::new(OPERATION, error))?.map(|value| value.value().to_vec()))
    };

    let Some(identity) = read(IDENTITY)? else {
        return Ok(Recovered {
            identity: None,
            hard_state: HardState::default(),
            start: EntryId::default(),
            entries: Vec::new(),
        });
    };

    let identity = Identity::decode(&identity).map_err(|_| Error::corrupt("invalid identity record"))?;
    let start = read(START)?
        .as_deref()
        .and_then(decode_id)
        .ok_or_else(|| Error::corrupt("invalid log start record"))?;
    let hard_state = read(HARD_STATE)?
        .as_deref()
        .and_then(verify_checksum)
        .and_then(|bytes| decode_hard_state(bytes).ok())
        .ok_or_else(|| Error::corrupt("invalid term and vote record"))?;

    let rows = transaction.open_table(ENTRIES).map_err(|error| Error::new(OPERATION, error))?;
    let mut entries = Vec::new();
    let mut previous = start;
    for row in rows.iter().map_err(|error| Error::new(OPERATION, error))? {
        let (index, record) = row.map_err(|error| Error::new(OPERATION, error))?;
        let entry = validate_entry(index.value(), record.value(), previous)?;
        previous = EntryId { term: entry.term, index: entry.index };
        entries.push(entry);
    }

    // The hard state must agree with the last entry.
    if previous.term > hard_state.term {
        return Err(Error::corrupt(format!(
            "the term of entry {} is later than the current term stored in the log",
            previous.index
        )));
    }
    if hard_state.commit > previous.index {
        return Err(Error::corrupt(format!(
            "the log ends at index {}, but the commit index is {}",
            previous.index, hard_state.commit
        )));
    }

    Ok(Recovered { identity: Some(identity), hard_state, start, entries })
}

fn validate_entry(index: u64, record: &[u8], previous: EntryId) -> Result<Entry, Error> {
    let entry = verify_checksum(record)
        .and_then(|bytes| decode_entry(bytes).ok())
        .ok_or_else(|| Error::corrupt(format!("checksum mismatch in entry {index}")))?;

    if entry.index != index || index != previous.index + 1 {
        return Err(Error::corrupt(format!("entry {} is missing", previous.index + 1)));
    }
    if entry.term < previous.term {
        return Err(Error::corrupt(format!("entry {index} has an earlier term than its predecessor")));
    }
    Ok(entry)
}
