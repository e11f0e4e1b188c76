//! Finds all that a repair has to make. A dry run shows the plan, and `apply` carries it out.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use berth_types::command::reply::Refusal;
use berth_types::command::{RepairRequest, Windows};
use berth_types::id::StageHandle;
use berth_types::model::{Reach, RebuildState, Window};
use berth_types::time::Timestamp;

use crate::State;

const PARALLEL_MAX: u32 = 1_000;
/// The most windows of one repair. One entry writes them all.
const WINDOWS_MAX: usize = 50_000;
/// The most edges that one entry looks at for a plan.
const EDGES_MAX: usize = 1_000_000;

#[derive(Debug)]
pub struct RepairPlan {
    pub stage: StageHandle,
    /// From the first to the last window of that stage.
    pub numbers: Range<u32>,
    /// Each window, with an input that is in the plan. Those that the person has named have none.
    pub windows: BTreeMap<Window, Option<Window>>,
    /// False if it leaves out the tenants that the repair cannot reach, because they have too many windows.
    pub is_whole: bool,
}

impl RepairPlan {
    /// # Errors
    /// If the request names no windows that can be made, or too many.
    pub fn new(state: &State, request: &RepairRequest, now: Timestamp) -> Result<RepairPlan, Refusal> {
        if !(1..=PARALLEL_MAX).contains(&request.max_parallel) {
            return Err(Refusal::Invalid(format!("a repair has 1 to {PARALLEL_MAX} runs at a time")));
        }
        RepairPlan::from_windows(
            state,
            state.windows_named(&request.windows, request.only_stale, now)?,
            request.reach,
        )
    }

    /// `named` are windows of one stage, in their order.
    pub(crate) fn from_windows(
        state: &State,
        named: Vec<Window>,
        reach: Reach,
    ) -> Result<RepairPlan, Refusal> {
        let (Some(&first), Some(&last)) = (named.first(), named.last()) else {
            return Err(Refusal::Invalid(
                "none of these windows is stale; `berth lineage` shows which are".into(),
            ));
        };
        // A reader must not keep the owner of the data from repairing it.
        let (windows, is_whole) = match all_on(state, &named, Reach(None)) {
            Err(_) if reach.0.is_some() => (all_on(state, &named, reach)?, false),
            whole => (whole?, true),
        };
        Ok(RepairPlan { stage: first.stage, numbers: first.number..last.number + 1, windows, is_whole })
    }

    /// The state in which each window begins.
    pub fn rebuilds(&self, state: &State, reach: Reach) -> impl Iterator<Item = (Window, RebuildState)> {
        self.windows.keys().map(move |window| {
            let is_lost = window.stage != self.stage
                && state.lost_input(*window, |input, _| self.windows.contains_key(&input)).is_some();
            let may_run =
                state.stage(window.stage).job.is_some() && state.reaches(reach, window.stage) && !is_lost;
            (*window, if may_run { RebuildState::Waiting } else { RebuildState::LeftStale })
        })
    }
}

/// These windows, and all within reach that stand on them.
fn all_on(
    state: &State,
    named: &[Window],
    reach: Reach,
) -> Result<BTreeMap<Window, Option<Window>>, Refusal> {
    let mut windows: BTreeMap<_, _> = named.iter().map(|window| (*window, None)).collect();
    let (mut left, mut edges) = (named.to_vec(), 0);
    while let Some(input) = left.pop() {
        let is_reached = |stage| state.reaches(reach, stage);
        edges += state.count_readers(input, is_reached);
        if edges > EDGES_MAX {
            return Err(Refusal::Invalid(format!(
                "this touches more than {EDGES_MAX} links between windows; choose a shorter time"
            )));
        }
        for (window, _) in state.built_on(input, is_reached) {
            if let Entry::Vacant(entry) = windows.entry(window) {
                entry.insert(Some(input));
                left.push(window);
            }
        }
        check_count(windows.len())?;
    }
    Ok(windows)
}

fn check_count(windows: usize) -> Result<(), Refusal> {
    match windows > WINDOWS_MAX {
        true => Err(Refusal::Invalid(format!(
            "this touches more than {WINDOWS_MAX} windows; choose a shorter time"
        ))),
        false => Ok(()),
    }
}

impl State {
    fn reaches(&self, reach: Reach, stage: StageHandle) -> bool {
        self.index.ledger.is_within(self.stage(stage).tenant, reach.0)
    }

    /// The stage of the job that a person names.
    pub(crate) fn stage_named(&self, tenant: &str, job: &str) -> Result<StageHandle, Refusal> {
        let handle = self.tenant_named(tenant).and_then(|tenant| self.job_named(tenant, job));
        let handle =
            handle.ok_or_else(|| Refusal::UnknownJob { tenant: tenant.to_owned(), job: job.to_owned() })?;
        self.stage_of(handle).ok_or_else(|| {
            Refusal::Invalid(format!("job `{job}` has no windows; declare its `inputs` and `outputs`"))
        })
    }

    /// The windows that a person names, without those that are not over yet.
    pub(crate) fn windows_named(
        &self,
        named: &Windows,
        only_stale: bool,
        now: Timestamp,
    ) -> Result<Vec<Window>, Refusal> {
        let stage = self.stage_named(&named.tenant, &named.job)?;
        let grid = self.grid(stage);
        let numbers =
            if only_stale && named.text.is_empty() { Some(super::ALWAYS) } else { grid.parse(&named.text) };
        let how = "name windows as 2026-03-01T05 (in UTC), 2026-03-01 or 2026-03, or as EARLIER..LATER";
        let numbers = numbers.ok_or_else(|| Refusal::Invalid(how.into()))?;
        if only_stale {
            return Ok(self.stale_in(stage, numbers).collect());
        }
        let past = numbers.start..numbers.end.min(grid.at(now));
        if past.is_empty() {
            return Err(Refusal::Invalid(format!("window {} is not over yet", grid.name(&numbers))));
        }
        check_count(past.len())?;
        Ok(past.filter(|number| grid.has(*number)).map(|number| Window { stage, number }).collect())
    }
}
