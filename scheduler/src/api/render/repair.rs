use std::collections::BTreeSet;
use std::ops::Range;

use berth_proto::v1;
use berth_state::State;
use berth_state::lineage::{RepairPlan, Tally};
use berth_types::command::RepairRequest;
use berth_types::id::StageHandle;
use berth_types::model::{RebuildState, Repair, Window};
use berth_types::time::window::ranges;

use super::lineage::{sees_stage, spans};
use crate::auth::Scope;

pub(in crate::api) fn planned_repair(
    state: &State,
    scope: &Scope,
    request: &RepairRequest,
    plan: &RepairPlan,
) -> v1::RepairView {
    let rebuilds: Vec<_> = plan.rebuilds(state, request.reach).collect();
    let view = v1::RepairView {
        state: "planned".to_owned(),
        max_parallel: request.max_parallel,
        ..counted(state, plan.stage, &plan.numbers, rebuilds.iter().copied())
    };
    with_jobs(state, scope, view, &rebuilds)
}

pub(in crate::api) fn repair(state: &State, scope: &Scope, id: u64, repair: &Repair) -> v1::RepairView {
    with_jobs(state, scope, repair_in_short(state, id, repair), &Vec::from_iter(state.rebuilds(id)))
}

pub(in crate::api) fn repair_in_short(state: &State, id: u64, repair: &Repair) -> v1::RepairView {
    v1::RepairView {
        id,
        state: repair.state.word().to_owned(),
        by: repair.by.clone(),
        created_ms: repair.created.0,
        ended_ms: repair.ended.map(|at| at.0),
        max_parallel: repair.max_parallel,
        ..counted(state, repair.stage, &(repair.from..repair.until), state.rebuilds(id))
    }
}

fn counted(
    state: &State,
    stage: StageHandle,
    numbers: &Range<u32>,
    rebuilds: impl Iterator<Item = (Window, RebuildState)>,
) -> v1::RepairView {
    let mut view = v1::RepairView {
        tenant: state.tenant(state.stage(stage).tenant).name.clone(),
        job: state.stage(stage).name.clone(),
        window: state.grid(stage).name(numbers),
        ..Default::default()
    };
    for (_, rebuild) in rebuilds {
        view.windows += u32::from(rebuild != RebuildState::LeftStale);
        view.rebuilt += u32::from(rebuild == RebuildState::Done);
    }
    view
}

fn with_jobs(
    state: &State,
    scope: &Scope,
    mut view: v1::RepairView,
    rebuilds: &[(Window, RebuildState)],
) -> v1::RepairView {
    let to_make = rebuilds.iter().filter(|(_, rebuild)| !rebuild.is_over());
    let to_make: BTreeSet<Window> = to_make.map(|(window, _)| *window).collect();
    let small = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    for tally in Tally::of(state, rebuilds.iter().copied()) {
        let (stage, windows) = (state.stage(tally.stage), small(tally.windows.len()));
        if !sees_stage(scope, state, tally.stage) {
            view.hidden += windows;
            continue;
        }
        let left_stale = small(tally.count(RebuildState::LeftStale));
        let is_open = view.ended_ms.is_none();
        let note = tally.note(state, Some(view.id).filter(|id| *id > 0), |window| to_make.contains(&window));
        if is_open {
            view.takes_ms = view.takes_ms.saturating_add(tally.takes(state, view.max_parallel).0);
        }
        view.jobs.push(v1::RepairedJob {
            tenant: state.tenant(stage.tenant).name.clone(),
            job: stage.name.clone(),
            spans: spans(state, tally.stage, &ranges(tally.windows.keys().copied())),
            windows,
            rebuilt: small(tally.count(RebuildState::Done)),
            running: small(tally.count(RebuildState::Running)),
            failed: small(tally.count(RebuildState::Failed)),
            left_stale,
            run_takes_ms: stage.cost.takes.0,
            core_ms: stage.cost.core_ms.saturating_mul((windows - left_stale).into()),
            note: note.filter(|_| is_open || left_stale > 0).unwrap_or_default(),
        });
    }
    view
}
