//! The nodes that accept tasks, indexed by what they can run.
//!
//! Placement must find a node for each task without examining every node. Each node therefore has a *slot*,
//! its position in the bitsets (`NodeSet`) of this index, and a search takes three steps:
//!
//! 1. `for_class` returns the nodes that could ever run the task's *class*, meaning its resource request,
//!    executor and constraints. The result is cached until a node's record is replaced.
//! 2. `retain_fitting` keeps those with enough free capacity.
//! 3. `best` picks one of them.
//!
//! A placement pass records its tentative decisions directly in the index, with `allocate` and `release`.
//! These mark the node as dirty, as does a change in the cluster. Before the next pass, `refresh` reads the
//! dirty nodes from the replicated state again, which also discards the tentative changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::State;
use berth_types::id::{ClassHandle, NodeHandle, ResourceHandle, TenantHandle};
use berth_types::job_spec::{Constraint, ExecutorKind};
use berth_types::model::{Node, NodeState, Packing};
use berth_types::resources::{CPU, MEMORY, Resources};

use super::capacity::FreeCapacity;
use super::node_set::{Candidates, NodeSet, Slot};
use super::pools::{PoolUsage, Pools};

/// The maximum number of cached node sets of each kind. Beyond it, the caches are rebuilt on demand.
const SETS_MAX: usize = 20_000;

/// An index of the nodes by free capacity and eligibility. It is maintained incrementally between passes.
#[derive(Debug, Default)]
pub(in crate::placement) struct Hosts {
    /// The node handles in sorted order. A node's slot is its position in this list.
    handles: Vec<NodeHandle>,
    /// The record of the node in each slot, or `None` if the node is lost or removed.
    records: Vec<Option<Arc<Node>>>,
    /// The total capacity of the connected nodes.
    total: Resources,
    free_capacity: BTreeMap<ResourceHandle, FreeCapacity>,
    /// The capacity that would be free if the nodes were empty.
    when_empty: BTreeMap<ResourceHandle, FreeCapacity>,
    /// The nodes that accept new tasks.
    schedulable: NodeSet,
    /// The nodes in pools with the `spread` strategy.
    spreading: NodeSet,
    /// The autoscaled instances that run nothing but `per_node` services, and could therefore be released.
    idle_instances: NodeSet,
    /// The nodes on which some tenant is over its disk quota.
    over_disk_quota: BTreeSet<Slot>,
    /// The nodes that are bound to some tenants.
    tenant_bound: BTreeSet<Slot>,
    /// The nodes that cannot isolate tenants. It includes lost ones, whose files may be in a shared directory.
    single_tenant: BTreeSet<NodeHandle>,
    with_requirement: BTreeMap<Requirement, NodeSet>,
    /// The schedulable nodes that meet all requirements of a class.
    for_class: BTreeMap<ClassHandle, NodeSet>,
    /// A cache of the request classes that fit on no node. It is cleared when a node changes or gains free
    /// capacity.
    unfit_classes: BTreeSet<ClassHandle>,
    /// For each attribute, the nodes grouped by value.
    by_value: BTreeMap<String, Arc<Vec<(String, NodeSet)>>>,
    pools: Pools,
    /// Nodes to refresh before the next pass.
    dirty: BTreeSet<NodeHandle>,
    cpu: Option<ResourceHandle>,
    memory: Option<ResourceHandle>,
}

/// A requirement on a node other than capacity.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Requirement {
    Executor(ExecutorKind),
    Meets(Constraint),
    SharedDir(String),
    /// The node is open to a tenant. The list has the names of that tenant and its ancestors.
    Admits(Vec<String>),
}

impl Requirement {
    fn is_met_by(&self, node: &Node) -> bool {
        match self {
            Requirement::Executor(kind) => node.facts.executors.get(kind).is_some_and(|offer| offer.ready),
            Requirement::Meets(constraint) => constraint.matches(&node.name, &node.facts.attributes),
            Requirement::SharedDir(name) => node.facts.shared.as_ref() == Some(name),
            Requirement::Admits(path) => node.facts.admits_tenant(path.iter().map(String::as_str)),
        }
    }
}

impl Hosts {
    pub(in crate::placement) fn of(state: &State) -> Hosts {
        let mut hosts = Hosts {
            dirty: state.tables().nodes().iter().map(|(handle, _)| handle).collect(),
            ..Hosts::default()
        };
        hosts.refresh(state);
        hosts
    }

    /// Marks a node to be refreshed from the state before the next pass.
    pub(in crate::placement) fn touch(&mut self, node: NodeHandle) {
        self.dirty.insert(node);
    }

    /// Refreshes all marked nodes from the state.
    pub(in crate::placement) fn refresh(&mut self, state: &State) {
        [self.cpu, self.memory] = [CPU, MEMORY].map(|name| state.index().resources().get(name).copied());

        // Only a rebuild frees the slots of removed nodes, and the cached sets that nothing uses anymore.
        let cache_sizes = [self.with_requirement.len(), self.for_class.len(), self.by_value.len()];
        let is_sparse = self.handles.len() > 2 * state.tables().nodes().len();
        let mut needs_rebuild = is_sparse || cache_sizes.iter().any(|sets| *sets > SETS_MAX);

        for handle in std::mem::take(&mut self.dirty) {
            // A new node can only be appended. Inserting one would shift other slots, so that needs a rebuild.
            if self.handles.last().is_none_or(|last| *last < handle) {
                self.handles.push(handle);
                self.records.push(None);
            }
            match self.slot(handle) {
                Some(slot) => self.refresh_node(state, slot),
                None => needs_rebuild |= state.tables().nodes().get(handle).is_some(),
            }
        }

        if needs_rebuild {
            *self = Hosts::of(state);
        }
    }

    /// Updates one node's entries from the state.
    fn refresh_node(&mut self, state: &State, slot: Slot) {
        let handle = self.handles[slot];
        let record = state.tables().nodes().get(handle);
        if record.is_some_and(|node| node.facts.occupant().is_some()) {
            self.single_tenant.insert(handle);
        } else {
            self.single_tenant.remove(&handle);
        }

        let node = record.filter(|node| node.state == NodeState::Ready);
        // A node's reported inventory cannot change unless its epoch changes too.
        let version = |node: &Arc<Node>| (node.epoch, node.unschedulable_reason());
        if node.map(version) != self.records[slot].as_ref().map(version) {
            self.replace(state, slot, node);
        }

        if node.is_some() {
            self.pools.touch(slot);
        }

        let is_idle_instance = node.is_some_and(|node| state.tables().instances().get(&node.name).is_some())
            && state.index().attempts_on(handle).all(|attempt| state.is_per_node(attempt));
        self.idle_instances.set(slot, is_idle_instance);

        let used = state.index().used_on(handle);
        for (resource, capacity_index) in &mut self.free_capacity {
            let capacity = node.map_or(0, |node| node.capacity.get(*resource));
            let free = i128::from(capacity) - i128::from(used.get(*resource));
            if free > capacity_index.free(slot) {
                self.unfit_classes.clear();
            }
            capacity_index.set(slot, free);
        }
    }

    /// Replaces a node's record and all that is derived from it. `node` is `None` if it is lost or removed.
    fn replace(&mut self, state: &State, slot: Slot, node: Option<&Arc<Node>>) {
        if let Some(before) = std::mem::replace(&mut self.records[slot], node.cloned()) {
            self.total.saturating_sub(&before.capacity);
            self.pools.remove_node(slot, &before);
        }

        self.over_disk_quota.remove(&slot);
        self.tenant_bound.remove(&slot);
        if let Some(node) = node {
            self.total.add(&node.capacity);
            self.pools.add_node(slot, node);
            for (resource, _) in node.capacity.iter() {
                self.free_capacity.entry(resource).or_default();
                self.when_empty.entry(resource).or_default();
            }
            for (resource, capacity_index) in &mut self.when_empty {
                capacity_index.set(slot, node.capacity.get(*resource).into());
            }

            self.spreading.set(slot, state.packing_of(node) == Packing::Spread);
            if !node.facts.over_disk_quota.is_empty() {
                self.over_disk_quota.insert(slot);
            }
            if !node.facts.tenants.is_empty() {
                self.tenant_bound.insert(slot);
            }
        }

        self.schedulable.set(slot, node.is_some_and(|node| node.unschedulable_reason().is_none()));
        for (requirement, nodes) in &mut self.with_requirement {
            nodes.set(slot, node.is_some_and(|node| requirement.is_met_by(node)));
        }

        self.for_class.clear();
        self.unfit_classes.clear();
        self.by_value.clear();
    }

    pub(in crate::placement) fn slot(&self, node: NodeHandle) -> Option<Slot> {
        self.handles.binary_search(&node).ok()
    }

    pub(in crate::placement) fn handle(&self, slot: Slot) -> NodeHandle {
        self.handles[slot]
    }

    /// Returns the record of a node. The node must be connected, as all nodes in this index's sets are.
    pub(in crate::placement) fn node(&self, slot: Slot) -> &Node {
        self.records[slot].as_ref().expect("nodes in a set are connected")
    }

    pub(in crate::placement) fn total(&self) -> &Resources {
        &self.total
    }

    pub(in crate::placement) fn pools(&self) -> &Pools {
        &self.pools
    }

    /// See [`Pools::usage`].
    pub(super) fn pool_usage(&mut self, state: &State) -> Vec<PoolUsage> {
        self.pools.usage(state, &self.handles)
    }

    pub(in crate::placement) fn is_schedulable(&self, node: Slot) -> bool {
        self.schedulable.contains(node)
    }

    pub(in crate::placement) fn connected(&self) -> impl Iterator<Item = Slot> {
        connected(&self.records).map(|(slot, _)| slot)
    }

    pub(super) fn over_disk_quota(&self) -> impl Iterator<Item = Slot> {
        self.over_disk_quota.iter().copied()
    }

    pub(super) fn single_tenant(&self) -> &BTreeSet<NodeHandle> {
        &self.single_tenant
    }

    /// Removes the nodes that an operator has dedicated to other tenants.
    pub(in crate::placement) fn retain_admitting(
        &mut self,
        nodes: &mut NodeSet,
        state: &State,
        tenant: TenantHandle,
    ) {
        if !self.tenant_bound.is_empty() {
            let path = state.tenant_path(tenant).map(str::to_owned).collect();
            nodes.intersect(self.with_requirement(Requirement::Admits(path)));
        }
    }

    pub(super) fn with_requirement(&mut self, requirement: Requirement) -> &NodeSet {
        if !self.with_requirement.contains_key(&requirement) {
            let nodes = match &requirement {
                Requirement::Meets(constraint) => self.meeting(constraint),
                Requirement::Executor(_) | Requirement::SharedDir(_) | Requirement::Admits(_) => {
                    connected(&self.records)
                        .filter(|(_, node)| requirement.is_met_by(node))
                        .map(|(slot, _)| slot)
                        .collect()
                }
            };
            self.with_requirement.insert(requirement.clone(), nodes);
        }
        &self.with_requirement[&requirement]
    }

    /// Returns the nodes that satisfy a constraint. The constraint is evaluated once per distinct attribute
    /// value, since many nodes share a value.
    fn meeting(&mut self, constraint: &Constraint) -> NodeSet {
        // Start as if no node had the attribute, and then correct the nodes whose value gives the other answer.
        let accepts_absent = constraint.accepts(None);
        let mut nodes = if accepts_absent { self.connected().collect() } else { NodeSet::default() };

        for (value, with_value) in self.by_value(&constraint.attribute).iter() {
            let accepts = constraint.accepts(Some(value));
            if accepts != accepts_absent {
                for node in with_value.iter() {
                    nodes.set(node, accepts);
                }
            }
        }
        nodes
    }

    /// Returns the nodes that are eligible for a class and large enough for it, ignoring free capacity.
    pub(in crate::placement) fn for_class(&mut self, state: &State, handle: ClassHandle) -> NodeSet {
        if let Some(nodes) = self.for_class.get(&handle) {
            return nodes.clone();
        }

        let mut nodes = self.meeting_class(state, handle, self.schedulable.clone());
        for (resource, amount) in state.class(handle).resources.iter() {
            self.when_empty
                .get(&resource)
                .unwrap_or(&FreeCapacity::default())
                .retain_fitting(&mut nodes, amount);
        }

        self.for_class.insert(handle, nodes.clone());
        nodes
    }

    /// Returns true if a class is known to have eligible nodes, whatever its tenant.
    pub(super) fn is_open_to_all(&self, class: ClassHandle) -> bool {
        self.tenant_bound.is_empty()
            && self.single_tenant.is_empty()
            && self.for_class.get(&class).is_some_and(|nodes| nodes.iter().next().is_some())
    }

    /// Returns those of the nodes that meet all requirements of a class.
    pub(super) fn meeting_class(
        &mut self,
        state: &State,
        handle: ClassHandle,
        mut nodes: NodeSet,
    ) -> NodeSet {
        let class = state.class(handle);
        for constraint in class.constraints.iter() {
            nodes.intersect(self.with_requirement(Requirement::Meets(constraint.clone())));
        }
        nodes.intersect(self.with_requirement(Requirement::Executor(class.executor)));
        nodes
    }

    /// Returns an attribute's values in ascending order, each with its nodes.
    pub(super) fn by_value(&mut self, attribute: &str) -> Arc<Vec<(String, NodeSet)>> {
        Arc::clone(self.by_value.entry(attribute.to_owned()).or_insert_with(|| {
            let mut values: BTreeMap<String, NodeSet> = BTreeMap::new();
            for (slot, node) in connected(&self.records) {
                if let Some(value) = Constraint::value_of(attribute, &node.name, &node.facts.attributes) {
                    values.entry(value.to_owned()).or_default().set(slot, true);
                }
            }
            Arc::new(values.into_iter().collect())
        }))
    }

    /// Returns the free amount of a resource, which is negative if the node is overcommitted.
    pub(in crate::placement) fn free(&self, node: Slot, resource: ResourceHandle) -> i128 {
        self.free_capacity.get(&resource).map_or(0, |capacity_index| capacity_index.free(node))
    }

    /// Allocates resources on a node until the next refresh. The node may become overcommitted.
    pub(in crate::placement) fn allocate(&mut self, node: Slot, amounts: &Resources) {
        self.adjust_free(node, amounts, -1);
    }

    /// Releases resources on a node until the next refresh.
    pub(in crate::placement) fn release(&mut self, node: Slot, amounts: &Resources) {
        self.unfit_classes.clear();
        self.adjust_free(node, amounts, 1);
    }

    /// Adds `amounts` to the free capacity of a node if `sign` is 1, and subtracts them if it is -1.
    fn adjust_free(&mut self, node: Slot, amounts: &Resources, sign: i128) {
        self.dirty.insert(self.handles[node]);
        for (resource, amount) in amounts.iter() {
            let capacity_index = self.free_capacity.entry(resource).or_default();
            capacity_index.set(node, capacity_index.free(node) + sign * i128::from(amount));
        }
    }

    pub(in crate::placement) fn fits(&self, node: Slot, request: &Resources) -> bool {
        request.iter().all(|(resource, amount)| self.free(node, resource) >= amount.into())
    }

    /// Retains the nodes on which the request fits.
    pub(in crate::placement) fn retain_fitting(&self, nodes: &mut NodeSet, request: &Resources) {
        for (resource, amount) in request.iter() {
            self.free_capacity
                .get(&resource)
                .unwrap_or(&FreeCapacity::default())
                .retain_fitting(nodes, amount);
        }
    }

    /// Returns whether the class is cached as fitting on no node.
    pub(in crate::placement) fn is_known_unfit(&self, class: ClassHandle) -> bool {
        self.unfit_classes.contains(&class)
    }

    /// Checks whether the class fits on any node, and caches the result if it fits on none.
    pub(in crate::placement) fn cache_if_unfit(&mut self, state: &State, class: ClassHandle) {
        let mut nodes = self.for_class(state, class);
        self.retain_fitting(&mut nodes, &state.class(class).resources);
        if nodes.is_empty() {
            self.unfit_classes.insert(class);
        }
    }

    /// Notes that a node has received a task in this pass.
    pub(in crate::placement) fn mark_busy(&mut self, node: Slot) {
        self.idle_instances.set(node, false);
    }

    /// Removes the idle instances unless nothing else remains, so that their pools can shrink.
    pub(super) fn avoid_idle_instances(&self, nodes: &mut NodeSet) {
        nodes.avoid(&self.idle_instances);
    }

    /// Picks the fullest of the given nodes, all of which must have room for the request. Nodes with devices
    /// that it does not need, such as GPUs, are the last choice, and devices are compared before CPU and
    /// memory. If all candidates are in `spread` pools, picks the one with the most free CPU.
    pub(in crate::placement) fn best(&self, mut nodes: NodeSet, request: &Resources) -> Option<Slot> {
        let standard = [self.cpu, self.memory];
        for (resource, capacity_index) in &self.when_empty {
            let is_device = !standard.contains(&Some(*resource));
            if is_device && request.get(*resource) == 0 {
                nodes.avoid(capacity_index.with_any());
            }
        }

        let devices = self.free_capacity.iter().filter(|(resource, _)| !standard.contains(&Some(**resource)));
        let mut standard_indexes =
            standard.iter().filter_map(|resource| self.free_capacity.get_key_value(resource.as_ref()?));
        if nodes.is_subset(&self.spreading) {
            return match standard_indexes.next() {
                Some((_, capacity_index)) => capacity_index.emptiest(nodes),
                None => nodes.iter().next(),
            };
        }

        // Best fit: keep the fullest nodes by one resource after another, and take the lowest slot that
        // remains.
        nodes.remove(&self.spreading);
        let mut choice = Candidates::among(&nodes);
        for (resource, capacity_index) in devices.chain(standard_indexes) {
            capacity_index.retain_fullest(&mut choice, request.get(*resource));
        }
        choice.iter().next()
    }
}

fn connected(records: &[Option<Arc<Node>>]) -> impl Iterator<Item = (Slot, &Node)> {
    records.iter().enumerate().filter_map(|(slot, node)| Some((slot, node.as_deref()?)))
}
