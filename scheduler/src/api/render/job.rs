//! Renders jobs, with their triggers and the outcomes of their schedules.

use berth_calendar::ScheduleCache;
use berth_planner::due;
use berth_planner::health::{self, Health};
use berth_proto::convert::ProtoEnum;
use berth_proto::convert::job_spec;
use berth_proto::{time, v1};
use berth_state::{State, runs};
use berth_types::id::{JobHandle, RunId};
use berth_types::job_spec::UpstreamJobs;
use berth_types::model::{Outcome, OutcomeKind, RunState};
use berth_types::time::Timestamp;

use super::found_run;
use crate::api::pagination;
use crate::api::runs::list::{self, Cursor, RunFilter};
use crate::auth::Scope;

/// Number of upcoming scheduled times returned with a job.
const NEXT_SHOWN: usize = 5;

/// Renders a job with its latest `runs` runs, and optionally its spec.
pub(in crate::api) fn job(state: &State, handle: JobHandle, runs: usize, with_spec: bool) -> v1::JobView {
    let job = state.job(handle);
    let spec = state.spec(job.spec);
    // The entries and exits of groups are not tasks to the user.
    let tasks = spec.tasks.iter().filter(|task| task.boundary().is_none()).count();

    v1::JobView {
        tenant: state.tenant(job.tenant).name.clone(),
        name: job.name.clone(),
        description: spec.metadata.description.clone(),
        owner: spec.metadata.owner.clone(),
        labels: spec.metadata.labels.clone(),
        is_template: spec.is_template(),
        template_tenant: spec
            .template_tenant()
            .map(|parent| state.tenant(parent).name.clone())
            .unwrap_or_default(),
        version: job.version,
        enabled: job.enabled,
        draft: job.draft,
        triggers_inactive: state.has_inactive_triggers(handle),
        kind: spec.kind().to_proto(),
        priority: u32::from(spec.priority),
        schedule: spec.schedule.as_ref().map(job_spec::schedule_to_proto),
        concurrency_limit: spec.run_limit().map(|limit| limit.runs),
        has_default_limit: spec.concurrency_limit.is_none(),
        schedule_text: describe_triggers(state, handle),
        next_fire_at: job.next_fire().map(|next| time::timestamp(next.0)),
        updated_at: Some(time::timestamp(job.updated.0)),
        source: job.source.as_ref().map(|source| v1::JobSource {
            repository: source.repository.clone(),
            path: source.path.clone(),
            sets_tenant: source.sets_tenant,
        }),
        tasks: u32::try_from(tasks).unwrap_or(u32::MAX),
        active_runs: state.index().active_runs_of(handle).count() as u64,
        runs: latest_runs(state, handle, runs),
        spec: with_spec.then(|| job_spec::to_proto(&state.spec_of(handle))),
        failing: job.failing.as_ref().map(|failing| v1::FailingView {
            since: Some(time::timestamp(failing.since.0)),
            runs: failing.runs.into(),
            first_run: failing.first.to_string(),
        }),
        health: health::job_health(state, handle).map(|health| v1::JobHealthView {
            status: health_status(health).into(),
            text: health.describe(state),
        }),
        pause: job.pause.as_ref().map(|pause| v1::Pause {
            note: pause.note.clone(),
            until: pause.until.map(|until| time::timestamp(until.0)),
            by: pause.by.clone(),
            since: Some(time::timestamp(pause.since.0)),
        }),
        ..Default::default()
    }
}

/// Returns a job's next scheduled times, or none if it is paused or stopped.
pub(in crate::api) fn next_scheduled_times(state: &State, handle: JobHandle) -> Vec<time::Timestamp> {
    let times = due::next_times(state, &mut ScheduleCache::default(), handle, NEXT_SHOWN);
    times.into_iter().map(|at| time::timestamp(at.0)).collect()
}

fn latest_runs(state: &State, job: JobHandle, limit: usize) -> Vec<v1::RunView> {
    let filter = RunFilter {
        scope: &Scope::Everything,
        job: Some(job),
        template: None,
        selector: None,
        statuses: Vec::new(),
        since: Timestamp(0),
        until: Timestamp::MAX,
    };

    let runs = list::runs(state, &filter, Cursor::START);
    pagination::first_page(runs, limit, |(found, _)| found_run(state, *found))
}

/// Returns the latest `limit` schedule outcomes, newest first.
pub(in crate::api) fn outcomes(state: &State, job: JobHandle, limit: usize) -> Vec<v1::OutcomeView> {
    state
        .outcomes_back_from(job, runs::ALL_DATES)
        .take(limit)
        .map(|(logical_date, outcome)| {
            let (run, skipped, run_state) = match outcome.kind {
                OutcomeKind::Run(Outcome::EARLIER_RUN) => {
                    let result = if outcome.succeeded { "succeeded" } else { "failed" };
                    (String::new(), i32::from(v1::SkipReason::Unspecified), result.to_owned())
                }
                OutcomeKind::Run(id) => {
                    (id.to_string(), i32::from(v1::SkipReason::Unspecified), state_of(state, id))
                }
                OutcomeKind::Skipped(reason) => (String::new(), reason.to_proto(), String::new()),
            };

            let state = if outcome.stale { "stale".to_owned() } else { run_state };
            let logical_date = Some(time::timestamp(logical_date.0));
            v1::OutcomeView { logical_date, run, skipped, count: outcome.count, state }
        })
        .collect()
}

/// Returns a run's state or result, or an empty string if the run is no longer retained.
fn state_of(state: &State, id: RunId) -> String {
    let summary = || state.tables().summaries().get(&id).map(|summary| summary.reason.to_string());
    let Some(run) = state.run_with_id(id) else { return summary().unwrap_or_default() };

    match &state.run(run).state {
        RunState::Waiting(_) => "waiting".to_owned(),
        RunState::Active => "active".to_owned(),
        RunState::Cancelling { .. } => "cancelling".to_owned(),
        RunState::Ended { reason, .. } => reason.to_string(),
    }
}

/// Describes the job's automatic triggers for display. Empty if it has none.
fn describe_triggers(state: &State, job: JobHandle) -> String {
    let spec = state.spec(state.job(job).spec);
    let mut reads =
        state.dataset_of(job).into_iter().flat_map(|dataset| &state.current_revision(dataset).reads);
    let is_linked = reads.any(|read| !read.optional && !read.producers.is_empty());

    let schedule = spec.schedule.as_ref().map(|schedule| schedule.when.to_string());
    let events = spec.events.is_some().then(|| "on events".to_owned());
    let inputs = (is_linked && spec.is_input_triggered()).then(|| "on input changes".to_owned());

    let all = [schedule, spec.after.as_ref().map(UpstreamJobs::to_string), events, inputs];
    all.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn health_status(health: Health) -> v1::JobHealth {
    match health {
        Health::Stalled(_) => v1::JobHealth::Stalled,
        Health::Blocked(_) => v1::JobHealth::Blocked,
        Health::Ended(_) => v1::JobHealth::Ended,
    }
}
