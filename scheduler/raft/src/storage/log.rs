//! The durable log: entries, hard state, identity and known peers, in one redb database.
//!
//! One [`WriteBatch`], or several that wait together, is one durable transaction. When [`LogStore::write`]
//! returns, the batch survives any crash. If the disk returns other bytes than were written, opening fails
//! with [`Error::Damaged`]. No error here is ever retried.

mod compaction;
mod peers;
mod read;
mod tail;
mod commit_marker;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU64, Ordering};

use raft::eraftpb::{Entry, HardState, Message};
use redb::{
    Database, Durability, ReadableDatabase, ReadableTable, StorageBackend, Table, TableDefinition,
    WriteTransaction,
};

use crate::entry::{EntryId, encode_entry, encode_hard_state};
use crate::identity::Identity;
use crate::membership::MemberId;

use commit_marker::CommitMarker;
use compaction::Compaction;
use peers::Peers;

pub use tail::Tail;

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const INCARNATIONS: TableDefinition<'_, u64, u64> = TableDefinition::new("incarnations");
const IDENTITY: &str = "identity";
const HARD_STATE: &str = "hard_state";
const START: &str = "start";
/// Ids of first members that this member has not met; see [`LogStore::met`].
const UNMET: &str = "unmet";
const FORMAT: &str = "format";
/// Rises with every transaction. Compared with the commit marker, and with what peers know.
const SEQUENCE: &str = "sequence";
/// See [`Peers`].
const PEERS: &str = "peers";
/// The reason why this log must no longer be used. Set when a peer has said so.
const GIVEN_UP: &str = "given_up";
/// Raised when older releases cannot read the new form.
const FORMAT_NOW: u8 = 7;
/// The log is read once, at the start. Afterwards the cache only holds the pages that appends change.
const CACHE_BYTES: usize = 32 << 20;

/// Why the log could not be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The disk returned other bytes than were written.
    #[error(
        "the log of this member is damaged ({what}). It may have forgotten votes and entries it has \
         confirmed, so it must not act under its id again: on a healthy member run `berth operator remove`, \
         empty this data directory, then let it join anew: `berth operator join-token server`"
    )]
    Damaged { what: String },
    /// The disk or the database failed.
    #[error("the log store failed while {doing}")]
    Failed {
        doing: &'static str,
        #[source]
        source: Box<redb::Error>,
    },
    /// Another release wrote this directory.
    #[error(
        "the data directory was written by another release: its log has format {found}, and this one reads {FORMAT_NOW}"
    )]
    Format { found: u8 },
    /// The directory already belongs to a member.
    #[error("the data directory already belongs to member {} of cluster {}", .0.member, .0.cluster)]
    Taken(Identity),
}

impl Error {
    pub(crate) fn new(doing: &'static str, source: impl Into<redb::Error>) -> Self {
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

    fn io(doing: &'static str, error: std::io::Error) -> Self {
        Self::new(doing, redb::Error::Io(error))
    }

    fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged { what: what.into() }
    }
}

/// What must be on disk before the messages of the batch may be sent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WriteBatch {
    /// Rises with each batch. The driver gets the number back when this batch and all earlier ones are
    /// durable.
    pub number: u64,
    /// A snapshot replaces the log: delete all entries, and continue after this one.
    pub reset: Option<EntryId>,
    /// Entries to append. They replace old entries from the same index on.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard_state: Option<HardState>,
    /// A durable snapshot covers the entries up to and including this one. They may be deleted, by this
    /// write or by later ones.
    pub compact: Option<EntryId>,
    /// Messages to send once the batch is durable.
    pub messages: Vec<Message>,
}

impl WriteBatch {
    /// Whether the batch writes anything. A batch may hold only messages, which wait for earlier batches.
    pub fn writes(&self) -> bool {
        self.reset.is_some()
            || !self.entries.is_empty()
            || self.hard_state.is_some()
            || self.compact.is_some()
    }
}

/// The content of the log after opening.
#[derive(Debug, Clone, PartialEq)]
pub struct Recovered {
    /// `None` in a new directory.
    pub identity: Option<Identity>,
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// First members of the cluster that this member has never met. Empty unless this is a first member.
    pub unmet: BTreeSet<MemberId>,
    /// The entry before the first entry of the log.
    pub start: EntryId,
    /// The entries, without gaps.
    pub entries: Vec<Entry>,
}

/// The log on disk.
#[derive(Debug)]
pub struct LogStore {
    database: Database,
    commit_marker: CommitMarker,
    /// The sequence number of the last durable transaction.
    written: AtomicU64,
    peers: Peers,
    compaction: Compaction,
}

impl LogStore {
    /// Opens the log, checks every byte, and returns the content.
    pub fn open(backend: impl StorageBackend) -> Result<(Self, Recovered), Error> {
        const DOING: &str = "opening it";
        let (commit_marker, behind) = CommitMarker::split(backend);
        let confirmed = commit_marker.last().map_err(|error| Error::io(DOING, error))?;
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(true)
            .create_with_backend(behind)
            .map_err(|error| Error::new(DOING, error))?;
        let (written, peers, compaction) = (AtomicU64::new(0), Peers::default(), Compaction::default());
        let mut store = Self { database, commit_marker, written, peers, compaction };
        let found = store.prepare()?;
        if found < confirmed {
            return Err(Error::damaged(format!(
                "transaction {confirmed} was confirmed, the last one that can be read is {found}"
            )));
        }
        store.written = AtomicU64::new(found);
        store.peers = read::peers(&store.database)?;
        let recovered = read::everything(&store.database)?;
        Ok((store, recovered))
    }

    /// The number of transactions that this log holds. All of them are durable.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Call this when a peer's process has started. `written` is what its log holds. Returns `false` if its
    /// log held more before: then the peer has forgotten what it confirmed.
    pub fn peer_begins(&self, member: MemberId, start: u64, written: u64) -> bool {
        self.peers.begins(member, start, written)
    }

    /// Updates what a peer's log holds. The next transaction stores it.
    pub fn peer_goes_on(&self, member: MemberId, start: u64, written: u64) {
        self.peers.goes_on(member, start, written);
    }

    /// Marks this log as unusable. Opening it returns [`Error::Damaged`] from now on.
    pub fn give_up(&self, why: &str) -> Result<(), Error> {
        const DOING: &str = "giving it up";
        self.transaction(DOING, |transaction| {
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(DOING, error))?;
            put(&mut meta, GIVEN_UP, why.as_bytes(), DOING)
        })
    }

    /// Creates missing tables, and returns the sequence number of the last transaction.
    fn prepare(&self) -> Result<u64, Error> {
        const DOING: &str = "preparing it";
        let transaction = self.database.begin_write().map_err(|error| Error::new(DOING, error))?;
        let found = {
            transaction.open_table(ENTRIES).map_err(|error| Error::new(DOING, error))?;
            transaction.open_table(INCARNATIONS).map_err(|error| Error::new(DOING, error))?;
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(DOING, error))?;
            let format = meta.get(FORMAT).map_err(|error| Error::new(DOING, error))?;
            let format = format.map(|format| format.value().to_vec());
            match format.as_deref() {
                None => put(&mut meta, FORMAT, &[FORMAT_NOW], DOING)?,
                Some([FORMAT_NOW]) => {}
                Some([found]) => return Err(Error::Format { found: *found }),
                Some(_) => return Err(Error::damaged("the format has the wrong length")),
            }
            sequence(&meta, DOING)?
        };
        transaction.commit().map_err(|error| Error::new(DOING, error))?;
        Ok(found)
    }

    /// Makes a new directory that of a member, once. The log begins after `start`. For a first member,
    /// `unmet` holds the other first members.
    pub fn found(
        &self,
        identity: &Identity,
        start: EntryId,
        unmet: &BTreeSet<MemberId>,
    ) -> Result<(), Error> {
        const DOING: &str = "writing the identity";
        let hard_state = HardState { term: start.term, commit: start.index, ..HardState::default() };
        self.transaction(DOING, |transaction| {
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(DOING, error))?;
            let before = meta.get(IDENTITY).map_err(|error| Error::new(DOING, error))?;
            if let Some(before) = before {
                let taken = Identity::decode(before.value())
                    .map_err(|_| Error::damaged("the identity cannot be read"))?;
                return Err(Error::Taken(taken));
            }
            drop(before);
            put(&mut meta, IDENTITY, &identity.encode(), DOING)?;
            put(&mut meta, START, &encode_id(start), DOING)?;
            put(&mut meta, UNMET, &encode_ids(unmet), DOING)?;
            put(&mut meta, HARD_STATE, &sealed(encode_hard_state(&hard_state)), DOING)
        })
    }

    /// Stores for good that a peer and this member know each other's incarnations.
    pub fn met(&self, member: MemberId) -> Result<(), Error> {
        const DOING: &str = "remembering that a peer was met";
        {
            let reading = self.database.begin_read().map_err(|error| Error::new(DOING, error))?;
            let meta = reading.open_table(META).map_err(|error| Error::new(DOING, error))?;
            if !unmet(&meta, DOING)?.contains(&member) {
                return Ok(());
            }
        }
        self.transaction(DOING, |transaction| {
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(DOING, error))?;
            let mut left = unmet(&meta, DOING)?;
            left.remove(&member);
            put(&mut meta, UNMET, &encode_ids(&left), DOING)
        })
    }

    /// Writes the batches in their order, in one durable transaction. After an error the store must not be
    /// used again.
    pub fn write(&self, batches: &[WriteBatch]) -> Result<(), Error> {
        const DOING: &str = "appending";
        if !batches.iter().any(WriteBatch::writes) {
            return Ok(());
        }
        self.transaction(DOING, |transaction| {
            let mut rows = transaction.open_table(ENTRIES).map_err(|error| Error::new(DOING, error))?;
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(DOING, error))?;
            for batch in batches {
                write_batch(&mut rows, &mut meta, batch).map_err(|error| Error::new(DOING, error))?;
            }
            self.compaction.go_on(&mut rows, &mut meta, batches)?;
            match batches.iter().rev().find_map(|batch| batch.hard_state.as_ref()) {
                Some(state) => put(&mut meta, HARD_STATE, &sealed(encode_hard_state(state)), DOING),
                None => Ok(()),
            }
        })
    }

    /// Runs one durable transaction with the next sequence number, and notes that number in the commit marker
    /// afterwards.
    fn transaction(
        &self,
        doing: &'static str,
        change: impl FnOnce(&WriteTransaction) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut transaction = self.database.begin_write().map_err(|error| Error::new(doing, error))?;
        transaction.set_durability(Durability::Immediate).map_err(|error| Error::new(doing, error))?;
        change(&transaction)?;
        let next = {
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(doing, error))?;
            let next = sequence(&meta, doing)? + 1;
            put(&mut meta, SEQUENCE, &next.to_le_bytes(), doing)?;
            put(&mut meta, PEERS, &self.peers.encode(), doing)?;
            next
        };
        transaction.commit().map_err(|error| Error::new(doing, error))?;
        self.commit_marker.note(next).map_err(|error| Error::io(doing, error))?;
        self.written.store(next, Ordering::Release);
        Ok(())
    }

    /// Returns the incarnation under which a peer was first seen, and stores `incarnation` for good if the
    /// peer is new. A peer that comes back with another incarnation has forgotten its votes.
    pub fn remember_incarnation(&self, member: MemberId, incarnation: u64) -> Result<u64, Error> {
        const DOING: &str = "remembering a peer";
        let known = {
            let reading = self.database.begin_read().map_err(|error| Error::new(DOING, error))?;
            let table = reading.open_table(INCARNATIONS).map_err(|error| Error::new(DOING, error))?;
            table.get(member).map_err(|error| Error::new(DOING, error))?.map(|known| known.value())
        };
        if let Some(known) = known {
            return Ok(known);
        }
        self.transaction(DOING, |transaction| {
            let mut table = transaction.open_table(INCARNATIONS).map_err(|error| Error::new(DOING, error))?;
            table.insert(member, incarnation).map_err(|error| Error::new(DOING, error))?;
            Ok(())
        })?;
        Ok(incarnation)
    }
}

fn write_batch(
    rows: &mut Table<'_, u64, &'static [u8]>,
    meta: &mut Table<'_, &'static str, &'static [u8]>,
    batch: &WriteBatch,
) -> Result<(), redb::StorageError> {
    if let Some(start) = batch.reset {
        rows.retain(|_, _| false)?;
        meta.insert(START, encode_id(start).as_slice())?;
    }
    for entry in &batch.entries {
        rows.insert(entry.index, sealed(encode_entry(entry)).as_slice())?;
    }
    if let Some(last) = batch.entries.last() {
        rows.retain_in(last.index + 1.., |_, _| false)?;
    }
    Ok(())
}

fn put(
    meta: &mut Table<'_, &'static str, &'static [u8]>,
    key: &str,
    value: &[u8],
    doing: &'static str,
) -> Result<(), Error> {
    meta.insert(key, value).map_err(|error| Error::new(doing, error))?;
    Ok(())
}

fn sequence(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    doing: &'static str,
) -> Result<u64, Error> {
    let Some(value) = meta.get(SEQUENCE).map_err(|error| Error::new(doing, error))? else { return Ok(0) };
    let bytes = value.value().try_into().map_err(|_| Error::damaged("the sequence has the wrong length"))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Puts a checksum before the bytes.
fn sealed(bytes: Vec<u8>) -> Vec<u8> {
    let mut record = Vec::with_capacity(bytes.len() + 4);
    record.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    record.extend_from_slice(&bytes);
    record
}

/// Removes the checksum; `None` if it does not match.
fn unsealed(record: &[u8]) -> Option<&[u8]> {
    let (checksum, bytes) = record.split_first_chunk::<4>()?;
    (u32::from_le_bytes(*checksum) == crc32c::crc32c(bytes)).then_some(bytes)
}

fn unmet(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    doing: &'static str,
) -> Result<BTreeSet<MemberId>, Error> {
    match meta.get(UNMET).map_err(|error| Error::new(doing, error))? {
        Some(record) => decode_ids(record.value())
            .ok_or_else(|| Error::damaged("the list of members that were not met cannot be read")),
        None => Ok(BTreeSet::new()),
    }
}

fn encode_ids(ids: &BTreeSet<MemberId>) -> Vec<u8> {
    sealed(ids.iter().flat_map(|id| id.to_le_bytes()).collect())
}

fn decode_ids(record: &[u8]) -> Option<BTreeSet<MemberId>> {
    let (ids, rest) = unsealed(record)?.as_chunks::<8>();
    rest.is_empty().then(|| ids.iter().map(|id| u64::from_le_bytes(*id)).collect())
}

fn encode_id(id: EntryId) -> Vec<u8> {
    let mut bytes = id.term.to_le_bytes().to_vec();
    bytes.extend_from_slice(&id.index.to_le_bytes());
    sealed(bytes)
}

fn decode_id(record: &[u8]) -> Option<EntryId> {
    let bytes: &[u8; 16] = unsealed(record)?.try_into().ok()?;
    let (term, index) = bytes.split_first_chunk::<8>()?;
    Some(EntryId { term: u64::from_le_bytes(*term), index: u64::from_le_bytes(index.try_into().ok()?) })
}

#[cfg(test)]
mod tests;
