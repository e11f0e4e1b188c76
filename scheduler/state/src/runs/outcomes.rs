//! Queries over the outcome of each logical date of a job, and over dependencies between jobs.
//!
//! A logical date is the scheduled time that a run stands for. Its outcome records that it was skipped, or
//! which run it had and whether that succeeded. A run of any cause updates the outcome, so "has this date
//! succeeded?" has one answer for schedules, backfills and downstream jobs.
//!
//! A date can run with several sets of parameter values, and has one outcome for each [`ParamsKey`], the hash
//! of the values that differ from the defaults. The "main" outcome, in the table `outcomes`, stands for the
//! date as a whole, and the rest are in `other_outcomes`. It is that of the defaults if they have run, and
//! otherwise the worst: if `region=eu` has succeeded and `region=us` has failed, the date has failed.
//!
//! Two kinds of runs are special. The date of an "ad hoc" run is merely the time of its request. A "variant"
//! has other values than the job's automatic runs get, and never becomes the main outcome of a regular date.

pub(super) mod join;
mod level1;
pub(super) mod record;
pub(super) mod spans;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::id::{JobHandle, RunId};
use berth_types::job_spec::{Control, JoinPolicy, TaskRole, UpstreamJobs, UpstreamResult};
use berth_types::model::{
    Interval, Job, OpenDate, Outcome, OutcomeKind, ParamsKey, Run, RunCause, RunState, StalledDate,
    StepState, Window,
};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use crate::{State, hooks, store};

/// Maximum number of jobs to visit when following dependencies between jobs.
const VISITED_JOBS_MAX: usize = 1_000;
/// Maximum number of downstream jobs whose own downstream jobs are searched for. One job alone can have thousands.
const DESCENDANTS_MAX: usize = 10_000;
/// Maximum number of dates that are searched for the nearest that are not ad hoc.
const NEIGHBORS_MAX: usize = 16;
/// Maximum number of jobs to visit when following only one upstream job of each.
const CHAIN_MAX: usize = 32;
/// Two times of one calendar day are closer than this, whatever their time zones.
pub const DAY_MARGIN: Millis = Millis::from_secs(52 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DateStatus {
    /// No run has started for the date or is waiting to, or its outcome is no longer retained.
    Missing,
    Unfinished(RunId),
    /// The date's last run failed or was cancelled.
    Failed(RunId),
    Succeeded,
}

/// Where a new run gets its time zone, unless its job's own schedule or data names one.
#[derive(Debug, Clone)]
pub enum Timezone {
    /// From the first of its job's [`State::scheduled_sources`].
    OfSource,
    /// From another run. `None` is UTC.
    Inherited(Option<Arc<String>>),
}

impl State {
    pub fn date_status(&self, job: JobHandle, date: Timestamp) -> DateStatus {
        status_of(self, self.outcome(job, date))
    }

    /// Returns true if a backfill has nothing to do for a date.
    ///
    /// A date that has succeeded still needs work if its run did not trigger downstream jobs, and one of them
    /// lacks the date. The backfill then requests a run, which is skipped as redundant but triggers those
    /// jobs.
    pub fn is_backfilled(
        &self,
        job: JobHandle,
        date: Timestamp,
        no_downstream: bool,
        key: ParamsKey,
    ) -> bool {
        if key != ParamsKey::DEFAULTS {
            return outcome_for(self, job, date, key)
                .is_some_and(|outcome| outcome.succeeded && !outcome.stale);
        }

        let lacks_run = |downstream: JobHandle| {
            let record = self.job(downstream);
            let after = self.spec(record.spec).after.as_ref();
            after.is_some_and(UpstreamJobs::joins_by_date)
                && record.evicted_until.is_none_or(|until| date > until)
                && self.date_status(downstream, date) == DateStatus::Missing
        };
        let has_triggered = self.outcome(job, date).is_none_or(|outcome| !outcome.no_downstream);

        is_current(self, job, date)
            && (no_downstream || has_triggered || !self.triggered_by(job).any(lacks_run))
    }

    /// Returns the jobs that list `job` in their `after`.
    pub fn downstream_of(&self, job: JobHandle) -> impl Iterator<Item = JobHandle> + '_ {
        let job = self.job(job);
        let edges = self.index.downstream();

        // Every run asks several times, so copy the name only if the tenant has any dependencies.
        let has_edges = edges
            .get_next(&(job.tenant, String::new(), JobHandle(0)))
            .is_some_and(|edge| edge.0 == job.tenant);

        let key = |downstream| (job.tenant, job.name.clone(), JobHandle(downstream));
        let range = has_edges.then(|| edges.range(key(0)..=key(u64::MAX)));
        range.into_iter().flatten().map(|(_, _, downstream)| *downstream)
    }

    /// Returns the downstream jobs that the results of `job` start or skip, which are those that have been applied.
    pub fn triggered_by(&self, job: JobHandle) -> impl Iterator<Item = JobHandle> + '_ {
        self.downstream_of(job).filter(move |downstream| !self.job(*downstream).draft)
    }

    /// Returns the jobs whose schedules determine a job's logical dates: the job itself if it has a schedule, and
    /// otherwise its nearest upstream jobs that have one, in the order of `after`.
    pub fn scheduled_sources(&self, job: JobHandle) -> Vec<JobHandle> {
        ancestors(self, job).filter(|job| self.spec(self.job(*job).spec).schedule.is_some()).collect()
    }
}

/// Returns the logical dates and IDs of the runs of `job` whose periods have needed a date of `upstream`. There are two if
/// an empty period has borrowed it.
pub fn runs_of_period(
    state: &State,
    job: JobHandle,
    upstream: JobHandle,
    date: Timestamp,
) -> Vec<(Timestamp, RunId)> {
    let due = state.due_date(upstream, date).map_or(date, |record| record.due);
    let with_interval = |(own_date, outcome): (Timestamp, &Outcome)| {
        let OutcomeKind::Run(id) = outcome.kind else { return None };
        let run = state.run(state.run_with_id(id)?);
        Some((own_date, id, run, run.interval.as_deref()?))
    };

    // A run that has started at feature level 1 knows only where its period begins.
    let next = state.outcomes_in(job, due..=Timestamp::MAX).next().and_then(with_interval);
    if state.is_at_level_1() || next.is_some_and(|(.., interval)| interval.times.is_empty()) {
        return Vec::from_iter(
            next.filter(|(.., interval)| interval.from < due).map(|(date, id, ..)| (date, id)),
        );
    }

    // Of a compacted run, only its date is known, which ends its period.
    let is_regular = |(_, outcome): &(Timestamp, &Outcome)| !outcome.ad_hoc;
    let before = || {
        state.outcomes_back_from(job, Timestamp(0)..=due - Millis(1)).take(NEIGHBORS_MAX).filter(is_regular)
    };
    let after = || state.outcomes_in(job, due..=Timestamp::MAX).take(NEIGHBORS_MAX).filter(is_regular);
    if let Some((own_date, &Outcome { kind: OutcomeKind::Run(id), .. })) = after().next()
        && state.run_with_id(id).is_none()
        && (before().next().is_some() || own_date.since(due) < DAY_MARGIN)
    {
        return vec![(own_date, id)];
    }

    let has_needed = |(_, _, run, interval): &(Timestamp, RunId, &Run, &Interval)| {
        let names = state.spec(run.spec).after.iter().flat_map(|after| &after.jobs);
        let times = names.zip(&interval.times).find(|(name, _)| **name == state.job(upstream).name);
        times.is_some_and(|(_, times)| Some(&date) >= times.first() && Some(&date) <= times.last())
    };
    let nearest = before().take(1).chain(after().take(2)).filter_map(with_interval);
    nearest.filter(has_needed).map(|(date, id, ..)| (date, id)).collect()
}

/// Returns the dates for which a job is due and has no run, oldest first.
pub fn open_dates(
    state: &State,
    job: JobHandle,
) -> impl DoubleEndedIterator<Item = (StalledDate, &OpenDate)> {
    let keys = ((job, Timestamp(0)), ParamsKey::DEFAULTS)..=((job, Timestamp::MAX), ParamsKey::MAX);
    let open = state.tables.open_dates().range(keys);
    open.map(|(&((_, date), key), open)| (StalledDate { date, run: None, key }, open))
}

/// Returns the open dates of the chain of single upstream jobs before `job`, for which it is due too, unless its ledger
/// decides that.
pub fn inherited_open_dates<'a>(
    state: &'a State,
    job: JobHandle,
    reads: &mut usize,
) -> BTreeMap<StalledDate, &'a OpenDate> {
    let record = state.job(job);
    let only_upstream = |job: &JobHandle| {
        let after = state.spec(state.job(*job).spec).after.as_ref();
        let after = after.filter(|after| after.joins_by_date() && after.jobs.len() == 1)?;
        state.job_named(record.tenant, &after.jobs[0])
    };
    let chain = std::iter::successors(only_upstream(&job), only_upstream);

    let mut dates = BTreeMap::new();
    for (stalled, open) in chain.take(CHAIN_MAX).flat_map(|upstream| open_dates(state, upstream)) {
        *reads += 1;
        let is_closed = state.outcome(job, stalled.date).is_some_and(closes_date);
        if open.values.is_none()
            && stalled.date >= record.created
            && !is_closed
            && !state.is_up_to_ledger(job, stalled.date)
        {
            dates.entry(stalled).or_insert(open);
        }
    }
    dates
}

/// Returns true if nothing more is owed for a date with this outcome: it has had a run, or was skipped on purpose.
pub fn closes_date(outcome: &Outcome) -> bool {
    !matches!(
        outcome.kind,
        OutcomeKind::Skipped(SkipReason::Upstream | SkipReason::Full | SkipReason::NotTriggered)
    )
}

/// Returns the jobs that have a `wait_for_run` task for `job`. Adds the number of tasks visited to `reads`.
pub fn jobs_waiting_for(state: &State, job: JobHandle, reads: &mut usize) -> Vec<JobHandle> {
    let record = state.job(job);
    let key = |caller| (record.tenant, record.name.clone(), JobHandle(caller));
    let callers = state.index.callers().range(key(0)..=key(u64::MAX)).map(|(.., caller)| *caller);

    let waits = |caller: &JobHandle| {
        let tasks = &state.spec(state.job(*caller).spec).tasks;
        *reads += tasks.len();
        tasks
            .iter()
            .any(|task| matches!(task.control(), Some(Control::Await(awaited)) if awaited.job == record.name))
    };
    callers.chain([job]).filter(waits).collect()
}

/// Returns true if only the timetables can tell which upstream times belong to a date of a job without a schedule.
///
/// That is not so if a job without a timetable is among the upstream jobs, because its dates are matched as they are.
/// Nor is it for a single upstream job, whose dates are the job's own, except up to the time of an edit.
pub fn joins_by_timetable(state: &State, job: JobHandle, after: &UpstreamJobs, date: Timestamp) -> bool {
    let retimed = state.job(job).retimed;
    let is_edited = retimed > Timestamp(0) && date < retimed + DAY_MARGIN;
    let has_choice = after.jobs.len() > 1 || (is_edited && after.join == JoinPolicy::SameRun);
    has_choice && after.join != JoinPolicy::Window && has_timetable(state, job)
}

/// Returns true if all of a job's automatic runs go back to schedules.
pub fn has_timetable(state: &State, job: JobHandle) -> bool {
    ancestors(state, job).map(|job| state.spec(state.job(job).spec)).all(|spec| {
        spec.schedule.is_some()
            || spec.after.as_ref().is_some_and(|after| after.on == UpstreamResult::Succeeded)
    })
}

pub fn status_of(state: &State, outcome: Option<&Outcome>) -> DateStatus {
    let Some(outcome) = outcome else { return DateStatus::Missing };
    let OutcomeKind::Run(id) = outcome.kind else { return DateStatus::Missing };
    if outcome.succeeded {
        return DateStatus::Succeeded;
    }

    // A run that ended without ever starting leaves its date missing. A run without a record was compacted,
    // so it has finished, and the outcome says that it did not succeed.
    match state.run_with_id(id).map(|run| state.run(run)) {
        Some(Run { state: RunState::Ended { .. }, started: None, retries: None, .. }) => DateStatus::Missing,
        Some(Run { state: RunState::Ended { .. }, .. }) | None => DateStatus::Failed(id),
        Some(_) => DateStatus::Unfinished(id),
    }
}

/// Returns the outcome of a date for one set of parameters.
pub fn outcome_for(state: &State, job: JobHandle, date: Timestamp, key: ParamsKey) -> Option<&Outcome> {
    let main = state.outcome(job, date).filter(|main| main.params_key == key);
    main.or_else(|| state.tables.other_outcomes().get(&((job, date), key)))
}

pub(crate) fn params_key(state: &State, run: &Run) -> ParamsKey {
    // The list of events is the run's input, and not a choice of what it does.
    if run.params.is_none() || matches!(run.cause, RunCause::TriggerEvents { .. }) {
        return ParamsKey::DEFAULTS;
    }
    ParamsKey::of(state.spec(run.spec), run.params.as_deref())
}

/// Returns true if a run is ad hoc, or repeats the date of one that was.
pub(crate) fn is_ad_hoc(state: &State, run: &Run) -> bool {
    let may_repeat = run.cause.is_explicit() || run.cause.batch().is_some();
    let outcome = || state.outcome(run.job, run.logical_date);
    run.ad_hoc || (may_repeat && outcome().is_some_and(|outcome| outcome.ad_hoc))
}

/// Returns true if the run was given other parameters than the job's automatic runs get. It may do different
/// work, such as that of a single customer, so its result says nothing about its logical date.
pub(crate) fn is_variant(state: &State, run: &Run) -> bool {
    if params_key(state, run) == ParamsKey::DEFAULTS {
        return false;
    }

    // A triggered run inherits its values. If an upstream job has parameters and runs only on request,
    // varying values are the normal way to use the pipeline. The run is a variant only if there is no such
    // job.
    if matches!(run.cause, RunCause::After(_)) {
        return ancestors(state, run.job)
            .map(|job| state.spec(state.job(job).spec))
            .all(|spec| spec.schedule.is_some() || spec.after.is_some() || spec.params.is_empty());
    }

    let spec = state.spec(run.spec);
    // Chosen values make a variant only if other runs can have the same date: the job's automatic runs, or
    // other children of the same parent run.
    let shares_date = spec.schedule.is_some() || spec.after.is_some() || run.cause.parent().is_some();
    (run.cause.is_explicit() || matches!(run.cause, RunCause::Backfill { .. })) && shares_date
}

/// Computes [`Outcome::variant`].
pub(crate) fn is_dated_variant(state: &State, run: &Run) -> bool {
    if run.ad_hoc || !is_variant(state, run) {
        return false;
    }

    // Changing a job's defaults can make an ordinary run's values look like a variant's. The run is not
    // reclassified if it is already the date's main outcome, or repeats an outcome that was no variant.
    let main = state.outcome(run.job, run.logical_date);
    let repeated = outcome_for(state, run.job, run.logical_date, params_key(state, run));
    main.is_none_or(|main| main.kind != OutcomeKind::Run(run.id))
        && repeated.is_none_or(|outcome| outcome.variant)
}

/// Returns true if a date has succeeded, or if its data is fresh because a run for another date produced it.
fn is_done(state: &State, job: JobHandle, date: Timestamp) -> bool {
    state.date_status(job, date) == DateStatus::Succeeded
        || window_of(state, job, date).is_some_and(|window| hooks::window_blocker(state, window).is_none())
}

/// Returns true if a date is done, its data was written, and no upstream job has been rerun for it since.
pub(super) fn is_current(state: &State, job: JobHandle, date: Timestamp) -> bool {
    is_done(state, job, date)
        && state.outcome(job, date).is_none_or(|outcome| !outcome.stale)
        && window_of(state, job, date).is_none_or(|window| hooks::is_materialized(state, window))
}

/// Returns true if a task that waits for a job's logical date may read its result.
pub(super) fn is_readable(state: &State, job: JobHandle, date: Timestamp) -> bool {
    state.tables.jobs().get(job).is_some_and(|job| !job.deleted)
        && is_current(state, job, date)
        && window_of(state, job, date).is_none_or(|window| hooks::window_blocker(state, window).is_none())
}

/// Returns a job's direct and indirect downstream jobs, up to a limit.
pub fn descendants(state: &State, job: JobHandle) -> BTreeSet<JobHandle> {
    let mut found = BTreeSet::new();
    let mut pending = vec![job];
    let limit = if state.is_at_level_1() { VISITED_JOBS_MAX } else { DESCENDANTS_MAX };
    while found.len() < limit
        && let Some(job) = pending.pop()
    {
        for downstream in state.downstream_of(job) {
            if found.insert(downstream) {
                pending.push(downstream);
            }
        }
    }
    found
}

/// Returns true if these tasks of a job have succeeded for a date, whatever became of the rest of their run.
pub(crate) fn are_tasks_done(state: &State, job: JobHandle, date: Timestamp, tasks: &[String]) -> bool {
    state.outcome(job, date).is_some_and(|outcome| has_succeeded(state, outcome, tasks))
}

/// Returns true if these tasks of an outcome's run have succeeded, or the whole run if `tasks` is empty.
pub(crate) fn has_succeeded(state: &State, outcome: &Outcome, tasks: &[String]) -> bool {
    let OutcomeKind::Run(id) = outcome.kind else { return false };
    if tasks.is_empty() {
        return outcome.succeeded;
    }

    let run = state.run_with_id(id).map(|run| state.run(run));
    tasks.iter().all(|task| {
        let is_recorded = match &outcome.succeeded_tasks {
            Some(names) => names.binary_search(task).is_ok(),
            None => outcome.succeeded,
        };
        is_recorded || run.is_some_and(|run| has_task_succeeded(state, run, task))
    })
}

/// Returns true if a task has succeeded and its postconditions hold. Part of an array may be tolerated failures.
pub(crate) fn has_task_succeeded(state: &State, run: &Run, task: &str) -> bool {
    let Some(position) = state.spec_record(run.spec).position_of(task) else { return false };
    let step = state.step(run.step(position));
    let has_worked = step.state == StepState::Succeeded || (state.is_tolerated(step) && step.succeeded > 0);
    has_worked && !state.has_unmet_postconditions(step)
}

/// Returns the position of the step whose success completes a task: the check of its postconditions if it has
/// any.
pub(crate) fn deciding_step(state: &State, run: &Run, task: &str) -> Option<u16> {
    let record = state.spec_record(run.spec);
    let position = record.position_of(task)?;
    let has_check =
        record.spec.tasks.get(usize::from(position) + 1).is_some_and(|next| next.flow.is_postcondition);
    Some(position + u16::from(has_check))
}

/// Returns the tasks of `job` that a downstream job depends on. Empty if it depends on whole runs.
pub fn required_tasks(state: &State, job: JobHandle, downstream: JobHandle) -> &[String] {
    let after = state.spec(state.job(downstream).spec).after.as_ref();
    after.map_or(&[], |after| after.tasks_of(&state.job(job).name))
}

/// Computes [`Outcome::succeeded_tasks`] for a finished run, in sorted order.
fn succeeded_tasks(state: &State, run: &Run, succeeded: bool) -> Option<Arc<Vec<String>>> {
    // `None` stands for all tasks of a successful run, and for no task of a failed one.
    let steps = run.step_handles().map(|step| state.step(step));
    let mut unsuccessful = steps.filter(|step| step.state != StepState::Succeeded);
    if succeeded && unsuccessful.all(|step| state.task_spec(step).role != TaskRole::Main) {
        return None;
    }

    let required = state.downstream_of(run.job).flat_map(|job| required_tasks(state, run.job, job));
    let mut names: BTreeSet<&String> = required.filter(|task| has_task_succeeded(state, run, task)).collect();
    if !store::has_memory(state, state.job(run.job).tenant) {
        names.clear();
    }

    if !succeeded && names.is_empty() {
        return None;
    }
    Some(Arc::new(names.into_iter().cloned().collect()))
}

/// Returns the time window that a job materializes for a logical date, or `None` if it has no time windows.
pub fn window_of(state: &State, job: JobHandle, date: Timestamp) -> Option<Window> {
    if !state.spec(state.job(job).spec).has_windows() {
        return None;
    }
    let dataset = state.dataset_of(job)?;
    Some(Window { dataset, number: state.grid(dataset).before(date) })
}

/// Returns a job's [`State::scheduled_sources`] if it runs for exactly the times that they share, and otherwise none.
pub fn date_sources(state: &State, job: JobHandle) -> Vec<JobHandle> {
    let keeps_dates = ancestors(state, job)
        .map(|job| state.spec(state.job(job).spec))
        .all(|spec| spec.schedule.is_some() || spec.after.as_ref().is_some_and(UpstreamJobs::joins_by_date));
    if keeps_dates { state.scheduled_sources(job) } else { Vec::new() }
}

/// Visits a job and its upstream jobs depth first, without going beyond those that have a schedule.
pub fn ancestors(state: &State, job: JobHandle) -> impl Iterator<Item = JobHandle> {
    let mut visited = BTreeSet::new();
    let mut stack = vec![job];
    let ancestors = std::iter::from_fn(move || {
        let mut handle = stack.pop()?;
        while !visited.insert(handle) {
            handle = stack.pop()?;
        }

        let job = state.job(handle);
        let spec = state.spec(job.spec);
        if let (None, Some(after)) = (&spec.schedule, &spec.after) {
            stack.extend(after.jobs.iter().rev().filter_map(|name| state.job_named(job.tenant, name)));
        }
        Some(handle)
    });
    ancestors.take(VISITED_JOBS_MAX)
}

/// Returns the time zone of a job's run for a date, or `None` for UTC. Adds the number of dependencies that it
/// followed to `reads`.
pub fn timezone_of(
    state: &State,
    job: JobHandle,
    date: Timestamp,
    fallback: Timezone,
    reads: &mut usize,
) -> Option<Arc<String>> {
    let record = state.job(job);
    let spec = state.spec(record.spec);
    let of_data = spec.data.as_ref().map(|data| &data.timezone).filter(|zone| !zone.is_empty());

    if (spec.schedule.is_some() || of_data.is_none())
        && let Some(zone) = stored_timezone(state, job, date)
    {
        return zone.clone();
    }

    let zone = match (&spec.schedule, of_data, fallback) {
        (Some(schedule), ..) => past_timezone(record, date).unwrap_or(&schedule.when.timezone),
        (None, Some(zone), _) => zone,
        (None, None, _) if let Some(zone) = former_timezone(state, job, date) => zone,
        (None, None, Timezone::Inherited(zone)) => return zone,
        (None, None, Timezone::OfSource) if spec.after.is_none() => return None,
        (None, None, Timezone::OfSource) => {
            let (source, schedule) = ancestors(state, job).map(|job| state.job(job)).find_map(|source| {
                let spec = state.spec(source.spec);
                *reads += spec.after.as_ref().map_or(0, |after| after.jobs.len());
                Some((source, spec.schedule.as_ref()?))
            })?;
            past_timezone(source, date).unwrap_or(&schedule.when.timezone)
        }
    };

    (!zone.is_empty()).then(|| Arc::new(zone.clone()))
}

/// Returns the time zone that a date has had since it became due or first ran, if an edit may have given its job another.
fn stored_timezone(state: &State, job: JobHandle, date: Timestamp) -> Option<&Option<Arc<String>>> {
    if state.is_at_level_1() {
        return level1::run_that_fixes_timezone(state, job, date).map(|outcome| &outcome.timezone);
    }
    if state.job(job).retimed == Timestamp(0) {
        return None;
    }

    let run = || state.outcome(job, date).filter(|outcome| matches!(outcome.kind, OutcomeKind::Run(_)));
    run().map(|outcome| &outcome.timezone).or_else(|| Some(&state.due_date(job, date)?.timezone))
}

/// Returns the time zone of the schedule that a job had at a date, if it inherits its dates now, but not this one.
fn former_timezone(state: &State, job: JobHandle, date: Timestamp) -> Option<&String> {
    let record = state.job(job);
    let zone = past_timezone(record, date).filter(|_| date > record.created && !state.is_at_level_1())?;
    state.spec(record.spec).after.as_ref()?;

    let has_date = |other: JobHandle| other != job && state.outcome(other, date).is_some();
    let is_inherited =
        state.is_up_to_ledger(job, date) || ancestors(state, job).take(CHAIN_MAX).any(has_date);
    (!is_inherited).then_some(zone)
}

/// Returns true if a run for this date has ended, even if it is being repeated.
pub fn has_had_result(state: &State, job: JobHandle, date: Timestamp) -> bool {
    match state.date_status(job, date) {
        DateStatus::Missing => false,
        DateStatus::Unfinished(id) => {
            state.run_with_id(id).is_some_and(|run| state.run(run).retries.is_some())
        }
        DateStatus::Failed(_) | DateStatus::Succeeded => true,
    }
}

/// Returns the time zone of the schedule that was in force at `date`, or `None` if that is the current one.
fn past_timezone(job: &Job, date: Timestamp) -> Option<&String> {
    let mut since = job.past_schedules.iter().filter(|past| past.until >= date);
    since.find_map(|past| past.when.as_ref()).map(|when| &when.timezone)
}
