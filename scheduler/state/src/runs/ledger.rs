//! The ledger: the dates that a job has inherited, and which of them it still owes (`docs/design/schedules.md#the-ledger`).
//!
//! ```text
//!   the leader enters a date ──> due_dates   its day, its zone and when it became due, which never change
//!                            └─> open_dates  while it is owed
//!   a run, or a skip with a reason ──> outcomes, and it is no longer owed
//! ```
//!
//! A job without a ledger can have open dates too, such as one that was skipped for want of room.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::Values;
use berth_types::model::{
    DownstreamRequest, DueDate, Ledger, OpenDate, Outcome, OutcomeKind, OwedRange, ParamsKey, Run, RunCause,
    Timer, WorkItem,
};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use super::admission::admit::skip_run;
use super::outcomes::record::record_outcome;
use super::outcomes::spans::{OUTCOMES_MIN, last_folded_date};
use super::outcomes::{closes_date, open_dates, outcome_for};
use super::run::params::value_reads;
use super::tables;
use crate::store::{Change, Check, Shift, ensure};
use crate::{State, hooks, store};

/// Maximum number of open dates that a job lists. Older ones join its [`OwedRange`].
const OPEN_DATES_MAX: usize = 1_000;
/// Maximum number of spans that a ledger retains.
const SPANS_MAX: usize = 10;

impl State {
    pub fn ledger(&self, job: JobHandle) -> Option<&Ledger> {
        self.tables.ledgers().get(&job)
    }

    pub fn due_date(&self, job: JobHandle, date: Timestamp) -> Option<&DueDate> {
        self.tables.due_dates().get(&(job, date))
    }

    /// Returns true if a job has yet to run for a date with its default values, and has not skipped it on purpose.
    pub fn owes(&self, job: JobHandle, date: Timestamp) -> bool {
        self.tables.open_dates().get(&((job, date), ParamsKey::DEFAULTS)).is_some()
    }

    /// Returns true if a date lies among those that a job owes without listing them.
    pub fn is_in_owed_range(&self, job: JobHandle, date: Timestamp) -> bool {
        self.tables.owed_ranges().get(&job).is_some_and(|range| (range.first..=range.last).contains(&date))
    }

    /// Returns the run that a schedule has requested for a date, if it has never started.
    pub fn unstarted_scheduled_run(&self, job: JobHandle, date: Timestamp) -> Option<RunHandle> {
        let is_scheduled =
            |run: &Run| matches!(run.cause, RunCause::Schedule { .. }) && run.retries.is_none();
        self.index.waiting_runs_of(job, date..=date).find(|run| is_scheduled(self.run(*run)))
    }

    /// Returns true if only a job's ledger says whether a date is due, now or once it has got that far.
    pub(super) fn is_up_to_ledger(&self, job: JobHandle, date: Timestamp) -> bool {
        self.ledger(job)
            .is_some_and(|ledger| ledger.is_active && (date > ledger.until() || ledger.covers(date)))
    }

    /// Returns true if a job's ledger has every date that became due until a time, or until now if that is earlier.
    pub fn has_entered(&self, job: JobHandle, time: Timestamp) -> bool {
        self.ledger(job).is_none_or(|ledger| {
            ledger.outdated.is_none() && ledger.next.is_none_or(|next| next > time.min(self.time()))
        })
    }
}

/// Returns true if a date is still ahead, and the leader will pass on its upstream results when it enters it. Until then,
/// an edit can still give its day another date.
pub(crate) fn awaits_entry(state: &State, job: JobHandle, date: Timestamp) -> bool {
    date > state.time() && state.ledger(job).is_some_and(|ledger| ledger.is_active)
}

/// Changes a job's ledger, which it creates if necessary, and re-arms its timer.
pub(crate) fn update_ledger(cx: &mut Change<'_>, job: JobHandle, change: impl FnOnce(&mut Ledger)) {
    let new = || Ledger { triggered_since: cx.state.job(job).created, ..Ledger::default() };
    let mut ledger = cx.state.ledger(job).cloned().unwrap_or_else(new);
    if let Some(at) = ledger.due_at() {
        cx.disarm(at, Timer::Ledger(job));
    }

    change(&mut ledger);
    ledger.spans.drain(..ledger.spans.len().saturating_sub(SPANS_MAX));
    if let Some(at) = ledger.due_at() {
        cx.arm(at, Timer::Ledger(job));
    }
    tables::ledgers::insert(cx.state, job, ledger);
    cx.state.index.track_ledger(&cx.state.tables, job);
}

/// Has the leader look at a job's ledger again, if it has one.
pub(crate) fn outdate_ledger(cx: &mut Change<'_>, job: JobHandle) {
    let now = cx.now;
    if cx.state.ledger(job).is_some() {
        update_ledger(cx, job, |ledger| {
            ledger.outdated.get_or_insert(now);
            ledger.retry_at = None;
            ledger.revision += 1;
        });
    }
}

/// Updates the ledger of a job that has just been applied. `was_triggered` is false if it is new, or had no active triggers.
pub(super) fn apply_to_ledger(cx: &mut Change<'_>, job: JobHandle, was_triggered: bool) {
    let follows = cx.state.spec(cx.state.job(job).spec).after.is_some();
    if cx.state.is_at_level_1() || !follows {
        cx.state.index.track_ledger(&cx.state.tables, job);
    } else {
        let now = cx.now;
        update_ledger(cx, job, |ledger| {
            if !was_triggered {
                ledger.triggered_since = now;
            }
        });
    }
    outdate_ledger(cx, job);
}

/// Stores a date that has become due, and forgets the oldest one that is not owed if the job has too many.
pub(crate) fn insert_due_date(cx: &mut Change<'_>, job: JobHandle, date: Timestamp, record: DueDate) {
    tables::due_dates::insert(cx.state, (job, date), record);

    let state = &*cx.state;
    let has_memory = store::has_memory(state, state.job(job).tenant);
    let limit = if has_memory { state.limits.outcomes_per_job } else { OUTCOMES_MIN };
    if state.index.due_date_counts().get(job) <= limit as u64 {
        return;
    }

    let mut reads = 0;
    let mut earlier =
        state.tables.due_dates().range((job, Timestamp(0))..(job, date)).inspect(|_| reads += 1);
    let oldest = earlier.find(|((_, date), _)| !state.owes(job, *date)).map(|((_, date), _)| *date);
    drop(earlier);
    cx.spend_on_reads(reads);
    let Some(oldest) = oldest else { return };

    tables::due_dates::remove(cx.state, &(job, oldest));
    update_ledger(cx, job, |ledger| {
        for (since, until) in &mut ledger.spans {
            *since = oldest.clamp(*since, *until);
        }
    });
}

/// Records that an edit has taken a date away. Returns true if the job owed it.
pub(crate) fn drop_date(cx: &mut Change<'_>, job: JobHandle, date: Timestamp) -> bool {
    if cx.state.due_date(job, date).is_none_or(|record| record.dropped.is_some()) {
        return false;
    }

    let waiting = cx.state.unstarted_scheduled_run(job, date);
    let was_owed = waiting.is_some() || cx.state.owes(job, date);
    if let Some(run) = waiting {
        skip_run(cx, run, SkipReason::Superseded);
    }

    let outcome = cx.state.outcome(job, date);
    if outcome.is_some_and(|outcome| matches!(outcome.kind, OutcomeKind::Run(_))) {
        return false;
    }
    if !outcome.is_some_and(closes_date) {
        record_outcome(cx, job, date, Outcome::new(OutcomeKind::Skipped(SkipReason::Superseded)));
    }
    let retimed = cx.state.job(job).retimed;
    tables::due_dates::update(cx.state, &(job, date), |record| record.dropped = Some(retimed));
    was_owed
}

/// Records that a job is due for a date, unless it has had a run for it or has skipped it on purpose. The health check
/// watches the date until then.
pub(crate) fn open_date(cx: &mut Change<'_>, job: JobHandle, date: Timestamp) {
    open_date_with(cx, job, date, &Values::new());
}

/// Like `open_date`, for the run that would inherit these values.
pub(crate) fn open_date_with(cx: &mut Change<'_>, job: JobHandle, date: Timestamp, values: &Values) {
    let key = ParamsKey::of(cx.state.spec(cx.state.job(job).spec), Some(values));
    let has_defaults = key == ParamsKey::DEFAULTS;
    let outcome =
        if has_defaults { cx.state.outcome(job, date) } else { outcome_for(cx.state, job, date, key) };
    if outcome.is_some_and(closes_date) || cx.state.tables.open_dates().get(&((job, date), key)).is_some() {
        return;
    }

    let is_entered = || cx.state.due_date(job, date).is_some();
    if has_defaults && awaits_entry(cx.state, job, date) && !is_entered() {
        return;
    }

    // The leader enters a date from before the ledger once it is owed, as after a failed backfill upstream.
    let is_active = cx.state.ledger(job).is_some_and(|ledger| ledger.is_active);
    if has_defaults && is_active && !cx.state.is_up_to_ledger(job, date) && !is_entered() {
        outdate_ledger(cx, job);
    }

    make_room(cx, job, values);
    let open =
        OpenDate { since: cx.now, values: (!has_defaults).then(|| Arc::new(values.clone())), held: None };
    tables::open_dates::insert(cx.state, ((job, date), key), open);
}

/// Moves a job's oldest open date to its owed range if it has too many.
fn make_room(cx: &mut Change<'_>, job: JobHandle, values: &Values) {
    let count = open_dates(cx.state, job).count();
    cx.spend_on_reads(count + value_reads(Some(values)));
    let limit =
        if store::has_memory(cx.state, cx.state.job(job).tenant) { OPEN_DATES_MAX } else { OUTCOMES_MIN };
    let Some((oldest, _)) = open_dates(cx.state, job).next().filter(|_| count >= limit) else { return };

    let date = oldest.date;
    close_date(cx, job, date, oldest.key);
    if cx.state.is_at_level_1() || oldest.key != ParamsKey::DEFAULTS {
        return;
    }

    if !cx.state.outcome(job, date).is_some_and(is_owed_skip) {
        record_outcome(cx, job, date, Outcome::new(OutcomeKind::Skipped(SkipReason::Full)));
    }
    let range =
        cx.state.tables.owed_ranges().get(&job).copied().unwrap_or(OwedRange { first: date, last: date });
    let range = OwedRange { first: range.first.min(date), last: range.last.max(date) };
    tables::owed_ranges::insert(cx.state, job, range);
}

/// Returns true if a date with this outcome is still owed, provided that it lies in its job's [`OwedRange`].
pub fn is_owed_skip(outcome: &Outcome) -> bool {
    !outcome.ad_hoc && matches!(outcome.kind, OutcomeKind::Skipped(SkipReason::Upstream | SkipReason::Full))
}

pub(crate) fn close_date(cx: &mut Change<'_>, job: JobHandle, date: Timestamp, key: ParamsKey) {
    // Most jobs have no open dates, and a lookup copies nothing.
    if cx.state.tables.open_dates().get(&((job, date), key)).is_some() {
        tables::open_dates::remove(cx.state, &((job, date), key));
    }
}

/// Closes a date for which the health check has found that nothing is owed. An entered one keeps the reason.
pub(crate) fn release_date(cx: &mut Change<'_>, job: JobHandle, date: Timestamp, key: ParamsKey) {
    let was_owed = key == ParamsKey::DEFAULTS && cx.state.owes(job, date);
    let begins_range = cx.state.tables.owed_ranges().get(&job).is_some_and(|range| range.first == date);
    if begins_range && key == ParamsKey::DEFAULTS && !was_owed {
        tables::owed_ranges::remove(cx.state, &job);
    }

    close_date(cx, job, date, key);
    if was_owed && cx.state.due_date(job, date).is_some() {
        cx.spend_saturating(1);
        if cx.state.outcome(job, date).is_none() {
            record_outcome(cx, job, date, Outcome::new(OutcomeKind::Skipped(SkipReason::NotTriggered)));
        }
        hooks::wake_downstream(cx, job, date..=date);
    }
}

/// Keeps the request for an owed date's run until its paused or stopped job resumes. Returns false if the date is not owed.
pub(crate) fn hold_request(cx: &mut Change<'_>, request: &DownstreamRequest, key: ParamsKey) -> bool {
    let held = Some(Arc::new(request.clone()));
    tables::open_dates::update(cx.state, &((request.job, request.logical_date), key), |open| open.held = held)
        .is_some()
}

/// Removes and returns the requests that have come while a job was paused or stopped.
pub(super) fn take_held_requests(cx: &mut Change<'_>, job: JobHandle) -> Vec<Arc<DownstreamRequest>> {
    let held = open_dates(cx.state, job).filter_map(|(date, open)| Some((date, open.held.clone()?)));
    let held = Vec::from_iter(held);
    cx.spend_saturating(held.len());

    for (open, _) in &held {
        tables::open_dates::update(cx.state, &((job, open.date), open.key), |open| open.held = None);
    }
    held.into_iter().map(|(_, request)| request).collect()
}

/// Starts the owed dates whose inputs have arrived while a job was paused or stopped.
pub(crate) fn resume_owed_dates(cx: &mut Change<'_>, job: JobHandle) {
    for request in take_held_requests(cx, job) {
        cx.enqueue_work(WorkItem::Request(request));
    }
}

fn entered_dates(state: &State, job: JobHandle, from: Timestamp) -> Vec<Timestamp> {
    state.tables.due_dates().range((job, from)..=(job, Timestamp::MAX)).map(|((_, date), _)| *date).collect()
}

/// Removes the ledger and the open dates of a deleted job.
pub(super) fn delete_ledger(cx: &mut Change<'_>, job: JobHandle) {
    for open in Vec::from_iter(open_dates(cx.state, job).map(|(open, _)| open)) {
        cx.spend_saturating(1);
        close_date(cx, job, open.date, open.key);
    }
    for date in entered_dates(cx.state, job, Timestamp(0)) {
        cx.spend_saturating(1);
        tables::due_dates::remove(cx.state, &(job, date));
    }

    tables::owed_ranges::remove(cx.state, &job);
    if let Some(at) = tables::ledgers::remove(cx.state, &job).and_then(|ledger| ledger.due_at()) {
        cx.disarm(at, Timer::Ledger(job));
    }
    cx.state.index.track_ledger(&cx.state.tables, job);
}

/// Forgets the dates that became due while the clock was ahead. The leader enters them again, and finds their runs.
pub(super) fn rewind_ledger(cx: &mut Change<'_>, job: JobHandle, shift: Shift) {
    if cx.state.ledger(job).is_none() {
        return;
    }

    for date in entered_dates(cx.state, job, shift.to + Millis(1)) {
        close_date(cx, job, date, ParamsKey::DEFAULTS);
        tables::due_dates::remove(cx.state, &(job, date));
    }
    let late = cx
        .state
        .index
        .late_dates()
        .range((job, shift.to, Timestamp(0))..=(job, Timestamp::MAX, Timestamp::MAX));
    for date in Vec::from_iter(late.map(|(.., date)| *date)) {
        tables::due_dates::update(cx.state, &(job, date), |record| record.due = shift.to);
    }

    update_ledger(cx, job, |ledger| {
        for (since, until) in &mut ledger.spans {
            (*since, *until) = (shift.to.min(*since), shift.to.min(*until));
        }
        shift.move_event(&mut ledger.triggered_since);
        ledger.next = ledger.is_active.then(|| ledger.until());
        ledger.next_day = None;
        ledger.retry_at = None;
        ledger.outdated = Some(shift.to);
        ledger.revision += 1;
    });
}

/// Checks that each day has one date, that an entered date is owed or has an outcome, and that the leader will go on.
pub(crate) fn check_ledgers(state: &State) -> Check {
    let mut days = BTreeSet::new();
    for (&(job, date), record) in state.tables.due_dates().iter() {
        let describe = || format!("{job:?} {date:?} {record:?}");
        ensure(
            "a job has at most one date for each day",
            record.day.is_none_or(|day| days.insert((job, day))),
            describe,
        )?;

        // A tenant without memory keeps only the last of several skips.
        let is_forgotten = Some(date) <= state.job(job).evicted_until.max(last_folded_date(state, job));
        let is_accounted_for = state.owes(job, date) || state.outcome(job, date).is_some() || is_forgotten;
        ensure(
            "a date stops being owed only through a run or a recorded reason",
            is_accounted_for,
            describe,
        )?;
    }

    for (&job, ledger) in state.tables.ledgers().iter() {
        let is_armed =
            ledger.due_at().is_none_or(|at| state.tables.timers().get(&(at, Timer::Ledger(job))).is_some());
        ensure("a ledger has a timer", is_armed, || format!("{job:?} {ledger:?}"))?;
    }
    Ok(())
}

/// Checks that nothing has changed the identity of a date, or the period that needs it.
pub(crate) fn due_dates_keep_their_identity(before: &State, after: &State) -> Check {
    if before.tables.due_dates().hash() == after.tables.due_dates().hash() {
        return Ok(());
    }

    for (key, old) in before.tables.due_dates().iter() {
        let is_same = |new: &DueDate| *new == DueDate { dropped: old.dropped.or(new.dropped), ..old.clone() };
        let new = after.tables.due_dates().get(key);
        ensure("a due date never changes", new.is_none_or(is_same), || format!("{key:?} {old:?} {new:?}"))?;
    }
    Ok(())
}
