//! The sessions and keys of a service, and the writes that change them (`docs/design/services.md#sessions-and-locks`).
//!
//! The semantics follow Consul's sessions and KV store, except that a session belongs to the attempt that created
//! it, and that no other attempt can take its locks away.

use crate::encoding::Bytes;
use crate::encoding::canonical::{Digested, canonical};
use crate::id::{AttemptHandle, SessionId};
use crate::time::Millis;

/// The maximum length of a key or of a session's name, in bytes.
pub const KEY_BYTES_MAX: usize = 512;
pub const VALUE_BYTES_MAX: usize = 256 << 10;
/// The maximum size of a service's sessions and keys, including a fixed overhead for each.
pub const SPACE_BYTES_MAX: u64 = 1 << 20;
pub const SESSIONS_PER_ATTEMPT_MAX: usize = 16;
pub const TTL_MIN: Millis = Millis::from_secs(2);
/// Over a longer time, clocks that run 500 ppm fast and slow would use up most of [`FENCE_MARGIN`].
pub const TTL_MAX: Millis = Millis::from_secs(600);
/// A node kills the holder of a service's leader lock this long before its session can expire.
pub const FENCE_MARGIN: Millis = Millis::from_secs(2);
/// The longest wait of a blocking read.
pub const WAIT_MAX: Millis = Millis::from_secs(600);

/// Returns how long a session lasts without a renewal. Consul's clients rely on twice the TTL.
pub fn session_lifetime(ttl: Millis) -> Millis {
    ttl + ttl
}

/// Returns how long the holder of a leader lock may run after it sent its last acknowledged renewal.
pub fn fence_timeout(ttl: Millis) -> Millis {
    Millis(session_lifetime(ttl).0.saturating_sub(FENCE_MARGIN.0))
}

/// Returns true if a key has 1 to [`KEY_BYTES_MAX`] bytes, no leading slash and no control characters.
pub fn is_valid_key(key: &str) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len()) && !key.starts_with('/') && !key.contains(char::is_control)
}

/// The totals of a service's sessions and keys. The record exists from the first write until the service is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeySpace {
    /// What counts toward [`SPACE_BYTES_MAX`].
    pub bytes: u64,
    /// The revision at which a key was last stored or deleted.
    pub modified: u64,
    /// The revision at which a key was last deleted.
    pub deleted: u64,
    /// The longest TTL that any of its sessions has had.
    pub longest_ttl: Millis,
    /// The value of `longest_ttl` in the backup from which the cluster was last restored.
    pub restored_ttl: Millis,
}

canonical!(KeySpace { 1: bytes, 2: modified, 3: deleted, 4: longest_ttl, 5: restored_ttl });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The attempt that created the session. If it was abandoned on a lost node, its record may be gone.
    pub attempt: AttemptHandle,
    pub options: SessionOptions,
    /// The latest `requested_ms` of a write that acquired a lock with this session, or 0.
    pub acquired_ms: u64,
}

canonical!(Session { 1: attempt, 2: options, 3: acquired_ms });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionOptions {
    pub name: String,
    pub ttl: Millis,
    /// Whether the keys that the session has locked are deleted when it ends, instead of being released.
    pub delete_keys: bool,
}

canonical!(SessionOptions { 1: name, 2: ttl, 3: delete_keys });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KvEntry {
    pub value: Digested<Bytes>,
    /// A number that only the application interprets.
    pub flags: u64,
    /// The revision at which the key was created.
    pub created: u64,
    /// The revision at which the entry last changed.
    pub modified: u64,
    /// The number of times that the key was locked.
    pub acquisitions: u64,
    /// The session that holds the lock.
    pub session: Option<SessionId>,
}

canonical!(KvEntry { 1: value, 2: flags, 3: created, 4: modified, 5: acquisitions, 6: session });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KvWrite {
    CreateSession(SessionOptions),
    DestroySession(SessionId),
    Put(Put),
    /// Deletes a key. With `cas`, an existing key must have last changed at that revision.
    Delete {
        key: String,
        cas: Option<u64>,
    },
    DeletePrefix(String),
}

canonical!(enum KvWrite {
    1: CreateSession(options),
    2: DestroySession(session),
    3: Put(put),
    4: Delete { 1: key, 2: cas },
    5: DeletePrefix(prefix),
});

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Put {
    pub key: String,
    pub value: Bytes,
    pub flags: u64,
    pub condition: Option<PutCondition>,
}

canonical!(Put { 1: key, 2: value, 3: flags, 4: condition });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutCondition {
    /// The key must have last changed at this revision, or not exist if it is zero.
    Cas(u64),
    /// Locks the key, unless another session holds it.
    Acquire(SessionId),
    /// Unlocks the key if this session holds it.
    Release(SessionId),
}

canonical!(enum PutCondition { 1: Cas(revision), 2: Acquire(session), 3: Release(session) });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvOutcome {
    Applied,
    SessionCreated(SessionId),
    ConditionFailed,
    /// The session to acquire with has ended, or belongs to another attempt.
    InvalidSession,
}

canonical!(enum KvOutcome { 1: Applied, 2: SessionCreated(session), 3: ConditionFailed, 4: InvalidSession });
