//! Computes the scheduled times of a backfill from the view that serves the request.

use std::collections::BTreeSet;

use berth_calendar::Plan;
use berth_proto::v1::{BackfillMode, BackfillRequest};
use berth_state::apply::backfill::INSTANTS_MAX;
use berth_state::{OUTCOMES_OF_JOB_MAX, State};
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, RequestId};
use berth_types::job_spec::Owner;
use berth_types::model::{OutcomeKind, RunCause, RunState, Window};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use tonic::Status;

use crate::api::invalid;

/// The most instants that are looked at.
const LOOKED_AT_MAX: usize = 100_000;

/// The backfill that an earlier request with this key has begun. The instants would be others now.
pub(in crate::api) fn begun(state: &State, key: RequestId) -> Option<u64> {
    match state.tables().requests.get(&key)?.reply {
        Reply::Backfilling { id } => Some(id),
        _ => None,
    }
}

/// The instants that get a run, in the order in which the runs start.
pub(in crate::api) fn instants(
    state: &State,
    handle: JobHandle,
    request: &BackfillRequest,
) -> Result<Vec<Timestamp>, Status> {
    let job = state.job(handle);
    let schedule = state.spec(job.spec).schedule.as_ref();
    let when = &schedule.ok_or_else(|| invalid("job", "has no schedule, so it has no instants"))?.when;
    let owner = Owner { tenant: &state.tenant(job.tenant).name, job: &job.name };
    let until = Timestamp(request.until_ms).min(state.time());
    let plan = Plan::new(when, owner).map_err(|_| invalid("job", "has a schedule that is not understood"))?;
    let next_after = |at: Timestamp| plan.next_after(at).map(|next| next.at);
    let mut found = Vec::new();
    let mut next = next_after(Timestamp(request.from_ms) - Millis(1));
    let mut looked_at = 0;
    let known = state.index().outcomes_of_job.get(&handle).copied().unwrap_or_default();
    let mut history = state.tables().outcomes.range((handle, Timestamp(0))..=(handle, Timestamp::FAR));
    let oldest = history.next().map(|((_, at), _)| *at).filter(|_| known >= OUTCOMES_OF_JOB_MAX);
    if request.mode() != BackfillMode::All
        && oldest.is_some_and(|oldest| next.is_some_and(|next| next < oldest))
    {
        let why =
            "lies before the history of the job (`berth job history`): begin later, or use the mode `all`";
        return Err(invalid("from_ms", why));
    }
    let by_hand = by_hand(state, handle, request.mode());
    while let Some(at) = next.filter(|at| *at <= until) {
        looked_at += 1;
        if !by_hand.contains(&at) && wants(state, handle, request.mode(), at) {
            found.push(at);
        }
        if found.len() > INSTANTS_MAX || looked_at > LOOKED_AT_MAX {
            return Err(invalid("until_ms", "leaves more than 10,000 instants: choose a shorter range"));
        }
        next = next_after(at);
    }
    if request.newest_first {
        found.reverse();
    }
    Ok(found)
}

/// The instants that need no run because a person has run the job for them.
fn by_hand(state: &State, job: JobHandle, mode: BackfillMode) -> BTreeSet<Timestamp> {
    let enough = |reason: &EndReason| mode != BackfillMode::Failed || reason.is_success();
    let runs = state.index().runs_of(job).map(|run| state.run(run)).filter_map(|run| match &run.state {
        RunState::Ended { reason, .. } => enough(reason).then_some((run.cause, run.nominal)),
        RunState::Active | RunState::Cancelling { .. } | RunState::Waiting(_) => {
            Some((run.cause, run.nominal))
        }
    });
    let summaries = state.index().summaries_of(job).filter_map(|id| state.tables().summaries.get(&id));
    let older = summaries.filter(|old| enough(&old.reason)).map(|old| (old.cause, old.nominal));
    let manual = runs.chain(older).filter(|(cause, _)| matches!(cause, RunCause::Manual(_)));
    if mode == BackfillMode::All { BTreeSet::new() } else { manual.map(|(_, nominal)| nominal).collect() }
}

fn wants(state: &State, job: JobHandle, mode: BackfillMode, at: Timestamp) -> bool {
    let window = state.stage_of(job).map(|stage| Window { stage, number: state.grid(stage).before(at) });
    if mode != BackfillMode::All && window.is_some_and(|window| state.is_fresh(window)) {
        return false;
    }
    let outcome = state.tables().outcomes.get(&(job, at)).map(|outcome| outcome.kind);
    match (mode, outcome) {
        (BackfillMode::All, _) | (_, None | Some(OutcomeKind::Skipped(_))) => true,
        (BackfillMode::Failed, Some(OutcomeKind::Run(id))) => {
            state.end_of_run(id).is_some_and(|reason| !EndReason::is_success(reason))
        }
        (BackfillMode::Missing | BackfillMode::Unspecified, Some(OutcomeKind::Run(_))) => false,
    }
}
