//! Hash examples for the sessions and keys of services.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use berth_types::command::Command;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::encoding::Bytes;
use berth_types::id::{AttemptHandle, JobHandle, SessionId};
use berth_types::kv::{KeySpace, KvEntry, KvOutcome, KvWrite, Put, PutCondition, Session, SessionOptions};
use berth_types::model::Counters;
use berth_types::time::Millis;

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let attempt = AttemptHandle(1);
    let id = SessionId(2);
    let value = || Bytes(vec![3]);
    let options = SessionOptions { name: "s".into(), ttl: Millis(4), delete_keys: true };
    hashes.add("kv-session", &Session { attempt, options: options.clone(), acquired_ms: 9 });
    let entry = KvEntry {
        value: value().into(),
        flags: 1,
        created: 3,
        modified: 4,
        acquisitions: 5,
        session: Some(id),
    };
    hashes.add("kv-entry", &entry);
    let space =
        KeySpace { bytes: 1, modified: 2, deleted: 3, longest_ttl: Millis(4), restored_ttl: Millis(5) };
    hashes.add("kv-space", &space);
    hashes.add("counters revision", &Counters { revision: 1, ..Counters::default() });

    let put = |condition| {
        KvWrite::Put(Put { key: "k".into(), value: value(), flags: 1, condition: Some(condition) })
    };
    let writes = [
        KvWrite::CreateSession(options),
        KvWrite::DestroySession(id),
        put(PutCondition::Cas(2)),
        put(PutCondition::Acquire(id)),
        put(PutCondition::Release(id)),
        KvWrite::Delete { key: "k".into(), cas: Some(1) },
        KvWrite::DeletePrefix("k".into()),
    ];
    hashes.add_all(
        "kv-write",
        &writes.map(|write| Command::WriteKv { attempt, write, requested_ms: 9, restarts: 2 }),
    );
    hashes.add("expire-sessions", &Command::ExpireSessions(vec![(JobHandle(1), id)]));
    let outcomes = [
        KvOutcome::Applied,
        KvOutcome::SessionCreated(id),
        KvOutcome::ConditionFailed,
        KvOutcome::InvalidSession,
    ];
    hashes.add_all("kv-outcome", &outcomes.map(Reply::Kv));
    hashes.add("locks-suspended", &Rejection::LocksSuspended);
    hashes.add("not-current-process", &Rejection::NotCurrentProcess);
}
