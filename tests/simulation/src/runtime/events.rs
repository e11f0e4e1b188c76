//! The event queue, which runs in virtual time, and a hash of all events that is used to verify determinism.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use berth_agent::supervisor::session::SessionId;
use berth_types::time::Timestamp;
use raft::eraftpb::Message;

use crate::agent::shutdown::Shutdown;
use crate::client::Response;
use crate::faults::Fault;
use crate::locks::LockEvent;
use crate::outages::Outage;

/// Counts the process restarts on a host, so that events for an earlier process do not reach a later one.
pub(crate) type Generation = u64;

#[derive(Debug)]
pub(crate) enum Event {
    /// A Raft tick.
    RaftTick {
        server: u64,
        generation: Generation,
    },
    /// A tick of the leader's background tasks.
    LeaderTick {
        server: u64,
        generation: Generation,
    },
    /// The leader gets a turn to process its pending input.
    LeaderTurn {
        server: u64,
        generation: Generation,
    },
    /// The deadline of the current proposal batch has passed.
    BatchDeadline {
        server: u64,
        generation: Generation,
    },
    /// A log write has completed.
    Written {
        server: u64,
        generation: Generation,
    },
    /// A server applies committed log entries.
    Apply {
        server: u64,
        generation: Generation,
    },
    /// A server takes the next step in building a snapshot.
    Build {
        server: u64,
        generation: Generation,
    },
    /// A server fetches the next chunk of another member's snapshot.
    Fetch {
        server: u64,
        generation: Generation,
    },
    /// A Raft message reaches its recipient.
    Raft {
        from: u64,
        to: u64,
        generation: Generation,
        message: Box<Message>,
    },
    /// A server polls its peers' clocks.
    ClockPoll {
        server: u64,
        generation: Generation,
    },
    /// A peer responds with its wall clock time to a request sent at `sent`.
    ClockResponse {
        server: u64,
        generation: Generation,
        peer: u64,
        sent: u64,
        wall: Timestamp,
    },
    /// A server's wall clock is corrected.
    ClockCorrected {
        server: u64,
    },
    /// A crashed server starts again.
    RestartServer {
        server: u64,
        generation: Generation,
    },
    /// A server loses power. Used as a fallback when a power failure was set to interrupt the server's next
    /// writes, but the server has not written anything since.
    CrashServer {
        server: u64,
        generation: Generation,
    },
    /// An agent's connection request reaches a server.
    Dialed {
        agent: usize,
        generation: Generation,
        session: SessionId,
        server: u64,
    },
    /// An agent's message reaches the server, on the connection with this number.
    Up(u64),
    /// A server's message reaches the agent, on the connection with this number.
    Down(u64),
    /// A tick of an agent's supervisor.
    AgentTick {
        agent: usize,
        generation: Generation,
    },
    /// The agent receives its executor's events.
    AgentEvents {
        agent: usize,
        generation: Generation,
    },
    /// The agent's batch of effects has completed.
    Performed {
        agent: usize,
        generation: Generation,
    },
    /// A task on an agent's host is due to finish.
    WorkEnds {
        agent: usize,
    },
    /// A crashed agent starts again.
    RestartAgent {
        agent: usize,
        generation: Generation,
    },
    /// The client generates a new request.
    NextRequest,
    /// The client sends or resends a request.
    SendRequest {
        request: usize,
        attempt: u32,
        server: u64,
    },
    /// A request reaches a server.
    Request {
        request: usize,
        attempt: u32,
        server: u64,
    },
    /// A server's response reaches the client.
    Response {
        request: usize,
        attempt: u32,
        server: u64,
        response: Response,
    },
    /// The client stops waiting for a response.
    RequestTimeout {
        request: usize,
        attempt: u32,
    },
    Locks(LockEvent),
    Fault(Fault),
    Outage(Outage),
    Shutdown(Shutdown),
    /// A network partition heals.
    Heal(u64),
    /// The chaos phase ends.
    Quiet,
    /// The simulation checks whether all work has finished.
    CheckIdle,
    /// The operator of a cluster with two sites gets a turn.
    Sites,
    /// The operator gets a turn to replace members, and to back up or restore the cluster.
    Operator,
    /// The founder adds the next server to a new cluster.
    Formation,
}

impl Event {
    /// Returns the server that handles this event, which is delayed while that server is paused.
    pub(crate) fn server(&self) -> Option<u64> {
        match self {
            Event::RaftTick { server, .. }
            | Event::LeaderTick { server, .. }
            | Event::LeaderTurn { server, .. }
            | Event::BatchDeadline { server, .. }
            | Event::Written { server, .. }
            | Event::Apply { server, .. }
            | Event::Build { server, .. }
            | Event::Fetch { server, .. }
            | Event::ClockPoll { server, .. }
            | Event::ClockResponse { server, .. }
            | Event::Raft { to: server, .. }
            | Event::Dialed { server, .. }
            | Event::Request { server, .. } => Some(*server),
            Event::Locks(event) => event.server(),
            Event::RestartServer { .. }
            | Event::ClockCorrected { .. }
            | Event::CrashServer { .. }
            | Event::Up(_)
            | Event::Down(_)
            | Event::AgentTick { .. }
            | Event::AgentEvents { .. }
            | Event::Performed { .. }
            | Event::WorkEnds { .. }
            | Event::RestartAgent { .. }
            | Event::NextRequest
            | Event::SendRequest { .. }
            | Event::Response { .. }
            | Event::RequestTimeout { .. }
            | Event::Fault(_)
            | Event::Outage(_)
            | Event::Shutdown(_)
            | Event::Heal(_)
            | Event::Quiet
            | Event::Sites
            | Event::Operator
            | Event::Formation
            | Event::CheckIdle => None,
        }
    }

    /// Returns the agent that handles this event, which is delayed while that agent is paused.
    pub(crate) fn agent(&self) -> Option<usize> {
        match self {
            Event::AgentTick { agent, .. }
            | Event::AgentEvents { agent, .. }
            | Event::Performed { agent, .. } => Some(*agent),
            _ => None,
        }
    }

    /// Encodes the event as a number for the trace hash.
    ///
    /// The numbers are arbitrary and never decoded. They only make different events likely to hash differently.
    pub(crate) fn trace_code(&self) -> u64 {
        match self {
            Event::RaftTick { server, .. } => 100 + server,
            Event::LeaderTick { server, .. } => 200 + server,
            Event::LeaderTurn { server, .. } => 300 + server,
            Event::BatchDeadline { server, .. } => 350 + server,
            Event::Written { server, .. } => 400 + server,
            Event::Apply { server, .. } => 500 + server,
            Event::Build { server, .. } => 600 + server,
            Event::Fetch { server, .. } => 700 + server,
            Event::Raft { from, to, message, .. } => {
                (800 + from + 10 * to) ^ (message.index << 32) ^ (message.term << 16) ^ (message.commit << 48)
            }
            Event::ClockPoll { server, .. } => 720 + server,
            Event::ClockResponse { server, peer, sent, .. } => 740 + server + 10 * peer + (sent << 32),
            Event::ClockCorrected { server } => 790 + server,
            Event::RestartServer { server, .. } => 900 + server,
            Event::CrashServer { server, .. } => 1_000 + server,
            Event::Dialed { server, session, .. } => 1_100 + server + (session.0 << 32),
            Event::Up(connection) => 1_200 + (connection << 32),
            Event::Down(connection) => 1_300 + (connection << 32),
            Event::AgentTick { generation, .. } => 1_400 + (generation << 32),
            Event::Performed { generation, .. } => 1_750 + (generation << 32),
            Event::AgentEvents { generation, .. } => 1_500 + (generation << 32),
            Event::WorkEnds { .. } => 1_600,
            Event::RestartAgent { generation, .. } => 1_700 + (generation << 32),
            Event::NextRequest => 1_800,
            Event::SendRequest { attempt, .. } => 1_900 + (u64::from(*attempt) << 32),
            Event::Request { server, .. } => 2_000 + server,
            Event::Response { server, response, .. } => 2_100 + server + (response.trace_code() << 16),
            Event::RequestTimeout { .. } => 2_200,
            Event::Locks(event) => 2_250 + event.server().unwrap_or(0),
            Event::Fault(_) => 2_300,
            Event::Outage(_) => 2_350,
            Event::Shutdown(_) => 2_360,
            Event::Heal(partition) => 2_400 + (partition << 32),
            Event::Quiet => 2_500,
            Event::CheckIdle => 2_600,
            Event::Sites => 3_500,
            Event::Operator => 3_600,
            Event::Formation => 3_601,
        }
    }
}

#[derive(Debug)]
struct Entry {
    at: u64,
    /// The order in which the entries were scheduled, which breaks ties.
    sequence: u64,
    event: Event,
}

/// A priority queue of scheduled events. Simultaneous events are returned in FIFO order.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    entries: BinaryHeap<Entry>,
    scheduled: u64,
}

impl EventQueue {
    pub(crate) fn schedule(&mut self, at: u64, event: Event) {
        self.scheduled += 1;
        self.entries.push(Entry { at, sequence: self.scheduled, event });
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
    /// Reversed, because `BinaryHeap` is a max-heap and the earliest event must come first.
    fn cmp(&self, other: &Entry) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}

/// A running hash of all events. Two runs with the same seed must produce the same hash.
#[derive(Debug, Clone)]
pub(crate) struct Trace(u64);

impl Trace {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

    pub(crate) fn new() -> Trace {
        Trace(Trace::FNV_OFFSET_BASIS)
    }

    /// Hashes whole words like FNV-1a. The added rotation lets their high bits affect the low bits of the hash.
    pub(crate) fn record(&mut self, words: &[u64]) {
        for word in words {
            self.0 = (self.0 ^ word).wrapping_mul(Trace::FNV_PRIME).rotate_left(23);
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.0
    }
}
