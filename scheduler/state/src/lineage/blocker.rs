//! Decides whether a run may start materializing a time window. The same rule determines the order of regular
//! runs, backfills and repairs.

use berth_types::id::RunId;
use berth_types::job_spec::{Condition, ConditionKind};
use berth_types::model::{DatasetInput, Run, Window};

use crate::State;

/// The reason a window cannot be materialized yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    Missing(Window),
    Stale(Window),
    /// The given run is still materializing this window or one of its inputs.
    Busy(Window, RunId),
    /// The job was stopped or deleted.
    NoJob,
}

impl Blocker {
    /// Describes the blocker and how to resolve it.
    pub fn describe(self, state: &State) -> String {
        self.describe_for(state, None)
    }

    /// Like [`Blocker::describe`], but if several consecutive input windows of `run` are missing, the
    /// suggested repair command covers all of them.
    pub fn describe_for(self, state: &State, run: Option<&Run>) -> String {
        let (input, what) = match self {
            Blocker::Missing(input) => (input, "is missing"),
            Blocker::Stale(input) => (input, "is stale"),
            Blocker::Busy(window, run) => {
                return format!("run {run} is materializing {}", state.window_name(window));
            }
            Blocker::NoJob => {
                return "the job was stopped or deleted; run `berth job resume`, or apply a deleted job again".to_owned();
            }
        };
        let (job, window) =
            (state.dataset_name(input.dataset), state.grid(input.dataset).name(&input.numbers()));
        let hint = match (state.rebuilds_of(input).next(), state.blocker_of_new_run(input)) {
            (Some((id, _)), _) => format!("repair {id} will rebuild it"),
            (None, Some(_)) => format!("run `berth lineage {job} --window {window}` to see what blocks it"),
            (None, None) => {
                let (mut numbers, target) = (input.numbers(), run.and_then(|run| run.target.as_deref()));
                let inputs =
                    target.into_iter().flat_map(|target| state.inputs_of(target.window, target.revision));
                for (next, read) in inputs {
                    if (next.dataset, next.number) == (input.dataset, numbers.end)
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
                    "run `berth repair {job} --window {}` to materialize it{more}",
                    state.grid(input.dataset).name(&numbers)
                )
            }
        };
        format!("input {job} {window} {what}; {hint}")
    }
}

impl State {
    /// Returns the reason a waiting run cannot start, or a finished run cannot be retried.
    pub fn blocker_of_run(&self, run: &Run) -> Option<Blocker> {
        run.target.as_ref().and_then(|target| self.blocker(target.window, target.revision))
    }

    /// Returns the reason no new run can be created for a window.
    pub fn blocker_of_new_run(&self, window: Window) -> Option<Blocker> {
        self.blocker_excluding(window, |_| false)
    }

    /// Like [`State::blocker_of_new_run`], but ignores the input windows that match `is_excluded`.
    pub(super) fn blocker_excluding(
        &self,
        window: Window,
        is_excluded: impl Fn(Window) -> bool,
    ) -> Option<Blocker> {
        let dataset = self.dataset(window.dataset);
        if !dataset.job.is_some_and(|job| self.job(job).enabled) {
            return Some(Blocker::NoJob);
        }
        let other = || self.runs_for(window).next().map(|run| Blocker::Busy(window, self.run(run).id));
        let mut inputs = self.inputs_of(window, dataset.revision).filter(|(input, _)| !is_excluded(*input));
        inputs.find_map(|(input, read)| self.blocker_at(input, read)).or_else(other)
    }

    pub(crate) fn blocker(&self, window: Window, revision: u16) -> Option<Blocker> {
        let of_inputs =
            || self.inputs_of(window, revision).find_map(|(input, read)| self.blocker_at(input, read));
        self.busy(window).or_else(of_inputs)
    }

    fn blocker_at(&self, input: Window, read: &DatasetInput) -> Option<Blocker> {
        let is_needed = || !read.optional || self.rebuilds_of(input).next().is_some();
        self.window_blocker(input).filter(|blocker| *blocker != Blocker::Missing(input) || is_needed())
    }

    /// Returns the reason a window cannot be read yet. Dependencies through `inputs` and `after` both use this.
    pub(crate) fn window_blocker(&self, window: Window) -> Option<Blocker> {
        self.busy(window)
            .or_else(|| self.is_stale(window).then_some(Blocker::Stale(window)))
            .or_else(|| (!self.is_materialized(window)).then_some(Blocker::Missing(window)))
    }

    fn busy(&self, window: Window) -> Option<Blocker> {
        self.writer_of(window).map(|(run, _)| Blocker::Busy(window, run.id))
    }

    /// Returns the URIs that a node must check to evaluate a wait condition, or `None` if the condition is
    /// not an existence check on one of the run's inputs. The list is empty if a Berth job produced the
    /// input, so that no check is needed.
    pub(crate) fn uris_to_check(&self, run: &Run, condition: &Condition) -> Option<Vec<String>> {
        let target = run.target.as_ref().filter(|_| condition.kind == ConditionKind::Exists)?;
        let inputs = &self.spec(run.spec).data.as_ref()?.inputs;
        let position = inputs.iter().position(|input| input.uri.0 == condition.subject)?;
        let read = self.revision(target.window.dataset, target.revision).reads.get(position)?;
        let is_satisfied = !read.producers.is_empty() && !read.optional && condition.settings.is_empty();
        Some(if is_satisfied { Vec::new() } else { self.uris_read(target.window, read).collect() })
    }
}
