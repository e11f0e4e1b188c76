//! API messages for pools, nodes, tenants and notifications.

use std::collections::BTreeMap;

use berth_proto::convert::tenant::policy_to_proto;
use berth_proto::convert::{self, ProtoEnum, facts, notify};
use berth_proto::{time, v1};
use berth_state::State;
use berth_state::shares::SharedResource;
use berth_tls::Fingerprint;
use berth_types::id::{NodeHandle, NotificationHandle, TenantHandle};
use berth_types::model::NotificationEvent;
use berth_types::model::{
    InstanceState, NodeState, Notification, NotificationState, Packing, Pool, PoolSpec,
};
use berth_types::resources::NamedResources;

use super::named_resources;
use crate::api::jobs::list::jobs_of;

/// Renders all pools that have settings or nodes. The pools' instances are omitted.
pub(in crate::api) fn pools(state: &State) -> BTreeMap<&str, v1::PoolView> {
    let applied = state.tables().pools().iter().map(|(name, _)| (name.as_str(), without_nodes(state, name)));
    let mut pools: BTreeMap<_, _> = applied.collect();

    for handle in state.index().nodes().values() {
        let facts = &state.node(*handle).facts;
        let pool = pools.entry(facts.pool()).or_insert_with(|| without_nodes(state, facts.pool()));
        pool.nodes += 1;
        add(&mut pool.capacity, facts.capacity.clone());
        add(&mut pool.used, named_resources(state, state.index().used_on(*handle)));
    }
    pools
}

/// Renders a pool's instances, oldest first.
pub(in crate::api) fn instances(state: &State, pool: &str) -> Vec<v1::InstanceView> {
    let instances = state.pool_instances(pool).map(|(name, instance)| v1::InstanceView {
        name: name.clone(),
        state: instance.state.to_proto(),
        since: Some(time::timestamp(instance.since.0)),
        requested_at: Some(time::timestamp(instance.requested.0)),
        registered_at: instance.registered.map(|registered| time::timestamp(registered.0)),
        reason: instance.reason.clone(),
        error: instance.error.clone(),
    });

    let mut instances: Vec<_> = instances.collect();
    instances.sort_by_key(|instance| time::timestamp_ms(instance.requested_at));
    instances
}

fn without_nodes(state: &State, name: &str) -> v1::PoolView {
    let default_spec = PoolSpec { name: name.to_owned(), packing: Packing::default(), scaling: None };
    v1::PoolView {
        spec: Some(convert::pool::to_proto(state.pool(name).map_or(&default_spec, |pool| &pool.spec))),
        pending: state.count_instances(name, InstanceState::is_pending),
        up: state.count_instances(name, |state| state == InstanceState::Up),
        terminating: state.count_instances(name, |state| state == InstanceState::Terminating),
        error: state.scale_up_error(name),
        missing: state.pool(name).map(Pool::missing).unwrap_or_default(),
        ..v1::PoolView::default()
    }
}

fn add(sums: &mut NamedResources, amounts: NamedResources) {
    for (name, amount) in amounts {
        let sum = sums.entry(name).or_default();
        *sum = sum.saturating_add(amount);
    }
}

/// Renders a node with its allocations.
pub(in crate::api) fn node(state: &State, handle: NodeHandle) -> v1::NodeView {
    let node = state.node(handle);
    let previous_hosts = state.index().replaced_under(&node.name);
    let (node_state, lost_ms) = match node.state {
        NodeState::Ready => (v1::NodeState::Ready, None),
        NodeState::Lost { at } | NodeState::Replaced { at } => (v1::NodeState::Lost, Some(at.0)),
        NodeState::Dead => (v1::NodeState::Lost, None),
    };

    v1::NodeView {
        name: node.name.clone(),
        state: node_state.into(),
        lost_at: lost_ms.map(time::timestamp),
        drain: node.drain.as_ref().map(|drain| v1::DrainView {
            cordon: drain.cordon,
            awaits_runs: state.drain_awaits_runs(handle),
            by: drain.by.clone(),
            since: Some(time::timestamp(drain.since.0)),
            deadline: drain.deadline.map(|deadline| time::timestamp(deadline.0)),
        }),
        epoch: node.epoch.0,
        // Nodes are visible to all tenants, so omit details about other tenants' volumes.
        facts: Some(v1::NodeFacts { over_disk_quota: BTreeMap::new(), ..facts::to_proto(&node.facts) }),
        used: named_resources(state, state.index().used_on(handle)),
        attempts: state.index().attempts_on(handle).count() as u64,
        runs: state.runs_held_by(handle).count() as u64,
        unhealthy: node.unhealthy.as_ref().map(|unhealthy| v1::UnhealthyView {
            text: unhealthy.text.clone(),
            since: Some(time::timestamp(unhealthy.since.0)),
        }),
        over_quota_tenants: node.facts.over_disk_quota.len() as u64,
        previous_host_attempts: previous_hosts
            .map(|host| state.index().attempts_on(host).count() as u64)
            .sum(),
        binding: state.binding(&node.name).map(convert::binding::to_proto),
        certificate: state.identity(&node.name).and_then(|identity| {
            identity.certificate.map(|certificate| v1::CertificateView {
                expires_at: Some(time::timestamp(certificate.expires.0)),
                revoked: identity.revoked,
                ca_fingerprint: Fingerprint(certificate.authority).to_string(),
            })
        }),
    }
}

/// Renders a tenant with its current usage.
pub(in crate::api) fn tenant(state: &State, handle: TenantHandle) -> v1::TenantView {
    let tenant = state.tenant(handle);
    let jobs = || jobs_of(state, handle, "");
    v1::TenantView {
        id: tenant.id.to_string(),
        name: tenant.name.clone(),
        weight: tenant.weight_milli() as f64 / 1000.0,
        limit: tenant.limit.iter().map(|(name, amount)| (name.clone(), *amount)).collect(),
        used: named_resources(state, state.index().used_by(handle)),
        placements: tenant.grants,
        jobs: jobs().count() as u64,
        active_runs: jobs()
            .filter(|job| state.service(*job).is_none())
            .flat_map(|job| state.index().active_runs_of(job))
            .count() as u64,
        parent: tenant.parent.map(|parent| state.tenant(parent).name.clone()).unwrap_or_default(),
        policy: Some(policy_to_proto(&tenant.policy)),
        running: state.index().quotas.account(handle).tree.running,
        queued: state.queued_in_subtree(handle),
        shares: Vec::new(),
        notify: notify::to_proto(&tenant.notify),
    }
}

/// Renders a tenant with its current usage and its shares.
pub(in crate::api) fn tenant_with_shares(state: &State, handle: TenantHandle) -> v1::TenantView {
    let shares = SharedResource::ALL.map(|resource| {
        let share = state.share(handle, resource);
        v1::ShareView {
            resource: shared_resource(resource).into(),
            held: share.held,
            limit: share.limit(),
            is_bytes: resource.is_bytes(),
        }
    });
    v1::TenantView { shares: shares.into(), ..tenant(state, handle) }
}

/// Renders a notification with its delivery status.
pub(in crate::api) fn notification(
    handle: NotificationHandle,
    notification: &Notification,
) -> v1::NotificationView {
    let (state, at) = match notification.state {
        NotificationState::Waiting { at } => (v1::NotificationState::Waiting, at),
        NotificationState::Delivered { at } => (v1::NotificationState::Delivered, at),
        NotificationState::Abandoned { at } => (v1::NotificationState::Abandoned, at),
    };
    let task = match &notification.event {
        NotificationEvent::Message { name, .. } => name.clone(),
        _ => String::new(),
    };
    v1::NotificationView {
        id: handle.into(),
        channel: notification.channel.clone(),
        trigger: notification.event.trigger().map(ProtoEnum::to_proto),
        tenant: notification.tenant.clone(),
        job: notification.job.clone(),
        run: notification.event.run().map(|run| run.to_string()).unwrap_or_default(),
        created_at: Some(time::timestamp(notification.created.0)),
        state: state.into(),
        time: Some(time::timestamp(at.0)),
        attempts: notification.attempts,
        error: notification.error.clone(),
        task,
        to: notification.to.clone(),
    }
}

fn shared_resource(resource: SharedResource) -> v1::SharedResource {
    match resource {
        SharedResource::Memory => v1::SharedResource::StateMemory,
        SharedResource::Classes => v1::SharedResource::RequestClasses,
        SharedResource::Secrets => v1::SharedResource::Secrets,
        SharedResource::Tokens => v1::SharedResource::Tokens,
        SharedResource::Volumes => v1::SharedResource::Volumes,
        SharedResource::Blobs => v1::SharedResource::BlobSpace,
        SharedResource::Names => v1::SharedResource::ServiceNames,
        SharedResource::Tenants => v1::SharedResource::Tenants,
    }
}
