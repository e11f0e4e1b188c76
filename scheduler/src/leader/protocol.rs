//! The inputs and outputs of a [`Leader`](super::Leader).

use std::sync::Arc;

use berth_proto::agent::{self, rejected, to_agent};
use berth_raft::driver::{ProposeError, Status};
use berth_raft::entry::EntryId;
use berth_raft::membership::MemberId;
use berth_types::command::Command;
use berth_types::command::reply::Applied;
use berth_types::time::Millis;

use crate::raft_log::Request;
use crate::raft_log::views::View;

/// Identifies an agent connection. Assigned by the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Identifies a proposal. Assigned by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

#[derive(Debug)]
pub enum Input {
    /// A newer view.
    View(Arc<View>),
    Opened(ConnectionId),
    Message(ConnectionId, Box<agent::FromAgent>),
    Closed(ConnectionId),
    /// The outcome of a proposal.
    Outcome(ProposalId, Result<(EntryId, Arc<Applied>), NotApplied>),
    /// The servers' client addresses have changed.
    Servers(Vec<agent::ServerAddress>),
    /// Time has passed. All agent messages received so far must be delivered before this input.
    Tick,
}

/// Why a proposal was not applied, or has an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotApplied {
    /// The log is overloaded. Retry after this delay.
    Busy { retry_after: Millis },
    /// The proposal exceeds the maximum entry size.
    TooLarge,
    /// The term has ended. The outcome may be unknown.
    Deposed,
}

/// An action that the leader requests.
#[derive(Debug)]
pub enum Output {
    /// Propose a command in this term.
    Propose(ProposalId, Box<Command>, Proposer),
    /// Send a message to an agent.
    Send(ConnectionId, Box<agent::ToAgent>),
    /// Close a connection after sending its queued messages.
    Close(ConnectionId),
}

/// The party on whose behalf a command is proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposer {
    Leader,
    /// The agent of the node with this name.
    Agent(String),
}

impl Proposer {
    /// Builds the request, with the actor and origin to record in the log.
    pub fn request(self, command: Command) -> Request {
        match self {
            Proposer::Leader => Request::from_leader(command),
            Proposer::Agent(node) => Request::from_agent(&node, command),
        }
    }
}

/// Builds a non-leader's response to an agent. It carries the leader's address, if known, and whether this
/// member considers the cluster leaderless.
pub fn redirect_to_leader(member: MemberId, status: &Status, leader_address: String) -> agent::ToAgent {
    let rejection = agent::Rejected {
        code: rejected::Code::NotLeader.into(),
        message: "this server is not the leader".to_owned(),
        leader_address,
        retry_after_ms: 0,
        member,
        members: u32::try_from(status.membership.voters().count()).unwrap_or(u32::MAX),
        leaderless: status.leaderless,
    };
    agent::ToAgent { fence: None, message: Some(to_agent::Message::Rejected(rejection)) }
}

impl From<ProposeError> for NotApplied {
    fn from(error: ProposeError) -> NotApplied {
        match error {
            ProposeError::Busy { retry_after_ms } => NotApplied::Busy { retry_after: Millis(retry_after_ms) },
            ProposeError::TooLarge { .. } => {
                tracing::error!(%error, "a command proposed by the leader exceeds the maximum log entry size");
                NotApplied::TooLarge
            }
            ProposeError::NotLeader { .. } | ProposeError::Unknown | ProposeError::Stopped => {
                NotApplied::Deposed
            }
        }
    }
}
