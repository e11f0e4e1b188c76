//! Maintains the outcome of each logical date of a job, within a bound per job.

use berth_types::id::{JobHandle, RunHandle};
use berth_types::model::{Job, Outcome, OutcomeKind, Run, RunState};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::{DateStatus, is_variant, succeeded_tasks};
use crate::runs::admission::admit::wake_successors;
use crate::runs::control::lifecycle::wake_date_waiter;
use crate::runs::run::params::params_for_joins;
use crate::runs::tables;
use crate::store::Change;
use crate::{hooks, store};

/// Number of outcomes that a job retains even if its tenant has used up its share of memory.
const OUTCOMES_MIN: usize = 2;

/// Makes a run the outcome of its logical date. An ad hoc date is recorded only if other jobs depend on it.
pub(in crate::runs) fn record_run(cx: &mut Change<'_>, handle: RunHandle, succeeded: bool) {
    let run = cx.state.run(handle);
    let counts = if run.ad_hoc {
        cx.state.downstream_of(run.job).next().is_some()
    } else {
        !is_variant(cx.state, run)
    };
    if counts {
        let succeeded_tasks = match run.state {
            RunState::Ended { ref reason, .. } if !matches!(reason, EndReason::Skipped(_)) => {
                succeeded_tasks(cx.state, run, succeeded)
            }
            _ => None,
        };
        let id = run.id;
        let job = run.job;
        let logical_date = run.logical_date;
        let Run { outdated: stale, no_downstream, .. } = *run;
        let params = if succeeded || succeeded_tasks.is_some() { params_for_joins(cx, handle) } else { None };
        let outcome = Outcome {
            succeeded,
            succeeded_tasks,
            params,
            stale,
            no_downstream,
            ..Outcome::new(OutcomeKind::Run(id))
        };
        record_outcome(cx, job, logical_date, outcome);
        wake_date_waiter(cx, job, logical_date);
    }
}

/// Records a run that has to wait, unless its logical date already has another run.
pub(in crate::runs) fn record_waiting_run(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    if cx.state.date_status(run.job, run.logical_date) == DateStatus::Missing {
        record_run(cx, handle, false);
    }
}

/// Returns true if the run is the outcome of its logical date.
pub(in crate::runs) fn is_outcome(cx: &Change<'_>, handle: RunHandle) -> bool {
    let run = cx.state.run(handle);
    let outcome = cx.state.tables.outcomes().get(&(run.job, run.logical_date));
    outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::Run(run.id))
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
    let kind = OutcomeKind::Skipped(reason);
    record_outcome(cx, job, logical_date, Outcome { count, ..Outcome::new(kind) });
    hooks::arm_missed_run_deadline(cx, job, logical_date, kind);
    hooks::skip_downstream_jobs_later(cx, job, logical_date);
}

/// Stores an outcome, and evicts an older one if the job has too many.
///
/// Dates before the job's retained history have a separate allowance. Otherwise, the outcomes of a backfill of
/// old dates would be evicted at once, before downstream jobs could use them.
fn record_outcome(cx: &mut Change<'_>, job: JobHandle, logical_date: Timestamp, outcome: Outcome) {
    let Job { tenant, evicted_until, .. } = *cx.state.job(job);
    wake_successors(cx, job, logical_date);
    if tables::outcomes::insert(cx.state, (job, logical_date), outcome).is_some() {
        return;
    }
    let is_old = Some(logical_date) <= evicted_until;
    let count = cx.state.index.runs.outcomes_of_job.entry((job, is_old)).or_default();
    *count += 1;
    let count = *count;
    let limits = cx.state.limits;
    let is_allowed = count <= limits.outcomes_per_job
        || (count <= limits.outcomes_per_upstream_job && cx.state.downstream_of(job).next().is_some());
    if is_allowed && (count <= OUTCOMES_MIN || store::has_memory(cx.state, tenant)) {
        return;
    }
    let first = evicted_until.filter(|_| !is_old).map_or(Timestamp(0), |until| until + Millis(1));
    let dates = cx.state.tables.outcomes().range((job, first)..).map(|((_, date), _)| *date);
    let mut dates = dates.filter(|date| !is_old || *date != logical_date);
    let oldest = dates.next().expect("the job has too many outcomes");
    drop(dates);
    *cx.state.index.runs.outcomes_of_job.entry((job, is_old)).or_default() -= 1;
    let evicted = tables::outcomes::remove(cx.state, &(job, oldest)).expect("the outcome was just found");
    if !is_old {
        tables::jobs::update_unindexed(cx.state, job, |job| job.evicted_until = Some(oldest));
        if oldest == logical_date {
            record_outcome(cx, job, logical_date, evicted);
        }
    }
}
