//! Logs why tasks are waiting.
//!
//! Wait reasons are computed on demand, so no event announces a new one. Instead, the leader sweeps over the unfinished
//! runs, a few steps at a time, and logs the reasons that have changed since its previous sweep.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use berth_planner::explain;
use berth_state::State;
use berth_types::id::{RunHandle, StepHandle};
use berth_types::reason::WaitReason;
use berth_types::time::Millis;

use super::StepInRun;

/// Minimum time between the starts of two sweeps.
const SWEEP_INTERVAL: Millis = Millis::from_secs(1);
/// Explaining one step can examine every node, and the leader does nothing else meanwhile.
const STEPS_PER_TICK: usize = 50;
/// A task can wait for thousands of others, of which a log line names this many.
const DEPENDENCIES_LOGGED: usize = 20;

#[derive(Debug, Default)]
pub(crate) struct WaitLogger {
    /// The monotonic time before which no new sweep starts.
    next_sweep: Millis,
    /// The runs that this sweep has not reached yet.
    runs: Vec<RunHandle>,
    /// The remaining unfinished steps of the run that this sweep has reached, in reverse order.
    steps: Vec<StepHandle>,
    /// The hashes of the reasons that the previous sweep found. Whole reasons would take memory that no quota covers.
    previous: BTreeMap<StepHandle, u64>,
    /// The hashes of the reasons that this sweep has found so far.
    current: BTreeMap<StepHandle, u64>,
    hasher: RandomState,
}

impl WaitLogger {
    /// Continues the current sweep, or starts one if it is due.
    pub(crate) fn tick(&mut self, state: &State, now: Millis) {
        let is_sweep_finished = self.runs.is_empty() && self.steps.is_empty();
        if is_sweep_finished && now >= self.next_sweep {
            self.next_sweep = now + SWEEP_INTERVAL;
            self.runs = state.index().active_runs().iter().map(|(_, run)| *run).collect();
            self.previous = std::mem::take(&mut self.current);
        }

        for _ in 0..STEPS_PER_TICK {
            let Some(step) = self.next_step(state) else { return };
            self.log_if_changed(state, step);
        }
    }

    fn next_step(&mut self, state: &State) -> Option<StepHandle> {
        let is_unfinished =
            |handle: StepHandle| state.tables().steps().get(handle).is_some_and(|step| !step.is_ended());

        while self.steps.is_empty() {
            // The run may have been deleted since the sweep began.
            if let Some(run) = state.tables().runs().get(self.runs.pop()?) {
                self.steps.extend(run.step_handles().rev().filter(|step| is_unfinished(*step)));
            }
        }

        self.steps.pop()
    }

    fn log_if_changed(&mut self, state: &State, handle: StepHandle) {
        let Some(StepInRun { run, name, .. }) = StepInRun::find(state, handle) else { return };
        let Some(mut reason) = explain::step_wait_reason(state, handle) else { return };

        if let WaitReason::Dependency { steps } = &mut reason
            && steps.len() > DEPENDENCIES_LOGGED
        {
            steps.truncate(DEPENDENCIES_LOGGED);
            steps.push("and others".to_owned());
        }

        let hash = self.hasher.hash_one(reason.to_string());
        if self.previous.get(&handle) != Some(&hash) {
            let detail = loggable_text(&reason);
            tracing::debug!(%run, task = name, reason = reason.as_str(), detail, "task waiting");
        }
        self.current.insert(handle, hash);
    }
}

/// Returns the text that `berth why` shows, unless it can quote a parameter, a URI, a note or a task's output.
fn loggable_text(reason: &WaitReason) -> Option<String> {
    match reason {
        WaitReason::Dependency { .. }
        | WaitReason::Condition
        | WaitReason::Quota { .. }
        | WaitReason::MaxParallel { .. }
        | WaitReason::Semaphore { .. }
        | WaitReason::Delay { .. }
        | WaitReason::Placement { .. }
        | WaitReason::Fire { .. } => Some(reason.to_string()),
        WaitReason::Window { .. }
        | WaitReason::Overlap { .. }
        | WaitReason::Approval { .. }
        | WaitReason::ChildRun { .. }
        | WaitReason::Retry { .. }
        | WaitReason::Delivery { .. }
        | WaitReason::Paused { .. } => None,
    }
}
