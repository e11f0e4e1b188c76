//! Updates the lineage state of a dataset's time window when its run starts or finishes.
//!
//! A dataset is the output of one job, and each run writes ("materializes") one time window of it. Staleness
//! is decided by comparing timestamps: a window is out of date if one of its inputs was written after the
//! window's run started. `begin_window` records that start. `end_window` records the new data and has the
//! windows downstream marked as stale, or marks the window itself as stale if the run may have left it half
//! written.

use std::collections::{BTreeMap, BTreeSet};

use crate::lineage::freshness::stale_cause;
use berth_types::encoding::hash;
use berth_types::id::SpecHandle;
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::ProgramSpec;
use berth_types::model::{
    AttemptState, Cost, DataVersion, Materialization, Run, RunCause, Stale, StaleCause, Step, StepState,
    TargetWindow, Window, WorkItem,
};
use berth_types::resources::CPU;
use berth_types::time::{Millis, Timestamp};

use super::link::{find_dataset, intern_revision};
use super::notify::notify_rebuilt;
use super::record::record_materialization;
use super::{mark_if_moved, mark_readers_later, mark_stale, wake_readers_later};
use crate::lineage::blocker::{Blocker, blocker, uris_to_check};
use crate::lineage::edges::inputs_of;
use crate::lineage::{is_materialized, materializations, rebuilds_of, tables};
use crate::store::Change;
use crate::{State, runs, store};

/// Number of an array's tasks that are sampled to estimate its cost.
const COST_SAMPLE_SIZE: u32 = 16;
/// The size up to which the versions of an array count. Reading them is not split across log entries.
const VERSIONS_MAX: usize = 1_000;

/// Returns the time window that a run materializes: the last one that ends at or before the run's logical
/// date. `run` is given if it exists already, and may have fixed the variables in its URIs.
pub(crate) fn target_window_for(
    cx: &mut Change<'_>,
    job: JobHandle,
    spec: SpecHandle,
    run: Option<RunHandle>,
    logical_date: Timestamp,
) -> Option<TargetWindow> {
    let dataset = find_dataset(cx, job, cx.state.spec(spec).data.as_ref()?)?;
    let window = Window { dataset, number: cx.state.grid(dataset).before(logical_date) };
    let variables = cx.state.uri_variables(cx.state.job(job).tenant, spec, run);
    Some(TargetWindow { window, revision: intern_revision(cx, dataset, spec, &variables), started: None })
}

/// Returns the reason a run cannot be retried yet. Retries adopted after a restore have already started and
/// are never blocked.
pub(crate) fn blocker_of_target(cx: &Change<'_>, target: TargetWindow) -> Option<Blocker> {
    if cx.is_adopting {
        return None;
    }

    blocker(cx.state, target.window, target.revision)
}

/// Marks a run's time window as in progress. If a retry reuses results of earlier tasks, the run keeps its
/// original start time, because it still depends on the inputs those tasks read.
pub(crate) fn begin_window(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let Some(&target) = run.target.as_deref() else { return };
    if target.started.is_none() || working_steps(cx.state, run).all(|step| step.succeeded == 0) {
        let started = Some(store::unique_timestamp(cx));
        runs::set_target(cx, handle, TargetWindow { started, ..target });
    }
}

/// Returns true if this is a wait step that has nothing to wait for, because other jobs have already
/// materialized all the inputs that its conditions refer to.
pub(crate) fn is_wait_satisfied(cx: &Change<'_>, step: &Step) -> bool {
    let ProgramSpec::Wait(wait) = &cx.state.task_spec(step).program else { return false };
    let run = cx.state.run(step.run);
    wait.conditions
        .iter()
        .all(|condition| uris_to_check(cx.state, run, condition).is_some_and(|uris| uris.is_empty()))
}

/// Records what a finished run has done to its time window: materialized it, damaged it, or left it as it was.
pub(crate) fn end_window(cx: &mut Change<'_>, handle: RunHandle, succeeded: bool) {
    let run = cx.state.run(handle);
    let Some(&TargetWindow { window, revision, started }) = run.target.as_deref() else { return };

    let no_downstream =
        run.no_downstream && !matches!(run.cause, RunCause::Inputs { .. } | RunCause::Repair { .. });
    let effect = effect_on_window(cx.state, run, window, succeeded);

    cx.enqueue_work(WorkItem::Check(window));
    let Some(started) = started else { return };
    wake_readers_later(cx, window, !no_downstream);

    match effect {
        Effect::Materialized => record_success(cx, handle, window, revision, started),
        Effect::Damaged => {
            // Every run starts after time zero, so the next success clears this mark.
            mark_stale(cx, window, Stale { since: Timestamp(0), cause: StaleCause::Failed });
        }
        Effect::Unchanged if is_materialized(cx.state, window) => {}

        // The window may have been marked as stale during the run, but without data it is simply missing.
        Effect::Unchanged => {
            tables::stale::remove(cx.state, &window);
        }
    }
}

/// What a finished run has done to the data of its time window.
enum Effect {
    /// The run has written all of the window's data.
    Materialized,
    /// The window had data, which can no longer be trusted.
    Damaged,
    Unchanged,
}

fn effect_on_window(state: &State, run: &Run, window: Window, succeeded: bool) -> Effect {
    // A run with parameters of its own may write only part of what the job's automatic runs do. That changes a sound table
    // all the same.
    let spec = state.spec(run.spec);
    let is_sound_table =
        || state.is_table(window.dataset) && is_materialized(state, window) && !state.is_unreliable(window);
    let is_partial = runs::is_variant(state, run)
        && (spec.schedule.is_some() || spec.after.is_some())
        && !is_sound_table();
    if succeeded && !is_partial && has_written_outputs(state, run) {
        return Effect::Materialized;
    }

    // This run produced the current data, and was then retried or marked as failed.
    if materializations(state, window).last().is_some_and(|record| record.run == run.id) {
        return Effect::Damaged;
    }

    let may_have_overwritten =
        is_materialized(state, window) && working_steps(state, run).any(|step| step.attempts > 0);
    if !may_have_overwritten {
        return Effect::Unchanged;
    }

    // A failed run may have stopped halfway through overwriting the data. So may a successful one that
    // attempted to write a declared output but did not produce all of them, as when a failure was tolerated.
    let has_tried = |step: &Step| step.attempts > 0 && !state.task_spec(step).flow.outputs.is_empty();
    let is_damaged = !succeeded || (!is_partial && state.task_steps(run).any(has_tried));
    if is_damaged { Effect::Damaged } else { Effect::Unchanged }
}

/// Records a materialization, updates the dataset's cost estimate, and decides whether the window is now
/// fresh.
fn record_success(cx: &mut Change<'_>, handle: RunHandle, window: Window, revision: u16, started: Timestamp) {
    let ended = store::unique_timestamp(cx);
    let run = cx.state.run(handle);
    let job_version = u32::try_from(run.version).unwrap_or(u32::MAX);
    let data_version = data_version_of(cx.state, run);
    let version_key = if cx.state.is_at_level_1() { 0 } else { version_key_of(cx.state, run) };

    // What a failed run has left in between may have been read, so that counts as a change.
    let was_damaged =
        cx.state.tables.stale().get(&window).is_some_and(|stale| stale.cause == StaleCause::Failed);
    let previous = materializations(cx.state, window).last().filter(|_| !was_damaged);
    let addresses =
        |revision| cx.state.revision(window.dataset, revision).writes.iter().map(|write| &write.address);
    let same = previous.filter(|previous| {
        version_key != 0
            && previous.version_key == version_key
            && addresses(previous.revision).eq(addresses(revision))
    });
    let unchanged_since = same.map_or(Timestamp(0), Materialization::changed);

    let record = Materialization {
        slot: window.slot(),
        revision,
        job_version,
        run: run.id,
        started,
        ended,
        data_version,
        version_key,
        unchanged_since,
    };

    let cost = cost_of(cx.state, run);
    tables::datasets::update(cx.state, &window.dataset, |dataset| {
        // This is an exponential moving average, in which the new value has a weight of one quarter.
        let mean = |old: u64, new: u64| if old == 0 { new } else { old.midpoint(old.midpoint(new)) };
        dataset.cost = Cost {
            duration: Millis(mean(dataset.cost.duration.0, cost.duration.0)),
            core_ms: mean(dataset.cost.core_ms, cost.core_ms),
        };
    });

    // Skip the notification during a repair, which sends a single one for all windows of a dataset.
    if is_materialized(cx.state, window)
        && unchanged_since == Timestamp(0)
        && rebuilds_of(cx.state, window).next().is_none()
    {
        notify_rebuilt(cx, window.dataset, &window.numbers());
    }
    record_materialization(cx, window, record);
    mark_readers_later(cx, window);

    // A mark that was set during the run stays, because the run may have read the bad data.
    if cx.state.tables.stale().get(&window).is_some_and(|stale| stale.since < started) {
        tables::stale::remove(cx.state, &window);
    }

    // If an input has changed during the run, the result is already out of date.
    let cause = inputs_of(cx.state, window, revision)
        .find_map(|(input, _)| stale_cause(cx.state, input, window, started));
    if let Some(cause) = cause {
        mark_stale(cx, window, Stale { since: started, cause });
    }

    mark_if_moved(cx, window.dataset);
    if cx.state.is_stale(window) {
        cx.enqueue_work(WorkItem::Start(window));
    }
}

/// Returns true if a task has succeeded, and each output that tasks declare has a writer that succeeded.
fn has_written_outputs(state: &State, run: &Run) -> bool {
    let has_worked = |step: &Step| {
        let has_succeeded = step.state == StepState::Succeeded || (step.succeeded > 0 && step.failed == 0);
        has_succeeded && !state.has_unmet_postconditions(step)
    };
    let mut is_written: BTreeMap<u16, bool> = BTreeMap::new();
    for step in state.task_steps(run) {
        for output in &state.task_spec(step).flow.outputs {
            *is_written.entry(*output).or_default() |= has_worked(step);
        }
    }

    if is_written.into_values().any(|is_written| !is_written) {
        return false;
    }

    let mut work = state.task_steps(run).filter(|step| state.task_spec(step).can_write_data()).peekable();
    // A job that only waits stands for data that something else writes.
    let only_waits = work.peek().is_none();
    if only_waits { state.task_steps(run).any(has_worked) } else { work.any(has_worked) }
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

/// Computes [`Materialization::version_key`].
///
/// A `version` is the author's word for what its task writes, so each output needs a task that has one. A transfer's
/// `data_version` stands only for its own source, so it counts only if every task has one, and while the job stays the same.
fn version_key_of(state: &State, run: &Run) -> u64 {
    let writers = Vec::from_iter(state.task_steps(run).filter(|step| state.task_spec(step).can_write_data()));
    let of_step = |step: &Step, key: &str| -> Option<Vec<String>> {
        let outputs = state.outputs_of(step).take(VERSIONS_MAX);
        let versions = Vec::from_iter(outputs.filter_map(|outputs| outputs.values(key).last().cloned()));
        (step.size > 0 && versions.len() == step.size as usize).then_some(versions)
    };
    let explicit = Vec::from_iter(writers.iter().map(|step| of_step(step, "version")));

    // Any task may have written an output that none declares. One version can stand for one such output.
    let declared = BTreeSet::from_iter(writers.iter().flat_map(|step| &state.task_spec(step).flow.outputs));
    let outputs = state.spec(run.spec).data.as_ref().map_or(0, |data| data.outputs.len());
    let is_ambiguous = outputs > 1 && declared.len() < outputs;
    let needs_version = |step: &Step| {
        let has_some = state.outputs_of(step).next().is_some_and(|outputs| outputs.get("version").is_some());
        is_ambiguous || has_some || !state.task_spec(step).flow.outputs.is_empty()
    };
    let is_covered =
        writers.iter().zip(&explicit).all(|(step, versions)| versions.is_some() || !needs_version(step));

    let stands_for_data = if is_covered && explicit.iter().any(Option::is_some) {
        (0, explicit)
    } else {
        let implicit = Vec::from_iter(writers.iter().map(|step| of_step(step, "data_version")));
        if implicit.is_empty() || implicit.iter().any(Option::is_none) {
            return 0;
        }
        (run.version, implicit)
    };
    u64::try_from(hash::fingerprint(&stands_for_data) >> u64::BITS).unwrap_or(0)
}

/// Estimates a run's duration and reserved CPU time, from the first few tasks of each array.
fn cost_of(state: &State, run: &Run) -> Cost {
    let mut cost = Cost::default();
    for step in working_steps(state, run).filter(|step| step.size > 0) {
        let sample = step.size.min(COST_SAMPLE_SIZE);
        let attempts =
            (0..sample).filter_map(|index| state.tables.attempts().get(state.latest_attempt(step, index)?));
        let durations = attempts.filter_map(|attempt| match attempt.state {
            AttemptState::Ended { at, .. } => Some(at.since(attempt.placed)),
            AttemptState::Starting | AttemptState::Running | AttemptState::Stopping(_) => None,
        });
        let mean = durations.fold(Millis(0), |sum, duration| sum + duration).0 / u64::from(sample);

        let cpu_milli = state.task_spec(step).resources.get(CPU).copied().unwrap_or_default();
        let core_ms = mean.saturating_mul(cpu_milli).saturating_mul(step.size.into()) / 1000;
        cost.duration = cost.duration + Millis(mean);
        cost.core_ms = cost.core_ms.saturating_add(core_ms);
    }

    // Steps may have run in parallel, so cap the sum at the run's elapsed time.
    Cost { duration: cost.duration.min(state.time().since(run.created)), ..cost }
}
