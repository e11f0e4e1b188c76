//! Drives the production [`Leader`] and handles client requests, as the server does, in virtual time.

use std::sync::Arc;

use berth_proto::agent;
use berth_raft::driver::ProposeError;
use berth_raft::entry::EntryId;
use berth_scheduler::clock::Doubt;
use berth_scheduler::leader::{Config, ConnectionId, Input, Leader, Now, Output, elsewhere};
use berth_scheduler::raft_log::Request;
use berth_types::command::reply::Applied;
use berth_types::time::Millis;

use crate::agent::connection::Down;
use crate::client::Answer;
use crate::runtime::events::{Event, Life};
use crate::runtime::network::Site;
use crate::server::{CLUSTER, Waiting};
use crate::simulation::Simulation;

/// What arrives from agents.
#[derive(Debug)]
pub(crate) enum Arrival {
    Opened(ConnectionId),
    Message(ConnectionId, Box<agent::FromAgent>),
    Closed(ConnectionId),
}

impl Simulation {
    pub(crate) fn plan_lead_turn(&mut self, id: u64) {
        let at = self.now + self.faults.short(1);
        let server = self.server(id);
        let life = server.life;
        let Some(running) = server.up.as_mut().filter(|running| !running.turning) else { return };
        running.turning = true;
        self.events.plan(at, Event::LeadTurn { server: id, life });
    }

    /// Makes a leader when the first entry of its term is applied, and drops it when the term ends.
    pub(crate) fn lead_or_not(&mut self, id: u64, ready: Option<u64>) {
        let now = self.leader_now(id);
        let rest_above_nodes = if self.options.nodes_rest { 0 } else { usize::MAX };
        let config = Config { rest_above_nodes, ..Config::default() };
        let Some(running) = self.server(id).up.as_mut() else { return };
        if running.leader.as_ref().map(Leader::term) == ready {
            return;
        }
        running.leader = None;
        let left: Vec<ConnectionId> = std::mem::take(&mut running.agents).into_iter().collect();
        if let Some(term) = ready {
            let view = running.views.latest();
            running.seen = view.applied;
            running.leader = Some(Leader::new(config, CLUSTER, term, view, now));
            self.leader_since = self.now;
            self.counts.slow_elections += u64::from(self.faults.slow_fsync_ms(self.now).is_some());
        }
        for connection in left {
            self.say(connection, Down::End);
        }
        self.plan_lead_turn(id);
    }

    fn leader_now(&mut self, id: u64) -> Now {
        let at = self.now;
        let reading = self.reading(id);
        let server = self.server(id);
        Now {
            time: reading.map_or(server.wall(at), |reading| reading.time),
            steady: Millis(server.steady(at)),
            holds_fires: reading.and_then(|reading| reading.doubt).is_some_and(|doubt| doubt.holds_fires()),
        }
    }

    pub(crate) fn lead_tick(&mut self, id: u64) {
        self.feed(id, Input::Tick);
    }

    pub(crate) fn on_lead_turn(&mut self, id: u64, life: Life) {
        let Some(running) = self.running(id, life) else { return };
        running.turning = false;
        while let Some(input) = self.next_input(id) {
            self.feed(id, input);
        }
        self.settle(id);
    }

    /// Returns the next input for the leader. Outcomes and views come on different ways, so either may be
    /// first.
    fn next_input(&mut self, id: u64) -> Option<Input> {
        let view_first = self.faults.view_first();
        loop {
            let running = self.server(id).up.as_mut()?;
            let Some(leader) = running.leader.as_ref() else {
                // This server does not lead, so the agent must ask another one.
                running.outcomes.clear();
                if let Arrival::Opened(connection) = running.arrivals.pop_front()? {
                    self.say(connection, Down::End);
                }
                continue;
            };
            let view = running.views.latest();
            let news = view.applied > running.seen;
            if (!news || !view_first)
                && let Some((term, ticket, outcome)) = running.outcomes.pop_front()
            {
                if term != leader.term() {
                    continue;
                }
                return Some(Input::Outcome(ticket, outcome));
            }
            if news {
                running.seen = view.applied;
                return Some(Input::View(view));
            }
            return Some(match running.arrivals.pop_front()? {
                Arrival::Opened(connection) => {
                    running.agents.insert(connection);
                    Input::Opened(connection)
                }
                Arrival::Message(connection, message) => Input::Message(connection, message),
                Arrival::Closed(connection) => {
                    running.agents.remove(&connection);
                    Input::Closed(connection)
                }
            });
        }
    }

    fn feed(&mut self, id: u64, input: Input) {
        let now = self.leader_now(id);
        let Some(leader) = self.server(id).up.as_mut().and_then(|running| running.leader.as_mut()) else {
            return;
        };
        let term = leader.term();
        let outputs = leader.handle(input, now);
        for output in outputs {
            self.perform(id, term, output);
        }
    }

    fn perform(&mut self, id: u64, term: u64, output: Output) {
        let Some(running) = self.server(id).up.as_mut() else { return };
        match output {
            Output::Propose(ticket, command, asker) => {
                self.propose(id, term, asker.request(*command), Waiting::Leader(term, ticket));
            }
            Output::Send(connection, message) => {
                if running.agents.contains(&connection) {
                    self.say(connection, Down::Say(message));
                }
            }
            Output::Close(connection) => {
                if running.agents.remove(&connection) {
                    self.say(connection, Down::End);
                }
            }
        }
    }

    pub(crate) fn propose(&mut self, id: u64, term: u64, request: Request, waiting: Waiting) {
        let Some(reading) = self.reading(id) else { return };
        if reading.doubt == Some(Doubt::Unmeasured) {
            return self.refuse_for_now(id, waiting);
        }
        let Some(running) = self.server(id).up.as_mut() else { return };
        let class = request.class();
        let entry = request.into_envelope(&running.views.latest().state, term, reading.time);
        running.requests += 1;
        running.waiting.insert(running.requests, waiting);
        let data = entry.encode().into();
        running.member.propose(class, running.requests, term, data);
    }

    /// Refuses a proposal. A server that has just started must compare its clock before it stamps a time.
    fn refuse_for_now(&mut self, id: u64, waiting: Waiting) {
        let busy = ProposeError::Busy { retry_after_ms: 50 };
        match waiting {
            Waiting::Leader(term, ticket) => {
                let Some(running) = self.server(id).up.as_mut() else { return };
                running.outcomes.push_back((term, ticket, Err(busy.into())));
                self.plan_lead_turn(id);
            }
            Waiting::Client { request, try_number } => {
                self.answer_client(id, request, try_number, Err(busy));
            }
        }
    }

    /// Handles a request of the client. The leader takes it, and any other server names the leader.
    pub(crate) fn on_asked(&mut self, request: usize, try_number: u32, server: u64) {
        if self.network.is_cut(Site::Client, Site::Server(server)) {
            return;
        }
        let Some(running) = self.server(server).up.as_ref() else {
            return self.reply(server, request, try_number, Answer::NotLeader(None));
        };
        let status = running.member.status();
        match status.leader_ready_term {
            Some(term) => {
                let asked = self.client.request(request);
                self.propose(server, term, asked, Waiting::Client { request, try_number });
                self.settle(server);
            }
            None => {
                let hint = status.leader;
                self.reply(server, request, try_number, Answer::NotLeader(hint));
            }
        }
    }

    pub(crate) fn answer_client(
        &mut self,
        server: u64,
        request: usize,
        try_number: u32,
        result: Result<(EntryId, Arc<Applied>), ProposeError>,
    ) {
        let answer = match result {
            Ok((entry, applied)) => Answer::Applied(entry.index, Box::new(applied.reply.clone())),
            Err(ProposeError::NotLeader { leader }) => Answer::NotLeader(leader),
            Err(ProposeError::Busy { retry_after_ms }) => Answer::Busy(retry_after_ms),
            Err(ProposeError::Unknown | ProposeError::Stopped) => Answer::Unknown,
            Err(ProposeError::TooLarge { .. }) => {
                return self.fail("a request of the client is too large for the log".to_owned());
            }
        };
        self.reply(server, request, try_number, answer);
    }

    fn reply(&mut self, server: u64, request: usize, try_number: u32, answer: Answer) {
        if !self.network.is_cut(Site::Server(server), Site::Client) && !self.network.loses() {
            let at = self.now + self.network.delay();
            self.events.plan(at, Event::Answered { request, try_number, server, answer });
        }
    }

    /// What a server that does not lead answers to an agent.
    pub(crate) fn elsewhere(&mut self, id: u64) -> Box<agent::ToAgent> {
        let leader = self.server(id).up.as_ref().and_then(|running| running.member.status().leader);
        let reached = leader.filter(|leader| {
            let (here, there) = (Site::Server(id), Site::Server(*leader));
            !self.network.is_cut(here, there) && !self.network.is_cut(there, here)
        });
        let address = reached.map(crate::agent::connection::address).unwrap_or_default();
        let member = &self.server(id).up.as_ref().expect("only a server that is up is asked").member;
        Box::new(elsewhere(id, member.status(), address))
    }
}
