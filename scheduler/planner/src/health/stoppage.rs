//! Finds what keeps a job from running at all: a run that hangs or cannot be admitted, policies that discard every
//! run, and upstream jobs that will never start it.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::runs::DateStatus;
use berth_state::runs::admission::{Admission, Hold};
use berth_state::{State, runs, store};
use berth_types::encoding::hash;
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{JoinPolicy, ProgramSpec, UpstreamResult};
use berth_types::model::{
    ControlSubject, Outcome, OutcomeKind, RootCause, Run, RunState, RunWait, Stall, StallCause, StallKind,
    StalledDate, Step, StepState, TaskState,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::diagnosis::{Advice, Cause, Diagnosis, Idleness, Remedy, root_at};
use super::trace::Trace;
use super::wording::whole_seconds;
use super::{
    Obstacle, SEARCHED_MAX, cancels_own_runs, has_schedule_ended, open_stalls, required_upstream, waits,
};
use crate::due::timetable::Timetable;

/// This many skips or cancellations in a row are no longer a coincidence.
const REPEATS_MIN: usize = 3;
/// How long a run that nothing can admit waits for a node to join, unless it holds up later runs.
const ADMISSION_GRACE: Millis = Millis::from_secs(300);
/// How long any run may take, unless it holds up later ones.
const DURATION_MIN: Millis = Millis::from_secs(3600);
/// How long a run may take if no success shows how long it should.
const FIRST_DURATION: Millis = Millis::from_secs(24 * 3600);
/// How long a task may wait for room while later times come due. Services, for example, never make room.
const CROWDED_OUT: Millis = Millis::from_secs(24 * 3600);
/// The same for a task that holds up nothing, as that of a monthly job.
const CROWDED_OUT_ALONE: Millis = Millis::from_secs(7 * 24 * 3600);
/// Skips by the catch-up policy that lie this close together can come from a few leader elections.
const BURST: Millis = Millis::from_secs(3600);
/// Maximum number of skipped times that are read to see for how long a job has been skipping.
const SKIPS_MAX: usize = 4_000;

fn history(state: &State, job: JobHandle) -> impl Iterator<Item = (Timestamp, &Outcome)> {
    state.outcomes_back_from(job, runs::ALL_DATES)
}

/// Returns true if a job follows nothing, waits for nothing and has not lost its latest date. Most jobs are like that at
/// most times, and this takes a few lookups.
pub(super) fn is_plainly_idle(state: &State, job: JobHandle) -> bool {
    let record = state.job(job);
    let spec = state.spec(record.spec);
    record.stalls.is_none()
        && spec.after.is_none()
        && spec.data.is_none()
        && state.index().active_runs_of(job).next().is_none()
        && runs::open_dates(state, job).next().is_none()
        && state.tables().owed_ranges().get(&job).is_none()
        && history(state, job).next().is_none_or(|(_, outcome)| outcome.succeeded)
}

/// Adds to the causes that concern particular times or runs those that concern the job as a whole.
pub(super) fn add_causes(trace: &mut Trace<'_>, found: &mut Vec<Diagnosis>) {
    let mut inherited = stuck_awaited_runs(trace);
    found.extend(forgotten_past(trace));

    // Nothing is meant to trigger a draft.
    if !trace.state.job(trace.job).draft {
        found.extend(discarded_dates(trace));
        found.extend(unjoined(trace));
        for upstream in required_upstream(trace.state, trace.job) {
            inherited.extend(idle_upstream(trace, upstream));
        }
    }

    for new in inherited {
        let is_known = |other: &Diagnosis| {
            other.root == new.root || (other.root.job == new.root.job && other.root.kind.is_about_times())
        };
        if !found.iter().any(is_known) {
            found.push(new);
        }
    }
}

/// Finds out whether `depends_on_past` holds the job's first waiting run for a date whose outcome is no longer known.
fn forgotten_past(trace: &mut Trace<'_>) -> Option<Diagnosis> {
    let Trace { state, job, .. } = *trace;
    state.job(job).evicted_until?;

    let mut waiting = state.index().waiting_runs_of(job, runs::ALL_DATES).take(SEARCHED_MAX);
    let (handle, past) = waiting.find_map(|run| Some((run, trace.awaited_past(state.run(run))?)))?;
    let run = state.run(handle);
    if !waits::is_forgotten_past(state, run, past) {
        return None;
    }

    let dates = vec![StalledDate::of_run(run.logical_date, run.id)];
    let root = root_at(job, StallKind::Unplaceable);
    Some(Diagnosis {
        dates,
        ..Diagnosis::new(job, root, Cause::ForgottenPast(handle), vec![waits::forced(run)])
    })
}

/// Passes a stall of the job `from` on to a job that waits for it.
fn inherit(job: JobHandle, from: JobHandle, stall: &Stall) -> Diagnosis {
    Diagnosis::new(
        job,
        stall.cause,
        Cause::Inherited { from, description: stall.description.clone() },
        Vec::new(),
    )
}

/// Returns the stalls of other jobs whose hung or unadmittable runs this one waits for.
fn stuck_awaited_runs(trace: &mut Trace<'_>) -> Vec<Diagnosis> {
    let state = trace.state;
    let awaited = || trace.awaited_runs.iter().map(|run| state.run(*run));
    let ids = BTreeSet::from_iter(awaited().map(|run| run.id));
    let jobs = BTreeSet::from_iter(awaited().map(|run| run.job).filter(|job| *job != trace.job));

    let mut found = Vec::new();
    for from in jobs.into_iter().take(SEARCHED_MAX) {
        for stall in open_stalls(state, from) {
            trace.reads += 1;
            let is_about_runs = matches!(stall.cause.kind, StallKind::Hung | StallKind::Unplaceable);
            if is_about_runs && stall.dates.iter().filter_map(|date| date.run).any(|run| ids.contains(&run)) {
                found.push(inherit(trace.job, from, stall));
            }
        }
    }
    found
}

/// Finds the runs that hang or that nothing can admit. The oldest run with each cause describes it.
pub(super) fn stuck_runs(trace: &mut Trace<'_>, obstacle: Obstacle) -> Vec<Diagnosis> {
    let Trace { state, job, .. } = *trace;
    let mut found: BTreeMap<StallCause, Diagnosis> = BTreeMap::new();
    let durations = Durations::default();

    let start = trace.work();
    let unfinished = state.index().active_runs().range((job, RunHandle(0))..=(job, RunHandle(u64::MAX)));
    for &(_, handle) in unfinished.rev() {
        if !trace.has_share_left(start) {
            break;
        }

        let run = state.run(handle);
        trace.reads += if matches!(run.state, RunState::Waiting(_)) { 1 } else { usize::from(run.steps) };
        let stuck = unadmittable(trace, obstacle, handle).or_else(|| hung(trace, &durations, handle));
        let Some((root, cause)) = stuck else { continue };

        let mut dates = found.remove(&root).map(|newer| newer.dates).unwrap_or_default();
        dates.push(StalledDate::of_run(run.logical_date, run.id));
        let remedies = vec![Remedy::Cancel(vec![run.id])];
        found.insert(root, Diagnosis { dates, ..Diagnosis::new(job, root, cause, remedies) });
    }

    for diagnosis in found.values_mut() {
        diagnosis.dates.reverse();
    }
    found.into_values().collect()
}

/// Returns the key of a cause that concerns a task, or else a run that has not started.
pub(super) fn key_of_task(task: Option<&String>) -> u128 {
    hash::fingerprint(&task.cloned().unwrap_or_default())
}

/// Returns when a run was meant to start, or was last retried.
fn requested_at(run: &Run) -> Timestamp {
    run.retries.as_ref().map_or(run.queued_since(), |retries| retries.at)
}

/// What has come due behind a run since a given time.
struct Backlog {
    skips: usize,
    runs: usize,
}

impl Backlog {
    fn behind(trace: &mut Trace<'_>, handle: RunHandle, since: Timestamp) -> Backlog {
        let Trace { state, job, .. } = *trace;
        let recent = history(state, job).take(SEARCHED_MAX).take_while(|(date, _)| *date > since);
        let skips = recent.filter(|(_, outcome)| outcome.kind == OutcomeKind::Skipped(SkipReason::Overlap));

        let later =
            state.index().active_runs().range((job, RunHandle(handle.0 + 1))..=(job, RunHandle(u64::MAX)));
        let later = later.rev().take(SEARCHED_MAX).map(|(_, run)| state.run(*run));
        let scheduled = later.filter(|run| run.created > since && run.cause.root() == RootCause::Schedule);

        trace.reads += 2 * REPEATS_MIN;
        Backlog { skips: skips.take(REPEATS_MIN).count(), runs: scheduled.take(REPEATS_MIN).count() }
    }

    fn is_long(&self) -> bool {
        self.skips + self.runs >= REPEATS_MIN
    }
}

fn is_overdue(trace: &mut Trace<'_>, run: RunHandle, since: Timestamp) -> bool {
    trace.now.since(since) > ADMISSION_GRACE || Backlog::behind(trace, run, since).is_long()
}

fn unadmittable(trace: &mut Trace<'_>, obstacle: Obstacle, handle: RunHandle) -> Option<(StallCause, Cause)> {
    let Trace { state, job, .. } = *trace;
    let run = state.run(handle);

    let (task, obstacle) = match run.state {
        RunState::Waiting(wait) => (None, obstacle_of_run(trace, handle, wait)?),
        RunState::Active | RunState::Cancelling { .. } => state.task_steps(run).find_map(|step| {
            Some((Some(&state.task_spec(step).name), obstacle_of_step(trace, obstacle, step)?))
        })?,
        RunState::Ended { .. } => return None,
    };

    let root = StallCause { key: key_of_task(task), ..root_at(job, StallKind::Unplaceable) };
    Some((root, Cause::Unadmittable { run: handle, task: task.cloned(), obstacle }))
}

fn obstacle_of_run(trace: &mut Trace<'_>, handle: RunHandle, wait: RunWait) -> Option<String> {
    let state = trace.state;
    let run = state.run(handle);

    if wait == RunWait::Queued {
        let shortage =
            runs::lasting_shortage(state, state.job(run.job).tenant, &state.spec(run.spec).semaphores, 1)?;
        return is_overdue(trace, handle, requested_at(run)).then(|| shortage.to_string());
    }
    if wait == RunWait::Interval && is_overdue(trace, handle, requested_at(run)) {
        return lack_of_interval(trace, run).map(str::to_owned);
    }

    let has_overflowed = run.interval.as_ref().is_some_and(|interval| interval.overflowed);
    if has_overflowed && state.admission(run) == Admission::Wait(Hold::IntervalOverflow) {
        return waits::run_wait_reason(state, run).map(|reason| reason.to_string());
    }
    None
}

fn obstacle_of_step(trace: &mut Trace<'_>, obstacle: Obstacle, step: &Step) -> Option<String> {
    let Trace { state, job, now, .. } = *trace;
    let spec = state.task_spec(step);
    if spec.control().is_some() {
        return waits_for_deleted_job(state, step)
            .then(|| "the job that it waits for was deleted".to_owned());
    }

    let is_ready = step.state == StepState::Open && step.ready() > 0 && step.live == 0 && state.may_run(step);
    if !is_ready {
        return None;
    }

    let run = state.run(step.run);
    let since = step.times.ready()?.max(requested_at(run));
    if !is_overdue(trace, step.run, since) {
        return None;
    }

    let tenant = state.job(job).tenant;
    if let Some(shortage) =
        runs::lasting_shortage(state, tenant, &spec.placement.semaphores, state.placed_together(step))
    {
        return Some(shortage.to_string());
    }
    trace.reads += state.tables().nodes().len();
    if let Some(problem) = obstacle(state, step, now) {
        return Some(problem);
    }

    // Runs of batches wait behind all others.
    let limit =
        if Backlog::behind(trace, step.run, since).is_long() { CROWDED_OUT } else { CROWDED_OUT_ALONE };
    let is_crowded_out = step.attempts == 0 && now.since(since) > limit && !run.cause.root().is_batch();
    is_crowded_out
        .then(|| format!("it has found no room since {}; see `berth why {}`", whole_seconds(since), run.id))
}

/// A new job of the same name does not end such a wait.
fn waits_for_deleted_job(state: &State, step: &Step) -> bool {
    if step.live == 0 {
        return false;
    }

    let task = state.index().open_tasks_of(step).next();
    match task.and_then(|task| state.live_control_attempt(task)).map(|attempt| &attempt.subject) {
        Some(ControlSubject::Date { job, .. }) => {
            state.tables().jobs().get(*job).is_none_or(|job| job.deleted)
        }
        Some(_) | None => false,
    }
}

/// Explains why the leader does not list a run's upstream times. Returns `None` if it is about to.
fn lack_of_interval(trace: &mut Trace<'_>, run: &Run) -> Option<&'static str> {
    let state = trace.state;
    let tenant = state.job(run.job).tenant;
    if !store::has_memory(state, tenant) {
        return Some(
            "its tenant has no memory left for the list of its upstream times; see `berth tenant show`",
        );
    }

    let names = state.spec(run.spec).after.iter().flat_map(|after| &after.jobs);
    let mut jobs = names.filter_map(|name| state.job_named(tenant, name)).chain([run.job]);
    let is_unsupported = jobs.any(|job| {
        trace.reads += 1;
        !Timetable::of(state, job).is_supported(&mut trace.calendar)
    });
    is_unsupported.then_some(
        "the leader cannot evaluate its schedule or that of an upstream job; apply that job again to see why",
    )
}

/// How long a job's runs may take, which is looked up at most once.
#[derive(Default)]
struct Durations {
    limit: OnceCell<Option<Millis>>,
}

impl Durations {
    /// Returns twice the longest recent success, or the job's deadline if that is longer. Returns `None` if the job has
    /// neither. Runs of batches wait behind all others, and are left out.
    fn limit(&self, trace: &mut Trace<'_>) -> Option<Millis> {
        let Trace { state, job, .. } = *trace;
        *self.limit.get_or_init(|| {
            let runs =
                state.index().runs_of(job).rev().map(|run| state.run(run)).filter_map(|run| {
                    match &run.state {
                        RunState::Ended { reason, at } => {
                            Some((reason, run.cause, at.since(requested_at(run))))
                        }
                        RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => None,
                    }
                });
            let summaries =
                state.index().summaries_of(job).rev().filter_map(|id| state.tables().summaries().get(&id));
            let summaries = summaries.map(|run| (&run.reason, run.cause, run.ended.since(run.created)));

            trace.reads += SEARCHED_MAX;
            let finished = runs.chain(summaries).take(SEARCHED_MAX);
            let successes =
                finished.filter(|(reason, cause, _)| reason.is_success() && !cause.root().is_batch());
            let longest = successes.map(|(.., duration)| duration).max();
            let deadline = state.spec(state.job(job).spec).deadline.map(|deadline| deadline.after);
            longest.map(|longest| longest + longest).max(deadline)
        })
    }
}

/// Returns since when a step has been on a node. The tasks of an array may have waited for room in turn, so only its
/// oldest attempt counts.
fn executing_since(state: &State, step: &Step) -> Option<Timestamp> {
    if step.size == 1 && step.ready() == 0 {
        return step.times.placed();
    }

    let tasks = state.index().open_tasks_of(step).take(SEARCHED_MAX).map(|task| state.task(task));
    let attempts =
        tasks.filter(|task| task.state == TaskState::Live).filter_map(|task| task.latest_attempt());
    attempts.map(|attempt| state.attempt(attempt).placed).min()
}

/// Finds out whether a run has had a task on a node for too long. The time that it has waited does not count.
fn hung(trace: &mut Trace<'_>, durations: &Durations, handle: RunHandle) -> Option<(StallCause, Cause)> {
    let Trace { state, job, now, .. } = *trace;
    let run = state.run(handle);

    // A poller watches for another job's trigger events, and its run lasts until it finds one.
    let spec = state.spec(run.spec);
    let is_poller = spec.tasks.len() == 1 && spec.is_poller();
    if matches!(run.state, RunState::Waiting(_)) || run.cause.root().is_batch() || is_poller {
        return None;
    }

    let is_executing = |step: &&Step| {
        let task = state.task_spec(step);
        step.live + step.backoff > 0 && task.control().is_none() && task.service.is_none()
    };
    let executing = state.task_steps(run).filter(is_executing);
    let (placed, step) =
        executing.filter_map(|step| Some((executing_since(state, step)?, step))).min_by_key(|(at, _)| *at)?;
    let since = placed.max(requested_at(run));

    // The limit is that of a whole run, so the tasks that have finished count too.
    let finished =
        state.task_steps(run).filter(|step| step.size == 1 && state.task_spec(step).control().is_none());
    let earlier =
        finished.filter_map(|step| step.times.duration()).fold(Millis(0), |sum, duration| sum + duration);
    let elapsed = now.since(since) + earlier.min(since.since(requested_at(run)));

    // A run that holds up nothing is watched only if nobody has started it by hand, and unless its task is to wait.
    let backlog = Backlog::behind(trace, handle, since);
    let is_unattended = run.root_cause() != RootCause::Manual
        && !matches!(state.task_spec(step).program, ProgramSpec::Wait(_));
    let has_queue = state.event_queue(job).is_some_and(|queue| !queue.waiting().is_empty())
        || (spec.data.is_some()
            && state.dataset_of(job).is_some_and(|dataset| state.dataset(dataset).queued > 0));
    let is_long = elapsed > DURATION_MIN && (is_unattended || has_queue);
    if !is_long && backlog.skips == 0 && !backlog.is_long() {
        return None;
    }

    let is_hung = match durations.limit(trace) {
        Some(limit) => elapsed > limit,
        // Runs that execute side by side may simply be long.
        None if state.index().running_runs_of(job).nth(1).is_some() => elapsed > FIRST_DURATION,
        None => backlog.is_long() || (is_long && has_queue) || elapsed > FIRST_DURATION,
    };

    let task = &state.task_spec(step).name;
    let root = StallCause { key: key_of_task(Some(task)), ..root_at(job, StallKind::Hung) };
    is_hung.then(|| (root, Cause::Hung { run: handle, task: task.clone(), since }))
}

/// Finds out whether the job's latest dates were all cancelled or skipped by its own policies.
fn discarded_dates(trace: &mut Trace<'_>) -> Option<Diagnosis> {
    let Trace { state, job, .. } = *trace;

    let is_over = |(_, outcome): &(Timestamp, &Outcome)| {
        !matches!(runs::status_of(state, Some(outcome)), DateStatus::Unfinished(_))
    };
    let latest = || history(state, job).take(SKIPS_MAX).filter(is_over);
    let (newest, last) = latest().next()?;

    let is_cancelled = |outcome: &Outcome| {
        let OutcomeKind::Run(id) = outcome.kind else { return false };
        matches!(state.run_result(id), Some(EndReason::Cancelled(_)))
    };
    let (cause, advice) = match last.kind {
        OutcomeKind::Run(_) if cancels_own_runs(state, job) && is_cancelled(last) => {
            (Cause::RunsCancelled, Advice::AllowMoreTime)
        }
        OutcomeKind::Skipped(SkipReason::CatchUp) => (Cause::TimesMissed, Advice::CatchUpLatest),
        // A regular date without room for its run is open, and reported as such.
        OutcomeKind::Skipped(SkipReason::Full) if last.ad_hoc => (Cause::TenantFull, Advice::MakeRoom),
        OutcomeKind::Run(_) | OutcomeKind::Skipped(_) => return None,
    };

    let is_alike = |(_, outcome): &(Timestamp, &Outcome)| {
        outcome.kind == last.kind || (is_cancelled(last) && is_cancelled(outcome))
    };
    let dates: Vec<Timestamp> = latest().take_while(is_alike).map(|(date, _)| date).collect();
    trace.reads += dates.len();

    let is_burst =
        last.kind == OutcomeKind::Skipped(SkipReason::CatchUp) && newest.since(*dates.last()?) <= BURST;
    if dates.len() < REPEATS_MIN || is_burst {
        return None;
    }

    let dates = dates[..REPEATS_MIN].iter().rev().copied().map(StalledDate::without_run).collect();
    let root = root_at(job, StallKind::Discarded);
    Some(Diagnosis { dates, ..Diagnosis::new(job, root, cause, vec![Remedy::Advice(advice)]) })
}

/// Returns true if an upstream job has succeeded several times since the job last had a run or was edited.
fn has_run_ahead(trace: &mut Trace<'_>, upstream: JobHandle) -> bool {
    let Trace { state, job, .. } = *trace;
    let record = state.job(job);
    trace.reads += 2 * REPEATS_MIN;

    let last_run = history(state, job).take(SEARCHED_MAX).find(|(_, outcome)| runs::closes_date(outcome));
    let since = last_run
        .map_or(Timestamp(0), |(date, _)| date)
        .max(record.created)
        .max(record.retimed.min(record.updated));
    let recent = history(state, upstream).take(SEARCHED_MAX).take_while(|(date, _)| *date > since);
    recent.filter(|(_, outcome)| outcome.succeeded).nth(REPEATS_MIN - 1).is_some()
}

/// Finds out whether the job waits for upstream jobs to succeed for the same period, which they never have.
fn unjoined(trace: &mut Trace<'_>) -> Option<Diagnosis> {
    let Trace { state, job, now, .. } = *trace;
    let record = state.job(job);
    state.spec(record.spec).after.as_ref().filter(|after| after.joins_by_date() && after.jobs.len() > 1)?;

    let is_unjoined = if runs::date_sources(state, job).is_empty() {
        required_upstream(state, job).all(|upstream| has_run_ahead(trace, upstream))
    } else {
        // A run since the last edit shows that the schedules meet, and spares the search.
        let last_run =
            history(state, job).take(SEARCHED_MAX).find(|(_, outcome)| outcome.succeeded && !outcome.ad_hoc);
        last_run.is_none_or(|(date, _)| date < record.retimed)
            && Timetable::of(state, job).is_disjoint(&mut trace.calendar, now)
            && !trace.is_cut_short()
    };

    let remedies = vec![Remedy::Advice(Advice::AlignSchedules)];
    is_unjoined.then(|| Diagnosis::new(job, root_at(job, StallKind::Unjoined), Cause::Unjoined, remedies))
}

/// Returns the reasons why an upstream job provides no results at all.
fn idle_upstream(trace: &mut Trace<'_>, upstream: JobHandle) -> Vec<Diagnosis> {
    let Trace { state, job, .. } = *trace;
    let spec = state.spec(state.job(job).spec);
    let record = state.job(upstream);
    trace.reads += 1 + record.stalls().len();

    if let Some((idleness, remedy)) = lack_of_triggers(trace, upstream) {
        let root = root_at(upstream, StallKind::Untriggered);
        return vec![Diagnosis::new(job, root, Cause::IdleUpstream(idleness), vec![remedy])];
    }

    // A job with a schedule misses nothing until one of its runs waits.
    if spec.schedule.is_some() && state.index().count_waiting(job) == 0 {
        return Vec::new();
    }

    // With `on: ended`, runs that fail or are cancelled start the job too.
    let needs_success = spec.after.as_ref().is_some_and(|after| after.on == UpstreamResult::Succeeded);
    let inherited = open_stalls(state, upstream)
        .filter(|stall| !stall.cause.kind.is_about_times() || stall.dates.is_empty())
        .filter(|stall| needs_success || stall.cause.kind != StallKind::Discarded);
    let mut found = Vec::from_iter(inherited.map(|stall| inherit(job, upstream, stall)));

    // Failed dates hold up nothing in particular if they are not matched. The tasks that a job depends on can succeed
    // in a run that fails.
    let is_unmatched = spec.after.as_ref().is_some_and(|after| after.join == JoinPolicy::Latest)
        || !runs::has_timetable(state, upstream);
    let needs_whole_runs = runs::required_tasks(state, upstream, job).is_empty();
    if needs_success && is_unmatched && needs_whole_runs && state.keeps_failing(upstream) {
        let date = record.health_date;
        let root = StallCause { first: date, last: date, ..root_at(upstream, StallKind::Failed) };
        let remedies = vec![Remedy::Advice(Advice::Inspect(upstream))];
        found.push(Diagnosis::new(job, root, Cause::IdleUpstream(Idleness::KeepsFailing), remedies));
    }
    found
}

/// Explains why nothing starts an upstream job, unless that looks intended.
fn lack_of_triggers(trace: &mut Trace<'_>, upstream: JobHandle) -> Option<(Idleness, Remedy)> {
    let Trace { state, job, .. } = *trace;
    let record = state.job(upstream);
    if state.has_inactive_triggers(upstream) {
        return Some((Idleness::NeverApplied, Remedy::Advice(Advice::ApplyUpstream)));
    }

    // Removing a schedule is a problem only if the job has not run since. `health_date` is the date of its
    // latest result, and a later one than the schedule's end shows that something else starts the job.
    let past = record.past_schedules.last();
    let last_ran_on_schedule =
        past.is_some_and(|past| past.when.is_some() && record.health_date <= past.until);
    if last_ran_on_schedule && state.spec(record.spec).is_only_run_on_demand() {
        return Some((Idleness::ScheduleRemoved, Remedy::Advice(Advice::RestoreSchedule)));
    }

    let problem = if !record.enabled {
        (Idleness::Stopped, Remedy::Resume(upstream))
    } else if has_schedule_ended(state, upstream) {
        (Idleness::ScheduleEnded, Remedy::Advice(Advice::ExtendSchedule))
    } else {
        return None;
    };

    // That is somebody's decision, unless other triggers keep asking for the job.
    let skips = history(state, job)
        .take_while(|(_, outcome)| outcome.kind == OutcomeKind::Skipped(SkipReason::Upstream));
    let is_scheduled = state.spec(state.job(job).spec).schedule.is_some();
    let is_wanted = (is_scheduled && skips.take(REPEATS_MIN).count() == REPEATS_MIN)
        || required_upstream(state, job).any(|other| other != upstream && has_run_ahead(trace, other));
    is_wanted.then_some(problem)
}
