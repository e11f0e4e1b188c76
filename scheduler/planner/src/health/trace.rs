//! Follows what a due date waits for, through waiting runs and upstream jobs, to the times that only a person can supply.
//!
//! A date is due if it has an unfinished run, if it is owed (`owed.rs`), or if it ends a time window whose inputs have begun to arrive. Whatever will happen by itself
//! yields no gap: a time that is still ahead, a run in progress, a backfill, or a pause that has not ended.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use berth_state::runs::admission::{Admission, Hold};
use berth_state::runs::{ALL_DATES, DateStatus, Need};
use berth_state::{State, lineage, runs, store, triggers};
use berth_types::id::{JobHandle, RunHandle, TaskHandle};
use berth_types::job_spec::{Calendar, Control, Values};
use berth_types::model::{
    BatchState, ControlSubject, Cursor, DateState, OutcomeKind, ParamsKey, Run, RunState, RunWait, StallKind,
    StalledDate, Step, Window,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::{SEARCHED_MAX, cancels_own_runs, owed};
use crate::due::period;
use crate::due::timetable::LimitedCalendar;

/// Maximum number of records that the check of one job reads.
const READS_MAX: usize = 200_000;
/// The work after which the check takes no further date of one kind, so that the other kinds get their share.
const SHARE_OF_WORK: usize = 25_000;
/// Maximum number of jobs through which a date is followed.
pub(super) const DEPTH_MAX: usize = 32;
/// The number of a job's latest time windows that are checked, besides those that are stalled already.
const WINDOWS_MAX: u32 = 400;
/// How long a job that no schedule drives may take to start a run that something waits for.
const UNSCHEDULED_GRACE: Millis = Millis::from_secs(24 * 3600);

/// A time of a job that will not succeed unless a person acts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) need: Need,
    /// Set if what is needed is the data of a time window.
    pub(super) window: Option<Window>,
}

/// Work in progress that a date waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Awaited {
    Run(RunHandle),
    /// A backfill of this job has yet to request the date.
    Backfill(JobHandle),
    /// A time window is queued until this job may have another run.
    Slot(JobHandle),
}

pub(super) fn waits_for_runs(state: &State, step: &Step) -> bool {
    matches!(state.task_spec(step).control(), Some(Control::Await(_) | Control::Job(_)))
}

/// The check of one job.
pub(super) struct Trace<'a> {
    pub(super) state: &'a State,
    pub(super) job: JobHandle,
    pub(super) now: Timestamp,
    pub(super) calendar: LimitedCalendar<'a>,
    pub(super) reads: usize,
    /// The reads after which the trace is cut short.
    pub(super) reads_max: usize,
    /// Whether a run that no schedule starts is given some time to come from elsewhere.
    pub(super) has_grace: bool,
    /// Set if something was left out, because it is about to change or exceeds its share of the work.
    is_partial: bool,
    /// The unfinished runs that the job's dates wait for.
    pub(super) awaited_runs: BTreeSet<RunHandle>,
    /// While this is set, the trace ends at work in progress, and collects it here.
    frontier: Option<BTreeSet<Awaited>>,
    /// The runs that are being followed, each of which waits for the next.
    path: Vec<RunHandle>,
    evaluations_before: u64,
    depth: usize,
    of_runs: BTreeMap<RunHandle, Vec<Gap>>,
    of_dates: BTreeMap<(JobHandle, Timestamp), Vec<Gap>>,
    of_windows: BTreeMap<Window, Vec<Gap>>,
    /// The dates that unfinished backfills have yet to request.
    backfilled: BTreeMap<JobHandle, BTreeSet<Timestamp>>,
    /// The job's due dates that have no run.
    pub(super) owed: BTreeSet<StalledDate>,
    /// The job's open dates that no longer stand for a due date.
    pub(super) obsolete: Vec<StalledDate>,
}

impl<'a> Trace<'a> {
    pub(super) fn new(
        state: &'a State,
        calendar: LimitedCalendar<'a>,
        job: JobHandle,
        now: Timestamp,
    ) -> Trace<'a> {
        Trace {
            state,
            job,
            now,
            evaluations_before: calendar.evaluations(),
            calendar,
            reads: 1,
            reads_max: READS_MAX,
            has_grace: true,
            is_partial: false,
            awaited_runs: BTreeSet::new(),
            frontier: None,
            path: Vec::new(),
            depth: 0,
            of_runs: BTreeMap::new(),
            of_dates: BTreeMap::new(),
            of_windows: BTreeMap::new(),
            backfilled: BTreeMap::new(),
            owed: BTreeSet::new(),
            obsolete: Vec::new(),
        }
    }

    pub(super) fn work(&self) -> usize {
        let evaluations = self.calendar.evaluations() - self.evaluations_before;
        self.reads.saturating_add(usize::try_from(evaluations).unwrap_or(usize::MAX))
    }

    /// Returns true if the check has run out of work, and may have missed something.
    pub(super) fn is_cut_short(&self) -> bool {
        self.reads > self.reads_max || self.calendar.is_exhausted()
    }

    /// Returns true if a recorded stall may still exist although the check has not found it.
    pub(super) fn may_have_missed_stalls(&self) -> bool {
        self.is_partial || self.is_cut_short()
    }

    /// Returns false once one kind of date has had its share of the work, which stood at `start` when it began.
    pub(super) fn has_share_left(&mut self, start: usize) -> bool {
        let has_share = self.work() - start < SHARE_OF_WORK && !self.is_cut_short();
        self.is_partial |= !has_share;
        has_share
    }

    /// Returns each gap with the date of the job that it holds up. Each kind of date has its own share of the work and is
    /// visited newest first, so that old dates cannot use up the work that would find a new cause.
    pub(super) fn blocked_dates(&mut self) -> Vec<(StalledDate, Gap)> {
        // Only the runs that were requested are due for a draft.
        if self.state.job(self.job).draft {
            return self.blocked_runs();
        }

        let mut blocked = owed::blocked_dates(self);
        for (date, gaps) in self.missing_windows() {
            self.owed.insert(StalledDate::without_run(date));
            blocked.extend(self.overdue(StalledDate::without_run(date), date, gaps));
        }
        blocked.extend(self.blocked_runs());
        blocked.extend(self.blocked_cancelled_dates());
        blocked
    }

    /// Returns the stalled dates whose runs the job's own policy has cancelled since. They are still owed.
    fn blocked_cancelled_dates(&mut self) -> Vec<(StalledDate, Gap)> {
        let Trace { state, job, .. } = *self;
        if !cancels_own_runs(state, job) {
            return Vec::new();
        }

        let start = self.work();
        let mut blocked = Vec::new();
        let stalls = state.job(job).stalls().iter().filter(|stall| stall.cause.kind.is_about_times());
        for stalled in BTreeSet::from_iter(stalls.flat_map(|stall| &stall.dates)).into_iter().rev() {
            let Some(run) = stalled.run else { continue };
            let is_outcome = state.outcome(job, stalled.date).is_some_and(|outcome| {
                outcome.kind == OutcomeKind::Run(run) && !outcome.ad_hoc && !outcome.succeeded
            });
            let is_cancelled = match state.run_result(run) {
                Some(reason) => matches!(reason, EndReason::Cancelled(_)),
                None => state.run_with_id(run).is_none(),
            };
            if !is_outcome || !is_cancelled {
                continue;
            }

            self.owed.insert(*stalled);
            if self.has_share_left(start) {
                let needs = self.needs_of_date(job, stalled.date).unwrap_or_default();
                let needs =
                    if needs.is_empty() { vec![Need::of_date(state, job, stalled.date)] } else { needs };
                blocked.extend(self.gaps_of_needs(&needs).into_iter().map(|gap| (*stalled, gap)));
            }
        }
        blocked
    }

    fn blocked_runs(&mut self) -> Vec<(StalledDate, Gap)> {
        let Trace { state, job, .. } = *self;
        let start = self.work();
        let mut blocked = Vec::new();

        let mut first_behind_past = None;
        let unfinished = state.index().active_runs().range((job, RunHandle(0))..=(job, RunHandle(u64::MAX)));
        for &(_, handle) in unfinished.rev() {
            if !self.has_share_left(start) {
                break;
            }

            let run = state.run(handle);
            if let Some(past) = self.awaited_past(run)
                && first_behind_past.is_none_or(|(first, _)| past <= first)
            {
                first_behind_past = Some((past, handle));
            }
            let gaps = self.gaps_of_inputs(handle);
            blocked.extend(self.overdue(StalledDate::of_run(run.logical_date, run.id), run.created, gaps));
        }

        // With `depends_on_past`, it is the earlier date that has to run or be dismissed, and not those behind it.
        for need in self.unmet_past(first_behind_past) {
            let gaps = self.gaps_of_need(&need);
            blocked.extend(self.overdue(StalledDate::without_run(need.time), Timestamp(0), gaps));
        }
        blocked
    }

    /// Pairs a date that has waited `since` a time with its gaps. A run that no schedule starts may still come from
    /// elsewhere, so it is left out at first.
    pub(super) fn overdue(
        &self,
        date: StalledDate,
        since: Timestamp,
        gaps: Vec<Gap>,
    ) -> Vec<(StalledDate, Gap)> {
        let may_still_come = |gap: &Gap| {
            let is_unscheduled = !runs::has_timetable(self.state, gap.need.job)
                || (date.key != ParamsKey::DEFAULTS && gap.need.values.is_some());
            gap.need.status == DateStatus::Missing
                && gap.need.job != self.job
                && gap.window.is_none()
                && is_unscheduled
        };

        let has_waited = !self.has_grace || self.now > since + UNSCHEDULED_GRACE;
        gaps.into_iter().filter(|gap| has_waited || !may_still_come(gap)).map(|gap| (date, gap)).collect()
    }

    /// Returns true if a stalled date has neither run nor been dismissed.
    pub(super) fn is_unsettled(&mut self, stalled: StalledDate) -> bool {
        let Trace { state, job, .. } = *self;
        let StalledDate { date, run, key } = stalled;
        if self.owed.contains(&stalled) {
            return true;
        }
        if let Some(run) = run {
            return state.run_with_id(run).is_some() && state.run_result(run).is_none();
        }

        if key != ParamsKey::DEFAULTS {
            let outcome = runs::outcome_for(state, job, date, key);
            return matches!(runs::status_of(state, outcome), DateStatus::Unfinished(_));
        }
        matches!(state.date_status(job, date), DateStatus::Unfinished(_)) || self.is_backfilled(job, date)
    }

    /// Returns the gaps of an open date for which some upstream jobs have run with other values than the defaults.
    pub(super) fn gaps_of_partial_join(&mut self, date: Timestamp, values: &Values) -> Vec<Gap> {
        let job = self.job;
        let Some(needs) = self.needs_with_values(job, date, Some(values)) else { return Vec::new() };
        if !needs.is_empty() {
            return self.gaps_of_needs(&needs);
        }
        if self.has_queued_work(job) {
            return Vec::new();
        }

        let need = Need { job, time: date, status: DateStatus::Missing, values: Some(values.clone()) };
        vec![Gap { need, window: None }]
    }

    /// Returns the ends of the time windows that have ended without a run although they are due, with their gaps.
    fn missing_windows(&mut self) -> Vec<(Timestamp, Vec<Gap>)> {
        let Trace { state, job, now, .. } = *self;
        let spec = state.spec(state.job(job).spec);
        let has_inputs = spec.has_windows() && spec.is_input_triggered() && !spec.is_only_run_on_demand();
        let Some(dataset) = has_inputs.then(|| state.dataset_of(job)).flatten() else { return Vec::new() };

        let grid = state.grid(dataset);
        let last = grid.before(now);
        let first =
            grid.at(state.dataset(dataset).since).saturating_sub(1).max(last.saturating_sub(WINDOWS_MAX));
        let stalled =
            state.job(job).stalls().iter().flat_map(|stall| &stall.dates).filter(|date| date.run.is_none());
        let numbers: BTreeSet<u32> =
            (first..=last).chain(stalled.map(|date| grid.before(date.date))).collect();

        let start = self.work();
        let mut missing = Vec::new();
        for window in numbers
            .into_iter()
            .rev()
            .filter(|number| grid.has(*number))
            .map(|number| Window { dataset, number })
        {
            self.reads += 1;
            let end = grid.range(window.number).end;
            let has_outcome = || state.outcome(job, end).is_some_and(runs::closes_date);
            if lineage::is_materialized(state, window) || has_outcome() {
                continue;
            }
            if !self.has_share_left(start) {
                self.owed.insert(StalledDate::without_run(end));
                continue;
            }

            // A window is not due if no schedule has asked for any of its inputs, as on a weekend.
            let gaps = self.gaps_of_window(window);
            let has_failed = |gap: &Gap| {
                gap.need.time >= state.dataset(dataset).since
                    && matches!(gap.need.status, DateStatus::Failed(_))
            };
            if gaps.iter().any(has_failed) || lineage::has_new_input(state, window) || self.was_stalled(end) {
                missing.push((end, gaps));
            }
        }
        missing
    }

    fn was_stalled(&self, date: Timestamp) -> bool {
        let mut dates = self.state.job(self.job).stalls().iter().flat_map(|stall| &stall.dates);
        dates.any(|stalled| stalled.date == date)
    }

    /// Returns the earlier date for which `depends_on_past` holds a run.
    pub(super) fn awaited_past(&mut self, run: &Run) -> Option<Timestamp> {
        if run.state != RunState::Waiting(RunWait::Runs) || !runs::depends_on_past(self.state, run.job) {
            return None;
        }

        self.reads += SEARCHED_MAX;
        match self.state.admission(run) {
            Admission::Wait(Hold::Past(date)) => Some(date),
            Admission::Wait(_) | Admission::Start | Admission::Skip(_) => None,
        }
    }

    /// Returns the job's own dates that have to succeed before a run that waits for a date can start.
    fn unmet_past(&mut self, waiting: Option<(Timestamp, RunHandle)>) -> Vec<Need> {
        let Trace { state, job, now, .. } = *self;

        // Cancelling the runs that wait changes nothing, because the next one will wait again.
        let was_stalled = state.job(job).stalls().iter().any(|stall| {
            stall.cause.job == job && stall.cause.kind == StallKind::Failed && stall.cause.key == 0
        });
        let mut needs = match waiting {
            Some((date, run)) => runs::unmet_past(state, job, Some(state.run(run)), date),
            None if was_stalled && runs::depends_on_past(state, job) && !state.job(job).draft => {
                runs::unmet_past(state, job, None, now)
            }
            None => Vec::new(),
        };

        self.reads += needs.len();
        needs.retain(|need| {
            !matches!(need.status, DateStatus::Unfinished(_)) && !state.has_forgotten(job, need.time)
        });
        needs
    }

    /// Follows one step of a trace, unless it has gone too far.
    fn descend(&mut self, follow: impl FnOnce(&mut Self) -> Vec<Gap>) -> Vec<Gap> {
        if self.depth >= DEPTH_MAX || self.is_cut_short() {
            return Vec::new();
        }

        self.depth += 1;
        let mut gaps = follow(self);
        self.depth -= 1;

        // Several paths can lead to the same gap.
        gaps.sort_by_key(|gap| (gap.need.job, gap.need.time));
        gaps.dedup();
        self.reads += 1 + gaps.len();
        gaps
    }

    pub(super) fn gaps_of_needs(&mut self, needs: &[Need]) -> Vec<Gap> {
        let mut gaps = Vec::new();
        for need in needs {
            if self.is_cut_short() {
                break;
            }
            gaps.extend(self.gaps_of_need(need));
        }
        gaps
    }

    /// Returns the nearest work in progress on the paths that `follow` takes.
    pub(super) fn awaited_by(&mut self, follow: impl FnOnce(&mut Self)) -> BTreeSet<Awaited> {
        // What is known of a date would hide the work behind it.
        let known = (take(&mut self.of_dates), take(&mut self.of_windows));
        self.frontier = Some(BTreeSet::new());
        follow(self);

        (self.of_dates, self.of_windows) = known;
        self.frontier.take().unwrap_or_default()
    }

    /// Notes that the trace has reached work in progress, which is no gap.
    fn end_at(&mut self, awaited: Awaited) -> Vec<Gap> {
        if let Some(frontier) = &mut self.frontier {
            frontier.insert(awaited);
        }
        Vec::new()
    }

    /// Returns the gaps that keep an unfinished run from proceeding.
    fn gaps_of_run(&mut self, handle: RunHandle) -> Vec<Gap> {
        if self.frontier.is_some() {
            return self.end_at(Awaited::Run(handle));
        }

        let state = self.state;
        let run = state.run(handle);
        self.awaited_runs.insert(handle);
        let mut gaps = self.gaps_of_inputs(handle);

        // The runs that wait for each other form a chain, whose first link has the cause.
        if self.awaited_past(run).is_some() {
            let mut waiting = state.index().waiting_runs_of(run.job, ALL_DATES).take(SEARCHED_MAX);
            let first = waiting.find_map(|other| Some((other, self.awaited_past(state.run(other))?)));
            if let Some((other, date)) = first {
                let mut needs = runs::unmet_past(state, run.job, Some(state.run(other)), date);
                needs.retain(|need| need.time < run.logical_date);
                gaps.extend(self.descend(|trace| trace.gaps_of_needs(&needs)));
            }
        }
        gaps
    }

    /// Returns the gaps in what a run needs from other runs: by `after`, `inputs`, `wait_for_run` and `job`.
    fn gaps_of_inputs(&mut self, handle: RunHandle) -> Vec<Gap> {
        let state = self.state;
        let run = state.run(handle);
        if let Some(gaps) = self.of_runs.get(&handle) {
            self.reads += gaps.len();
            return gaps.clone();
        }
        if self.path.contains(&handle) {
            return Vec::new();
        }

        self.path.push(handle);
        let gaps = self.descend(|trace| match run.state {
            RunState::Waiting(RunWait::Runs | RunWait::Inputs) => trace.gaps_of_upstream(run),
            RunState::Active => {
                trace.reads += usize::from(run.steps);
                let waits = state.task_steps(run).filter(|step| step.live > 0 && waits_for_runs(state, step));
                let mut gaps = Vec::new();
                for task in waits.flat_map(|step| state.index().open_tasks_of(step)).take(SEARCHED_MAX) {
                    gaps.extend(trace.gaps_of_task(task));
                }
                gaps
            }
            RunState::Waiting(RunWait::Interval) => {
                trace.is_partial = true;
                Vec::new()
            }
            RunState::Waiting(_) | RunState::Cancelling { .. } | RunState::Ended { .. } => Vec::new(),
        });
        self.path.pop();

        self.of_runs.insert(handle, gaps.clone());
        gaps
    }

    /// Returns the gaps in what a waiting run needs by `after` and `inputs`.
    pub(super) fn gaps_of_upstream(&mut self, run: &Run) -> Vec<Gap> {
        self.reads += run.interval.as_ref().map_or(0, |interval| interval.count());
        let mut gaps = self.gaps_of_needs(&runs::unmet_needs(self.state, run));
        if let Some(target) = &run.target {
            gaps.extend(self.gaps_of_data(target.window, target.revision));
        }
        gaps
    }

    pub(super) fn gaps_of_task(&mut self, task: TaskHandle) -> Vec<Gap> {
        let state = self.state;
        match state.live_control_attempt(task).map(|attempt| &attempt.subject) {
            Some(ControlSubject::Child { run, .. }) => {
                state.run_with_id(*run).map_or_else(Vec::new, |child| self.gaps_of_run(child))
            }
            Some(ControlSubject::Date { .. }) if self.is_cut_short() => Vec::new(),
            Some(ControlSubject::Date { is_outdated, awaited, .. }) => {
                self.reads += awaited.times.len();
                self.is_partial |= is_outdated;
                self.gaps_of_needs(&runs::awaited_needs(state, task))
            }
            Some(ControlSubject::None | ControlSubject::Approval { .. } | ControlSubject::Message { .. })
            | None => Vec::new(),
        }
    }

    /// Returns the gaps that keep a job from succeeding for a time. That can be the time itself.
    pub(super) fn gaps_of_need(&mut self, need: &Need) -> Vec<Gap> {
        let state = self.state;
        let Need { job, time, .. } = *need;
        self.reads += 1 + runs::value_reads(need.values.as_ref());

        if let DateStatus::Unfinished(run) = need.status {
            return state.run_with_id(run).map_or_else(Vec::new, |run| self.gaps_of_run(run));
        }
        if let Some(run) = self.waiting_replacement(need) {
            return self.gaps_of_run(run);
        }
        if need.values.is_none() && self.is_backfilled(job, time) {
            return self.end_at(Awaited::Backfill(job));
        }

        let itself = vec![Gap { need: need.clone(), window: None }];
        match need.status {
            DateStatus::Failed(_) | DateStatus::Unfinished(_) => itself,
            DateStatus::Succeeded => {
                let window = runs::window_of(state, job, time);
                match window.filter(|window| lineage::window_blocker(state, *window).is_some()) {
                    Some(window) => self.gaps_of_window(window),
                    None => itself,
                }
            }
            DateStatus::Missing if state.has_forgotten(job, time) => itself,
            DateStatus::Missing => {
                let record = state.job(job);
                let spec = state.spec(record.spec);
                let inherits_times = spec.schedule.is_none() && spec.after.is_some();
                let is_paused =
                    record.pause.as_ref().is_some_and(|pause| inherits_times || time >= pause.since);
                if is_paused {
                    Vec::new()
                } else if inherits_times {
                    self.gaps_of_join(need)
                } else if time <= self.now && self.has_passed(job, time) {
                    itself
                } else {
                    Vec::new()
                }
            }
        }
    }

    /// Returns true if a job's schedule has nothing more to decide up to a time.
    pub(super) fn has_passed(&self, job: JobHandle, time: Timestamp) -> bool {
        let record = self.state.job(job);
        let is_behind = |cursor: Cursor| cursor.last >= time || cursor.next.is_none_or(|next| next > time);
        record.superseded.is_empty() && record.cursor.is_none_or(is_behind)
    }

    /// Returns a run that waits to repeat a time. It becomes the time's outcome only when it starts.
    fn waiting_replacement(&self, need: &Need) -> Option<RunHandle> {
        let mut waiting =
            self.state.index().waiting_runs_of(need.job, need.time..=need.time).take(SEARCHED_MAX);
        waiting.find(|run| self.state.run(*run).params.as_deref() == need.values.as_ref())
    }

    /// Like `gaps_of_need`, for a time without a run of a job that its upstream jobs start.
    fn gaps_of_join(&mut self, need: &Need) -> Vec<Gap> {
        let Need { job, time, .. } = *need;
        if need.values.is_none()
            && let Some(gaps) = self.of_dates.get(&(job, time))
        {
            self.reads += gaps.len();
            return gaps.clone();
        }

        let gaps = self.descend(|trace| {
            let Some(mut needs) = trace.needs_of_date(job, time) else { return Vec::new() };
            if need.values.is_some() {
                // A run that a user starts with these values can build on the ordinary upstream runs.
                needs.retain(|need| need.values.is_none());
            }
            if !needs.is_empty() {
                return trace.gaps_of_needs(&needs);
            }

            // All inputs are there. Unless the run is just being created, nothing will ask for it again.
            if time > trace.now || trace.has_queued_work(job) {
                Vec::new()
            } else {
                vec![Gap { need: need.clone(), window: None }]
            }
        });

        if need.values.is_none() {
            self.of_dates.insert((job, time), gaps.clone());
        }
        gaps
    }

    /// Returns the upstream times that a run of `job` for `date` would wait for, or `None` if that cannot be told.
    pub(super) fn needs_of_date(&mut self, job: JobHandle, date: Timestamp) -> Option<Vec<Need>> {
        self.needs_with_values(job, date, None)
    }

    fn needs_with_values(
        &mut self,
        job: JobHandle,
        date: Timestamp,
        values: Option<&Values>,
    ) -> Option<Vec<Need>> {
        let state = self.state;
        let times = period::upstream_dates(state, &mut self.calendar, job, date)?;
        self.reads += times.len();

        let mut needs = Vec::new();
        for times in times.chunk_by(|(one, _), (other, _)| one == other) {
            let reads = &mut self.reads;
            let unmet = times
                .iter()
                .filter_map(|&(upstream, time)| runs::unmet_input(state, job, values, upstream, time, reads));
            needs.extend(Need::collect(unmet));
        }

        let allows_gaps =
            state.spec(state.job(job).spec).after.as_ref().is_some_and(|after| after.allow_gaps);
        needs.retain(|need| !allows_gaps || need.status != DateStatus::Missing);
        Some(needs)
    }

    /// Returns the gaps in the data that a run for a time window reads.
    pub(super) fn gaps_of_data(&mut self, window: Window, revision: u16) -> Vec<Gap> {
        let inputs = lineage::blocked_inputs(self.state, window, revision, &mut self.reads);
        inputs.into_iter().flat_map(|input| self.gaps_of_window(input)).collect()
    }

    /// Returns the gaps that keep a time window from being fresh.
    fn gaps_of_window(&mut self, window: Window) -> Vec<Gap> {
        if let Some(gaps) = self.of_windows.get(&window) {
            self.reads += gaps.len();
            return gaps.clone();
        }

        let gaps = self.descend(|trace| trace.find_gaps_of_window(window));
        self.of_windows.insert(window, gaps.clone());
        gaps
    }

    fn find_gaps_of_window(&mut self, window: Window) -> Vec<Gap> {
        let state = self.state;
        let dataset = state.dataset(window.dataset);

        // Any run of its job writes a table.
        let is_table = state.is_table(window.dataset);
        let dates = if is_table {
            dataset.since.min(self.now)..self.now + Millis(1)
        } else {
            state.grid(window.dataset).range(window.number + 1)
        };
        if dates.start > self.now {
            return Vec::new();
        }

        // What holds up another tenant's job is that tenant's business, and is reported there.
        let is_own = dataset.tenant == state.job(self.job).tenant;
        if lineage::is_about_to_be_built(state, window) {
            let is_queued = is_own && state.tables().queued_windows().get(&window).is_some();
            return dataset
                .job
                .filter(|_| is_queued)
                .map_or_else(Vec::new, |job| self.end_at(Awaited::Slot(job)));
        }
        if let Some(run) = lineage::runs_for(state, window).next() {
            return if is_own { self.gaps_of_run(run) } else { Vec::new() };
        }
        let inputs = lineage::blocked_inputs(state, window, dataset.revision, &mut self.reads);
        if is_own && !inputs.is_empty() {
            return inputs.into_iter().flat_map(|input| self.gaps_of_window(input)).collect();
        }

        let gap = |job, time, status| {
            vec![Gap { need: Need { job, time, status, values: None }, window: Some(window) }]
        };
        let Some(producer) = dataset.job else { return gap(self.job, dates.start, DateStatus::Missing) };

        // A run writes the last window that has ended by its logical date.
        let mut outcomes = state.outcomes_back_from(producer, dates.start..=dates.end - Millis(1));
        let last_run = outcomes.find(|(_, outcome)| matches!(outcome.kind, OutcomeKind::Run(_)));
        let time = last_run.map_or(dates.start, |(time, _)| time);
        let status = state.date_status(producer, time);

        let record = state.job(producer);
        let spec = state.spec(record.spec);
        let will_not_come = if last_run.is_some() || state.is_stale(window) {
            !self.has_queued_work(producer)
        } else if record.pause.as_ref().is_some_and(|pause| pause.since < dates.end) {
            false
        } else if is_table {
            spec.is_only_run_on_demand() && self.now > dates.start + UNSCHEDULED_GRACE
        } else if spec.schedule.is_some() {
            self.has_passed(producer, dates.end - Millis(1))
        } else if spec.is_input_triggered() && inputs.is_empty() && lineage::has_new_input(state, window) {
            !self.has_queued_work(producer)
        } else {
            // Nothing tells when the job runs, so wait until it has passed the window over or is long overdue.
            let newest = state.materializations_in(window.dataset).next_back();
            newest.is_some_and(|(newest, _)| newest > window) || self.now > dates.end + UNSCHEDULED_GRACE
        };

        if self.backfilled_dates(producer).range(dates).next().is_some() {
            return if is_own { self.end_at(Awaited::Backfill(producer)) } else { Vec::new() };
        }
        if will_not_come { gap(producer, time, status) } else { Vec::new() }
    }

    /// Returns true if the job's tenant has a cascade under way, which may yet create a run.
    pub(super) fn has_queued_work(&mut self, job: JobHandle) -> bool {
        let is_under_way = store::next_work_item(self.state, self.state.job(job).tenant).is_some()
            || triggers::pending_joins_of(self.state, job).next().is_some();
        self.is_partial |= is_under_way;
        is_under_way
    }

    fn is_backfilled(&mut self, job: JobHandle, time: Timestamp) -> bool {
        self.backfilled_dates(job).contains(&time)
    }

    fn backfilled_dates(&mut self, job: JobHandle) -> &BTreeSet<Timestamp> {
        let state = self.state;
        let tenant = state.job(job).tenant;
        let reads = &mut self.reads;

        self.backfilled.entry(job).or_insert_with(|| {
            let ids = state.index().batches_by_tenant().range((tenant, 0)..=(tenant, u64::MAX));
            let batches = ids.filter_map(|(_, id)| state.tables().batches().get(id)).inspect(|batch| {
                *reads += 1 + batch
                    .backfill()
                    .filter(|backfill| backfill.job == job)
                    .map_or(0, |backfill| backfill.dates.len());
            });

            // A backfill that has failed requests nothing more until a person resumes it.
            let batches = batches.filter(|batch| batch.ended.is_none() && batch.state != BatchState::Failed);
            let backfills = batches.filter_map(|batch| batch.backfill());
            let dates =
                backfills.filter(|backfill| backfill.job == job).flat_map(|backfill| backfill.dates.iter());
            dates.filter(|(_, progress)| *progress == DateState::Pending).map(|(date, _)| *date).collect()
        })
    }

    /// Returns true if somebody has given up on a time of a job.
    pub(super) fn is_dismissed(&self, job: JobHandle, time: Timestamp) -> bool {
        let outcome = self.state.outcome(job, time);
        outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::Skipped(SkipReason::Dismissed))
    }
}
