//! A key-value store with sessions and locks for each service, modeled on Consul's (`docs/design/services.md`).
//!
//! The instances of a service use it to coordinate, for example to elect a leader. An instance creates a
//! session and locks keys with it. When the session ends, its keys are unlocked or deleted. A service's
//! sessions and keys together are its key space, whose size is limited.
//!
//! Each change to a key takes a revision from one cluster-wide counter, so that a reader can tell whether its
//! result has changed. A deleted key leaves no tombstone. Instead, the key space remembers the revision of
//! its last deletion, and reads of a prefix or of a missing key report at least that revision.
//!
//! This file has the reads and the storage primitives. `services/kv/commands.rs` applies the writes.

pub(super) mod commands;

use berth_types::command::reply::Rejection;
use berth_types::id::{AttemptHandle, JobHandle, SessionId};
use berth_types::kv::{
    KEY_BYTES_MAX, KeySpace, KvEntry, KvWrite, Session, SessionOptions, TTL_MAX, TTL_MIN, VALUE_BYTES_MAX,
    is_valid_key, session_lifetime,
};
use berth_types::time::{Millis, Timestamp};

use super::{leader_spec, slot_of, tables};
use crate::{State, Tables};

/// The fixed size charged for each key or session, on top of its text. Because a key space has a size limit,
/// this also bounds the number of records that a command can visit.
const RECORD_BYTES: u64 = 512;
/// After a restore, sessions that the backup lacks are assumed to have had at least this TTL. It is Patroni's default.
const UNKNOWN_TTL: Millis = Millis::from_secs(15);

/// The result of a read.
#[derive(Debug)]
pub struct Listing<'a> {
    pub entries: Vec<(&'a str, &'a KvEntry)>,
    /// A positive number that grows whenever `entries` changes. For one existing key, it is that of its last change.
    pub revision: u64,
}

impl Listing<'_> {
    /// Returns what the entries count toward the size of their key space.
    pub fn bytes(&self) -> u64 {
        self.entries.iter().map(|(key, entry)| entry_bytes(key, entry)).sum()
    }
}

/// Checks the size and the syntax of a write.
pub fn check_write(write: &KvWrite) -> Result<(), Rejection> {
    let message = match write {
        KvWrite::CreateSession(options) if !(TTL_MIN..=TTL_MAX).contains(&options.ttl) => {
            format!("cannot create a session with a TTL of {}: use {TTL_MIN} to {TTL_MAX}", options.ttl)
        }
        KvWrite::CreateSession(options) if options.name.len() > KEY_BYTES_MAX => {
            format!("cannot create the session: its name must have at most {KEY_BYTES_MAX} bytes")
        }
        KvWrite::CreateSession(_) | KvWrite::DestroySession(_) => return Ok(()),
        KvWrite::Put(put) if put.value.0.len() > VALUE_BYTES_MAX => {
            format!("cannot store the value: it must have at most {VALUE_BYTES_MAX} bytes")
        }
        KvWrite::Put(put) => return check_key(&put.key),
        KvWrite::Delete { key, .. } => return check_key(key),
        KvWrite::DeletePrefix(prefix) => return check_prefix(prefix),
    };
    Err(Rejection::Invalid(message))
}

fn check_key(key: &str) -> Result<(), Rejection> {
    if is_valid_key(key) {
        return Ok(());
    }
    Err(Rejection::Invalid(format!(
        "invalid key: use 1 to {KEY_BYTES_MAX} bytes without control characters or a leading slash"
    )))
}

fn check_prefix(prefix: &str) -> Result<(), Rejection> {
    if prefix.is_empty() { Ok(()) } else { check_key(prefix) }
}

pub(super) fn entry_bytes(key: &str, entry: &KvEntry) -> u64 {
    RECORD_BYTES + (key.len() + entry.value.0.len()) as u64
}

pub(super) fn session_bytes(options: &SessionOptions) -> u64 {
    RECORD_BYTES + options.name.len() as u64
}

impl State {
    /// Returns the service whose sessions and keys an attempt may use at the cluster time `now`.
    ///
    /// # Errors
    /// Fails unless the attempt is a live instance of a service. After a restore, it also fails until every holder of
    /// a lock from before the restore has been fenced, because the backup may not know who that is.
    ///
    /// `restarts` identifies the calling process. A restarted one waits for the report that ends its predecessor's sessions.
    pub fn key_space_of(
        &self,
        attempt: AttemptHandle,
        restarts: u32,
        now: Timestamp,
    ) -> Result<JobHandle, Rejection> {
        let job = self.service_of_attempt(attempt).ok_or_else(|| {
            Rejection::Invalid(
                "cannot use sessions or keys: only the running instances of a `kind: Service` have them"
                    .to_owned(),
            )
        })?;

        if self.are_locks_suspended(job, now) {
            return Err(Rejection::LocksSuspended);
        }
        // A process with `n` predecessors is accepted only while exactly `n` exits are recorded. Recording an
        // exit ends the sessions of the exited process, so a new process cannot inherit its locks.
        if restarts != self.exits(attempt) {
            return Err(Rejection::NotCurrentProcess);
        }
        Ok(job)
    }

    /// Returns true while a holder of one of a service's locks from before a restore may still be running.
    pub fn are_locks_suspended(&self, job: JobHandle, now: Timestamp) -> bool {
        let wait = session_lifetime(self.tables.key_space(job).restored_ttl.max(UNKNOWN_TTL));
        let resumed = self.restore().and_then(|restore| restore.resumed);
        self.is_frozen() || resumed.is_some_and(|resumed| now < resumed + wait)
    }

    /// Returns the service of which a live attempt is an instance.
    pub fn service_of_attempt(&self, attempt: AttemptHandle) -> Option<JobHandle> {
        if !self.tables.attempts().get(attempt)?.is_live() {
            return None;
        }

        let run = self.run(self.step_of_attempt(attempt).run);
        slot_of(run).map(|(job, _)| job)
    }

    /// Returns a session, if this attempt has created it.
    pub fn own_session(&self, job: JobHandle, attempt: AttemptHandle, id: SessionId) -> Option<&Session> {
        self.tables.sessions().get(&(job, id)).filter(|session| session.attempt == attempt)
    }

    pub fn kv_entry(&self, job: JobHandle, key: &str) -> Option<&KvEntry> {
        self.tables.kv().get(&(job, key.to_owned()))
    }

    /// Returns the session with which an attempt holds its service's `leader.lock`, for which its node must fence it.
    pub fn leader_session(&self, job: JobHandle, attempt: AttemptHandle) -> Option<SessionId> {
        let leader = leader_spec(self, job)?;
        let holder = self.kv_entry(job, &leader.lock)?.session?;
        let is_own = self.own_session(job, attempt, holder).is_some();
        is_own.then_some(holder)
    }

    /// Reads one key.
    pub fn read_key(&self, job: JobHandle, key: &str) -> Result<Listing<'_>, Rejection> {
        check_key(key)?;

        let Some(((_, key), entry)) = self.tables.kv().get_key_value(&(job, key.to_owned())) else {
            return Ok(Listing { entries: Vec::new(), revision: last_deletion(self, job) });
        };
        Ok(Listing { entries: vec![(key.as_str(), entry)], revision: entry.modified })
    }

    /// Reads all keys with a prefix.
    pub fn read_prefix(&self, job: JobHandle, prefix: &str) -> Result<Listing<'_>, Rejection> {
        check_prefix(prefix)?;

        let entries: Vec<_> = self.tables.keys_of(job, prefix).collect();
        let revision =
            entries.iter().map(|(_, entry)| entry.modified).fold(last_deletion(self, job), u64::max);
        Ok(Listing { entries, revision })
    }
}

/// Returns the revision of the latest change to the sessions or keys of any service.
fn kv_revision(state: &State) -> u64 {
    state.tables.header.next.revision
}

/// Returns the live attempt that has locked a key.
pub(super) fn lock_holder(state: &State, job: JobHandle, key: &str) -> Option<AttemptHandle> {
    let session = state.kv_entry(job, key)?.session?;
    let attempt = state.tables.sessions().get(&(job, session))?.attempt;
    state.tables.attempts().get(attempt)?.is_live().then_some(attempt)
}

/// Returns the revision at which a service last deleted a key, or 1 if it never has.
fn last_deletion(state: &State, job: JobHandle) -> u64 {
    state.tables.key_space(job).deleted.max(1)
}

impl Tables {
    pub fn key_space(&self, job: JobHandle) -> KeySpace {
        self.key_spaces().get(&job).copied().unwrap_or_default()
    }

    pub(crate) fn keys_of<'a>(
        &'a self,
        job: JobHandle,
        prefix: &str,
    ) -> impl Iterator<Item = (&'a str, &'a KvEntry)> {
        self.kv().range((job, prefix.to_owned())..).map_while(move |((owner, key), entry)| {
            (*owner == job && key.starts_with(prefix)).then_some((key.as_str(), entry))
        })
    }

    pub(crate) fn sessions_of(&self, job: JobHandle) -> impl Iterator<Item = (SessionId, &Session)> {
        let ids = (job, SessionId(0))..=(job, SessionId(u64::MAX));
        self.sessions().range(ids).map(|((_, id), session)| (*id, session))
    }

    /// Returns an upper bound on the number of a service's sessions and keys.
    pub(crate) fn kv_records_max(&self, job: JobHandle) -> usize {
        usize::try_from(self.key_space(job).bytes / RECORD_BYTES).unwrap_or(usize::MAX)
    }
}

/// Allocates a revision. The first is 2, because 1 stands for a key space that has never changed.
fn next_revision(state: &mut State) -> u64 {
    state.tables.header.next.revision = state.tables.header.next.revision.max(1) + 1;
    state.tables.header.next.revision
}

fn update_key_space(state: &mut State, job: JobHandle, change: impl FnOnce(&mut KeySpace)) {
    let mut space = state.tables.key_space(job);
    change(&mut space);
    tables::key_spaces::insert(state, job, space);
}

/// Stores an entry and sets its revisions.
fn store_key(state: &mut State, job: JobHandle, key: String, entry: KvEntry) {
    let modified = next_revision(state);
    let added = entry_bytes(&key, &entry);
    let key = (job, key);
    let before = state.tables.kv().get(&key);
    let created = before.map_or(modified, |before| before.created);
    let removed = before.map_or(0, |before| entry_bytes(&key.1, before));

    tables::kv::insert(state, key, KvEntry { created, modified, ..entry });
    update_key_space(state, job, |space| {
        space.bytes = space.bytes + added - removed;
        space.modified = modified;
    });
}

fn delete_key(state: &mut State, job: JobHandle, key: &str) {
    let Some(entry) = tables::kv::remove(state, &(job, key.to_owned())) else { return };

    let revision = next_revision(state);
    update_key_space(state, job, |space| {
        space.bytes -= entry_bytes(key, &entry);
        space.modified = revision;
        space.deleted = revision;
    });
}

fn insert_session(state: &mut State, job: JobHandle, session: Session) -> SessionId {
    let id = SessionId(next_revision(state));
    update_key_space(state, job, |space| {
        space.bytes += session_bytes(&session.options);
        space.longest_ttl = space.longest_ttl.max(session.options.ttl);
    });
    tables::sessions::insert(state, (job, id), session);
    id
}

/// Ends the sessions of a service that `is_ending` selects, and releases or deletes the keys that they hold.
fn remove_sessions(state: &mut State, job: JobHandle, is_ending: impl Fn(SessionId, &Session) -> bool) {
    // Collect the keys that the ending sessions hold, each with its unlocked entry, or `None` to delete it.
    let held = state.tables.keys_of(job, "").filter_map(|(key, entry)| {
        let id = entry.session?;
        let session = state.tables.sessions().get(&(job, id)).filter(|session| is_ending(id, session))?;
        let released = (!session.options.delete_keys).then(|| KvEntry { session: None, ..entry.clone() });
        Some((key.to_owned(), released))
    });
    for (key, released) in held.collect::<Vec<_>>() {
        match released {
            Some(entry) => store_key(state, job, key, entry),
            None => delete_key(state, job, &key),
        }
    }

    let ending = state.tables.sessions_of(job).filter(|(id, session)| is_ending(*id, session));
    let ending: Vec<_> = ending.map(|(id, session)| (id, session_bytes(&session.options))).collect();
    for (id, bytes) in ending {
        tables::sessions::remove(state, &(job, id));
        update_key_space(state, job, |space| space.bytes -= bytes);
    }
}

/// Ends the sessions in a backup, whose locks may have changed hands since.
pub(crate) fn end_restored_sessions(state: &mut State) {
    let now = state.time();
    for (&job, _) in state.tables.key_spaces().clone().iter() {
        remove_sessions(state, job, |_, _| true);
        tables::services::update(state, &job, |service| {
            if service.leadership.holder.take().is_some() {
                // Proxies use `since` as the leader's term, so it must increase with every change.
                service.leadership.since = now.max(service.leadership.since + Millis(1));
            }
        });

        let revision = next_revision(state);
        update_key_space(state, job, |space| {
            // The restore has deleted the keys that were created after the backup.
            space.modified = revision;
            space.deleted = revision;
            space.restored_ttl = space.longest_ttl;
        });
    }
}
