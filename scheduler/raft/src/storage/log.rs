//! The durable Raft log: entries, hard state, identity and known peers, in one redb database.
//!
//! Each call to [`LogStore::write`] commits one or more [`WriteBatch`]es in a single transaction, which
//! survives any crash once the call returns. Corruption is detected on open and reported as
//! [`Error::Corrupt`]. Errors are never retried.
//!
//! Raft is safe only if a member never forgets a vote or an entry that it has acknowledged. Checksums cannot
//! show that intact data is out of date, so the store keeps three further records:
//!
//! - Transactions are numbered, and the last number is copied to a *commit marker* outside the database. If
//!   redb rolls back a damaged transaction 42 on open, the database says 41 and the marker says 42.
//! - Peers report their transaction counts. A peer that reported 900 and restarts with 700 has had its data
//!   directory replaced with an older copy.
//! - Each data directory has an ID, its *incarnation*. A peer that returns with a different incarnation has
//!   lost its directory altogether.

mod compaction;
mod peers;
mod purge;
mod read;
mod tail;
mod commit_marker;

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
use crate::storage::replaceable::Replaceable;

use commit_marker::CommitMarker;
use compaction::Compaction;
use peers::Peers;

pub use tail::Tail;

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const INCARNATIONS: TableDefinition<'_, u64, u64> = TableDefinition::new("incarnations");
// Older logs also have the key `unmet` in `META`. Its value is an empty list, and the name must not be reused.
const IDENTITY: &str = "identity";
const HARD_STATE: &str = "hard_state";
const START: &str = "start";
const FORMAT: &str = "format";
/// The key for the transaction counter. To detect lost writes, the counter is checked against the commit
/// marker and against the last count that this member reported to its peers.
const SEQUENCE: &str = "sequence";
/// The key for the transaction counts that peers have reported. See [`Peers`].
const PEERS: &str = "peers";
/// The key for the reason why this log must no longer be used. It is set after a peer detects a rollback.
const INVALIDATED: &str = "given_up";
/// The version of the on-disk log format. Increment this when older releases cannot read the new format.
const FORMAT_VERSION: u8 = 8;
/// Size of the database's page cache. The log is read only once, at startup. After that, the cache needs to
/// hold only the pages that appends modify.
const CACHE_BYTES: usize = 32 << 20;

/// The log could not be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The stored data is corrupt.
    #[error(
        "this server's Raft log is corrupt ({reason}). It may have lost acknowledged votes and \
         entries, so it must not reuse its ID. Move this data directory aside, and keep it for its keys \
         and task logs. Then run `berth operator remove` on a healthy server, and rejoin through \
         `server.peers` or `berth operator join-token server`. If this is the only server, restore a backup with \
         `berth operator snapshot restore` instead"
    )]
    Corrupt { reason: String },
    /// The disk or the database failed.
    #[error("Raft log storage failed while {operation}")]
    Failed {
        operation: &'static str,
        #[source]
        source: Box<redb::Error>,
    },
    /// A different release wrote this directory.
    #[error(
        "the data directory was written by a different release: its log has format {found}, but \
         this release reads format {FORMAT_VERSION}"
    )]
    Format { found: u8 },
    /// The directory already belongs to a member.
    #[error("the data directory already belongs to server {} of cluster {}", .0.member, .0.cluster)]
    AlreadyInitialized(Identity),
}

impl Error {
    pub(crate) fn new(operation: &'static str, source: impl Into<redb::Error>) -> Self {
        match source.into() {
            redb::Error::Corrupted(reason) => Self::Corrupt { reason },
            // These I/O errors indicate a truncated file, or a file that is not a redb database.
            redb::Error::Io(error)
                if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
            {
                Self::Corrupt { reason: error.to_string() }
            }
            source => Self::Failed { operation, source: Box::new(source) },
        }
    }

    fn io(operation: &'static str, error: std::io::Error) -> Self {
        Self::new(operation, redb::Error::Io(error))
    }

    fn corrupt(reason: impl Into<String>) -> Self {
        Self::Corrupt { reason: reason.into() }
    }
}

/// Changes that must be durable before the batch's messages are sent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WriteBatch {
    /// Increasing batch number, reported back to the driver once this batch and all earlier ones are durable.
    pub number: u64,
    /// Set when a snapshot replaces the log: delete all entries and continue after this one.
    pub reset: Option<EntryId>,
    /// Entries to append. They replace existing entries from the same index onward.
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
    /// Returns whether the batch has anything to write to disk, as opposed to only messages that are waiting
    /// for earlier batches.
    pub fn has_writes(&self) -> bool {
        self.reset.is_some()
            || !self.entries.is_empty()
            || self.hard_state.is_some()
            || self.compact.is_some()
    }
}

/// The contents of the log at startup.
#[derive(Debug, Clone, PartialEq)]
pub struct Recovered {
    /// The member's identity, or `None` in a new directory.
    pub identity: Option<Identity>,
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// The entry before the first entry of the log.
    pub start: EntryId,
    /// The entries, without gaps.
    pub entries: Vec<Entry>,
}

/// The log on disk.
#[derive(Debug)]
pub struct LogStore {
    contents: Replaceable<Contents>,
    /// The sequence number of the last durable transaction.
    written: AtomicU64,
    peers: Peers,
    compaction: Compaction,
}

/// The two parts of the log's file.
#[derive(Debug)]
struct Contents {
    database: Database,
    commit_marker: CommitMarker,
}

impl Contents {
    /// Also returns the number of the last transaction that was acknowledged.
    fn open(backend: impl StorageBackend) -> Result<(Self, u64), Error> {
        const OPERATION: &str = "opening the database";
        let (commit_marker, inner) = CommitMarker::split(backend);
        let acknowledged = commit_marker.last().map_err(|error| Error::io(OPERATION, error))?;
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(true)
            .create_with_backend(inner)
            .map_err(|error| Error::new(OPERATION, error))?;
        Ok((Self { database, commit_marker }, acknowledged))
    }
}

impl LogStore {
    /// Opens the log, verifies all checksums and returns its contents.
    pub fn open(backend: impl StorageBackend) -> Result<(Self, Recovered), Error> {
        let (contents, acknowledged) = Contents::open(backend)?;

        let written = AtomicU64::new(0);
        let peers = Peers::default();
        let compaction = Compaction::default();
        let mut store = Self { contents: Replaceable::new(contents), written, peers, compaction };

        let found = store.prepare()?;
        if found < acknowledged {
            return Err(Error::corrupt(format!(
                "transaction {acknowledged} was acknowledged, but the last readable one is {found}"
            )));
        }

        store.written = AtomicU64::new(found);
        store.peers = read::peers(&store.contents.get().database)?;
        let recovered = read::recover(&store.contents.get().database)?;
        Ok((store, recovered))
    }

    /// Returns the number of durable transactions in this log.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Records the transaction count with which a peer's process started. Returns `false` if the peer
    /// previously reported a higher count, which means that it has lost acknowledged writes.
    ///
    /// `start` is an ID of the peer's process, and `written` is the count. A process that merely reconnects
    /// presents its initial count again, so the counts are compared only when `start` changes.
    pub fn record_peer_start(&self, member: MemberId, start: u64, written: u64) -> bool {
        self.peers.record_start(member, start, written)
    }

    /// Updates a peer's transaction count. It is persisted with the next transaction.
    pub fn record_peer_progress(&self, member: MemberId, start: u64, written: u64) {
        self.peers.record_progress(member, start, written);
    }

    /// Marks this log as unusable, so that opening it fails with [`Error::Corrupt`].
    pub fn invalidate(&self, reason: &str) -> Result<(), Error> {
        const OPERATION: &str = "invalidating the log";
        self.transaction(OPERATION, |transaction| {
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(OPERATION, error))?;
            put(&mut meta, INVALIDATED, reason.as_bytes(), OPERATION)
        })
    }

    /// Creates missing tables, and returns the sequence number of the last transaction.
    fn prepare(&self) -> Result<u64, Error> {
        const OPERATION: &str = "creating tables";
        let contents = self.contents.get();
        let transaction = contents.database.begin_write().map_err(|error| Error::new(OPERATION, error))?;
        let found = {
            transaction.open_table(ENTRIES).map_err(|error| Error::new(OPERATION, error))?;
            transaction.open_table(INCARNATIONS).map_err(|error| Error::new(OPERATION, error))?;
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(OPERATION, error))?;

            let format = meta.get(FORMAT).map_err(|error| Error::new(OPERATION, error))?;
            let format = format.map(|format| format.value().to_vec());
            match format.as_deref() {
                None => put(&mut meta, FORMAT, &[FORMAT_VERSION], OPERATION)?,
                Some([FORMAT_VERSION]) => {}
                Some([found]) => return Err(Error::Format { found: *found }),
                Some(_) => return Err(Error::corrupt("invalid format record")),
            }
            sequence(&meta, OPERATION)?
        };

        transaction.commit().map_err(|error| Error::new(OPERATION, error))?;
        Ok(found)
    }

    /// Initializes an empty directory with a member's identity. The log begins after `start`.
    pub fn initialize(&self, identity: &Identity, start: EntryId) -> Result<(), Error> {
        const OPERATION: &str = "writing the identity";
        let hard_state = HardState { term: start.term, commit: start.index, ..HardState::default() };
        self.transaction(OPERATION, |transaction| {
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(OPERATION, error))?;
            let before = meta.get(IDENTITY).map_err(|error| Error::new(OPERATION, error))?;
            if let Some(before) = before {
                let owner = Identity::decode(before.value())
                    .map_err(|_| Error::corrupt("invalid identity record"))?;
                return Err(Error::AlreadyInitialized(owner));
            }
            drop(before);

            put(&mut meta, IDENTITY, &identity.encode(), OPERATION)?;
            put(&mut meta, START, &encode_id(start), OPERATION)?;
            put(&mut meta, HARD_STATE, &with_checksum(encode_hard_state(&hard_state)), OPERATION)
        })
    }

    /// Writes the batches in order, in one durable transaction. After an error, the store must not be used
    /// again.
    pub fn write(&self, batches: &[WriteBatch]) -> Result<(), Error> {
        const OPERATION: &str = "appending";
        if !batches.iter().any(WriteBatch::has_writes) {
            return Ok(());
        }

        self.transaction(OPERATION, |transaction| {
            let mut rows = transaction.open_table(ENTRIES).map_err(|error| Error::new(OPERATION, error))?;
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(OPERATION, error))?;
            for batch in batches {
                write_batch(&mut rows, &mut meta, batch).map_err(|error| Error::new(OPERATION, error))?;
            }
            self.compaction.advance(&mut rows, &mut meta, batches)?;

            // Each hard state replaces the previous one, so only the last needs to be stored.
            match batches.iter().rev().find_map(|batch| batch.hard_state.as_ref()) {
                Some(state) => {
                    put(&mut meta, HARD_STATE, &with_checksum(encode_hard_state(state)), OPERATION)
                }
                None => Ok(()),
            }
        })
    }

    /// Runs one durable transaction with the next sequence number, then records that number in the commit
    /// marker.
    fn transaction(
        &self,
        operation: &'static str,
        change: impl FnOnce(&WriteTransaction) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let contents = self.contents.lock().map_err(|error| Error::io(operation, error))?;
        let mut transaction =
            contents.database.begin_write().map_err(|error| Error::new(operation, error))?;
        transaction.set_durability(Durability::Immediate).map_err(|error| Error::new(operation, error))?;
        change(&transaction)?;

        let next = {
            let mut meta = transaction.open_table(META).map_err(|error| Error::new(operation, error))?;
            let next = sequence(&meta, operation)? + 1;
            put(&mut meta, SEQUENCE, &next.to_le_bytes(), operation)?;
            put(&mut meta, PEERS, &self.peers.encode(), operation)?;
            next
        };

        transaction.commit().map_err(|error| Error::new(operation, error))?;
        contents.commit_marker.record(next).map_err(|error| Error::io(operation, error))?;
        self.written.store(next, Ordering::Release);
        Ok(())
    }

    /// Returns the first incarnation (data directory ID) seen for a peer, and persists `incarnation` if the
    /// peer is new. A peer that reconnects with a different incarnation has lost its record of the votes it
    /// cast.
    pub fn record_incarnation(&self, member: MemberId, incarnation: u64) -> Result<u64, Error> {
        const OPERATION: &str = "recording a peer's incarnation";
        let known = {
            let contents = self.contents.get();
            let reading = contents.database.begin_read().map_err(|error| Error::new(OPERATION, error))?;
            let table = reading.open_table(INCARNATIONS).map_err(|error| Error::new(OPERATION, error))?;
            table.get(member).map_err(|error| Error::new(OPERATION, error))?.map(|known| known.value())
        };
        if let Some(known) = known {
            return Ok(known);
        }

        self.transaction(OPERATION, |transaction| {
            let mut table =
                transaction.open_table(INCARNATIONS).map_err(|error| Error::new(OPERATION, error))?;
            table.insert(member, incarnation).map_err(|error| Error::new(OPERATION, error))?;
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
        rows.insert(entry.index, with_checksum(encode_entry(entry)).as_slice())?;
    }

    // Any later entries are from an earlier leader, and conflict with the new ones.
    if let Some(last) = batch.entries.last() {
        rows.retain_in(last.index + 1.., |_, _| false)?;
    }
    Ok(())
}

fn put(
    meta: &mut Table<'_, &'static str, &'static [u8]>,
    key: &str,
    value: &[u8],
    operation: &'static str,
) -> Result<(), Error> {
    meta.insert(key, value).map_err(|error| Error::new(operation, error))?;
    Ok(())
}

fn sequence(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    operation: &'static str,
) -> Result<u64, Error> {
    let Some(value) = meta.get(SEQUENCE).map_err(|error| Error::new(operation, error))? else { return Ok(0) };
    let bytes = value.value().try_into().map_err(|_| Error::corrupt("invalid sequence record"))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Prefixes the bytes with their CRC32C.
fn with_checksum(bytes: Vec<u8>) -> Vec<u8> {
    let mut record = Vec::with_capacity(bytes.len() + 4);
    record.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    record.extend_from_slice(&bytes);
    record
}

/// Verifies and strips the checksum. Returns `None` on a mismatch.
fn verify_checksum(record: &[u8]) -> Option<&[u8]> {
    let (checksum, bytes) = record.split_first_chunk::<4>()?;
    (u32::from_le_bytes(*checksum) == crc32c::crc32c(bytes)).then_some(bytes)
}

fn encode_id(id: EntryId) -> Vec<u8> {
    let mut bytes = id.term.to_le_bytes().to_vec();
    bytes.extend_from_slice(&id.index.to_le_bytes());
    with_checksum(bytes)
}

fn decode_id(record: &[u8]) -> Option<EntryId> {
    let bytes: &[u8; 16] = verify_checksum(record)?.try_into().ok()?;
    let (term, index) = bytes.split_first_chunk::<8>()?;
    Some(EntryId { term: u64::from_le_bytes(*term), index: u64::from_le_bytes(index.try_into().ok()?) })
}

#[cfg(test)]
mod tests;
