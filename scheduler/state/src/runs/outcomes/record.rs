//! Maintains the outcome of each logical date of a job, within a bound per job.
//!
//! A logical date is the scheduled time that a run stands for, and its outcome records its run or its skip.
//! Outcomes outlast the records of runs, and tell backfills and downstream jobs which dates have succeeded.
//!
//! A date has one outcome for each set of parameter values (`ParamsKey`). The main one, in `outcomes`,
//! "stands for the date", and the rest are in `other_outcomes`. `record_outcome` chooses it by these rules:
//!
//! 1. A variant, which has other values than the job's automatic runs, is never the main outcome.
//! 2. A run with the default values takes precedence over runs with other values.
//! 3. Otherwise the latest outcome wins, except that a success gives way to an unsuccessful or stale outcome.
//!
//! `spans.rs` keeps the older dates compactly. If a job has to forget some, `Job::evicted_until` records up to which date a
//! missing outcome means "unknown" rather than "never ran".

use berth_types::id::{JobHandle, RunHandle, RunId};
use berth_types::model::{Outcome, OutcomeKind, ParamsKey, Run, RunCause, RunState};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::spans::{count_record, trim_history, unfold};
use super::{
    DateStatus, ancestors, closes_date, is_ad_hoc, is_dated_variant, jobs_waiting_for, level1, outcome_for,
    params_key, status_of, succeeded_tasks,
};
use crate::runs::admission::admit::wake_successors;
use crate::runs::control::awaited::wake_waiters;
use crate::runs::ledger::{close_date, open_date};
use crate::runs::run::params::{params_for_joins, value_reads};
use crate::runs::tables;
use crate::store::Change;
use crate::{hooks, store};

/// Makes a run the outcome of its logical date.
///
/// A variant or an ad hoc run (whose date is merely the time of its request) says nothing about a regular
/// date. It is recorded only if an upstream job or a backfill has requested it or could do so again, or if other jobs
/// follow its job.
pub(in crate::runs) fn record_run(cx: &mut Change<'_>, handle: RunHandle, succeeded: bool) {
    // A variant may not be recorded, but it is still the run that its values were owed.
    let Run { job, logical_date, .. } = *cx.state.run(handle);
    let key = params_key(cx.state, cx.state.run(handle));
    if key != ParamsKey::DEFAULTS {
        close_date(cx, job, logical_date, key);
    }

    let run = cx.state.run(handle);
    let is_downstream = matches!(run.cause, RunCause::After(_));
    if is_downstream && run.params.is_some() {
        // `is_dated_variant` walks the upstream jobs of such a run, so charge that to the log entry's budget.
        let reads = ancestors(cx.state, run.job).count();
        cx.spend_on_reads(reads);
    }

    let run = cx.state.run(handle);
    let variant = is_dated_variant(cx.state, run);
    let stands_for_date = !run.ad_hoc && !variant;
    let mut reads = 0;
    let is_needed = stands_for_date
        || is_downstream
        || (run.params.is_some() && matches!(run.cause, RunCause::Backfill { .. }))
        || (variant && cx.state.spec(run.spec).after.is_some())
        || cx.state.downstream_of(run.job).next().is_some()
        || (variant && !jobs_waiting_for(cx.state, run.job, &mut reads).is_empty());
    cx.spend_on_reads(reads);
    if !is_needed {
        return;
    }

    let run = cx.state.run(handle);
    let succeeded_tasks = match run.state {
        RunState::Ended { ref reason, .. } if !matches!(reason, EndReason::Skipped(_)) => {
            succeeded_tasks(cx.state, run, succeeded)
        }
        _ => None,
    };
    let Run { id, outdated: stale, no_downstream, .. } = *run;
    let ad_hoc = is_ad_hoc(cx.state, run);
    let timezone = run.timezone.clone();

    // A failure keeps its values so that users can be told how to repeat the run. A success keeps them for joins.
    let has_failed = !succeeded && matches!(run.state, RunState::Ended { .. });
    let params = if has_failed && !ad_hoc && key != ParamsKey::DEFAULTS {
        let values = run.params.clone();
        cx.spend_on_reads(value_reads(values.as_deref()));
        values
    } else if succeeded || succeeded_tasks.is_some() {
        params_for_joins(cx, handle)
    } else {
        None
    };

    let outcome = Outcome {
        succeeded,
        succeeded_tasks,
        params,
        stale,
        no_downstream,
        params_key: key,
        ad_hoc,
        variant,
        timezone,
        ..Outcome::new(OutcomeKind::Run(id))
    };
    record_outcome(cx, job, logical_date, outcome);
    wake_waiters(cx, job, logical_date..=logical_date);
}

/// Records a run that has to wait, unless its logical date already has another run with the same parameters.
pub(in crate::runs) fn record_waiting_run(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let outcome = outcome_for(cx.state, run.job, run.logical_date, params_key(cx.state, run));
    if status_of(cx.state, outcome) == DateStatus::Missing {
        record_run(cx, handle, false);
    }
}

/// Returns true if the run is an outcome of its logical date.
pub(in crate::runs) fn is_outcome(cx: &Change<'_>, handle: RunHandle) -> bool {
    let run = cx.state.run(handle);
    let date = (run.job, run.logical_date);

    // A span has no ID. A run that is retried or marked has been its date's outcome before.
    let is_own = |outcome: &Outcome| {
        outcome.kind == OutcomeKind::Run(run.id)
            || (run.retries.is_some() && outcome.kind == OutcomeKind::Run(Outcome::EARLIER_RUN))
    };
    cx.state.outcome(run.job, run.logical_date).is_some_and(is_own)
        || cx.state.tables.other_outcomes().get(&(date, params_key(cx.state, run))).is_some_and(is_own)
}

/// Marks the success of a run as stale, if it is still the outcome of its date and parameters.
pub(in crate::runs) fn record_stale(
    cx: &mut Change<'_>,
    job: JobHandle,
    date: Timestamp,
    key: ParamsKey,
    id: RunId,
) {
    let Some(outcome) = outcome_for(cx.state, job, date, key) else { return };
    if outcome.succeeded && [id, Outcome::EARLIER_RUN].map(OutcomeKind::Run).contains(&outcome.kind) {
        let outcome = Outcome { stale: true, ..outcome.clone() };
        record_outcome(cx, job, date, outcome);
    }
}

/// Records that `count` consecutive scheduled times, ending at `logical_date`, were skipped, and skips the
/// date in downstream jobs too.
pub(crate) fn record_skip(
    cx: &mut Change<'_>,
    job: JobHandle,
    logical_date: Timestamp,
    reason: SkipReason,
    count: u32,
) {
    let outcome = Outcome { count, ..Outcome::new(OutcomeKind::Skipped(reason)) };
    record_skipped_outcome(cx, job, logical_date, outcome);
}

/// Like `record_skip`, for a caller that builds the outcome.
pub(crate) fn record_skipped_outcome(
    cx: &mut Change<'_>,
    job: JobHandle,
    logical_date: Timestamp,
    outcome: Outcome,
) {
    let kind = outcome.kind;
    let was_refused = kind == OutcomeKind::Skipped(SkipReason::Full) && !outcome.ad_hoc;
    record_outcome(cx, job, logical_date, outcome);
    if was_refused {
        open_date(cx, job, logical_date);
    }
    hooks::date_skipped(cx, job, logical_date, kind);
}

/// Stores an outcome. Unlike `record_skip`, this passes nothing on to downstream jobs.
pub(in crate::runs) fn record_outcome(
    cx: &mut Change<'_>,
    job: JobHandle,
    logical_date: Timestamp,
    outcome: Outcome,
) {
    wake_successors(cx, job, logical_date);
    hooks::wake_gap_readers(cx, job, logical_date);

    let Outcome { kind, params_key: key, .. } = outcome;
    remove_other_outcome(cx, job, logical_date, key);
    let has_default_run = || {
        let main = cx.state.outcome(job, logical_date);
        main.is_some_and(|main| {
            main.params_key == ParamsKey::DEFAULTS
                && main.kind != kind
                && matches!(main.kind, OutcomeKind::Run(_))
        })
    };
    if outcome.variant || (key != ParamsKey::DEFAULTS && has_default_run()) {
        keep_other_outcome(cx, job, logical_date, outcome);
        return;
    }

    if closes_date(&outcome) {
        close_date(cx, job, logical_date, ParamsKey::DEFAULTS);
    }

    let may_hide_others = outcome.succeeded && key != ParamsKey::DEFAULTS;
    let was_folded = unfold(cx, job, logical_date);
    if let Some(replaced) = tables::outcomes::insert(cx.state, (job, logical_date), outcome) {
        let is_other_run = replaced.kind != kind && matches!(replaced.kind, OutcomeKind::Run(_));
        if is_other_run && replaced.params_key != key {
            keep_other_outcome(cx, job, logical_date, replaced);
        }
        if may_hide_others {
            promote_worst_outcome(cx, job, logical_date);
        }
        if was_folded {
            trim_history(cx, job);
        }
    } else if cx.state.is_at_level_1() {
        level1::count_new_date(cx, job, logical_date);
    } else {
        count_record(cx, job, logical_date, 1);
        trim_history(cx, job);
    }
}

/// Lets an outcome that has not succeeded stand for its date, or else one that is stale, if there is any.
fn promote_worst_outcome(cx: &mut Change<'_>, job: JobHandle, date: Timestamp) {
    let keys = ((job, date), false, ParamsKey::DEFAULTS)..=((job, date), true, ParamsKey::MAX);
    let Some(&(_, _, key)) = cx.state.index.unsettled_outcomes().range(keys).next() else { return };
    let worst =
        cx.state.tables.other_outcomes().get(&((job, date), key)).expect("the outcome is indexed").clone();

    cx.spend_saturating(1);
    remove_other_outcome(cx, job, date, key);
    if let Some(replaced) = tables::outcomes::insert(cx.state, (job, date), worst) {
        keep_other_outcome(cx, job, date, replaced);
    }
}

/// Stores an outcome in `other_outcomes`. If the job has too many there or its tenant is out of memory,
/// evicts one from the oldest date other than `date`, or the new outcome itself if there is no other date.
fn keep_other_outcome(cx: &mut Change<'_>, job: JobHandle, date: Timestamp, outcome: Outcome) {
    let key = ((job, date), outcome.params_key);
    tables::other_outcomes::insert(cx.state, key, outcome);
    let count = cx.state.index.runs.other_outcomes_of_job.entry(job).or_default();
    *count += 1;
    let count = *count;

    let tenant = cx.state.job(job).tenant;
    if count <= cx.state.limits.outcomes_per_upstream_job && store::has_memory(cx.state, tenant) {
        return;
    }

    let earlier = first_other_outcome(cx, job, Timestamp(0)).filter(|(oldest, _)| *oldest < date);
    let evicted = earlier.or_else(|| first_other_outcome(cx, job, date + Millis(1)));
    let (evicted_date, evicted_key) = evicted.unwrap_or((date, key.1));
    remove_other_outcome(cx, job, evicted_date, evicted_key);
}

fn first_other_outcome(cx: &Change<'_>, job: JobHandle, from: Timestamp) -> Option<(Timestamp, ParamsKey)> {
    let keys = ((job, from), ParamsKey::DEFAULTS)..=((job, Timestamp::MAX), ParamsKey::MAX);
    cx.state.tables.other_outcomes().range(keys).next().map(|(&((_, date), key), _)| (date, key))
}

fn remove_other_outcome(cx: &mut Change<'_>, job: JobHandle, date: Timestamp, key: ParamsKey) {
    let Some(&count) = cx.state.index.runs.other_outcomes_of_job.get(&job) else { return };
    if tables::other_outcomes::remove(cx.state, &((job, date), key)).is_none() {
        return;
    }

    if count == 1 {
        cx.state.index.runs.other_outcomes_of_job.remove(&job);
    } else {
        cx.state.index.runs.other_outcomes_of_job.insert(job, count - 1);
    }
}

pub(in crate::runs) fn delete_other_outcomes(cx: &mut Change<'_>, job: JobHandle) {
    while let Some((date, key)) = first_other_outcome(cx, job, Timestamp(0)) {
        cx.spend_saturating(1);
        remove_other_outcome(cx, job, date, key);
    }
}
