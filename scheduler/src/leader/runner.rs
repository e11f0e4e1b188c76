//! Drives a [`Leader`] while this member leads: feeds it views, time and agent messages, and executes its outputs.

pub(crate) mod addresses;
mod connections;
mod failures;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_daemon::metrics::Registry;
use berth_daemon::tasks::Tasks;
use berth_proto::agent;
use berth_raft::entry::EntryId;
use berth_types::command::Command;
use berth_types::command::reply::Applied;
use berth_types::id::ClusterId;
use berth_types::time::Millis;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};

use super::{Config, ConnectionId, Input, Leader, NotApplied, Now, Output, Ticket};
use crate::raft_log::{Log, Request};
use connections::Arrival;
use failures::FailureCounters;

pub use connections::{Connection, Connections, Speaker};

/// The interval between two ticks of the leader.
const TICK: Duration = Duration::from_millis(100);
/// So many more messages of agents are handled before the other inputs have their turn.
const ARRIVALS_AT_ONCE: usize = 64;

/// Runs a leader whenever this member is elected.
#[derive(Debug)]
pub struct Runner {
    config: Config,
    cluster: ClusterId,
    log: Log,
    tasks: Tasks,
    arrivals: mpsc::Receiver<Arrival>,
    /// Arrivals between the election and the start of the leader.
    early: Vec<Arrival>,
    agents: BTreeMap<ConnectionId, mpsc::Sender<agent::ToAgent>>,
    /// The addresses of all servers for clients and agents.
    servers: watch::Receiver<Vec<String>>,
    started: Instant,
    failures: FailureCounters,
}

/// The outcome of a proposal.
type Outcome = (Ticket, Result<(EntryId, Arc<Applied>), NotApplied>);
/// The proposals in progress: one for each leader task, and those of agents' reports. They enter the log in the
/// order in which they were made, because a later report of an agent implies that the earlier ones are
/// applied.
type Proposals = FuturesUnordered<BoxFuture<'static, Outcome>>;

impl Runner {
    /// Makes the loop, and the [`Connections`] through which agents reach it.
    pub fn new(
        config: Config,
        registry: &Registry,
        log: Log,
        servers: watch::Receiver<Vec<String>>,
        tasks: Tasks,
    ) -> (Runner, Connections) {
        let (connections, arrivals) = Connections::new();
        let lead = Runner {
            config,
            cluster: ClusterId(log.node().identity().cluster.0),
            log,
            tasks,
            arrivals,
            early: Vec::new(),
            agents: BTreeMap::new(),
            servers,
            started: Instant::now(),
            failures: FailureCounters::new(registry),
        };
        (lead, connections)
    }

    /// Runs until the server stops.
    pub async fn run(mut self) {
        let stop = self.tasks.token();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                term = elected(&self.log) => self.lead(term).await,
                arrival = self.arrivals.recv() => match arrival {
                    // This member was just elected. The agent is served as soon as the leader has started.
                    Some(arrival) if self.log.leads() => self.early.push(arrival),
                    // This member does not lead. Dropping the arrivals closes their connections, and the
                    // agents try another server.
                    Some(_) => self.early.clear(),
                    None => return,
                },
            }
        }
    }

    /// Leads one term.
    async fn lead(&mut self, term: u64) {
        tracing::info!(term, "leading");
        self.log.set_first_level(term).await;
        let mut views = self.log.views();
        self.failures.skip_to(&views.latest());
        let mut leader = Leader::new(self.config, self.cluster, term, views.latest(), self.now());
        let mut status = self.log.node().status();
        let mut proposals = Proposals::new();
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let stop = self.tasks.token();
        self.servers.mark_changed();
        for arrival in std::mem::take(&mut self.early) {
            let input = self.admit(arrival);
            self.hand_in(&mut leader, input, &mut proposals);
        }
        loop {
            // Not `biased`: even if many views arrive, agents' messages and the clock get their turn.
            let input = tokio::select! {
                () = stop.cancelled() => break,
                changed = status.wait_for(|status| status.leader_ready_term != Some(term)) => {
                    drop(changed);
                    break;
                }
                Some((ticket, outcome)) = proposals.next() => Input::Outcome(ticket, outcome),
                view = views.changed() => match view {
                    Some(view) => {
                        self.failures.observe(&view);
                        Input::View(view)
                    }
                    None => break,
                },
                arrival = self.arrivals.recv() => match arrival {
                    // One round of this `select` costs more than most messages.
                    Some(arrival) => {
                        let input = self.admit(arrival);
                        self.hand_in(&mut leader, input, &mut proposals);
                        self.hear(ARRIVALS_AT_ONCE, &mut leader, &mut proposals);
                        continue;
                    }
                    None => break,
                },
                // The sender ends only with the server.
                Ok(()) = self.servers.changed() => Input::Servers(self.servers.borrow_and_update().clone()),
                _ = tick.tick() => {
                    // So no node is blamed for a silence that the server itself caused.
                    self.hear(self.arrivals.len(), &mut leader, &mut proposals);
                    Input::Tick
                }
            };
            self.hand_in(&mut leader, input, &mut proposals);
        }
        // The agents look for the new leader.
        self.agents.clear();
        tracing::info!(term, "no longer leading");
    }

    /// Passes on messages of agents that wait, at most `most`.
    fn hear(&mut self, most: usize, leader: &mut Leader, proposals: &mut Proposals) {
        for _ in 0..most {
            let Ok(arrival) = self.arrivals.try_recv() else { return };
            let input = self.admit(arrival);
            self.hand_in(leader, input, proposals);
        }
    }

    fn hand_in(&mut self, leader: &mut Leader, input: Input, proposals: &mut Proposals) {
        for output in leader.handle(input, self.now()) {
            self.perform(leader.term(), output, proposals);
        }
    }

    fn admit(&mut self, arrival: Arrival) -> Input {
        match arrival {
            Arrival::Opened(id, sender) => {
                self.agents.insert(id, sender);
                Input::Opened(id)
            }
            Arrival::Message(id, message) => Input::Message(id, message),
            Arrival::Closed(id) => {
                self.agents.remove(&id);
                Input::Closed(id)
            }
        }
    }

    fn perform(&mut self, term: u64, output: Output, proposals: &mut Proposals) {
        match output {
            Output::Propose(ticket, command, proposer) => {
                proposals.push(self.propose(term, ticket, proposer.request(*command)));
            }
            Output::Send(id, message) => {
                let Some(agent) = self.agents.get(&id) else { return };
                let Err(error) = agent.try_send(*message) else { return };
                // It is normal that an agent has closed its connection.
                if matches!(error, mpsc::error::TrySendError::Full(_)) {
                    tracing::warn!(connection = id.0, "an agent does not read: its connection is cut");
                }
                self.agents.remove(&id);
            }
            Output::Close(id) => {
                self.agents.remove(&id);
            }
        }
    }

    fn propose(&self, term: u64, ticket: Ticket, request: Request) -> BoxFuture<'static, Outcome> {
        let log = self.log.clone();
        Box::pin(async move {
            let outcome = log.propose(term, request).await.map_err(NotApplied::from);
            (ticket, outcome)
        })
    }

    fn now(&self) -> Now {
        let steady = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let reading = self.log.time();
        let holds_fires = reading.doubt.is_some_and(|doubt| doubt.holds_fires());
        Now { time: reading.time, steady: Millis(steady), holds_fires }
    }
}

/// Does some work in each term in which this member leads. What is under way is dropped with the term, and the next leader
/// begins again.
pub(crate) async fn in_each_term<F: Future>(log: &Log, work: impl Fn(u64) -> F) {
    loop {
        let (term, mut status) = (elected(log).await, log.node().status());
        tokio::select! {
            _ = status.wait_for(|status| status.leader_ready_term != Some(term)) => {}
            _ = work(term) => {}
        }
    }
}

/// Proposes a command of the leader once, and waits until the views have it. Returns false if the log refuses it.
pub(crate) async fn propose_once(log: &Log, term: u64, command: Command) -> bool {
    let Ok((entry, _)) = log.propose(term, Request::from_leader(command)).await else { return false };
    log.views().at_least(entry.index).await;
    true
}

/// Waits until this member leads and has applied the first entry of its term. Returns the term.
async fn elected(log: &Log) -> u64 {
    let mut status = log.node().status();
    loop {
        let ready = status.wait_for(|status| status.leader_ready_term.is_some()).await;
        match ready.ok().and_then(|status| status.leader_ready_term) {
            Some(term) => return term,
            // The member has ended; the server stops soon.
            None => std::future::pending().await,
        }
    }
}
