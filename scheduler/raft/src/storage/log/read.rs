//! Reads the whole log, with every possible check.

use std::collections::BTreeSet;

use raft::eraftpb::{Entry, HardState};
use redb::{Database, ReadableDatabase, ReadableTable};

use super::{
    ENTRIES, Error, GIVEN_UP, HARD_STATE, IDENTITY, META, PEERS, Peers, Recovered, START, decode_id, unsealed,
};
use crate::entry::{EntryId, decode_entry, decode_hard_state};
use crate::identity::Identity;

const DOING: &str = "reading it";

/// What peers have reported about their logs. Fails if this log was given up.
pub(super) fn peers(database: &Database) -> Result<Peers, Error> {
    let transaction = database.begin_read().map_err(|error| Error::new(DOING, error))?;
    let meta = transaction.open_table(META).map_err(|error| Error::new(DOING, error))?;
    if let Some(why) = meta.get(GIVEN_UP).map_err(|error| Error::new(DOING, error))? {
        return Err(Error::damaged(String::from_utf8_lossy(why.value())));
    }
    let told = meta.get(PEERS).map_err(|error| Error::new(DOING, error))?;
    told.map_or_else(|| Ok(Peers::default()), |told| Peers::decode(told.value()))
}

pub(super) fn everything(database: &Database) -> Result<Recovered, Error> {
    let transaction = database.begin_read().map_err(|error| Error::new(DOING, error))?;
    let meta = transaction.open_table(META).map_err(|error| Error::new(DOING, error))?;
    let read = |key: &str| -> Result<Option<Vec<u8>>, Error> {
        Ok(meta.get(key).map_err(|error| Error::new(DOING, error))?.map(|value| value.value().to_vec()))
    };

    let Some(identity) = read(IDENTITY)? else {
        return Ok(Recovered {
            identity: None,
            hard_state: HardState::default(),
            unmet: BTreeSet::new(),
            start: EntryId::default(),
            entries: Vec::new(),
        });
    };
    let identity = Identity::decode(&identity).map_err(|_| Error::damaged("the identity cannot be read"))?;
    let start = read(START)?
        .as_deref()
        .and_then(decode_id)
        .ok_or_else(|| Error::damaged("the place where the log begins cannot be read"))?;
    let hard_state = read(HARD_STATE)?
        .as_deref()
        .and_then(unsealed)
        .and_then(|bytes| decode_hard_state(bytes).ok())
        .ok_or_else(|| Error::damaged("term and vote cannot be read"))?;

    let rows = transaction.open_table(ENTRIES).map_err(|error| Error::new(DOING, error))?;
    let mut entries = Vec::new();
    let mut before = start;
    for row in rows.iter().map_err(|error| Error::new(DOING, error))? {
        let (index, record) = row.map_err(|error| Error::new(DOING, error))?;
        let entry = checked(index.value(), record.value(), before)?;
        before = EntryId { term: entry.term, index: entry.index };
        entries.push(entry);
    }
    if before.term > hard_state.term {
        return Err(Error::damaged(format!("entry {} is of a later term than was stored", before.index)));
    }
    if hard_state.commit > before.index {
        return Err(Error::damaged(format!(
            "the log ends at {} but {} was known to be committed",
            before.index, hard_state.commit
        )));
    }
    let unmet = super::unmet(&meta, DOING)?;
    Ok(Recovered { identity: Some(identity), hard_state, unmet, start, entries })
}

fn checked(index: u64, record: &[u8], before: EntryId) -> Result<Entry, Error> {
    let entry = unsealed(record)
        .and_then(|bytes| decode_entry(bytes).ok())
        .ok_or_else(|| Error::damaged(format!("entry {index} does not match its checksum")))?;
    if entry.index != index || index != before.index + 1 {
        return Err(Error::damaged(format!("entry {} is missing", before.index + 1)));
    }
    if entry.term < before.term {
        return Err(Error::damaged(format!("entry {index} is of an earlier term than the one before")));
    }
    Ok(entry)
}
