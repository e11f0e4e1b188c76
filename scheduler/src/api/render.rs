//! Pure functions that convert state records to messages of the public API.

mod batch;
mod cluster;
mod control;
mod event;
mod explanation;
mod image;
mod job;
mod lineage;
mod run;
mod run_values;
mod service;
mod task;

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::resources::Resources;

pub(super) use batch::{batch, batch_kind, batch_summary, latest_batches, planned_backfill, planned_repair};
pub(super) use cluster::{instances, node, notification, pools, tenant, tenant_with_shares};
pub(super) use event::run_event;
pub(super) use explanation::{plan, why};
pub(super) use job::{job, next_scheduled_times, outcomes};
pub(super) use lineage::{can_see_dataset, dataset, graph};
pub(super) use run::{found_run, known_size, run, run_with_steps, step, step_state, summary};
pub(super) use run_values::retry_advice;
pub(super) use service::ServiceSnapshot;
pub(super) use task::{task, with_value};

/// Converts resource amounts to a map keyed by resource name.
fn named_resources(state: &State, resources: &Resources) -> BTreeMap<String, u64> {
    resources.iter().map(|(resource, amount)| (state.resource_name(resource).to_owned(), amount)).collect()
}
