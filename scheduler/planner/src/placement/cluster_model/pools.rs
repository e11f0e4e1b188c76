//! The pools within which tenants' shares are measured (`docs/design/placement.md#order`).
//!
//! A pool consists of the connected nodes that have the same configured pool and the same tenant binding. Most
//! clusters have only one. The quota tree then has all usage, and nothing is counted here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::{Party, QuotaTree, State};
use berth_types::id::{AttemptHandle, NodeHandle, TenantHandle};
use berth_types::model::Node;
use berth_types::resources::Resources;

use super::node_set::{NodeSet, Slot};

/// The position of a pool in [`Pools::all`]. It is valid for one pass.
pub(in crate::placement) type PoolId = usize;

/// What identifies a pool across passes.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::placement) struct PoolKey {
    name: String,
    tenants: BTreeSet<String>,
}

#[derive(Debug)]
pub(in crate::placement) struct Pool {
    pub(in crate::placement) key: Arc<PoolKey>,
    pub(in crate::placement) nodes: NodeSet,
    pub(in crate::placement) capacity: Resources,
    /// The sum of each tenant's entries in [`Pools::attempts`].
    used: BTreeMap<TenantHandle, Resources>,
}

/// The pools, maintained incrementally between passes.
#[derive(Debug, Default)]
pub(in crate::placement) struct Pools {
    /// The pools that have nodes, sorted by key.
    all: Vec<Pool>,
    /// The pool of each connected node.
    of_node: Vec<PoolId>,
    /// The attempts that have been counted on each node, with their tenants and requests.
    attempts: BTreeMap<Slot, BTreeMap<AttemptHandle, (TenantHandle, Resources)>>,
    /// The connected nodes whose attempts may have changed since they were counted.
    stale: NodeSet,
}

/// What is in use in one pool during a pass.
#[derive(Default)]
pub(in crate::placement) struct PoolUsage {
    pub(super) total: Resources,
    pub(super) by_party: BTreeMap<Party, Resources>,
}

impl Pools {
    pub(in crate::placement) fn all(&self) -> &[Pool] {
        &self.all
    }

    /// Returns the pool of a connected node.
    pub(in crate::placement) fn of(&self, node: Slot) -> PoolId {
        self.of_node[node]
    }

    /// Returns the pools that have some of these connected nodes.
    pub(in crate::placement) fn containing(&self, mut nodes: NodeSet) -> Vec<PoolId> {
        let mut pools = Vec::new();
        loop {
            let Some(node) = nodes.iter().next() else { return pools };
            pools.push(self.of(node));
            nodes.remove(&self.all[self.of(node)].nodes);
        }
    }

    pub(super) fn add_node(&mut self, slot: Slot, node: &Node) {
        let key = PoolKey { name: node.facts.pool().to_owned(), tenants: node.facts.tenants.clone() };
        let id = self.all.binary_search_by(|pool| (*pool.key).cmp(&key)).unwrap_or_else(|id| {
            let nodes = NodeSet::default();
            self.all.insert(
                id,
                Pool { key: Arc::new(key), nodes, capacity: Resources::NONE, used: BTreeMap::new() },
            );
            self.of_node.iter_mut().filter(|other| **other >= id).for_each(|other| *other += 1);
            id
        });

        self.of_node.resize(self.of_node.len().max(slot + 1), 0);
        self.of_node[slot] = id;
        self.all[id].nodes.set(slot, true);
        self.all[id].capacity.add(&node.capacity);
    }

    pub(super) fn remove_node(&mut self, slot: Slot, node: &Node) {
        let id = self.of(slot);
        let pool = &mut self.all[id];
        pool.nodes.set(slot, false);
        pool.capacity.saturating_sub(&node.capacity);
        for (tenant, request) in self.attempts.remove(&slot).unwrap_or_default().into_values() {
            pool.release(tenant, &request);
        }
        self.stale.set(slot, false);

        if pool.nodes.is_empty() {
            self.all.remove(id);
            self.of_node.iter_mut().filter(|other| **other > id).for_each(|other| *other -= 1);
        }
    }

    /// Notes that the attempts on a connected node may have changed.
    pub(super) fn touch(&mut self, node: Slot) {
        self.stale.set(node, true);
    }

    /// Returns the usage of each pool, or nothing if there is only one. `handles` has the node in each slot.
    pub(super) fn usage(&mut self, state: &State, handles: &[NodeHandle]) -> Vec<PoolUsage> {
        if self.all.len() <= 1 {
            return Vec::new();
        }
        for node in std::mem::take(&mut self.stale).iter() {
            self.count_attempts(state, node, handles[node]);
        }

        let usage = self.all.iter().map(|pool| {
            let mut usage = PoolUsage::default();
            for (tenant, used) in &pool.used {
                usage.change(&state.index().quotas, *tenant, |sum| sum.add(used));
            }
            usage
        });
        usage.collect()
    }

    fn count_attempts(&mut self, state: &State, slot: Slot, node: NodeHandle) {
        let pool = &mut self.all[self.of_node[slot]];
        let counted = self.attempts.entry(slot).or_default();
        let live: BTreeSet<_> = state.index().attempts_on(node).collect();

        for (_, (tenant, request)) in counted.extract_if(.., |attempt, _| !live.contains(attempt)) {
            pool.release(tenant, &request);
        }
        for attempt in live {
            counted.entry(attempt).or_insert_with(|| {
                let tenant = state.tenant_of_step(state.step_of_attempt(attempt));
                let request = &state.class(state.attempt(attempt).class).resources;
                pool.used.entry(tenant).or_default().add(request);
                (tenant, request.clone())
            });
        }
    }
}

impl Pool {
    fn release(&mut self, tenant: TenantHandle, request: &Resources) {
        let used = self.used.entry(tenant).or_default();
        used.saturating_sub(request);
        if used.is_empty() {
            self.used.remove(&tenant);
        }
    }
}

impl PoolUsage {
    /// Applies a change of a tenant's usage to all sums that include it.
    pub(super) fn change(
        &mut self,
        quotas: &QuotaTree,
        tenant: TenantHandle,
        change: impl Fn(&mut Resources),
    ) {
        change(&mut self.total);
        for party in quotas.parties(tenant) {
            change(self.by_party.entry(party).or_default());
        }
    }
}
