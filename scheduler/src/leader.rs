//! The leader's logic for one term. It finds what is due and which tasks fit which nodes, manages the agent sessions, and
//! proposes commands. It never changes the state directly.
//!
//! ```text
//!   views, outcomes, agent messages, time ──> Leader ──> proposals, messages to agents
//!                                               │
//!                     LeaderTasks (schedules, timers, placement, leases) + one Session per agent
//! ```
//! A [`Leader`] is created when the first entry of its term is applied, and dropped when the term ends. It has no clock,
//! thread or socket, so the server ([`runner`]) and the simulation run the same code.
//!
//! A *view* is an immutable copy of the replicated state, with the events that led to it. The effect of a
//! proposal arrives twice, in either order: as its *outcome*, and in a later view. An agent is therefore
//! *welcomed* only once a view includes its registration. It then gets its *desired state* (the attempts that
//! its node should run), first in full and then as changes. Its messages renew the node's *lease*; if that
//! expires, the node is declared lost.

mod assignments;
mod calendar;
mod conditions;
mod delayed_reports;
mod health;
mod lease;
mod lock_sessions;
mod node_load;
mod outcomes;
mod pass_size;
mod protocol;
pub mod runner;
mod session;
mod disconnection;
mod tasks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_proto::agent::{self, rejected::Code};
use berth_raft::entry::EntryId;
use berth_state::State;
use berth_types::command::event::{EventId, StateEvent};
use berth_types::command::{Command, NodeReport, Registration};
use berth_types::id::{ClusterId, JobHandle, NodeHandle, SessionId};
use berth_types::model::{DataHost, NodeState};
use berth_types::time::{Millis, Timestamp};
use prost::bytes::Bytes;

use crate::raft_log::run_logging::{self, WaitLogger};
use crate::raft_log::views::{RecordedEvent, View};
use delayed_reports::DelayedReports;
use node_load::NodeLoad;
use session::{Action, NAME_TAKEN_RETRY_MS, Presence, Session};
use tasks::{LeaderTask, LeaderTasks};

pub(crate) use assignments::level_for;
pub use protocol::{ConnectionId, Input, NotApplied, Output, ProposalId, Proposer, redirect_to_leader};

/// The leader is considered stalled if the time between two inputs exceeds the node lease duration divided by
/// this number.
const STALL_DIVISOR: u64 = 4;

/// The shortest time between two rounds of telling agents about removed volumes. That takes a node's full desired
/// state, which is expensive to build, and tenants can remove volumes at will.
const VOLUME_SYNC_INTERVAL: Millis = Millis::from_secs(5);

/// The time of an input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The best estimate of the wall-clock time; see [`crate::clock`].
    pub time: Timestamp,
    /// By how much cluster time is ahead of `time`. Normally zero.
    pub lead: Millis,
    /// Monotonic time since an arbitrary origin.
    pub monotonic: Millis,
    /// Set until the wall clock has been compared with a peer's. No schedules fire meanwhile.
    pub schedules_suspended: bool,
}

impl Now {
    /// Returns the time by which timers are due.
    fn cluster_time(self, state: &State) -> Timestamp {
        (self.time + self.lead).max(state.time())
    }
}

/// Agent heartbeat and lease settings.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// How long a node counts as alive after its last heartbeat.
    pub lease: Millis,
    /// The agents' heartbeat interval.
    pub heartbeat: Millis,
    /// In clusters with more nodes than this, idle nodes send heartbeats less often (`docs/design/replication.md#idle-nodes`).
    pub idle_heartbeat_above_nodes: usize,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            lease: Millis::from_secs(5),
            heartbeat: Millis::from_secs(1),
            idle_heartbeat_above_nodes: 1_000,
        }
    }
}

impl Config {
    /// Returns `true` if the time between two readings of the monotonic clock counts as a stall.
    pub fn is_stall(self, from: Millis, to: Millis) -> bool {
        to.0.saturating_sub(from.0) > self.lease.0 / STALL_DIVISOR
    }
}

/// The origin of a proposal, used to route its outcome.
#[derive(Debug)]
enum Purpose {
    LeaderTask(LeaderTask),
    Registration(ConnectionId),
    /// An agent's reports, retained for a retry if the log is busy.
    Reports(ConnectionId, Box<NodeReport>),
    ErasureConfirmation,
}

#[derive(Debug)]
pub struct Leader {
    config: Config,
    cluster: ClusterId,
    term: u64,
    view: Arc<View>,
    /// The last event that was handled.
    seen: EventId,
    tasks: LeaderTasks,
    sessions: BTreeMap<ConnectionId, Session>,
    /// The connection of each node that has a session.
    serving: BTreeMap<NodeHandle, ConnectionId>,
    /// The ID of the agent process that last served each node.
    processes: BTreeMap<NodeHandle, Bytes>,
    /// Node registrations that have been applied but are not yet visible in the leader's view.
    pending_welcomes: Vec<(EntryId, ConnectionId)>,
    proposed: BTreeMap<ProposalId, Purpose>,
    load: NodeLoad,
    /// Reports waiting for a retry because the log was busy.
    delayed: DelayedReports,
    /// The client addresses of all servers.
    servers: Vec<agent::ServerAddress>,
    /// Connections whose agents have not yet received the current server addresses.
    needs_addresses: BTreeSet<ConnectionId>,
    /// Connections whose agents have not yet been told that a volume was removed.
    needs_volumes: BTreeSet<ConnectionId>,
    /// The monotonic time from which they may be told.
    next_volume_sync: Millis,
    /// Monotonic time of the last input.
    last_input: Millis,
    /// Cluster time of the last input.
    time: Timestamp,
    wait_logger: WaitLogger,
    /// The number of proposals so far, from which their IDs are taken.
    tickets: u64,
    outputs: Vec<Output>,
}

impl Leader {
    /// Creates the leader of `term`. `view` must include the first entry of the term.
    pub fn new(config: Config, cluster: ClusterId, term: u64, view: Arc<View>, now: Now) -> Leader {
        Leader {
            config,
            cluster,
            term,
            seen: view.last_event(),
            tasks: LeaderTasks::new(config, &view, now),
            view,
            sessions: BTreeMap::new(),
            serving: BTreeMap::new(),
            processes: BTreeMap::new(),
            pending_welcomes: Vec::new(),
            proposed: BTreeMap::new(),
            load: NodeLoad::default(),
            delayed: DelayedReports::default(),
            servers: Vec::new(),
            needs_addresses: BTreeSet::new(),
            needs_volumes: BTreeSet::new(),
            next_volume_sync: now.monotonic,
            last_input: now.monotonic,
            time: now.time + now.lead,
            wait_logger: WaitLogger::default(),
            tickets: 0,
            outputs: Vec::new(),
        }
    }

    /// Handles an input received at `now`. Returns the actions to perform, in order.
    pub fn handle(&mut self, input: Input, now: Now) -> Vec<Output> {
        // While this process was paused or overloaded, it could not receive heartbeats. Extend the deadlines
        // by that time, or healthy nodes would be declared lost.
        if self.was_stalled(now) {
            let gap = Millis(now.monotonic.0 - self.last_input.0);
            tracing::warn!(gap_ms = gap.0, "the leader was stalled; extending node leases");
            self.tasks.leases.extend(gap);
            self.tasks.lock_sessions.extend(gap);
            self.tasks.disconnections.extend(gap);
        }
        self.last_input = self.last_input.max(now.monotonic);
        self.time = now.time + now.lead;

        match input {
            Input::View(view) => self.on_view(view, now),
            Input::Opened(connection) => {
                self.sessions.insert(connection, Session::new());
            }
            Input::Message(connection, message) => self.on_message(connection, *message, now),
            Input::Closed(connection) => self.close(connection),
            Input::Outcome(ticket, outcome) => self.on_outcome(ticket, outcome, now),
            Input::Servers(servers) => {
                self.servers = servers;
                self.needs_addresses = self.serving.values().copied().collect();
            }
            Input::Tick => self.on_tick(now.monotonic),
        }

        // Any input can make work due.
        self.sync_volumes(now.monotonic);
        for (task, command) in self.tasks.due(&self.view, now) {
            self.propose(Purpose::LeaderTask(task), command, Proposer::Leader);
        }

        std::mem::take(&mut self.outputs)
    }

    /// Renews a session of a service instance. Returns false if it has ended or is about to. A quorum must have confirmed
    /// this leader since the renewal was sent, and `latest` must be at least as recent as the leader's own view.
    pub fn renew_session(&mut self, latest: &State, job: JobHandle, session: SessionId, now: Now) -> bool {
        self.tasks.lock_sessions.renew(latest, job, session, now.monotonic)
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns `true` if the time since the last input counts as a stall.
    pub fn was_stalled(&self, now: Now) -> bool {
        self.config.is_stall(self.last_input, now.monotonic)
    }

    /// The number of nodes with a session.
    #[cfg(test)]
    fn nodes_served(&self) -> usize {
        self.serving.len()
    }

    fn propose(&mut self, purpose: Purpose, command: Command, proposer: Proposer) {
        self.tickets += 1;
        let ticket = ProposalId(self.tickets);
        self.proposed.insert(ticket, purpose);

        if let Proposer::Agent(node) = &proposer {
            self.load.on_proposed(ticket, node);
        }
        self.outputs.push(Output::Propose(ticket, Box::new(command), proposer));
    }

    fn on_tick(&mut self, now: Millis) {
        self.tasks.leases.check_expiry(now);
        self.tasks.lock_sessions.check_expiry(&self.view.state, now);
        self.tasks.disconnections.tick();
        self.load.forget_idle(now);

        for (connection, report) in self.delayed.due(now) {
            self.propose_reports(connection, Box::new(report));
        }

        if run_logging::is_enabled() {
            self.wait_logger.tick(&self.view.state, now);
        }
    }

    fn on_view(&mut self, view: Arc<View>, now: Now) {
        if view.applied <= self.view.applied {
            return;
        }

        let was_rewound = view.state.time() < self.view.state.time();
        self.view = view;
        let view = Arc::clone(&self.view);

        match view.events_after(self.seen) {
            Ok(events) if !was_rewound => {
                let events: Vec<RecordedEvent> = events.copied().collect();
                self.tasks.observe(&view, &events, now);
                self.notify_sessions(&view, &events);
            }
            Ok(_) | Err(_) => {
                // Events since the last view were dropped from the buffer, or a clock reset has changed
                // timestamps without events, so resynchronize from the state.
                self.tasks.rebuild(&view, now);
                self.check_sessions(&view);
            }
        }
        self.seen = view.last_event();

        // Welcome the agents whose registrations this view includes.
        let (seen, pending_welcomes) = std::mem::take(&mut self.pending_welcomes)
            .into_iter()
            .partition(|(entry, _)| *entry <= view.applied);
        self.pending_welcomes = pending_welcomes;
        for (_, connection) in seen {
            self.welcome(connection);
        }
    }

    /// Closes the sessions of nodes that were lost, removed or re-registered, and sends all others their full
    /// desired state.
    fn check_sessions(&mut self, view: &View) {
        let ready = |node: NodeHandle| {
            let record = view.state.tables().nodes().get(node);
            record.filter(|record| record.state == NodeState::Ready).map(|record| record.epoch)
        };
        self.processes.retain(|node, _| ready(*node).is_some());

        let served: Vec<(NodeHandle, ConnectionId)> = self.serving.iter().map(|(n, c)| (*n, *c)).collect();
        for (node, connection) in served {
            let survives =
                self.sessions.get(&connection).is_some_and(|session| session.survives(ready(node)));
            if survives {
                self.send_full_state(connection)
            } else {
                let message = "the node's registration has changed; register again";
                self.reject(connection, Code::StaleEpoch, message);
            }
        }
    }

    fn notify_sessions(&mut self, view: &View, events: &[RecordedEvent]) {
        let mut changed: BTreeMap<ConnectionId, Vec<RecordedEvent>> = BTreeMap::new();
        for recorded in events {
            if let StateEvent::NodeLost(node) | StateEvent::NodeRemoved(node) = recorded.event {
                self.processes.remove(&node);
            }
            if let StateEvent::VolumeRemoved(node) = recorded.event {
                self.needs_volumes.extend(self.serving.get(&node));
            }

            let node = session::node_of(&recorded.event);
            if let Some(connection) = node.and_then(|node| self.serving.get(&node)) {
                changed.entry(*connection).or_default().push(*recorded);
            }
        }

        for (connection, events) in changed {
            let Some(session) = self.sessions.get(&connection) else { continue };
            let action = session.on_events(view, self.term, &events);
            self.perform(connection, action);
        }
    }

    /// Sends the full desired state to nodes that have lost a volume, because it lists the volumes to retain.
    fn sync_volumes(&mut self, now: Millis) {
        if self.needs_volumes.is_empty() || now < self.next_volume_sync {
            return;
        }

        self.next_volume_sync = now + VOLUME_SYNC_INTERVAL;
        for connection in std::mem::take(&mut self.needs_volumes) {
            self.send_full_state(connection);
        }
    }

    fn on_message(&mut self, connection: ConnectionId, message: agent::FromAgent, now: Now) {
        let Some(session) = self.sessions.get_mut(&connection) else { return };
        if session.served().is_some_and(|(node, _)| self.tasks.is_losing(node)) {
            // Reject the message instead of handling it: acknowledging a heartbeat would let the agent keep
            // its attempts running.
            let reason = "the node is being declared lost; register again";
            return self.reject(connection, Code::StaleEpoch, reason);
        }

        let presence = |node: NodeHandle| Presence {
            is_connected: self.serving.contains_key(&node),
            has_lease: self.tasks.leases.is_valid(node, now.monotonic),
            is_being_lost: self.tasks.is_losing(node),
            process: self.processes.get(&node).cloned(),
        };
        let action = session.on_message(message, &self.view, self.cluster, presence);

        // Every message renews the lease, not only a heartbeat.
        if let Some((node, epoch)) = session.served() {
            self.tasks.leases.renew(node, epoch, now.monotonic);
        }

        let action = match session.name() {
            Some(node) => self.load.limit(node, action, now.monotonic),
            None => action,
        };
        self.perform(connection, action);
    }

    /// Executes a session's action.
    fn perform(&mut self, connection: ConnectionId, action: Action) {
        match action {
            Action::Nothing => {}
            Action::Send(message) => self.send(connection, message),
            Action::Acknowledge { boot_ms, hold_ms } => {
                self.acknowledge(connection, boot_ms, Millis(hold_ms));
                self.send_erasures(connection, boot_ms);
            }
            Action::ConfirmErasures { node, through } => self.confirm_erasures(node, through),
            Action::Register(registration) => self.propose_registration(connection, *registration),
            Action::Welcome => self.welcome(connection),
            Action::SendDesiredState(parts) => {
                for part in parts {
                    self.send(connection, agent::to_agent::Message::Desired(part));
                }
            }
            Action::Report(report) if self.delayed.contains(connection) => {
                // Queue the report behind the delayed ones, to preserve order.
                self.delay(connection, *report, self.last_input);
            }
            Action::Report(report) => self.propose_reports(connection, report),
            Action::Health { node, epoch, report } => {
                self.tasks.health.record(&self.view.state, node, epoch, report)
            }
            Action::Load { node, report } => {
                let report = health::resolve_load(&self.view.state, report);
                self.tasks.replicas.record(&self.view.state, node, report, self.last_input);
            }
            Action::RejectClone(node) => self.reject_clone(connection, node),
            Action::Reject(rejection) => {
                self.send(connection, agent::to_agent::Message::Rejected(*rejection));
                self.outputs.push(Output::Close(connection));
                self.close(connection);
            }
        }
    }

    fn reject(&mut self, connection: ConnectionId, code: Code, message: &str) {
        self.perform(connection, Action::reject(code, message));
    }

    /// Rejects the second of two agents that run on copies of one data directory. It keeps retrying, so it is
    /// logged only once per session of the first.
    fn reject_clone(&mut self, connection: ConnectionId, node: NodeHandle) {
        let message = "another agent with a copy of this data directory is serving the node; stop one of them, or \
            start this one with an empty data directory and its own --name";

        let first = self.serving.get(&node).and_then(|first| self.sessions.get_mut(first));
        if let Some(first) = first
            && !first.clone_logged
        {
            first.clone_logged = true;
            let node = &self.view.state.node(node).name;
            tracing::warn!(node, "rejected a second agent that runs on a copy of the node's data directory");
        }

        self.perform(connection, Action::reject_with_retry(Code::NameTaken, message, NAME_TAKEN_RETRY_MS));
    }

    /// Queues a report for a retry. Closes the session if the queue is full.
    fn delay(&mut self, connection: ConnectionId, report: NodeReport, until: Millis) {
        if !self.delayed.push(connection, report, until) {
            self.reject(connection, Code::Closed, "too many queued reports; reconnect");
        }
    }

    fn propose_registration(&mut self, connection: ConnectionId, registration: Registration) {
        let proposer = Proposer::Agent(registration.name.clone());
        self.propose(Purpose::Registration(connection), Command::RegisterNode(registration), proposer);
    }

    fn propose_reports(&mut self, connection: ConnectionId, mut report: Box<NodeReport>) {
        assignments::blame_values(&self.view.state, &mut report);
        let name = self.view.state.tables().nodes().get(report.node).map(|node| node.name.clone());
        self.propose(
            Purpose::Reports(connection, report.clone()),
            Command::Report(*report),
            Proposer::Agent(name.unwrap_or_default()),
        );
    }

    /// Starts serving a node on this connection, and closes any older session of the node. At this point, the
    /// view includes all entries before the registration, and thus all reports from earlier agent processes.
    /// The new process can therefore continue their sequence numbers.
    fn welcome(&mut self, connection: ConnectionId) {
        let Some(session) = self.sessions.get_mut(&connection) else { return };
        session.begin(&self.view);
        let Some((node, epoch)) = session.served() else { return };
        let process = session.process();

        let record = self.view.state.tables().nodes().get(node);
        let Some(reported) = record.filter(|record| record.epoch == epoch).map(|record| record.reported)
        else {
            return self.reject(connection, Code::StaleEpoch, "the node has re-registered; register again");
        };

        self.processes.insert(node, process);
        if let Some(older) = self.serving.insert(node, connection).filter(|older| *older != connection) {
            self.reject(older, Code::Replaced, "replaced by a newer session of this node");
            self.serving.insert(node, connection);
        }
        self.tasks.disconnections.on_welcome(node, Millis(self.maintenance_ms()), self.last_input);

        let welcome = agent::Welcome {
            node: node.0,
            lease_ms: self.config.lease.0,
            heartbeat_ms: self.config.heartbeat.0,
            reported,
            maintenance_ms: self.maintenance_ms(),
            servers: self.servers.clone(),
        };
        self.needs_addresses.remove(&connection);
        self.send(connection, agent::to_agent::Message::Welcome(welcome));
        self.send_full_state(connection);
    }

    /// Acknowledges a heartbeat. `remaining` is the time left in the maintenance window according to the
    /// agent. The acknowledgment also tells the agent the current maintenance window and any changed server
    /// addresses.
    fn acknowledge(&mut self, connection: ConnectionId, boot_ms: u64, remaining: Millis) {
        let servers =
            if self.needs_addresses.remove(&connection) { self.servers.clone() } else { Vec::new() };
        let Some((node, _)) = self.sessions.get(&connection).and_then(Session::served) else { return };

        let lease_ms = self.config.lease.0;
        let maintenance_ms = self.maintenance_ms();
        self.tasks.disconnections.on_heartbeat(node, remaining, Millis(maintenance_ms), self.last_input);
        let idle_delay_ms = self.tasks.leases.grant_idle_delay(&self.view.state, node, self.last_input).0;

        let ack = agent::HeartbeatAck { boot_ms, lease_ms, maintenance_ms, servers, idle_delay_ms };
        self.send(connection, agent::to_agent::Message::HeartbeatAck(ack));
    }

    /// Tells an agent which tenants to erase. This is repeated with every heartbeat until the node has confirmed them.
    fn send_erasures(&mut self, connection: ConnectionId, boot_ms: u64) {
        let Some(session) = self.sessions.get(&connection) else { return };
        if let Some(erasures) = session.pending_erasures(&self.view, boot_ms) {
            self.send(connection, agent::to_agent::Message::EraseTenants(erasures));
        }
    }

    /// Records that a node has deleted the files of all erased tenants up to the erasure number `through`.
    /// Ignores a number that is already confirmed or has not been assigned yet.
    fn confirm_erasures(&mut self, node: NodeHandle, through: u64) {
        let state = &self.view.state;
        let Some(record) = state.tables().nodes().get(node) else { return };

        let host = DataHost::Node(node);
        if through <= state.confirmed_erasures(host) || through > state.last_erasure() {
            return;
        }

        let proposer = Proposer::Agent(record.name.clone());
        self.propose(Purpose::ErasureConfirmation, Command::ConfirmErasures { host, through }, proposer);
    }

    /// Returns the time left in the maintenance window, or 0 if there is none.
    fn maintenance_ms(&self) -> u64 {
        let state = &self.view.state;
        let now = self.time.max(state.time());
        state.tables().header.maintenance.map_or(0, |window| window.until.since(now).0)
    }

    /// Sends an agent its full desired state.
    fn send_full_state(&mut self, connection: ConnectionId) {
        let Some(session) = self.sessions.get(&connection) else { return };
        let full_state = session.full_state(&self.view, self.term);
        self.perform(connection, full_state);
    }

    /// Queues a message for an agent. Once the node is registered, the message carries a fence, by which the
    /// agent rejects messages from a deposed leader, from before a restore, or for an earlier registration.
    fn send(&mut self, connection: ConnectionId, message: agent::to_agent::Message) {
        let epoch = self.sessions.get(&connection).and_then(Session::served).map(|(_, epoch)| epoch);
        let fence = epoch.map(|epoch| agent::Fence {
            cluster_id: self.cluster.0.to_be_bytes().to_vec().into(),
            cluster_epoch: self.view.state.tables().header.cluster_epoch,
            term: self.term,
            node_epoch: epoch.0,
        });

        let message = agent::ToAgent { fence, message: Some(message) };
        self.outputs.push(Output::Send(connection, Box::new(message)));
    }

    fn close(&mut self, connection: ConnectionId) {
        self.delayed.remove(connection);
        self.needs_addresses.remove(&connection);
        self.needs_volumes.remove(&connection);

        // A newer session may already serve the node.
        let served = self.sessions.remove(&connection).and_then(|session| session.served());
        if let Some((node, _)) = served
            && self.serving.get(&node) == Some(&connection)
        {
            self.serving.remove(&node);
        }
    }
}
