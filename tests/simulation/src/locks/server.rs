//! Serves calls to sessions and keys as the leader's API does, with the production Raft member and leader.

use berth_linearizability::{Key, Outcome};
use berth_raft::driver::Input;
use berth_scheduler::raft_log;
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::encoding::Bytes;
use berth_types::kv::{KvOutcome, KvWrite, Put, PutCondition, SessionOptions};

use super::{Call, LOCK, LockEvent, Request, Response, TTL};
use crate::runtime::events::{Event, Generation};
use crate::runtime::network::Endpoint;
use crate::server::Waiter;
use crate::simulation::Simulation;

/// How often a confirmed call checks whether its read index has been applied.
const APPLY_POLL_MS: u64 = 5;

impl Simulation {
    pub(super) fn on_lock_request(&mut self, call: Call) {
        let Some(running) = self.server(call.server).up.as_mut() else {
            return self.respond_to_instance(call, Response::Unavailable);
        };
        let Some(term) = running.member.status().leader_ready_term else {
            return self.respond_to_instance(call, Response::Unavailable);
        };

        running.member.step(Input::Read { request: call.id });
        self.locks.confirming.insert(call.id, (call, term));
        self.drive(call.server);
    }

    /// Continues a call after its ReadIndex round. `index` is `None` if the round has failed.
    pub(crate) fn on_lock_read_index(&mut self, request: u64, index: Option<u64>) {
        let Some((call, term)) = self.locks.confirming.remove(&request) else { return };
        let Some(index) = index else { return self.respond_to_instance(call, Response::Unavailable) };

        let generation = self.server(call.server).generation;
        self.events.schedule(self.now, Event::Locks(LockEvent::Confirmed { call, generation, term, index }));
    }

    pub(super) fn on_lock_confirmed(&mut self, call: Call, generation: Generation, term: u64, index: u64) {
        let Some(running) = self.running(call.server, generation) else { return };
        if running.views.latest().applied.index < index {
            let event = Event::Locks(LockEvent::Confirmed { call, generation, term, index });
            return self.events.schedule(self.now + APPLY_POLL_MS, event);
        }

        let put = |condition| {
            let condition = Some(condition);
            KvWrite::Put(Put { key: LOCK.to_owned(), value: Bytes::default(), flags: call.id, condition })
        };
        let write = match call.request {
            Request::Read | Request::Renew(_) => {
                let response = self.read_or_renew(call, term).unwrap_or(Response::Unavailable);
                return self.respond_to_instance(call, response);
            }
            Request::Create => {
                KvWrite::CreateSession(SessionOptions { name: String::new(), ttl: TTL, delete_keys: false })
            }
            Request::Destroy(id) => KvWrite::DestroySession(id),
            Request::Acquire(id) => put(PutCondition::Acquire(id)),
            Request::Release(id) => put(PutCondition::Release(id)),
        };

        let command = Command::WriteKv {
            attempt: call.attempt,
            write,
            requested_ms: call.sent,
            restarts: call.restarts,
        };
        let request = raft_log::Request::from_agent(&self.agents[call.agent].name, command);
        self.propose(call.server, term, request, Waiter::Instance(call));
        self.drive(call.server);
    }

    fn read_or_renew(&mut self, call: Call, term: u64) -> Option<Response> {
        let now = self.leader_now(call.server);
        let running = self.server(call.server).up.as_mut()?;
        let state = &running.views.latest().state;
        let job = state.key_space_of(call.attempt, call.restarts, now.time + now.lead).ok()?;

        let Request::Renew(id) = call.request else {
            let key = state.kv_entry(job, LOCK).map(|entry| Key {
                holder: entry.session.map(u64::from),
                value: entry.flags,
                acquisitions: entry.acquisitions,
            });
            return Some(Response::Read(key.unwrap_or_default()));
        };

        let leader = running.leader.as_mut().filter(|leader| leader.term() == term)?;
        let is_valid = state.own_session(job, call.attempt, id).is_some();
        if is_valid && !leader.renew_session(state, job, id, now) {
            return None;
        }
        Some(Response::Renewed { is_valid })
    }

    /// Responds to a write. `reply` is `None` if its proposal has failed.
    pub(crate) fn on_lock_written(&mut self, call: Call, reply: Option<&Reply>) {
        let response = match reply {
            Some(Reply::Kv(KvOutcome::SessionCreated(id))) => Response::Created(*id),
            Some(Reply::Kv(KvOutcome::Applied)) => Response::Written(Outcome::Applied),
            Some(Reply::Kv(KvOutcome::ConditionFailed)) => Response::Written(Outcome::Refused),
            Some(Reply::Kv(KvOutcome::InvalidSession)) => Response::Written(Outcome::InvalidSession),
            Some(_) => Response::Unavailable,
            None => Response::Written(Outcome::Unknown),
        };
        self.respond_to_instance(call, response);
    }

    fn respond_to_instance(&mut self, call: Call, response: Response) {
        let running = self.server(call.server).up.as_mut();
        let holder =
            running.and_then(|running| running.views.latest().state.leader_session(call.job, call.attempt));
        let event = LockEvent::Response { call, response, holder };
        self.send_lock_event(Endpoint::Server(call.server), Endpoint::Agent(call.agent), event);
    }
}
