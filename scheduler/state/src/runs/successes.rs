//! Keeps the successes that a job's later runs continue from (`docs/design/jobs.md#the-previous-success`).
//!
//! A run's *previous success* is the one with the latest logical date before its own, among those with the same
//! parameter values. Whatever is in doubt is not recorded, and whatever is evicted leaves an earlier date or the default.
//! An incremental job may therefore repeat an interval, but never skips one.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::encoding::hash;
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{KEPT_OUTPUT_BYTES_MAX, Metadata, Param, References, TaskRole};
use berth_types::model::{KeptSuccess, Outputs, ParamsKey, Run, RunState, Step, StepState, Success};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::outcomes::params_key;
use super::tables;
use crate::State;
use crate::store::{Change, Check, ensure};

/// The number of a job's successes that are kept although a later date has succeeded. Runs for past dates read them.
const EARLIER_MAX: usize = 400;
/// The number of different sets of parameter values whose latest success a job keeps.
const LATEST_MAX: usize = 10_000;
/// The number of a job's newest runs that are searched for a success from before the job used `previous`.
const SEARCHED_RUNS_MAX: usize = 200;

/// How far an ad hoc date can be ahead of the cluster's time, because it has to differ from every other one.
const AHEAD_MAX: Millis = Millis::from_secs(1);

/// A job and its parameter values, and a logical date.
pub(crate) type SuccessKey = ((JobHandle, ParamsKey), Timestamp);

fn series(of: (JobHandle, ParamsKey)) -> RangeInclusive<SuccessKey> {
    (of, Timestamp(0))..=(of, Timestamp::MAX)
}

fn keys_of_job(job: JobHandle) -> RangeInclusive<SuccessKey> {
    ((job, ParamsKey::DEFAULTS), Timestamp(0))..=((job, ParamsKey::MAX), Timestamp::MAX)
}

fn key_of(state: &State, run: &Run) -> SuccessKey {
    ((run.job, params_key(state, run)), run.logical_date)
}

/// Computes [`KeptSuccess::defaults`]. A default that differs from run to run, such as a date, is left out.
fn defaults_of(state: &State, run: &Run) -> BTreeMap<String, u128> {
    let fixed = state.run_with_id(run.id).and_then(|handle| state.run_values(handle));
    let value_of = |variable: &Variable| match variable {
        Variable::Var(name) => fixed.and_then(|fixed| fixed.variables.get(name)).cloned().ok_or(()),
        _ => Err(()),
    };

    let is_given =
        |param: &Param| run.params.as_ref().is_some_and(|given| param.override_in(given).is_some());
    let params = state.spec(run.spec).params.iter().filter(|param| !is_given(param));
    params
        .filter_map(|param| {
            Some((param.name.clone(), hash::fingerprint(&param.default.as_ref()?.render(value_of).ok()?)))
        })
        .collect()
}

/// Returns the name of the job of which this run is a trial.
fn original_of<'a>(state: &'a State, run: &Run) -> Option<&'a String> {
    state.spec(run.spec).metadata.labels.get(Metadata::COPY_OF)
}

/// Finds the previous success of a run, with the outputs that its spec reads.
pub(super) fn previous_of(cx: &mut Change<'_>, handle: RunHandle) -> Option<Arc<Success>> {
    let state = &*cx.state;
    let run = state.run(handle);
    let wanted = state.references(run.spec)?;
    let job = match original_of(state, run) {
        Some(name) => state.job_named(state.job(run.job).tenant, name)?,
        None => run.job,
    };

    let of = (job, params_key(state, run));
    let kept = state.tables.successes().range((of, Timestamp(0))..(of, run.logical_date)).next_back();
    let mut reads = wanted.previous_outputs.len();
    let defaults = defaults_of(state, run);
    reads += defaults.len();

    // An edit of a default, or of a variable in it, gives a run other values under the same key.
    let agrees = |earlier: &BTreeMap<String, u128>| {
        earlier.iter().all(|(name, value)| defaults.get(name).is_none_or(|own| own == value))
    };
    let mut success = match kept {
        Some((_, kept)) => agrees(&kept.defaults).then(|| Success::clone(&kept.success)),
        None => search_runs(state, of, run.logical_date, &mut reads)
            .filter(|found| agrees(&defaults_of(state, found)))
            .map(new_success),
    };

    // An edit can have added an output that the success was recorded without.
    if let Some(success) = &mut success {
        if let Some(source) = state.run_with_id(success.run) {
            success.outputs.extend(written_by(state, state.run(source), wanted));
        }
        success.outputs.retain(|output, _| wanted.previous_outputs.contains(output));
    }
    cx.spend_on_reads(reads);
    success.map(Arc::new)
}

/// Searches the runs that still have their records for the latest success before a date.
fn search_runs<'a>(
    state: &'a State,
    of: (JobHandle, ParamsKey),
    before: Timestamp,
    reads: &mut usize,
) -> Option<&'a Run> {
    let all = (of.0, Timestamp(0), RunHandle(0))..=(of.0, Timestamp::MAX, RunHandle(u64::MAX));
    let newest = state.index.runs_of_job().range(all).rev().take(SEARCHED_RUNS_MAX);
    let runs = newest.map(|(.., run)| state.run(*run)).inspect(|run| *reads += 1 + usize::from(run.steps));
    runs.filter(|run| run.logical_date < before && key_of(state, run).0 == of && counts(state, run))
        .max_by_key(|run| run.logical_date)
}

fn new_success(run: &Run) -> Success {
    Success { run: run.id, logical_date: run.logical_date, outputs: BTreeMap::new() }
}

/// Returns true if a run is known to have done its work up to its logical date.
fn counts(state: &State, run: &Run) -> bool {
    let RunState::Ended { reason: EndReason::Succeeded, .. } = run.state else { return false };

    // A run for a date that is still ahead has not seen the data until then.
    if original_of(state, run).is_some()
        || run.started.is_none_or(|started| started < run.logical_date - AHEAD_MAX)
    {
        return false;
    }

    let is_in_doubt = |step: &Step| {
        let has_failed = step.failed > 0 || step.state == StepState::Failed;
        has_failed || step.mark.is_some() || !step.item_marks().is_empty()
    };
    let mut work = state.task_steps(run).filter(|step| state.task_spec(step).role == TaskRole::Main);
    let mut readers =
        state.references(run.spec).into_iter().flat_map(|references| &references.previous_readers);
    let has_read_all = |step: &Step| {
        let has_all_nodes = state.step_nodes(step).is_none_or(|nodes| nodes.unreached.is_empty());
        step.state == StepState::Succeeded && step.skipped == 0 && has_all_nodes
    };
    !work.any(is_in_doubt) && readers.all(|position| has_read_all(state.step(run.step(*position))))
}

/// Returns those of the `wanted` outputs for which a run has written a value.
fn written_by(state: &State, run: &Run, wanted: &References) -> Vec<((String, String), String)> {
    let value = |(task, key): &(String, String)| {
        let step = state.step(run.step(state.spec_record(run.spec).position_of(task)?));
        let values = state.outputs_of(step).next().filter(|_| step.size == 1)?.values(key);
        (!values.is_empty()).then(|| values.join(" "))
    };
    wanted.previous_outputs.iter().filter_map(|output| Some((output.clone(), value(output)?))).collect()
}

/// Rejects a task's outputs if the job's next run reads one that cannot be kept for it.
pub(super) fn check_outputs(state: &State, step: &Step, outputs: &Outputs) -> Result<(), String> {
    let Some(references) = state.references(state.run(step.run).spec) else { return Ok(()) };
    let name = &state.task_spec(step).name;

    let mut bytes = 0;
    for (_, key) in references.previous_outputs.iter().filter(|(task, _)| task == name) {
        let values = outputs.values(key);
        bytes += values.iter().map(|value| value.len() + 1).sum::<usize>();
        let has_blobs =
            outputs.large.contains_key(key) || values.iter().any(|value| outputs.file(value).is_some());
        if has_blobs || bytes > KEPT_OUTPUT_BYTES_MAX {
            return Err(format!(
                "cannot keep `{key}` for the next run: a task can leave it {KEPT_OUTPUT_BYTES_MAX} bytes of text, and no \
                 files; store the data elsewhere, and pass its location"
            ));
        }
    }
    Ok(())
}

/// Records a run that has finished, if its job's later runs can continue from it.
pub(super) fn record_success(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);

    // The run may be of a version from before the job used `previous`.
    let specs = [cx.state.job(run.job).spec, run.spec];
    let wanted = specs.into_iter().filter_map(|spec| cx.state.references(spec)).find(|it| it.uses_previous);
    let Some(wanted) = wanted.filter(|_| counts(cx.state, run) && !cx.state.job(run.job).deleted) else {
        return;
    };

    // A run that has found nothing new need not repeat the mark that it was given.
    let given = cx.state.run_values(handle).and_then(|values| values.previous.as_deref());
    let mut outputs = given.map(|previous| previous.outputs.clone()).unwrap_or_default();
    outputs.extend(written_by(cx.state, run, wanted));

    let key = key_of(cx.state, run);
    let success = Arc::new(Success { outputs, ..new_success(run) });
    let kept = KeptSuccess {
        success,
        is_latest: false,
        recorded: cx.entry.index,
        defaults: defaults_of(cx.state, run),
    };
    change_series(cx, key.0, |state| _ = tables::successes::insert(state, key, kept));
    evict(cx, key.0.0, false, EARLIER_MAX);
    evict(cx, key.0.0, true, LATEST_MAX);
}

/// Takes back the success of a run that is retried, or of which a task is marked.
pub(super) fn withdraw_success(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    if cx.state.tables.successes().range(keys_of_job(run.job)).next().is_none() {
        return;
    }

    let key = key_of(cx.state, run);
    if cx.state.tables.successes().get(&key).is_some_and(|kept| kept.success.run == run.id) {
        change_series(cx, key.0, |state| _ = tables::successes::remove(state, &key));
    }
}

/// Changes the successes for one set of parameter values, and keeps their `is_latest` right.
fn change_series(cx: &mut Change<'_>, of: (JobHandle, ParamsKey), change: impl FnOnce(&mut State)) {
    let mark_last = |state: &mut State, is_latest| {
        let last = state.tables.successes().range(series(of)).next_back().map(|(key, _)| *key);
        last.and_then(|key| tables::successes::update(state, &key, |kept| kept.is_latest = is_latest));
    };
    mark_last(cx.state, false);
    change(cx.state);
    mark_last(cx.state, true);
    cx.spend_saturating(1);
}

/// Removes the record that was written first, if a job has more than `max` of this kind.
fn evict(cx: &mut Change<'_>, job: JobHandle, is_latest: bool, max: usize) {
    if cx.state.index.success_counts().get((job, is_latest)) <= max as u64 {
        return;
    }

    let first = (job, is_latest, 0, *keys_of_job(job).start());
    let Some(&(.., key)) = cx.state.index.successes_by_age().get_next(&first) else { return };
    let doomed = if is_latest { series(key.0) } else { key..=key };
    remove_all(cx, doomed);
}

/// Removes the successes of a job whose logical date is after a time.
pub(super) fn forget_successes_after(cx: &mut Change<'_>, job: JobHandle, time: Timestamp) {
    let all = cx.state.tables.successes().range(keys_of_job(job));
    for key in Vec::from_iter(all.map(|(key, _)| *key).filter(|(_, date)| *date > time)) {
        change_series(cx, key.0, |state| _ = tables::successes::remove(state, &key));
    }
}

pub(super) fn delete_successes(cx: &mut Change<'_>, job: JobHandle) {
    remove_all(cx, keys_of_job(job));
}

fn remove_all(cx: &mut Change<'_>, keys: RangeInclusive<SuccessKey>) {
    let keys = Vec::from_iter(cx.state.tables.successes().range(keys).map(|(key, _)| *key));
    cx.spend_on_reads(keys.len());
    for key in &keys {
        tables::successes::remove(cx.state, key);
    }
}

/// Checks that successes and fixed values belong to what exists, and that the last of each series is marked.
pub(super) fn values_have_owners(state: &State) -> Check {
    for (&(of, date), kept) in state.tables.successes().iter() {
        let is_last =
            state.tables.successes().range(series(of)).next_back().is_some_and(|(key, _)| key.1 == date);
        let has_job = state.tables.jobs().get(of.0).is_some_and(|job| !job.deleted);
        ensure(
            "a success has a job, and knows if it is the latest",
            has_job && kept.is_latest == is_last,
            || kept.success.run.to_string(),
        )?;
    }
    for (run, _) in state.tables.run_values().iter() {
        ensure("fixed values belong to a run", state.tables.runs().get(*run).is_some(), || {
            format!("{run:?}")
        })?;
    }
    Ok(())
}
