//! Checks that no attempt ran twice, and that attempts of one task overlapped only where the spec allows it.

use std::collections::BTreeMap;

use berth_executors::fake::Lived;
use berth_state::State;
use berth_types::id::{AttemptHandle, NodeHandle, TaskHandle};
use berth_types::job_spec::OnDisconnect;

use crate::simulation::{EPOCH, Simulation};

/// One start of an attempt, and its machine.
#[derive(Debug, Clone, Copy)]
struct Life {
    agent: usize,
    lived: Lived,
}

impl Simulation {
    /// Checks that every attempt was started at most once, on one machine, and that two attempts of a task
    /// never ran at the same time, unless the task says `replace`. The simulated machines have no supervisors
    /// of attempts. So an attempt that must stop without contact may go on while no agent watches it.
    pub(crate) fn attempts_run_once(&mut self, state: &State) -> Result<(), String> {
        let mut starts: BTreeMap<AttemptHandle, usize> = BTreeMap::new();
        let mut tasks: BTreeMap<TaskHandle, Vec<Life>> = BTreeMap::new();
        let done = state.tables().done_tasks.iter();
        let done: BTreeMap<AttemptHandle, (TaskHandle, NodeHandle)> =
            done.map(|(task, done)| (done.attempt, (task, done.node))).collect();
        for (agent, machine) in self.agents.iter().enumerate() {
            for lived in machine.world.history() {
                *starts.entry(lived.attempt).or_default() += 1;
                let known = state.tables().attempts.get(lived.attempt);
                let known = known.map(|attempt| (attempt.task, attempt.node));
                let Some((task, node)) = known.or_else(|| done.get(&lived.attempt).copied()) else {
                    return Err(format!("{} was started and is not known", lived.attempt));
                };
                // The name of a node that was removed is forgotten.
                let node = state.tables().nodes.get(node);
                if node.is_some_and(|node| node.name != machine.name) {
                    return Err(format!("{:?} was started on {}", lived.attempt, machine.name));
                }
                tasks.entry(task).or_default().push(Life { agent, lived });
            }
        }
        if let Some((attempt, count)) = starts.iter().find(|(_, count)| **count > 1) {
            return Err(format!("{attempt:?} was started {count} times"));
        }
        for (task, mut lives) in tasks {
            lives.sort_by_key(|life| life.lived.started);
            for pair in lives.windows(2) {
                self.may_overlap(state, task, pair[0], pair[1])?;
            }
        }
        Ok(())
    }

    fn may_overlap(
        &mut self,
        state: &State,
        task: TaskHandle,
        first: Life,
        second: Life,
    ) -> Result<(), String> {
        let ended = first.lived.ended.map_or(u64::MAX, |ended| ended.0);
        if ended <= second.lived.started.0 {
            return Ok(());
        }
        self.counts.overlaps += 1;
        let spec = state.task_spec(state.step(state.task(task).step));
        let (from, to) = (first.lived.started.0 - EPOCH, ended.saturating_sub(EPOCH));
        let unwatched = &self.agents[first.agent].unwatched;
        let watched = !unwatched.iter().any(|(gone, back)| *gone < to && *back > from);
        let allowed = match spec.on_disconnect {
            Some(OnDisconnect::Replace) => true,
            Some(OnDisconnect::StopAfter(_)) | None => !watched,
            Some(OnDisconnect::KeepRunning) => false,
        };
        match allowed {
            true => Ok(()),
            false => Err(format!("two attempts of {task:?} ran at a time: {first:?} and {second:?}")),
        }
    }
}
