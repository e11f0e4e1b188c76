//! Downstream jobs: the command that finishes a run decides what that means for the jobs directly after it. Whatever
//! could affect jobs further downstream (a new run, a retry or a skip) becomes a work item.

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::encoding::hash;
use berth_types::id::{JobHandle, RunHandle, RunId, StepHandle};
use berth_types::job_spec::{JoinPolicy, UpstreamJobs, UpstreamResult, Values};
use berth_types::model::{
    DownstreamRequest, Outcome, OutcomeKind, RootCause, Run, RunCause, RunState, RunWait, Step, WorkItem,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;

use super::tables;
use crate::runs::{DateStatus, RunRequest, Timezone, run_id};
use crate::store::Change;
use crate::{State, hooks, runs, store};

/// Propagates a run's result to the downstream jobs of its job.
pub(crate) fn trigger_downstream(cx: &mut Change<'_>, handle: RunHandle, reason: &EndReason) {
    let run = cx.state.run(handle);
    let job = run.job;
    let logical_date = run.logical_date;
    let no_downstream = run.no_downstream;
    wake_downstream(cx, job, logical_date..=logical_date);
    if no_downstream {
        return;
    }
    let downstream_jobs: Vec<JobHandle> = cx.state.downstream_of(job).collect();
    for downstream in downstream_jobs {
        let spec = Arc::clone(cx.state.spec(cx.state.job(downstream).spec));
        let Some(after) = &spec.after else { continue };
        let tasks = after.tasks_of(&cx.state.job(job).name);
        cx.spend_on_reads(after.jobs.len() + tasks.len());
        match (after.on, after.join) {
            // The run that succeeded in this one's place may have been told not to trigger downstream jobs.
            (UpstreamResult::Succeeded, JoinPolicy::SameRun)
                if *reason == EndReason::Skipped(SkipReason::AlreadySucceeded)
                    && run_for_date(cx, downstream, handle).is_none() =>
            {
                join_same_date(cx, downstream, after, handle);
            }
            _ if matches!(reason, EndReason::Skipped(_)) => {}
            // The success of tasks was passed on at once, unless the dependency was added since.
            (_, JoinPolicy::SameRun) if !tasks.is_empty() => {
                if !runs::are_tasks_done(cx.state, job, logical_date, tasks) {
                    skip_downstream(cx, downstream, logical_date, SkipReason::Upstream);
                } else if run_for_date(cx, downstream, handle).is_none() {
                    join_same_date(cx, downstream, after, handle);
                }
            }
            _ if !tasks.is_empty() => {}
            (UpstreamResult::Succeeded, JoinPolicy::SameRun) if !reason.is_success() => {
                skip_downstream(cx, downstream, logical_date, SkipReason::Upstream);
            }
            (on, _) if !on.includes(reason) => {}
            (UpstreamResult::Failed | UpstreamResult::Ended, _) => {
                let request = request_after(cx, downstream, after, handle);
                request_downstream(cx, request);
            }
            (UpstreamResult::Succeeded, _) => pass_success(cx, downstream, after, handle),
        }
    }
}

/// Propagates the success of a step to the downstream jobs for which it was the last required task.
pub(crate) fn trigger_task_dependents(cx: &mut Change<'_>, step: StepHandle) {
    let Step { run: handle, position, .. } = *cx.state.step(step);
    let Run { job, logical_date, no_downstream, .. } = *cx.state.run(handle);
    let mut is_required = false;
    for downstream in cx.state.downstream_of(job).collect::<Vec<_>>() {
        cx.spend_on_reads(1 + runs::required_tasks(cx.state, job, downstream).len());
        let run = cx.state.run(handle);
        let tasks = runs::required_tasks(cx.state, job, downstream);
        if tasks.iter().any(|task| runs::deciding_step(cx.state, run, task) == Some(position))
            && tasks.iter().all(|task| runs::has_task_succeeded(cx.state, run, task))
        {
            is_required = true;
            let spec = Arc::clone(cx.state.spec(cx.state.job(downstream).spec));
            if let Some(after) = spec.after.as_ref().filter(|_| !no_downstream) {
                pass_success(cx, downstream, after, handle);
            }
        }
    }
    if is_required {
        wake_downstream(cx, job, logical_date..=logical_date);
    }
}

/// Acts on a new success of what `job` depends on in the run `upstream`.
fn pass_success(cx: &mut Change<'_>, job: JobHandle, after: &UpstreamJobs, upstream: RunHandle) {
    let run = cx.state.run(upstream);
    let retries = run.retries.as_ref().is_some_and(|retries| retries.downstream);
    let date = run.logical_date;
    match after.join {
        // The result of a variant says nothing about its date.
        JoinPolicy::SameRun | JoinPolicy::Window if !run.ad_hoc && runs::is_variant(cx.state, run) => {}
        JoinPolicy::SameRun => match run_for_date(cx, job, upstream) {
            Some(used) => runs::mark_outdated(cx, job, date, used, retries),
            None => join_same_date(cx, job, after, upstream),
        },
        JoinPolicy::Latest => join_latest(cx, job, after, upstream),
        JoinPolicy::Window => {
            if let Some((date, used)) = run_of_interval(cx, job, date) {
                runs::mark_outdated(cx, job, date, used, retries);
            }
        }
    }
}

/// Wakes the waiting runs of downstream jobs that may depend on these logical dates of `job`.
pub(crate) fn wake_downstream(cx: &mut Change<'_>, job: JobHandle, dates: RangeInclusive<Timestamp>) {
    let (first, last) = dates.into_inner();
    for downstream in cx.state.downstream_of(job).collect::<Vec<_>>() {
        let after = cx.state.spec(cx.state.job(downstream).spec).after.as_ref();
        let until =
            if after.is_some_and(|after| after.join == JoinPolicy::SameRun) { last } else { Timestamp::MAX };
        cx.spend_on_reads(1);
        runs::wake_runs(cx, downstream, first..=until, |run| {
            run.state == RunState::Waiting(RunWait::Runs)
                && run.interval.as_ref().is_none_or(|interval| interval.from < last)
        });
    }
}

/// Withdraws from jobs with `join: latest` the successes that a retry undoes. `is_rerun` tells whether the step at
/// a position runs again.
pub(crate) fn revoke_unused_successes(
    cx: &mut Change<'_>,
    handle: RunHandle,
    is_rerun: impl Fn(u16) -> bool,
) {
    let state = &*cx.state;
    let run = cx.state.run(handle);
    let is_undone = |downstream: &JobHandle| match runs::required_tasks(state, run.job, *downstream) {
        [] => matches!(run.state, RunState::Ended { reason: EndReason::Succeeded, .. }),
        tasks => {
            tasks.iter().all(|task| runs::has_task_succeeded(state, run, task))
                && tasks.iter().filter_map(|task| runs::deciding_step(state, run, task)).any(&is_rerun)
        }
    };
    for downstream in state.downstream_of(run.job).filter(is_undone).collect::<Vec<_>>() {
        let after = cx.state.spec(cx.state.job(downstream).spec).after.as_ref();
        let bit = after.map_or(0, |after| bit_of(cx, after, handle));
        tables::joins::update(cx.state, &downstream, |join| join.succeeded &= !bit);
    }
}

/// Returns the bit that stands for a run's job in a bitmask of upstream jobs.
fn bit_of(cx: &Change<'_>, after: &UpstreamJobs, run: RunHandle) -> u64 {
    let name = &cx.state.job(cx.state.run(run).job).name;
    after.jobs.iter().position(|other| other == name).map_or(0, |position| 1 << position)
}

/// Returns a request for a run of `job` that inherits the logical date, time zone and root cause of an upstream
/// run.
fn request_after(
    cx: &mut Change<'_>,
    job: JobHandle,
    after: &UpstreamJobs,
    upstream: RunHandle,
) -> DownstreamRequest {
    let params = runs::joined_params(cx, job, upstream, cx.state.run(upstream).logical_date).values;
    let run = cx.state.run(upstream);
    let root = run.root_cause();
    let logical_date = run.logical_date;
    let timezone = run.timezone.clone();
    // `join: same_run` has one run per logical date and parameters. Other downstream jobs have one per upstream result, and a
    // retried run has more than one result.
    let id = if after.on != UpstreamResult::Succeeded || after.join == JoinPolicy::Latest {
        RunId(hash::fingerprint(&(job, (run.id, run.times_retried()))))
    } else {
        joined_run_id(cx.state, job, logical_date, &params)
    };
    let inherits_params =
        run.params.as_deref().is_some_and(|values| runs::inheritable(cx.state, values, job).next().is_some());
    DownstreamRequest {
        upstream,
        job,
        id,
        root,
        logical_date,
        timezone,
        inherits_timezone: true,
        inherits_params,
    }
}

/// Requests a run of `job` if all of its upstream jobs have succeeded for the logical date of `upstream`.
fn join_same_date(cx: &mut Change<'_>, job: JobHandle, after: &UpstreamJobs, upstream: RunHandle) {
    let request = request_after(cx, job, after, upstream);
    let tenant = cx.state.job(job).tenant;
    let has_succeeded = |name: &String| {
        cx.state.job_named(tenant, name).is_some_and(|job| match after.tasks_of(name) {
            [] => runs::is_done(cx.state, job, request.logical_date),
            tasks => runs::are_tasks_done(cx.state, job, request.logical_date, tasks),
        })
    };
    if after.jobs.iter().all(has_succeeded) {
        // The time zone must not depend on which upstream job finished last.
        request_downstream(cx, DownstreamRequest { inherits_timezone: after.jobs.len() == 1, ..request });
    }
}

/// Records the success of `upstream`, and requests a run of `job` once each upstream job has an unused one.
/// The run gets the newest of their logical dates.
fn join_latest(cx: &mut Change<'_>, job: JobHandle, after: &UpstreamJobs, upstream: RunHandle) {
    let mut join = tables::joins::remove(cx.state, &job).unwrap_or_default();
    let run = cx.state.run(upstream);
    if join.succeeded == 0 || run.logical_date >= join.logical_date {
        (join.logical_date, join.timezone) = (run.logical_date, run.timezone.clone());
    }
    join.succeeded |= bit_of(cx, after, upstream);
    if (join.succeeded.count_ones() as usize) < after.jobs.len() {
        tables::joins::insert(cx.state, job, join);
        return;
    }
    let logical_date = join.logical_date;
    let timezone = join.timezone;
    let request = request_after(cx, job, after, upstream);
    request_downstream(cx, DownstreamRequest { logical_date, timezone, ..request });
}

fn request_downstream(cx: &mut Change<'_>, request: DownstreamRequest) {
    let DownstreamRequest { job, logical_date, .. } = request;
    if hooks::downstream_run_recovered(cx, job, logical_date) {
        return;
    }
    if store::is_queue_full(cx, cx.state.job(job).tenant) {
        skip_downstream(cx, job, logical_date, SkipReason::Full);
    } else {
        cx.enqueue_work(WorkItem::Request(Arc::new(request)));
    }
}

pub(crate) fn create_downstream_run(cx: &mut Change<'_>, request: &DownstreamRequest) {
    let DownstreamRequest { upstream, job, id, root, logical_date, .. } = *request;
    let Some(record) = cx.state.tables.jobs().get(job).filter(|job| !job.deleted) else { return };
    if !record.enabled || record.pause.is_some() {
        return skip_downstream(cx, job, logical_date, SkipReason::Paused);
    }
    if runs::check_run_capacity(cx, job).is_err() {
        return skip_downstream(cx, job, logical_date, SkipReason::Full);
    }
    let timezone = if request.inherits_timezone {
        Timezone::Inherited(request.timezone.clone())
    } else {
        Timezone::OfSource
    };
    let Some(params) = runs::inherited_params(cx, request) else {
        return skip_downstream(cx, job, logical_date, SkipReason::Full);
    };
    let moved_to = cx.state.tables.runs().get(upstream).and_then(|run| run.moved_start());
    let request = RunRequest { params, moved_to, ..RunRequest::new(RunCause::After(root), logical_date) };
    runs::request_run_with_id(cx, id, job, RunRequest { upstream: Some(upstream), timezone, ..request });
}

/// Returns the run of a downstream job that already covers the logical date and the parameters of the run `upstream`:
/// the one that upstream successes triggered, or any other that has succeeded or may still succeed.
fn run_for_date(cx: &mut Change<'_>, job: JobHandle, upstream: RunHandle) -> Option<RunId> {
    let date = cx.state.run(upstream).logical_date;
    let params = runs::joined_params(cx, job, upstream, date);
    let state = &*cx.state;
    let triggered = joined_run_id(state, job, date, &params.values);
    match (state.date_status(job, date), state.tables.outcomes().get(&(job, date))) {
        // While the upstream runs disagree, some of them have yet to run for the new values.
        (_, Some(&Outcome { kind: OutcomeKind::Run(id), .. })) if params.has_conflict => Some(id),
        (
            DateStatus::Succeeded | DateStatus::Unfinished(_),
            Some(&Outcome { kind: OutcomeKind::Run(id), .. }),
        ) if id == triggered || runs::has_params(state, id, Some(&params.values)) => Some(id),
        _ => state.has_run(triggered).then_some(triggered),
    }
}

/// Finds the run of `job` whose interval contains an upstream job's logical date, and returns it after its own date.
fn run_of_interval(cx: &Change<'_>, job: JobHandle, date: Timestamp) -> Option<(Timestamp, RunId)> {
    let ((_, own_date), outcome) =
        cx.state.tables.outcomes().range((job, date)..=(job, Timestamp::MAX)).next()?;
    let OutcomeKind::Run(id) = outcome.kind else { return None };
    let interval = cx.state.run(cx.state.run_with_id(id)?).interval.as_ref()?;
    (interval.from < date).then_some((*own_date, id))
}

fn skip_downstream(cx: &mut Change<'_>, job: JobHandle, logical_date: Timestamp, reason: SkipReason) {
    // Never overwrite an existing outcome. Otherwise a job that is reachable by several paths would be
    // visited once per path.
    if cx.state.tables.outcomes().get(&(job, logical_date)).is_none() {
        cx.spend_saturating(1);
        runs::record_skip(cx, job, logical_date, reason, 1);
    }
}

/// Enqueues `skip_downstream_jobs`. If the queue is full, the date has no outcome in those jobs, which
/// holds their downstream runs just as a skip does.
pub(crate) fn skip_downstream_jobs_later(cx: &mut Change<'_>, job: JobHandle, logical_date: Timestamp) {
    if cx.state.downstream_of(job).next().is_some() && !store::is_queue_full(cx, cx.state.job(job).tenant) {
        cx.enqueue_work(WorkItem::SkipDownstream { logical_date, job });
    }
}

/// Skips a logical date in all downstream jobs, because `job` had no run for it.
pub(crate) fn skip_downstream_jobs(cx: &mut Change<'_>, job: JobHandle, logical_date: Timestamp) {
    if cx.state.tables.jobs().get(job).is_none() {
        return;
    }
    let downstream_jobs: Vec<JobHandle> = cx.state.downstream_of(job).collect();
    cx.spend_on_reads(downstream_jobs.len());
    for downstream in downstream_jobs {
        let after = cx.state.spec(cx.state.job(downstream).spec).after.as_ref();
        if after.is_some_and(UpstreamJobs::joins_by_date) {
            skip_downstream(cx, downstream, logical_date, SkipReason::Upstream);
        }
    }
}

/// Returns the ID of the run that upstream successes trigger in a job with `join: same_run`.
pub(crate) fn joined_run_id(state: &State, job: JobHandle, date: Timestamp, params: &Values) -> RunId {
    let id = run_id(state, job, RunCause::After(RootCause::Schedule), date);
    if params.is_empty() { id } else { RunId(hash::fingerprint(&(id, params.clone()))) }
}

/// Forgets which upstream runs a job has seen, after its `after` has changed.
pub(crate) fn forget_join(cx: &mut Change<'_>, job: JobHandle) {
    tables::joins::remove(cx.state, &job);
}
