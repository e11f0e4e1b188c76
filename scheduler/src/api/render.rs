//! Turns records of the state into messages of the public API. Pure functions.

mod event;
mod job;
mod lineage;
mod node;
mod notice;
mod pool;
mod repair;
mod run;
mod task;
mod tenant;
mod why;

pub(super) use event::run_event;
pub(super) use job::{backfills, job, next_instants, outcomes};
pub(super) use lineage::{graph, sees_stage, stage};
pub(super) use node::node;
pub(super) use notice::notice;
pub(super) use pool::{machines, pools};
pub(super) use repair::{planned_repair, repair, repair_in_short};
pub(super) use run::{found_run, run, run_with_steps, step, summary};
pub(super) use task::task;
pub(super) use tenant::{tenant, tenant_usage};
pub(super) use why::{plan, why};

use berth_state::State;
use berth_types::resources::Resources;
use std::collections::BTreeMap;

/// The amounts by the names of the resources.
fn named(state: &State, resources: &Resources) -> BTreeMap<String, u64> {
    resources.iter().map(|(resource, amount)| (state.resource_name(resource).to_owned(), amount)).collect()
}
