//! Makes the runs of downstream jobs stale when a success that they have read no longer holds, because a user has marked
//! a task as failed, or a rerun has failed. That continues through all jobs further downstream, in work items.

use berth_types::encoding::level;
use berth_types::id::{JobHandle, RunHandle, RunId};
use berth_types::job_spec::{JoinPolicy, UpstreamJobs, UpstreamResult};
use berth_types::model::{
    JoinInput, Outcome, OutcomeKind, OutcomeRef, ParamsKey, PendingJoin, Run, RunCause, RunState, WorkItem,
};
use berth_types::time::Timestamp;

use super::tables;
use crate::store::Change;
use crate::{State, runs};

/// Passes on that a run, or one of its tasks, has failed. `had_succeeded` is set if the run is known to have succeeded
/// before. Only then are the runs affected that may have started without that success.
pub(crate) fn withdraw_result(cx: &mut Change<'_>, handle: RunHandle, had_succeeded: bool) {
    if cx.state.tables.header.feature_level == level::BASE {
        return;
    }
    let Some(run) = cx.state.tables.runs().get(handle) else { return };

    let (result, cause) = (result_of(cx.state, run), run.cause);
    withdraw_later(cx, result, had_succeeded);

    // A parent has taken the success for that of its own task.
    if had_succeeded
        && let RunCause::Parent { run: parent, .. } = cause
        && let Some(parent) = cx.state.run_with_id(parent).map(|parent| cx.state.run(parent))
    {
        let (result, id) = (result_of(cx.state, parent), parent.id);
        outdate(cx, result, id);
    }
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

        if after.jobs.len() > 1 {
            let reads = runs::ancestors(cx.state, job).count();
            let is_left_to_leader =
                !outcome.ad_hoc && runs::joins_by_timetable(cx.state, job, after, result.date);
            cx.spend_on_reads(reads);
            if is_left_to_leader {
                let input = JoinInput::Withdrawn { key: result.key, had_succeeded };
                tables::pending_joins::insert(
                    cx.state,
                    PendingJoin { job, upstream: result.job, time: result.date, input },
                    (),
                );
                continue;
            }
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

    // Runs that take the latest success of each job may have used another date's.
    let is_certain = had_succeeded || after.join != JoinPolicy::Latest || after.jobs.len() == 1;
    let found = || date_of_reader(state, job, after, result.date, input).filter(|_| is_certain);
    let Some(date) = period.or_else(found) else { return };

    let OutcomeKind::Run(id) = input.kind else { return };
    let given = state.run_with_id(id).and_then(|run| state.run(run).params.as_deref());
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
    let heir = runs::outcome_for(state, job, date, key);
    let main = state.tables.outcomes().get(&(job, date));
    let main = main.filter(|main| has_own_values && !input.variant && main.params_key != key);

    let readers = heir.into_iter().chain(main).filter_map(|outcome| {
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

/// Returns the date of the run of `job` that has read an upstream job's result for `time`.
fn date_of_reader(
    state: &State,
    job: JobHandle,
    after: &UpstreamJobs,
    time: Timestamp,
    input: &Outcome,
) -> Option<Timestamp> {
    let next_date = || {
        let mut later = state.tables.outcomes().range((job, time)..=(job, Timestamp::MAX));
        later.next().map(|((_, date), _)| *date)
    };

    match after.join {
        JoinPolicy::Window if input.ad_hoc => None,
        JoinPolicy::Window => runs::run_of_interval(state, job, time).map(|(date, _)| date),
        // The run has the newest date of the successes that it has used.
        JoinPolicy::Latest if after.jobs.len() > 1 => next_date(),
        JoinPolicy::SameRun | JoinPolicy::Latest => Some(time),
    }
}

fn outdate(cx: &mut Change<'_>, result: OutcomeRef, id: RunId) {
    // A retry that the user has asked for still follows the run.
    let run = cx.state.run_with_id(id).map(|run| cx.state.run(run));
    let retries = run.is_some_and(|run| run.retry_pending && !matches!(run.state, RunState::Ended { .. }));

    runs::mark_outdated(cx, result.job, result.date, result.key, id, retries);
    withdraw_later(cx, result, true);
}
