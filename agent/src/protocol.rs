//! The messages between agent and leader, as plain values. [`wire`] converts them to and from protobuf, and [`fence`] rejects
//! those of a stale leader.

use berth_types::command::AttemptReport;
use berth_types::id::{AttemptHandle, ClusterId, EntryId, JournalId, NodeEpoch};
use berth_types::model::NodeFacts;
use berth_types::time::{Millis, Timestamp};

pub use berth_proto::agent::FolderPart;
pub use berth_proto::agent::refused::Code as RefusalCode;
pub use berth_types::assignment::{Intent, Launch, Order, Program};

use crate::clock::Boot;

pub mod fence;
pub mod wire;

/// A message from the agent to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromAgent {
    /// The first message of every session.
    Hello(Box<Hello>),
    /// Shows that the agent is alive.
    Heartbeat {
        /// When it was sent, by the boot clock.
        boot: Boot,
        /// The last version of the desired attempts that the agent has taken.
        applied: EntryId,
        /// The agent's wall clock.
        time: Timestamp,
        /// How much longer the agent counts an announced outage as contact.
        hold: Millis,
    },
    /// Reports that are not acknowledged yet, in sequence.
    Reports {
        /// The registration under which they are sent.
        epoch: NodeEpoch,
        /// At least one.
        reports: Vec<AttemptReport>,
    },
    /// The facts of the machine have changed since the hello.
    FactsChanged(Box<NodeFacts>),
}

/// How the agent introduces itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub node: String,
    /// The cluster, epochs and term that the journal knows.
    pub known: HighestFence,
    /// Identifies the data directory.
    pub journal: JournalId,
    /// Identifies the process.
    pub incarnation: u128,
    pub facts: NodeFacts,
    /// The release of the program.
    pub version: String,
    /// The number of the last acknowledged report.
    pub reported: u64,
}

/// The newest cluster epoch, term and registration that the agent has seen. The agent refuses messages with
/// older ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HighestFence {
    /// `None` before the first welcome.
    pub cluster: Option<ClusterId>,
    pub cluster_epoch: u64,
    pub term: u64,
    /// The agent's registration; 0 before the first.
    pub epoch: NodeEpoch,
}

/// The cluster, term and registration in whose name an agent is told something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fence {
    pub cluster: ClusterId,
    /// Grows when the cluster is made anew from a backup.
    pub cluster_epoch: u64,
    pub term: u64,
    /// The registration of the node that the message is for.
    pub epoch: NodeEpoch,
}

/// A message from the leader to the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToAgent {
    /// A message that counts only if the agent accepts its fence.
    Fenced(Fence, Said),
    /// The session ends.
    Refused(Refusal),
}

/// The content of a message with a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Said {
    /// The leader accepts the agent.
    Welcome {
        /// How long the lease lasts after the last heartbeat.
        lease: Millis,
        /// The time between heartbeats.
        heartbeat: Millis,
        /// The server has applied the reports up to this number.
        reported: u64,
        /// How long an announced outage lasts. Until it is over, silence counts as contact.
        hold: Millis,
        /// The addresses at which agents reach the servers, as far as they are known.
        servers: Vec<String>,
    },
    /// The attempts that the node should have.
    Desired(Desired),
    /// Renews the lease.
    HeartbeatAck {
        /// When the acknowledged heartbeat was sent, by the boot clock.
        boot: Boot,
        /// How long the lease lasts, counted from `boot`.
        lease: Millis,
        /// As in the welcome.
        hold: Millis,
        /// As in the welcome; empty when they have not changed.
        servers: Vec<String>,
        /// How much later a node without attempts may send its next heartbeat.
        rest: Millis,
    },
    /// Reports up to this number are in the log.
    ReportsAck {
        up_to: u64,
    },
    Folder(FolderPart),
}

/// A version of the attempts that a node should have, or a part of it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Desired {
    pub generation: EntryId,
    /// True: `set` holds all orders, and the agent stops and forgets every attempt that is not in it.
    pub full: bool,
    /// True when another part of this version follows.
    pub more: bool,
    /// New or changed orders.
    pub set: Vec<Order>,
    /// Attempts that are over and acknowledged.
    pub forget: Vec<AttemptHandle>,
    /// With `full`: the directories of all volumes of the node.
    pub volumes: Vec<String>,
}

/// Why a session ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub code: RefusalCode,
    /// For people.
    pub message: String,
    /// The leader's address, if known.
    pub leader: Option<String>,
    /// How long to wait before the next connection.
    pub retry_after: Millis,
    /// Only with [`RefusalCode::NotLeader`].
    pub sight: LeaderSight,
}

/// What a server that does not lead knows of its cluster. When more than half of the voting servers know no
/// leader, there is an election; the node is not cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaderSight {
    /// The server's number in the cluster; 0 when it does not say.
    pub member: u64,
    /// How many servers vote.
    pub members: u32,
    /// Whether the server knows no leader.
    pub leaderless: bool,
}

impl Refusal {
    /// True when a new connection does not help until a person changes something.
    pub fn is_lasting(&self) -> bool {
        match self.code {
            RefusalCode::WrongCluster
            | RefusalCode::NameTaken
            | RefusalCode::Invalid
            | RefusalCode::Protocol
            | RefusalCode::Full
            | RefusalCode::Replaced
            | RefusalCode::Removed => true,
            RefusalCode::Unspecified
            | RefusalCode::NotLeader
            | RefusalCode::StaleEpoch
            | RefusalCode::Closed => false,
        }
    }
}
