//! The event queue in virtual time, and the hash of all events that verifies a replay.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use berth_agent::session::SessionId;
use berth_types::time::Timestamp;
use raft::eraftpb::Message;

use crate::client::Answer;
use crate::faults::Fault;

/// Numbers the processes of a machine, so that what was meant for an earlier one does not reach a later one.
pub(crate) type Life = u64;

#[derive(Debug)]
pub(crate) enum Event {
    /// A tick of consensus.
    RaftTick {
        server: u64,
        life: Life,
    },
    /// A tick of the leader's duties.
    LeadTick {
        server: u64,
        life: Life,
    },
    /// The server code around the leader has something to do.
    LeadTurn {
        server: u64,
        life: Life,
    },
    /// Proposal batching stops waiting for an opener.
    BatchDeadline {
        server: u64,
        life: Life,
    },
    /// The log's disk has finished a write.
    Written {
        server: u64,
        life: Life,
    },
    Apply {
        server: u64,
        life: Life,
    },
    Build {
        server: u64,
        life: Life,
    },
    Fetch {
        server: u64,
        life: Life,
    },
    Raft {
        from: u64,
        to: u64,
        life: Life,
        message: Box<Message>,
    },
    /// A server asks its peers for the time.
    ClockRound {
        server: u64,
        life: Life,
    },
    /// A peer that was asked at `sent` answers with the time of its wall clock.
    ClockAnswer {
        server: u64,
        life: Life,
        peer: u64,
        sent: u64,
        wall: Timestamp,
    },
    /// A server's wall clock is set right.
    ClockIsRight {
        server: u64,
    },
    RestartServer {
        server: u64,
        life: Life,
    },
    /// A server was to lose power during its next writes, and had none. It loses power now.
    CrashServer {
        server: u64,
        life: Life,
    },
    /// An agent's dial reaches a server.
    Dialed {
        agent: usize,
        life: Life,
        session: SessionId,
        server: u64,
    },
    /// A message of an agent reaches the server.
    Up(u64),
    /// A message of a server reaches the agent.
    Down(u64),
    AgentTick {
        agent: usize,
        life: Life,
    },
    /// The agent receives the events of its executor.
    AgentEvents {
        agent: usize,
        life: Life,
    },
    /// The agent's disk and executors have finished what they were given.
    Performed {
        agent: usize,
        life: Life,
    },
    WorkEnds {
        agent: usize,
    },
    RestartAgent {
        agent: usize,
        life: Life,
    },
    /// The client makes a new request.
    ClientThinks,
    /// The client sends a request. `try_number` counts its tries.
    ClientSends {
        request: usize,
        try_number: u32,
        server: u64,
    },
    /// A request reaches a server.
    Asked {
        request: usize,
        try_number: u32,
        server: u64,
    },
    Answered {
        request: usize,
        try_number: u32,
        server: u64,
        answer: Answer,
    },
    ClientWaited {
        request: usize,
        try_number: u32,
    },
    Fault(Fault),
    /// A cut of the network heals.
    Heal(u64),
    /// The chaos ends.
    Quiet,
    /// The simulation checks whether everything is over.
    Look,
}

impl Event {
    /// The server that must not be paused for this event.
    pub(crate) fn server(&self) -> Option<u64> {
        match self {
            Event::RaftTick { server, .. }
            | Event::LeadTick { server, .. }
            | Event::LeadTurn { server, .. }
            | Event::BatchDeadline { server, .. }
            | Event::Written { server, .. }
            | Event::Apply { server, .. }
            | Event::Build { server, .. }
            | Event::Fetch { server, .. }
            | Event::ClockRound { server, .. }
            | Event::ClockAnswer { server, .. }
            | Event::Raft { to: server, .. }
            | Event::Dialed { server, .. }
            | Event::Asked { server, .. } => Some(*server),
            Event::RestartServer { .. }
            | Event::ClockIsRight { .. }
            | Event::CrashServer { .. }
            | Event::Up(_)
            | Event::Down(_)
            | Event::AgentTick { .. }
            | Event::AgentEvents { .. }
            | Event::Performed { .. }
            | Event::WorkEnds { .. }
            | Event::RestartAgent { .. }
            | Event::ClientThinks
            | Event::ClientSends { .. }
            | Event::Answered { .. }
            | Event::ClientWaited { .. }
            | Event::Fault(_)
            | Event::Heal(_)
            | Event::Quiet
            | Event::Look => None,
        }
    }

    /// The agent that must not be paused for this event.
    pub(crate) fn agent(&self) -> Option<usize> {
        match self {
            Event::AgentTick { agent, .. }
            | Event::AgentEvents { agent, .. }
            | Event::Performed { agent, .. } => Some(*agent),
            _ => None,
        }
    }

    /// A number for the trace that tells the kinds apart.
    pub(crate) fn word(&self) -> u64 {
        match self {
            Event::RaftTick { server, .. } => 100 + server,
            Event::LeadTick { server, .. } => 200 + server,
            Event::LeadTurn { server, .. } => 300 + server,
            Event::BatchDeadline { server, .. } => 350 + server,
            Event::Written { server, .. } => 400 + server,
            Event::Apply { server, .. } => 500 + server,
            Event::Build { server, .. } => 600 + server,
            Event::Fetch { server, .. } => 700 + server,
            Event::Raft { from, to, message, .. } => {
                800 + from + 10 * to + (message.index << 32) + (message.term << 16) + (message.commit << 48)
            }
            Event::ClockRound { server, .. } => 720 + server,
            Event::ClockAnswer { server, peer, sent, .. } => 740 + server + 10 * peer + (sent << 32),
            Event::ClockIsRight { server } => 790 + server,
            Event::RestartServer { server, .. } => 900 + server,
            Event::CrashServer { server, .. } => 1_000 + server,
            Event::Dialed { server, session, .. } => 1_100 + server + (session.0 << 32),
            Event::Up(connection) => 1_200 + (connection << 32),
            Event::Down(connection) => 1_300 + (connection << 32),
            Event::AgentTick { life, .. } => 1_400 + (life << 32),
            Event::Performed { life, .. } => 1_750 + (life << 32),
            Event::AgentEvents { life, .. } => 1_500 + (life << 32),
            Event::WorkEnds { .. } => 1_600,
            Event::RestartAgent { life, .. } => 1_700 + (life << 32),
            Event::ClientThinks => 1_800,
            Event::ClientSends { try_number, .. } => 1_900 + (u64::from(*try_number) << 32),
            Event::Asked { server, .. } => 2_000 + server,
            Event::Answered { server, answer, .. } => 2_100 + server + (answer.word() << 16),
            Event::ClientWaited { .. } => 2_200,
            Event::Fault(_) => 2_300,
            Event::Heal(cut) => 2_400 + (cut << 32),
            Event::Quiet => 2_500,
            Event::Look => 2_600,
        }
    }
}

#[derive(Debug)]
struct Entry {
    at: u64,
    order: u64,
    event: Event,
}

/// The planned events. Of events at the same moment, the first that was planned comes first.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    entries: BinaryHeap<Entry>,
    planned: u64,
}

impl EventQueue {
    pub(crate) fn plan(&mut self, at: u64, event: Event) {
        self.planned += 1;
        self.entries.push(Entry { at, order: self.planned, event });
    }

    pub(crate) fn next(&mut self) -> Option<(u64, Event)> {
        self.entries.pop().map(|entry| (entry.at, entry.event))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Entry {}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Entry {
    /// The order is reversed, because the heap returns the greatest entry first, and the earliest must come
    /// first.
    fn cmp(&self, other: &Entry) -> Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

/// A hash over everything that happens. Two runs of one seed must have the same hash.
#[derive(Debug, Clone)]
pub(crate) struct Trace(u64);

impl Trace {
    pub(crate) fn new() -> Trace {
        Trace(0xcbf2_9ce4_8422_2325)
    }

    pub(crate) fn note(&mut self, words: &[u64]) {
        for word in words {
            self.0 = (self.0 ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.0
    }
}
