//! The nodes that accept tasks, indexed by what they can run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::State;
use berth_types::id::{ClassHandle, NodeHandle, ResourceHandle};
use berth_types::job_spec::{Constraint, ExecutorKind};
use berth_types::model::{Node, NodeState, Packing};
use berth_types::resources::{CPU, MEMORY, Resources};

use super::capacity::Room;
use super::node_set::{Choice, NodeSet, Slot};

/// The most sets that are kept of one kind. Above it, they are made again when they are needed.
const SETS_MAX: usize = 20_000;

/// The nodes, what they have free, and which classes they suit. It is kept between passes.
#[derive(Debug, Default)]
pub(in crate::placement) struct Hosts {
    /// In ascending order. The slot of a node is its position here.
    handles: Vec<NodeHandle>,
    /// `None` for a node that is lost or removed.
    records: Vec<Option<Arc<Node>>>,
    /// What the nodes offer together.
    total: Resources,
    rooms: BTreeMap<ResourceHandle, Room>,
    /// The nodes that take work.
    open: NodeSet,
    /// The nodes of pools that spread their tasks.
    spreading: NodeSet,
    /// The nodes on which some tenant is over its disk budget.
    over_budget: BTreeSet<Slot>,
    with_need: BTreeMap<Need, NodeSet>,
    /// The open nodes that meet all needs of a class.
    for_class: BTreeMap<ClassHandle, NodeSet>,
    /// Classes for which no node has room. That holds until a node changes or gets more room.
    without_room: BTreeSet<ClassHandle>,
    /// For an attribute, the nodes with each of its values.
    by_value: BTreeMap<String, Arc<Vec<(String, NodeSet)>>>,
    /// Nodes to read again.
    dirty: BTreeSet<NodeHandle>,
    cpu: Option<ResourceHandle>,
    memory: Option<ResourceHandle>,
}

/// Something that a task needs of its node, other than room.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    Executor(ExecutorKind),
    Meets(Constraint),
    SharedDir(String),
}

impl Need {
    fn is_of(&self, node: &Node) -> bool {
        match self {
            Need::Executor(kind) => node.facts.executors.get(kind).is_some_and(|offer| offer.ready),
            Need::Meets(constraint) => constraint.holds(&node.name, &node.facts.attributes),
            Need::SharedDir(name) => node.facts.shared.as_ref() == Some(name),
        }
    }
}

impl Hosts {
    pub(in crate::placement) fn of(state: &State) -> Hosts {
        let mut hosts = Hosts {
            dirty: state.tables().nodes.iter().map(|(handle, _)| handle).collect(),
            ..Hosts::default()
        };
        hosts.refresh(state);
        hosts
    }

    /// Marks a node, so that it is read again.
    pub(in crate::placement) fn touch(&mut self, node: NodeHandle) {
        self.dirty.insert(node);
    }

    /// Reads all marked nodes again.
    pub(in crate::placement) fn refresh(&mut self, state: &State) {
        [self.cpu, self.memory] = [CPU, MEMORY].map(|name| state.index().resources.get(name).copied());
        let sets = self.with_need.len().max(self.for_class.len()).max(self.by_value.len());
        let mut starts_anew = self.handles.len() > 2 * state.tables().nodes.len() || sets > SETS_MAX;
        for handle in std::mem::take(&mut self.dirty) {
            if self.handles.last().is_none_or(|last| *last < handle) {
                self.handles.push(handle);
                self.records.push(None);
            }
            match self.slot(handle) {
                Some(slot) => self.read(state, slot),
                None => starts_anew |= state.tables().nodes.get(handle).is_some(),
            }
        }
        if starts_anew {
            *self = Hosts::of(state);
        }
    }

    fn read(&mut self, state: &State, slot: Slot) {
        let handle = self.handles[slot];
        let node = state.tables().nodes.get(handle).filter(|node| node.state == NodeState::Ready);
        // The facts of a node change only with its epoch.
        let version = |node: &Arc<Node>| (node.epoch, node.closed());
        if node.map(version) != self.records[slot].as_ref().map(version) {
            self.replace(state, slot, node);
        }
        let used = state.index().used_on(handle);
        for (resource, room) in &mut self.rooms {
            let capacity = node.map_or(0, |node| node.capacity.get(*resource));
            let free = i128::from(capacity) - i128::from(used.get(*resource));
            if free > room.free(slot) {
                self.without_room.clear();
            }
            room.set(slot, free);
        }
    }

    fn replace(&mut self, state: &State, slot: Slot, node: Option<&Arc<Node>>) {
        if let Some(before) = std::mem::replace(&mut self.records[slot], node.cloned()) {
            self.total.saturating_sub(&before.capacity);
        }
        self.over_budget.remove(&slot);
        if let Some(node) = node {
            self.total.add(&node.capacity);
            for (resource, _) in node.capacity.iter() {
                self.rooms.entry(resource).or_default();
            }
            self.spreading.set(slot, state.packing_of(node) == Packing::Spread);
            self.over_budget.extend((!node.facts.over_budget.is_empty()).then_some(slot));
        }
        self.open.set(slot, node.is_some_and(|node| node.closed().is_none()));
        for (wanted, nodes) in &mut self.with_need {
            nodes.set(slot, node.is_some_and(|node| wanted.is_of(node)));
        }
        self.for_class.clear();
        self.without_room.clear();
        self.by_value.clear();
    }

    pub(in crate::placement) fn slot(&self, node: NodeHandle) -> Option<Slot> {
        self.handles.binary_search(&node).ok()
    }

    pub(in crate::placement) fn handle(&self, slot: Slot) -> NodeHandle {
        self.handles[slot]
    }

    /// The record of a node that is in some set.
    pub(in crate::placement) fn node(&self, slot: Slot) -> &Node {
        self.records[slot].as_ref().expect("a node in a set is in contact")
    }

    pub(in crate::placement) fn total(&self) -> &Resources {
        &self.total
    }

    /// What the nodes offer that take work.
    pub(in crate::placement) fn open_total(&self) -> Resources {
        let mut total = Resources::NONE;
        self.open.iter().for_each(|node| total.add(&self.node(node).capacity));
        total
    }

    pub(in crate::placement) fn is_open(&self, node: Slot) -> bool {
        self.open.contains(node)
    }

    pub(in crate::placement) fn in_contact(&self) -> impl Iterator<Item = Slot> {
        in_contact(&self.records).map(|(slot, _)| slot)
    }

    pub(super) fn over_budget(&self) -> impl Iterator<Item = Slot> {
        self.over_budget.iter().copied()
    }

    pub(super) fn with_need(&mut self, wanted: Need) -> &NodeSet {
        if !self.with_need.contains_key(&wanted) {
            let nodes = match &wanted {
                Need::Meets(constraint) => self.meeting(constraint),
                Need::Executor(_) | Need::SharedDir(_) => in_contact(&self.records)
                    .filter(|(_, node)| wanted.is_of(node))
                    .map(|(slot, _)| slot)
                    .collect(),
            };
            self.with_need.insert(wanted.clone(), nodes);
        }
        &self.with_need[&wanted]
    }

    /// Tests each value of the attribute once, because many nodes have the same.
    fn meeting(&mut self, constraint: &Constraint) -> NodeSet {
        let without = constraint.accepts(None);
        let mut nodes: NodeSet = self.in_contact().take_while(|_| without).collect();
        for (value, with_value) in self.by_value(&constraint.attribute).iter() {
            if constraint.accepts(Some(value)) != without {
                with_value.iter().for_each(|node| nodes.set(node, !without));
            }
        }
        nodes
    }

    /// The nodes that take tasks of a class if they have room.
    pub(super) fn for_class(&mut self, state: &State, handle: ClassHandle) -> NodeSet {
        if let Some(nodes) = self.for_class.get(&handle) {
            return nodes.clone();
        }
        let (class, mut nodes) = (state.class(handle), self.open.clone());
        for wanted in
            class.constraints.iter().cloned().map(Need::Meets).chain([Need::Executor(class.executor)])
        {
            nodes.intersect(self.with_need(wanted));
        }
        self.for_class.insert(handle, nodes.clone());
        nodes
    }

    /// The values of an attribute in ascending order, each with its nodes.
    pub(super) fn by_value(&mut self, attribute: &str) -> Arc<Vec<(String, NodeSet)>> {
        Arc::clone(self.by_value.entry(attribute.to_owned()).or_insert_with(|| {
            let mut values: BTreeMap<String, NodeSet> = BTreeMap::new();
            for (slot, node) in in_contact(&self.records) {
                if let Some(value) = Constraint::value_of(attribute, &node.name, &node.facts.attributes) {
                    values.entry(value.to_owned()).or_default().set(slot, true);
                }
            }
            Arc::new(values.into_iter().collect())
        }))
    }

    pub(in crate::placement) fn free(&self, node: Slot, resource: ResourceHandle) -> i128 {
        self.rooms.get(&resource).map_or(0, |room| room.free(node))
    }

    /// What all open nodes have free together.
    pub(super) fn free_in_all(&self, resource: ResourceHandle) -> u64 {
        u64::try_from(self.open.iter().map(|node| self.free(node, resource).max(0)).sum::<i128>())
            .unwrap_or(u64::MAX)
    }

    /// Takes room on a node until the next refresh. It may be more than is free.
    pub(in crate::placement) fn take(&mut self, node: Slot, amounts: &Resources) {
        self.add(node, amounts, -1);
    }

    /// Frees room on a node until the next refresh.
    pub(in crate::placement) fn give_back(&mut self, node: Slot, amounts: &Resources) {
        self.without_room.clear();
        self.add(node, amounts, 1);
    }

    fn add(&mut self, node: Slot, amounts: &Resources, sign: i128) {
        self.dirty.insert(self.handles[node]);
        for (resource, amount) in amounts.iter() {
            let room = self.rooms.entry(resource).or_default();
            room.set(node, room.free(node) + sign * i128::from(amount));
        }
    }

    pub(in crate::placement) fn fits(&self, node: Slot, request: &Resources) -> bool {
        request.iter().all(|(resource, amount)| self.free(node, resource) >= amount.into())
    }

    /// Keeps the nodes that have room for a request.
    pub(super) fn keep_fitting(&self, nodes: &mut NodeSet, request: &Resources) {
        for (resource, amount) in request.iter() {
            self.rooms.get(&resource).unwrap_or(&Room::default()).keep_fitting(nodes, amount);
        }
    }

    /// True if it was noted that no node has room for a task of the class.
    pub(in crate::placement) fn lacks_room(&self, class: ClassHandle) -> bool {
        self.without_room.contains(&class)
    }

    /// Notes it if no node has room for a task of the class.
    pub(in crate::placement) fn note_lack(&mut self, state: &State, class: ClassHandle) {
        let mut nodes = self.for_class(state, class);
        self.keep_fitting(&mut nodes, &state.class(class).resources);
        self.without_room.extend(nodes.is_empty().then_some(class));
    }

    /// Chooses among nodes that have room. The fullest one wins. Devices count first, so that their nodes stay free
    /// for tasks that need them. If only pools that spread have room, the node with the most free cpu wins.
    pub(in crate::placement) fn best(&self, mut nodes: NodeSet, request: &Resources) -> Option<Slot> {
        let usual = [self.cpu, self.memory];
        let devices = self.rooms.iter().filter(|(resource, _)| !usual.contains(&Some(**resource)));
        let mut usual_rooms =
            usual.iter().filter_map(|resource| self.rooms.get_key_value(resource.as_ref()?));
        if nodes.is_subset(&self.spreading) {
            return usual_rooms.next().map_or(&Room::default(), |(_, room)| room).emptiest(nodes);
        }
        nodes.remove(&self.spreading);
        let mut choice = Choice::among(&nodes);
        for (resource, room) in devices.chain(usual_rooms) {
            room.keep_fullest(&mut choice, request.get(*resource));
        }
        choice.iter().next()
    }
}

fn in_contact(records: &[Option<Arc<Node>>]) -> impl Iterator<Item = (Slot, &Node)> {
    records.iter().enumerate().filter_map(|(slot, node)| Some((slot, node.as_deref()?)))
}
