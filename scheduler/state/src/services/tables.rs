//! The tables that only `services` writes, with the indexes and charges that follow from their records.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::id::{
    AttemptHandle, JobHandle, NodeHandle, RunHandle, SessionId, StepHandle, TaskHandle, TenantHandle,
};
use berth_types::kv::{KeySpace, KvEntry, Session};
use berth_types::model::{AttemptHealth, ImagePins, Service, ServiceInstance, TaskCrashes};
use imbl::OrdSet;

use super::discovery::names_in;
use crate::store::{ColdTable, HEALTH_BYTES, INSTANCE_BYTES, Memory, SERVICE_BYTES, tables};

tables! {
    owner: services;

    /// The nodes on which a service's step keeps capacity for tasks that are about to start again, one per task.
    74: kept_capacity: ColdTable<StepHandle, Vec<NodeHandle>> {
        /// The steps that keep capacity on each node.
        index pub(crate) keepers: OrdSet<(NodeHandle, StepHandle)> =
            |&step, nodes| keeper_entries(step, nodes);
    },
    69: services: ColdTable<JobHandle, Service> {
        charge memory = |&job, service, state|
            Some((state.job(job).tenant, SERVICE_BYTES + size_of_val(&service.index_order[..]) as u64));
    },
    /// The unfinished runs of each service, by index and then by age.
    70: service_instances: ColdTable<((JobHandle, u32), RunHandle), ServiceInstance> {
        charge memory = |&((job, _), _), _, state| Some((state.job(job).tenant, INSTANCE_BYTES));
    },
    /// Has a record for every live attempt of a service task.
    71: health: ColdTable<AttemptHandle, AttemptHealth> {
        charge memory =
            |&attempt, _, state| Some((state.tenant_of_step(state.step_of_attempt(attempt)), HEALTH_BYTES));
    },
    /// The digests of the images of each service, by the fingerprint of a release.
    72: release_images: ColdTable<(JobHandle, u128), Arc<ImagePins>> {
        charge memory = |&(job, _), pins, state| Some((state.job(job).tenant, pins.memory()));
    },
    /// Has a record for every service task whose node has reported a crash.
    73: task_crashes: ColdTable<TaskHandle, TaskCrashes> {
        charge memory = |_, crashes| Some((crashes.tenant, HEALTH_BYTES));
    },
    /// The blocks of virtual IP addresses of each service, by its name.
    75: address_blocks: ColdTable<(TenantHandle, String), Vec<u16>> {
        index pub(crate) taken_blocks: OrdSet<(TenantHandle, u16)> =
            |&(tenant, _), blocks| Vec::from_iter(blocks.iter().map(|block| (tenant, *block)));
        charge service_names = |&(tenant, _), blocks| Some((tenant, names_in(blocks)));
    },
    76: key_spaces: ColdTable<JobHandle, KeySpace> {
        charge memory = |&job, space, state| Some((state.job(job).tenant, space.bytes));
    },
    /// The keys of each service.
    77: kv: ColdTable<(JobHandle, String), KvEntry>,
    /// The sessions of each service's instances.
    78: sessions: ColdTable<(JobHandle, SessionId), Session>,
}

/// Keeps the order of `nodes`, so that appending a node leaves the other entries alone.
fn keeper_entries(step: StepHandle, nodes: &[NodeHandle]) -> Vec<(NodeHandle, StepHandle)> {
    let mut seen = BTreeSet::new();
    nodes.iter().filter(|node| seen.insert(**node)).map(|node| (*node, step)).collect()
}
