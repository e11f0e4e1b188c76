//! The state machine. It takes the state and one command, and gives the next state, a reply and events.
//!
//! `apply` is total: it answers every well-formed command with a result or a refusal. It is deterministic:
//! ids come from counters in the state, and the time comes in the command. An assertion fails only if the
//! state is corrupt.

mod access;
mod advance;
mod data;
mod job;
mod level;
mod node;
mod notification;
mod restore;
mod retention;
mod run;
mod task;
mod tenant;
mod trigger;
#[cfg(test)]
mod tests;

pub use job::after;
pub use trigger::backfill;

use berth_types::command::event::Event;
use berth_types::command::reply::{Applied, Refusal, Reply};
use berth_types::command::{Command, Envelope};
use berth_types::encoding::hash;
use berth_types::id::{EntryId, RequestId, StepHandle};
use berth_types::model::RequestRecord;
use berth_types::time::Timestamp;

use crate::{State, metering};

/// Applies the command of one log entry. The command does nothing if its term is not the entry's, if its
/// cluster epoch is not the state's, or if its request was answered before.
pub fn apply(state: &mut State, entry: EntryId, envelope: Envelope) -> Applied {
    let at = state.tables.header.time;
    let refused = |refusal| Applied { reply: Reply::Refused(refusal), events: Vec::new(), at };
    if envelope.term != entry.term {
        return refused(Refusal::StaleTerm);
    }
    if envelope.cluster_epoch != state.tables.header.cluster_epoch {
        return refused(Refusal::StaleClusterEpoch);
    }
    if let Some(reply) = envelope.request.and_then(|key| first_answer(state, key, &envelope.command)) {
        return Applied { reply, events: Vec::new(), at };
    }
    let fingerprint = envelope.request.map(|_| hash::of(&envelope.command));

    metering::count_until(state, envelope.time);
    state.tables.header.time = state.tables.header.time.max(envelope.time);
    let mut change = Change {
        now: state.tables.header.time,
        entry,
        actor: envelope.actor,
        budget: state.ceilings.transitions,
        to_open: Vec::new(),
        is_old_news: false,
        adopts: matches!(envelope.command, Command::Adopt),
        events: Vec::new(),
        state,
    };
    match change.dispatch(envelope.command) {
        Ok(reply) => {
            change.open_steps();
            change.do_chores();
            if let Some(deed) = envelope.deed {
                change.remember_deed(deed, envelope.from);
            }
            if let Some((key, fingerprint)) = envelope.request.zip(fingerprint) {
                change.remember_request(key, fingerprint, &reply);
            }
            Applied { reply, events: change.events, at: change.now }
        }
        // A refusal is not remembered, so the same request may succeed later.
        Err(refusal) => refused(refusal),
    }
}

/// Returns the reply that a request with this key got before, or `None` if the key is new. Refuses a key that
/// was used for another command.
pub fn first_answer(state: &State, key: RequestId, command: &Command) -> Option<Reply> {
    let known = state.tables.requests.get(&key)?;
    // The actor is not compared. A client without a name is known by its address, and another server may see
    // another address when the client repeats the request.
    match known.fingerprint == hash::of(command) {
        true => Some(known.reply.clone()),
        false => Some(Reply::Refused(Refusal::KeyReused)),
    }
}

/// A command while it is applied: the state that it changes, and the events so far.
struct Change<'a> {
    state: &'a mut State,
    entry: EntryId,
    now: Timestamp,
    actor: String,
    /// Changes that this entry may still make. A timer continues with what is left over.
    budget: usize,
    /// Steps to open at the end of the command. A loop opens them, because a chain of empty steps may be
    /// long.
    to_open: Vec<StepHandle>,
    /// True while an end is adopted of which the former servers have told people.
    is_old_news: bool,
    /// True if the command makes attempts of traces.
    adopts: bool,
    events: Vec<Event>,
}

impl Change<'_> {
    fn dispatch(&mut self, command: Command) -> Result<Reply, Refusal> {
        match command {
            Command::ApplyTenant(spec) => self.apply_tenant(spec),
            Command::ApplyTenants { tenants, force } => self.apply_tree(tenants, force),
            Command::DeleteTenant { name } => self.delete_tenant(name),
            Command::Reserve(changes) => Ok(self.reserve_all(changes)),
            Command::Submit(submit) => self.submit(submit),
            Command::StopJob { tenant, job } => self.stop_job(&tenant, &job),
            Command::CancelRun { run } => self.cancel_run_with_id(run),
            Command::RegisterNode(registration) => self.register_node(registration),
            Command::LoseNode { node, epoch } => self.lose_node(node, epoch),
            Command::DrainNode { node, drain } => self.drain_node(&node, drain),
            Command::RemoveNode { node, dead: false } => self.remove_node(&node),
            Command::RemoveNode { node, dead: true } => self.declare_dead(&node),
            Command::Place(placements) => Ok(self.place_all(&placements)),
            Command::Report(report) => self.take_report(report),
            Command::Fire(fires) => Ok(self.fire_all(fires)),
            Command::Advance => Ok(self.advance()),
            // The caller of `apply` compares the hash. The command changes nothing.
            Command::CheckHash { .. } => Ok(Reply::Done),
            Command::GiveUp { node, epoch, silent_for } => self.give_up(node, epoch, silent_for),
            Command::AdmitNode { node } => self.admit_node(&node),
            Command::ApplyPool(spec) => self.apply_pool(spec),
            Command::DeletePool { pool } => self.delete_pool(pool),
            Command::Scale(changes) => Ok(self.scale(changes)),
            Command::Hold { span } => self.hold(span),
            Command::SetStopAfter { seconds } => self.set_stop_after(seconds),
            Command::PauseJob { tenant, job, pause } => self.pause_job(&tenant, &job, pause),
            Command::Backfill(request) => self.backfill(request),
            Command::CancelBackfill { tenant, job, id } => self.cancel_backfill(&tenant, &job, id),
            Command::Repair(request) => self.repair(&request),
            Command::SteerRepair { id, steer } => self.steer_repair(id, steer),
            Command::Accept(windows) => self.accept(&windows),
            Command::Emit(emit) => self.emit_arrival(emit),
            Command::DeleteJob { tenant, job } => self.delete_job(&tenant, &job),
            Command::RetryRun(retry) => self.retry_run(&retry),
            Command::MarkTask(mark) => self.mark_task(&mark),
            Command::RaiseLevel(level) => Ok(self.raise_level(level)),
            Command::SetKeep(change) => self.set_keep(change),
            Command::SetUserIds(ids) => self.set_user_ids(ids),
            Command::Upload(part) => self.take_upload(part),
            Command::CreateToken(spec) => self.create_token(spec),
            Command::RevokeToken { tenant, name } => self.revoke_token(&tenant, &name),
            Command::KeepTraces(traces) => self.keep_traces(traces),
            Command::Resume { force } => self.resume(force),
            Command::Adopt => Ok(self.adopt_all()),
            Command::Close => Ok(self.close()),
            // The deed of the envelope is all.
            Command::Note(_) => Ok(Reply::Done),
            Command::SetSecret { tenant, name, sealed, store } => {
                self.set_secret(&tenant, name, sealed, store)
            }
            Command::DeleteSecret { tenant, name } => self.delete_secret(&tenant, name),
            Command::DeleteVolume { tenant, volume } => self.delete_volume(&tenant, &volume),
            Command::NoteDeliveries(deliveries) => Ok(self.note_deliveries(deliveries)),
            Command::RetryNotices(notices) => Ok(self.retry_notices(&notices)),
            Command::TestChannel { channel, tenant } => Ok(self.test_channel(channel, tenant)),
        }
    }

    /// Makes a change that may find its refusal late. A refusal takes back all that the change did.
    fn all_or_nothing<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let (state, events, to_open) = (self.state.clone(), self.events.len(), self.to_open.len());
        change(self).inspect_err(|_| {
            *self.state = state;
            self.events.truncate(events);
            self.to_open.truncate(to_open);
        })
    }

    fn emit(&mut self, event: Event) {
        self.events.push(event);
    }

    /// Counts one change. Returns false if this entry has no room for it.
    fn spend(&mut self) -> bool {
        let room = self.budget > 0;
        self.budget = self.budget.saturating_sub(1);
        room
    }

    /// Counts this number of changes, even if this entry has no room for them.
    fn spend_all(&mut self, changes: usize) {
        self.budget = self.budget.saturating_sub(changes);
    }

    fn remember_request(&mut self, key: RequestId, fingerprint: u128, reply: &Reply) {
        let record = RequestRecord { fingerprint, reply: reply.clone(), at: self.now };
        self.state.tables.requests.insert(key, record);
        self.retain_request(key);
    }
}
