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

mod assignments;
mod delayed_reports;
mod lease;
mod outcomes;
mod pass_size;
mod protocol;
pub mod runner;
mod session;
mod silence;
mod tasks;
#[cfg(test)]
mod tests;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_proto::agent::{self, refused::Code};
use berth_raft::entry::EntryId;
use berth_types::command::event::{Event, EventId};
use berth_types::command::{Command, NodeReport, Registration};
use berth_types::id::{ClusterId, NodeHandle};
use berth_types::model::NodeState;
use berth_types::time::{Millis, Timestamp};
use prost::bytes::Bytes;

use crate::raft_log::views::{Past, View};
use delayed_reports::DelayedReports;
use session::{Presence, Session, Step};
use tasks::{LeaderTask, LeaderTasks};

pub use protocol::{ConnectionId, Input, NotApplied, Output, Proposer, Ticket, elsewhere};

/// A leader counts as stalled if it gets no input for longer than a lease divided by this number.
const STALLS_IN_LEASE: u64 = 4;

/// The time of an input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The time by the best evidence; see [`crate::clock`].
    pub time: Timestamp,
    /// The time since some moment in the past. This clock never jumps.
    pub steady: Millis,
    /// Whether the wall clock is in doubt. If so, no schedule fires.
    pub holds_fires: bool,
}

/// The timings for agents.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// How long a node counts as alive after its last heartbeat.
    pub lease: Millis,
    /// The interval between two heartbeats of an agent.
    pub heartbeat: Millis,
    /// In a cluster with more nodes than this, those without attempts send fewer heartbeats (`docs/adr/0048`).
    pub rest_above_nodes: usize,
}

impl Default for Config {
    fn default() -> Self {
        Config { lease: Millis::from_secs(5), heartbeat: Millis::from_secs(1), rest_above_nodes: 1_000 }
    }
}

/// Why a proposal was made.
#[derive(Debug)]
enum Purpose {
    LeaderTask(LeaderTask),
    Registration(ConnectionId),
    /// Reports of an agent. They are kept, to be proposed again if the log is busy.
    Reports(ConnectionId, Box<NodeReport>),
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
    /// The agent's process that last served each node.
    processes: BTreeMap<NodeHandle, Bytes>,
    /// Registrations that are applied but not yet in the view.
    unseen: Vec<(EntryId, ConnectionId)>,
    proposed: BTreeMap<Ticket, Purpose>,
    /// Reports that wait because the log was busy.
    delayed: DelayedReports,
    /// The addresses of all servers for clients and agents.
    servers: Vec<String>,
    /// Connections whose agents do not yet know the present addresses.
    uninformed: BTreeSet<ConnectionId>,
    /// The uploaded folders that each connection has carried.
    carried: BTreeMap<ConnectionId, BTreeSet<String>>,
    /// The steady time of the last input.
    looked: Millis,
    /// The time at the last input.
    time: Timestamp,
    tickets: u64,
    outputs: Vec<Output>,
}

impl Leader {
    /// The leader of `term`. `view` must include the first entry of the term.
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
            unseen: Vec::new(),
            proposed: BTreeMap::new(),
            delayed: DelayedReports::default(),
            servers: Vec::new(),
            uninformed: BTreeSet::new(),
            carried: BTreeMap::new(),
            looked: now.steady,
            time: now.time,
            tickets: 0,
            outputs: Vec::new(),
        }
    }

    /// Handles an input that came at `now`. Returns what to do, in order.
    pub fn handle(&mut self, input: Input, now: Now) -> Vec<Output> {
        let gap = Millis(now.steady.0.saturating_sub(self.looked.0));
        self.looked = self.looked.max(now.steady);
        self.time = now.time;
        if gap.0 > self.config.lease.0 / STALLS_IN_LEASE {
            tracing::warn!(gap_ms = gap.0, "the leader stood still: no node is blamed for that time");
            self.tasks.leases.extend(gap);
            self.tasks.silences.extend(gap);
        }
        match input {
            Input::View(view) => self.take_view(view, now),
            Input::Opened(connection) => {
                self.sessions.insert(connection, Session::new());
            }
            Input::Message(connection, message) => self.take_message(connection, *message, now),
            Input::Closed(connection) => self.close(connection),
            Input::Outcome(ticket, outcome) => self.take_outcome(ticket, outcome, now),
            Input::Servers(servers) => {
                self.servers = servers;
                self.uninformed = self.serving.values().copied().collect();
            }
            Input::Tick => {
                self.tasks.leases.judge(now.steady);
                self.tasks.silences.tick();
                for (connection, report) in self.delayed.due(now.steady) {
                    self.propose_reports(connection, Box::new(report));
                }
            }
        }
        for (task, command) in self.tasks.due(&self.view, now) {
            self.propose(Purpose::LeaderTask(task), command, Proposer::Leader);
        }
        std::mem::take(&mut self.outputs)
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    /// The number of nodes with a session.
    #[cfg(test)]
    fn nodes_served(&self) -> usize {
        self.serving.len()
    }

    fn propose(&mut self, purpose: Purpose, command: Command, proposer: Proposer) {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.proposed.insert(ticket, purpose);
        self.outputs.push(Output::Propose(ticket, Box::new(command), proposer));
    }

    fn take_view(&mut self, view: Arc<View>, now: Now) {
        if view.applied <= self.view.applied {
            return;
        }
        self.view = view;
        let view = Arc::clone(&self.view);
        match view.events_after(self.seen) {
            Ok(events) => {
                let events: Vec<Past> = events.copied().collect();
                self.tasks.observe(&view, &events, now);
                self.tell_sessions(&view, &events);
            }
            Err(_) => {
                // Too many events since the last view: some are no longer known, so everything is checked
                // again.
                self.tasks.rebuild(&view, now);
                self.check_sessions(&view);
            }
        }
        self.seen = view.last_event();
        let (seen, unseen) =
            std::mem::take(&mut self.unseen).into_iter().partition(|(entry, _)| *entry <= view.applied);
        self.unseen = unseen;
        for (_, connection) in seen {
            self.welcome(connection);
        }
    }

    /// Ends the sessions of nodes that were lost, removed or registered again. Sends all other sessions their
    /// whole set of attempts.
    fn check_sessions(&mut self, view: &View) {
        let ready = |node: NodeHandle| {
            let record = view.state.tables().nodes.get(node);
            record.filter(|record| record.state == NodeState::Ready).map(|record| record.epoch)
        };
        self.processes.retain(|node, _| ready(*node).is_some());
        let served: Vec<(NodeHandle, ConnectionId)> = self.serving.iter().map(|(n, c)| (*n, *c)).collect();
        for (node, connection) in served {
            let goes_on = self.sessions.get(&connection).is_some_and(|session| session.survives(ready(node)));
            match goes_on {
                true => self.send_all(connection),
                false => {
                    self.refuse(
                        connection,
                        Code::StaleEpoch,
                        "the node's registration is no longer the same; say hello again",
                    );
                }
            }
        }
    }

    fn tell_sessions(&mut self, view: &View, events: &[Past]) {
        let mut changed: BTreeMap<ConnectionId, Vec<Past>> = BTreeMap::new();
        let mut emptied: BTreeSet<ConnectionId> = BTreeSet::new();
        for past in events {
            if let Event::NodeLost(node) | Event::NodeRemoved(node) = past.event {
                self.processes.remove(&node);
            }
            if let Event::VolumeRemoved(node) = past.event {
                emptied.extend(self.serving.get(&node));
            }
            let node = session::node_of(&past.event);
            if let Some(connection) = node.and_then(|node| self.serving.get(&node)) {
                changed.entry(*connection).or_default().push(*past);
            }
        }
        for (connection, events) in changed {
            let placed = events.iter().filter_map(|past| match past.event {
                Event::AttemptPlaced { attempt, .. } => Some(attempt),
                _ => None,
            });
            self.send_folders(connection, placed);
            let step =
                self.sessions.get(&connection).map(|session| session.on_events(view, self.term, &events));
            self.perform(connection, step.unwrap_or_default());
        }
        // The whole set also names the volumes that stay.
        for connection in emptied {
            self.send_all(connection);
        }
    }

    fn take_message(&mut self, connection: ConnectionId, message: agent::FromAgent, now: Now) {
        let Some(session) = self.sessions.get_mut(&connection) else { return };
        if session.served().is_some_and(|(node, _)| self.tasks.gives_up(node)) {
            // An acknowledged heartbeat would tell the agent that its attempts may continue.
            return self.refuse(
                connection,
                Code::StaleEpoch,
                "the node is being declared lost; say hello again",
            );
        }
        let presence = |node: NodeHandle| Presence {
            held: self.serving.contains_key(&node) || self.tasks.leases.holds(node, now.steady),
            given_up: self.tasks.gives_up(node),
            process: self.processes.get(&node).cloned(),
        };
        let step = session.on_message(message, &self.view, self.cluster, presence);
        if let Some((node, epoch)) = session.served() {
            self.tasks.leases.renew(node, epoch, now.steady);
        }
        self.perform(connection, step);
    }

    /// Does what a session asks for.
    fn perform(&mut self, connection: ConnectionId, step: Step) {
        match step {
            Step::Nothing => {}
            Step::Send(message) => self.send(connection, message),
            Step::Acknowledge { boot_ms, hold_ms } => self.acknowledge(connection, boot_ms, Millis(hold_ms)),
            Step::Register(registration) => self.propose_registration(connection, *registration),
            Step::Welcome => self.welcome(connection),
            Step::Tell(parts) => {
                for part in parts {
                    self.send(connection, agent::to_agent::Message::Desired(part));
                }
            }
            Step::Report(report) if self.delayed.holds(connection) => {
                // The report must wait behind those that already wait.
                self.delay(connection, *report, self.looked);
            }
            Step::Report(report) => self.propose_reports(connection, report),
            Step::Refuse(refused) => {
                self.send(connection, agent::to_agent::Message::Refused(*refused));
                self.outputs.push(Output::Close(connection));
                self.close(connection);
            }
        }
    }

    fn refuse(&mut self, connection: ConnectionId, code: Code, message: &str) {
        self.perform(connection, Step::refuse(code, message));
    }

    /// Lets a report wait. Ends the session if too many do.
    fn delay(&mut self, connection: ConnectionId, report: NodeReport, until: Millis) {
        if !self.delayed.push(connection, report, until) {
            self.refuse(connection, Code::Closed, "too many reports wait; dial again");
        }
    }

    fn propose_registration(&mut self, connection: ConnectionId, registration: Registration) {
        let proposer = Proposer::Agent(registration.name.clone());
        self.propose(Purpose::Registration(connection), Command::RegisterNode(registration), proposer);
    }

    fn propose_reports(&mut self, connection: ConnectionId, report: Box<NodeReport>) {
        let name = self.view.state.tables().nodes.get(report.node).map(|node| node.name.clone());
        self.propose(
            Purpose::Reports(connection, report.clone()),
            Command::Report(*report),
            Proposer::Agent(name.unwrap_or_default()),
        );
    }

    /// Begins to serve a node over this connection, and ends an older session of the same node. The view
    /// includes everything that was applied before the node's registration. Above all it includes the reports
    /// of earlier processes, after which the new process continues to count.
    fn welcome(&mut self, connection: ConnectionId) {
        let Some(session) = self.sessions.get_mut(&connection) else { return };
        session.begin(&self.view);
        let (Some((node, epoch)), process) = (session.served(), session.process()) else { return };
        let record = self.view.state.tables().nodes.get(node);
        let Some(reported) = record.filter(|record| record.epoch == epoch).map(|record| record.reported)
        else {
            return self.refuse(
                connection,
                Code::StaleEpoch,
                "the node has registered anew; say hello again",
            );
        };
        self.processes.insert(node, process);
        if let Some(older) = self.serving.insert(node, connection).filter(|older| *older != connection) {
            self.refuse(older, Code::Replaced, "a newer session of this node has begun");
            self.serving.insert(node, connection);
        }
        self.tasks.silences.welcomed(node, Millis(self.hold_ms()), self.looked);
        let welcome = agent::Welcome {
            node: node.0,
            lease_ms: self.config.lease.0,
            heartbeat_ms: self.config.heartbeat.0,
            reported,
            hold_ms: self.hold_ms(),
            servers: self.servers.clone(),
        };
        self.uninformed.remove(&connection);
        self.send(connection, agent::to_agent::Message::Welcome(welcome));
        self.send_all(connection);
    }

    /// Answers a heartbeat of an agent that still counts an outage as contact for `counted`. The answer also
    /// carries what has changed for all agents.
    fn acknowledge(&mut self, connection: ConnectionId, boot_ms: u64, counted: Millis) {
        let servers = match self.uninformed.remove(&connection) {
            true => self.servers.clone(),
            false => Vec::new(),
        };
        let Some((node, _)) = self.sessions.get(&connection).and_then(Session::served) else { return };
        let (lease_ms, hold_ms) = (self.config.lease.0, self.hold_ms());
        self.tasks.silences.heard(node, counted, Millis(hold_ms), self.looked);
        let rest_ms = self.tasks.leases.allow_rest(&self.view.state, node, self.looked).0;
        let ack = agent::HeartbeatAck { boot_ms, lease_ms, hold_ms, servers, rest_ms };
        self.send(connection, agent::to_agent::Message::HeartbeatAck(ack));
    }

    /// The remaining time of an announced outage, in milliseconds; 0 if there is none.
    fn hold_ms(&self) -> u64 {
        let state = &self.view.state;
        let now = self.time.max(state.time());
        state.tables().header.hold.map_or(0, |hold| hold.until.since(now).0)
    }

    /// Sends an agent its whole set of attempts.
    fn send_all(&mut self, connection: ConnectionId) {
        let Some((node, _)) = self.sessions.get(&connection).and_then(Session::served) else { return };
        let view = Arc::clone(&self.view);
        self.send_folders(connection, view.state.index().attempts_on(node));
        let Some(session) = self.sessions.get(&connection) else { return };
        let whole = session.whole_set(&self.view, self.term);
        self.perform(connection, whole);
    }

    fn send(&mut self, connection: ConnectionId, message: agent::to_agent::Message) {
        let epoch = self.sessions.get(&connection).and_then(Session::served).map(|(_, epoch)| epoch);
        let fence = epoch.map(|epoch| agent::Fence {
            cluster_id: self.cluster.0.to_be_bytes().to_vec().into(),
            cluster_epoch: self.view.state.tables().header.cluster_epoch,
            term: self.term,
            node_epoch: epoch.0,
        });
        self.outputs
            .push(Output::Send(connection, Box::new(agent::ToAgent { fence, message: Some(message) })));
    }

    fn close(&mut self, connection: ConnectionId) {
        self.delayed.drop(connection);
        self.uninformed.remove(&connection);
        self.carried.remove(&connection);
        let served = self.sessions.remove(&connection).and_then(|session| session.served());
        if let Some((node, _)) = served.filter(|(node, _)| self.serving.get(node) == Some(&connection)) {
            self.serving.remove(&node);
        }
    }
}
