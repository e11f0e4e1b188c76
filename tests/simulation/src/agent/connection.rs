//! Agent connections. Each has two ordered streams that stall during a partition and still deliver messages
//! after the sender has died.
//!
//! This models TCP. `Up` leads from the agent to the server, and `Down` back. Sending queues an item with an
//! arrival time, and each stream has at most one scheduled event that polls it. While the receiver is paused
//! or partitioned, the poll repeats every `RETRY_MS`, until the oldest item is `TIMEOUT_MS` late.
//!
//! A connection records the generation (the count of process starts) of both ends, so that nothing is
//! delivered to a process that has started since.

use std::collections::VecDeque;

use berth_agent::protocol::{FromAgent, wire};
use berth_agent::supervisor::Input;
use berth_agent::supervisor::session::SessionId;
use berth_proto::agent;
use berth_scheduler::leader::ConnectionId;

use crate::runtime::events::{Event, Generation};
use crate::runtime::network::Endpoint;
use crate::server::leader::AgentEvent;
use crate::simulation::Simulation;

/// Retry interval for a blocked stream.
const RETRY_MS: u64 = 100;
/// A connection is dropped after this long without progress.
const TIMEOUT_MS: u64 = 15_000;

/// An item on the stream from the agent to the server.
#[derive(Debug)]
pub(crate) enum Up {
    Message(Box<agent::FromAgent>),
    End,
}

/// An item on the stream from the server to the agent.
#[derive(Debug)]
pub(crate) enum Down {
    Connected,
    Message(Box<agent::ToAgent>),
    End,
}

#[derive(Debug)]
struct Stream<T> {
    /// Messages with their arrival times.
    items: VecDeque<(u64, T)>,
    /// The latest arrival time so far. No later message arrives before it.
    last: u64,
    /// Whether an event that polls this stream is in the event queue.
    scheduled: bool,
}

#[derive(Debug)]
pub(crate) struct Connection {
    agent: usize,
    agent_generation: Generation,
    session: SessionId,
    server: u64,
    server_generation: Generation,
    up: Stream<Up>,
    down: Stream<Down>,
    /// Extra latency for messages from the agent to the server.
    slow: u64,
}

impl<T> Stream<T> {
    fn new() -> Stream<T> {
        Stream { items: VecDeque::new(), last: 0, scheduled: false }
    }

    /// Enqueues a message. Returns the time at which to poll the stream, unless a poll is already scheduled.
    fn push(&mut self, at: u64, item: T) -> Option<u64> {
        self.last = self.last.max(at);
        self.items.push_back((self.last, item));
        self.claim_poll()
    }

    /// Returns the time of the next poll, which the caller must schedule, unless one is already scheduled.
    fn claim_poll(&mut self) -> Option<u64> {
        let first = self.items.front()?.0;
        if self.scheduled {
            return None;
        }

        self.scheduled = true;
        Some(first)
    }

    fn first_arrival(&self) -> Option<u64> {
        self.items.front().map(|(at, _)| *at)
    }

    fn pop(&mut self, now: u64) -> Option<T> {
        if self.first_arrival()? > now {
            return None;
        }
        self.items.pop_front().map(|(_, item)| item)
    }
}

/// The address at which agents reach a server.
pub(crate) fn address(server: u64) -> String {
    format!("server-{server}:2")
}

/// Parses a server ID from its address.
pub(crate) fn server_at(address: &str) -> Option<u64> {
    address.strip_prefix("server-")?.strip_suffix(":2")?.parse().ok()
}

impl Simulation {
    pub(crate) fn dial(&mut self, agent: usize, session: SessionId, address: &str) {
        let Some(server) = server_at(address) else {
            return self.fail(format!("an agent dialed the unknown address `{address}`"));
        };

        // If the connection request is lost, send nothing. The agent's own timeout detects the loss.
        if !self.network.is_partitioned(Endpoint::Agent(agent), Endpoint::Server(server))
            && !self.network.drops_message()
        {
            let at = self.now + self.network.delay();
            let generation = self.agents[agent].generation;
            self.events.schedule(at, Event::Dialed { agent, generation, session, server });
        }
    }

    pub(crate) fn on_dialed(
        &mut self,
        agent: usize,
        agent_generation: Generation,
        session: SessionId,
        server: u64,
    ) {
        let slow = if self.network.random().chance(self.options.slow_session_per_mille) {
            self.network.random().between(50, 400)
        } else {
            0
        };

        let id = self.connections.len() as u64;
        let server_generation = self.server(server).generation;
        let up = Stream::new();
        let down = Stream::new();
        self.connections.push(Connection {
            agent,
            agent_generation,
            session,
            server,
            server_generation,
            up,
            down,
            slow,
        });

        let leads = self.server(server).up.as_ref().map(|running| running.leader.is_some());
        match leads {
            // The host is up but no server is listening, so close the connection.
            None => self.send_to_agent(ConnectionId(id), Down::End),
            Some(false) => {
                let redirect = self.redirect(server);
                self.send_to_agent(ConnectionId(id), Down::Connected);
                self.send_to_agent(ConnectionId(id), Down::Message(redirect));
                self.send_to_agent(ConnectionId(id), Down::End);
            }
            Some(true) => {
                self.send_to_agent(ConnectionId(id), Down::Connected);
                self.deliver_to_server(server, server_generation, AgentEvent::Opened(ConnectionId(id)));
            }
        }
    }

    fn deliver_to_server(&mut self, server: u64, generation: Generation, event: AgentEvent) {
        if let Some(running) = self.running(server, generation) {
            running.agent_events.push_back(event);
            self.schedule_leader_turn(server);
        }
    }

    fn connection(&mut self, id: u64) -> &mut Connection {
        let at = usize::try_from(id).expect("connection IDs are indexes");
        &mut self.connections[at]
    }

    /// Sends a message from the server, or closes the connection.
    pub(crate) fn send_to_agent(&mut self, connection: ConnectionId, item: Down) {
        let at = self.now + self.network.delay();
        if let Some(at) = self.connection(connection.0).down.push(at, item) {
            self.events.schedule(at, Event::Down(connection.0));
        }
    }

    /// Sends a message from the agent, or closes the connection.
    pub(crate) fn send_to_server(&mut self, agent: usize, session: SessionId, item: Up) {
        let generation = self.agents[agent].generation;
        let of_session = |connection: &Connection| {
            connection.agent == agent
                && connection.agent_generation == generation
                && connection.session == session
        };
        let Some(at) = self.connections.iter().rposition(of_session) else { return };

        let arrives = self.now + self.network.delay() + self.connections[at].slow;
        if let Some(scheduled) = self.connections[at].up.push(arrives, item) {
            self.events.schedule(scheduled, Event::Up(at as u64));
        }
    }

    pub(crate) fn on_up(&mut self, id: u64) {
        let now = self.now;
        let agent = self.connection(id).agent;
        let server = self.connection(id).server;

        let paused = self.server(server).paused_until > now;
        let stuck = paused || self.network.is_partitioned(Endpoint::Agent(agent), Endpoint::Server(server));
        self.connection(id).up.scheduled = false;
        let first = self.connection(id).up.first_arrival();
        if stuck && self.keep_waiting(id, first) {
            self.connection(id).up.scheduled = true;
            return self.events.schedule(now + RETRY_MS, Event::Up(id));
        }

        let server_generation = self.connection(id).server_generation;
        while let Some(item) = self.connection(id).up.pop(now) {
            let event = match item {
                Up::Message(message) => AgentEvent::Message(ConnectionId(id), message),
                Up::End => AgentEvent::Closed(ConnectionId(id)),
            };
            self.deliver_to_server(server, server_generation, event);
        }

        if let Some(at) = self.connection(id).up.claim_poll() {
            self.events.schedule(at, Event::Up(id));
        }
    }

    pub(crate) fn on_down(&mut self, id: u64) {
        let now = self.now;
        let connection = self.connection(id);
        let agent = connection.agent;
        let generation = connection.agent_generation;
        let server = connection.server;
        let session = connection.session;
        connection.down.scheduled = false;

        let paused = self.agents[agent].paused_until > now;
        let stuck = paused || self.network.is_partitioned(Endpoint::Server(server), Endpoint::Agent(agent));
        let first = self.connection(id).down.first_arrival();
        if stuck && self.keep_waiting(id, first) {
            self.connection(id).down.scheduled = true;
            return self.events.schedule(now + RETRY_MS, Event::Down(id));
        }

        while let Some(item) = self.connection(id).down.pop(now) {
            let input = match item {
                Down::Connected => Input::Connected(session),
                Down::Message(message) => match wire::from_leader(*message) {
                    Ok(message) => Input::Message(session, message),
                    Err(error) => {
                        return self
                            .fail(format!("an agent cannot decode a message from the leader: {error}"));
                    }
                },
                Down::End => Input::Disconnected(session),
            };
            self.feed_agent(agent, generation, input);
        }

        if let Some(at) = self.connection(id).down.claim_poll() {
            self.events.schedule(at, Event::Down(id));
        }
    }

    /// Returns true if a blocked connection has not timed out yet. On timeout, drops the connection and all
    /// its messages.
    fn keep_waiting(&mut self, id: u64, since: Option<u64>) -> bool {
        if since.is_some_and(|since| since + TIMEOUT_MS > self.now) {
            return true;
        }

        let connection = self.connection(id);
        connection.up.items.clear();
        connection.down.items.clear();
        let server = connection.server;
        let generation = connection.server_generation;
        self.deliver_to_server(server, generation, AgentEvent::Closed(ConnectionId(id)));
        false
    }

    /// Handles the death of a server process. Its host closes the connections, unless the host is down too.
    pub(crate) fn close_server_connections(&mut self, server: u64) {
        let closes = self.network.detects_loss();
        let generation = self.server(server).generation;
        for at in 0..self.connections.len() {
            let connection = &self.connections[at];
            if closes && connection.server == server && connection.server_generation == generation {
                self.send_to_agent(ConnectionId(at as u64), Down::End);
            }
        }
    }

    /// Handles the death of an agent process. Its host closes the connections after delivering everything
    /// already sent.
    pub(crate) fn close_agent_connections(&mut self, agent: usize, generation: Generation) {
        for at in 0..self.connections.len() {
            let connection = &self.connections[at];
            if connection.agent == agent && connection.agent_generation == generation {
                let arrives = self.now + self.network.delay() + self.connections[at].slow;
                if let Some(scheduled) = self.connections[at].up.push(arrives, Up::End) {
                    self.events.schedule(scheduled, Event::Up(at as u64));
                }
            }
        }
    }

    /// Converts an agent message to its wire format.
    pub(crate) fn on_wire(message: &FromAgent) -> Up {
        Up::Message(Box::new(wire::to_leader(message)))
    }
}
