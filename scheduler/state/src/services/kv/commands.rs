//! Writes to the sessions and keys of a service, and the end of sessions (`docs/design/services.md#sessions-and-locks`).
//!
//! A lock is lost in only three ways: its holder gives it up, its node reports that the holder has exited, or its
//! session expires. An attempt that is abandoned on a lost node may still be running, so it keeps its sessions.
//!
//! The model is Consul's: an instance of a service creates a session, and locks a key by writing it with
//! `Acquire`. A session belongs to the attempt (one execution on a node) that created it. A failed
//! compare-and-set or a lock that is taken is an ordinary `KvOutcome`, not a rejection.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, JobHandle, SessionId};
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::kv::{
    KvEntry, KvOutcome, KvWrite, Put, PutCondition, SESSIONS_PER_ATTEMPT_MAX, SPACE_BYTES_MAX, Session,
    SessionOptions,
};

use super::{
    check_write, delete_key, entry_bytes, insert_session, kv_revision, remove_sessions, session_bytes,
    store_key,
};
use crate::services::reconcile::update_leader;
use crate::services::tables;
use crate::store::Change;
use crate::{State, runs, store};

/// The instance that has sent a write. `requested_ms` is when it did so, on its node's boot clock, which
/// orders the instance's requests even if they reach the log out of order.
#[derive(Clone, Copy)]
struct Caller {
    job: JobHandle,
    attempt: AttemptHandle,
    requested_ms: u64,
}

pub(crate) fn write_kv(
    cx: &mut Change<'_>,
    attempt: AttemptHandle,
    write: KvWrite,
    requested_ms: u64,
    restarts: u32,
) -> Result<Reply, Rejection> {
    check_write(&write)?;
    let job = cx.state.key_space_of(attempt, restarts, cx.now)?;
    let caller = Caller { job, attempt, requested_ms };

    let outcome = match write {
        KvWrite::CreateSession(options) => create_session(cx, caller, options)?,
        KvWrite::DestroySession(id) => destroy_session(cx, caller, id)?,
        KvWrite::Put(put) => put_key(cx, caller, put)?,
        KvWrite::Delete { key, cas } => match cx.state.kv_entry(job, &key).zip(cas) {
            Some((entry, cas)) if entry.modified != cas => KvOutcome::ConditionFailed,
            Some(_) | None => delete_keys(cx, caller, &[key])?,
        },
        KvWrite::DeletePrefix(prefix) => delete_keys(cx, caller, &keys_with_prefix(cx, job, &prefix))?,
    };
    Ok(Reply::Kv(outcome))
}

fn create_session(
    cx: &mut Change<'_>,
    caller: Caller,
    options: SessionOptions,
) -> Result<KvOutcome, Rejection> {
    let Caller { job, attempt, .. } = caller;
    let own = cx.state.tables.sessions_of(job).filter(|(_, session)| session.attempt == attempt).count();
    if own >= SESSIONS_PER_ATTEMPT_MAX {
        let what = "cannot create another session until this instance destroys one".to_owned();
        return Err(Rejection::Full { what, limit: SESSIONS_PER_ATTEMPT_MAX as u64 });
    }
    check_key_space(cx, job, session_bytes(&options))?;

    let id = change_key_space(cx, job, |state| {
        insert_session(state, job, Session { attempt, options, acquired_ms: 0 })
    });
    Ok(KvOutcome::SessionCreated(id))
}

fn destroy_session(cx: &mut Change<'_>, caller: Caller, id: SessionId) -> Result<KvOutcome, Rejection> {
    if is_foreign_session(cx, caller, id) {
        return Err(Rejection::InUse(
            "cannot destroy the session: another instance owns it; stop that instance instead".to_owned(),
        ));
    }
    check_not_overtaken(cx, caller, id)?;

    end_sessions(cx, caller.job, |other, _| other == id);
    Ok(KvOutcome::Applied)
}

fn put_key(cx: &mut Change<'_>, caller: Caller, put: Put) -> Result<KvOutcome, Rejection> {
    let Caller { job, attempt, requested_ms } = caller;
    let before = cx.state.kv_entry(job, &put.key);
    let holder = before.and_then(|entry| entry.session);
    let modified = before.map_or(0, |entry| entry.modified);

    let is_own = |id| cx.state.own_session(job, attempt, id).is_some();
    let is_free = holder.is_none() || is_injected(Bug::LockWithoutCompare);

    // Evaluate the condition, and determine which session holds the key after the write. A missing key has
    // revision 0, so `Cas(0)` means "create only".
    let session = match put.condition {
        None => holder,
        Some(PutCondition::Cas(expected)) if expected == modified => holder,
        Some(PutCondition::Acquire(id)) if !is_own(id) => return Ok(KvOutcome::InvalidSession),
        Some(PutCondition::Acquire(id)) if is_free || holder == Some(id) => Some(id),
        Some(PutCondition::Release(id)) if is_own(id) && holder == Some(id) => {
            check_not_overtaken(cx, caller, id)?;
            None
        }
        Some(_) => return Ok(KvOutcome::ConditionFailed),
    };

    let is_acquired = holder.is_none() && session.is_some();
    let entry = KvEntry {
        value: put.value.into(),
        flags: put.flags,
        created: before.map_or(0, |entry| entry.created),
        modified,
        acquisitions: before.map_or(0, |entry| entry.acquisitions) + u64::from(is_acquired),
        session,
    };

    // As in Consul, a write that changes nothing does not wake blocking reads.
    if before != Some(&entry) {
        let replaced = before.map_or(0, |entry| entry_bytes(&put.key, entry));
        check_key_space(cx, job, entry_bytes(&put.key, &entry).saturating_sub(replaced))?;
        change_key_space(cx, job, |state| store_key(state, job, put.key, entry));
    }

    if let Some(PutCondition::Acquire(id)) = put.condition {
        tables::sessions::update(cx.state, &(job, id), |session| {
            session.acquired_ms = session.acquired_ms.max(requested_ms)
        });
    }
    Ok(KvOutcome::Applied)
}

fn delete_keys(cx: &mut Change<'_>, caller: Caller, keys: &[String]) -> Result<KvOutcome, Rejection> {
    let holder = |key: &str| cx.state.kv_entry(caller.job, key)?.session;
    let is_locked_by_other = |key: &str| holder(key).is_some_and(|id| is_foreign_session(cx, caller, id));
    if let Some(key) = keys.iter().find(|key| is_locked_by_other(key)) {
        return Err(Rejection::InUse(format!(
            "cannot delete `{key}`: another instance has locked it; stop that instance first"
        )));
    }
    for id in keys.iter().filter_map(|key| holder(key)) {
        check_not_overtaken(cx, caller, id)?;
    }

    change_key_space(cx, caller.job, |state| keys.iter().for_each(|key| delete_key(state, caller.job, key)));
    Ok(KvOutcome::Applied)
}

pub(crate) fn expire_sessions(cx: &mut Change<'_>, sessions: &[(JobHandle, SessionId)]) -> Reply {
    for &(job, id) in sessions {
        if cx.try_spend() && cx.state.tables.sessions().get(&(job, id)).is_some() {
            end_sessions(cx, job, |other, _| other == id);
        }
    }
    Reply::Done
}

/// Ends the sessions of a live attempt whose processes are known to be gone.
pub(crate) fn end_sessions_of(cx: &mut Change<'_>, attempt: AttemptHandle) {
    if !cx.state.tables.sessions().is_empty()
        && let Some(job) = cx.state.service_of_attempt(attempt)
    {
        end_sessions(cx, job, |_, session| session.attempt == attempt);
    }
}

/// Ends a deleted service's sessions, deletes its keys, and gives up its ownership of volumes.
///
/// If the service has both keys and volumes, it keeps both. A replicated database records in its keys which
/// volume has the current data, so the keys must last as long as any of the volumes (`docs/design/services.md#volumes`).
pub(crate) fn release_service_data(cx: &mut Change<'_>, job: JobHandle) {
    end_sessions(cx, job, |_, _| true);

    let keys = keys_with_prefix(cx, job, "");
    let has_keys_and_volumes = !keys.is_empty()
        && runs::volume_owners(cx.state, cx.state.job(job).tenant).any(|(_, owner)| owner == job);
    if has_keys_and_volumes {
        return;
    }

    change_key_space(cx, job, |state| keys.iter().for_each(|key| delete_key(state, job, key)));
    tables::key_spaces::remove(cx.state, &job);
    runs::transfer_volumes(cx, job, None);
}

/// Gives a new service the keys and volumes that a deleted one with its name has left.
pub(in crate::services) fn inherit_service_data(cx: &mut Change<'_>, job: JobHandle) {
    let state = &*cx.state;
    let is_namesake = |(_, owner): &(&str, JobHandle)| state.job(*owner).name == state.job(job).name;
    let Some((_, deleted)) = runs::volume_owners(state, state.job(job).tenant).find(is_namesake) else {
        return;
    };

    let entries: Vec<_> =
        state.tables.keys_of(deleted, "").map(|(key, entry)| (key.to_owned(), entry.clone())).collect();
    change_key_space(cx, job, |state| {
        for (key, entry) in entries {
            store_key(state, job, key, entry);
        }
    });

    runs::transfer_volumes(cx, deleted, Some(job));
    release_service_data(cx, deleted);
    runs::purge_deleted_job(cx, deleted);
}

fn end_sessions(cx: &mut Change<'_>, job: JobHandle, is_ending: impl Fn(SessionId, &Session) -> bool) {
    cx.spend_on_reads(cx.state.tables.kv_records_max(job));
    change_key_space(cx, job, |state| remove_sessions(state, job, is_ending));
}

fn keys_with_prefix(cx: &Change<'_>, job: JobHandle, prefix: &str) -> Vec<String> {
    cx.state.tables.keys_of(job, prefix).map(|(key, _)| key.to_owned()).collect()
}

/// Rejects a request to free a lock if the same session has acquired a lock since the request was sent.
///
/// Suppose an instance sends a release at time 100, which is delayed, and then an acquire at time 200, which
/// succeeds. Applying the release now would let another instance take the lock while this one believes it
/// leads.
fn check_not_overtaken(cx: &Change<'_>, caller: Caller, id: SessionId) -> Result<(), Rejection> {
    let session = cx.state.tables.sessions().get(&(caller.job, id));
    if session.is_some_and(|session| session.acquired_ms > caller.requested_ms) {
        return Err(Rejection::InUse(
            "cannot free the lock: a later `acquire` of its session overtook this request; try again"
                .to_owned(),
        ));
    }
    Ok(())
}

fn is_foreign_session(cx: &Change<'_>, caller: Caller, id: SessionId) -> bool {
    cx.state.tables.sessions().get(&(caller.job, id)).is_some_and(|session| session.attempt != caller.attempt)
}

/// Checks that a service's key space may grow by `bytes`.
fn check_key_space(cx: &Change<'_>, job: JobHandle, bytes: u64) -> Result<(), Rejection> {
    if bytes == 0 {
        return Ok(());
    }
    if cx.state.tables.key_space(job).bytes + bytes > SPACE_BYTES_MAX {
        let what = "cannot add bytes to the service's sessions and keys until some are deleted".to_owned();
        return Err(Rejection::Full { what, limit: SPACE_BYTES_MAX });
    }

    // Allow the tenant to exceed its share of memory somewhat. A failover needs to write a session and a key,
    // and must work even if the tenant's jobs have filled the share.
    store::check_overdraft(cx.state, cx.state.job(job).tenant)
}

/// Applies a change to a service's sessions or keys, and records the new leader if the leader's lock has
/// moved. Each revision that the change allocates is charged to the log entry's work budget.
fn change_key_space<T>(cx: &mut Change<'_>, job: JobHandle, change: impl FnOnce(&mut State) -> T) -> T {
    let revision = kv_revision(cx.state);
    let result = change(cx.state);

    let writes = kv_revision(cx.state) - revision;
    cx.spend_saturating(usize::try_from(writes).unwrap_or(usize::MAX));
    update_leader(cx, job);
    result
}
