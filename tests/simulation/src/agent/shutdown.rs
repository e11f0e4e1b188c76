//! Orderly shutdowns: the agent stops its attempts and reports them, and then its host reboots.
//!
//! A shutdown is not a task's fault, so its attempt must be handed back: the servers learn that it has ended,
//! but count it neither as a success nor against the task's retries. This module injects the shutdown, polls
//! until the agent is done, and checks that. If the agent times out, the host reboots without the checks.

use berth_agent::supervisor::Input;
use berth_state::State;
use berth_types::id::AttemptHandle;
use berth_types::model::{AttemptState, TaskState};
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
    /// The attempts that the agent was already stopping for another cause, such as a timeout.
    already_stopping: Vec<AttemptHandle>,
}

impl Simulation {
    pub(crate) fn shut_down_host(&mut self, agent: usize) {
        let host = &self.agents[agent];
        let Some(process) = &host.up else { return };
        if host.paused_until > self.now {
            return;
        }

        let stopping =
            process.supervisor.attempts().iter().filter(|(_, attempt)| attempt.state.stop.is_some());
        let already_stopping = stopping.map(|(handle, _)| handle).collect();
        let generation = host.generation;
        let shutdown = Shutdown {
            agent,
            generation,
            deadline: self.now + TIMEOUT_MS,
            attempts: host.world.running(),
            already_stopping,
        };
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
            self.check_not_counted(&shutdown);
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

    /// Checks that no attempt which the shutdown has stopped halfway is a success or a used retry.
    fn check_not_counted(&self, shutdown: &Shutdown) {
        let mut history = self.history.lock();
        for execution in self.agents[shutdown.agent].world.history() {
            let attempt = execution.attempt;
            let was_interrupted = execution.stopped
                && shutdown.attempts.contains(&attempt)
                && !shutdown.already_stopping.contains(&attempt);
            if was_interrupted && history.counted_attempts.contains(&attempt) {
                history.record_violation(format!(
                    "a shutdown stopped {attempt:?}, but it succeeded or used a retry"
                ));
            }
        }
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

/// Returns true if the log entry that ended an attempt has counted it as a success or against its task's retries.
pub(crate) fn has_counted(before: &State, after: &State, handle: AttemptHandle) -> bool {
    let Some(attempt) = before.tables().attempts().get(handle) else { return false };

    // A service has no result, and the servers' own cause for a stop takes precedence.
    let has_other_cause =
        matches!(&attempt.state, AttemptState::Stopping(cause) if *cause != EndReason::Preempted);
    if has_other_cause || before.is_service_attempt(handle) {
        return false;
    }

    // A task that has succeeded may have been compacted into `done_tasks` by the same entry.
    let Some(task) = after.tables().tasks().get(attempt.task) else {
        return after.tables().done_tasks().get(attempt.task).is_some();
    };
    if let TaskState::Ended(reason) = &task.state {
        return reason.is_success();
    }
    // `uncounted` is the number of attempts that used no retry. If it has not grown, this attempt has used
    // one.
    task.uncounted <= before.task(attempt.task).uncounted
}
