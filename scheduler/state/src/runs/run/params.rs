//! The parameters of a run: those that it inherits from upstream runs, and those that size its arrays.
//!
//! A run that an upstream job triggers inherits that run's explicit values for the parameters that both jobs
//! declare. With several upstream jobs, the matching runs of the others are its "partners". They may have
//! finished long ago and been compacted, so their values are kept in their outcomes, the recorded results of
//! their dates.
//!
//! Costs are given in reads, the unit of the budget that bounds the work of one Raft log entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec;
use berth_types::job_spec::{Count, EVENTS_PARAM, Values};
use berth_types::model::{DownstreamRequest, Run, Step};
use berth_types::reason::{EndReason, REASON_TEXT_MAX};

use crate::State;
use crate::runs::outcomes::join::{inherit, values_of};
use crate::runs::outcomes::{jobs_waiting_for, outcome_for};
use crate::store::Change;

/// Copying or parsing this many bytes of a value costs about as much as reading one record.
const BYTES_PER_READ: usize = 32;

/// Returns the values that upstream runs were given for the parameters that the requested job also declares.
/// Returns `None` if they were lost, because a run was compacted or an outcome evicted while the request was queued.
pub(crate) fn inherited_params(cx: &mut Change<'_>, request: &DownstreamRequest) -> Option<Values> {
    let upstream = cx.state.tables.runs().get(request.upstream).filter(|run| !run.compacting);
    if request.inherits_params && upstream.is_none() {
        return None;
    }

    let state = &*cx.state;
    let mut values = Values::new();
    inherit(state, request.job, upstream.and_then(|run| run.params.as_deref()), &mut values);
    for partner in &request.partners {
        let outcome = outcome_for(state, partner.job, partner.date, partner.key)?;
        inherit(state, request.job, values_of(state, partner.job, outcome), &mut values);
    }

    cx.spend_on_reads((1 + request.partners.len()) * values.len() + value_reads(Some(&values)));
    Some(values)
}

/// Computes [`berth_types::model::Outcome::params`] for a finished run: the values that the jobs which follow it
/// may inherit or compare later. Returns `None` if there are none.
pub(in crate::runs) fn params_for_joins(cx: &mut Change<'_>, handle: RunHandle) -> Option<Arc<Values>> {
    let state = &*cx.state;
    let mut reads = 0;
    let run = state.run(handle);
    let own = run.params.as_deref()?;

    let waiting = jobs_waiting_for(state, run.job, &mut reads);
    let followers = state.downstream_of(run.job).chain(waiting);
    let followers = followers.inspect(|job| reads += state.spec(state.job(*job).spec).params.len());
    let values = to_values(followers.flat_map(|job| inheritable(state, own, job)));

    cx.spend_on_reads(reads + bytes_of(&values) / BYTES_PER_READ);
    (!values.is_empty()).then(|| Arc::new(values))
}

/// Returns those of an upstream run's values that a run of `job` inherits.
pub(crate) fn inheritable<'a>(
    state: &'a State,
    values: &'a Values,
    job: JobHandle,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    // The list of trigger events is never inherited, because each event belongs to exactly one run.
    let params = state.spec(state.job(job).spec).params.iter().filter(|param| param.name != EVENTS_PARAM);
    params.filter_map(|param| values.get_key_value(&param.name))
}

/// Returns the cost in reads of copying, comparing or hashing these values.
pub fn value_reads(values: Option<&Values>) -> usize {
    values.map_or(0, bytes_of) / BYTES_PER_READ
}

/// Fails a step if its run has inherited a value that its own job does not accept. A user's invalid value is
/// rejected with the request, but a triggered run has no caller, so the error has to appear in the run.
pub(super) fn check_inherited_params(state: &State, step: &Step) -> Result<(), EndReason> {
    let run = state.run(step.run);
    let Some(values) = inherited(run) else { return Ok(()) };

    if let Some(error) = job_spec::params_error(&state.spec(run.spec).params, values) {
        return Err(start_failed(format!("cannot use the upstream run's parameters: {error}")));
    }
    Ok(())
}

/// Returns the size of a step whose `count` is the parameter `name`.
pub(super) fn size_from_param(state: &State, step: &Step, name: &str) -> Result<u32, EndReason> {
    let run = state.run(step.run);
    let limit = state.limits.array;
    let param = state.spec(run.spec).param(name).ok_or_else(|| format!("parameter `{name}` has no value"));
    let size = param.and_then(|param| param.array_size(run.params.as_deref())).map_err(start_failed)?;

    if size > limit {
        return Err(start_failed(format!(
            "`{name}` asks for {size} indexes, but an array is limited to {limit}"
        )));
    }
    Ok(size)
}

/// Returns the cost in reads of the parameters that are parsed when a step opens.
pub(super) fn param_reads(state: &State, step: &Step) -> usize {
    let run = state.run(step.run);
    let options = state.spec(run.spec).params.iter().map(|param| param.options.len());
    let checked =
        inherited(run).map_or(0, |values| bytes_of(values) / BYTES_PER_READ + options.sum::<usize>());

    let is_counted = matches!(state.task_spec(step).count, Count::Param(_));
    let counted = if is_counted { job_spec::PARAM_BYTES_MAX / BYTES_PER_READ } else { 0 };
    checked + counted
}

/// Copies the last value of each name.
fn to_values<'a>(entries: impl Iterator<Item = (&'a String, &'a String)>) -> Values {
    let last: BTreeMap<&String, &String> = entries.collect();
    last.into_iter().map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns a run's values if an upstream run has triggered it.
fn inherited(run: &Run) -> Option<&Values> {
    run.upstream.and(run.params.as_deref())
}

fn bytes_of(values: &Values) -> usize {
    values.values().map(String::len).sum()
}

fn start_failed(message: String) -> EndReason {
    EndReason::StartFailed(message.into()).truncate_text(REASON_TEXT_MAX)
}
