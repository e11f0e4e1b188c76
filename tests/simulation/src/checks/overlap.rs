//! Checks that no attempt ran twice, and that attempts of one task overlapped only where the spec allows it.
//!
//! An attempt is one try of a task on a node. When a node is cut off, the servers may start another attempt
//! elsewhere, and the task's `on_disconnect` policy says whether both may run at once. This check runs at the
//! end of a simulation, and uses what the hosts really executed, not what the servers believe.
//!
//! Services may overlap during a replacement, except for singletons. Their executions are grouped by service
//! and replica index instead of by task.

use std::collections::BTreeMap;

use berth_executors::fake::Execution;
use berth_state::State;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, TaskHandle};
use berth_types::job_spec::OnDisconnect;

use crate::simulation::{EPOCH, Simulation};

/// One execution of an attempt, and the agent it ran on.
#[derive(Debug, Clone, Copy)]
struct AgentExecution {
    agent: usize,
    execution: Execution,
}

impl Simulation {
    /// Checks that every attempt started at most once, on one host, and that two attempts of a task never
    /// overlapped unless its policy is `replace`. The simulated hosts freeze attempts by themselves, but an attempt
    /// may outlive an explicit `stop_after` while no agent is supervising it.
    pub(crate) fn check_attempts_run_once(&mut self, state: &State) -> Result<(), String> {
        let mut starts: BTreeMap<(AttemptHandle, u32), usize> = BTreeMap::new();
        let mut tasks: BTreeMap<TaskHandle, Vec<AgentExecution>> = BTreeMap::new();
        let services = self.history.lock().services.attempts.clone();
        let mut singletons: BTreeMap<(JobHandle, u32), Vec<AgentExecution>> = BTreeMap::new();

        let done_tasks = state.tables().done_tasks().iter();
        let done: BTreeMap<AttemptHandle, (TaskHandle, NodeHandle)> =
            done_tasks.map(|(task, done)| (done.attempt, (task, done.node))).collect();

        for (agent, host) in self.agents.iter().enumerate() {
            for execution in host.world.history() {
                // Only services are restarted, and each of their processes starts once.
                let process = if services.contains_key(&execution.attempt) { execution.restarts } else { 0 };
                self.counts.restarts_in_place += u64::from(process > 0);
                *starts.entry((execution.attempt, process)).or_default() += 1;

                if let Some(singleton) = services.get(&execution.attempt) {
                    if let Some(index) = singleton {
                        singletons.entry(*index).or_default().push(AgentExecution { agent, execution });
                    }
                    continue;
                }

                let known = state.tables().attempts().get(execution.attempt);
                let known = known.map(|attempt| (attempt.task, attempt.node));
                let Some((task, node)) = known.or_else(|| done.get(&execution.attempt).copied()) else {
                    // A restored cluster adopts only the latest attempt of each task.
                    if state.restore().is_some_and(|restore| restore.lost().contains(&execution.attempt)) {
                        continue;
                    }
                    if self.history.lock().erased.attempts.contains(&execution.attempt) {
                        continue;
                    }
                    return Err(format!("unknown attempt {} was started", execution.attempt));
                };

                // A removed node's name is no longer in the state.
                let node = state.tables().nodes().get(node);
                if node.is_some_and(|node| node.name != host.name) {
                    return Err(format!("{:?} was started on {}", execution.attempt, host.name));
                }
                tasks.entry(task).or_default().push(AgentExecution { agent, execution });
            }
        }

        if let Some((attempt, count)) = starts.iter().find(|(_, count)| **count > 1) {
            return Err(format!("{attempt:?} was started {count} times"));
        }

        for (task, executions) in tasks {
            let policy = state
                .tables()
                .tasks()
                .get(task)
                .and_then(|task| state.task_spec(state.step(task.step)).on_disconnect);
            self.check_overlaps(policy, executions)?;
        }
        singletons.into_values().try_for_each(|executions| self.check_overlaps(None, executions))
    }

    fn check_overlaps(
        &mut self,
        policy: Option<OnDisconnect>,
        mut executions: Vec<AgentExecution>,
    ) -> Result<(), String> {
        // Ignore executions of zero length. An attempt that starts after its disconnect timeout is frozen or
        // stopped at once, and does no work.
        executions.retain(|entry| entry.execution.ended != Some(entry.execution.started));
        executions.sort_by_key(|entry| entry.execution.started);
        executions.windows(2).try_for_each(|pair| self.check_overlap(policy, pair[0], pair[1]))
    }

    fn check_overlap(
        &mut self,
        policy: Option<OnDisconnect>,
        first: AgentExecution,
        second: AgentExecution,
    ) -> Result<(), String> {
        let ended = first.execution.ended.map_or(u64::MAX, |ended| ended.0);
        if ended <= second.execution.started.0 {
            return Ok(());
        }

        self.counts.overlaps += 1;
        let from = first.execution.started.0 - EPOCH;
        let to = ended.saturating_sub(EPOCH);
        let unsupervised = &self.agents[first.agent].unsupervised;
        let had_no_agent = unsupervised.iter().any(|(gone, back)| *gone < to && *back > from);

        let allowed = match policy {
            Some(OnDisconnect::Replace) => true,
            // The agent enforces `stop_after`, which it cannot do while it is down or paused.
            Some(OnDisconnect::StopAfter(_)) => had_no_agent,
            Some(OnDisconnect::KeepRunning) | None => false,
        };
        if allowed {
            Ok(())
        } else {
            Err(format!("two attempts of one task or singleton ran concurrently: {first:?} and {second:?}"))
        }
    }
}
