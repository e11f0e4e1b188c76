//! Tries a command on a copy of the state before `berth why` suggests it (`docs/adr/0224`).

use berth_state::State;
use berth_state::forecast::simulate;
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::id::StepHandle;

use crate::{dry_run, scaling};

/// The maximum number of trials for one request.
const TRIALS_MAX: usize = 8;
/// The maximum number of passes in one trial.
const PASSES_MAX: usize = 8;
/// The maximum number of placements in one pass, and in each simulation of the autoscaler.
const PLACEMENTS_MAX: usize = 512;

/// The trials that one request may still make. Any user can ask for explanations, so their cost must be bounded. A command
/// that cannot be tried is not suggested.
#[derive(Debug)]
pub struct Trials {
    left: usize,
}

impl Default for Trials {
    fn default() -> Trials {
        Trials { left: TRIALS_MAX }
    }
}

impl Trials {
    pub(super) fn none() -> Trials {
        Trials { left: 0 }
    }

    /// Returns whether the cluster accepts a command, and a task of the step then starts.
    pub(super) fn starts_after(&mut self, state: &State, command: Command, step: StepHandle) -> bool {
        self.left > 0 && changed(state, command).is_some_and(|copy| self.starts_in(copy, step))
    }

    /// Returns whether a task of the step starts without waiting for others to finish, if need be on a new instance.
    pub(super) fn starts_in(&mut self, mut copy: State, step: StepHandle) -> bool {
        if self.left == 0 || copy.is_frozen() {
            return false;
        }
        self.left -= 1;

        let now = copy.time();
        let live = copy.step(step).live;
        let has_started =
            |state: &State| state.tables().steps().get(step).is_some_and(|step| step.live > live);

        dry_run::run_passes(&mut copy, now, PASSES_MAX, PLACEMENTS_MAX, has_started);
        has_started(&copy)
            || scaling::simulate_growth(&copy, PLACEMENTS_MAX).is_some_and(|grown| has_started(&grown))
    }
}

/// Returns a copy of the state after a command, or `None` if the command would be rejected.
pub(super) fn changed(state: &State, command: Command) -> Option<State> {
    let mut copy = state.clone();
    match simulate(&mut copy, command, state.time()).reply {
        Reply::Rejected(_) => None,
        _ => Some(copy),
    }
}
