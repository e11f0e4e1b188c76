//! The state machine of one agent session, starting with its `Hello` message.
//!
//! The leader has one `Session` per agent connection. It passes in the agent's messages and the events that
//! concern its node, and carries out the returned `Action`. A session goes from `AwaitingHello` through
//! `Registering` to `Serving`. An unchanged agent that merely reconnects skips the registration, and so needs
//! no log entry.
//!
//! Three identifiers tell apart the agents that claim one node name:
//!
//! - The *journal* ID identifies the agent's data directory, and survives restarts.
//! - The *process* ID changes whenever the agent restarts.
//! - The *node epoch* increases with each registration, so that late messages from an earlier one can be
//!   rejected.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use berth_proto::agent::{self, from_agent, rejected::Code, to_agent};
use berth_proto::convert::{self, facts, report};
use berth_proto::v1;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Rejection;
use berth_types::command::{NodeReport, Registration};
use berth_types::id::{ClusterId, JournalId, NodeEpoch, NodeHandle};
use berth_types::model::{DEFAULT_POOL, DataHost, FileLocation, NodeFacts, NodeState, POOL_ATTRIBUTE};
use berth_types::name::NameKind;
use prost::bytes::Bytes;

use super::assignments::{DesiredStateBuilder, assignment_for};
use crate::raft_log::views::{RecordedEvent, View};

/// How long the agent of a removed node waits before reconnecting. It keeps trying because an operator may
/// readmit the node.
const REMOVED_RETRY_MS: u64 = 5_000;
/// How long an agent waits before reconnecting if another agent serves its node.
pub(super) const NAME_TAKEN_RETRY_MS: u64 = 1_000;
/// The number of erasures in a page. A message has at most two pages.
pub(super) const ERASURES_PER_PAGE: u64 = 1_000;

/// A session with an agent.
#[derive(Debug)]
pub(super) struct Session {
    phase: Phase,
    /// Identifies the agent's process. The agent chooses the value.
    process: Bytes,
    /// Set if the node was not accepting assignments when the session started. No assignments are ever sent
    /// on such a session.
    assignments_withheld: bool,
    /// Whether the leader has logged that a second agent runs on a copy of this agent's data directory.
    pub(super) clone_logged: bool,
}

/// The leader's in-memory information about a node.
#[derive(Debug)]
pub(super) struct Presence {
    /// Whether the node has a session.
    pub(super) is_connected: bool,
    pub(super) has_lease: bool,
    /// Whether the node is being declared lost.
    pub(super) is_being_lost: bool,
    /// The ID of the agent process that last served the node in this term.
    pub(super) process: Option<Bytes>,
}

#[derive(Debug, Clone)]
enum Phase {
    /// The agent has not sent its `Hello` message yet.
    AwaitingHello,
    /// The node's registration has been proposed but not yet applied.
    Registering(Box<Registration>),
    /// The registration has been applied, and the session is active.
    Serving { registration: Box<Registration>, node: NodeHandle, epoch: NodeEpoch, renewal: Renewal },
}

/// The progress of a re-registration within an active session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Renewal {
    /// No re-registration is in progress.
    None,
    Proposed,
    /// The new registration has been applied, but the agent has not been notified yet. Until it is, messages
    /// carry the old node epoch.
    Applied(NodeEpoch),
}

/// An action that a session requests from the leader.
#[derive(Debug, Default)]
pub(super) enum Action {
    #[default]
    Nothing,
    Send(to_agent::Message),
    /// Acknowledge the heartbeat that the agent sent at this time on its boot clock.
    Acknowledge {
        boot_ms: u64,
        /// The time left in the maintenance window, according to the agent.
        hold_ms: u64,
    },
    /// Send one update of the node's desired state, which may be split across several messages.
    SendDesiredState(Vec<agent::DesiredState>),
    Register(Box<Registration>),
    Welcome,
    Report(Box<NodeReport>),
    Health {
        node: NodeHandle,
        epoch: NodeEpoch,
        report: agent::HealthReport,
    },
    Load {
        node: NodeHandle,
        report: agent::LoadReport,
    },
    /// Record that the node has deleted the files of all erasures up to this number.
    ConfirmErasures {
        node: NodeHandle,
        through: u64,
    },
    /// Send a rejection and close the session.
    Reject(Box<agent::Rejected>),
    /// Reject an agent because another one with the same data directory is serving this node.
    RejectClone(NodeHandle),
}

impl Action {
    pub(super) fn reject(code: Code, message: &str) -> Action {
        Action::reject_with_retry(code, message, 0)
    }

    /// Rejects the agent of a node that an operator has removed.
    pub(super) fn removed(message: &str) -> Action {
        Action::reject_with_retry(Code::Removed, message, REMOVED_RETRY_MS)
    }

    pub(super) fn reject_with_retry(code: Code, message: &str, retry_after_ms: u64) -> Action {
        let rejection = agent::Rejected {
            code: code.into(),
            message: message.to_owned(),
            retry_after_ms,
            ..agent::Rejected::default()
        };
        Action::Reject(Box::new(rejection))
    }
}

/// Returns the node whose agent must be notified of an event.
pub(super) fn node_of(event: &StateEvent) -> Option<NodeHandle> {
    match *event {
        StateEvent::AttemptPlaced { node, .. }
        | StateEvent::AttemptStopping { node, .. }
        | StateEvent::AttemptEnded { node, .. }
        | StateEvent::NodeRegistered { node, .. }
        | StateEvent::NodeLost(node)
        | StateEvent::NodeHealthChanged(node)
        | StateEvent::NodeRemoved(node) => Some(node),
        StateEvent::TenantApplied(_)
        | StateEvent::JobApplied { .. }
        | StateEvent::JobStopped(_)
        | StateEvent::JobPaused(_)
        | StateEvent::JobDeleted(_)
        | StateEvent::FireDecided { .. }
        | StateEvent::RunCreated { .. }
        | StateEvent::RunCancelling(_)
        | StateEvent::RunEnded { .. }
        | StateEvent::RunCompacted { .. }
        | StateEvent::RunRetried { .. }
        | StateEvent::RunUpdated(_)
        | StateEvent::StepUpdated(_)
        | StateEvent::SemaphoreChanged
        | StateEvent::ServiceChanged(_)
        | StateEvent::LeaderChanged { .. }
        | StateEvent::HealthChanged { .. }
        | StateEvent::StepOpened(_)
        | StateEvent::StepEnded(_)
        | StateEvent::TaskReady(_)
        | StateEvent::TaskBackoff { .. }
        | StateEvent::TaskEnded(_)
        | StateEvent::AttemptStarted { .. }
        | StateEvent::NodeDrainChanged(_)
        | StateEvent::PoolApplied
        | StateEvent::VolumeRemoved(_) => None,
    }
}

impl Session {
    pub(super) fn new() -> Session {
        Session {
            phase: Phase::AwaitingHello,
            process: Bytes::new(),
            assignments_withheld: false,
            clone_logged: false,
        }
    }

    /// Returns the session's node and its epoch, or `None` if the node has not registered yet.
    pub(super) fn served(&self) -> Option<(NodeHandle, NodeEpoch)> {
        match self.phase {
            Phase::Serving { node, epoch, .. } => Some((node, epoch)),
            Phase::AwaitingHello | Phase::Registering(_) => None,
        }
    }

    /// Returns the name of the session's node, or `None` if the agent has not sent it yet.
    pub(super) fn name(&self) -> Option<&str> {
        match &self.phase {
            Phase::Registering(registration) | Phase::Serving { registration, .. } => {
                Some(&registration.name)
            }
            Phase::AwaitingHello => None,
        }
    }

    /// Returns `true` if the session is still valid after the leader has missed some events. `ready` is the
    /// node's current epoch, or `None` if the node is not ready.
    pub(super) fn survives(&self, ready: Option<NodeEpoch>) -> bool {
        match self.phase {
            // If this session is re-registering the node, the newer epoch most likely comes from that
            // registration. The outcome of the proposal will confirm this.
            Phase::Serving { epoch, renewal, .. } => {
                ready.is_some_and(|ready| ready == epoch || renewal != Renewal::None)
            }
            Phase::AwaitingHello | Phase::Registering(_) => true,
        }
    }

    pub(super) fn process(&self) -> Bytes {
        self.process.clone()
    }

    /// Returns `true` if `epoch` is outdated only because this session has re-registered the node. Reports
    /// that carry it may be rejected, and the agent resends them once it has learned the new epoch.
    pub(super) fn is_superseded(&self, epoch: NodeEpoch) -> bool {
        match self.phase {
            Phase::Serving { epoch: newer, renewal, .. } => newer > epoch || renewal != Renewal::None,
            Phase::AwaitingHello | Phase::Registering(_) => false,
        }
    }

    /// Records that the registration has been applied.
    pub(super) fn registered(&mut self, node: NodeHandle, epoch: NodeEpoch) {
        match &mut self.phase {
            Phase::AwaitingHello => {}
            Phase::Registering(registration) => {
                let registration = registration.clone();
                self.phase = Phase::Serving { registration, node, epoch, renewal: Renewal::None };
            }
            Phase::Serving { renewal, .. } => *renewal = Renewal::Applied(epoch),
        }
    }

    /// Starts or renews the session when the agent is welcomed. Later messages carry the epoch of the node's
    /// latest registration.
    pub(super) fn begin(&mut self, view: &View) {
        self.assignments_withheld = !self.accepts_assignments(view);

        if let Phase::Serving { epoch, renewal, .. } = &mut self.phase
            && let Renewal::Applied(newer) = *renewal
        {
            *epoch = newer;
            *renewal = Renewal::None;
        }
    }

    fn accepts_assignments(&self, view: &View) -> bool {
        let node = self.served().and_then(|(node, _)| view.state.tables().nodes().get(node));
        node.is_none_or(|node| node.accepts_assignments())
    }

    /// Returns the action to take instead of sending assignments, or `None` if they may be sent.
    ///
    /// After a restore, a node must start a new session once the attempts that it reported have been added to
    /// the restored state. The new welcome message acknowledges all of its reports, which makes the agent
    /// resend any results that the servers missed.
    fn assignment_override(&self, view: &View) -> Option<Action> {
        if !self.accepts_assignments(view) {
            return Some(Action::Nothing);
        }
        if self.assignments_withheld {
            return Some(Action::reject(Code::Closed, "the node accepts assignments again; reconnect"));
        }

        None
    }

    /// Handles a message from the agent. `presence` looks up the leader's in-memory information about a node.
    pub(super) fn on_message(
        &mut self,
        message: agent::FromAgent,
        view: &View,
        cluster: ClusterId,
        presence: impl Fn(NodeHandle) -> Presence,
    ) -> Action {
        match (message.message, self.served()) {
            (Some(from_agent::Message::Hello(hello)), None) => self.on_hello(hello, view, cluster, presence),
            (Some(from_agent::Message::Heartbeat(heartbeat)), Some(_)) => {
                Action::Acknowledge { boot_ms: heartbeat.boot_ms, hold_ms: heartbeat.maintenance_ms }
            }
            (Some(from_agent::Message::Reports(reports)), Some((node, _))) => self.on_reports(reports, node),
            (Some(from_agent::Message::FactsChanged(changed)), Some(_)) => self.on_facts(changed),
            (Some(from_agent::Message::Health(report)), Some((node, epoch))) => {
                Action::Health { node, epoch, report }
            }
            (Some(from_agent::Message::Load(report)), Some((node, _))) => Action::Load { node, report },
            (Some(from_agent::Message::TenantsErased(erased)), Some((node, _))) => {
                Action::ConfirmErasures { node, through: erased.through }
            }
            (_, _) => Action::reject(Code::Invalid, "unexpected message"),
        }
    }

    fn on_hello(
        &mut self,
        hello: agent::Hello,
        view: &View,
        cluster: ClusterId,
        presence: impl Fn(NodeHandle) -> Presence,
    ) -> Action {
        if matches!(self.phase, Phase::Registering(_)) {
            return Action::reject(Code::Invalid, "duplicate hello");
        }
        if let Some(rejection) = reject_if_wrong_cluster(&hello, view, cluster) {
            return rejection;
        }

        let epoch = NodeEpoch(hello.epoch);
        self.process = hello.incarnation.clone();
        let registration = match parse_registration(hello) {
            Ok(registration) => Box::new(registration),
            Err(reason) => return Action::reject(Code::Invalid, &reason),
        };
        if view.state.tables().removed().get(&registration.journal).is_some() {
            return Action::removed(&Rejection::NodeRemoved(registration.name).to_string());
        }

        let known = view.state.node_named(&registration.name).map(|node| (node, view.state.node(node)));
        if let Some((node, record)) = known
            && record.state == NodeState::Ready
        {
            let Presence { is_connected, has_lease, is_being_lost, process } = presence(node);
            if record.journal != registration.journal && (is_connected || has_lease) {
                let message = format!(
                    "another agent is already registered as `{}`; stop it or choose a different name",
                    registration.name
                );
                return Action::reject_with_retry(Code::NameTaken, &message, NAME_TAKEN_RETRY_MS);
            }

            let is_new_process = process.is_some_and(|process| process != self.process);
            // A restarted agent's old session has closed, or ends when its lease expires. If the old process
            // keeps its session alive, the two run on copies of one data directory.
            if is_new_process && is_connected && has_lease {
                return Action::RejectClone(node);
            }

            let facts = view.state.bound_facts(&registration.name, registration.facts.clone());
            let is_unchanged = record.journal == registration.journal && *record.facts == facts;
            // A new agent process restarts its report numbering, so it needs a new node epoch to distinguish
            // its reports from late reports of the old process. This does not apply across Raft terms,
            // because reports from earlier terms are already in the state.
            let resumes = !is_being_lost && !is_new_process;
            if is_unchanged && resumes && record.epoch == epoch {
                self.phase = Phase::Serving { registration, node, epoch, renewal: Renewal::None };
                return Action::Welcome;
            }
        }

        warn_of_overridden_attributes(view, &registration);
        self.phase = Phase::Registering(registration.clone());
        Action::Register(registration)
    }

    fn on_reports(&self, reports: agent::Reports, node: NodeHandle) -> Action {
        let Phase::Serving { registration, .. } = &self.phase else { return Action::Nothing };

        let parsed: Result<Vec<_>, _> = reports.reports.into_iter().map(report::from_proto).collect();
        match parsed {
            Ok(parsed) => Action::Report(Box::new(NodeReport {
                node,
                epoch: NodeEpoch(reports.epoch),
                journal: registration.journal,
                reports: parsed,
            })),
            Err(error) => Action::reject(Code::Invalid, &error.to_string()),
        }
    }

    /// Handles a change to the node's facts, such as its capacity. Facts are part of the replicated state, so
    /// this requires a new registration.
    fn on_facts(&mut self, changed: agent::FactsChanged) -> Action {
        let Phase::Serving { registration, renewal, .. } = &mut self.phase else { return Action::Nothing };

        match parse_facts(&registration.name, changed.facts.unwrap_or_default()) {
            Ok(facts) if facts == registration.facts => Action::Nothing,
            Ok(facts) => {
                *renewal = Renewal::Proposed;
                registration.facts = facts;
                Action::Register(registration.clone())
            }
            Err(error) => Action::reject(Code::Invalid, &error.to_string()),
        }
    }

    /// Returns the update to send to the agent for these events, all of which concern its node.
    pub(super) fn on_events(&self, view: &View, term: u64, events: &[RecordedEvent]) -> Action {
        let Phase::Serving { node, epoch, renewal, .. } = self.phase else { return Action::Nothing };

        let mut parts = DesiredStateBuilder::new(empty_update(view, term));
        let mut assigned = BTreeSet::new();
        for recorded in events {
            match recorded.event {
                StateEvent::AttemptPlaced { attempt, .. } | StateEvent::AttemptStopping { attempt, .. } => {
                    // An attempt that was both placed and stopped is sent only once.
                    let is_new = assigned.insert(attempt);
                    if is_new {
                        parts.extend(assignment_for(&view.state, attempt));
                    }
                }
                StateEvent::AttemptEnded { attempt, .. } => parts.forget(attempt),
                // If this session is re-registering the node, the newer epoch may come from that
                // registration. The outcome of the proposal will confirm this.
                StateEvent::NodeRegistered { epoch: newer, .. }
                    if newer > epoch && renewal == Renewal::None =>
                {
                    return Action::reject(Code::Replaced, "the node has re-registered");
                }
                StateEvent::NodeLost(lost) if lost == node => {
                    return Action::reject(Code::StaleEpoch, "the node was declared lost; register again");
                }
                StateEvent::NodeRemoved(removed) if removed == node => {
                    return Action::removed("the node was removed");
                }
                _ => {}
            }
        }

        if let Some(action) = self.assignment_override(view) {
            return action;
        }
        if parts.is_empty() {
            return Action::Nothing;
        }

        Action::SendDesiredState(parts.finish())
    }

    /// Returns the deleted tenants whose files the node must erase, or `None` if there are none or its
    /// assignments are withheld.
    ///
    /// Erasures are numbered, and a node confirms all of them up to some number. The message always has the
    /// oldest unconfirmed page, which is the only one that the node may confirm. It may also have one later
    /// page, so that an erasure that keeps failing does not keep the files of all later tenants on disk.
    pub(super) fn pending_erasures(&self, view: &View, boot_ms: u64) -> Option<agent::EraseTenants> {
        let (node, _) = self.served()?;
        if self.assignment_override(view).is_some() {
            return None;
        }

        let confirmed = view.state.confirmed_erasures(DataHost::Node(node));
        let last = view.state.last_erasure();
        if confirmed >= last {
            return None;
        }

        // Pick the extra page pseudo-randomly, from the heartbeat's timestamp. An agent ignores requests
        // between its retries, so round-robin could give it the same page every time. If page 0 is picked, it
        // is sent alone, which lets the node confirm it even if all later pages fail.
        let pages = (last - confirmed).div_ceil(ERASURES_PER_PAGE);
        let chosen = BuildHasherDefault::<DefaultHasher>::default().hash_one(boot_ms) % pages;

        let mut tenants = Vec::new();
        for page in BTreeSet::from([0, chosen]) {
            let after = confirmed + page * ERASURES_PER_PAGE;
            let end = after + ERASURES_PER_PAGE;
            for (_, tenant) in view.state.erasures_after(after).take_while(|(number, _)| *number <= end) {
                tenants.push(agent::ErasedTenant { id: tenant.id.0, name: tenant.name.clone() });
            }
        }

        Some(agent::EraseTenants { tenants, through: last.min(confirmed + ERASURES_PER_PAGE) })
    }

    /// Returns the node's full desired state: all attempts that it should run, and all volumes that it must
    /// keep.
    pub(super) fn full_state(&self, view: &View, term: u64) -> Action {
        let Some((node, _)) = self.served() else { return Action::Nothing };
        if let Some(action) = self.assignment_override(view) {
            return action;
        }

        let tables = view.state.tables();
        // Also match nodes by the ID of their agent's journal, so that a renamed agent keeps the volumes
        // created under its previous name.
        let journal = |node: NodeHandle| tables.nodes().get(node).map(|node| node.journal);
        let own = journal(node);
        let here = tables.volumes().iter().filter(|(_, volume)| match volume.files {
            FileLocation::Node(home) => home == node || journal(home) == own,
            FileLocation::Shared(_) => false,
        });
        let volumes = here.map(|((tenant, name), volume)| volume.dir_name(view.state.tenant(*tenant), name));

        let mut parts =
            DesiredStateBuilder::new(agent::DesiredState { full: true, ..empty_update(view, term) });
        let unknown = tables.unknown_volumes().get(&node).into_iter().flat_map(|dirs| dirs.iter().cloned());
        parts.retain_volumes(volumes.chain(unknown).collect());

        let attempts = view.state.index().attempts_on(node);
        parts.extend(attempts.filter_map(|attempt| assignment_for(&view.state, attempt)));
        Action::SendDesiredState(parts.finish())
    }
}

/// Rejects an agent that belongs to another cluster, or to a later epoch of this one. An agent's release is never a
/// reason: its feature level only limits the tasks that it is given (`docs/design/state-machine.md#feature-levels`).
fn reject_if_wrong_cluster(hello: &agent::Hello, view: &View, cluster: ClusterId) -> Option<Action> {
    if !hello.cluster_id.is_empty() && hello.cluster_id != cluster.0.to_be_bytes()[..] {
        let message = "the agent's data directory belongs to a different cluster";
        return Some(Action::reject(Code::WrongCluster, message));
    }
    if hello.cluster_epoch > view.state.tables().header.cluster_epoch {
        let message = "the agent has seen a later cluster epoch than this server";
        return Some(Action::reject(Code::WrongCluster, message));
    }

    None
}

fn warn_of_overridden_attributes(view: &View, Registration { name, facts, .. }: &Registration) {
    let bound = view.state.bound_facts(name, facts.clone());

    // Every agent that has no `--pool` reports the default one.
    let claimed = facts
        .attributes
        .iter()
        .filter(|(key, value)| (key.as_str(), value.as_str()) != (POOL_ATTRIBUTE, DEFAULT_POOL));
    let ignored: Vec<&String> = claimed
        .filter(|(key, value)| bound.attributes.get(*key) != Some(value))
        .map(|(key, _)| key)
        .collect();

    if !ignored.is_empty() {
        tracing::warn!(
            node = name,
            ?ignored,
            "ignoring attributes that the node is not bound to; see `berth node bind`"
        );
    }
}

fn parse_registration(hello: agent::Hello) -> Result<Registration, String> {
    let journal =
        <[u8; 16]>::try_from(&hello.journal[..]).map_err(|_| "a journal ID must be 16 bytes".to_owned())?;
    if !NameKind::Node.is_valid(&hello.node) {
        return Err(format!("a node name must have {}", NameKind::Node.rule()));
    }
    let facts =
        parse_facts(&hello.node, hello.facts.unwrap_or_default()).map_err(|error| error.to_string())?;

    Ok(Registration { name: hello.node, journal: JournalId(u128::from_be_bytes(journal)), facts })
}

fn parse_facts(node: &str, message: v1::NodeFacts) -> Result<NodeFacts, convert::Error> {
    let reported = message.executors.len();
    let facts = facts::from_proto(message)?;

    if facts.executors.len() < reported {
        tracing::warn!(node, "ignoring executors that this release does not know; upgrade the servers");
    }
    Ok(facts)
}

fn empty_update(view: &View, term: u64) -> agent::DesiredState {
    let generation = agent::Generation { term, index: view.applied.index };
    agent::DesiredState { generation: Some(generation), ..agent::DesiredState::default() }
}
