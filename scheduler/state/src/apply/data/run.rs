//! What the beginning and the end of a run mean for its window.

use std::sync::Arc;

use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{JobSpec, ProgramSpec};
use berth_types::model::{
    AttemptState, Chore, Cost, Made, Making, Run, RunCause, Seal, Stale, StaleCause, Step, Window,
};
use berth_types::resources::CPU;
use berth_types::time::{Millis, Timestamp};

use crate::State;
use crate::apply::Change;
use crate::lineage::Blocker;

/// So many tasks of an array stand for all of them in its cost.
const SAMPLE: u32 = 16;

impl Change<'_> {
    /// A run makes the last window that is over at its instant.
    pub(in crate::apply) fn making_for(
        &mut self,
        job: JobHandle,
        spec: &JobSpec,
        nominal: Timestamp,
    ) -> Option<Making> {
        let stage = self.find_stage(job, spec.data.as_ref()?)?;
        let window = Window { stage, number: self.state.grid(stage).before(nominal) };
        Some(Making { window, recipe: self.number_of_recipe(stage, spec), begun: None })
    }

    /// What keeps a run from beginning. A run that is adopted after a restore has begun already.
    pub(in crate::apply) fn blocker(&self, making: Making) -> Option<Blocker> {
        self.state.blocker(making.window, making.recipe).filter(|_| !self.adopts)
    }

    pub(in crate::apply) fn begin_window(&mut self, handle: RunHandle) {
        if let Some(&making) = self.state.run(handle).making.as_deref() {
            let begun = Some(self.unique_instant());
            self.set_making(handle, Making { begun, ..making });
        }
    }

    /// A run that keeps the work of some tasks still stands on what these have read.
    pub(in crate::apply) fn begin_window_again(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some(&making) = run.making.as_deref() else { return };
        if making.begun.is_none() || working_steps(self.state, run).all(|step| step.succeeded == 0) {
            self.begin_window(handle);
        }
        self.state.index.links.runs.insert((making.window, handle));
    }

    /// True if a step would only look for inputs that other jobs have made.
    pub(in crate::apply) fn waits_for_nothing(&self, step: &Step) -> bool {
        let ProgramSpec::Wait(wait) = &self.state.task_spec(step).program else { return false };
        let run = self.state.run(step.run);
        wait.conditions
            .iter()
            .all(|condition| self.state.uris_to_look_at(run, condition).is_some_and(|uris| uris.is_empty()))
    }

    pub(in crate::apply) fn end_window(&mut self, handle: RunHandle, succeeded: bool) {
        let run = self.state.run(handle);
        let Some(&Making { window, recipe, begun }) = run.making.as_deref() else { return };
        let is_alone = run.alone && !matches!(run.cause, RunCause::Inputs { .. } | RunCause::Repair { .. });
        let had_made_it = self.state.times_made(window).last().is_some_and(|made| made.run == run.id);
        let has_written =
            self.state.is_made(window) && working_steps(self.state, run).any(|step| step.attempts > 0);
        self.state.index.links.runs.remove(&(window, handle));
        self.look_at_deferred(window.stage);
        self.add_chore(Chore::Check(window));
        let Some(begun) = begun else { return };
        self.add_chore(Chore::Wake { window, starts: !is_alone });
        if succeeded {
            self.note_success(handle, window, recipe, begun);
        } else if had_made_it || has_written {
            self.mark_window(window, Stale { since: Timestamp(0), cause: StaleCause::Failed });
        } else if !self.state.is_made(window) {
            self.state.tables.stale.remove(&window);
        }
    }

    pub(super) fn set_making(&mut self, handle: RunHandle, making: Making) {
        self.state.tables.runs.update(handle, |run| run.making = Some(Arc::new(making)));
    }

    fn note_success(&mut self, handle: RunHandle, window: Window, recipe: u16, begun: Timestamp) {
        let ended = self.unique_instant();
        let run = self.state.run(handle);
        let (job_version, seal) = (u32::try_from(run.version).unwrap_or(u32::MAX), seal_of(self.state, run));
        let made = Made { slot: window.slot(), recipe, job_version, run: run.id, begun, ended, seal };
        let cost = cost_of(self.state, run);
        self.state.tables.stages.update(&window.stage, |stage| {
            let mean = |old: u64, new: u64| if old == 0 { new } else { old.midpoint(old.midpoint(new)) };
            stage.cost = Cost {
                takes: Millis(mean(stage.cost.takes.0, cost.takes.0)),
                core_ms: mean(stage.cost.core_ms, cost.core_ms),
            };
        });
        // A repair tells of all windows of a stage at once.
        if self.state.is_made(window) && self.state.rebuilds_of(window).next().is_none() {
            self.tell_of_rebuilt(window.stage, &window.numbers());
        }
        self.record(window, made);
        self.add_chore(Chore::MarkReaders(window));
        if self.state.tables.stale.get(&window).is_some_and(|stale| stale.since < begun) {
            self.state.tables.stale.remove(&window);
        }
        let changed = self
            .state
            .inputs_of(window, recipe)
            .find(|(input, _)| self.state.has_changed_since(*input, begun));
        if let Some((input, _)) = changed {
            self.mark_window(window, Stale { since: begun, cause: StaleCause::Input(input) });
        }
        if self.state.is_stale(window) {
            self.add_chore(Chore::Start(window));
        }
    }
}

/// The steps that do more than wait.
fn working_steps<'a>(state: &'a State, run: &Run) -> impl DoubleEndedIterator<Item = &'a Step> + use<'a> {
    let steps = run.step_handles().map(|step| state.step(step));
    steps.filter(|step| !matches!(state.task_spec(step).program, ProgramSpec::Wait(_)))
}

/// The output `version` or `seal` of the last single task that has one.
fn seal_of(state: &State, run: &Run) -> Seal {
    let mut outputs =
        working_steps(state, run).rev().filter(|step| step.size == 1).flat_map(|step| state.outputs_of(step));
    let text = outputs.find_map(|outputs| outputs.values("version").last().or(outputs.values("seal").last()));
    text.map(|text| Seal::of(text)).unwrap_or_default()
}

fn cost_of(state: &State, run: &Run) -> Cost {
    let mut cost = Cost::default();
    for step in working_steps(state, run).filter(|step| step.size > 0) {
        let sample = step.size.min(SAMPLE);
        let attempts =
            (0..sample).filter_map(|index| state.tables.attempts.get(state.latest_attempt(step, index)?));
        let spans = attempts.filter_map(|attempt| match attempt.state {
            AttemptState::Ended { at, .. } => Some(at.since(attempt.placed)),
            AttemptState::Starting | AttemptState::Running | AttemptState::Stopping(_) => None,
        });
        let mean = spans.fold(Millis(0), |sum, span| sum + span).0 / u64::from(sample);
        let cpu_milli = state.task_spec(step).resources.get(CPU).copied().unwrap_or_default();
        cost.takes = cost.takes + Millis(mean);
        cost.core_ms = cost
            .core_ms
            .saturating_add(mean.saturating_mul(cpu_milli).saturating_mul(step.size.into()) / 1000);
    }
    // Steps may have run side by side.
    Cost { takes: cost.takes.min(state.time().since(run.created)), ..cost }
}
