//! Decides whether a run may begin to make a window. This one rule orders live runs, backfills and repairs.

use berth_types::id::RunId;
use berth_types::job_spec::{Condition, ConditionKind};
use berth_types::model::{Read, Run, Window};

use crate::State;

/// Why a window cannot be made now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    Missing(Window),
    Stale(Window),
    /// This run makes an input, or the window itself.
    Busy(Window, RunId),
    /// The job was stopped or deleted.
    NoJob,
}

impl Blocker {
    /// Says what is the matter, and the way out.
    pub fn words(self, state: &State) -> String {
        self.words_for(state, None)
    }

    /// The way out also makes the next inputs that the run lacks, as far as there is no gap between them.
    pub fn words_for(self, state: &State, run: Option<&Run>) -> String {
        let (input, what) = match self {
            Blocker::Missing(input) => (input, "is not made"),
            Blocker::Stale(input) => (input, "is stale"),
            Blocker::Busy(window, run) => {
                return format!("run {run} makes {} now", state.window_name(window));
            }
            Blocker::NoJob => {
                return "the job is stopped or deleted; `berth job apply` starts it again".to_owned();
            }
        };
        let (job, window) = (state.stage_name(input.stage), state.grid(input.stage).name(&input.numbers()));
        let way_out = match (state.rebuilds_of(input).next(), state.blocker_of_new_run(input)) {
            (Some((id, _)), _) => format!("it is in repair {id}"),
            (None, Some(_)) => format!("`berth lineage {job} --window {window}` shows what that waits for"),
            (None, None) => {
                let (mut numbers, making) = (input.numbers(), run.and_then(|run| run.making.as_deref()));
                let inputs =
                    making.into_iter().flat_map(|making| state.inputs_of(making.window, making.recipe));
                for (next, read) in inputs {
                    if (next.stage, next.number) == (input.stage, numbers.end)
                        && state.rebuilds_of(next).next().is_none()
                        && matches!(
                            state.blocker_at(next, read),
                            Some(Blocker::Missing(_) | Blocker::Stale(_))
                        )
                    {
                        numbers.end += 1;
                    }
                }
                let more = if numbers.len() > 1 {
                    format!(" and {} more", numbers.len() - 1)
                } else {
                    String::new()
                };
                format!(
                    "`berth repair {job} --window {}` makes it{more}",
                    state.grid(input.stage).name(&numbers)
                )
            }
        };
        format!("input {job} {window} {what}; {way_out}")
    }
}

impl State {
    /// Why a run that has not begun, or is over, may not begin.
    pub fn blocker_of_run(&self, run: &Run) -> Option<Blocker> {
        run.making.as_ref().and_then(|making| self.blocker(making.window, making.recipe))
    }

    /// Why no new run is made for a window.
    pub fn blocker_of_new_run(&self, window: Window) -> Option<Blocker> {
        self.blocker_outside(window, |_| false)
    }

    /// The same without the windows that `is_left_out` names.
    pub(super) fn blocker_outside(
        &self,
        window: Window,
        is_left_out: impl Fn(Window) -> bool,
    ) -> Option<Blocker> {
        let stage = self.stage(window.stage);
        if !stage.job.is_some_and(|job| self.job(job).enabled) {
            return Some(Blocker::NoJob);
        }
        let other = || self.runs_for(window).next().map(|run| Blocker::Busy(window, self.run(run).id));
        let mut inputs = self.inputs_of(window, stage.recipe).filter(|(input, _)| !is_left_out(*input));
        inputs.find_map(|(input, read)| self.blocker_at(input, read)).or_else(other)
    }

    pub(crate) fn blocker(&self, window: Window, recipe: u16) -> Option<Blocker> {
        let of_inputs =
            || self.inputs_of(window, recipe).find_map(|(input, read)| self.blocker_at(input, read));
        self.busy(window).or_else(of_inputs)
    }

    fn blocker_at(&self, input: Window, read: &Read) -> Option<Blocker> {
        let is_needed = || !read.optional || self.rebuilds_of(input).next().is_some();
        self.busy(input)
            .or_else(|| self.is_stale(input).then_some(Blocker::Stale(input)))
            .or_else(|| (!self.is_made(input) && is_needed()).then_some(Blocker::Missing(input)))
    }

    fn busy(&self, window: Window) -> Option<Blocker> {
        self.writer_of(window).map(|(run, _)| Blocker::Busy(window, run.id))
    }

    /// The URIs at which a node has to look, if a condition is about an input of the run. There are none if a job
    /// has produced the input, and the condition asks for no more than that.
    pub(crate) fn uris_to_look_at(&self, run: &Run, condition: &Condition) -> Option<Vec<String>> {
        let making = run.making.as_ref().filter(|_| condition.kind == ConditionKind::Exists)?;
        let inputs = &self.spec(run.spec).data.as_ref()?.inputs;
        let position = inputs.iter().position(|input| input.uri.0 == condition.subject)?;
        let read = self.recipe(making.window.stage, making.recipe).reads.get(position)?;
        let holds = !read.producers.is_empty() && !read.optional && condition.settings.is_empty();
        Some(if holds { Vec::new() } else { self.uris_read(making.window, read).collect() })
    }
}
