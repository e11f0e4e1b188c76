//! `ApplyPool`, `DeletePool` and `Scale`: node pools and the lifecycle of their instances.
//!
//! A pool is a named group of nodes. An instance is a machine that an autoscaled pool has requested from its
//! provider, and whose agent registers as a node of the same name. The leader decides when to scale and makes
//! the provider's `add`, `status` and `remove` calls. `Scale` records those decisions and the responses, and
//! ignores any that have become outdated on their way through the log.
//!
//! ```text
//!   Grow ──> Requested ──add──> Starting ──agent registers──> Up
//!                └─────────────────┴──── Release ─────────────┴──> Terminating ──remove returns `off`──> Off
//! ```

use std::mem::discriminant;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{DrainRequest, ProviderCall, ProviderResponse, Scale, UpdateMask};
use berth_types::encoding::{hash, stored};
use berth_types::id::NodeHandle;
use berth_types::model::{
    Instance, InstanceState, NodeBinding, NodeFacts, NodeState, Pool, PoolFailure, PoolFailureCause,
    PoolSpec, Scaling,
};
use berth_types::name::NameKind;
use berth_types::resources::{CPU, MEMORY, RESOURCES_MAX};
use berth_types::time::Timestamp;

use super::came_up_unhealthy;
use crate::State;
use crate::cluster::nodes::disconnect::discard_node;
use crate::cluster::nodes::drain_node;
use crate::cluster::nodes::identity::{forget_identity, revoke_certificate};
use crate::cluster::tables;
use crate::store::Change;

const POOLS_MAX: usize = 100;
/// Maximum encoded size of a pool's autoscaling settings. Keeps the list of all pools small enough for one response.
const SCALING_BYTES_MAX: usize = 8 * 1024;

pub(crate) fn apply_pool(
    cx: &mut Change<'_>,
    update: &PoolSpec,
    mask: &UpdateMask,
) -> Result<Reply, Rejection> {
    let before = cx.state.pool(&update.name).map(|pool| &pool.spec);
    if before.is_none() && cx.state.tables.pools().len() >= POOLS_MAX {
        return Err(Rejection::Full { what: "pools per cluster".into(), limit: POOLS_MAX as u64 });
    }

    check_masked_resources(cx.state, update, mask)?;

    let spec = before.cloned().unwrap_or_else(|| PoolSpec::new(&update.name)).with_update(update, mask);
    let has_max = mask.covers("scaling.max") || before.is_some_and(|pool| pool.scaling.is_some());
    match &spec.scaling {
        Some(scaling) => check_scaling(scaling, has_max)?,
        None => check_no_instances(cx, &spec.name)?,
    }

    let pool = match cx.state.pool(&spec.name) {
        Some(pool) if keeps_instances_alike(&pool.spec, &spec, mask) => {
            Pool { spec, applied: pool.applied, observed: pool.observed.clone(), failure: None }
        }
        Some(_) | None => Pool { spec, applied: cx.now, observed: None, failure: None },
    };
    tables::pools::insert(cx.state, pool.spec.name.clone(), pool);
    cx.emit(StateEvent::PoolApplied);
    Ok(Reply::Done)
}

/// Returns whether new instances will be like the earlier ones after an update, such as one of the pool's size.
fn keeps_instances_alike(before: &PoolSpec, after: &PoolSpec, mask: &UpdateMask) -> bool {
    let (Some(old), Some(new)) = (&before.scaling, &after.scaling) else { return false };

    // Applying a pool as it is tells Berth that its provider, image or join token has been fixed.
    let is_retry = before == after && (mask.is_all() || mask.paths.is_empty());
    !is_retry && old.provider == new.provider && old.shape == new.shape
}

/// Rejects a path that would only clear a resource that nothing has, because it is usually a typo.
fn check_masked_resources(state: &State, update: &PoolSpec, mask: &UpdateMask) -> Result<(), Rejection> {
    let current = state.pool(&update.name).and_then(|pool| pool.spec.scaling.as_ref());

    for name in mask.below("scaling.shape") {
        let is_in_shape =
            update.scaling.iter().chain(current).any(|scaling| scaling.shape.resources.contains_key(name));
        if !is_in_shape && !state.is_known_resource(name) {
            return Err(Rejection::Invalid(format!(
                "pool.scaling.shape.{name}: neither the pool nor any node has this resource; give it an \
                 amount, or correct the path in `update_mask`"
            )));
        }
    }
    Ok(())
}

/// Checks the rules that depend on the settings that an update has kept.
fn check_scaling(scaling: &Scaling, has_max: bool) -> Result<(), Rejection> {
    let invalid = |field: &str, rule: &str| Err(Rejection::Invalid(format!("pool.{field}: {rule}")));
    if !NameKind::Object.is_valid(&scaling.provider) {
        return invalid("scaling.provider", &format!("must be a name with {}", NameKind::Object.rule()));
    }
    if !has_max {
        return invalid("scaling.max", "is required to enable autoscaling");
    }
    if scaling.min > scaling.max {
        return invalid("scaling.min", "must not exceed `max`; lower `min` or raise `max`");
    }

    let resources = &scaling.shape.resources;
    if [CPU, MEMORY].iter().any(|resource| resources.get(*resource).is_none_or(|amount| *amount == 0)) {
        return invalid("scaling.shape", "must include the `cpu` and `memory` of an instance");
    }
    if resources.len() > RESOURCES_MAX {
        return invalid("scaling.shape", &format!("must have at most {RESOURCES_MAX} resources"));
    }
    if stored::encoded_len(scaling) > SCALING_BYTES_MAX {
        return invalid("scaling", &format!("must have at most {SCALING_BYTES_MAX} bytes"));
    }
    Ok(())
}

pub(crate) fn delete_pool(cx: &mut Change<'_>, name: String) -> Result<Reply, Rejection> {
    check_no_instances(cx, &name)?;
    if tables::pools::remove(cx.state, &name).is_none() {
        return Err(Rejection::UnknownPool(name));
    }

    prune_instances(cx, &name, 0);
    cx.emit(StateEvent::PoolApplied);
    Ok(Reply::Done)
}

/// Fails if the pool still has instances, because nothing would terminate them afterward.
fn check_no_instances(cx: &Change<'_>, pool: &str) -> Result<(), Rejection> {
    for (name, instance) in cx.state.pool_instances(pool) {
        if let (InstanceState::Terminating, Some(error)) = (instance.state, &instance.error) {
            return Err(Rejection::InUse(format!(
                "pool `{pool}` cannot terminate instance `{name}`: {error}; fix its provider"
            )));
        }
    }

    match cx.state.pool_size(pool) {
        0 => Ok(()),
        size => Err(Rejection::InUse(format!(
            "pool `{pool}` still has active instances ({size}); run `berth pool apply {pool} \
                 --min 0 --max 0` to remove them"
        ))),
    }
}

/// Number of terminated instances retained per pool.
const TERMINATED_RETAINED: usize = 100;

pub(crate) fn scale(cx: &mut Change<'_>, changes: Vec<Scale>) -> Reply {
    for change in changes {
        match change {
            Scale::Grow { pool, expected: expected_size, count, reason } => {
                grow(cx, &pool, expected_size, count, &reason)
            }
            Scale::Release { instance, reason } => release(cx, &instance, reason),
            Scale::Responded { instance, call, response } => {
                handle_provider_response(cx, &instance, call, response)
            }
        }
    }
    Reply::Done
}

/// Requests up to `count` instances, within the pool's `max`. Does nothing unless the pool has
/// `expected_size`, the size on which the leader based its decision, so a repeated proposal does not grow the
/// pool twice.
fn grow(cx: &mut Change<'_>, pool: &str, expected_size: u32, count: u32, reason: &str) {
    let Some(scaling) = cx.state.pool(pool).and_then(|pool| pool.spec.scaling.as_ref()) else { return };
    if cx.state.pool_size(pool) != expected_size {
        return;
    }

    let instance = Instance {
        pool: pool.to_owned(),
        provider: scaling.provider.clone(),
        state: InstanceState::Requested,
        since: cx.now,
        requested: cx.now,
        registered: None,
        reason: reason.to_owned(),
        error: None,
    };

    let new_size = expected_size.saturating_add(count).min(scaling.max);
    for number in expected_size..new_size {
        // Derive the name from a hash. A counter would reuse names after a restore, or across clusters
        // that share a provider.
        let suffix = hash::checksum(&(cx.now, (cx.entry.index, number))).below(1 << 32);
        let name = format!("{pool}-{suffix:08x}");
        // On a name collision, skip the instance. The leader will request it again.
        if cx.state.instance(&name).is_none() && cx.state.node_named(&name).is_none() {
            tables::instances::insert(cx.state, name, instance.clone());
        }
    }
}

/// Begins to remove an instance, unless its node has the only copy of some files.
fn release(cx: &mut Change<'_>, name: &str, reason: String) {
    let has_files = cx.state.node_named(name).is_some_and(|node| cx.state.has_files(node));
    let Some(instance) = cx.state.instance(name).cloned() else { return };
    if has_files || !instance.state.is_active() {
        return;
    }

    // An instance that never registered within `start_timeout` is a failure of the whole pool, unless another
    // instance has come up since or the pool's settings have changed.
    let has_delivered = has_delivered_since(cx, &instance);
    let now = cx.now;
    tables::pools::update(cx.state, &instance.pool, |pool| {
        let Some(scaling) = &pool.spec.scaling else { return };
        let is_late = now.since(instance.requested) >= scaling.start_timeout;
        let has_current_settings = pool.applied <= instance.requested;
        if instance.state.is_pending() && is_late && !has_delivered && has_current_settings {
            record_failure(pool, &instance, PoolFailureCause::NoNode, now);
        }
    });

    begin_removal(cx, name, reason);
}

/// Returns whether an instance that was requested with this one or later has registered and is not unhealthy. One bad
/// instance is then no failure of the pool.
fn has_delivered_since(cx: &Change<'_>, instance: &Instance) -> bool {
    cx.state.pool_instances(&instance.pool).any(|(name, other)| {
        other.requested >= instance.requested
            && other.registered.is_some()
            && cx.state.node_named(name).is_some()
            && cx.state.instance_problem(name).is_none()
    })
}

/// Records that a pool has not delivered a usable node, and counts consecutive failures of the same kind.
fn record_failure(pool: &mut Pool, instance: &Instance, cause: PoolFailureCause, now: Timestamp) {
    let same_cause = pool.failure.as_ref().filter(|last| discriminant(&last.cause) == discriminant(&cause));
    let repeats = match same_cause {
        // Instances that start together tend to fail together. They count as one failure, so only an instance
        // that was requested after the last failure is a repeat.
        Some(last) if instance.requested <= last.at => return,
        Some(last) => last.repeats.saturating_add(1),
        None => 0,
    };
    pool.failure = Some(PoolFailure { cause, at: now, repeats });
}

fn begin_removal(cx: &mut Change<'_>, name: &str, reason: String) {
    set_instance_state(cx, name, InstanceState::Terminating);
    update_instance(cx, name, |instance| instance.reason = reason);

    if cx.state.node_named(name).is_some_and(|node| cx.state.node(node).drain.is_none()) {
        drain_node(cx, name, Some(DrainRequest { stop_after: None, force: false })).expect("the node exists");
    }
}

fn handle_provider_response(cx: &mut Change<'_>, name: &str, call: ProviderCall, response: ProviderResponse) {
    let Some(Instance { state, pool, .. }) = cx.state.instance(name).cloned() else { return };
    if let ProviderResponse::Failed(reason) = response {
        return update_instance(cx, name, |instance| instance.error = Some(reason));
    }

    // Keep the error of an instance that never registered, because it explains the failure.
    if call == ProviderCall::Add
        || cx.state.instance(name).is_some_and(|instance| instance.registered.is_some())
    {
        update_instance(cx, name, |instance| instance.error = None);
    }

    let is_off = response == ProviderResponse::Off;
    let is_lost = |node| cx.state.node(node).state != NodeState::Ready;
    match call {
        ProviderCall::Add if state == InstanceState::Requested => {
            set_instance_state(cx, name, InstanceState::Starting)
        }
        // Act on an `off` response only if the node is still lost. If the node has since reconnected, the
        // response is outdated.
        ProviderCall::Status if is_off && cx.state.node_named(name).is_some_and(is_lost) => {
            abandon_instance(cx, name);
            let reason = "the node was lost and the provider reported its instance as powered off";
            begin_removal(cx, name, reason.to_owned());
        }
        ProviderCall::Remove if is_off && state == InstanceState::Terminating => {
            abandon_instance(cx, name);
            set_instance_state(cx, name, InstanceState::Off);
            prune_instances(cx, &pool, TERMINATED_RETAINED);
        }
        ProviderCall::Add | ProviderCall::Status | ProviderCall::Remove => {}
    }
}

/// Declares an instance's node dead, so that its tasks are rescheduled immediately, and revokes its
/// certificate.
fn abandon_instance(cx: &mut Change<'_>, name: &str) {
    revoke_certificate(cx, name);
    let Some(node) = cx.state.node_named(name) else { return };
    discard_node(cx, node);
}

/// Updates the pool instance, if there is one, for a node that has just registered.
pub(in crate::cluster) fn on_instance_registered(cx: &mut Change<'_>, node: NodeHandle) {
    let name = cx.state.node(node).name.clone();
    let now = cx.now;
    let Some(instance) = cx.state.instance(&name).cloned() else { return };
    update_instance(cx, &name, |instance| instance.registered = instance.registered.or(Some(now)));

    match instance.state {
        InstanceState::Requested | InstanceState::Starting | InstanceState::Up => {
            set_instance_state(cx, &name, InstanceState::Up);
            update_instance(cx, &name, |instance| instance.error = None);
        }
        InstanceState::Terminating => begin_removal(cx, &name, instance.reason.clone()),
        InstanceState::Off => {
            let reason = "the node registered after the provider reported its instance as powered off";
            begin_removal(cx, &name, reason.to_owned());
        }
    }

    observe_node(cx, node, &instance);
}

/// Records what a node shows about its pool's settings. `instance` is its record from before it registered.
fn observe_node(cx: &mut Change<'_>, node: NodeHandle, instance: &Instance) {
    let now = cx.now;
    let facts = NodeFacts::clone(&cx.state.node(node).facts);
    let is_healthy = facts.unhealthy.is_none();
    let fails_pool = !is_healthy && !has_delivered_since(cx, instance);
    tables::pools::update(cx.state, &instance.pool, |pool| {
        // An instance from before the pool's last change says nothing about its current settings.
        if instance.requested < pool.applied {
            return;
        }

        let mut facts =
            NodeFacts { unhealthy: None, shutting_down: false, over_disk_quota: [].into(), ..facts };
        if instance.registered.is_some() {
            let Some(earlier) = &pool.observed else { return };
            keep_binding(earlier, &mut facts);
        }
        pool.observed = Some(facts);

        // An agent that only reconnects says nothing about new instances, unless it came up unhealthy and has recovered.
        let has_recovered = is_healthy && came_up_unhealthy(pool, instance);
        if instance.registered.is_some() && !has_recovered {
            return;
        }

        let missing = pool.missing();
        if fails_pool {
            record_failure(pool, instance, PoolFailureCause::NoNode, now);
        } else if !missing.is_empty() {
            record_failure(pool, instance, PoolFailureCause::Missing(missing), now);
        } else if is_healthy {
            pool.failure = None;
        }
    });
}

/// Undoes what an operator may have bound to one instance since it first registered. Only the binding with which it
/// joined comes from the pool's join token, and thus applies to other instances.
fn keep_binding(earlier: &NodeFacts, facts: &mut NodeFacts) {
    let bindable = earlier.attributes.iter().filter(|(name, _)| !NodeBinding::is_agent_attribute(name));
    facts.attributes.retain(|name, _| NodeBinding::is_agent_attribute(name));
    facts.attributes.extend(bindable.map(|(name, value)| (name.clone(), value.clone())));
    facts.tenants.clone_from(&earlier.tenants);
}

/// Fails if the node's instance is being removed and may be terminated at any moment.
pub(in crate::cluster) fn check_instance_not_leaving(cx: &Change<'_>, node: &str) -> Result<(), Rejection> {
    let Some(Instance { pool, state: InstanceState::Terminating, .. }) = cx.state.instance(node) else {
        return Ok(());
    };
    Err(Rejection::InUse(format!(
        "pool `{pool}` is removing node `{node}`; run `berth pool apply {pool} --min N` to keep \
             other instances"
    )))
}

/// Deletes the records of a pool's terminated instances, except for the most recent `retained`.
fn prune_instances(cx: &mut Change<'_>, pool: &str, retained: usize) {
    let off = cx.state.pool_instances(pool).filter(|(_, instance)| instance.state == InstanceState::Off);
    let mut off: Vec<_> = off.map(|(name, instance)| (instance.since, name.clone())).collect();
    off.sort_unstable();

    for (_, name) in off.iter().rev().skip(retained) {
        tables::instances::remove(cx.state, name);
        forget_identity(cx, name);
    }
}

fn set_instance_state(cx: &mut Change<'_>, name: &str, state: InstanceState) {
    let now = cx.now;
    update_instance(cx, name, |instance| {
        if instance.state != state {
            instance.state = state;
            instance.since = now;
        }
    });
}

fn update_instance(cx: &mut Change<'_>, name: &str, change: impl FnOnce(&mut Instance)) {
    tables::instances::update(cx.state, &name.to_owned(), change);
}
