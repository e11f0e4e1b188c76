//! Admission: the one decision of whether a run may start, whatever requested it.
//!
//! Every run is created, or retried, in the waiting state. [`State::admission`] is evaluated against the current
//! state at the moment the run would start, and `berth why` shows the same result. `runs/admission/admit.rs` acts on it
//! (`docs/design/jobs.md#admission`).
//!
//! A reason to wait is a `Hold`. `holds` checks for each in a fixed order, and the first one found is
//! reported. The checks rely on these terms:
//!
//! - A run's logical date is the scheduled time that it stands for, and an outcome is a job's recorded result
//!   for one date. An ad hoc run's date is merely the time of its request.
//! - Upstream jobs are those in the spec's `after`. A run needs their success for the times of its period, such as
//!   its day or the 24 hours since its job's previous time. Unless that is simply its own date, the leader lists
//!   them in the run's "interval" (`docs/design/schedules.md#periods`).
//! - A batch is a backfill or a repair, each of which requests runs for many past dates.

pub(super) mod admit;
pub(super) mod needs;
pub(super) mod past;

use std::borrow::Cow;

use berth_types::id::{JobHandle, RunHandle, RunId};
use berth_types::job_spec::{JoinPolicy, RunLimit, UpstreamJobs, UpstreamResult};
use berth_types::model::{BatchState, Interval, Outcome, ParamsKey, Run, RunCause, RunState, RunWait};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use self::past::past_hold;
use super::outcomes::join::input_of;
use super::outcomes::{
    DAY_MARGIN, DateStatus, ancestors, are_tasks_done, has_succeeded, joins_by_timetable, outcome_for,
    params_key, status_of, window_of,
};
use super::run::params::value_reads;
use super::semaphores::{Shortage, shortages};
use crate::hooks::Blocker;
use crate::{State, hooks};

/// Maximum number of waiting runs per job. At this limit, requests from users are rejected, scheduled and
/// downstream runs are recorded as skipped, and events and batches wait.
pub(crate) const WAITING_MAX: usize = 10_000;
/// Maximum number of dates, or of upstream jobs, that one search reads to tell whether a gap may yet be filled.
const GAP_READS_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    Start,
    /// The run has nothing to do, and ends without starting.
    Skip(SkipReason),
    Wait(Hold),
}

/// The reason a run cannot start yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    Jitter(Timestamp),
    /// The leader has not computed the run's interval yet.
    Interval,
    /// The run's interval contains too many upstream scheduled times to check.
    IntervalOverflow,
    /// The upstream job at this position in `after` has not succeeded for a date that the run depends on.
    Upstream(usize),
    /// The job has `depends_on_past`, and this earlier logical date has not succeeded.
    Past(Timestamp),
    /// Another run for the same logical date is in progress.
    SameDate(RunId),
    /// The instance that this one replaces is still draining.
    Predecessor(RunId),
    Inputs(Blocker),
    /// The batch with this ID has as many runs in progress as it allows. Only retries can cause this.
    BatchLimit(u64),
    JobPaused,
    BatchPaused(u64),
    /// The job has as many runs in progress as it may have.
    Concurrency(RunLimit),
    /// One of the run's semaphores has too few free permits.
    Semaphore,
    /// The services of the tenant's other runs, such as this one, leave no room for the run's own.
    Services(RunId),
}

impl Hold {
    /// Returns the kind of change that can lift the hold.
    pub fn wait(self) -> RunWait {
        match self {
            Hold::Jitter(until) => RunWait::Until(until),
            Hold::Interval => RunWait::Interval,
            Hold::IntervalOverflow
            | Hold::Upstream(_)
            | Hold::Past(_)
            | Hold::SameDate(_)
            | Hold::Predecessor(_)
            | Hold::BatchLimit(_) => RunWait::Runs,
            Hold::Inputs(_) => RunWait::Inputs,
            Hold::JobPaused | Hold::BatchPaused(_) => RunWait::Paused,
            Hold::Concurrency(_) | Hold::Semaphore | Hold::Services(_) => RunWait::Queued,
        }
    }
}

impl State {
    /// Decides whether a waiting run may start now.
    pub fn admission(&self, run: &Run) -> Admission {
        if is_redundant(self, run) {
            return Admission::Skip(SkipReason::AlreadySucceeded);
        }

        match holds(self, run).next() {
            Some(hold) => Admission::Wait(hold),
            None if is_interval_empty(self, run) => Admission::Skip(SkipReason::Upstream),
            None => Admission::Start,
        }
    }
}

/// Returns everything that keeps a run from starting. Concurrency limits come last, so that a run joins its
/// job's queue only when nothing else holds it.
pub(super) fn holds<'a>(state: &'a State, run: &'a Run) -> impl Iterator<Item = Hold> + 'a {
    let checks: [fn(&State, &Run) -> Option<Hold>; _] = [
        |_, run| match run.state {
            RunState::Waiting(RunWait::Until(until)) => Some(Hold::Jitter(until)),
            _ => None,
        },
        upstream_hold,
        |state, run| past_hold(state, run, &mut 0),
        |state, run| hooks::blocker_of_run(state, run).map(Hold::Inputs),
        same_date_hold,
        |state, run| hooks::draining_predecessor(state, run).map(|old| Hold::Predecessor(old.id)),
        pause_hold,
        batch_hold,
        concurrency_hold,
        |state, run| run_shortage(state, run).map(|_| Hold::Semaphore),
        |state, run| hooks::service_rival(state, run, &mut 0).map(Hold::Services),
    ];
    checks.into_iter().filter_map(move |check| check(state, run))
}

/// Returns true if the run was requested only to cover its logical date, which has succeeded since.
fn is_redundant(state: &State, run: &Run) -> bool {
    if run.retries.is_some() {
        return false;
    }

    match run.cause {
        RunCause::Schedule { .. } => state.date_status(run.job, run.logical_date) == DateStatus::Succeeded,
        RunCause::After(_) => {
            let outcome = outcome_for(state, run.job, run.logical_date, params_key(state, run));
            joins_on_date(state, run) && outcome.is_some_and(|outcome| outcome.succeeded)
        }
        RunCause::Backfill { id, .. } => {
            let backfill = state.tables.batches().get(&id).and_then(|batch| batch.backfill());
            backfill.is_some_and(|backfill| !backfill.rerun)
                && state.is_backfilled(run.job, run.logical_date, true, params_key(state, run))
        }
        // Requests for data windows check staleness instead, and the others are always new work.
        RunCause::Inputs { .. }
        | RunCause::Repair { .. }
        | RunCause::Manual(_)
        | RunCause::Parent { .. }
        | RunCause::Instance { .. }
        | RunCause::TriggerEvents { .. } => false,
    }
}

fn joins_on_date(state: &State, run: &Run) -> bool {
    required_upstream(state, run).is_some_and(|after| after.join == JoinPolicy::SameRun)
}

/// Returns the upstream jobs that must succeed before the run starts.
pub fn required_upstream<'a>(state: &'a State, run: &Run) -> Option<&'a UpstreamJobs> {
    let after = state.spec(run.spec).after.as_ref();
    after.filter(|after| after.on == UpstreamResult::Succeeded && !run.forced)
}

/// Returns the upstream jobs of a run whose times the leader has to find in the timetables.
pub fn upstream_by_timetable<'a>(state: &'a State, run: &Run) -> Option<&'a UpstreamJobs> {
    let after = state.spec(run.spec).after.as_ref().filter(|after| after.on == UpstreamResult::Succeeded)?;
    let is_joined = stands_for_upstream_date(state, run) && !run.ad_hoc;
    let needs_timetable = after.join == JoinPolicy::Window
        || (is_joined && joins_by_timetable(state, run.job, after, run.logical_date));
    needs_timetable.then_some(after)
}

/// Returns false if no upstream run corresponds to the logical date of a run without a schedule.
fn stands_for_upstream_date(state: &State, run: &Run) -> bool {
    match run.cause {
        RunCause::After(_) | RunCause::Backfill { .. } => true,
        RunCause::Manual(_) | RunCause::Parent { .. } => !run.ad_hoc,
        // It was still waiting when an edit removed the schedule.
        RunCause::Schedule { .. } => state.spec(run.spec).schedule.is_none() && !state.is_at_level_1(),
        RunCause::Inputs { .. }
        | RunCause::Repair { .. }
        | RunCause::Instance { .. }
        | RunCause::TriggerEvents { .. } => false,
    }
}

/// Returns a run's interval, unless a timetable has been edited since it was computed.
pub(super) fn current_interval<'a>(state: &State, run: &'a Run) -> Option<&'a Interval> {
    run.interval.as_deref().filter(|interval| interval.retimed == state.job(run.job).retimed)
}

/// Returns the logical dates for which the upstream job at `position` must have succeeded.
pub fn required_dates<'a>(
    state: &'a State,
    run: &'a Run,
    after: &UpstreamJobs,
    position: usize,
) -> Cow<'a, [Timestamp]> {
    if let Some(times) = current_interval(state, run).and_then(|interval| interval.times.get(position)) {
        return Cow::Borrowed(times);
    }

    let same_date = std::slice::from_ref(&run.logical_date);
    Cow::Borrowed(match (after.join, run.cause) {
        (JoinPolicy::Window, _) => &[],
        // The upstream jobs need not share any dates, so use the last one that each had by then.
        (JoinPolicy::Latest, RunCause::Backfill { .. }) if after.jobs.len() > 1 => {
            let upstream = state.job_named(state.job(run.job).tenant, &after.jobs[position]);
            let last = upstream
                .and_then(|job| state.outcomes_back_from(job, Timestamp(0)..=run.logical_date).next());
            return Cow::Owned(vec![last.map_or(run.logical_date, |(date, _)| date)]);
        }
        (JoinPolicy::Latest, RunCause::Backfill { .. }) => same_date,
        (JoinPolicy::SameRun, _) if stands_for_upstream_date(state, run) => same_date,
        (JoinPolicy::SameRun | JoinPolicy::Latest, _) => &[],
    })
}

fn upstream_hold(state: &State, run: &Run) -> Option<Hold> {
    let after = required_upstream(state, run)?;
    match current_interval(state, run) {
        None if upstream_by_timetable(state, run).is_some() => return Some(Hold::Interval),
        Some(interval) if interval.overflowed => return Some(Hold::IntervalOverflow),
        Some(_) | None => {}
    }

    let is_unmet = |position: &usize| unmet_dates(state, run, after, *position).next().is_some();
    (0..after.jobs.len()).find(is_unmet).map(Hold::Upstream)
}

/// Returns the required dates that the upstream job at `position` has yet to provide, with their status.
pub fn unmet_dates<'a>(
    state: &'a State,
    run: &'a Run,
    after: &'a UpstreamJobs,
    position: usize,
) -> impl Iterator<Item = (Timestamp, DateStatus)> + 'a {
    let upstream = state.job_named(state.job(run.job).tenant, &after.jobs[position]);
    let dates = required_dates(state, run, after, position);
    (0..dates.len()).filter_map(move |at| {
        let date = dates[at];
        let Some(upstream) = upstream else { return Some((date, DateStatus::Missing)) };
        let input = input_of(state, run, upstream, date, &mut 0);
        let is_provided = if is_judged_as_whole(state, upstream, date, input) {
            provides(state, upstream, date, after)
        } else {
            input.is_some_and(|outcome| has_succeeded(state, outcome, after.tasks_of(&after.jobs[position])))
        };
        if is_provided {
            return None;
        }

        let status = status_of(state, input);
        // A missing date is acceptable in two cases. The upstream job has triggered this run, and the date
        // has since been evicted from its bounded history. Or `allow_gaps` is set, and no run will come for
        // the date.
        let is_evicted = Some(date) <= state.job(upstream).evicted_until;
        let allows_missing = (is_evicted && matches!(run.cause, RunCause::After(_)))
            || (after.allow_gaps && date <= state.time() && is_decided(state, upstream, date));
        (status != DateStatus::Missing || !allows_missing).then_some((date, status))
    })
}

/// Returns true if a run whose `input` is this outcome may go by the state of the upstream date as a whole.
///
/// That accepts fresh data even if the date's run has failed. It is not enough if the run needs the result for
/// particular parameter values, and the upstream run with those values has failed or is not the date's main outcome.
/// That outcome itself must then have succeeded.
pub(super) fn is_judged_as_whole(
    state: &State,
    upstream: JobHandle,
    date: Timestamp,
    input: Option<&Outcome>,
) -> bool {
    let follows_data = input.is_none_or(|input| input.succeeded || input.params_key == ParamsKey::DEFAULTS);
    follows_data && input == state.outcome(upstream, date)
}

/// Returns true if a job's result for a logical date is available to the jobs that run after it. For a job
/// that declares data, this is the same test that `inputs` applies.
pub fn provides(state: &State, job: JobHandle, date: Timestamp, after: &UpstreamJobs) -> bool {
    let tasks = after.tasks_of(&state.job(job).name);
    if !tasks.is_empty() {
        return are_tasks_done(state, job, date, tasks);
    }

    let has_date_succeeded = || state.date_status(job, date) == DateStatus::Succeeded;
    let Some(window) = window_of(state, job, date) else { return has_date_succeeded() };
    match hooks::window_blocker(state, window) {
        None => true,
        // A window has no record if its run predates the job's data declaration.
        Some(Blocker::Missing(_)) => has_date_succeeded(),
        Some(_) => false,
    }
}

/// Returns the first time that a run with `allow_gaps` needs, that is still ahead, and that will pass without an upstream
/// run unless something changes. That is so while the upstream job is paused, for example.
fn next_gap(state: &State, run: &Run) -> Option<Timestamp> {
    let after = required_upstream(state, run).filter(|after| after.allow_gaps)?;

    let next_of = |(position, name): (usize, &String)| {
        let upstream = state.job_named(state.job(run.job).tenant, name)?;
        let (date, _) = unmet_dates(state, run, after, position).find(|&(date, status)| {
            status == DateStatus::Missing && date > state.time() && is_decided(state, upstream, date)
        })?;
        Some(date)
    };
    after.jobs.iter().enumerate().filter_map(next_of).min()
}

/// Returns true if a job's triggers, as they are now, will not create a run for this time any more.
fn is_decided(state: &State, handle: JobHandle, time: Timestamp) -> bool {
    let job = state.job(handle);
    let spec = state.spec(job.spec);
    if state.due_date(handle, time).is_some() {
        return !state.owes(handle, time);
    }
    if spec.schedule.is_some() || spec.after.is_none() {
        return job.superseded.is_empty() && job.cursor.is_none_or(|cursor| cursor.last >= time);
    }

    if state.is_up_to_ledger(handle, time) {
        return state.ledger(handle).is_some_and(|ledger| time <= ledger.until())
            && !state.owes(handle, time);
    }

    // The job inherits its times. One that was passed over may still get a run while the upstream runs are under way.
    let later = || state.tables.outcomes().range((handle, time)..=(handle, Timestamp::MAX));
    let mut history = later().take(GAP_READS_MAX).chain(later().rev().take(GAP_READS_MAX));
    let is_passed = time + DAY_MARGIN < job.created || history.any(|(_, outcome)| !outcome.ad_hoc);
    let is_under_way = |upstream| matches!(state.date_status(upstream, time), DateStatus::Unfinished(_));
    is_passed && !state.owes(handle, time) && !ancestors(state, handle).take(GAP_READS_MAX).any(is_under_way)
}

/// Returns true if no upstream job has produced anything in the interval of a run with `join: window`.
fn is_interval_empty(state: &State, run: &Run) -> bool {
    let after = required_upstream(state, run).filter(|after| after.join == JoinPolicy::Window);
    let (Some(after), Some(interval)) = (after, current_interval(state, run)) else {
        return false;
    };

    // A user who asks for a run gets one.
    if run.retries.is_some() || run.cause.is_explicit() {
        return false;
    }

    let tenant = state.job(run.job).tenant;
    for (name, times) in after.jobs.iter().zip(&interval.times) {
        let Some(job) = state.job_named(tenant, name) else { continue };
        if times.iter().any(|time| provides(state, job, *time, after)) {
            return false;
        }
    }
    true
}

/// Holds a run that does the regular work for its logical date while another run for that date is in
/// progress.
fn same_date_hold(state: &State, run: &Run) -> Option<Hold> {
    if !covers_date(state, run) || run.is_forced_start() {
        return None;
    }

    let other = state.index.running_runs_on(run.job, run.logical_date).next()?;
    Some(Hold::SameDate(state.run(other).id))
}

/// Returns true if a run does the ordinary work of its logical date, like any other such run for that date.
pub(super) fn covers_date(state: &State, run: &Run) -> bool {
    let has_defaults = || params_key(state, run) == ParamsKey::DEFAULTS;
    match run.cause {
        RunCause::Schedule { .. } => true,
        RunCause::Backfill { .. } => has_defaults(),
        // Runs with explicit parameters do different work, for example one for each customer.
        RunCause::After(_) => joins_on_date(state, run) && has_defaults(),
        RunCause::Manual(_) | RunCause::Parent { .. } => !run.ad_hoc && has_defaults(),
        RunCause::Inputs { .. }
        | RunCause::Repair { .. }
        | RunCause::Instance { .. }
        | RunCause::TriggerEvents { .. } => false,
    }
}

fn pause_hold(state: &State, run: &Run) -> Option<Hold> {
    // A user can still start or retry a single run of a paused job, for example to test a fix. `requested` is
    // the time of the user's request, or `None` for an automatic run. Only a request during the pause is
    // exempt.
    let requested = match (&run.retries, run.cause) {
        (Some(retries), _) if retries.automatic => None,
        (Some(retries), _) => Some(retries.at),
        (None, RunCause::Manual(_)) => Some(run.created),
        (None, _) => None,
    };

    let pause = state.job(run.job).pause.as_ref();
    if pause.is_some_and(|pause| requested.is_none_or(|requested| requested < pause.since)) {
        return Some(Hold::JobPaused);
    }

    // The pause of a batch does not hold a run that a user has retried.
    if requested.is_some() {
        return None;
    }

    let id = run.cause.batch()?;
    let batch = state.tables.batches().get(&id)?;
    (batch.state == BatchState::Paused).then_some(Hold::BatchPaused(id))
}

fn batch_hold(state: &State, run: &Run) -> Option<Hold> {
    let id = run.cause.batch()?;
    let limit = state.tables.batches().get(&id)?.max_parallel as usize;
    let running =
        state.index.running_runs_of(run.job).filter(|other| state.run(*other).cause.batch() == Some(id));
    (running.take(limit).count() >= limit).then_some(Hold::BatchLimit(id))
}

fn concurrency_hold(state: &State, run: &Run) -> Option<Hold> {
    if run.is_forced_start() {
        return None;
    }
    limit_reached(state, run.job, run.cause.root().is_batch(), 0)
}

/// Returns a semaphore that the run cannot acquire. Even a forced run must, because other jobs rely on it.
pub fn run_shortage<'a>(state: &'a State, run: &Run) -> Option<Shortage<'a>> {
    shortages(state, state.job(run.job).tenant, &state.spec(run.spec).semaphores, 1).next()
}

/// Returns the first run in the queue that `run` is in. It may need other semaphores than the runs behind it.
pub fn queue_head<'a>(state: &'a State, run: &Run) -> Option<&'a Run> {
    let head = state.index.queued_runs_of(run.job, run.cause.root().is_batch()).next()?;
    (run.state == RunState::Waiting(RunWait::Queued)).then(|| state.run(head))
}

/// Returns the limit that one more run of a job would exceed, if `ahead` queued runs start before it.
fn limit_reached(state: &State, job: JobHandle, is_batch: bool, ahead: usize) -> Option<Hold> {
    let limit = run_limit(state, job)?;

    // Batches have their own limit, so the default one neither holds nor counts their runs.
    if limit.is_default && is_batch {
        return None;
    }

    let counts = |run: &RunHandle| !(limit.is_default && state.run(*run).cause.root().is_batch());
    let running = state.index.running_runs_of(job).filter(counts).take(limit.runs as usize).count();
    (running + ahead >= limit.runs as usize).then_some(Hold::Concurrency(limit))
}

fn run_limit(state: &State, job: JobHandle) -> Option<RunLimit> {
    state.spec(state.job(job).spec).run_limit()
}

/// Returns a job's runs in progress that no backfill or repair caused, oldest logical date first.
fn running_outside_batches(state: &State, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
    state.index.running_runs_of(job).filter(|run| !state.run(*run).cause.root().is_batch())
}

/// Returns true if a run that is requested now would have to wait for other runs of its job. Events and input
/// changes have queues of their own, and stay there until this is false.
pub(crate) fn is_busy(state: &State, job: JobHandle) -> bool {
    limit_reached(state, job, false, state.index.queued_runs_of(job, false).count()).is_some()
        || has_too_many_waiting(state, job)
}

/// Returns an upper bound on the number of reads that [`State::admission`] needs.
fn admission_cost(state: &State, run: &Run) -> usize {
    let upstream = required_upstream(state, run).map_or(0, |after| after.jobs.len());
    let times = run.interval.as_ref().map_or(0, |interval| interval.count());
    let inputs = run
        .target
        .as_ref()
        .map_or(0, |target| hooks::inputs_of(state, target.window, target.revision).count());
    let tasks = required_upstream(state, run).and_then(|after| after.tasks.values().map(Vec::len).max());
    let outcomes = (upstream + times) * tasks.unwrap_or(1);

    let is_limited = run.cause.batch().is_some() || run_limit(state, run.job).is_some();
    let running = if is_limited { state.index.running_runs_of(run.job).count() } else { 0 };

    // The remaining checks count their own reads, and are called only for that.
    let mut reads = 0;
    if upstream > 1 {
        reads += ancestors(state, run.job).count();
    }
    if let Some(after) = required_upstream(state, run).filter(|after| after.allow_gaps) {
        let jobs = after.jobs.iter().filter_map(|name| state.job_named(state.job(run.job).tenant, name));
        if jobs.map(|job| state.spec(state.job(job).spec)).any(|spec| spec.schedule.is_none()) {
            reads += 2 * times * 3 * GAP_READS_MAX;
        }
        // `next_gap` reads the times again.
        reads += outcomes;
    }
    if let Some(after) = required_upstream(state, run)
        && !state.spec(run.spec).params.is_empty()
    {
        reads += value_reads(run.params.as_deref()) * (upstream + times);
        for (position, name) in after.jobs.iter().enumerate() {
            let Some(job) = state.job_named(state.job(run.job).tenant, name) else { continue };
            for &date in required_dates(state, run, after, position).iter() {
                input_of(state, run, job, date, &mut reads);
            }
        }
    }
    past_hold(state, run, &mut reads);
    hooks::service_rival(state, run, &mut reads);

    outcomes + reads + inputs + running
}

/// Returns an upper bound on the number of reads that `is_busy` needs.
pub(crate) fn busy_cost(state: &State, job: JobHandle) -> usize {
    let running = if run_limit(state, job).is_some() { state.index.running_runs_of(job).count() } else { 0 };
    running + state.index.queued_runs_of(job, false).count()
}

pub(crate) fn has_too_many_waiting(state: &State, job: JobHandle) -> bool {
    state.index.count_waiting(job) >= WAITING_MAX
}
