//! The rules of feature level 1 for the history of dates. Stored logs replay with them, so they never change.

use berth_types::id::JobHandle;
use berth_types::model::{Job, Outcome, OutcomeKind, ParamsKey, RootCause, RunCause};
use berth_types::time::{Millis, Timestamp};

use super::record::record_outcome;
use super::spans::OUTCOMES_MIN;
use super::{CHAIN_MAX, DAY_MARGIN, jobs_waiting_for};
use crate::runs::tables;
use crate::store::Change;
use crate::{State, store};

/// Number of a date's outcomes with other values that are searched for one that a user has requested.
const VARIANTS_MAX: usize = 8;

/// Counts a date that has just got its first outcome, and evicts the oldest one if that exceeds the job's allowance.
///
/// Dates before the job's retained history have a separate allowance. Otherwise, the outcomes of a backfill of
/// old dates would be evicted at once, before downstream jobs could use them.
pub(super) fn count_new_date(cx: &mut Change<'_>, job: JobHandle, logical_date: Timestamp) {
    let Job { tenant, evicted_until, .. } = *cx.state.job(job);
    let is_old = evicted_until.is_some_and(|until| logical_date <= until);
    let count = cx.state.index.runs.outcomes_of_job.entry((job, is_old)).or_default();
    *count += 1;
    let count = *count;

    let limits = cx.state.limits;
    let mut reads = 0;
    let mut is_followed = || {
        cx.state.downstream_of(job).next().is_some()
            || !jobs_waiting_for(cx.state, job, &mut reads).is_empty()
    };
    let is_allowed =
        count <= limits.outcomes_per_job || (count <= limits.outcomes_per_upstream_job && is_followed());
    cx.spend_on_reads(reads);
    if is_allowed && (count <= OUTCOMES_MIN || store::has_memory(cx.state, tenant)) {
        return;
    }

    // Evict the oldest outcome that counts toward the same allowance.
    let first = match evicted_until {
        Some(until) if !is_old => until + Millis(1),
        Some(_) | None => Timestamp(0),
    };
    let dates = cx.state.tables.outcomes().range((job, first)..).map(|((_, date), _)| *date);
    let mut dates = dates.filter(|date| !is_old || *date != logical_date);
    let oldest = dates.next().expect("the job has too many outcomes");
    drop(dates);

    *cx.state.index.runs.outcomes_of_job.entry((job, is_old)).or_default() -= 1;
    let evicted = tables::outcomes::remove(cx.state, &(job, oldest)).expect("the outcome was just found");
    if !is_old {
        tables::jobs::update_unindexed(cx.state, job, |job| job.evicted_until = Some(oldest));
        // The new outcome was itself the oldest, so it now belongs to the allowance for old dates.
        if oldest == logical_date {
            record_outcome(cx, job, logical_date, evicted);
        }
    }
}

/// Returns the outcome of a date that has had a run, if an edit may have given its job another inherited time zone since.
///
/// The date keeps the zone of that run, so that it stays on its day. Without a run of its own, the job uses that of its
/// first upstream job.
pub(super) fn run_that_fixes_timezone(
    state: &State,
    mut job: JobHandle,
    date: Timestamp,
) -> Option<&Outcome> {
    for _ in 0..CHAIN_MAX {
        let record = state.job(job);
        let spec = state.spec(record.spec);
        let after = spec.after.as_ref()?;
        let has_own_zone = spec.schedule.is_some() || spec.data.is_some();
        if has_own_zone || record.retimed == Timestamp(0) || date >= record.retimed + DAY_MARGIN {
            return None;
        }

        let main = state.tables.outcomes().get(&(job, date));
        let run = main.filter(|outcome| matches!(outcome.kind, OutcomeKind::Run(_)));
        if let Some(outcome) = run.or_else(|| requested_variant(state, job, date)) {
            return Some(outcome);
        }
        job = state.job_named(record.tenant, after.jobs.first()?)?;
    }
    None
}

/// Returns an outcome of a date, besides the main one, that goes back to a user's request for that date. A child run
/// merely has the date of its parent.
fn requested_variant(state: &State, job: JobHandle, date: Timestamp) -> Option<&Outcome> {
    let keys = ((job, date), ParamsKey::DEFAULTS)..=((job, date), ParamsKey::MAX);
    let variants = state.tables.other_outcomes().range(keys).map(|(_, outcome)| outcome);
    variants.take(VARIANTS_MAX).find(|outcome| !outcome.ad_hoc && is_requested(state, outcome))
}

fn is_requested(state: &State, outcome: &Outcome) -> bool {
    let OutcomeKind::Run(id) = outcome.kind else { return false };

    let cause = match state.run_with_id(id) {
        Some(run) => Some(state.run(run).cause),
        None => state.tables.summaries().get(&id).map(|summary| summary.cause),
    };
    matches!(cause, Some(RunCause::Manual(_) | RunCause::After(RootCause::Manual)))
}
