//! Drives a [`Leader`] while this server is the Raft leader.
//!
//! `Leader` holds the scheduling logic and performs no I/O. The runner creates one per term, feeds it new
//! states (*views*), ticks and agent messages, and carries out the proposals and messages that it returns.
//!
//! A *stall* is a long gap between two inputs, as when the process was paused. Another leader may have been
//! elected meanwhile, and acknowledging heartbeats would then let agents keep running work that is being
//! rescheduled. After a stall, the `Leader` therefore gets no input until a quorum has confirmed its
//! leadership (`docs/design/replication.md#node-leases`).

pub(crate) mod addresses;
mod connections;
mod failures;
pub mod renewals;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_daemon::metrics::Registry;
use berth_daemon::tasks::Tasks;
use berth_proto::agent::{self, ServerAddress};
use berth_raft::entry::EntryId;
use berth_types::command::Command;
use berth_types::command::reply::Applied;
use berth_types::id::ClusterId;
use berth_types::time::Millis;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{Config, ConnectionId, Input, Leader, NotApplied, Now, Output, ProposalId};
use crate::clock::ClockSkew;
use crate::raft_log::{Log, Request};
use connections::{ConnectionEvent, Outbox};
use failures::FailureCounters;
use renewals::{Renewal, Renewals};

pub use connections::{Batch, Connection, Connections, MessageSender};

const TICK: Duration = Duration::from_millis(100);
/// Maximum number of additional agent events to handle before polling other inputs.
const EVENT_BATCH_MAX: usize = 64;

/// Runs a leader whenever this member is elected.
#[derive(Debug)]
pub struct Runner {
    config: Config,
    cluster: ClusterId,
    log: Log,
    tasks: Tasks,
    events: mpsc::Receiver<ConnectionEvent>,
    /// Requests to renew the sessions with which service instances hold locks.
    renewals: mpsc::Receiver<Renewal>,
    /// Agent connection events received after this member was elected but before its [`Leader`] was created.
    early: Vec<ConnectionEvent>,
    agents: BTreeMap<ConnectionId, Outbox>,
    /// The client addresses of all servers.
    servers: watch::Receiver<Vec<ServerAddress>>,
    started: Instant,
    failures: FailureCounters,
}

/// The outcome of a proposal.
type Outcome = (ProposalId, Result<(EntryId, Arc<Applied>), NotApplied>);
/// The proposals in flight: one per leader task, plus agent reports. They must enter the log in order,
/// because applying an agent's report assumes that its earlier reports were applied.
type Proposals = FuturesUnordered<BoxFuture<'static, Outcome>>;

/// The term has ended, or the server is stopping.
#[derive(Debug)]
struct LeadershipEnded;

impl Runner {
    /// Creates the runner, and the [`Connections`] and [`Renewals`] through which nodes reach it.
    pub fn new(
        config: Config,
        registry: &Registry,
        log: Log,
        servers: watch::Receiver<Vec<ServerAddress>>,
        tasks: Tasks,
    ) -> (Runner, Connections, Renewals) {
        let (connections, events) = Connections::new();
        let (renewal_sender, renewals) = Renewals::new(log.clone());

        let runner = Runner {
            config,
            cluster: ClusterId(log.node().identity().cluster.0),
            log,
            tasks,
            events,
            renewals,
            early: Vec::new(),
            agents: BTreeMap::new(),
            servers,
            started: Instant::now(),
            failures: FailureCounters::new(registry),
        };
        (runner, connections, renewal_sender)
    }

    /// Runs until the server stops.
    pub async fn run(mut self) {
        let stop = self.tasks.token();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                term = wait_for_leadership(&self.log) => self.lead(term).await,
                // Dropping a renewal fails it.
                Some(_) = self.renewals.recv() => {}
                event = self.events.recv() => match event {
                    // This member was just elected. Hold the event until the `Leader` has been created.
                    Some(event) if self.log.is_leader() => self.early.push(event),
                    // Not the leader. Dropping the events closes their connections, and the agents try
                    // another server.
                    Some(_) => self.early.clear(),
                    None => return,
                },
            }
        }
    }

    /// Runs the leader for one term.
    async fn lead(&mut self, term: u64) {
        tracing::info!(term, "became the leader");
        let Err(LeadershipEnded) = self.drive_leader(term).await;

        // Disconnect the agents, so that they find the new leader.
        self.early.clear();
        self.agents.clear();
        tracing::info!(term, "no longer the leader");
    }

    async fn drive_leader(&mut self, term: u64) -> Result<Infallible, LeadershipEnded> {
        self.log.init_feature_level(term).await;
        self.log.init_identity(term).await;

        // Stalls are detected as gaps between inputs, which misses one between the election and the first
        // input. Confirm the leadership as if there had been one.
        let now = self.confirm_leadership(term).await?;

        let mut views = self.log.views();
        self.failures.skip_to(&views.latest());
        let mut leader = Leader::new(self.config, self.cluster, term, views.latest(), now);

        let mut proposals = Proposals::new();
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut ended = pin!(self.wait_for_end(term));

        // Tell the new leader what happened before it existed: the servers' addresses, and the agents that connected.
        self.servers.mark_changed();
        for event in std::mem::take(&mut self.early) {
            let input = self.admit(event);
            self.dispatch(&mut leader, input, &mut proposals).await?;
        }

        loop {
            // Not `biased`, so that a flood of views cannot starve agent messages and ticks.
            let input = tokio::select! {
                () = &mut ended => break,
                Some((ticket, outcome)) = proposals.next() => Input::Outcome(ticket, outcome),
                view = views.changed() => match view {
                    Some(view) => {
                        self.failures.observe(&view);
                        Input::View(view)
                    }
                    None => break,
                },
                event = self.events.recv() => match event {
                    // Handle a batch of events at once, because one `select!` iteration costs more than
                    // handling a typical message.
                    Some(event) => {
                        let input = self.admit(event);
                        self.dispatch(&mut leader, input, &mut proposals).await?;
                        self.drain_events(EVENT_BATCH_MAX, &mut leader, &mut proposals).await?;
                        continue;
                    }
                    None => break,
                },
                Some(Renewal { term: confirmed, job, session, renewed }) = self.renewals.recv() => {
                    // The sender had a quorum confirm the leader of that term. A renewal for another term is
                    // dropped, which fails it.
                    if confirmed == term {
                        let is_alive = leader.renew_session(&views.latest().state, job, session, self.now());
                        // The sender may have timed out.
                        let _ = renewed.send(is_alive);
                    }
                    continue;
                }
                // The sender is dropped only at shutdown.
                Ok(()) = self.servers.changed() => Input::Servers(self.servers.borrow_and_update().clone()),
                _ = tick.tick() => {
                    // Handle all queued heartbeats first, so that the server's own lag does not cause leases
                    // to expire.
                    self.drain_events(self.events.len(), &mut leader, &mut proposals).await?;
                    Input::Tick
                }
            };
            self.dispatch(&mut leader, input, &mut proposals).await?;
        }

        Err(LeadershipEnded)
    }

    /// Waits until `term` ends or the server stops.
    fn wait_for_end(&self, term: u64) -> impl Future<Output = ()> + use<> {
        let stop = self.tasks.token();
        let mut status = self.log.node().status();
        async move {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = status.wait_for(|status| status.leader_ready_term != Some(term)) => {}
            }
        }
    }

    /// Waits until a quorum confirms that this member is still the leader in `term`. Returns a time at which
    /// that confirmation was recent.
    async fn confirm_leadership(&self, term: u64) -> Result<Now, LeadershipEnded> {
        let rounds = async {
            loop {
                let started = self.now();
                if let Err(error) = self.log.node().confirm_leadership(term).await {
                    tracing::warn!(term, %error, "cannot confirm leadership with a quorum; retrying");
                    sleep(TICK).await;
                    continue;
                }

                // If the process stalled during the round, the responses may predate that stall.
                let now = self.now();
                if !self.config.is_stall(started.monotonic, now.monotonic) {
                    return now;
                }
                tracing::warn!(term, "discarding a leadership confirmation that took too long; retrying");
            }
        };

        tokio::select! {
            biased;
            () = self.wait_for_end(term) => Err(LeadershipEnded),
            now = rounds => Ok(now),
        }
    }

    /// Passes up to `limit` queued agent events to the leader.
    async fn drain_events(
        &mut self,
        limit: usize,
        leader: &mut Leader,
        proposals: &mut Proposals,
    ) -> Result<(), LeadershipEnded> {
        for _ in 0..limit {
            let Ok(event) = self.events.try_recv() else { break };
            let input = self.admit(event);
            self.dispatch(leader, input, proposals).await?;
        }
        Ok(())
    }

    /// Passes an input to the leader and executes its outputs. After a stall, this first waits for a quorum.
    /// The leader sees that wait as part of the stall, and extends the node leases by both.
    async fn dispatch(
        &mut self,
        leader: &mut Leader,
        input: Input,
        proposals: &mut Proposals,
    ) -> Result<(), LeadershipEnded> {
        let mut now = self.now();
        if leader.was_stalled(now) {
            now = self.confirm_leadership(leader.term()).await?;
        }

        let outputs = leader.handle(input, now);
        self.perform(leader.term(), outputs, proposals);
        Ok(())
    }

    /// Converts a connection's event to an input, and keeps track of the open connections.
    fn admit(&mut self, event: ConnectionEvent) -> Input {
        match event {
            ConnectionEvent::Opened(id, sender) => {
                self.agents.insert(id, sender);
                Input::Opened(id)
            }
            ConnectionEvent::Message(id, message, _room) => Input::Message(id, message),
            ConnectionEvent::Closed(id) => {
                self.agents.remove(&id);
                Input::Closed(id)
            }
        }
    }

    /// Executes the leader's outputs. The messages to each agent are sent as one batch.
    fn perform(&mut self, term: u64, outputs: Vec<Output>, proposals: &mut Proposals) {
        let mut batches: BTreeMap<ConnectionId, Vec<agent::ToAgent>> = BTreeMap::new();
        for output in outputs {
            match output {
                Output::Propose(ticket, command, proposer) => {
                    proposals.push(self.propose(term, ticket, proposer.request(*command)));
                }
                Output::Send(id, message) => batches.entry(id).or_default().push(*message),
                Output::Close(id) => {
                    if let Some(batch) = batches.remove(&id) {
                        self.send(id, batch);
                    }
                    self.agents.remove(&id);
                }
            }
        }

        for (id, batch) in batches {
            self.send(id, batch);
        }
    }

    fn send(&mut self, id: ConnectionId, batch: Vec<agent::ToAgent>) {
        let Some(agent) = self.agents.get(&id) else { return };
        if agent.push(batch) {
            return;
        }

        // A closed connection is routine and is not logged.
        if !agent.is_closed() {
            tracing::warn!(connection = id.0, "closing the connection to an agent that is not reading");
        }
        self.agents.remove(&id);
    }

    fn propose(&self, term: u64, ticket: ProposalId, request: Request) -> BoxFuture<'static, Outcome> {
        let log = self.log.clone();
        Box::pin(async move {
            let outcome = log.propose(term, request).await.map_err(NotApplied::from);
            (ticket, outcome)
        })
    }

    fn now(&self) -> Now {
        let monotonic = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let reading = self.log.time();
        let schedules_suspended = reading.skew == Some(ClockSkew::Unmeasured);
        let lead = self.log.clocks().lead(&self.log.latest().state);

        Now { time: reading.time, lead, monotonic: Millis(monotonic), schedules_suspended }
    }
}

/// Runs `work` in each term in which this member is the leader. The future is dropped when the term ends, and
/// the next leader starts over.
pub(crate) async fn run_while_leader<F: Future>(log: &Log, work: impl Fn(u64) -> F) {
    loop {
        let term = wait_for_leadership(log).await;
        let mut status = log.node().status();
        tokio::select! {
            _ = status.wait_for(|status| status.leader_ready_term != Some(term)) => {}
            _ = work(term) => {}
        }
    }
}

/// Proposes a leader command without retrying, and waits until a view includes it. Returns `false` if the
/// proposal fails.
pub(crate) async fn propose_once(log: &Log, term: u64, command: Command) -> bool {
    let Ok((entry, _)) = log.propose(term, Request::from_leader(command)).await else { return false };
    log.views().at_least(entry.index).await;
    true
}

/// Waits until this member is the leader and has applied the first entry of its term. Returns the term.
async fn wait_for_leadership(log: &Log) -> u64 {
    let mut status = log.node().status();
    loop {
        let ready = status.wait_for(|status| status.leader_ready_term.is_some()).await;
        match ready.ok().and_then(|status| status.leader_ready_term) {
            Some(term) => return term,
            // The Raft node has stopped, so the server is about to shut down.
            None => std::future::pending().await,
        }
    }
}
