//! Decides whether a run may start materializing a time window. The same rule determines the order of regular
//! runs, backfills and repairs.
//!
//! A job that declares data produces it in time windows, such as hours or days, and each run writes
//! ("materializes") one window. A run may start when no other run is writing its window, and every input
//! window exists, is not being written and is not stale. A window is stale if it was marked as bad or one of
//! its own inputs has changed. A repair rebuilds chosen windows and everything downstream of them.

use berth_types::id::RunId;
use berth_types::job_spec::{Condition, ConditionKind};
use berth_types::model::{DatasetInput, RebuildState, Run, Window};

use super::edges::{inputs_of, writer_of};
use super::{is_materialized, rebuilds_of, runs_for, window_name};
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
                return format!("run {run} is materializing {}", window_name(state, window));
            }
            Blocker::NoJob => {
                return "the job was stopped or deleted; run `berth job resume`, or apply a deleted job again".to_owned();
            }
        };

        let job = state.dataset_name(input.dataset);
        let window = state.grid(input.dataset).name(&input.numbers());
        let hint = match (rebuilds_of(state, input).next(), state.blocker_of_new_run(input)) {
            (Some((id, _)), _) => format!("repair {id} will rebuild it"),
            (None, Some(_)) => format!("run `berth lineage {job} --window {window}` to see what blocks it"),
            (None, None) => suggest_repair(state, input, run),
        };
        format!("input {} {what}; {hint}", window_name(state, input))
    }
}

/// Suggests a repair of `input`, and of the directly following inputs of `run` that need one too.
fn suggest_repair(state: &State, input: Window, run: Option<&Run>) -> String {
    let mut numbers = input.numbers();
    if let Some(target) = run.and_then(|run| run.target.as_deref()) {
        for (next, read) in inputs_of(state, target.window, target.revision) {
            let is_adjacent = next.dataset == input.dataset && next.number == numbers.end;
            if is_adjacent
                && rebuilds_of(state, next).next().is_none()
                && matches!(blocker_at(state, next, read), Some(Blocker::Missing(_) | Blocker::Stale(_)))
            {
                numbers.end += 1;
            }
        }
    }

    let job = state.dataset_name(input.dataset);
    let windows = state.grid(input.dataset).name(&numbers);
    let more = if numbers.len() > 1 { format!(" and {} more", numbers.len() - 1) } else { String::new() };
    format!("run `berth repair {job} --window {windows}` to materialize it{more}")
}

/// Returns the reason a waiting run cannot start, or a finished run cannot be retried.
pub(crate) fn blocker_of_run(state: &State, run: &Run) -> Option<Blocker> {
    run.target.as_ref().and_then(|target| blocker(state, target.window, target.revision))
}

impl State {
    /// Returns the reason no new run can be created for a window.
    pub fn blocker_of_new_run(&self, window: Window) -> Option<Blocker> {
        blocker_excluding(self, window, |_| false)
    }
}

/// Like [`State::blocker_of_new_run`], but ignores the input windows that match `is_excluded`.
pub fn blocker_excluding(
    state: &State,
    window: Window,
    is_excluded: impl Fn(Window) -> bool,
) -> Option<Blocker> {
    let dataset = state.dataset(window.dataset);
    if !dataset.job.is_some_and(|job| state.job(job).enabled) {
        return Some(Blocker::NoJob);
    }

    let other = || runs_for(state, window).next().map(|run| Blocker::Busy(window, state.run(run).id));
    let mut inputs = inputs_of(state, window, dataset.revision).filter(|(input, _)| !is_excluded(*input));
    inputs.find_map(|(input, read)| blocker_at(state, input, read)).or_else(other)
}

/// Returns why an existing run cannot start on `window`. `revision` is the version of the job's declared
/// inputs that the run uses. Another run for the window is an obstacle only once it has started.
pub(super) fn blocker(state: &State, window: Window, revision: u16) -> Option<Blocker> {
    let of_inputs =
        || inputs_of(state, window, revision).find_map(|(input, read)| blocker_at(state, input, read));
    busy(state, window).or_else(of_inputs)
}

/// Returns all inputs that keep a window from being built. Adds the number of its inputs to `reads`.
pub fn blocked_inputs(state: &State, window: Window, revision: u16, reads: &mut usize) -> Vec<Window> {
    let inputs = inputs_of(state, window, revision).inspect(|_| *reads += 1);
    inputs.filter(|(input, read)| blocker_at(state, *input, read).is_some()).map(|(input, _)| input).collect()
}

/// Returns true if a window is in its job's queue, or a repair will get to it.
pub fn is_about_to_be_built(state: &State, window: Window) -> bool {
    state.tables.queued_windows().get(&window).is_some()
        || rebuilds_of(state, window).any(|(_, rebuild)| rebuild.state == RebuildState::Ready)
}

/// Returns why one input window blocks its reader. An optional input may be missing, unless a repair is about
/// to produce it.
fn blocker_at(state: &State, input: Window, read: &DatasetInput) -> Option<Blocker> {
    let is_needed = || !read.optional || rebuilds_of(state, input).next().is_some();
    window_blocker(state, input).filter(|blocker| *blocker != Blocker::Missing(input) || is_needed())
}

/// Returns the reason a window cannot be read yet. Dependencies through `inputs` and `after` both use this.
pub fn window_blocker(state: &State, window: Window) -> Option<Blocker> {
    if let Some(blocker) = busy(state, window) {
        return Some(blocker);
    }
    if state.is_unreliable(window) {
        return Some(Blocker::Stale(window));
    }
    if !is_materialized(state, window) {
        return Some(Blocker::Missing(window));
    }
    None
}

fn busy(state: &State, window: Window) -> Option<Blocker> {
    writer_of(state, window).map(|(run, _)| Blocker::Busy(window, run.id))
}

/// Returns the URIs that a node must check to evaluate a wait condition, or `None` if the condition is
/// not an existence check on one of the run's inputs. The list is empty if a Berth job produced the
/// input, so that no check is needed.
pub(crate) fn uris_to_check(state: &State, run: &Run, condition: &Condition) -> Option<Vec<String>> {
    if condition.kind != ConditionKind::Exists {
        return None;
    }

    let target = run.target.as_ref()?;
    let inputs = &state.spec(run.spec).data.as_ref()?.inputs;
    let position = inputs.iter().position(|input| input.uri.0 == condition.subject)?;
    let read = state.revision(target.window.dataset, target.revision).reads.get(position)?;

    let is_satisfied = !read.producers.is_empty() && !read.optional && condition.settings.is_empty();
    Some(if is_satisfied { Vec::new() } else { state.uris_read(target.window, read).collect() })
}
