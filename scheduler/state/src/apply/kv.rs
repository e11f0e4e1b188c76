//! Writes to the sessions and keys of a service, and the end of sessions (`docs/adr/0123`).
//!
//! A lock is lost in only three ways: its holder gives it up, its node reports that the holder has exited, or its
//! session expires. An attempt that is abandoned on a lost node may still be running, so it keeps its sessions.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, JobHandle, SessionId};
use berth_types::kv::{
    KvEntry, KvOutcome, KvWrite, Put, PutCondition, SESSIONS_PER_ATTEMPT_MAX, SPACE_BYTES_MAX, Session,
    SessionOptions,
};

use super::Change;
use crate::Tables;
use crate::injected_bugs::{Bug, is_injected};
use crate::kv::{check_write, entry_bytes, session_bytes};

/// The instance that has sent a write.
#[derive(Clone, Copy)]
struct Caller {
    job: JobHandle,
    attempt: AttemptHandle,
    requested_ms: u64,
}

impl Change<'_> {
    pub(super) fn write_kv(
        &mut self,
        attempt: AttemptHandle,
        write: KvWrite,
        requested_ms: u64,
    ) -> Result<Reply, Rejection> {
        check_write(&write)?;
        let job = self.state.key_space_of(attempt, self.now)?;
        let caller = Caller { job, attempt, requested_ms };
        let outcome = match write {
            KvWrite::CreateSession(options) => self.create_session(caller, options)?,
            KvWrite::DestroySession(id) => self.destroy_session(caller, id)?,
            KvWrite::Put(put) => self.put_key(caller, put)?,
            KvWrite::Delete { key, cas } => match self.state.kv_entry(job, &key).zip(cas) {
                Some((entry, cas)) if entry.modified != cas => KvOutcome::ConditionFailed,
                Some(_) | None => self.delete_keys(caller, &[key])?,
            },
            KvWrite::DeletePrefix(prefix) => {
                self.delete_keys(caller, &self.keys_with_prefix(job, &prefix))?
            }
        };
        Ok(Reply::Kv(outcome))
    }

    fn create_session(&mut self, caller: Caller, options: SessionOptions) -> Result<KvOutcome, Rejection> {
        let Caller { job, attempt, .. } = caller;
        let own =
            self.state.tables.sessions_of(job).filter(|(_, session)| session.attempt == attempt).count();
        if own >= SESSIONS_PER_ATTEMPT_MAX {
            let what = "cannot create another session until this instance destroys one".to_owned();
            return Err(Rejection::Full { what, limit: SESSIONS_PER_ATTEMPT_MAX as u64 });
        }
        self.check_key_space(job, session_bytes(&options))?;
        let id = self.change_key_space(job, |tables| {
            tables.create_session(job, Session { attempt, options, acquired_ms: 0 })
        });
        Ok(KvOutcome::SessionCreated(id))
    }

    fn destroy_session(&mut self, caller: Caller, id: SessionId) -> Result<KvOutcome, Rejection> {
        if self.is_foreign_session(caller, id) {
            return Err(Rejection::InUse(
                "cannot destroy the session: another instance owns it; stop that instance instead".to_owned(),
            ));
        }
        self.check_not_overtaken(caller, id)?;
        self.end_sessions(caller.job, |other, _| other == id);
        Ok(KvOutcome::Applied)
    }

    fn put_key(&mut self, caller: Caller, put: Put) -> Result<KvOutcome, Rejection> {
        let Caller { job, attempt, requested_ms } = caller;
        let before = self.state.kv_entry(job, &put.key);
        let holder = before.and_then(|entry| entry.session);
        let modified = before.map_or(0, |entry| entry.modified);
        let is_own = |id| self.state.own_session(job, attempt, id).is_some();
        let is_free = holder.is_none() || is_injected(Bug::LockWithoutCompare);
        let session = match put.condition {
            None => holder,
            Some(PutCondition::Cas(expected)) if expected == modified => holder,
            Some(PutCondition::Acquire(id)) if !is_own(id) => return Ok(KvOutcome::InvalidSession),
            Some(PutCondition::Acquire(id)) if is_free || holder == Some(id) => Some(id),
            Some(PutCondition::Release(id)) if is_own(id) && holder == Some(id) => {
                self.check_not_overtaken(caller, id)?;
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
            self.check_key_space(job, entry_bytes(&put.key, &entry).saturating_sub(replaced))?;
            self.change_key_space(job, |tables| tables.put_key(job, put.key, entry));
        }
        if let Some(PutCondition::Acquire(id)) = put.condition {
            self.state
                .tables
                .sessions
                .update(&(job, id), |session| session.acquired_ms = session.acquired_ms.max(requested_ms));
        }
        Ok(KvOutcome::Applied)
    }

    fn delete_keys(&mut self, caller: Caller, keys: &[String]) -> Result<KvOutcome, Rejection> {
        let holder = |key: &str| self.state.kv_entry(caller.job, key)?.session;
        if let Some(key) =
            keys.iter().find(|key| holder(key).is_some_and(|id| self.is_foreign_session(caller, id)))
        {
            return Err(Rejection::InUse(format!(
                "cannot delete `{key}`: another instance has locked it; stop that instance first"
            )));
        }
        keys.iter().filter_map(|key| holder(key)).try_for_each(|id| self.check_not_overtaken(caller, id))?;
        self.change_key_space(caller.job, |tables| {
            keys.iter().for_each(|key| tables.delete_key(caller.job, key))
        });
        Ok(KvOutcome::Applied)
    }

    pub(super) fn expire_sessions(&mut self, sessions: &[(JobHandle, SessionId)]) -> Reply {
        for &(job, id) in sessions {
            if self.try_spend() && self.state.tables.sessions.get(&(job, id)).is_some() {
                self.end_sessions(job, |other, _| other == id);
            }
        }
        Reply::Done
    }

    /// Ends the sessions of a live attempt whose processes are known to be gone.
    pub(super) fn end_sessions_of(&mut self, attempt: AttemptHandle) {
        if !self.state.tables.sessions.is_empty()
            && let Some(job) = self.state.service_of_attempt(attempt)
        {
            self.end_sessions(job, |_, session| session.attempt == attempt);
        }
    }

    /// Frees what a deleted service has left, unless that is both keys and volumes. The keys of a replicated database say
    /// which volume is current, so they must last as long as any volume does (ADR 148).
    pub(super) fn release_service_data(&mut self, job: JobHandle) {
        self.end_sessions(job, |_, _| true);
        let keys = self.keys_with_prefix(job, "");
        if keys.is_empty()
            || self.state.volume_owners(self.state.job(job).tenant).all(|(_, owner)| owner != job)
        {
            self.change_key_space(job, |tables| keys.iter().for_each(|key| tables.delete_key(job, key)));
            self.state.tables.key_spaces.remove(&job);
            self.transfer_volumes(job, None);
        }
    }

    /// Gives a new service the keys and volumes that a deleted one with its name has left.
    pub(super) fn inherit_service_data(&mut self, job: JobHandle) {
        let state = &*self.state;
        let is_namesake = |(_, owner): &(&str, JobHandle)| state.job(*owner).name == state.job(job).name;
        let Some((_, deleted)) = state.volume_owners(state.job(job).tenant).find(is_namesake) else { return };
        let entries: Vec<_> =
            state.tables.keys_of(deleted, "").map(|(key, entry)| (key.to_owned(), entry.clone())).collect();
        self.change_key_space(job, |tables| {
            entries.into_iter().for_each(|(key, entry)| tables.put_key(job, key, entry))
        });
        self.transfer_volumes(deleted, Some(job));
        self.release_service_data(deleted);
        self.purge_deleted_job(deleted);
    }

    fn end_sessions(&mut self, job: JobHandle, is_ending: impl Fn(SessionId, &Session) -> bool) {
        self.spend_on_reads(self.state.tables.kv_records_max(job));
        self.change_key_space(job, |tables| tables.end_sessions(job, is_ending));
    }

    fn keys_with_prefix(&self, job: JobHandle, prefix: &str) -> Vec<String> {
        self.state.tables.keys_of(job, prefix).map(|(key, _)| key.to_owned()).collect()
    }

    /// Checks that a write may free a lock of its own session. If it was delayed until after the instance had
    /// acquired the lock again, it would let another instance lead while this one is not fenced.
    fn check_not_overtaken(&self, caller: Caller, id: SessionId) -> Result<(), Rejection> {
        let session = self.state.tables.sessions.get(&(caller.job, id));
        if session.is_some_and(|session| session.acquired_ms > caller.requested_ms) {
            return Err(Rejection::InUse(
                "cannot free the lock: a later `acquire` of its session overtook this request; try again"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    fn is_foreign_session(&self, caller: Caller, id: SessionId) -> bool {
        self.state
            .tables
            .sessions
            .get(&(caller.job, id))
            .is_some_and(|session| session.attempt != caller.attempt)
    }

    /// Checks that a service's key space may grow by `bytes`.
    fn check_key_space(&self, job: JobHandle, bytes: u64) -> Result<(), Rejection> {
        if bytes == 0 {
            return Ok(());
        }
        if self.state.tables.key_space(job).bytes + bytes > SPACE_BYTES_MAX {
            let what =
                "cannot add bytes to the service's sessions and keys until some are deleted".to_owned();
            return Err(Rejection::Full { what, limit: SPACE_BYTES_MAX });
        }
        // A share that the tenant's jobs have filled must not block the failover of its database.
        self.state.check_overdraft(self.state.job(job).tenant)
    }

    /// Changes a service's sessions or keys, charges for that, and follows a change of its leader.
    fn change_key_space<T>(&mut self, job: JobHandle, change: impl FnOnce(&mut Tables) -> T) -> T {
        let (tenant, revision) = (self.state.job(job).tenant, self.state.kv_revision());
        self.state.index.refund(tenant, self.state.tables.key_space(job).bytes);
        let result = change(&mut self.state.tables);
        self.state.index.charge(tenant, self.state.tables.key_space(job).bytes);
        self.spend_saturating(usize::try_from(self.state.kv_revision() - revision).unwrap_or(usize::MAX));
        self.update_leader(job);
        result
    }
}
