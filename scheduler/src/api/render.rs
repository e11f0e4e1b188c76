//! Pure functions that convert state records to messages of the public API.

mod cluster;
mod event;
mod explanation;
mod job;
mod lineage;
mod repair;
mod run;
mod task;

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::resources::Resources;

pub(super) use cluster::{machines, node, notice, pools, tenant, tenant_usage};
pub(super) use event::run_event;
pub(super) use explanation::{plan, why};
pub(super) use job::{backfills, job, next_instants, outcomes};
pub(super) use lineage::{graph, sees_stage, stage};
pub(super) use repair::{planned_repair, repair, repair_in_short};
pub(super) use run::{found_run, run, run_with_steps, step, summary};
pub(super) use task::task;

/// The amounts by the names of the resources.
fn named(state: &State, resources: &Resources) -> BTreeMap<String, u64> {
    resources.iter().map(|(resource, amount)| (state.resource_name(resource).to_owned(), amount)).collect()
}
