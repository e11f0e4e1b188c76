//! Drives the production [`Leader`] and handles client requests, as the server does, in virtual time.
//!
//! The `Leader` places tasks, fires timers and talks to agents, but does no I/O itself. It exists only while
//! its server leads a Raft term. Besides ticks, it has three kinds of input: views (snapshots of the applied
//! state), the outcomes of its proposals, and events on agent connections. A turn feeds it all pending
//! inputs, and `perform` carries out its outputs. As a fault, some of the agents' reports are proposed late.

use std::sync::Arc;

use berth_proto::agent;
use berth_raft::driver::ProposeError;
use berth_raft::entry::EntryId;
use berth_scheduler::clock::ClockSkew;
use berth_scheduler::leader::{
    Config, ConnectionId, Input, Leader, Now, Output, ProposalId, redirect_to_leader,
};
use berth_scheduler::notifier::InFlight;
use berth_scheduler::raft_log::Request;
use berth_types::command::Command;
use berth_types::command::reply::Applied;
use berth_types::time::Millis;

use crate::agent::connection::Down;
use crate::client::Response;
use crate::runtime::events::{Event, Generation};
use crate::runtime::network::Endpoint;
use crate::server::quorum::Quorum;
use crate::server::{CLUSTER, Waiter};
use crate::simulation::Simulation;

/// A report that the leader has decided to propose, but that has not reached the log yet.
#[derive(Debug)]
pub(crate) struct LateReport {
    due: u64,
    term: u64,
    ticket: ProposalId,
    request: Request,
}

/// An event on an agent connection.
#[derive(Debug)]
pub(crate) enum AgentEvent {
    Opened(ConnectionId),
    Message(ConnectionId, Box<agent::FromAgent>),
    Closed(ConnectionId),
}

impl Simulation {
    pub(crate) fn schedule_leader_turn(&mut self, id: u64) {
        let at = self.now + self.faults.short_delay(1);
        let server = self.server(id);
        let generation = server.generation;
        let Some(running) = server.up.as_mut() else { return };
        if running.turning {
            return;
        }

        running.turning = true;
        self.events.schedule(at, Event::LeaderTurn { server: id, generation });
    }

    /// Creates the leader once the first entry of its term is applied, and drops it when the term ends.
    ///
    /// `ready` is the term in which this server is ready to lead, or `None` if it is not.
    pub(crate) fn update_leadership(&mut self, id: u64, ready: Option<u64>) {
        let now = self.leader_now(id);
        let idle_heartbeat_above_nodes = if self.options.idle_heartbeats { 0 } else { usize::MAX };
        let config = Config { idle_heartbeat_above_nodes, ..Config::default() };
        let quorum = if self.options.has_severe_faults() { Quorum::Unconfirmed } else { Quorum::Confirmed };
        let Some(running) = self.server(id).up.as_mut() else { return };
        if running.leader.as_ref().map(Leader::term) == ready {
            return;
        }

        running.leader = None;
        running.quorum = quorum;
        running.deliveries = InFlight::default();
        let old_connections: Vec<ConnectionId> = std::mem::take(&mut running.agents).into_iter().collect();

        if let Some(term) = ready {
            let view = running.views.latest();
            running.seen = view.applied;
            running.leader = Some(Leader::new(config, CLUSTER, term, view, now));
            self.leader_since = self.now;
            self.counts.slow_elections += u64::from(self.faults.slow_fsync_ms(self.now).is_some());
        }

        // Sessions do not outlive a term, so the agents must connect again.
        for connection in old_connections {
            self.send_to_agent(connection, Down::End);
        }
        self.schedule_leader_turn(id);
    }

    pub(crate) fn leader_now(&mut self, id: u64) -> Now {
        let at = self.now;
        let reading = self.reading(id);
        let cluster_time = self.cluster_time(id);
        let server = self.server(id);
        let time = reading.map_or(server.wall(at), |reading| reading.time);

        Now {
            time,
            lead: cluster_time.unwrap_or(time).since(time),
            monotonic: Millis(server.monotonic(at)),
            schedules_suspended: reading.is_some_and(|reading| reading.skew == Some(ClockSkew::Unmeasured)),
        }
    }

    pub(crate) fn leader_tick(&mut self, id: u64) {
        let now = self.now;
        let Some(running) = self.server(id).up.as_mut() else { return };
        let due: Vec<_> = running.late_reports.extract_if(.., |report| report.due <= now).collect();
        for LateReport { term, ticket, request, .. } in due {
            self.propose(id, term, request, Waiter::Leader(term, ticket));
        }

        if self.check_quorum(id) {
            self.feed(id, Input::Tick);
        }
    }

    pub(crate) fn on_leader_turn(&mut self, id: u64, generation: Generation) {
        let Some(running) = self.running(id, generation) else { return };
        running.turning = false;

        while self.check_quorum(id)
            && let Some(input) = self.next_input(id)
        {
            self.feed(id, input);
        }
        self.drive(id);
    }

    /// Returns the leader's next input. Outcomes and views arrive on separate channels, so either may come
    /// first.
    fn next_input(&mut self, id: u64) -> Option<Input> {
        let view_first = self.faults.view_first();
        loop {
            let running = self.server(id).up.as_mut()?;
            let Some(leader) = running.leader.as_ref() else {
                // This server is not the leader, so the agent must connect to another one.
                running.outcomes.clear();
                if let AgentEvent::Opened(connection) = running.agent_events.pop_front()? {
                    self.send_to_agent(connection, Down::End);
                }
                continue;
            };

            let view = running.views.latest();
            let has_new_view = view.applied > running.seen;
            let outcome_first = !has_new_view || !view_first;
            if outcome_first && let Some((term, ticket, outcome)) = running.outcomes.pop_front() {
                if term != leader.term() {
                    continue;
                }
                return Some(Input::Outcome(ticket, outcome));
            }

            if has_new_view {
                running.seen = view.applied;
                return Some(Input::View(view));
            }

            return Some(match running.agent_events.pop_front()? {
                AgentEvent::Opened(connection) => {
                    running.agents.insert(connection);
                    Input::Opened(connection)
                }
                AgentEvent::Message(connection, message) => Input::Message(connection, message),
                AgentEvent::Closed(connection) => {
                    running.agents.remove(&connection);
                    Input::Closed(connection)
                }
            });
        }
    }

    /// Passes an input to the leader on this server, if there is one, and executes its outputs.
    pub(super) fn feed(&mut self, id: u64, input: Input) {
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
                let is_report = matches!(*command, Command::Report(_));
                let request = asker.request(*command);
                if is_report
                    && !self.quiet
                    && let Some(delay) = self.faults.report_delay(&self.options)
                {
                    let report = LateReport { due: self.now + delay, term, ticket, request };
                    let running = self.server(id).up.as_mut().expect("the server is running");
                    running.late_reports.push(report);
                } else {
                    self.propose(id, term, request, Waiter::Leader(term, ticket));
                }
            }
            Output::Send(connection, message) => {
                if running.agents.contains(&connection) {
                    self.send_to_agent(connection, Down::Message(message));
                }
            }
            Output::Close(connection) => {
                if running.agents.remove(&connection) {
                    self.send_to_agent(connection, Down::End);
                }
            }
        }
    }

    /// Timestamps a request and proposes it to Raft in `term`. `waiting` says who gets the outcome.
    pub(crate) fn propose(&mut self, id: u64, term: u64, request: Request, waiting: Waiter) {
        let reading = self.reading(id);
        let Some(time) = self.cluster_time(id) else { return };
        let Some(reading) = reading else { return };
        if reading.skew == Some(ClockSkew::Unmeasured) {
            return self.reject_as_busy(id, waiting);
        }
        let Some(running) = self.server(id).up.as_mut() else { return };
        let class = request.priority();
        let entry = request.into_envelope(&running.views.latest().state, term, time);

        running.requests += 1;
        running.waiting.insert(running.requests, waiting);
        let data = entry.encode().into();
        running.member.propose(class, running.requests, term, data);
    }

    /// Rejects a proposal with a `Busy` error. This happens on a server that has just started, because it
    /// must check its clock against its peers before it can timestamp entries.
    fn reject_as_busy(&mut self, id: u64, waiting: Waiter) {
        let busy = ProposeError::Busy { retry_after_ms: 50 };
        match waiting {
            Waiter::Leader(term, ticket) => {
                let Some(running) = self.server(id).up.as_mut() else { return };
                running.outcomes.push_back((term, ticket, Err(busy.into())));
                self.schedule_leader_turn(id);
            }
            Waiter::Notifier(notification) => {
                let Some(running) = self.server(id).up.as_mut() else { return };
                running.deliveries.finish(notification);
            }
            Waiter::Instance(call) => self.on_lock_written(call, None),
            Waiter::Client { request, attempt } => {
                self.respond_to_client(id, request, attempt, Err(busy));
            }
        }
    }

    /// Handles a client request. The leader proposes it, and other servers redirect to the leader.
    pub(crate) fn on_request(&mut self, request: usize, attempt: u32, server: u64) {
        if self.network.is_partitioned(Endpoint::Client, Endpoint::Server(server))
            || self.client.is_abandoned(request)
        {
            return;
        }
        let Some(running) = self.server(server).up.as_ref() else {
            return self.reply(server, request, attempt, Response::NotLeader(None));
        };

        let status = running.member.status();
        match status.leader_ready_term {
            Some(term) => {
                let proposal = self.client.request(request);
                self.propose(server, term, proposal, Waiter::Client { request, attempt });
                self.drive(server);
            }
            None => {
                let leader = status.leader;
                let hint = leader.and_then(|member| self.host_of(member));
                self.reply(server, request, attempt, Response::NotLeader(hint));
            }
        }
    }

    pub(crate) fn respond_to_client(
        &mut self,
        server: u64,
        request: usize,
        attempt: u32,
        result: Result<(EntryId, Arc<Applied>), ProposeError>,
    ) {
        let response = match result {
            Ok((entry, applied)) => Response::Applied(entry.index, Box::new(applied.reply.clone())),
            Err(ProposeError::NotLeader { leader }) => {
                Response::NotLeader(leader.and_then(|member| self.host_of(member)))
            }
            Err(ProposeError::Busy { retry_after_ms }) => Response::Busy(retry_after_ms),
            Err(ProposeError::Unknown | ProposeError::Stopped) => Response::Unknown,
            Err(ProposeError::TooLarge { .. }) => {
                return self.fail("a client request is too large for the log".to_owned());
            }
        };
        self.reply(server, request, attempt, response);
    }

    fn reply(&mut self, server: u64, request: usize, attempt: u32, response: Response) {
        if !self.network.is_partitioned(Endpoint::Server(server), Endpoint::Client)
            && !self.network.drops_message()
        {
            let at = self.now + self.network.delay();
            self.events.schedule(at, Event::Response { request, attempt, server, response });
        }
    }

    /// Returns the redirect that a follower sends to an agent.
    pub(crate) fn redirect(&mut self, id: u64) -> Box<agent::ToAgent> {
        let leader = self.server(id).up.as_ref().and_then(|running| running.member.status().leader);
        let reached = leader.and_then(|member| self.host_of(member)).filter(|leader| {
            let here = Endpoint::Server(id);
            let there = Endpoint::Server(*leader);
            !self.network.is_partitioned(here, there) && !self.network.is_partitioned(there, here)
        });
        let address = reached.map(crate::agent::connection::address).unwrap_or_default();

        let member_id = self.server(id).member_id;
        let member = &self.server(id).up.as_ref().expect("the server is running").member;
        Box::new(redirect_to_leader(member_id, member.status(), address))
    }
}
