//! Computes the set of windows that a repair must rebuild. A dry run shows the plan, and `Repair` executes it.
//!
//! A job's output (its dataset) is divided into time windows, each written by one run. A repair rebuilds the
//! windows that a user selects, and every window that was built from them, directly or indirectly. Repairing
//! one hour of an hourly job thus also rebuilds the day and the month that were computed from that hour.
//!
//! The scope of a repair is the subtree of tenants whose jobs it may run, where `None` means all tenants.
//! Affected windows outside the scope are part of the plan, but are only marked as stale.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use berth_types::command::reply::Rejection;
use berth_types::command::{RepairRequest, WindowSelector};
use berth_types::id::DatasetHandle;
use berth_types::model::{RebuildState, RevisionId, TenantScope, Window};
use berth_types::time::Timestamp;

use super::edges::{count_readers, dependents_of_window, lost_input, revisions_reading, unlinked_inputs};
use crate::State;

const PARALLEL_MAX: u32 = 1_000;
/// Maximum number of windows per repair. They are all written in one log entry.
const WINDOWS_MAX: usize = 50_000;
/// Maximum number of dependency edges to visit while planning a repair.
const EDGES_MAX: usize = 1_000_000;

#[derive(Debug)]
pub struct RepairPlan {
    pub dataset: DatasetHandle,
    /// The range from the first to the last selected window of the dataset.
    pub numbers: Range<u32>,
    /// The windows to rebuild. Each maps to one of its inputs that is also in the plan, or to `None` if the
    /// window was selected explicitly.
    pub windows: BTreeMap<Window, Option<Window>>,
    /// False if the plan omits the windows of tenants outside the repair's scope, because including them
    /// would make it too large.
    pub is_complete: bool,
}

impl RepairPlan {
    /// Plans the repair that `request` describes.
    ///
    /// # Errors
    /// Fails if the request selects no windows that can be rebuilt, or too many.
    pub fn new(state: &State, request: &RepairRequest, now: Timestamp) -> Result<RepairPlan, Rejection> {
        if !(1..=PARALLEL_MAX).contains(&request.max_parallel) {
            return Err(Rejection::Invalid(format!(
                "repair parallelism must be between 1 and {PARALLEL_MAX}"
            )));
        }

        let selected = select_windows(state, &request.windows, request.only_stale, now)?;
        RepairPlan::from_windows(state, selected, request.scope)
    }

    /// Plans a repair of the `selected` windows and everything downstream. They must belong to a single
    /// dataset and be in ascending order.
    pub(crate) fn from_windows(
        state: &State,
        selected: Vec<Window>,
        scope: TenantScope,
    ) -> Result<RepairPlan, Rejection> {
        let (Some(&first), Some(&last)) = (selected.first(), selected.last()) else {
            return Err(Rejection::Invalid(
                "none of the selected windows are stale; run `berth lineage` to list stale windows".into(),
            ));
        };

        // If the plan is too large, restrict it to the tenants in scope. Another tenant's large downstream
        // job must not prevent the data's owner from repairing it.
        let complete = downstream_closure(state, &selected, TenantScope(None));
        let is_complete = complete.is_ok();
        let windows = match complete {
            Ok(windows) => windows,
            Err(_) if scope.0.is_some() => downstream_closure(state, &selected, scope)?,
            Err(rejection) => return Err(rejection),
        };

        Ok(RepairPlan {
            dataset: first.dataset,
            numbers: first.number..last.number + 1,
            windows,
            is_complete,
        })
    }

    /// Returns each time window in the plan, with its initial rebuild state.
    pub fn rebuilds(
        &self,
        state: &State,
        scope: TenantScope,
    ) -> impl Iterator<Item = (Window, RebuildState)> {
        self.windows.keys().map(move |window| {
            // If no job writes any longer to the location that a downstream window reads, the repaired data
            // will not arrive there, and rebuilding the window would only read the old data again.
            let is_lost = window.dataset != self.dataset
                && lost_input(state, *window, |input, _| self.windows.contains_key(&input)).is_some();
            let may_run = state.dataset(window.dataset).job.is_some()
                && is_in_scope(state, scope, window.dataset)
                && !is_lost;
            (*window, if may_run { RebuildState::Waiting } else { RebuildState::LeftStale })
        })
    }
}

/// Returns the selected windows and everything downstream of them that is in scope.
fn downstream_closure(
    state: &State,
    selected: &[Window],
    scope: TenantScope,
) -> Result<BTreeMap<Window, Option<Window>>, Rejection> {
    let mut windows: BTreeMap<_, _> = selected.iter().map(|window| (*window, None)).collect();
    let mut unvisited = selected.to_vec();
    let mut edges = 0;
    let mut readers: BTreeMap<DatasetHandle, Vec<RevisionId>> = BTreeMap::new();

    while let Some(input) = unvisited.pop() {
        let in_scope = readers.entry(input.dataset).or_insert_with(|| {
            let all = revisions_reading(state, input.dataset, RevisionId::FIRST);
            all.filter(|reader| is_in_scope(state, scope, reader.dataset)).collect()
        });
        edges += count_readers(state, input, in_scope) + unlinked_inputs(state, input).count();
        if edges > EDGES_MAX {
            return Err(Rejection::Invalid(format!(
                "the selection affects more than {EDGES_MAX} dependencies between time windows; select a \
            shorter time range"
            )));
        }

        for (window, _) in dependents_of_window(state, input, in_scope) {
            if let Entry::Vacant(entry) = windows.entry(window) {
                entry.insert(Some(input));
                unvisited.push(window);
            }
        }
        check_count(windows.len())?;
    }
    Ok(windows)
}

fn check_count(windows: usize) -> Result<(), Rejection> {
    if windows > WINDOWS_MAX {
        return Err(Rejection::Invalid(format!(
            "the selection affects more than {WINDOWS_MAX} windows; select a shorter time range"
        )));
    }
    Ok(())
}

fn is_in_scope(state: &State, scope: TenantScope, dataset: DatasetHandle) -> bool {
    state.index.quotas.is_within(state.dataset(dataset).tenant, scope.0)
}

/// Looks up a job's dataset by tenant and job name.
pub(super) fn dataset_named(state: &State, tenant: &str, job: &str) -> Result<DatasetHandle, Rejection> {
    let handle = state.tenant_named(tenant).and_then(|tenant| state.job_named(tenant, job));
    let handle =
        handle.ok_or_else(|| Rejection::UnknownJob { tenant: tenant.to_owned(), job: job.to_owned() })?;

    state.dataset_of(handle).ok_or_else(|| {
        Rejection::Invalid(format!("job `{job}` has no dataset; declare `inputs` and `outputs` in its spec"))
    })
}

/// Resolves a window selection, excluding windows that have not ended yet.
pub(crate) fn select_windows(
    state: &State,
    selected: &WindowSelector,
    only_stale: bool,
    now: Timestamp,
) -> Result<Vec<Window>, Rejection> {
    let dataset = dataset_named(state, &selected.tenant, &selected.job)?;
    let grid = state.grid(dataset);
    if state.is_table(dataset) {
        let message = format!("job `{}` has no time windows; leave out `--window`", selected.job);
        let whole = grid.parse(&selected.text).ok_or(Rejection::Invalid(message))?;
        let windows = whole.map(|number| Window { dataset, number });
        return Ok(windows.filter(|window| !only_stale || state.is_stale(*window)).collect());
    }

    let numbers = if only_stale && selected.text.is_empty() {
        Some(super::ALL_WINDOWS)
    } else {
        grid.parse(&selected.text)
    };
    let message = "invalid time window: expected an hour in UTC (2026-03-01T05), a day (2026-03-01), a month \
            (2026-03), or a range (EARLIER..LATER)";
    let numbers = numbers.ok_or_else(|| Rejection::Invalid(message.into()))?;

    if only_stale {
        return Ok(state.stale_in(dataset, numbers).collect());
    }

    let past = numbers.start..numbers.end.min(grid.at(now));
    if past.is_empty() {
        return Err(Rejection::Invalid(format!("window {} has not ended yet", grid.name(&numbers))));
    }
    check_count(past.len())?;
    Ok(past.filter(|number| grid.has(*number)).map(|number| Window { dataset, number }).collect())
}
