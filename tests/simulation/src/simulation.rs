//! The event loop of the deterministic simulation.
//!
//! Servers, agents and users run on one thread. The loop takes the earliest event from a queue, jumps to its
//! time and handles it, so a seed always produces the same execution. A simulation has three phases:
//!
//! 1. Chaos: the users send requests while faults are injected.
//! 2. Quiet: the faults are healed and the workload winds down. The cluster must become idle within
//!    `quiet_max`.
//! 3. The final state is checked.
//!
//! Invariants are checked throughout, and the first violation ends the simulation. The handlers of most
//! events are methods of `Simulation` in the module of their component.

use std::time::Duration;

use berth_types::command::reply::Reply;

use crate::Report;
use crate::agent::connection::Connection;
use crate::agent::{AGENTS, Agent};
use crate::checks::history::History;
use crate::checks::machine::SharedHistory;
use crate::client::Client;
use crate::client::pipelines::Pipelines;
use crate::client::services::Phase;
use crate::counts::Counts;
use crate::faults::{FAULTS, Fault, Faults, SEVERE_FAULTS};
use crate::locks::{LockEvent, Locks};
use crate::options::{Options, Scenario};
use crate::outages::Outage;
use crate::restore::Recovery;
use crate::runtime::events::{Event, EventQueue, Trace};
use crate::runtime::network::Network;
use crate::server::Server;
use crate::server::notifier::Receiver;
use crate::sites::Sites;

/// The wall clock time at which a simulation starts, in milliseconds since the Unix epoch: 30 seconds before
/// DST ends in Europe and an hour repeats.
pub(crate) const EPOCH: u64 = 1_792_889_970_000;
/// The interval between checks for completion.
const CHECK_INTERVAL_MS: u64 = 500;
/// The interval between the operator's turns.
const OPERATOR_INTERVAL_MS: u64 = 250;
/// How long schedules keep firing after the faults are healed.
const SCHEDULES_STOP_AFTER_MS: u64 = 6_000;
/// Maximum time to elect a leader after the faults are healed. This allows for one election timeout at its
/// maximum backoff.
const ELECTION_MAX_MS: u64 = 22_000;
/// Time that a new leader has to run or skip overdue scheduled times.
const CATCH_UP_MS: u64 = 3_000;

/// A simulated cluster with its users and faults.
#[derive(Debug)]
pub struct Simulation {
    pub(crate) options: Options,
    /// Simulated milliseconds since the start.
    pub(crate) now: u64,
    pub(crate) events: EventQueue,
    pub(crate) network: Network,
    pub(crate) faults: Faults,
    pub(crate) servers: Vec<Server>,
    pub(crate) agents: Vec<Agent>,
    pub(crate) connections: Vec<Connection>,
    pub(crate) client: Client,
    pub(crate) locks: Locks,
    pub(crate) sites: Sites,
    pub(crate) pipelines: Pipelines,
    pub(crate) recovery: Recovery,
    pub(crate) receiver: Receiver,
    /// The end of the chaos phase.
    pub(crate) chaos_until: u64,
    /// No server restarts before this time.
    pub(crate) outage_until: u64,
    pub(crate) history: SharedHistory,
    pub(crate) trace: Trace,
    pub(crate) counts: Counts,
    /// The time at which the last wrong clock was corrected.
    pub(crate) clock_corrected_at: Option<u64>,
    /// The time at which the latest leader was elected.
    pub(crate) leader_since: u64,
    /// Whether the chaos phase has ended.
    pub(crate) quiet: bool,
    pub(crate) verbose: bool,
    schedules_stopped: bool,
    failure: Option<String>,
}

impl Simulation {
    /// Creates a cluster that has not processed any events.
    pub fn new(options: Options) -> Simulation {
        let mut faults = Faults::new(&options);
        let skew = options.skew_max;
        let servers =
            (1..=options.servers()).map(|id| Server::new(id, &options, faults.skew(skew))).collect();
        let agents = (0..AGENTS).map(|number| Agent::new(number, options.seed, faults.skew(skew))).collect();

        Simulation {
            now: 0,
            events: EventQueue::default(),
            network: Network::new(&options),
            faults,
            servers,
            agents,
            connections: Vec::new(),
            client: Client::new(&options),
            locks: Locks::new(options.seed),
            sites: Sites::new(&options),
            pipelines: Pipelines::new(&options),
            recovery: Recovery::new(&options),
            receiver: Receiver::new(options.seed),
            chaos_until: options.seconds * 1_000,
            outage_until: 0,
            history: SharedHistory::new(History::new(&options)),
            trace: Trace::new(),
            counts: Counts::default(),
            clock_corrected_at: None,
            leader_since: 0,
            quiet: false,
            verbose: options.verbose,
            schedules_stopped: false,
            failure: None,
            options,
        }
    }

    /// Returns a handle to the history, which remains usable if the simulation panics.
    pub(crate) fn history(&self) -> SharedHistory {
        self.history.clone()
    }

    /// Runs to completion. On a violation, returns its time and description.
    pub(crate) fn run(mut self) -> Result<Report, (u64, String)> {
        self.start_processes();
        self.schedule_chaos();

        while let Some((at, event)) = self.events.next() {
            self.now = at;
            self.history.lock().set_now(at);
            self.handle(event);

            let violation = self.history.lock().take_violation();
            if let Some(message) = violation.or_else(|| self.failure.take()) {
                return Err((at, self.with_context(&message)));
            }
            if self.quiet && self.is_finished() {
                break;
            }
        }

        self.check_final_state().map_err(|message| (self.now, self.with_context(&message)))?;

        let counts = self.all_counts();
        self.trace.record(&[counts.entries, counts.attempts, self.now]);
        let commands = self.history.lock().commands.clone();
        Ok(Report { counts, commands, trace: self.trace.hash(), simulated_ms: self.now })
    }

    /// Starts the servers, the agents and the simulated users.
    fn start_processes(&mut self) {
        for id in 1..=self.options.servers() {
            self.start_server(id);
        }
        self.events.schedule(0, Event::Formation);
        for agent in 0..AGENTS {
            self.start_agent(agent);
        }

        self.start_client();
        if self.options.services {
            self.events.schedule(0, Event::Locks(LockEvent::Tick));
        }
        if self.options.standby_site {
            self.events.schedule(0, Event::Sites);
        }
    }

    /// Schedules the end of the chaos phase, and the first fault of each kind that the scenario has.
    fn schedule_chaos(&mut self) {
        self.events.schedule(self.chaos_until, Event::Quiet);

        for fault in FAULTS {
            self.schedule_fault(fault);
        }
        if self.options.services {
            self.schedule_fault(Fault::HealthChange);
        }
        if matches!(self.options.scenario, Scenario::Any | Scenario::Services | Scenario::Outages) {
            self.schedule_fault(Fault::Shutdown);
        }
        if matches!(self.options.scenario, Scenario::Outages | Scenario::Blackouts) {
            self.events.schedule(0, Event::Outage(Outage::Prepare));
        }

        if self.options.has_severe_faults() {
            self.events.schedule(0, Event::Operator);
            for fault in SEVERE_FAULTS {
                self.schedule_fault(fault);
            }
        }
    }

    /// Adds the restore and the clock resets to a violation, because they change what to expect.
    fn with_context(&self, message: &str) -> String {
        let header = self.history.lock().latest().tables().header;
        format!("{message}\n  started at {EPOCH}, {:?}, restore: {:?}", header.clock, header.restore)
    }

    /// Records a violation. Only the first one is reported.
    pub(crate) fn fail(&mut self, message: String) {
        self.failure.get_or_insert(message);
    }

    fn handle(&mut self, event: Event) {
        // A paused process handles the event later.
        let server_resumes_at = event.server().map_or(0, |id| self.server(id).paused_until);
        let agent_resumes_at = event.agent().map_or(0, |agent| self.agents[agent].paused_until);
        let resumes_at = server_resumes_at.max(agent_resumes_at);
        if resumes_at > self.now {
            return self.events.schedule(resumes_at, event);
        }

        self.trace.record(&[self.now, event.trace_code()]);
        for running in self.servers.iter_mut().flat_map(|server| &mut server.up) {
            running.member.set_time(Duration::from_millis(self.now));
        }

        match event {
            Event::RaftTick { server, generation } => self.on_raft_tick(server, generation),
            Event::LeaderTick { server, generation } => self.on_leader_tick(server, generation),
            Event::LeaderTurn { server, generation } => self.on_leader_turn(server, generation),
            Event::BatchDeadline { server, generation } => {
                if self.running(server, generation).is_some() {
                    self.drive(server);
                }
            }
            Event::Written { server, generation } => self.on_written(server, generation),
            Event::Apply { server, generation } => self.on_apply(server, generation),
            Event::Build { server, generation } => self.on_build(server, generation),
            Event::Fetch { server, generation } => self.on_fetch(server, generation),
            Event::ClockPoll { server, generation } => self.on_clock_poll(server, generation),
            Event::ClockResponse { server, generation, peer, sent, wall } => {
                self.on_clock_response(server, generation, peer, sent, wall);
            }
            Event::ClockCorrected { server } => self.correct_clock(server),
            Event::Raft { from, to, generation, message } => self.on_raft(from, to, generation, *message),
            Event::RestartServer { .. } if self.now < self.outage_until => {
                self.events.schedule(self.outage_until, event)
            }
            Event::RestartServer { server, generation } => {
                if self.server(server).generation == generation && self.server(server).up.is_none() {
                    self.start_server(server);
                }
            }
            Event::CrashServer { server, generation } => self.on_crash_server(server, generation),
            Event::Dialed { agent, generation, session, server } => {
                self.on_dialed(agent, generation, session, server)
            }
            Event::Up(connection) => self.on_up(connection),
            Event::Down(connection) => self.on_down(connection),
            Event::AgentTick { agent, generation } => self.on_agent_tick(agent, generation),
            Event::AgentEvents { agent, generation } => self.on_agent_events(agent, generation),
            Event::Performed { agent, generation } => self.on_performed(agent, generation),
            Event::WorkEnds { agent } => self.on_work_ends(agent),
            Event::RestartAgent { agent, generation } => {
                if self.agents[agent].generation == generation && self.agents[agent].up.is_none() {
                    self.start_agent(agent);
                }
            }
            Event::NextRequest => self.on_next_request(),
            Event::SendRequest { request, attempt, server } => {
                self.on_send_request(request, attempt, server);
            }
            Event::Request { request, attempt, server } => self.on_request(request, attempt, server),
            Event::Response { request, attempt, server, response } => {
                if let crate::client::Response::Applied(index, _) = &response {
                    self.trace.record(&[*index]);
                }
                self.on_response(request, attempt, server, response);
            }
            Event::RequestTimeout { request, attempt } => self.on_request_timeout(request, attempt),
            Event::Locks(event) => self.on_lock_event(event),
            Event::Fault(fault) => self.on_fault(fault),
            Event::Outage(step) => self.on_outage(step),
            Event::Shutdown(shutdown) => self.poll_shutdown(shutdown),
            Event::Formation => self.form_cluster(),
            Event::Sites => self.on_sites_tick(),
            Event::Heal(partition) => self.network.heal(partition),
            Event::Operator => {
                self.events.schedule(self.now + OPERATOR_INTERVAL_MS, Event::Operator);
                self.replace_members();
                self.advance_recovery();
            }
            Event::Quiet => self.on_quiet(),
            Event::CheckIdle => self.on_check_idle(),
        }
    }

    /// Ends the chaos phase, or extends it if the faults have delayed a part of the scenario.
    fn on_quiet(&mut self) {
        if self.pipelines.has_tried_everything() && self.recovery.is_over() {
            self.heal_faults();
            self.finish_client();
            self.events.schedule(self.now + SCHEDULES_STOP_AFTER_MS, Event::CheckIdle);
        } else if self.now > self.options.seconds * 1_000 + self.options.quiet_max {
            self.fail(format!("the scenario is stuck, and {}", self.describe_pending_work()));
        } else {
            self.chaos_until += CHECK_INTERVAL_MS;
            self.events.schedule(self.chaos_until, Event::Quiet);
        }
    }

    /// Winds the workload down after the chaos phase, and fails if that takes too long.
    fn on_check_idle(&mut self) {
        if !self.schedules_stopped {
            // Schedules are checked and stopped only once a leader has had time to handle the overdue ones.
            let has_leader = self.servers.iter().flat_map(|server| &server.up).any(|up| up.leader.is_some());
            let is_catching_up = self.now < self.leader_since + CATCH_UP_MS;
            if !has_leader || is_catching_up {
                if self.now > self.chaos_until + ELECTION_MAX_MS + CATCH_UP_MS {
                    return self.fail("no stable leader after the faults were healed".to_owned());
                }
                return self.events.schedule(self.now + CHECK_INTERVAL_MS, Event::CheckIdle);
            }

            self.schedules_stopped = true;
            self.check_due_fires_decided();
            self.stop_schedules();
        }

        self.remove_dead_hosts();
        self.wind_down_services();
        self.wind_down_pipelines();
        self.replace_tenant();
        self.readmit_nodes();

        if self.now > self.chaos_until + self.options.quiet_max {
            let message = self.describe_pending_work();
            return self.fail(message);
        }
        self.events.schedule(self.now + CHECK_INTERVAL_MS, Event::CheckIdle);
    }

    fn is_finished(&self) -> bool {
        self.schedules_stopped
            && self.client.services == Phase::Absent
            && self.pipelines.is_finished
            && self.client.is_idle()
            && self.are_sites_settled()
            && self.are_erasures_complete()
            && self.is_idle()
    }

    fn all_counts(&self) -> Counts {
        let mut counts = self.counts;
        counts += self.history.lock().counts();
        counts.thaws = self.agents.iter().map(|agent| agent.world.thaws()).sum();

        for process in self.agents.iter().filter_map(|agent| agent.up.as_ref()) {
            let metrics = process.supervisor.stats();
            counts.sessions += metrics.sessions;
            counts.fenced += metrics.rejected;
        }
        counts
    }

    pub(crate) fn is_rejected(reply: &Reply) -> bool {
        matches!(reply, Reply::Rejected(_))
    }
}
