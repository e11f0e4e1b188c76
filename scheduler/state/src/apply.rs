//! The state transition function: applies one command and returns a reply and events.
//!
//! `apply` is total: every well-formed command yields a result or a rejection. It is also deterministic,
//! because IDs come from counters in the state and the time comes from the command. Assertions fail only if
//! the state is corrupt.
//!
//! The cost of an entry is bounded: no function recurses over a graph that users define, and work beyond the entry's
//! budget continues in later entries (`docs/adr/0076`).

mod access;
mod advance;
mod backup;
mod blob;
mod budget;
mod clock;
mod data;
mod job;
mod kv;
mod level;
mod node;
mod notification;
pub mod poison;
mod restore;
mod retention;
mod run;
mod semaphore;
mod service;
mod task;
mod tenant;
mod trigger;
mod work;
#[cfg(test)]
mod tests;

pub use job::after;
pub use job::instances::{Forecast, forecast_instances, instance_error};
pub use trigger::backfill;
pub(crate) use trigger::joined_run_id;

use std::collections::BTreeSet;
use std::ops::Range;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Applied, Rejection, Reply};
use berth_types::command::{Command, Envelope};
use berth_types::encoding::hash;
use berth_types::id::{EntryId, RequestId, StepHandle, TenantHandle};
use berth_types::model::RequestRecord;
use berth_types::time::Timestamp;

use crate::State;
use budget::Budget;

/// Applies the command in one log entry. The state is left unchanged if the command's term or cluster epoch
/// is stale, if its idempotency key has already been processed, or if it repeats a skipped entry.
pub fn apply(state: &mut State, entry: EntryId, envelope: Envelope) -> Applied {
    let at = state.tables.header.time;
    let rejected = |rejection| Applied { reply: Reply::Rejected(rejection), events: Vec::new(), at };
    if envelope.term != entry.term {
        return rejected(Rejection::StaleTerm);
    }
    if envelope.cluster_epoch != state.tables.header.cluster_epoch {
        return rejected(Rejection::StaleClusterEpoch);
    }
    if let Some(reply) = envelope.request.and_then(|key| cached_reply(state, key, &envelope.command)) {
        return Applied { reply, events: Vec::new(), at };
    }
    if let Err(rejection) = poison::check(state, &envelope) {
        return rejected(rejection);
    }
    let fingerprint = envelope.request.map(|_| hash::fingerprint(&envelope.command));
    let payer = state.payer(envelope.origin, &envelope.command);
    let to_retry = job::instances::tenant_to_retry(state, &envelope.command);

    let mut change = Change::new(state, entry, envelope.actor);
    change.is_adopting = matches!(envelope.command, Command::Adopt);
    change.advance_clock(envelope.time);
    let compaction = change.state.next_to_compact().map(|(at, _)| at);
    match change.dispatch(envelope.command) {
        Ok(reply) => {
            if let Some(tenant) = to_retry {
                change.retry_instances(tenant);
            }
            change.process_work_items();
            change.rearm_compaction(compaction);
            if let Some(audit_event) = envelope.audit_event {
                change.record_audit_event(audit_event, envelope.from, payer);
            }
            if let Some((key, fingerprint)) = envelope.request.zip(fingerprint) {
                change.cache_reply(
                    key,
                    RequestRecord { fingerprint, reply: reply.clone(), at: change.now, payer },
                );
            }
            Applied { reply, events: change.events, at: change.now }
        }
        // Rejections are not cached, so a retry of the same request may succeed.
        Err(rejection) => rejected(rejection),
    }
}

/// Returns the cached reply for an idempotency key, or `None` if the key is new. The reply is a rejection if
/// the key was used for a different command.
pub fn cached_reply(state: &State, key: RequestId, command: &Command) -> Option<Reply> {
    let record = state.tables.requests.get(&key)?;
    // The actor is not compared: anonymous clients are identified by address, and a retry through another
    // server may come from a different address.
    if record.fingerprint == hash::fingerprint(command) {
        Some(record.reply.clone())
    } else {
        Some(Reply::Rejected(Rejection::KeyReused))
    }
}

/// Context for applying one command: the state being modified and the events emitted so far.
struct Change<'a> {
    state: &'a mut State,
    entry: EntryId,
    now: Timestamp,
    actor: String,
    budget: Budget,
    /// The tenants whose work queues are served at the end of the command.
    queues: BTreeSet<TenantHandle>,
    /// The tenant whose work item is being processed.
    serving: Option<TenantHandle>,
    /// Steps to open (make available for placement) at the end of the command. They are opened in a loop
    /// instead of recursively, because a chain of empty steps can be long.
    to_open: Vec<StepHandle>,
    /// The indexes of blocked tasks to reconsider in the same loop. Reconsidering a task needlessly is harmless.
    to_release: Vec<(StepHandle, Range<u32>)>,
    /// Set while replaying work that ran before a restore, because its notifications were already sent.
    suppress_notifications: bool,
    /// True if the command is adding attempts that agents reported after a restore to the state.
    is_adopting: bool,
    events: Vec<StateEvent>,
}

impl<'a> Change<'a> {
    fn new(state: &'a mut State, entry: EntryId, actor: String) -> Change<'a> {
        Change {
            now: state.tables.header.time,
            entry,
            actor,
            budget: Budget::new(state.limits.transitions),
            queues: BTreeSet::new(),
            serving: None,
            to_open: Vec::new(),
            to_release: Vec::new(),
            suppress_notifications: false,
            is_adopting: false,
            events: Vec::new(),
            state,
        }
    }

    fn dispatch(&mut self, command: Command) -> Result<Reply, Rejection> {
        match command {
            Command::ApplyTenant(spec) => self.apply_tenant(spec),
            Command::ApplyTenants { tenants, force } => self.apply_tree(tenants, force),
            Command::DeleteTenant { name } => self.delete_tenant(name),
            Command::Reserve(changes) => Ok(self.reserve_all(changes)),
            Command::Submit(submit) => self.submit(submit),
            Command::StopJob { tenant, job } => self.stop_job(&tenant, &job),
            Command::CancelRun { run, skip_finally } => self.cancel_run_with_id(run, skip_finally),
            Command::KillRun { run } => self.kill_run(run),
            Command::RegisterNode(registration) => self.register_node(registration),
            Command::MarkNodeLost { node, epoch } => self.lose_node(node, epoch),
            Command::CordonNode { node } => self.cordon_node(&node),
            Command::DrainNode { node, drain } => self.request_drain(&node, drain),
            Command::RemoveNode { node, dead: false } => self.remove_node(&node),
            Command::RemoveNode { node, dead: true } => self.declare_dead(&node),
            Command::Place(placements) => Ok(self.place_all(&placements)),
            Command::Report(report) => self.apply_report(report),
            Command::Fire(fires) => Ok(self.fire_all(fires)),
            Command::SetIntervals(intervals) => Ok(self.set_intervals(intervals)),
            Command::ResolveConditions(results) => Ok(match self.state.replayed_run() {
                Some(replayed) => self.replay_conditions(replayed, results),
                None => self.resolve_conditions(results),
            }),
            Command::Advance => Ok(self.advance()),
            // The caller of `apply` compares the hash. The command changes nothing.
            Command::CheckHash { .. } => Ok(Reply::Done),
            Command::ConfirmSkip { index } => Ok(self.confirm_skip(index)),
            Command::AbandonAttempts { node, epoch, disconnected_for: silent_for } => {
                self.abandon_expired_attempts(node, epoch, silent_for)
            }
            Command::AdmitNode { node } => self.admit_node(&node),
            Command::ChangeIdentity { node, change } => self.change_identity(&node, change),
            Command::ReencryptSecrets(values) => Ok(self.reencrypt_secrets(values)),
            Command::ApplyPool(spec) => self.apply_pool(spec),
            Command::DeletePool { pool } => self.delete_pool(pool),
            Command::Scale(changes) => Ok(self.scale(changes)),
            Command::SetMaintenance { duration: span } => self.set_maintenance(span),
            Command::SetStopAfter { seconds } => self.set_stop_after(seconds),
            Command::PauseJob { tenant, job, pause } => self.pause_job(&tenant, &job, pause),
            Command::SetCalendar { tenant, name, calendar } => self.set_calendar(&tenant, name, calendar),
            Command::DeleteCalendar { tenant, name } => self.delete_calendar(tenant, name),
            Command::Backfill(request) => self.backfill(request),
            Command::Repair(request) => self.repair(&request),
            Command::ControlBatch { id, action } => self.control_batch(id, action),
            Command::Accept(windows) => self.accept(&windows),
            Command::Emit(emit) => self.emit_trigger_event(emit),
            Command::DeleteJob { tenant, job } => self.delete_job(&tenant, &job),
            Command::RetryRun(retry) => self.retry_run(&retry),
            Command::MarkTask(mark) => self.mark_task(&mark),
            Command::StartControlTasks(starts) => Ok(self.start_control_tasks(starts)),
            Command::DecideApproval(request) => self.decide_approval(&request),
            Command::SetSemaphore { tenant, name, permits, description } => {
                self.set_semaphore(&tenant, name, permits, description)
            }
            Command::DeleteSemaphore { tenant, name } => self.delete_semaphore(&tenant, name),
            Command::ControlService { tenant, service, action } => {
                self.control_service(&tenant, &service, action)
            }
            Command::DecideServices(decisions) => Ok(self.decide_services(decisions)),
            Command::RecordHealth(report) => self.record_health(report),
            Command::WriteKv { attempt, write, requested_ms } => self.write_kv(attempt, write, requested_ms),
            Command::ExpireSessions(sessions) => Ok(self.expire_sessions(&sessions)),
            Command::RaiseLevel(level) => Ok(self.raise_level(level)),
            Command::SetRetention(change) => self.set_retention(change),
            Command::SetStateMemory { bytes } => self.set_state_memory(bytes),
            Command::SetUserIds(ids) => self.set_user_ids(ids),
            Command::ResetClock(time) => Ok(self.reset_clock(time)),
            Command::ReserveBlobs { tenant, blobs } => self.reserve_blobs(&tenant, &blobs),
            Command::CommitBlobs(commit) => self.commit_blobs(commit),
            Command::CollectBlobs => Ok(self.collect_blobs()),
            Command::SetBlobSpace { bytes } => self.set_blob_space(bytes),
            Command::CreateToken(spec) => self.create_token(spec),
            Command::RevokeToken { tenant, name, keep_created: false } => {
                self.revoke_token_tree(&tenant, &name)
            }
            Command::RevokeToken { tenant, name, keep_created: true } => {
                self.revoke_token_only(&tenant, &name)
            }
            Command::RecordTokenUse(tokens) => Ok(self.record_token_use(&tokens)),
            Command::StartBackups => Ok(self.start_backups()),
            Command::RecordBackup(as_of) => Ok(self.record_backup(as_of)),
            Command::RecordRecoveredAttempts(traces) => self.store_recovered_attempts(traces),
            Command::Resume { force, catch_up } => self.resume(force, catch_up),
            Command::Adopt => Ok(self.adopt_all()),
            Command::RequireAuth => Ok(self.require_auth()),
            // This command only carries the audit event in its envelope.
            Command::RecordAudit(_) => Ok(Reply::Done),
            Command::SetSecret { tenant, name, ciphertext: sealed, store } => {
                self.set_secret(&tenant, name, sealed, store)
            }
            Command::DeleteSecret { tenant, name } => self.delete_secret(&tenant, name),
            Command::DeleteVolume { tenant, volume } => self.delete_volume(&tenant, &volume),
            Command::RecordDeliveries(deliveries) => Ok(self.record_deliveries(deliveries)),
            Command::RetryNotifications(notifications) => Ok(self.retry_notifications(&notifications)),
            Command::TestChannel { channel, tenant } => Ok(self.test_channel(channel, tenant)),
        }
    }

    /// Runs a change that may be rejected partway through, and rolls back its effects if it is.
    fn atomically<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let (state, events, to_open) = (self.state.clone(), self.events.len(), self.to_open.len());
        change(self).inspect_err(|_| {
            *self.state = state;
            self.events.truncate(events);
            self.to_open.truncate(to_open);
        })
    }

    fn emit(&mut self, event: StateEvent) {
        self.events.push(event);
        if !self.state.tables.services.is_empty() {
            self.wake_services(event);
        }
    }
}
