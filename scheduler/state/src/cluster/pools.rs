//! Queries over pools and their instances.
//!
//! A pool is a named group of nodes. An autoscaled pool asks a provider, such as a cloud, for machines. Each
//! requested machine is an instance, whose agent later registers as a node of the same name. A pool has a
//! `failure` from the time that it fails to deliver a usable node until it next delivers one.

pub(super) mod commands;

use berth_types::id::NodeHandle;
use berth_types::model::{FileLocation, Instance, InstanceState, Node, Packing, Pool, PoolFailureCause};

use super::tables;
use crate::State;

impl State {
    pub fn pool(&self, name: &str) -> Option<&Pool> {
        self.tables.pools().get(&name.to_owned())
    }

    /// Returns the packing strategy of a node's pool.
    pub fn packing_of(&self, node: &Node) -> Packing {
        self.pool(node.facts.pool()).map(|pool| pool.spec.packing).unwrap_or_default()
    }

    pub fn instance(&self, name: &str) -> Option<&Instance> {
        self.tables.instances().get(&name.to_owned())
    }

    /// Returns a pool's instances by name, including recently terminated ones.
    pub fn pool_instances<'a>(&'a self, pool: &'a str) -> impl Iterator<Item = (&'a String, &'a Instance)> {
        // Instance names start with the pool name, so a range scan finds them. The scan for the pool `gpu`
        // also finds the instances of `gpu-large`, which the filter removes.
        let from_here = self.tables.instances().range(pool.to_owned()..);
        from_here
            .take_while(move |(name, _)| name.starts_with(pool))
            .filter(move |(_, instance)| instance.pool == pool)
    }

    /// Counts a pool's instances whose state matches `include`.
    pub fn count_instances(&self, pool: &str, include: impl Fn(InstanceState) -> bool) -> u32 {
        self.pool_instances(pool).map(|(_, instance)| u32::from(include(instance.state))).sum()
    }

    /// Returns the number of instances that count toward a pool's `max`.
    pub fn pool_size(&self, pool: &str) -> u32 {
        self.count_instances(pool, |state| state != InstanceState::Off)
    }

    /// Returns the error that the pool's provider reported for an instance that has not come up yet, if any.
    pub fn provider_error<'a>(&'a self, pool: &'a str) -> Option<&'a str> {
        let mut pending = self.pool_instances(pool).filter(|(_, instance)| instance.state.is_pending());
        pending.find_map(|(_, instance)| instance.error.as_deref())
    }

    /// Returns why an instance's node is unhealthy, if it is.
    fn instance_problem(&self, name: &str) -> Option<&str> {
        self.node(self.node_named(name)?).facts.unhealthy.as_deref()
    }

    /// Explains why a pool delivers no nodes, if its provider is failing or its latest instance never registered as healthy.
    pub fn scale_up_error(&self, pool: &str) -> Option<String> {
        if let Some(error) = self.provider_error(pool) {
            return Some(error.to_owned());
        }
        let record = self.pool(pool)?;
        if record.failure.as_ref()?.cause != PoolFailureCause::NoNode {
            return None;
        }

        let unhealthy = self.pool_instances(pool).find(|(_, instance)| came_up_unhealthy(record, instance));
        if let Some((name, _)) = unhealthy {
            let cause = self.instance_problem(name).map(|text| format!(": {text}")).unwrap_or_default();
            return Some(format!("instance {name} came up unhealthy{cause}"));
        }

        let instances = self.pool_instances(pool).map(|(_, instance)| instance);
        let failed =
            instances.filter(|instance| instance.registered.is_none() && !instance.state.is_pending());
        let error =
            failed.max_by_key(|instance| instance.requested).and_then(|instance| instance.error.as_deref());
        Some(
            error
                .unwrap_or("a new instance did not register in time; its join token may have expired")
                .to_owned(),
        )
    }

    /// Returns true if the node has the only copy of a volume or of an active run's files.
    pub fn has_files(&self, node: NodeHandle) -> bool {
        self.index.runs_on(node).next().is_some()
            || self.tables.unknown_volumes().get(&node).is_some_and(|dirs| !dirs.is_empty())
            || self.tables.volumes().iter().any(|(_, volume)| volume.files == FileLocation::Node(node))
    }
}

/// Returns whether an instance was unhealthy when it registered, as far as its pool's current failure shows.
///
/// This is inferred rather than stored. A healthy instance with the pool's current settings ends a `NoNode`
/// failure by registering. If the failure has outlasted the registration, the instance was unhealthy.
fn came_up_unhealthy(pool: &Pool, instance: &Instance) -> bool {
    let Some(failure) = &pool.failure else { return false };
    failure.cause == PoolFailureCause::NoNode
        && instance.requested >= pool.applied
        && instance.registered >= Some(failure.at)
}

pub(crate) fn set_packing(state: &mut State, pool: &str, packing: Packing) {
    tables::pools::update(state, &pool.to_owned(), |pool| pool.spec.packing = packing);
}
