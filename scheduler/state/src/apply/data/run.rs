//! Updates the lineage state of a dataset's time window when its run starts or finishes.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{JobSpec, ProgramSpec, TaskRole};
use berth_types::model::{
    AttemptState, Cost, DataVersion, Materialization, Run, RunCause, Stale, StaleCause, Step, StepState,
    TargetWindow, Window, WorkItem,
};
use berth_types::resources::CPU;
use berth_types::time::{Millis, Timestamp};

use crate::State;
use crate::apply::Change;
use crate::lineage::Blocker;

/// Number of an array's tasks that are sampled to estimate its cost.
const COST_SAMPLE_SIZE: u32 = 16;

impl Change<'_> {
    /// Returns the time window that a run materializes: the last one that ends at or before the run's logical
    /// date.
    pub(in crate::apply) fn target_window_for(
        &mut self,
        job: JobHandle,
        spec: &JobSpec,
        logical_date: Timestamp,
    ) -> Option<TargetWindow> {
        let dataset = self.find_dataset(job, spec.data.as_ref()?)?;
        let window = Window { dataset, number: self.state.grid(dataset).before(logical_date) };
        Some(TargetWindow { window, revision: self.intern_revision(dataset, spec), started: None })
    }

    /// Returns the reason a run cannot be retried yet. Retries adopted after a restore have already started and
    /// are never blocked.
    pub(in crate::apply) fn blocker(&self, target: TargetWindow) -> Option<Blocker> {
        self.state.blocker(target.window, target.revision).filter(|_| !self.is_adopting)
    }

    /// Marks a run's time window as in progress. If a retry reuses results of earlier tasks, the run keeps its
    /// original start time, because it still depends on the inputs those tasks read.
    pub(in crate::apply) fn begin_window(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some(&target) = run.target.as_deref() else { return };
        if target.started.is_none() || working_steps(self.state, run).all(|step| step.succeeded == 0) {
            let started = Some(self.unique_timestamp());
            self.set_target(handle, TargetWindow { started, ..target });
        }
    }

    /// Returns true if this is a wait step that has nothing to wait for, because other jobs have already
    /// materialized all the inputs that its conditions refer to.
    pub(in crate::apply) fn is_wait_satisfied(&self, step: &Step) -> bool {
        let ProgramSpec::Wait(wait) = &self.state.task_spec(step).program else { return false };
        let run = self.state.run(step.run);
        wait.conditions
            .iter()
            .all(|condition| self.state.uris_to_check(run, condition).is_some_and(|uris| uris.is_empty()))
    }

    pub(in crate::apply) fn end_window(&mut self, handle: RunHandle, succeeded: bool) {
        let run = self.state.run(handle);
        let Some(&TargetWindow { window, revision, started }) = run.target.as_deref() else { return };
        let no_downstream =
            run.no_downstream && !matches!(run.cause, RunCause::Inputs { .. } | RunCause::Repair { .. });
        let was_last_writer =
            self.state.materializations(window).last().is_some_and(|record| record.run == run.id);
        let has_written = self.state.is_materialized(window)
            && working_steps(self.state, run).any(|step| step.attempts > 0);
        let spec = self.state.spec(run.spec);
        // A run with parameters of its own may write only part of what the job's automatic runs do.
        let is_partial = self.state.is_variant(run) && (spec.schedule.is_some() || spec.after.is_some());
        let is_complete = succeeded && !is_partial && has_written_outputs(self.state, run);
        let has_tried =
            |step: &Step| step.attempts > 0 && !self.state.task_spec(step).flow.outputs.is_empty();
        let is_damaged = !succeeded || (!is_partial && self.state.task_steps(run).any(has_tried));
        self.state.index.links.runs.remove(&(window, handle));
        self.enqueue_work(WorkItem::Check(window));
        let Some(started) = started else { return };
        self.wake_readers_later(window, !no_downstream);
        if is_complete {
            self.record_success(handle, window, revision, started);
        } else if was_last_writer || (has_written && is_damaged) {
            self.mark_stale(window, Stale { since: Timestamp(0), cause: StaleCause::Failed });
        } else if !self.state.is_materialized(window) {
            self.state.tables.stale.remove(&window);
        }
    }

    pub(super) fn set_target(&mut self, handle: RunHandle, target: TargetWindow) {
        self.state.tables.runs.update(handle, |run| run.target = Some(Arc::new(target)));
    }

    fn record_success(&mut self, handle: RunHandle, window: Window, revision: u16, started: Timestamp) {
        let ended = self.unique_timestamp();
        let run = self.state.run(handle);
        let (job_version, data_version) =
            (u32::try_from(run.version).unwrap_or(u32::MAX), data_version_of(self.state, run));
        let record = Materialization {
            slot: window.slot(),
            revision,
            job_version,
            run: run.id,
            started,
            ended,
            data_version,
        };
        let cost = cost_of(self.state, run);
        self.state.tables.datasets.update(&window.dataset, |dataset| {
            let mean = |old: u64, new: u64| if old == 0 { new } else { old.midpoint(old.midpoint(new)) };
            dataset.cost = Cost {
                duration: Millis(mean(dataset.cost.duration.0, cost.duration.0)),
                core_ms: mean(dataset.cost.core_ms, cost.core_ms),
            };
        });
        // Skip the notification during a repair, which sends a single one for all windows of a dataset.
        if self.state.is_materialized(window) && self.state.rebuilds_of(window).next().is_none() {
            self.notify_rebuilt(window.dataset, &window.numbers());
        }
        self.record(window, record);
        self.mark_readers_later(window);
        if self.state.tables.stale.get(&window).is_some_and(|stale| stale.since < started) {
            self.state.tables.stale.remove(&window);
        }
        let changed = self
            .state
            .inputs_of(window, revision)
            .find(|(input, _)| self.state.has_changed_since(*input, started));
        if let Some((input, _)) = changed {
            self.mark_stale(window, Stale { since: started, cause: StaleCause::Input(input) });
        }
        if self.state.is_stale(window) {
            self.enqueue_work(WorkItem::Start(window));
        }
    }
}

/// Returns true if a task has succeeded, and each output that tasks declare has a writer that succeeded.
fn has_written_outputs(state: &State, run: &Run) -> bool {
    let has_worked =
        |step: &Step| step.state == StepState::Succeeded || (step.succeeded > 0 && step.failed == 0);
    let mut is_written: BTreeMap<u16, bool> = BTreeMap::new();
    for step in state.task_steps(run) {
        for output in &state.task_spec(step).flow.outputs {
            *is_written.entry(*output).or_default() |= has_worked(step);
        }
    }
    let can_write = |step: &&Step| {
        let task = state.task_spec(step);
        task.role == TaskRole::Main && (task.control().is_none() || task.child_job().is_some())
    };
    let mut work = working_steps(state, run).filter(can_write).peekable();
    // A job that only waits stands for data that something else writes.
    let only_waits = work.peek().is_none();
    is_written.into_values().all(|is_written| is_written)
        && if only_waits { state.task_steps(run).any(has_worked) } else { work.any(has_worked) }
}

/// Returns the steps of a run, excluding wait steps.
fn working_steps<'a>(state: &'a State, run: &Run) -> impl DoubleEndedIterator<Item = &'a Step> + use<'a> {
    state.task_steps(run).filter(|step| !matches!(state.task_spec(step).program, ProgramSpec::Wait(_)))
}

/// Returns the `version` or `data_version` output of the last non-array task that has one.
fn data_version_of(state: &State, run: &Run) -> DataVersion {
    let mut outputs =
        working_steps(state, run).rev().filter(|step| step.size == 1).flat_map(|step| state.outputs_of(step));
    let text = outputs
        .find_map(|outputs| outputs.values("version").last().or(outputs.values("data_version").last()));
    text.map(|text| DataVersion::of(text)).unwrap_or_default()
}

fn cost_of(state: &State, run: &Run) -> Cost {
    let mut cost = Cost::default();
    for step in working_steps(state, run).filter(|step| step.size > 0) {
        let sample = step.size.min(COST_SAMPLE_SIZE);
        let attempts =
            (0..sample).filter_map(|index| state.tables.attempts.get(state.latest_attempt(step, index)?));
        let durations = attempts.filter_map(|attempt| match attempt.state {
            AttemptState::Ended { at, .. } => Some(at.since(attempt.placed)),
            AttemptState::Starting | AttemptState::Running | AttemptState::Stopping(_) => None,
        });
        let mean = durations.fold(Millis(0), |sum, duration| sum + duration).0 / u64::from(sample);
        let cpu_milli = state.task_spec(step).resources.get(CPU).copied().unwrap_or_default();
        cost.duration = cost.duration + Millis(mean);
        cost.core_ms = cost
            .core_ms
            .saturating_add(mean.saturating_mul(cpu_milli).saturating_mul(step.size.into()) / 1000);
    }
    // Steps may have run in parallel, so cap the sum at the run's elapsed time.
    Cost { duration: cost.duration.min(state.time().since(run.created)), ..cost }
}
