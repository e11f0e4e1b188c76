//! `depends_on_past`: a run waits for the previous logical date in its job's schedule and history (`docs/design/schedules.md`).
//!
//! A logical date is the scheduled time that a run stands for. A job's history holds an outcome (a run or a
//! skip) for each recent date, and those up to `evicted_until` may have been dropped. Admission calls
//! `past_hold`, which makes two checks:
//!
//! 1. `unmet_past_date`: the latest earlier date in the history must have succeeded. Dates that were skipped
//!    on purpose are passed over, as are ad hoc dates, which are merely the time of a request.
//! 2. `gap_hold`: the previous scheduled time must not be absent from the history. If a daily job has run for
//!    March 1 and a user requests March 3, the first check passes, but this one waits for March 2.
//!
//! Runs that inherit parameters from an upstream run form one "sequence" for each set of values, so a failure
//! for `region=eu` does not hold the next run for `region=us`.

use berth_types::id::JobHandle;
use berth_types::model::{Outcome, OutcomeKind, ParamsKey, RootCause, Run, RunCause, RunState};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use super::needs::Need;
use super::{Hold, current_interval, joins_on_date};
use crate::State;
use crate::runs::outcomes::join::values_of;
use crate::runs::outcomes::{
    DateStatus, date_sources, is_ad_hoc, is_variant, outcome_for, params_key, status_of,
};
use crate::runs::run::params::value_reads;

/// Maximum number of earlier dates that an explanation goes back.
const PAST_DATES_MAX: usize = 1_500;

/// Returns true for a run that an upstream job has triggered. Each set of inherited parameters has its own sequence of dates.
fn has_own_sequence(run: &Run) -> bool {
    matches!(run.cause, RunCause::After(_))
}

/// Returns the parameters whose earlier outcomes a run follows, or `None` if it follows each date as a whole.
fn sequence_of(state: &State, run: &Run) -> Option<ParamsKey> {
    (has_own_sequence(run) && !is_variant(state, run)).then(|| params_key(state, run))
}

pub fn depends_on_past(state: &State, job: JobHandle) -> bool {
    state.spec(state.job(job).spec).depends_on_past
}

/// Returns what `depends_on_past` makes a run wait for. Adds the number of records visited to `reads`.
pub(super) fn past_hold(state: &State, run: &Run, reads: &mut usize) -> Option<Hold> {
    let Run { job, logical_date, .. } = *run;
    if !depends_on_past(state, job) || run.forced || is_ad_hoc(state, run) || logical_date.0 == 0 {
        return None;
    }

    if let Some(date) = unmet_past_date(state, run, reads) {
        return Some(Hold::Past(date));
    }
    gap_hold(state, run, reads)
}

/// Holds a run if the previous scheduled time is not in its job's history yet.
fn gap_hold(state: &State, run: &Run, reads: &mut usize) -> Option<Hold> {
    // A scheduled run cannot jump ahead, because the schedule records every time in order. A retry or a rerun
    // of a successful date adds no new date, and neither does a variant (a run with unusual parameters).
    if matches!(run.cause, RunCause::Schedule { .. })
        || run.retries.is_some()
        || is_variant(state, run)
        || state.date_status(run.job, run.logical_date) == DateStatus::Succeeded
    {
        return None;
    }

    let sources = date_sources(state, run.job);
    *reads += 2 * sources.len();
    if sources.is_empty() {
        return None;
    }

    // The state machine cannot evaluate schedules, so the leader supplies the previous scheduled time.
    let Some(interval) = current_interval(state, run) else { return Some(Hold::Interval) };
    let previous = interval.previous.filter(|date| Some(*date) > state.job(run.job).evicted_until)?;
    if state.outcome(run.job, previous).is_some() {
        return None;
    }

    // The previous time has no outcome. That is a gap only if the job has an even earlier date, since its
    // first run has nothing to wait for. If an upstream schedule caused this run, the time fell into a pause
    // or before the job existed, so wait only if upstream runs for it are still on their way.
    let mut history = state.outcomes_in(run.job, Timestamp(0)..=previous - Millis(1));
    let leaves_gap = run.cause.root() != RootCause::Schedule
        && history.any(|(_, outcome)| {
            *reads += 1;
            !outcome.ad_hoc
        });
    (leaves_gap || has_pending_upstream_run(state, run, previous)).then_some(Hold::Past(previous))
}

/// Returns true if the upstream runs for a date have been requested, and will give the job a run or a skip for it.
fn has_pending_upstream_run(state: &State, run: &Run, date: Timestamp) -> bool {
    let job = run.job;

    // Of upstream jobs that are matched by day, only the one from which the job takes its dates has this very time.
    let mut needed = run.interval.iter().flat_map(|interval| interval.times.iter().flatten());
    let is_matched_by_day = joins_on_date(state, run) && needed.any(|time| *time != run.logical_date);

    let mut has_recent_run = false;
    for source in date_sources(state, job) {
        let outcome = match state.outcome(source, date) {
            Some(outcome) => outcome,
            None if is_matched_by_day => continue,
            None => return false,
        };
        let OutcomeKind::Run(id) = outcome.kind else { return false };
        if outcome.no_downstream {
            return false;
        }

        // A run that ended before the job was last applied may not have triggered it.
        let Some(run) = state.run_with_id(id) else { continue };
        has_recent_run |= match state.run(run).state {
            RunState::Ended { at, .. } => at >= state.job(job).updated,
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => true,
        };
    }

    has_recent_run
}

/// Returns the earlier date that a run has to wait for, or `None` if there is none.
///
/// The run's own date is returned as a sentinel if its predecessor may have been evicted from the history and
/// cannot be named.
fn unmet_past_date(state: &State, run: &Run, reads: &mut usize) -> Option<Timestamp> {
    let Run { job, logical_date, .. } = *run;
    let evicted = state.job(job).evicted_until.filter(|evicted| *evicted < logical_date);
    let history = state.outcomes_back_from(job, evicted.unwrap_or_default()..=logical_date - Millis(1));

    let key = params_key(state, run);
    let sequence = sequence_of(state, run);
    let previous = history
        .inspect(|_| *reads += 1)
        .filter(|(_, outcome)| !outcome.ad_hoc && was_meant_to_run(state, job, outcome.kind))
        .find_map(|(date, _)| Some((date, outcome_in_sequence(state, job, sequence, date)?)))
        .map(|(date, outcome)| (date, status_of(state, Some(outcome))));

    let since = match previous {
        Some((date, DateStatus::Succeeded)) => date,
        Some((date, _)) => return Some(date),
        // The evicted outcome may have been a failure.
        None if state.job(job).evicted_until.is_some() => return evicted.or(Some(logical_date)),
        None => Timestamp(0),
    };

    // An entered date has no outcome while its upstream runs are under way.
    let dates = since..=logical_date - Millis(1);
    if sequence.is_none_or(|key| key == ParamsKey::DEFAULTS) && since < logical_date {
        let mut entered =
            state.tables.due_dates().range((job, since)..(job, logical_date)).rev().inspect(|_| *reads += 1);
        if let Some(((_, date), _)) = entered.find(|((_, date), _)| state.owes(job, *date)) {
            return Some(*date);
        }
    }

    // A date that has succeeded may be about to run again.
    let unfinished = state.index.running_runs_of(job).chain(state.index.waiting_runs_of(job, dates.clone()));
    for other in unfinished.map(|other| state.run(other)) {
        *reads += 1 + value_reads(other.params.as_deref());

        let is_same_sequence =
            !has_own_sequence(run) || !has_own_sequence(other) || params_key(state, other) == key;
        if is_same_sequence && !is_ad_hoc(state, other) && dates.contains(&other.logical_date) {
            return Some(other.logical_date);
        }
    }
    None
}

/// Returns the outcome of an earlier date in a sequence, or `None` if it has run only with other parameters.
fn outcome_in_sequence(
    state: &State,
    job: JobHandle,
    sequence: Option<ParamsKey>,
    date: Timestamp,
) -> Option<&Outcome> {
    let main = state.outcome(job, date)?;
    match (sequence, main.kind) {
        (Some(key), OutcomeKind::Run(_)) => outcome_for(state, job, date, key),
        (None, _) | (_, OutcomeKind::Skipped(_)) => Some(main),
    }
}

/// Returns false for a date that was skipped because a user or the job's own policies asked for that.
fn was_meant_to_run(state: &State, job: JobHandle, outcome: OutcomeKind) -> bool {
    match outcome {
        OutcomeKind::Run(_) | OutcomeKind::Skipped(SkipReason::Full) => true,
        // With a schedule, this means that the run's interval was empty.
        OutcomeKind::Skipped(SkipReason::Upstream) => state.spec(state.job(job).spec).schedule.is_none(),
        OutcomeKind::Skipped(_) => false,
    }
}

/// Returns `date` and the dates directly before it that have not succeeded either, oldest first. They have to run in
/// that order. `run` is the one that waits for them, if any.
pub fn unmet_past(state: &State, job: JobHandle, run: Option<&Run>, date: Timestamp) -> Vec<Need> {
    let sequence = run.and_then(|run| sequence_of(state, run));
    let need = |time, outcome: Option<&Outcome>| {
        let values = outcome.filter(|outcome| outcome.params_key != ParamsKey::DEFAULTS);
        let values = values.and_then(|outcome| values_of(state, job, outcome)).cloned();
        Need { job, time, status: status_of(state, outcome), values }
    };

    let history = state.outcomes_back_from(job, Timestamp(0)..=date).take(PAST_DATES_MAX);
    let mut needs: Vec<Need> = history
        .filter(|(_, outcome)| !outcome.ad_hoc && was_meant_to_run(state, job, outcome.kind))
        .filter_map(|(time, _)| Some(need(time, Some(outcome_in_sequence(state, job, sequence, time)?))))
        .take_while(|need| need.status != DateStatus::Succeeded)
        .collect();
    needs.reverse();

    if run.is_some() && state.outcome(job, date).is_none() {
        needs.push(need(date, None));
    }
    needs
}
