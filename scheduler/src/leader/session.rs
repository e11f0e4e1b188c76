//! The session with one agent, from its hello on.

use std::collections::BTreeSet;

use berth_proto::agent::{self, from_agent, refused::Code, to_agent};
use berth_proto::convert::{facts, report};
use berth_types::command::event::Event;
use berth_types::command::reply::Refusal;
use berth_types::command::{NodeReport, Registration};
use berth_types::id::{ClusterId, JournalId, NodeEpoch, NodeHandle};
use berth_types::model::{Files, NodeState};
use berth_types::name::Named;
use prost::bytes::Bytes;

use super::assignments::{Parts, order_for};
use crate::raft_log::views::{Past, View};

/// The protocol version of this release.
const PROTOCOL: u32 = 1;
/// How soon the agent of a removed node should ask again whether it is admitted, in milliseconds.
const ASK_AGAIN_MS: u64 = 5_000;

/// A session with an agent.
#[derive(Debug)]
pub(super) struct Session {
    stage: Stage,
    /// Identifies the agent's process. The agent chooses the value.
    process: Bytes,
    /// The node took no orders when it was welcomed, so this session carries none.
    without_orders: bool,
}

/// What the leader knows about a node beyond the state.
#[derive(Debug)]
pub(super) struct Presence {
    /// Whether the node has a session or a lease.
    pub(super) held: bool,
    /// Whether the node is being declared lost.
    pub(super) given_up: bool,
    /// The agent's process that last served the node in this term.
    pub(super) process: Option<Bytes>,
}

#[derive(Debug, Clone)]
enum Stage {
    /// The agent has sent no hello yet.
    Silent,
    /// The node's registration is proposed.
    Registering(Box<Registration>),
    /// The registration is applied, and the node is served.
    Serving { registration: Box<Registration>, node: NodeHandle, epoch: NodeEpoch, renewal: Renewal },
}

/// The progress of a newer registration of a node that is already served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Renewal {
    /// There is no newer registration.
    None,
    Proposed,
    /// The registration is applied. The agent does not know this yet, and learns it under the epoch that it
    /// knows.
    Applied(NodeEpoch),
}

/// What a session asks the leader to do.
#[derive(Debug, Default)]
pub(super) enum Step {
    #[default]
    Nothing,
    Send(to_agent::Message),
    /// Answer the heartbeat that the agent sent at this time of its boot clock.
    Acknowledge {
        boot_ms: u64,
        /// How much longer the agent counts an announced outage as contact.
        hold_ms: u64,
    },
    /// Send the parts of one generation of orders.
    Tell(Vec<agent::Desired>),
    Register(Box<Registration>),
    Welcome,
    Report(Box<NodeReport>),
    /// Send the reason, and end the session.
    Refuse(Box<agent::Refused>),
}

impl Step {
    pub(super) fn refuse(code: Code, message: &str) -> Step {
        Step::refuse_for(code, message, 0)
    }

    /// Refuses the agent of a node that an operator has removed.
    pub(super) fn removed(message: &str) -> Step {
        Step::refuse_for(Code::Removed, message, ASK_AGAIN_MS)
    }

    pub(super) fn refuse_for(code: Code, message: &str, retry_after_ms: u64) -> Step {
        let refused = agent::Refused {
            code: code.into(),
            message: message.to_owned(),
            retry_after_ms,
            ..agent::Refused::default()
        };
        Step::Refuse(Box::new(refused))
    }
}

/// The node whose agent must learn of an event.
pub(super) fn node_of(event: &Event) -> Option<NodeHandle> {
    match *event {
        Event::AttemptPlaced { node, .. }
        | Event::AttemptStopping { node, .. }
        | Event::AttemptEnded { node, .. }
        | Event::NodeRegistered { node, .. }
        | Event::NodeLost(node)
        | Event::NodeTrouble(node)
        | Event::NodeRemoved(node) => Some(node),
        Event::TenantApplied(_)
        | Event::JobApplied { .. }
        | Event::JobStopped(_)
        | Event::JobPaused(_)
        | Event::JobDeleted(_)
        | Event::FireDecided { .. }
        | Event::RunCreated { .. }
        | Event::RunCancelling(_)
        | Event::RunEnded { .. }
        | Event::RunCollapsed { .. }
        | Event::RunRetried { .. }
        | Event::StepOpened(_)
        | Event::StepEnded(_)
        | Event::TaskReady(_)
        | Event::TaskBackoff { .. }
        | Event::TaskEnded(_)
        | Event::AttemptStarted { .. }
        | Event::NodeDrain(_)
        | Event::PoolApplied
        | Event::VolumeRemoved(_) => None,
    }
}

impl Session {
    pub(super) fn new() -> Session {
        Session { stage: Stage::Silent, process: Bytes::new(), without_orders: false }
    }

    /// The node that is served, and its epoch; `None` before the registration.
    pub(super) fn served(&self) -> Option<(NodeHandle, NodeEpoch)> {
        match self.stage {
            Stage::Serving { node, epoch, .. } => Some((node, epoch)),
            Stage::Silent | Stage::Registering(_) => None,
        }
    }

    /// Whether the session may continue although some events are no longer known. `ready` is the present
    /// epoch of its node; `None` if the node is not ready.
    pub(super) fn survives(&self, ready: Option<NodeEpoch>) -> bool {
        match self.stage {
            // During a renewal, the newer registration is most likely that of this session. The outcome of
            // the renewal shows it.
            Stage::Serving { epoch, renewal, .. } => {
                ready.is_some_and(|ready| ready == epoch || renewal != Renewal::None)
            }
            Stage::Silent | Stage::Registering(_) => true,
        }
    }

    pub(super) fn process(&self) -> Bytes {
        self.process.clone()
    }

    /// Whether the state may refuse reports under `epoch` only because this session has a newer registration.
    /// If so, the agent sends them again when it is welcomed under the new epoch.
    pub(super) fn outruns(&self, epoch: NodeEpoch) -> bool {
        match self.stage {
            Stage::Serving { epoch: newer, renewal, .. } => newer > epoch || renewal != Renewal::None,
            Stage::Silent | Stage::Registering(_) => false,
        }
    }

    /// Notes that the registration is applied.
    pub(super) fn registered(&mut self, node: NodeHandle, epoch: NodeEpoch) {
        match &mut self.stage {
            Stage::Silent => {}
            Stage::Registering(registration) => {
                let registration = registration.clone();
                self.stage = Stage::Serving { registration, node, epoch, renewal: Renewal::None };
            }
            Stage::Serving { renewal, .. } => *renewal = Renewal::Applied(epoch),
        }
    }

    /// Call this when the agent is welcomed. From now on messages carry the epoch of its latest registration.
    pub(super) fn begin(&mut self, view: &View) {
        self.without_orders = !self.takes_orders(view);
        if let Stage::Serving { epoch, renewal, .. } = &mut self.stage
            && let Renewal::Applied(newer) = *renewal
        {
            *epoch = newer;
            *renewal = Renewal::None;
        }
    }

    fn takes_orders(&self, view: &View) -> bool {
        let node = self.served().and_then(|(node, _)| view.state.tables().nodes.get(node));
        node.is_none_or(|node| node.takes_orders())
    }

    /// What to do instead of sending orders; `None` if they may be sent. When the traces of the node are adopted, it begins
    /// a new session. The welcome settles all its reports, so that it repeats each end which the servers have missed.
    fn instead_of_orders(&self, view: &View) -> Option<Step> {
        match (self.takes_orders(view), self.without_orders) {
            (true, false) => None,
            (true, true) => Some(Step::refuse(Code::Closed, "the node takes orders again; dial again")),
            (false, _) => Some(Step::Nothing),
        }
    }

    /// Handles a message of the agent. `presence` returns what the leader knows about a node beyond the
    /// state.
    pub(super) fn on_message(
        &mut self,
        message: agent::FromAgent,
        view: &View,
        cluster: ClusterId,
        presence: impl Fn(NodeHandle) -> Presence,
    ) -> Step {
        match (message.message, self.served()) {
            (Some(from_agent::Message::Hello(hello)), None) => self.on_hello(hello, view, cluster, presence),
            (Some(from_agent::Message::Heartbeat(heartbeat)), Some(_)) => {
                Step::Acknowledge { boot_ms: heartbeat.boot_ms, hold_ms: heartbeat.hold_ms }
            }
            (Some(from_agent::Message::Reports(reports)), Some((node, _))) => self.on_reports(reports, node),
            (Some(from_agent::Message::FactsChanged(changed)), Some(_)) => self.on_facts(changed),
            // Samples of usage are not used yet.
            (Some(from_agent::Message::Usage(_)), _) => Step::Nothing,
            (_, _) => Step::refuse(Code::Invalid, "this message is not expected here"),
        }
    }

    fn on_hello(
        &mut self,
        hello: agent::Hello,
        view: &View,
        cluster: ClusterId,
        presence: impl Fn(NodeHandle) -> Presence,
    ) -> Step {
        if matches!(self.stage, Stage::Registering(_)) {
            return Step::refuse(Code::Invalid, "a second hello");
        }
        if hello.protocol < PROTOCOL {
            return Step::refuse(Code::Protocol, "this server speaks version 1 of the protocol");
        }
        if !hello.cluster_id.is_empty() && hello.cluster_id != cluster.0.to_be_bytes()[..] {
            return Step::refuse(Code::WrongCluster, "the agent's data directory belongs to another cluster");
        }
        if hello.cluster_epoch > view.state.tables().header.cluster_epoch {
            return Step::refuse(
                Code::WrongCluster,
                "the agent knows a later epoch of the cluster than this server",
            );
        }
        let epoch = NodeEpoch(hello.epoch);
        self.process = hello.incarnation.clone();
        let registration = match registration_of(hello) {
            Ok(registration) => Box::new(registration),
            Err(what) => return Step::refuse(Code::Invalid, &what),
        };
        if view.state.tables().removed.get(&registration.journal).is_some() {
            return Step::removed(&Refusal::NodeRemoved(registration.name).to_string());
        }
        let known = view.state.node_named(&registration.name).map(|node| (node, view.state.node(node)));
        if let Some((node, record)) = known.filter(|(_, record)| record.state == NodeState::Ready) {
            let Presence { held, given_up, process } = presence(node);
            if record.journal != registration.journal && held {
                let message =
                    format!("another agent is `{}`; choose another name or stop it", registration.name);
                return Step::refuse_for(Code::NameTaken, &message, 1000);
            }
            let same = record.journal == registration.journal && *record.facts == registration.facts;
            // A new process counts its reports from the start. Late reports of the old process must not mix
            // with them, so the new one needs its own epoch. Reports of earlier terms are all in the state
            // already.
            let goes_on = !given_up && process.is_none_or(|process| process == self.process);
            if same && goes_on && record.epoch == epoch {
                self.stage = Stage::Serving { registration, node, epoch, renewal: Renewal::None };
                return Step::Welcome;
            }
        }
        self.stage = Stage::Registering(registration.clone());
        Step::Register(registration)
    }

    fn on_reports(&self, reports: agent::Reports, node: NodeHandle) -> Step {
        let Stage::Serving { registration, .. } = &self.stage else { return Step::Nothing };
        let taken: Result<Vec<_>, _> = reports.reports.into_iter().map(report::from_proto).collect();
        match taken {
            Ok(taken) => Step::Report(Box::new(NodeReport {
                node,
                epoch: NodeEpoch(reports.epoch),
                journal: registration.journal,
                reports: taken,
            })),
            Err(error) => Step::refuse(Code::Invalid, &error.to_string()),
        }
    }

    /// The log holds what a node offers, so the node must register again.
    fn on_facts(&mut self, changed: agent::FactsChanged) -> Step {
        let Stage::Serving { registration, renewal, .. } = &mut self.stage else { return Step::Nothing };
        match facts::from_proto(changed.facts.unwrap_or_default()) {
            Ok(facts) => {
                *renewal = Renewal::Proposed;
                registration.facts = facts;
                Step::Register(registration.clone())
            }
            Err(error) => Step::refuse(Code::Invalid, &error.to_string()),
        }
    }

    /// What the agent must learn of these events. All of them concern its node.
    pub(super) fn on_events(&self, view: &View, term: u64, events: &[Past]) -> Step {
        let Stage::Serving { node, epoch, renewal, .. } = self.stage else { return Step::Nothing };
        let mut parts = Parts::new(desired(view, term, false));
        let mut ordered = BTreeSet::new();
        for past in events {
            match past.event {
                Event::AttemptPlaced { attempt, .. } | Event::AttemptStopping { attempt, .. } => {
                    parts.extend(order_for(&view.state, attempt).filter(|_| ordered.insert(attempt)));
                }
                Event::AttemptEnded { attempt, .. } => parts.forget(attempt),
                // During a renewal, the registration may be that of this session. The outcome of the renewal
                // shows it.
                Event::NodeRegistered { epoch: newer, .. } if newer > epoch && renewal == Renewal::None => {
                    return Step::refuse(Code::Replaced, "the node has registered anew");
                }
                Event::NodeLost(lost) if lost == node => {
                    return Step::refuse(Code::StaleEpoch, "the node was declared lost; say hello again");
                }
                Event::NodeRemoved(removed) if removed == node => {
                    return Step::removed("the node was removed");
                }
                _ => {}
            }
        }
        self.instead_of_orders(view).unwrap_or_else(|| match parts.is_empty() {
            true => Step::Nothing,
            false => Step::Tell(parts.finish()),
        })
    }

    /// Tells the whole set of attempts that the node should have.
    pub(super) fn whole_set(&self, view: &View, term: u64) -> Step {
        let Some((node, _)) = self.served() else { return Step::Nothing };
        if let Some(step) = self.instead_of_orders(view) {
            return step;
        }
        let tables = view.state.tables();
        // An agent that got another name keeps the volumes of its earlier one.
        let journal = |node: NodeHandle| tables.nodes.get(node).map(|node| node.journal);
        let own = journal(node);
        let here = tables.volumes.iter().filter(|(_, volume)| match volume.files {
            Files::Node(home) => home == node || journal(home) == own,
            Files::Shared(_) => false,
        });
        let volumes =
            here.map(|((tenant, name), volume)| volume.dir_name(&view.state.tenant(*tenant).name, name));
        let mut parts = Parts::new(desired(view, term, true));
        let unknown = tables.unknown_volumes.get(&node).into_iter().flat_map(|dirs| dirs.iter().cloned());
        parts.keep_volumes(volumes.chain(unknown).collect());
        let attempts = view.state.index().attempts_on(node);
        parts.extend(attempts.filter_map(|attempt| order_for(&view.state, attempt)));
        Step::Tell(parts.finish())
    }
}

fn registration_of(hello: agent::Hello) -> Result<Registration, String> {
    let journal =
        <[u8; 16]>::try_from(&hello.journal[..]).map_err(|_| "a journal id has 16 bytes".to_owned())?;
    let facts = facts::from_proto(hello.facts.unwrap_or_default()).map_err(|error| error.to_string())?;
    if !Named::Node.fits(&hello.node) {
        return Err(format!("a node's name has {}", Named::Node.rule()));
    }
    Ok(Registration { name: hello.node, journal: JournalId(u128::from_be_bytes(journal)), facts })
}

fn desired(view: &View, term: u64, full: bool) -> agent::Desired {
    let generation = agent::Generation { term, index: view.applied.index };
    agent::Desired { generation: Some(generation), full, ..agent::Desired::default() }
}
