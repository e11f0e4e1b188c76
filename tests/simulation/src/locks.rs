//! A simulated application whose instances compete for their service's leader lock.
//!
//! Each instance creates a session, renews it, and randomly acquires, releases and reads the lock. It calls
//! the servers directly, and sometimes freezes or crashes. A leader that fails to renew in time is fenced:
//! its node kills it before the session can expire. The production [`berth_agent::locks::leader_fence`]
//! decides which replies an instance may believe, and when it is killed.
//!
//! The checks are:
//!
//! - A running instance that believes it leads really holds the lock.
//! - A restarted process does not inherit its predecessor's lock.
//! - An attempt is never restarted after it was fenced.
//! - The history of all calls is linearizable.

mod proxy;
mod server;

use std::collections::{BTreeMap, BTreeSet};

use berth_agent::locks::leader_fence::Deadline;
use berth_linearizability::{Action, Key, Operation, Outcome};
use berth_types::id::{AttemptHandle, JobHandle, SessionId};
use berth_types::kv::session_lifetime;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::runtime::events::{Event, Generation};
use crate::runtime::network::Endpoint;
use crate::runtime::random::Random;
use crate::simulation::{EPOCH, Simulation};

pub(crate) const LOCK: &str = "leader";
const TTL: Millis = Millis::from_secs(3);
const TICK_MS: u64 = 100;
const RENEWAL_INTERVAL_MS: u64 = 1_000;
const TIMEOUT_MS: u64 = 1_200;

#[derive(Debug)]
pub(crate) struct Locks {
    random: Random,
    instances: BTreeMap<AttemptHandle, Instance>,
    sessions: BTreeMap<(JobHandle, SessionId), Session>,
    /// The calls that wait for a ReadIndex round, by their IDs, each with the term in which it arrived.
    confirming: BTreeMap<u64, (Call, u64)>,
    fenced: BTreeSet<AttemptHandle>,
    calls: u64,
    histories: BTreeMap<JobHandle, Vec<Operation>>,
}

/// A running process.
#[derive(Debug)]
struct Instance {
    restarts: u32,
    agent: usize,
    job: JobHandle,
    server: u64,
    session: Option<SessionId>,
    /// When its last acknowledged renewal was sent.
    renewed: u64,
    leads: bool,
    idle_until: u64,
    pending: Option<Call>,
    /// When the watchdog kills it.
    fence: Option<Deadline>,
    /// This is set while the pending call is a renewal that the fence has asked for.
    withheld: Option<proxy::Withheld>,
}

/// The span in which a session may end.
#[derive(Debug)]
struct Session {
    /// Identifies the process that has created it.
    restarts: u32,
    /// The earliest time at which the servers may end the session.
    safe_until: u64,
    /// When the session was first seen to be missing from the state.
    gone_by: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    /// Also the value that the call stores.
    id: u64,
    agent: usize,
    attempt: AttemptHandle,
    restarts: u32,
    job: JobHandle,
    server: u64,
    sent: u64,
    request: Request,
}

#[derive(Debug, Clone, Copy)]
enum Request {
    Create,
    Renew(SessionId),
    Acquire(SessionId),
    Release(SessionId),
    Destroy(SessionId),
    Read,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Response {
    Created(SessionId),
    Renewed {
        is_valid: bool,
    },
    Written(Outcome),
    Read(Key),
    /// The call had no effect.
    Unavailable,
}

#[derive(Debug)]
pub(crate) enum LockEvent {
    Tick,
    Request(Call),
    /// A quorum has confirmed the leader of `term`, which serves the call once it has applied `index`.
    Confirmed {
        call: Call,
        generation: Generation,
        term: u64,
        index: u64,
    },
    Response {
        call: Call,
        response: Response,
        /// The caller's session that holds the lock.
        holder: Option<SessionId>,
    },
}

impl LockEvent {
    pub(crate) fn server(&self) -> Option<u64> {
        match self {
            LockEvent::Request(call) | LockEvent::Confirmed { call, .. } => Some(call.server),
            LockEvent::Tick | LockEvent::Response { .. } => None,
        }
    }
}

impl Locks {
    pub(crate) fn new(seed: u64) -> Locks {
        Locks {
            random: Random::new(seed, "locks"),
            instances: BTreeMap::new(),
            sessions: BTreeMap::new(),
            confirming: BTreeMap::new(),
            fenced: BTreeSet::new(),
            calls: 0,
            histories: BTreeMap::new(),
        }
    }

    /// Returns the call that an instance makes now, if any.
    fn next_call(&mut self, attempt: AttemptHandle, now: u64, may_freeze: bool) -> Option<Call> {
        let instance = self.instances.get_mut(&attempt)?;
        if instance.pending.is_some() || now < instance.idle_until {
            return None;
        }

        let freezes = may_freeze && self.random.chance(15);
        instance.idle_until = now + self.random.below(if freezes { 12_000 } else { 400 });

        let request = match (instance.session, self.random.below(20)) {
            (None, _) => Request::Create,
            (Some(id), 0..=14) if now >= instance.renewed + RENEWAL_INTERVAL_MS => Request::Renew(id),
            (Some(id), 0) => Request::Destroy(id),
            (Some(id), 1..=2) => Request::Release(id),
            (Some(id), 3..=9) => Request::Acquire(id),
            (Some(_), _) => Request::Read,
        };

        self.calls += 1;
        let Instance { restarts, agent, job, server, .. } = *instance;
        let call = Call { id: self.calls, agent, attempt, restarts, job, server, sent: now, request };
        instance.pending = Some(call);

        match request {
            Request::Release(_) => instance.leads = false,
            Request::Destroy(_) => self.give_up_session(attempt, now),
            Request::Create | Request::Renew(_) | Request::Acquire(_) | Request::Read => {}
        }
        Some(call)
    }

    /// Makes an instance stop using its session, and allows the session to end from the time `at`. `u64::MAX`
    /// leaves the allowed time unchanged, so that the check still catches a session that has expired too
    /// early.
    fn give_up_session(&mut self, attempt: AttemptHandle, at: u64) {
        let Some(instance) = self.instances.get_mut(&attempt) else { return };
        instance.leads = false;

        let Some(id) = instance.session.take() else { return };
        if let Some(session) = self.sessions.get_mut(&(instance.job, id)) {
            session.safe_until = session.safe_until.min(at);
        }
    }

    /// Records the response to a call that the application has made.
    fn record(&mut self, call: Call, response: Response, now: u64) {
        let Some(instance) = self.instances.get_mut(&call.attempt) else { return };
        if let (_, Response::Created(id)) | (Request::Renew(id), Response::Renewed { is_valid: true }) =
            (call.request, response)
        {
            instance.session = Some(id);
            instance.renewed = call.sent;
            let safe_until = call.sent + session_lifetime(TTL).0;
            self.sessions
                .insert((call.job, id), Session { restarts: call.restarts, safe_until, gone_by: None });
        }

        let action = match (call.request, response) {
            (Request::Acquire(id), Response::Written(outcome)) => {
                Action::Acquire { session: id.0, value: call.id, outcome }
            }
            (Request::Release(id), Response::Written(outcome)) => {
                Action::Release { session: id.0, value: call.id, outcome }
            }
            (Request::Renew(id), Response::Renewed { is_valid }) => Action::Renew { session: id.0, is_valid },
            (Request::Read, Response::Read(key)) => Action::Read(key),
            _ => return,
        };
        self.histories.entry(call.job).or_default().push(Operation {
            called: call.sent,
            returned: now,
            action,
        });

        match response {
            Response::Written(Outcome::Unknown) => self.give_up_session(call.attempt, call.sent),
            Response::Written(Outcome::InvalidSession) | Response::Renewed { is_valid: false } => {
                self.give_up_session(call.attempt, u64::MAX);
            }
            _ => {}
        }
    }

    /// Checks that each service's history is linearizable. No call observes the moment at which a session
    /// ends, so the end is added as an operation that takes effect somewhere between `safe_until` and
    /// `gone_by`.
    pub(crate) fn check_histories(&mut self) -> Result<(), String> {
        for (&(job, id), session) in &self.sessions {
            let called = session.safe_until;
            let returned = session.gone_by.unwrap_or(u64::MAX);
            let end = Operation { called, returned, action: Action::End { session: id.0 } };
            self.histories.entry(job).or_default().push(end);
        }

        self.histories.values().map(Vec::as_slice).try_for_each(berth_linearizability::check)
    }
}

impl Simulation {
    pub(crate) fn on_lock_event(&mut self, event: LockEvent) {
        match event {
            LockEvent::Tick => self.on_lock_tick(),
            LockEvent::Request(call) => self.on_lock_request(call),
            LockEvent::Confirmed { call, generation, term, index } => {
                self.on_lock_confirmed(call, generation, term, index);
            }
            LockEvent::Response { call, response, holder } => {
                self.counts.lock_calls += u64::from(!matches!(response, Response::Unavailable));
                self.history.lock().log_event(|| format!("{call:?}: {response:?}"));
                if self.agents[call.agent].world.process(call.attempt) == Some(call.restarts) {
                    self.check_not_inherited(call, response, holder);
                    self.on_lock_response(call, response, holder);
                }
            }
        }
    }

    fn check_not_inherited(&self, call: Call, response: Response, holder: Option<SessionId>) {
        let session = holder.and_then(|id| self.locks.sessions.get(&(call.job, id)));
        let is_answered = !matches!(response, Response::Unavailable | Response::Written(Outcome::Unknown));
        if is_answered && session.is_some_and(|session| session.restarts != call.restarts) {
            self.history.lock().record_violation(format!("a process has inherited the lock: {call:?}"));
        }
    }

    fn on_lock_tick(&mut self) {
        self.events.schedule(self.now + TICK_MS, Event::Locks(LockEvent::Tick));
        self.find_new_instances();
        for attempt in self.locks.instances.keys().copied().collect::<Vec<_>>() {
            self.run_instance(attempt);
        }

        let mut history = self.history.lock();
        let state = history.latest();
        for (key, session) in &mut self.locks.sessions {
            if session.gone_by.is_none() && state.tables().sessions().get(key).is_none() {
                session.gone_by = Some(self.now);
            }
        }

        let usurper = self.locks.instances.iter().find(|(attempt, instance)| {
            instance.leads && state.leader_session(instance.job, **attempt) != instance.session
        });
        if let Some(usurper) = usurper {
            history
                .record_violation(format!("an instance still leads after it has lost the lock: {usurper:?}"));
        }
    }

    fn find_new_instances(&mut self) {
        let history = self.history.lock();
        let state = history.latest();
        let has_leader = |job: &JobHandle| state.spec(state.job(*job).spec).leader().is_some();
        for (agent, host) in self.agents.iter().enumerate() {
            for attempt in host.world.running() {
                let Some(job) = state.service_of_attempt(attempt).filter(has_leader) else { continue };
                self.locks.instances.entry(attempt).or_insert(Instance {
                    restarts: host.world.process(attempt).unwrap_or_default(),
                    agent,
                    job,
                    server: 1,
                    session: None,
                    renewed: 0,
                    leads: false,
                    idle_until: 0,
                    pending: None,
                    fence: None,
                    withheld: None,
                });
            }
        }
    }

    fn run_instance(&mut self, attempt: AttemptHandle) {
        let now = self.now;
        let Instance { restarts, agent, fence, pending, leads, .. } = self.locks.instances[&attempt];
        if self.locks.fenced.contains(&attempt) {
            self.history.lock().record_violation(format!("{attempt:?} was restarted after it was fenced"));
        }

        let world = self.agents[agent].world.clone();
        let is_fenced = fence.is_some_and(|deadline| deadline.at_ms <= now);
        let crashes = !is_fenced && leads && !self.quiet && self.locks.random.chance(5);
        if is_fenced || crashes {
            world.advance(Timestamp(EPOCH + now));
            if world.process(attempt) == Some(restarts) {
                if is_fenced {
                    self.counts.fenced_leaders += 1;
                    self.locks.fenced.insert(attempt);
                }
                world.kill(attempt, if is_fenced { EndReason::Fenced } else { EndReason::OomKilled });
            }
            self.on_work_ends(agent);
        }

        let has_exited = world.process(attempt) != Some(restarts);
        if let Some(call) = pending.filter(|call| has_exited || now >= call.sent + TIMEOUT_MS) {
            self.on_lock_response(call, Response::Written(Outcome::Unknown), None);
        }

        if has_exited {
            // The process may have exited at any time since the previous tick.
            self.locks.give_up_session(attempt, now - TICK_MS);
            self.locks.instances.remove(&attempt);
        } else if let Some(call) = self.locks.next_call(attempt, now, !self.quiet) {
            self.send_lock_call(call);
        }
    }

    fn send_lock_call(&mut self, call: Call) {
        self.send_lock_event(
            Endpoint::Agent(call.agent),
            Endpoint::Server(call.server),
            LockEvent::Request(call),
        );
    }

    fn send_lock_event(&mut self, from: Endpoint, to: Endpoint, event: LockEvent) {
        if !self.network.is_partitioned(from, to) && !self.network.drops_message() {
            self.events.schedule(self.now + self.network.delay(), Event::Locks(event));
        }
    }
}
