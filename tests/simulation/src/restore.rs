//! The loss of all servers. The operator starts one from an earlier state, the agents send it the attempts in their
//! journals, and the operator resumes the cluster. The other servers join again as new members.
//!
//! The servers keep placing attempts between the backup and their loss, so only the agents' journals (their
//! records on disk) know about that work. The restored cluster is frozen, and starts nothing until it is
//! resumed. `advance_recovery` runs periodically, and goes through the variants of `Phase` in order.

use std::collections::BTreeSet;

use berth_agent::journal::traces;
use berth_raft::membership::Membership;
use berth_raft::storage::recovery::StartMode;
use berth_state::State;
use berth_types::command::{Command, RecoveredAttempts};
use berth_types::id::AttemptHandle;
use berth_types::model::RecoveryState;

use crate::agent::AGENTS;
use crate::checks::history::Backup;
use crate::options::{Options, Scenario};
use crate::runtime::events::Event;
use crate::runtime::random::Random;
use crate::server::{SERVERS, identity, peer_address};
use crate::simulation::Simulation;

/// The cluster epoch after the restore, by which agents tell the restored cluster from the lost one.
const RESTORED_EPOCH: u64 = 2;
/// For how long the faults and the workload continue at least, once the cluster has resumed.
const AFTERMATH_MS: u64 = 4_000;

#[derive(Debug)]
pub(crate) struct Recovery {
    random: Random,
    phase: Phase,
    /// The latest request with which each agent has sent its attempts.
    uploads: [Option<usize>; AGENTS],
}

#[derive(Debug)]
enum Phase {
    BeforeBackup,
    /// The servers are lost once they have placed this many attempts in total.
    BackedUp {
        backup: Box<Backup>,
        attempts: u64,
    },
    /// The restored cluster waits for every node to send its attempts.
    Collecting,
    /// `Resume` has been submitted, but the cluster is still frozen.
    Resuming,
    Resumed {
        until: u64,
    },
    Over,
}

impl Recovery {
    pub(crate) fn new(options: &Options) -> Recovery {
        let phase = if options.scenario == Scenario::Restore { Phase::BeforeBackup } else { Phase::Over };
        Recovery { random: Random::new(options.seed, "recovery"), phase, uploads: [None; AGENTS] }
    }

    pub(crate) fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Over)
    }
}

impl Simulation {
    pub(crate) fn advance_recovery(&mut self) {
        if self.recovery.is_over() {
            return;
        }

        let state = self.history.lock().latest().clone();
        let placed = state.tables().header.next.attempt;
        self.recovery.phase = match std::mem::replace(&mut self.recovery.phase, Phase::Over) {
            Phase::BeforeBackup if self.pipelines.has_tried_everything() => {
                let backup = Box::new(self.history.lock().back_up());
                Phase::BackedUp { backup, attempts: placed + self.recovery.random.between(8, 24) }
            }
            Phase::BackedUp { backup, attempts } if placed >= attempts => {
                self.restore_from(*backup);
                Phase::Collecting
            }
            Phase::Collecting if state.unreported_nodes().next().is_none() => {
                let catch_up = self.recovery.random.chance(300);
                self.submit_request(Command::Resume { force: false, catch_up }, 0);
                Phase::Resuming
            }
            Phase::Collecting => {
                for agent in 0..AGENTS {
                    self.upload_attempts(agent, &state);
                }
                Phase::Collecting
            }
            Phase::Resuming if !state.is_frozen() => Phase::Resumed { until: self.now + AFTERMATH_MS },
            Phase::Resumed { until } if self.now >= until => Phase::Over,
            unchanged => unchanged,
        };
    }

    fn restore_from(&mut self, mut backup: Backup) {
        for id in 1..=SERVERS {
            self.wipe_server(id);
        }
        self.client.abandon_requests_after(backup.entry.index);

        // Half of the seeds treat the backup as the state of a promoted standby.
        backup.state = if self.options.seed.is_multiple_of(2) {
            backup.state.promoted(RESTORED_EPOCH, None)
        } else {
            backup.state.restored(RESTORED_EPOCH)
        };
        let entry = self.history.lock().continue_from(backup);

        // The first server restarts as the only member.
        let next_id = self.servers.iter().map(|server| server.member_id).max().unwrap_or(0) + 1;
        let server = self.server(1);
        let membership = Membership::single(server.member_id, peer_address(1), next_id);
        server.start_mode =
            Some(StartMode::Restore { identity: identity(server.member_id), membership, entry });
        let generation = server.generation;
        self.events.schedule(self.now + 2_000, Event::RestartServer { server: 1, generation });
    }

    /// Sends the attempts in an agent's journal, once the restored cluster has welcomed the agent and its effects have run.
    fn upload_attempts(&mut self, number: usize, state: &State) {
        let agent = &self.agents[number];
        let Some(node) = state.node_named(&agent.name) else { return };
        let Some(restore) = state.restore() else { return };

        let is_ready = agent
            .up
            .as_ref()
            .is_some_and(|up| up.cluster_epoch == Some(RESTORED_EPOCH) && up.effects.is_empty());
        let is_sending =
            self.recovery.uploads[number].is_some_and(|request| self.client.reply(request).is_none());
        if !is_ready || is_sending || state.node(node).recovery != RecoveryState::Missing {
            return;
        }

        // The servers need the attempts that were placed after the backup, and those that the backup lists as
        // live.
        let earlier: BTreeSet<AttemptHandle> = state.index().attempts_on(node).collect();
        let is_wanted = |attempt: AttemptHandle| attempt >= restore.lost_from || earlier.contains(&attempt);
        // If its disk is failing, the agent tries again later.
        let Ok((attempts, volumes)) = traces::read(&agent.disk, is_wanted, agent.now(self.now).wall) else {
            return;
        };
        let batch =
            RecoveredAttempts { node, epoch: state.node(node).epoch, attempts, volumes: Some(volumes) };

        // The delay lets the results of these attempts overtake the batch.
        let delay = self.recovery.random.below(1_000);
        self.recovery.uploads[number] = Some(self.client.request_count());
        self.submit_request(Command::RecordRecoveredAttempts(batch), delay);
    }
}
