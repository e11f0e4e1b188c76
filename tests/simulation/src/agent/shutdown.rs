//! Orderly shutdowns: the agent stops its attempts and reports them, and then its host reboots.

use berth_agent::supervisor::Input;
use berth_types::id::AttemptHandle;
use berth_types::model::AttemptState;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::runtime::events::{Event, Generation};
use crate::simulation::{EPOCH, Simulation};

const GRACE_MAX: Millis = Millis(1_000);
/// The host reboots after this time, even if the servers have not acknowledged the results.
const TIMEOUT_MS: u64 = 4_000;
const POLL_INTERVAL_MS: u64 = 50;
/// The longest reboot, which outlasts the node's lease.
const DOWNTIME_MAX_MS: u64 = 8_000;

/// A shutdown in progress.
#[derive(Debug, Clone)]
pub(crate) struct Shutdown {
    agent: usize,
    generation: Generation,
    deadline: u64,
    /// The attempts that were running when it began.
    attempts: Vec<AttemptHandle>,
}

impl Simulation {
    pub(crate) fn shut_down_host(&mut self, agent: usize) {
        let host = &self.agents[agent];
        if host.up.is_none() || host.paused_until > self.now {
            return;
        }

        let generation = host.generation;
        let shutdown =
            Shutdown { agent, generation, deadline: self.now + TIMEOUT_MS, attempts: host.world.running() };
        self.history.lock().log_event(|| format!("{shutdown:?}"));
        self.feed_agent(agent, generation, Input::StopAll { grace_max: GRACE_MAX });
        self.poll_shutdown(shutdown);
    }

    /// Reboots the host once its agent is done. A crash of the agent ends the shutdown.
    pub(crate) fn poll_shutdown(&mut self, shutdown: Shutdown) {
        let Shutdown { agent, generation, deadline, .. } = shutdown;
        let Some(process) = self.process(agent, generation) else { return };
        if process.supervisor.has_shut_down() {
            self.check_handed_back(&shutdown.attempts);
        } else if self.now < deadline {
            return self.events.schedule(self.now + POLL_INTERVAL_MS, Event::Shutdown(shutdown));
        }

        self.end_agent(agent);
        self.close_agent_connections(agent, generation);
        self.agents[agent].world.advance(Timestamp(EPOCH + self.now));
        self.agents[agent].boot(self.now);
        self.counts.shutdowns += 1;

        let downtime = self.faults.short_delay(DOWNTIME_MAX_MS);
        self.events.schedule(self.now + downtime, Event::RestartAgent { agent, generation });
    }

    /// Checks that the servers wait for none of the attempts, and blame none of them for its stop signal.
    fn check_handed_back(&mut self, attempts: &[AttemptHandle]) {
        let mut history = self.history.lock();
        for handle in attempts {
            let Some(attempt) = history.latest().tables().attempts().get(*handle) else { continue };
            let has_failed =
                matches!(attempt.state, AttemptState::Ended { reason: EndReason::FailedSignal(_), .. });
            if attempt.is_live() || has_failed {
                let violation = format!("a shutdown has not handed back {handle:?}: {attempt:?}");
                history.record_violation(violation);
            }
        }
    }
}
