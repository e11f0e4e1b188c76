//! Makes the runs of downstream jobs stale when a success that they have read no longer holds, because a user has marked
//! a task as failed, or a rerun has failed. That continues through all jobs further downstream, in work items.

use berth_types::id::{JobHandle, RunHandle, RunId};
use berth_types::job_spec::{JoinPolicy, UpstreamJobs, UpstreamResult};
use berth_types::model::{
    JoinInput, Outcome, OutcomeKind, OutcomeRef, ParamsKey, PendingJoin, RootCause, Run, RunCause, RunState,
    WorkItem,
};
use berth_types::time::Timestamp;

use super::tables;
use crate::store::Change;
use crate::{State, runs};

/// Passes on that a run, or one of its tasks, has failed. `had_succeeded` is set if the run is known to have succeeded
/// before. Only then are the runs affected that may have started without that success.
pub(crate) fn withdraw_result(cx: &mut Change<'_>, handle: RunHandle, had_succeeded: bool) {
    if cx.state.is_at_level_1() {
        return;
    }
    let Some(run) = cx.state.tables.runs().get(handle) else { return };

    let (result, cause) = (result_of(cx.state, run), run.cause);
    withdraw_later(cx, result, had_succeeded);
    if had_succeeded {
        outdate_parent(cx, cause);
    }
}

/// Makes the run stale that has taken a child run's success for that of its own task.
fn outdate_parent(cx: &mut Change<'_>, cause: RunCause) {
    let RunCause::Parent { run: id, .. } = cause else { return };
    let Some(parent) = cx.state.run_with_id(id) else { return };
    outdate(cx, result_of(cx.state, cx.state.run(parent)), id);
}

fn result_of(state: &State, run: &Run) -> OutcomeRef {
    OutcomeRef { job: run.job, date: run.logical_date, key: runs::params_key(state, run) }
}

fn withdraw_later(cx: &mut Change<'_>, result: OutcomeRef, had_succeeded: bool) {
    if cx.state.downstream_of(result.job).next().is_some() {
        cx.enqueue_work(WorkItem::Withdraw { result, had_succeeded, from: JobHandle(0) });
    }
}

/// Visits the downstream jobs of a withdrawn result, beginning with `from`, while the budget lasts.
pub(crate) fn withdraw(cx: &mut Change<'_>, result: OutcomeRef, had_succeeded: bool, mut from: JobHandle) {
    let Some(upstream) = cx.state.tables.jobs().get(result.job).filter(|job| !job.deleted) else { return };
    let (tenant, name) = (upstream.tenant, upstream.name.clone());
    let edge = |job| (tenant, name.clone(), job);

    while let Some(&(.., job)) =
        cx.state.index.downstream().range(edge(from)..=edge(JobHandle(u64::MAX))).next()
    {
        if !cx.has_budget() {
            return cx.enqueue_work(WorkItem::Withdraw { result, had_succeeded, from });
        }
        cx.spend_saturating(1);
        from = JobHandle(job.0 + 1);

        let Some((after, outcome)) = lost_input(cx.state, job, result) else { continue };
        if after.allow_gaps && !had_succeeded {
            continue;
        }

        let is_left_to_leader =
            !outcome.ad_hoc && runs::joins_by_timetable(cx.state, job, after, result.date);
        if after.jobs.len() > 1 || is_left_to_leader {
            let reads = runs::ancestors(cx.state, job).count();
            cx.spend_on_reads(reads);
        }
        if is_left_to_leader {
            let input = JoinInput::Withdrawn { key: result.key, had_succeeded };
            tables::pending_joins::insert(
                cx.state,
                PendingJoin { job, upstream: result.job, time: result.date, input },
                (),
            );
            continue;
        }
        outdate_readers(cx, job, result, None, had_succeeded);
    }
}

/// Returns the dependencies of `job` and the outcome of `result`, if that does not provide what the job needs.
fn lost_input(state: &State, job: JobHandle, result: OutcomeRef) -> Option<(&UpstreamJobs, &Outcome)> {
    let after = state.spec(state.job(job).spec).after.as_ref()?;
    let name = &state.tables.jobs().get(result.job)?.name;
    if after.on != UpstreamResult::Succeeded || !after.jobs.contains(name) {
        return None;
    }

    let outcome = runs::outcome_for(state, result.job, result.date, result.key)?;
    let is_lost = outcome.stale || !runs::has_succeeded(state, outcome, after.tasks_of(name));
    is_lost.then_some((after, outcome))
}

/// Makes the runs of `job` stale that have read `result`. `period` is their date, if the leader has had to find it.
pub(super) fn outdate_readers(
    cx: &mut Change<'_>,
    job: JobHandle,
    result: OutcomeRef,
    period: Option<Timestamp>,
    had_succeeded: bool,
) {
    let state = &*cx.state;
    let Some((after, input)) = lost_input(state, job, result) else { return };

    // No success has preceded a scheduled run, so a job that has run for its date had other triggers then.
    let OutcomeKind::Run(id) = input.kind else { return };
    let run = state.run_with_id(id).map(|run| state.run(run));
    if !had_succeeded
        && run.is_some_and(|run| run.root_cause() == RootCause::Schedule && run.retries.is_none())
    {
        return;
    }

    // Runs that take the latest success of each job may have used another date's.
    let is_certain = had_succeeded || after.join != JoinPolicy::Latest || after.jobs.len() == 1;
    let dates = match period {
        Some(date) => vec![date],
        None if is_certain => dates_of_readers(state, job, after, result, input),
        None => return,
    };

    let given = run.and_then(|run| run.params.as_deref());
    let inherited = runs::inherited_from(state, job, given.or(input.params.as_deref()));
    let key = ParamsKey::of(state.spec(state.job(job).spec), Some(&inherited));

    // A job that inherits none of the values may have read the result for others.
    let is_shared = key == ParamsKey::DEFAULTS && result.key != ParamsKey::DEFAULTS;
    if is_shared && (input.variant || !had_succeeded) {
        return;
    }

    // The reader has other values if it has a schedule, or takes them from its other upstream jobs.
    let has_own_values =
        after.join == JoinPolicy::Window || (after.jobs.len() > 1 && key == ParamsKey::DEFAULTS);
    let outcomes_of = |date| {
        let heir = runs::outcome_for(state, job, date, key);
        let main = state
            .outcome(job, date)
            .filter(|main| has_own_values && !input.variant && main.params_key != key);
        heir.into_iter().chain(main).map(move |outcome| (date, outcome))
    };

    let readers = dates.into_iter().flat_map(outcomes_of).filter_map(|(date, outcome)| {
        let OutcomeKind::Run(id) = outcome.kind else { return None };
        let run = state.run_with_id(id).map(|run| state.run(run));
        let has_started = run.is_some_and(|run| run.started.is_some() || run.retries.is_some());
        let is_forced = run.is_some_and(|run| run.forced) && !had_succeeded;
        let is_unread = is_forced || !(outcome.succeeded || has_started);
        let is_marked = outcome.stale || run.is_some_and(|run| run.outdated);
        (!is_unread && !is_marked).then_some((OutcomeRef { job, date, key: outcome.params_key }, id))
    });
    for (reader, id) in Vec::from_iter(readers) {
        outdate(cx, reader, id);
    }
}

/// Returns the dates of the runs of `job` that have read an upstream job's result.
fn dates_of_readers(
    state: &State,
    job: JobHandle,
    after: &UpstreamJobs,
    result: OutcomeRef,
    input: &Outcome,
) -> Vec<Timestamp> {
    match after.join {
        JoinPolicy::Window if input.ad_hoc => Vec::new(),
        JoinPolicy::Window => runs::runs_of_period(state, job, result.job, result.date)
            .into_iter()
            .map(|(date, _)| date)
            .collect(),
        // The run has the newest date of the successes that it has used.
        JoinPolicy::Latest if after.jobs.len() > 1 => {
            state.outcomes_in(job, result.date..=Timestamp::MAX).take(1).map(|(date, _)| date).collect()
        }
        JoinPolicy::SameRun | JoinPolicy::Latest => vec![result.date],
    }
}

fn outdate(cx: &mut Change<'_>, result: OutcomeRef, id: RunId) {
    // A retry that the user has asked for still follows the run.
    let run = cx.state.run_with_id(id).map(|run| cx.state.run(run));
    let retries = run.is_some_and(|run| run.retry_pending && !matches!(run.state, RunState::Ended { .. }));
    let cause = run.map(|run| run.cause);

    runs::mark_outdated(cx, result.job, result.date, result.key, id, retries);
    withdraw_later(cx, result, true);
    if let Some(cause) = cause {
        outdate_parent(cx, cause);
    }
}
