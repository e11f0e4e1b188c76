//! Sums up a repair for each of its stages: how far it is, what it waits for, and what the rest costs.

use std::collections::BTreeMap;

use berth_types::id::{RunId, StageHandle};
use berth_types::job_spec::ProgramSpec;
use berth_types::model::{RebuildState, Window};
use berth_types::time::Millis;

use crate::State;

/// So many windows of a stage are looked at for a note.
const LOOKED_AT_MAX: usize = 100;

/// The windows of one stage in a repair, in their order.
#[derive(Debug)]
pub struct Tally {
    pub stage: StageHandle,
    pub windows: BTreeMap<u32, RebuildState>,
}

impl Tally {
    /// Each stage comes after those that it reads.
    pub fn of(state: &State, rebuilds: impl Iterator<Item = (Window, RebuildState)>) -> Vec<Tally> {
        let mut stages: BTreeMap<StageHandle, BTreeMap<u32, RebuildState>> = BTreeMap::new();
        for (window, rebuild) in rebuilds {
            stages.entry(window.stage).or_default().insert(window.number, rebuild);
        }
        let order = state.with_producers(stages.keys().copied());
        order.into_iter().filter_map(|stage| Some(Tally { stage, windows: stages.remove(&stage)? })).collect()
    }

    pub fn count(&self, wanted: RebuildState) -> usize {
        self.in_state(wanted).count()
    }

    /// How long the runs take that are left, if the stages come one after the other.
    pub fn takes(&self, state: &State, max_parallel: u32) -> Millis {
        let left = self.windows.values().filter(|rebuild| !rebuild.is_over()).count() as u64;
        Millis(state.stage(self.stage).cost.takes.0.saturating_mul(left.div_ceil(max_parallel.max(1).into())))
    }

    /// Says why windows have failed, stay stale, or wait for something outside of the repair with this id.
    pub fn note(
        &self,
        state: &State,
        id: Option<u64>,
        is_in_repair: impl Fn(Window) -> bool,
    ) -> Option<String> {
        let run_of = |window| state.tables.rebuilds.get(&(window, id?))?.run;
        let first = |wanted| self.in_state(wanted).take(LOOKED_AT_MAX);
        let failed = first(RebuildState::Failed).find_map(|window| {
            Some(format!(
                "run {} has not succeeded; mend the job, then `berth repair resume {}`",
                run_of(window)?,
                id?
            ))
        });
        let left = || {
            Some(format!("stays stale, because {}", why_left(state, first(RebuildState::LeftStale).next()?)))
        };
        let looks = || {
            let run = first(RebuildState::Running)
                .filter_map(run_of)
                .find(|run| waits_for_external(state, *run))?;
            Some(format!("waits for a condition or an external input; `berth run show {run}` names it"))
        };
        let waits = || {
            let blocker = first(RebuildState::Waiting)
                .find_map(|window| state.blocker_outside(window, &is_in_repair))?;
            Some(format!("waits: {}", blocker.words(state)))
        };
        failed.or_else(left).or_else(looks).or_else(waits)
    }

    fn in_state(&self, wanted: RebuildState) -> impl Iterator<Item = Window> {
        let numbers = self.windows.iter().filter(move |(_, rebuild)| **rebuild == wanted);
        numbers.map(|(number, _)| Window { stage: self.stage, number: *number })
    }
}

fn why_left(state: &State, window: Window) -> String {
    if state.stage(window.stage).job.is_none() {
        return "the job is gone or has other windows now".to_owned();
    }
    match state.lost_input(window, |_, _| true) {
        Some(input) => format!(
            "{} no longer writes what it reads; when its input is right, `berth repair {} --stale` makes it",
            state.stage_name(input.stage),
            state.stage_name(window.stage)
        ),
        None => "the repair could not run this job; its tenant is told".to_owned(),
    }
}

fn waits_for_external(state: &State, run: RunId) -> bool {
    let run = state.run_with_id(run).map(|run| state.run(run));
    let mut steps = run.iter().flat_map(|run| run.step_handles()).map(|step| state.step(step));
    steps.any(|step| step.live > 0 && matches!(state.task_spec(step).program, ProgramSpec::Wait(_)))
}
