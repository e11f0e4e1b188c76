//! Tries a command on a copy of the state before `berth why` suggests it (`docs/design/placement.md#suggestions`).

use berth_state::State;
use berth_state::forecast::simulate;
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::id::StepHandle;

use crate::{dry_run, scaling};

/// The maximum number of trials for one request.
const TRIALS_MAX: usize = 8;
/// The maximum number of passes in one trial.
const PASSES_MAX: usize = 12;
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

    /// Uses up one trial, and returns false if none was left.
    fn take(&mut self) -> bool {
        let has_one = self.left > 0;
        self.left = self.left.saturating_sub(1);
        has_one
    }

    /// Returns whether a task of the step starts without waiting for others to finish, in the copy of the state that
    /// `change` makes. That function runs only if a trial is left, and returns `None` if the change is rejected.
    pub(super) fn starts_after(
        &mut self,
        step: StepHandle,
        nodes: Nodes,
        change: impl FnOnce() -> Option<State>,
    ) -> bool {
        if !self.take() {
            return false;
        }
        let Some(mut copy) = change().filter(|copy| !copy.is_frozen()) else { return false };

        let now = copy.time();
        let live = copy.step(step).live;
        let has_started =
            |state: &State| state.tables().steps().get(step).is_some_and(|step| step.live > live);
        let can_grow = scaling::offers_for(&copy, copy.step(step)).any(|offer| offer.headroom > 0);

        dry_run::run_passes(&mut copy, now, PASSES_MAX, PLACEMENTS_MAX, has_started);
        if has_started(&copy) {
            return true;
        }
        if nodes == Nodes::Existing || !can_grow {
            return false;
        }
        scaling::simulate_growth(&copy, PLACEMENTS_MAX).is_some_and(|grown| has_started(&grown))
    }
}

/// The nodes on which a task may start in a trial.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Nodes {
    Existing,
    /// Also the instances that the autoscaler would request.
    ExistingOrNew,
}

/// Returns a copy of the state after a command, or `None` if the command would be rejected.
pub(super) fn changed(state: &State, command: Command) -> Option<State> {
    let mut copy = state.clone();
    match simulate(&mut copy, command, state.time()).reply {
        Reply::Rejected(_) => None,
        _ => Some(copy),
    }
}
