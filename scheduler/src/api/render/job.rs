use berth_calendar::Plan;
use berth_proto::convert::Choice;
use berth_proto::convert::job_spec;
use berth_proto::v1;
use berth_state::State;
use berth_types::id::{JobHandle, RunId};
use berth_types::job_spec::{After, Owner};
use berth_types::model::{OutcomeKind, RunState};
use berth_types::time::Timestamp;

use super::found_run;
use crate::api::runs::list::{self, Place, Wanted};
use crate::auth::Scope;

/// The most backfills that are shown with a job.
const BACKFILLS_SHOWN: usize = 5;
/// How many instants of a schedule are shown.
const NEXT_SHOWN: usize = 5;

/// A job with its latest `runs` runs, and with its spec if requested.
pub(in crate::api) fn job(state: &State, handle: JobHandle, runs: usize, with_spec: bool) -> v1::JobView {
    let job = state.job(handle);
    let spec = state.spec(job.spec);
    v1::JobView {
        tenant: state.tenant(job.tenant).name.clone(),
        name: job.name.clone(),
        version: job.version,
        enabled: job.enabled,
        kind: spec.kind.to_proto(),
        priority: u32::from(spec.priority),
        schedule: spec.schedule.as_ref().map(job_spec::schedule_to_proto),
        schedule_text: starts(state, handle),
        next_fire_ms: job.next_fire().map(|next| next.0),
        updated_ms: job.updated.0,
        tasks: u32::try_from(spec.tasks.len()).unwrap_or(u32::MAX),
        active_runs: state.index().active_runs_of(handle).count() as u64,
        runs: latest_runs(state, handle, runs),
        spec: with_spec.then(|| job_spec::to_proto(&state.spec_of(handle))),
        failing: job.failing.as_ref().map(|failing| v1::FailingView {
            since_ms: failing.since.0,
            runs: failing.runs.into(),
            first_run: failing.first.to_string(),
        }),
        pause: job.pause.as_ref().map(|pause| v1::Pause {
            note: pause.note.clone(),
            until_ms: pause.until.map(|until| until.0),
            by: pause.by.clone(),
            since_ms: pause.since.0,
        }),
        ..Default::default()
    }
}

/// The next instants of a job's schedule. There are none while it is paused or stopped.
pub(in crate::api) fn next_instants(state: &State, handle: JobHandle) -> Vec<u64> {
    let job = state.job(handle);
    let owner = Owner { tenant: &state.tenant(job.tenant).name, job: &job.name };
    let (Some(cursor), Some(schedule)) = (job.cursor, &state.spec(job.spec).schedule) else {
        return Vec::new();
    };
    let Ok(plan) = Plan::new(&schedule.when, owner) else { return Vec::new() };
    let next = |after| plan.next_after(after).map(|next| next.at);
    let left = cursor.left.map_or(NEXT_SHOWN, |left| NEXT_SHOWN.min(left as usize));
    std::iter::successors(next(cursor.last), |at| next(*at)).take(left).map(|at| at.0).collect()
}

/// The latest backfills of a job, newest first.
pub(in crate::api) fn backfills(state: &State, job: JobHandle) -> Vec<v1::BackfillView> {
    let of_job = state.tables().backfills.iter().rev().filter(|(_, backfill)| backfill.job == job);
    of_job
        .take(BACKFILLS_SHOWN)
        .map(|(id, backfill)| v1::BackfillView {
            id: *id,
            by: backfill.by.clone(),
            created_ms: backfill.created.0,
            ended_ms: backfill.ended.map(|at| at.0),
            instants: u32::try_from(backfill.instants.len()).unwrap_or(u32::MAX),
            started: backfill.started,
            active: backfill.active,
            succeeded: backfill.succeeded,
            failed: backfill.failed,
        })
        .collect()
}

fn latest_runs(state: &State, job: JobHandle, most: usize) -> Vec<v1::RunView> {
    let wanted = Wanted {
        scope: &Scope::Everything,
        job: Some(job),
        statuses: Vec::new(),
        since: Timestamp(0),
        until: Timestamp::FAR,
    };
    let runs = list::runs(state, &wanted, Place::START).take(most);
    runs.map(|(found, _)| found_run(state, found)).collect()
}

/// The latest `most` decisions about due instants, newest first.
pub(in crate::api) fn outcomes(state: &State, job: JobHandle, most: usize) -> Vec<v1::OutcomeView> {
    let of_job = state.tables().outcomes.range((job, Timestamp(0))..=(job, Timestamp::FAR));
    of_job
        .rev()
        .take(most)
        .map(|((_, nominal), outcome)| {
            let (run, skipped, run_state) = match outcome.kind {
                OutcomeKind::Run(id) => (id.to_string(), "", state_of(state, id)),
                OutcomeKind::Skipped(reason) => (String::new(), reason.word(), String::new()),
            };
            let (nominal_ms, skipped) = (nominal.0, skipped.to_owned());
            v1::OutcomeView { nominal_ms, run, skipped, count: outcome.count, state: run_state }
        })
        .collect()
}

/// The state of a run, or why it ended; empty if the run is no longer kept.
fn state_of(state: &State, id: RunId) -> String {
    let summary = || state.tables().summaries.get(&id).map(|summary| summary.reason.to_string());
    let Some(run) = state.run_with_id(id) else { return summary().unwrap_or_default() };
    match &state.run(run).state {
        RunState::Waiting(_) => "waiting".to_owned(),
        RunState::Active => "active".to_owned(),
        RunState::Cancelling { .. } => "cancelling".to_owned(),
        RunState::Ended { reason, .. } => reason.to_string(),
    }
}

/// What starts the job by itself, for people; empty if nothing does.
fn starts(state: &State, job: JobHandle) -> String {
    let spec = state.spec(state.job(job).spec);
    let mut reads = state.stage_of(job).into_iter().flat_map(|stage| &state.present_recipe(stage).reads);
    let is_linked = reads.any(|read| !read.optional && !read.producers.is_empty());
    let schedule = spec.schedule.as_ref().map(|schedule| schedule.when.to_string());
    let events = spec.events.as_ref().map(|_| "by events".to_owned());
    let inputs = (is_linked && spec.starts_by_inputs()).then(|| "by its inputs".to_owned());
    let all = [schedule, spec.after.as_ref().map(After::to_string), events, inputs];
    all.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
