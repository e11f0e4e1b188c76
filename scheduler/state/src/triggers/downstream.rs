//! Triggers, skips or wakes the jobs that run `after` another job, when a run or a task of that job finishes.
//!
//! The downstream job's `join` policy says how the successes of its upstream jobs are combined:
//!
//! - `same_run`: it runs once all of them have succeeded for the same period. That is a calendar day if they are daily,
//!   and otherwise one logical date (the scheduled time that a run stands for). If one fails, the date is skipped.
//! - `latest`: the same, if they run on the same days. Otherwise it runs once each has succeeded since the last
//!   trigger, whatever the dates. These unused successes are kept as a bitmask. With `after: [a, b]`, the successes
//!   `a`, `a`, `b` trigger one run and clear the mask.
//! - `window`: it has its own schedule, and each of its runs waits for the upstream runs of an interval.
//!
//! Successes are matched separately for each set of parameter values. A variant is a run with other values
//! than the job's automatic runs get, so its result says nothing about its date as a whole. An ad hoc run is
//! outside the job's sequence of dates. A downstream run becomes outdated if its input succeeds again.
//!
//! The command that finishes a run handles only the jobs directly after it. Whatever could cascade further (a
//! new run, a retry or a skip) is queued as a work item. A result whose period only the timetables can tell becomes
//! a `PendingJoin`, until the leader has looked it up (`docs/design/schedules.md#periods`).

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::encoding::hash;
use berth_types::id::{JobHandle, RunHandle, RunId, StepHandle};
use berth_types::job_spec::{JoinPolicy, Overlap, UpstreamJobs, UpstreamResult, Values};
use berth_types::model::{
    DownstreamRequest, Followed, Interval, JoinInput, LatestJoin, Outcome, OutcomeKind, OutcomeRef,
    ParamsKey, PendingJoin, RootCause, Run, RunCause, RunState, RunWait, Step, WorkItem,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::followers::Followers;
use super::tables;
use crate::runs::{DAY_MARGIN, DateStatus, Joined, RunRequest, Timezone, run_id};
use crate::store::Change;
use crate::{State, hooks, runs, store};

/// Maximum number of sets of values, besides the defaults, for which a job with `join: latest` keeps unused successes.
const OPEN_JOINS_MAX: usize = 1_000;
/// Number of upstream results per job that may wait for the leader even if the tenant has used up its share of memory.
const PENDING_JOINS_MIN: usize = 64;
/// Maximum number of dates that are searched for a newer success, or for the previous date.
const NEARBY_DATES_MAX: usize = 16;

/// The input of `join: same_run`. See [`WorkItem::Join`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct DateJoin {
    pub(crate) upstream: RunHandle,
    pub(crate) job: JobHandle,
    pub(crate) logical_date: Timestamp,
    pub(crate) ad_hoc: bool,
    /// Whether the upstream run has just produced this success, which makes existing downstream runs
    /// outdated.
    pub(crate) is_new: bool,
}

impl DateJoin {
    pub(super) fn of(state: &State, job: JobHandle, upstream: RunHandle) -> DateJoin {
        let run = state.run(upstream);
        let ad_hoc = runs::is_ad_hoc(state, run);
        DateJoin { upstream, job, logical_date: run.logical_date, ad_hoc, is_new: false }
    }

    pub(super) fn pending(self, cx: &Change<'_>) -> PendingJoin {
        let outdates = if self.is_new { runs::existing_runs(cx).end } else { RunHandle(0) };
        let input = JoinInput::Succeeded { run: self.upstream, outdates };
        PendingJoin {
            job: self.job,
            upstream: cx.state.run(self.upstream).job,
            time: self.logical_date,
            input,
        }
    }
}

/// Propagates a run's result to the downstream jobs of its job.
pub(crate) fn trigger_downstream(cx: &mut Change<'_>, handle: RunHandle, reason: &EndReason) {
    let Run { job, logical_date, no_downstream, .. } = *cx.state.run(handle);
    wake_downstream(cx, job, logical_date..=logical_date);
    if !no_downstream {
        pass_run_result(cx, handle, reason, JobHandle(0));
    }
}

pub(super) fn pass_run_result(cx: &mut Change<'_>, handle: RunHandle, reason: &EndReason, from: JobHandle) {
    let run = cx.state.run(handle);
    let job = run.job;
    let logical_date = run.logical_date;
    let ad_hoc = runs::is_ad_hoc(cx.state, run);
    let is_variant = runs::is_dated_variant(cx.state, run);

    // A run that its own job's policy has replaced is not worth a report.
    let overlap = cx.state.spec(run.spec).schedule.as_ref().map(|schedule| schedule.overlap);
    let is_replaced = matches!(reason, EndReason::Cancelled(_)) && overlap == Some(Overlap::CancelOther);
    let absence = if is_replaced || reason.is_success() { JoinInput::Skipped } else { JoinInput::Failed };
    let absent =
        |downstream| PendingJoin { job: downstream, upstream: job, time: logical_date, input: absence };

    let mut followers = Followers::new(Followed::Run(handle), cx.state.triggered_by(job), from);
    while let Some(downstream) = followers.next(cx) {
        let spec = Arc::clone(cx.state.spec(cx.state.job(downstream).spec));
        let Some(after) = &spec.after else { continue };
        let tasks = after.tasks_of(&cx.state.job(job).name);
        cx.spend_on_reads(after.jobs.len() + tasks.len());

        match (after.on, after.join) {
            // The run that succeeded in this one's place may have been told not to trigger downstream jobs.
            (UpstreamResult::Succeeded, JoinPolicy::SameRun)
                if *reason == EndReason::Skipped(SkipReason::AlreadySucceeded) =>
            {
                let join = DateJoin::of(cx.state, downstream, handle);
                start_join(cx, after, join);
            }
            _ if matches!(reason, EndReason::Skipped(_)) => {}
            // A run with other parameters than the defaults must not cause its whole date to be skipped.
            (UpstreamResult::Succeeded, _) if is_variant && !(reason.is_success() && tasks.is_empty()) => {}
            // The job depends on particular tasks. `trigger_task_dependents` has already passed on their
            // success, unless the dependency was added after they finished. Joining again covers that case.
            (_, JoinPolicy::SameRun) if !tasks.is_empty() => {
                if !runs::are_tasks_done(cx.state, job, logical_date, tasks) {
                    pass_absence(cx, after, absent(downstream), ad_hoc);
                } else {
                    let join = DateJoin::of(cx.state, downstream, handle);
                    start_join(cx, after, join);
                }
            }
            _ if !tasks.is_empty() => {}
            (UpstreamResult::Succeeded, _) if !reason.is_success() => {
                pass_absence(cx, after, absent(downstream), ad_hoc);
            }
            (on, _) if !on.includes(reason) => {}
            (UpstreamResult::Failed | UpstreamResult::Ended, _) => {
                let request = request_after(cx.state, downstream, handle);
                request_downstream(cx, request);
            }
            (UpstreamResult::Succeeded, _) => pass_success(cx, downstream, after, handle),
        }
    }
}

/// Propagates the success of a step to the downstream jobs for which it was the last required task.
pub(crate) fn trigger_task_dependents(cx: &mut Change<'_>, step: StepHandle) {
    pass_step_result(cx, step, JobHandle(0));
}

pub(super) fn pass_step_result(cx: &mut Change<'_>, step: StepHandle, from: JobHandle) {
    let Step { run: handle, position, .. } = *cx.state.step(step);
    let Run { job, logical_date, no_downstream, .. } = *cx.state.run(handle);

    // At feature level 1, each follower is charged for in its turn, which stored logs depend on.
    let visits_all = cx.state.is_at_level_1();
    let mut passed = 0;
    let mut is_visited = |downstream: &JobHandle| {
        let is_visited = visits_all || !runs::required_tasks(cx.state, job, *downstream).is_empty();
        passed += usize::from(!is_visited);
        is_visited
    };
    let mut followers =
        Followers::new(Followed::Step(step), cx.state.downstream_of(job).filter(&mut is_visited), from);
    cx.spend_on_reads(passed);

    let mut is_required = false;
    while let Some(downstream) = followers.next(cx) {
        cx.spend_on_reads(1 + runs::required_tasks(cx.state, job, downstream).len());
        let run = cx.state.run(handle);
        let tasks = runs::required_tasks(cx.state, job, downstream);
        let depends_on_step =
            tasks.iter().any(|task| runs::deciding_step(cx.state, run, task) == Some(position));
        if !depends_on_step || !tasks.iter().all(|task| runs::has_task_succeeded(cx.state, run, task)) {
            continue;
        }
        is_required = true;

        let spec = Arc::clone(cx.state.spec(cx.state.job(downstream).spec));
        let is_triggered = !no_downstream && !cx.state.job(downstream).draft;
        if is_triggered && let Some(after) = &spec.after {
            pass_success(cx, downstream, after, handle);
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
        JoinPolicy::Window if runs::is_dated_variant(cx.state, run) => {}
        JoinPolicy::SameRun => {
            let join = DateJoin { is_new: true, ..DateJoin::of(cx.state, job, upstream) };
            start_join(cx, after, join);
        }
        JoinPolicy::Latest => {
            let join = DateJoin { is_new: true, ..DateJoin::of(cx.state, job, upstream) };
            if !ask_leader(cx, after, join.pending(cx), join.ad_hoc) {
                join_latest(cx, job, after, upstream);
            }
        }
        JoinPolicy::Window => {
            for (date, used) in runs::runs_of_period(cx.state, job, run.job, date) {
                runs::mark_outdated(cx, job, date, ParamsKey::DEFAULTS, used, retries);
            }
        }
    }
}

/// Wakes the waiting runs of downstream jobs that may depend on these logical dates of `job`.
pub(crate) fn wake_downstream(cx: &mut Change<'_>, job: JobHandle, dates: RangeInclusive<Timestamp>) {
    let (first, last) = dates.into_inner();
    for downstream in cx.state.downstream_of(job).collect::<Vec<_>>() {
        let record = cx.state.job(downstream);
        let Some(after) = &cx.state.spec(record.spec).after else { continue };

        // The date of a run that is matched by day can be before or after the times that it needs. Unless it has
        // `same_run`, a run for any later date may be affected, if its period reaches back far enough.
        let may_match_days =
            after.join == JoinPolicy::Window || after.jobs.len() > 1 || record.retimed > Timestamp(0);
        let margin = if may_match_days { DAY_MARGIN } else { Millis(0) };
        let until = if after.join == JoinPolicy::SameRun { last + margin } else { Timestamp::MAX };

        let is_needed = |times: &Vec<Timestamp>| {
            times.get(times.partition_point(|time| *time < first)).is_some_and(|time| *time <= last)
        };
        cx.spend_on_reads(1);
        runs::wake_runs(cx, downstream, first - margin..=until, |run| {
            let listed = run.interval.as_ref().filter(|interval| !interval.times.is_empty());
            run.state == RunState::Waiting(RunWait::Runs)
                && listed.is_none_or(|interval| interval.times.iter().any(is_needed))
        });
    }
}

/// Wakes the runs with `allow_gaps` after a job that inherits its times has got an outcome, because that shows which
/// earlier times it has left out.
pub(crate) fn wake_gap_readers(cx: &mut Change<'_>, job: JobHandle, date: Timestamp) {
    let state = &*cx.state;
    let after_of = |job| state.spec(state.job(job).spec).after.as_ref();
    if after_of(job).is_none() {
        return;
    }

    let mut reads = 0;
    let has_readers =
        state.downstream_of(job).inspect(|_| reads += 1).filter_map(after_of).any(|after| after.allow_gaps);
    let previous = has_readers.then(|| previous_regular_date(state, job, date).unwrap_or_default());
    cx.spend_on_reads(reads);
    if let Some(previous) = previous {
        wake_downstream(cx, job, previous..=date);
    }
}

/// Returns the last date in a job's history before `date` that is not ad hoc, unless it is far back.
pub(super) fn previous_regular_date(state: &State, job: JobHandle, date: Timestamp) -> Option<Timestamp> {
    let earlier = state.outcomes_back_from(job, Timestamp(0)..=date).skip_while(|(other, _)| *other == date);
    earlier.take(NEARBY_DATES_MAX).find(|(_, outcome)| !outcome.ad_hoc).map(|(date, _)| date)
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
        let spec = Arc::clone(cx.state.spec(cx.state.job(downstream).spec));
        let Some(after) = &spec.after else { continue };
        if after.join != JoinPolicy::Latest {
            continue;
        }

        let Some(key) = join_key(cx, downstream, after, handle) else { continue };
        let bit = bit_of(cx, after, handle);
        tables::joins::update(cx.state, &(downstream, key), |join| join.succeeded &= !bit);
    }
}

/// Returns the values for which the success of `upstream` counts in a job with `join: latest`. Returns `None` for a
/// variant whose values the other jobs cannot match.
fn join_key(
    cx: &mut Change<'_>,
    job: JobHandle,
    after: &UpstreamJobs,
    upstream: RunHandle,
) -> Option<ParamsKey> {
    let given = cx.state.run(upstream).params.as_ref().map_or(0, |values| values.len());
    cx.spend_on_reads(given * after.jobs.len());

    let run = cx.state.run(upstream);
    let key = runs::latest_join_key(cx.state, job, after, run);

    // An ad hoc run of the only upstream job is accepted with any values: it cannot consume another job's
    // success, and its downstream run does not stand for a scheduled date.
    let is_isolated = run.ad_hoc && after.jobs.len() == 1;
    let counts = is_isolated || key == runs::params_key(cx.state, run) || !runs::is_variant(cx.state, run);
    counts.then_some(key)
}

/// Returns the bit that stands for a run's job in a bitmask of upstream jobs.
fn bit_of(cx: &Change<'_>, after: &UpstreamJobs, run: RunHandle) -> u64 {
    let name = &cx.state.job(cx.state.run(run).job).name;
    after.jobs.iter().position(|other| other == name).map_or(0, |position| 1 << position)
}

/// Returns a request for a run of `job` that inherits the logical date, time zone and root cause of an upstream
/// run. Its ID is unique to that result of the upstream run, which has more than one if it is retried.
fn request_after(state: &State, job: JobHandle, upstream: RunHandle) -> DownstreamRequest {
    let run = state.run(upstream);
    let inherits_params =
        run.params.as_deref().is_some_and(|values| runs::inheritable(state, values, job).next().is_some());
    DownstreamRequest {
        upstream,
        job,
        id: RunId(hash::fingerprint(&(job, (run.id, run.times_retried())))),
        root: run.root_cause(),
        logical_date: run.logical_date,
        timezone: run.timezone.clone(),
        inherits_timezone: true,
        inherits_params,
        partners: Vec::new(),
        ad_hoc: runs::is_ad_hoc(state, run),
    }
}

/// The dates of the upstream jobs that the leader has matched with a success.
struct Matched {
    /// By position in `after`.
    dates: Vec<Timestamp>,
    /// See [`JoinInput::Succeeded`].
    outdates: RunHandle,
}

/// Leaves an upstream result to the leader if only the timetables can tell its period. Returns true if it did.
pub(super) fn ask_leader(cx: &mut Change<'_>, after: &UpstreamJobs, join: PendingJoin, ad_hoc: bool) -> bool {
    let is_pending = !ad_hoc && runs::joins_by_timetable(cx.state, join.job, after, join.time);
    if after.jobs.len() > 1 || is_pending {
        let reads = runs::ancestors(cx.state, join.job).count();
        cx.spend_on_reads(reads);
    }
    if !is_pending {
        return false;
    }

    let has_room = store::has_memory(cx.state, cx.state.job(join.job).tenant)
        || pending_joins_of(cx.state, join.job).nth(PENDING_JOINS_MIN).is_none();
    if has_room {
        tables::pending_joins::insert(cx.state, join, ());
    } else {
        skip_downstream(cx, join.job, join.time, false, SkipReason::Full);
    }
    true
}

pub fn pending_joins_of(state: &State, job: JobHandle) -> impl Iterator<Item = PendingJoin> + '_ {
    let first = PendingJoin { job, upstream: JobHandle(0), time: Timestamp(0), input: JoinInput::Skipped };
    state
        .tables
        .pending_joins()
        .range(first..)
        .map(|(join, ())| *join)
        .take_while(move |join| join.job == job)
}

/// Continues a join with the job's `date` and its `needs`, which the leader has found. It stays pending, so that the
/// leader answers again, if a timetable has changed meanwhile or the budget is exhausted.
pub(crate) fn resolve_join(
    cx: &mut Change<'_>,
    pending: PendingJoin,
    date: Option<Timestamp>,
    needs: &Interval,
) {
    let job = pending.job;
    let is_pending = cx.state.tables.pending_joins().get(&pending).is_some();
    if !is_pending || cx.state.job(job).retimed != needs.retimed || !cx.try_spend() {
        return;
    }
    tables::pending_joins::remove(cx.state, &pending);

    // The dependency may have been removed since.
    let spec = Arc::clone(cx.state.spec(cx.state.job(job).spec));
    let Some(after) = spec.after.as_ref().filter(|after| after.on == UpstreamResult::Succeeded) else {
        return;
    };
    let name = cx.state.tables.jobs().get(pending.upstream).map(|upstream| &upstream.name);
    let Some(position) = after.jobs.iter().position(|other| Some(other) == name) else { return };
    if after.join == JoinPolicy::Window {
        return;
    }

    if let JoinInput::Withdrawn { key, had_succeeded } = pending.input {
        let result = OutcomeRef { job: pending.upstream, date: pending.time, key };
        return super::withdrawal::outdate_readers(cx, job, result, date, had_succeeded);
    }

    let JoinInput::Succeeded { run, outdates } = pending.input else {
        if let Some(date) = date {
            record_absence(cx, pending, date, false);
        }
        return;
    };

    // The day of an edit can have two times. The join goes by the first, and its run then waits for the second.
    let dates = needs.first_times(pending.time);
    let is_new = outdates > RunHandle(0) && dates.get(position).is_none_or(|first| *first == pending.time);

    // A day that has run before an edit of `after` has not read the first result of a new upstream job.
    let is_edited = date.is_some_and(|date| date < cx.state.job(job).retimed);
    let record = cx.state.tables.runs().get(run);
    let is_first_result =
        record.is_some_and(|run| run.root_cause() == RootCause::Schedule && run.retries.is_none());
    let is_new = is_new && !(is_edited && is_first_result);

    let join =
        DateJoin { upstream: run, job, logical_date: date.unwrap_or(pending.time), ad_hoc: false, is_new };

    let is_retained = cx.state.tables.runs().get(run).is_some_and(|run| !run.compacting);
    match (date, after.join) {
        _ if !is_retained || needs.overflowed => abandon_join(cx, join),
        (Some(_), _) => join_same_date(cx, after, join, Some(&Matched { dates, outdates })),
        (None, _) if !needs.times.is_empty() => {}
        (None, JoinPolicy::Latest) => join_latest(cx, job, after, run),
        (None, _) => join_same_date(cx, after, join, None),
    }
}

/// Skips the date of a downstream job to which an upstream time without a success belongs.
fn pass_absence(cx: &mut Change<'_>, after: &UpstreamJobs, join: PendingJoin, ad_hoc: bool) {
    if !ask_leader(cx, after, join, ad_hoc) && after.joins_by_date() {
        record_absence(cx, join, join.time, ad_hoc);
    }
}

/// Skips a date of a downstream job. After a failure, the date stays open, because a retry would let it run.
fn record_absence(cx: &mut Change<'_>, join: PendingJoin, date: Timestamp, ad_hoc: bool) {
    if !ad_hoc && runs::awaits_entry(cx.state, join.job, date) && cx.state.due_date(join.job, date).is_none()
    {
        return;
    }

    let upstream = cx.state.outcome(join.upstream, join.time);
    if upstream.is_some_and(|outcome| outcome.kind == OutcomeKind::Skipped(SkipReason::Dismissed)) {
        return skip_downstream(cx, join.job, date, ad_hoc, SkipReason::Dismissed);
    }

    skip_downstream(cx, join.job, date, ad_hoc, SkipReason::Upstream);
    if join.input == JoinInput::Failed && !ad_hoc {
        runs::open_date(cx, join.job, date);
    }
}

/// Performs a join, or queues it if it can have many combinations and the budget is exhausted.
fn start_join(cx: &mut Change<'_>, after: &UpstreamJobs, join: DateJoin) {
    let DateJoin { upstream, job, logical_date, ad_hoc, is_new } = join;
    if ask_leader(cx, after, join.pending(cx), ad_hoc) {
        return;
    }

    let has_one_combination =
        after.jobs.len() == 1 || cx.state.spec(cx.state.job(job).spec).params.is_empty();

    if has_one_combination || cx.has_budget() {
        join_same_date(cx, after, join, None);
    } else if store::is_queue_full(cx, cx.state.job(job).tenant) {
        abandon_join(cx, join);
    } else {
        cx.enqueue_work(WorkItem::Join { upstream, job, logical_date, ad_hoc, is_new });
    }
}

/// Performs a queued join, unless the dependency has been removed since.
pub(crate) fn resume_join(cx: &mut Change<'_>, join: DateJoin) {
    let Some(record) = cx.state.tables.jobs().get(join.job).filter(|job| !job.deleted) else { return };
    let spec = Arc::clone(cx.state.spec(record.spec));
    let Some(after) = spec.after.as_ref().filter(|after| after.joins_by_date()) else { return };

    let Some(run) = cx.state.tables.runs().get(join.upstream).filter(|run| !run.compacting) else {
        return abandon_join(cx, join);
    };
    if after.jobs.contains(&cx.state.job(run.job).name) {
        join_same_date(cx, after, join, None);
    }
}

/// Gives up on a join that cannot be evaluated, and leaves a trace so that the missing runs do not go
/// unnoticed.
///
/// A date without a run is recorded as skipped. If it has a run and the success is new, that run becomes
/// outdated.
fn abandon_join(cx: &mut Change<'_>, join: DateJoin) {
    let DateJoin { job, logical_date, ad_hoc, is_new, .. } = join;
    let main = cx.state.outcome(job, logical_date);
    let Some(&Outcome { kind: OutcomeKind::Run(_), params_key: key, .. }) = main else {
        let outcome = Outcome { ad_hoc, ..Outcome::new(OutcomeKind::Skipped(SkipReason::Full)) };
        return runs::record_skipped_outcome(cx, job, logical_date, outcome);
    };

    if is_new && let Some(used) = run_for_date(cx.state, job, logical_date, key) {
        runs::mark_outdated(cx, job, logical_date, key, used, false);
    }
}

/// Requests a run of the job for each set of parameters with which the upstream run and all other upstream jobs have
/// succeeded for its logical date, or for the `matched` dates. A new success makes the runs that exist already outdated.
fn join_same_date(cx: &mut Change<'_>, after: &UpstreamJobs, join: DateJoin, matched: Option<&Matched>) {
    let DateJoin { upstream, job, logical_date: date, is_new, .. } = join;
    let run = cx.state.run(upstream);
    let retries = run.retries.as_ref().is_some_and(|retries| retries.downstream);

    // The time zone must not depend on which upstream job finished last, and must be the one in which the date was found.
    let inherits_timezone = after.jobs.len() == 1 && date == run.logical_date;

    let mut reads = 0;
    let joins = runs::join_by_date(
        cx.state,
        job,
        after,
        run,
        matched.map_or(&[], |matched| &matched.dates),
        &mut reads,
    );
    cx.spend_on_reads(reads);
    let Some(joins) = joins else { return abandon_join(cx, join) };

    let mut lacks_run = !joins.is_empty();
    let request = DownstreamRequest { logical_date: date, ..request_after(cx.state, job, upstream) };
    let mut existing = Vec::new();
    for Joined { values, partners, is_ready } in joins {
        let id = joined_run_id(cx.state, job, date, &values);
        let key = ParamsKey::of(cx.state.spec(cx.state.job(job).spec), Some(&values));
        if is_ready {
            lacks_run = false;
            close_partial_joins(cx, job, date, key, &partners);
        }

        if let Some(used) = run_for_date(cx.state, job, date, key) {
            // A span keeps no ID, but that of a triggered run is known.
            existing.push((key, if used == Outcome::EARLIER_RUN { id } else { used }));
        } else if cx.state.has_run(id) {
            existing.push((key, id));
        } else if is_ready {
            request_downstream(cx, DownstreamRequest { id, partners, inherits_timezone, ..request.clone() });
        }
    }

    if lacks_run && existing.is_empty() && makes_due(cx, after, join, matched.is_some()) {
        let values = runs::inherited_from(cx.state, job, cx.state.run(upstream).params.as_deref());
        runs::open_date_with(cx, job, date, &values);
    }

    // A run that was created or has started while this success waited for the leader has read it already.
    if let Some(matched) = matched {
        let succeeded = time_of_success(cx.state, job, upstream);
        let has_read = |run: RunHandle| {
            let started = cx.state.run(run).started;
            run >= matched.outdates
                || started.zip(succeeded).is_some_and(|(started, succeeded)| started >= succeeded)
        };
        existing.retain(|(_, id)| !cx.state.run_with_id(*id).is_some_and(has_read));
    }

    if is_new {
        for (key, used) in existing {
            runs::mark_outdated(cx, job, date, key, used, retries);
        }
    }
}

/// Returns when the part of the run `upstream` that `job` depends on has finished.
fn time_of_success(state: &State, job: JobHandle, upstream: RunHandle) -> Option<Timestamp> {
    let run = state.run(upstream);
    match (runs::required_tasks(state, run.job, job), &run.state) {
        ([], RunState::Ended { at, .. }) => Some(*at),
        (tasks, _) => {
            let steps = tasks.iter().filter_map(|task| runs::deciding_step(state, run, task));
            steps.filter_map(|position| state.step(run.step(position)).times.ended()).max()
        }
    }
}

/// Returns true if a success makes the other upstream jobs owe their runs for its period.
fn makes_due(cx: &mut Change<'_>, after: &UpstreamJobs, join: DateJoin, is_matched: bool) -> bool {
    // A time from before the downstream job existed does not.
    let state = &*cx.state;
    let record = state.job(join.job);
    if join.ad_hoc || state.run(join.upstream).logical_date < record.created {
        return false;
    }
    if is_matched {
        return true;
    }

    // A job without a timetable can run for any date. The others have this date only if their history shows it.
    let mut reads = 0;
    let is_shared = after.jobs.iter().filter_map(|name| state.job_named(record.tenant, name)).all(|other| {
        if state.outcome(other, join.logical_date).is_some_and(|outcome| !outcome.ad_hoc) {
            return true;
        }
        reads += runs::ancestors(state, other).count();
        !runs::has_timetable(state, other)
    });
    cx.spend_on_reads(reads);
    is_shared
}

/// Closes the dates that the members of a complete join have opened, each with only some of its values.
fn close_partial_joins(
    cx: &mut Change<'_>,
    job: JobHandle,
    date: Timestamp,
    key: ParamsKey,
    members: &[OutcomeRef],
) {
    for member in members.iter().filter(|member| member.key != ParamsKey::DEFAULTS) {
        let state = &*cx.state;
        let outcome = runs::outcome_for(state, member.job, member.date, member.key);
        let given = outcome.and_then(|outcome| runs::values_of(state, member.job, outcome));
        let values = runs::inherited_from(state, job, given);

        let partial = ParamsKey::of(state.spec(state.job(job).spec), Some(&values));
        if partial != key && partial != ParamsKey::DEFAULTS {
            runs::close_date(cx, job, date, partial);
        }
    }
}

/// Records the success of `upstream`, and requests a run of `job` once each upstream job has an unused one for the
/// same values. The run gets the newest of their logical dates.
fn join_latest(cx: &mut Change<'_>, job: JobHandle, after: &UpstreamJobs, upstream: RunHandle) {
    let Some(key) = join_key(cx, job, after, upstream) else { return };

    // A run for an older date must not take the place of the latest one.
    let run = cx.state.run(upstream);
    if after.jobs.len() > 1 && key == ParamsKey::DEFAULTS && has_newer_success(cx.state, run) {
        return;
    }

    let mut join = tables::joins::remove(cx.state, &(job, key)).unwrap_or_default();

    let run = cx.state.run(upstream);
    if join.succeeded == 0 || run.logical_date >= join.logical_date {
        join.logical_date = run.logical_date;
        join.timezone = run.timezone.clone();
        join.ad_hoc = runs::is_ad_hoc(cx.state, run);
    }
    join.succeeded |= bit_of(cx, after, upstream);

    let succeeded_jobs = join.succeeded.count_ones() as usize;
    if succeeded_jobs < after.jobs.len() {
        tables::joins::insert(cx.state, (job, key), join);
        if key != ParamsKey::DEFAULTS {
            limit_open_joins(cx, job);
        }
        return;
    }

    let logical_date = join.logical_date;
    let timezone = join.timezone;
    let request = request_after(cx.state, job, upstream);
    request_downstream(cx, DownstreamRequest { logical_date, timezone, ad_hoc: join.ad_hoc, ..request });
}

/// Returns true if a run's job has succeeded for a later date that is no longer ahead.
fn has_newer_success(state: &State, run: &Run) -> bool {
    let later = state.outcomes_in(run.job, run.logical_date + Millis(1)..=state.time());
    let mut past = later.take(NEARBY_DATES_MAX);
    past.any(|(_, outcome)| outcome.succeeded && !outcome.ad_hoc)
}

/// Drops the oldest join for other values than the defaults if a job has too many, and records its date as skipped.
fn limit_open_joins(cx: &mut Change<'_>, job: JobHandle) {
    // Starting at key 1 leaves out `ParamsKey::DEFAULTS`, whose join is never dropped.
    let open = cx.state.tables.joins().range((job, ParamsKey(1))..=(job, ParamsKey::MAX));
    let open = Vec::from_iter(open.map(|(key, join)| (join.logical_date, join.ad_hoc, *key)));
    cx.spend_on_reads(open.len());
    if open.len() <= OPEN_JOINS_MAX && store::has_memory(cx.state, cx.state.job(job).tenant) {
        return;
    }

    let Some((date, ad_hoc, key)) = open.into_iter().min() else { return };
    tables::joins::remove(cx.state, &key);
    skip_downstream(cx, job, date, ad_hoc, SkipReason::Full);
}

fn request_downstream(cx: &mut Change<'_>, request: DownstreamRequest) {
    let DownstreamRequest { job, logical_date, ad_hoc, .. } = request;
    if hooks::downstream_run_recovered(cx, job, logical_date) {
        return;
    }

    if store::is_queue_full(cx, cx.state.job(job).tenant) {
        skip_downstream(cx, job, logical_date, ad_hoc, SkipReason::Full);
    } else {
        cx.enqueue_work(WorkItem::Request(Arc::new(request)));
    }
}

pub(crate) fn create_downstream_run(cx: &mut Change<'_>, request: &DownstreamRequest) {
    let DownstreamRequest { upstream, job, id, root, logical_date, ad_hoc, .. } = *request;
    let Some(record) = cx.state.tables.jobs().get(job).filter(|job| !job.deleted) else { return };
    if !record.enabled || record.pause.is_some() {
        return defer_or_skip(cx, request);
    }
    if runs::check_run_capacity(cx, job).is_err() {
        return skip_downstream(cx, job, logical_date, ad_hoc, SkipReason::Full);
    }

    let timezone = if request.inherits_timezone {
        Timezone::Inherited(request.timezone.clone())
    } else {
        Timezone::OfSource
    };
    let Some(params) = runs::inherited_params(cx, request) else {
        return skip_downstream(cx, job, logical_date, ad_hoc, SkipReason::Full);
    };

    let moved_to = cx.state.tables.runs().get(upstream).and_then(|run| run.moved_start());
    let request =
        RunRequest { params, moved_to, ad_hoc, ..RunRequest::new(RunCause::After(root), logical_date) };
    runs::request_run_with_id(cx, id, job, RunRequest { upstream: Some(upstream), timezone, ..request });
}

/// Handles a request for a job that is paused or stopped. That skips a date only if it was not owed before.
fn defer_or_skip(cx: &mut Change<'_>, request: &DownstreamRequest) {
    let DownstreamRequest { job, logical_date, ad_hoc, .. } = *request;
    if !cx.state.is_at_level_1() {
        let values = runs::inherited_params(cx, request);
        let key = values.map(|values| ParamsKey::of(cx.state.spec(cx.state.job(job).spec), Some(&values)));
        if key.is_some_and(|key| runs::hold_request(cx, request, key)) || cx.state.owes(job, logical_date) {
            return;
        }
    }
    skip_downstream(cx, job, logical_date, ad_hoc, SkipReason::Paused);
}

/// Returns the run of a job for a date and these values, whatever started it, if it has succeeded or may still succeed.
fn run_for_date(state: &State, job: JobHandle, date: Timestamp, key: ParamsKey) -> Option<RunId> {
    let outcome = runs::outcome_for(state, job, date, key)?;
    let OutcomeKind::Run(id) = outcome.kind else { return None };

    let status = runs::status_of(state, Some(outcome));
    let may_succeed = matches!(status, DateStatus::Succeeded | DateStatus::Unfinished(_));
    may_succeed.then_some(id)
}

fn skip_downstream(
    cx: &mut Change<'_>,
    job: JobHandle,
    logical_date: Timestamp,
    ad_hoc: bool,
    reason: SkipReason,
) {
    // Never overwrite an existing outcome. Otherwise a job that is reachable by several paths would be
    // visited once per path. Only a date that is still owed can be skipped again, on purpose.
    let is_on_purpose = matches!(reason, SkipReason::Paused | SkipReason::Dismissed);
    let existing = cx.state.outcome(job, logical_date);
    let is_replaced = |outcome: &Outcome| {
        outcome.kind == OutcomeKind::Skipped(SkipReason::NotTriggered)
            || (is_on_purpose && !runs::closes_date(outcome))
    };
    if existing.is_none_or(is_replaced) {
        cx.spend_saturating(1);
        let outcome = Outcome { ad_hoc, ..Outcome::new(OutcomeKind::Skipped(reason)) };
        runs::record_skipped_outcome(cx, job, logical_date, outcome);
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
    pass_skip(cx, job, logical_date, JobHandle(0));
}

pub(super) fn pass_skip(cx: &mut Change<'_>, job: JobHandle, logical_date: Timestamp, from: JobHandle) {
    if cx.state.tables.jobs().get(job).is_none() {
        return;
    }

    let downstream_jobs: Vec<JobHandle> = cx.state.triggered_by(job).collect();
    cx.spend_on_reads(downstream_jobs.len());
    let ad_hoc = cx.state.outcome(job, logical_date).is_some_and(|outcome| outcome.ad_hoc);

    let skip = Followed::Skip { job, date: logical_date };
    let mut followers = Followers::new(skip, downstream_jobs.into_iter(), from);
    while let Some(downstream) = followers.next(cx) {
        let spec = Arc::clone(cx.state.spec(cx.state.job(downstream).spec));
        if let Some(after) = spec.after.as_ref().filter(|after| after.on == UpstreamResult::Succeeded) {
            let join =
                PendingJoin { job: downstream, upstream: job, time: logical_date, input: JoinInput::Skipped };
            pass_absence(cx, after, join, ad_hoc);
        }
    }
}

/// Returns the ID of the run that upstream successes trigger in a job with `join: same_run`.
fn joined_run_id(state: &State, job: JobHandle, date: Timestamp, params: &Values) -> RunId {
    let id = run_id(state, job, RunCause::After(RootCause::Schedule), date);
    if params.is_empty() { id } else { RunId(hash::fingerprint(&(id, params.clone()))) }
}

/// Keeps the unused successes that a job with `join: latest` still depends on after its `after` has changed.
pub(crate) fn remap_join(
    cx: &mut Change<'_>,
    job: JobHandle,
    old: Option<&UpstreamJobs>,
    new: Option<&UpstreamJobs>,
) {
    let joins = take_joins(cx, job);
    let (Some(old), Some(new)) = (old, new) else { return };
    if new.join != JoinPolicy::Latest {
        return;
    }

    // Successes are bits, indexed by position in `after.jobs`. Pair each unchanged dependency's old and new position.
    let mut moves = Vec::new();
    for (position, name) in new.jobs.iter().enumerate() {
        let Some(before) = old.jobs.iter().position(|other| other == name) else { continue };
        if BTreeSet::from_iter(old.tasks_of(name)) == BTreeSet::from_iter(new.tasks_of(name)) {
            moves.push((before, position));
        }
    }

    for (key, join) in joins {
        let kept = moves.iter().filter(|(before, _)| join.succeeded & (1u64 << *before) != 0);
        let succeeded: u64 = kept.map(|(_, position)| 1u64 << *position).sum();
        if succeeded != 0 {
            tables::joins::insert(cx.state, (job, key), LatestJoin { succeeded, ..join });
        }
    }
}

fn take_joins(cx: &mut Change<'_>, job: JobHandle) -> Vec<(ParamsKey, LatestJoin)> {
    let joins = cx.state.tables.joins().range((job, ParamsKey::DEFAULTS)..=(job, ParamsKey::MAX));
    let joins = Vec::from_iter(joins.map(|(&(_, key), join)| (key, join.clone())));
    cx.spend_saturating(joins.len());

    for (key, _) in &joins {
        tables::joins::remove(cx.state, &(job, *key));
    }
    joins
}

/// Forgets which upstream runs a deleted job has seen.
pub(crate) fn forget_join(cx: &mut Change<'_>, job: JobHandle) {
    take_joins(cx, job);
    for join in Vec::from_iter(pending_joins_of(cx.state, job)) {
        cx.spend_saturating(1);
        tables::pending_joins::remove(cx.state, &join);
    }
}
