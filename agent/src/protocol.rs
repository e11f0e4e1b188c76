//! Messages between the agent and the leader, as plain Rust types. [`wire`] converts them to and from
//! protobuf, and [`fence`] rejects messages from a stale leader.

use std::collections::BTreeSet;

pub use berth_proto::agent::ServerAddress;
use berth_types::assignment::TenantKey;
use berth_types::command::AttemptReport;
use berth_types::id::{AttemptHandle, ClusterId, EntryId, JournalId, NodeEpoch};
use berth_types::model::{HealthStatus, NodeFacts};
use berth_types::time::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

pub use berth_proto::agent::rejected::Code as RefusalCode;
pub use berth_types::assignment::{Assignment, Intent, Launch, Program};

use crate::clock::BootTime;

pub mod fence;
pub mod wire;

/// A message from the agent to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromAgent {
    /// The first message of every session.
    Hello(Box<Hello>),
    Heartbeat {
        /// Send time on the boot clock.
        boot: BootTime,
        /// The last generation of the desired state that the agent applied.
        applied: EntryId,
        /// The agent's wall clock.
        time: Timestamp,
        /// Time left in the cluster's maintenance window, during which the agent counts as connected.
        maintenance: Millis,
    },
    /// Unacknowledged reports, in sequence order.
    Reports {
        /// The node registration under which the reports are sent.
        epoch: NodeEpoch,
        /// The reports. Never empty.
        reports: Vec<AttemptReport>,
    },
    /// The node's facts, such as capacity and health, have changed since the handshake.
    FactsChanged(Box<NodeFacts>),
    /// The current health of some attempts of services.
    Health(Vec<(AttemptHandle, HealthStatus)>),
    /// Nothing is left of the tenants of [`LeaderMessage::EraseTenants`].
    TenantsErased { through: u64 },
}

/// The handshake that opens a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub node: String,
    /// The cluster, epochs and term stored in the journal.
    pub fence: HighestFence,
    /// ID of the agent's journal, which identifies its data directory.
    pub journal: JournalId,
    /// A random ID that identifies this agent process.
    pub incarnation: u128,
    pub facts: NodeFacts,
    /// The agent's release.
    pub version: String,
    /// The sequence number of the last acknowledged report.
    pub reported: u64,
}

/// The highest cluster epoch, Raft term and node registration that the agent has seen. Messages with lower
/// values are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HighestFence {
    /// The cluster that the agent belongs to; `None` until a leader first accepts the agent.
    #[serde(rename = "cluster")]
    pub cluster: Option<ClusterId>,
    #[serde(rename = "cluster_epoch")]
    pub cluster_epoch: u64,
    #[serde(rename = "term")]
    pub term: u64,
    /// The epoch of the node's current registration; 0 until it first registers.
    #[serde(rename = "epoch")]
    pub epoch: NodeEpoch,
}

/// The fencing token on a leader's message: its cluster, term and node registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fence {
    pub cluster: ClusterId,
    /// Incremented when the cluster is restored from a backup.
    pub cluster_epoch: u64,
    pub term: u64,
    /// The node registration that the message is addressed to.
    pub epoch: NodeEpoch,
}

/// A message from the leader to the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToAgent {
    /// A message that takes effect only if the agent accepts its fencing token.
    Fenced(Fence, LeaderMessage),
    /// The server has rejected the session.
    Rejected(Rejection),
}

/// The payload of a fenced message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderMessage {
    /// The leader accepts the agent.
    Welcome {
        /// Lease duration, measured from the last heartbeat.
        lease: Millis,
        /// Heartbeat interval.
        heartbeat: Millis,
        /// The server has applied all reports up to this sequence number.
        reported: u64,
        /// Time left in the cluster's maintenance window. Until it ends, the agent counts as connected even
        /// if no server responds.
        maintenance: Millis,
        /// The server addresses that agents can connect to.
        servers: Vec<ServerAddress>,
    },
    /// The node's desired state.
    Desired(Desired),
    /// Renews the lease.
    HeartbeatAck {
        /// Send time of the acknowledged heartbeat, on the boot clock.
        boot: BootTime,
        /// Lease duration, measured from `boot`.
        lease: Millis,
        /// Time left in the maintenance window; see [`LeaderMessage::Welcome`].
        maintenance: Millis,
        /// The server addresses that agents can connect to. Empty if unchanged.
        servers: Vec<ServerAddress>,
        /// Additional time by which an idle node may delay its next heartbeat.
        idle_interval: Millis,
    },
    /// All reports up to this sequence number are committed to the Raft log.
    ReportsAck { up_to: u64 },
    /// Deletes all data of these tenants. The leader repeats the message until the agent has confirmed it.
    EraseTenants {
        tenants: BTreeSet<TenantKey>,
        /// `tenants` has all unconfirmed erasures up to this number, and may have later ones.
        through: u64,
    },
}

/// One generation of the node's desired state, or one part of it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Desired {
    pub generation: EntryId,
    /// If true, `set` lists all of the node's assignments, and the agent stops and forgets every attempt not
    /// in it.
    pub full: bool,
    /// True if another part of this generation follows.
    pub more: bool,
    /// New or changed assignments.
    pub set: Vec<Assignment>,
    /// Finished attempts that the agent can forget, because the server has acknowledged their results.
    pub forget: Vec<AttemptHandle>,
    /// The directory names of all of the node's volumes. Only set if `full` is true.
    pub volumes: Vec<String>,
}

/// The server's reason for rejecting a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    pub code: RefusalCode,
    /// Human-readable explanation.
    pub message: String,
    /// The leader's address, if known.
    pub leader: Option<String>,
    /// Delay before reconnecting.
    pub retry_after: Millis,
    /// The server's view of the leader election. Only set with [`RefusalCode::NotLeader`].
    pub election: ElectionStatus,
}

/// A non-leader server's view of its cluster. If a majority of voters report having no leader, the agent
/// knows that an election is in progress and that it is not cut off by a network partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ElectionStatus {
    /// The server's member ID, or 0 if not reported.
    pub member: u64,
    /// Number of voting members.
    pub members: u32,
    /// True if the server has no known leader.
    pub leaderless: bool,
}

impl Rejection {
    /// Returns true if reconnecting cannot succeed without operator action.
    pub fn is_permanent(&self) -> bool {
        match self.code {
            RefusalCode::WrongCluster
            | RefusalCode::NameTaken
            | RefusalCode::Invalid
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
