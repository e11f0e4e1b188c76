//! The inputs and outputs of a [`Leader`](super::Leader).

use std::sync::Arc;

use berth_proto::agent::{self, refused, to_agent};
use berth_raft::driver::{ProposeError, Status};
use berth_raft::entry::EntryId;
use berth_raft::membership::MemberId;
use berth_types::command::Command;
use berth_types::command::reply::Applied;
use berth_types::time::Millis;

use crate::raft_log::Request;
use crate::raft_log::views::View;

/// The number of an agent's connection, counted by the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The number of a proposal, counted by this leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

#[derive(Debug)]
pub enum Input {
    /// A newer view.
    View(Arc<View>),
    Opened(ConnectionId),
    Message(ConnectionId, Box<agent::FromAgent>),
    Closed(ConnectionId),
    /// The outcome of a proposal.
    Outcome(Ticket, Result<(EntryId, Arc<Applied>), NotApplied>),
    /// The addresses of all servers for clients and agents have changed.
    Servers(Vec<String>),
    /// Time has passed. All messages that agents had sent by now were passed in before.
    Tick,
}

/// Why a proposal was not applied, or has an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotApplied {
    /// The log accepts no proposals at the moment. Try again after this time.
    Busy { retry_after: Millis },
    /// The proposal is longer than an entry may be.
    TooLarge,
    /// The term has ended. The outcome may be unknown.
    Deposed,
}

/// What a leader asks for.
#[derive(Debug)]
pub enum Output {
    /// Propose a command in this term.
    Propose(Ticket, Box<Command>, Proposer),
    /// Send a message to an agent.
    Send(ConnectionId, Box<agent::ToAgent>),
    /// Close a connection, after all messages for it were sent.
    Close(ConnectionId),
}

/// For whom something is proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposer {
    Leader,
    /// The agent of the node with this name.
    Agent(String),
}

impl Proposer {
    /// The proposal, with the actor and the origin that the log records for it.
    pub fn request(self, command: Command) -> Request {
        match self {
            Proposer::Leader => Request::from_leader(command),
            Proposer::Agent(node) => Request::from_agent(&node, command),
        }
    }
}

/// The answer of a member that does not lead to an agent. It gives the leader's address, if known, and
/// whether this member knows of no leader.
pub fn elsewhere(member: MemberId, status: &Status, leader_address: String) -> agent::ToAgent {
    let refused = agent::Refused {
        code: refused::Code::NotLeader.into(),
        message: "this server does not lead".to_owned(),
        leader_address,
        retry_after_ms: 0,
        member,
        members: u32::try_from(status.membership.voters().count()).unwrap_or(u32::MAX),
        leaderless: status.leaderless,
    };
    agent::ToAgent { fence: None, message: Some(to_agent::Message::Refused(refused)) }
}

impl From<ProposeError> for NotApplied {
    fn from(error: ProposeError) -> NotApplied {
        match error {
            ProposeError::Busy { retry_after_ms } => NotApplied::Busy { retry_after: Millis(retry_after_ms) },
            ProposeError::TooLarge { .. } => {
                tracing::error!(%error, "a proposal of the leader is too large");
                NotApplied::TooLarge
            }
            ProposeError::NotLeader { .. } | ProposeError::Unknown | ProposeError::Stopped => {
                NotApplied::Deposed
            }
        }
    }
}
