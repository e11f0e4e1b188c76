//! Backfills: batches that run one job for a list of past logical dates.
//!
//! A logical date is the scheduled time that a run stands for. Each date of a backfill goes from `Pending`
//! through `Running` to a result, or is skipped if it needs no run. `advance_backfill` requests one run and
//! queues itself again, until `max_parallel` runs are in progress. Each run that finishes queues it once
//! more.
//!
//! Resuming a backfill makes its failed dates pending again and starts a new round. The round is part of a
//! run's ID, so the second run for a date does not collide with the first.

use std::sync::Arc;

use berth_types::command::BackfillRequest;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{PARAM_BYTES_MAX, params_error};
use berth_types::model::ParamsKey;
use berth_types::model::{Backfill, Batch, BatchState, BatchWork, DateState, RunCause, RunState, WorkItem};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::batch::{add_batch, set_batch_state};
use super::tables;
use crate::runs;
use crate::runs::RunRequest;
use crate::store::Change;

/// Maximum number of logical dates per backfill.
pub const LOGICAL_DATES_MAX: usize = 10_000;
/// Upper bound for a backfill's `max_parallel`.
const PARALLEL_MAX: u32 = 100;
/// Scanning this many dates costs about as much as reading one record.
const DATES_PER_READ: usize = 4;

pub(crate) fn backfill(cx: &mut Change<'_>, request: BackfillRequest) -> Result<Reply, Rejection> {
    let BackfillRequest { tenant, job, logical_dates, max_parallel, no_downstream, rerun, params } = request;
    let job = runs::resolve_job(cx, &tenant, &job)?;

    let is_parallelism_valid = (1..=PARALLEL_MAX).contains(&max_parallel);
    if logical_dates.is_empty() || logical_dates.len() > LOGICAL_DATES_MAX || !is_parallelism_valid {
        let message = format!(
            "a backfill requires 1 to {LOGICAL_DATES_MAX} logical dates and a parallelism of 1 to \
                 {PARALLEL_MAX}"
        );
        return Err(Rejection::Invalid(message));
    }
    if runs::depends_on_past(cx.state, job) && !logical_dates.is_sorted() {
        return Err(Rejection::Invalid(
            "a job with `depends_on_past` must be backfilled oldest date first".into(),
        ));
    }

    if !params.is_empty() {
        if let Some(error) = params_error(&cx.state.spec(cx.state.job(job).spec).params, &params) {
            return Err(Rejection::Invalid(error));
        }
        if params.values().map(String::len).sum::<usize>() > PARAM_BYTES_MAX {
            let message =
                format!("the parameters of a backfill are limited to {PARAM_BYTES_MAX} bytes in total");
            return Err(Rejection::Invalid(message));
        }
    }

    let dates = Arc::new(logical_dates.into_iter().map(|date| (date, DateState::Pending)).collect());
    let work = BatchWork::Backfill(Backfill { job, dates, round: 0, rerun, no_downstream, params });
    let id = add_batch(cx, job, max_parallel, work)?;
    Ok(Reply::BatchStarted { id })
}

/// Requests a run for the next date that needs one, if the backfill's limit allows it. Returns the backfill's
/// new state.
pub(super) fn advance_backfill(
    cx: &mut Change<'_>,
    id: u64,
    batch: &Batch,
    backfill: &Backfill,
) -> BatchState {
    let Backfill { job, round, no_downstream, .. } = *backfill;
    cx.spend_on_reads(backfill.dates.len() / DATES_PER_READ);

    let running = backfill.count(DateState::Running);
    if running == 0 && backfill.count(DateState::Pending) == 0 {
        return if backfill.count(DateState::Failed) == 0 {
            BatchState::Succeeded
        } else {
            BatchState::Failed
        };
    }

    let at_limit = if runs::depends_on_past(cx.state, job) {
        // Each date waits for the previous one, so `max_parallel` does not apply. Allow two runs, one active
        // and one waiting, so that no newer run of the job gets in between. Ignore the runs for dates after
        // the first pending one: they are waiting for that date, and must not keep it from starting.
        let earlier = backfill.dates.iter().take_while(|(_, state)| *state != DateState::Pending);
        earlier.filter(|(_, state)| *state == DateState::Running).count() > 1
    } else {
        running >= batch.max_parallel as usize
    };

    // Respect the job's limit of waiting runs only while the backfill has a run in progress. Without one,
    // nothing would wake the backfill again, so it exceeds the limit by one run.
    let is_full = at_limit || (running > 0 && runs::has_too_many_waiting(cx.state, job));
    if batch.state == BatchState::Paused || is_full || backfill.count(DateState::Pending) == 0 {
        return batch.state;
    }

    let next = take_next_date(cx, id, backfill);
    if let Some(date) = next {
        let request = RunRequest::new(RunCause::Backfill { id, round }, date);
        runs::request_run(cx, job, RunRequest { no_downstream, params: backfill.params.clone(), ..request });
    }
    cx.enqueue_work(WorkItem::Batch(id));
    BatchState::Running
}

/// Marks the first pending date that needs a run as running, and those before it as skipped.
fn take_next_date(cx: &mut Change<'_>, id: u64, backfill: &Backfill) -> Option<Timestamp> {
    let Backfill { job, rerun, no_downstream, .. } = *backfill;

    let key = ParamsKey::of(cx.state.spec(cx.state.job(job).spec), Some(&backfill.params));
    let mut dates = Vec::clone(&backfill.dates);
    let mut next = None;
    for (date, state) in dates.iter_mut().filter(|(_, state)| *state == DateState::Pending) {
        if rerun || !cx.state.is_backfilled(job, *date, no_downstream, key) {
            next = Some(*date);
            *state = DateState::Running;
            break;
        }
        *state = DateState::Skipped;
    }
    update_backfill(cx, id, |backfill| backfill.dates = Arc::new(dates));

    next
}

/// Updates the backfill that a run belongs to, if any, after the run has finished, or was retried or adopted.
pub(crate) fn track_backfill_run(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let RunCause::Backfill { id, round } = run.cause else { return };
    let date = run.logical_date;
    let progress = match run.state {
        RunState::Ended { reason: EndReason::Succeeded, .. } => DateState::Succeeded,
        RunState::Ended { reason: EndReason::Skipped(_), .. } => DateState::Skipped,
        RunState::Ended { .. } => DateState::Failed,
        RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => DateState::Running,
    };

    update_backfill(cx, id, |backfill| {
        // A run that was recovered from a node after a restore can be from a later round than the backup
        // knows. Catch up, because repeating that round would reuse the run's ID.
        backfill.round = backfill.round.max(round);
        for (other, state) in Arc::make_mut(&mut backfill.dates) {
            if *other == date {
                *state = progress;
            }
        }
    });

    // Reopen a finished backfill, so that its result is determined again.
    let state = cx.state.tables.batches().get(&id).map(|batch| batch.state);
    if let Some(BatchState::Succeeded | BatchState::Failed) = state {
        set_batch_state(cx, id, BatchState::Running);
    }
    cx.enqueue_work(WorkItem::Batch(id));
}

pub(super) fn requeue_failed_dates(cx: &mut Change<'_>, id: u64) {
    update_backfill(cx, id, |backfill| {
        backfill.round = backfill.round.wrapping_add(1);
        for (_, state) in Arc::make_mut(&mut backfill.dates) {
            if *state == DateState::Failed {
                *state = DateState::Pending;
            }
        }
    });
}

/// Cancels the unfinished backfills of a job that is being stopped or deleted. The caller cancels their runs.
pub(crate) fn stop_backfills(cx: &mut Change<'_>, job: JobHandle) {
    let is_own =
        |batch: &Batch| batch.ended.is_none() && batch.backfill().is_some_and(|backfill| backfill.job == job);
    let batches = cx.state.tables.batches().iter();
    let ids: Vec<u64> = batches.filter(|(_, batch)| is_own(batch)).map(|(id, _)| *id).collect();

    for id in ids {
        set_batch_state(cx, id, BatchState::Cancelled);
    }
}

fn update_backfill(cx: &mut Change<'_>, id: u64, change: impl FnOnce(&mut Backfill)) {
    let backfill = cx.state.tables.batches().get(&id).and_then(Batch::backfill);
    // The whole record is hashed again.
    cx.spend_on_reads(backfill.map_or(0, |backfill| backfill.dates.len() / DATES_PER_READ));

    tables::batches::update(cx.state, &id, |batch| {
        if let BatchWork::Backfill(backfill) = &mut batch.work {
            change(backfill);
        }
    });
}
