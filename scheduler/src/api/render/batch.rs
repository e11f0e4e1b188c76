//! Renders backfills and repairs, and their dry runs.

use std::collections::BTreeSet;
use std::ops::Range;

use berth_planner::health;
use berth_proto::convert::ProtoEnum;
use berth_proto::{time, v1};
use berth_state::State;
use berth_state::lineage::{RepairPlan, Tally};
use berth_types::command::{BackfillRequest, RepairRequest};
use berth_types::id::{DatasetHandle, JobHandle};
use berth_types::model::{Batch, BatchState, BatchWork, DateState, RebuildState, Window};
use berth_types::time::Timestamp;
use berth_types::time::window::ranges;

use super::lineage::{can_see_dataset, window_ranges};
use crate::auth::Scope;

/// Maximum number of batches returned with a job.
const BATCHES_SHOWN: usize = 5;

pub(in crate::api) fn planned_backfill(request: &BackfillRequest) -> v1::BatchView {
    let dates: Vec<_> = request.logical_dates.iter().map(|date| (*date, DateState::Pending)).collect();
    v1::BatchView {
        kind: v1::BatchKind::Backfill.into(),
        tenant: request.tenant.clone(),
        job: request.job.clone(),
        state: v1::BatchState::Planned.into(),
        max_parallel: request.max_parallel,
        dates: dates.iter().copied().map(backfill_date).collect(),
        params: request.params.clone(),
        ..count_dates(&dates)
    }
}

pub(in crate::api) fn planned_repair(
    state: &State,
    scope: &Scope,
    request: &RepairRequest,
    plan: &RepairPlan,
) -> v1::BatchView {
    let rebuilds: Vec<_> = plan.rebuilds(state, request.scope).collect();
    let view = v1::BatchView {
        kind: v1::BatchKind::Repair.into(),
        tenant: request.windows.tenant.clone(),
        job: request.windows.job.clone(),
        state: v1::BatchState::Planned.into(),
        max_parallel: request.max_parallel,
        ..count_windows(state, 0, plan.dataset, &plan.numbers, rebuilds.iter().copied())
    };
    with_jobs(state, scope, view, &rebuilds)
}

/// Renders a batch with its note, and its dates or jobs.
pub(in crate::api) fn batch(state: &State, scope: &Scope, id: u64, batch: &Batch) -> v1::BatchView {
    let summary = batch_summary(state, id, batch);
    match &batch.work {
        BatchWork::Backfill(backfill) => v1::BatchView {
            note: health::backfill_note(state, id).unwrap_or_default(),
            dates: backfill.dates.iter().copied().map(backfill_date).collect(),
            params: backfill.params.clone(),
            ..summary
        },
        BatchWork::Repair(_) => with_jobs(state, scope, summary, &Vec::from_iter(state.rebuilds(id))),
    }
}

pub(in crate::api) fn batch_summary(state: &State, id: u64, batch: &Batch) -> v1::BatchView {
    let counts = match &batch.work {
        BatchWork::Backfill(backfill) => count_dates(&backfill.dates),
        BatchWork::Repair(repair) => {
            count_windows(state, id, repair.dataset, &(repair.from..repair.until), state.rebuilds(id))
        }
    };
    v1::BatchView {
        id,
        kind: batch_kind(batch).into(),
        tenant: state.tenant(batch.tenant).name.clone(),
        job: batch.job.clone(),
        state: batch_state(batch.state).into(),
        by: batch.by.clone(),
        created_at: Some(time::timestamp(batch.created.0)),
        ended_at: batch.ended.map(|at| time::timestamp(at.0)),
        max_parallel: batch.max_parallel,
        ..counts
    }
}

/// Renders the latest batches of a job, newest first.
pub(in crate::api) fn latest_batches(state: &State, job: JobHandle) -> Vec<v1::BatchView> {
    let job = state.job(job);
    let batches = state.tables().batches().iter().rev();
    let of_job = batches.filter(|(_, batch)| batch.tenant == job.tenant && batch.job == job.name);
    of_job.take(BATCHES_SHOWN).map(|(id, batch)| batch_summary(state, *id, batch)).collect()
}

fn backfill_date((date, state): (Timestamp, DateState)) -> v1::BackfillDate {
    v1::BackfillDate { logical_date: Some(time::timestamp(date.0)), state: state.to_proto() }
}

/// Returns a view that has only the range and the counts of a backfill.
fn count_dates(dates: &[(Timestamp, DateState)]) -> v1::BatchView {
    let ends: BTreeSet<Timestamp> = dates.first().into_iter().chain(dates.last()).map(|end| end.0).collect();
    let count = |state| to_u32(dates.iter().filter(|(_, other)| *other == state).count());
    v1::BatchView {
        range: ends.iter().map(|date| date.rfc3339()).collect::<Vec<_>>().join(".."),
        total: to_u32(dates.len()),
        succeeded: count(DateState::Succeeded),
        running: count(DateState::Running),
        failed: count(DateState::Failed),
        skipped: count(DateState::Skipped),
        ..Default::default()
    }
}

/// Returns a view that has only the range and the counts of a repair.
fn count_windows(
    state: &State,
    id: u64,
    dataset: DatasetHandle,
    numbers: &Range<u32>,
    rebuilds: impl Iterator<Item = (Window, RebuildState)>,
) -> v1::BatchView {
    let range = if state.is_table(dataset) { String::new() } else { state.grid(dataset).name(numbers) };
    let mut view = v1::BatchView { range, ..Default::default() };
    for (window, rebuild) in rebuilds {
        let is_spared = rebuild == RebuildState::Done && state.is_spared(id, window);
        view.skipped += u32::from(is_spared);
        view.total += u32::from(rebuild != RebuildState::LeftStale);
        view.succeeded += u32::from(rebuild == RebuildState::Done && !is_spared);
        view.running += u32::from(rebuild == RebuildState::Running);
        view.failed += u32::from(rebuild == RebuildState::Failed);
    }
    view
}

/// Adds a repair's jobs, notes and estimated duration to its view. Windows outside `scope` are only counted.
fn with_jobs(
    state: &State,
    scope: &Scope,
    mut view: v1::BatchView,
    rebuilds: &[(Window, RebuildState)],
) -> v1::BatchView {
    let pending = rebuilds.iter().filter(|(_, rebuild)| !rebuild.is_finished());
    let pending: BTreeSet<Window> = pending.map(|(window, _)| *window).collect();

    // A dry run has no ID.
    let batch_id = (view.id > 0).then_some(view.id);
    let mut estimated_ms = 0u64;
    for tally in Tally::of(state, rebuilds.iter().copied()) {
        let dataset = state.dataset(tally.dataset);
        let total = to_u32(tally.windows.len());
        if !can_see_dataset(scope, state, tally.dataset) {
            view.hidden += total;
            continue;
        }

        let left_stale = to_u32(tally.count(RebuildState::LeftStale));
        let skipped = to_u32(
            tally.in_state(RebuildState::Done).filter(|window| state.is_spared(view.id, *window)).count(),
        );
        let is_open = view.ended_at.is_none();
        let note = health::repair_note(state, &tally, batch_id, |window| pending.contains(&window));
        if is_open {
            estimated_ms = estimated_ms.saturating_add(tally.estimated_duration(state, view.max_parallel).0);
        }

        view.jobs.push(v1::RepairedJob {
            tenant: state.tenant(dataset.tenant).name.clone(),
            job: dataset.name.clone(),
            ranges: window_ranges(state, tally.dataset, &ranges(tally.windows.keys().copied())),
            total,
            succeeded: to_u32(tally.count(RebuildState::Done)) - skipped,
            skipped,
            running: to_u32(tally.count(RebuildState::Running)),
            failed: to_u32(tally.count(RebuildState::Failed)),
            left_stale,
            estimated_run: Some(time::duration(dataset.cost.duration.0)),
            core_ms: dataset.cost.core_ms.saturating_mul((total - left_stale).into()),
            note: if is_open || left_stale > 0 { note.unwrap_or_default() } else { String::new() },
        });
    }

    let noted = view.jobs.iter().filter(|job| !job.note.is_empty());
    let notes: Vec<_> = noted.map(|job| format!("{}/{}: {}", job.tenant, job.job, job.note)).collect();
    view.estimated = Some(time::duration(estimated_ms));
    view.note = notes.join("\n");
    view
}

fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

pub(in crate::api) fn batch_kind(batch: &Batch) -> v1::BatchKind {
    match batch.work {
        BatchWork::Backfill(_) => v1::BatchKind::Backfill,
        BatchWork::Repair(_) => v1::BatchKind::Repair,
    }
}

fn batch_state(state: BatchState) -> v1::BatchState {
    match state {
        BatchState::Running => v1::BatchState::Running,
        BatchState::Waiting => v1::BatchState::Waiting,
        BatchState::Paused => v1::BatchState::Paused,
        BatchState::Failed => v1::BatchState::Failed,
        BatchState::Succeeded => v1::BatchState::Succeeded,
        BatchState::Cancelled => v1::BatchState::Cancelled,
    }
}
