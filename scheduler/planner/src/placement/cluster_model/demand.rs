//! Pending tasks, grouped by tenant and by eligible nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::{QueueKey, State};
use berth_types::id::{ClassHandle, NodeHandle, RunHandle, StepHandle, TenantHandle};
use berth_types::model::{Files, Step, Writes};
use berth_types::resources::Resources;
use berth_types::time::Millis;

/// The place of a step in the queue of its tenant.
pub(in crate::placement) type Position = (u8, StepHandle);

/// The steps with tasks that wait for a node, grouped by what decides where they can go. It is kept between
/// passes.
#[derive(Debug, Clone, Default)]
pub(in crate::placement) struct Demand {
    queues: BTreeMap<TenantHandle, Queue>,
    /// Where each step is in `queues`.
    queued: BTreeMap<StepHandle, Queued>,
    /// The steps of each run that can go to any node only because the run's files are on no node yet.
    unbound: BTreeMap<RunHandle, BTreeSet<StepHandle>>,
    /// Steps whose tasks use volumes. They are looked at again before each pass, because others can make or remove a volume.
    with_volumes: BTreeSet<StepHandle>,
    /// Steps to look at again.
    dirty: BTreeSet<StepHandle>,
    /// Steps of which tasks were placed. That changes nothing for most of them, as long as other tasks wait.
    served: Vec<StepHandle>,
}

/// The waiting steps of one tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::placement) struct Queue {
    pub(in crate::placement) groups: BTreeMap<Arc<Group>, BTreeSet<Position>>,
    /// The first step of each group.
    pub(in crate::placement) heads: BTreeMap<Position, Arc<Group>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Queued {
    group: Arc<Group>,
    behind: u8,
    /// The run whose first placement binds the step to a node.
    unbound: Option<RunHandle>,
    /// Its own volumes decide where it goes, or those of the steps that have to follow it.
    follows_volumes: bool,
}

/// What the tasks of a group have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::placement) struct Group {
    pub(in crate::placement) tenant: TenantHandle,
    pub(in crate::placement) class: ClassHandle,
    pub(super) bound: Bound,
    /// Nodes that lack the program or image of the tasks, or run another task of an array that has one on each node.
    pub(in crate::placement) lacking: Option<Arc<Vec<NodeHandle>>>,
    pub(super) writes: Writes,
    pub(in crate::placement) timeout: Option<Millis>,
    /// How many tasks are placed at once.
    pub(in crate::placement) together: u32,
    /// A pass finds the rest here, so that it need not read classes and specs.
    pub(in crate::placement) request: Resources,
    pub(super) has_volumes: bool,
    pub(in crate::placement) one_per_node: bool,
    pub(super) spreads: bool,
}

/// The nodes that a task is bound to, because they have the files of its run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::placement) enum Bound {
    /// Any node.
    Free,
    /// Only this node.
    Node(NodeHandle),
    /// The nodes with this shared directory.
    Shared(String),
    /// No node, because no single one has all that the task uses.
    Nowhere,
}

impl Demand {
    /// Derives the demand from a state.
    pub(in crate::placement) fn of(state: &State) -> Demand {
        let mut demand = Demand::default();
        for key in &state.index().queue {
            demand.enter(key.step, Queued::of(state, *key));
        }
        demand
    }

    /// Marks a step, so that it is looked at again.
    pub(in crate::placement) fn touch(&mut self, step: StepHandle) {
        self.dirty.insert(step);
    }

    /// Notes that a task of a step was placed.
    pub(in crate::placement) fn serve(&mut self, step: StepHandle) {
        self.served.push(step);
    }

    pub(in crate::placement) fn has_unbound(&self) -> bool {
        !self.unbound.is_empty()
    }

    /// Marks the steps that wait for the first placement of a run.
    pub(in crate::placement) fn touch_unbound(&mut self, run: RunHandle) {
        self.dirty.extend(self.unbound.get(&run).into_iter().flatten());
    }

    /// Looks at all marked steps again.
    pub(in crate::placement) fn refresh(&mut self, state: &State) {
        self.dirty.extend(&self.with_volumes);
        self.served.sort_unstable();
        self.served.dedup();
        let stays = |step: &StepHandle| {
            self.queued.get(step).is_some_and(Queued::ignores_placements)
                && state.tables().steps.get(*step).is_some_and(|step| step.ready() > 0)
        };
        self.dirty.extend(self.served.drain(..).filter(|step| !stays(step)));
        for step in std::mem::take(&mut self.dirty) {
            self.update(state, step);
        }
    }

    pub(in crate::placement) fn queues(&self) -> &BTreeMap<TenantHandle, Queue> {
        &self.queues
    }

    /// `None` if the step does not wait.
    pub(super) fn group_of(&self, step: StepHandle) -> Option<&Group> {
        self.queued.get(&step).map(|queued| &*queued.group)
    }

    fn update(&mut self, state: &State, handle: StepHandle) {
        let queued = state.queue_key(handle).map(|key| Queued::of(state, key));
        if queued.as_ref() != self.queued.get(&handle) {
            self.leave(handle);
            queued.into_iter().for_each(|queued| self.enter(handle, queued));
        }
    }

    fn enter(&mut self, handle: StepHandle, mut queued: Queued) {
        if let Some(run) = queued.unbound {
            self.unbound.entry(run).or_default().insert(handle);
        }
        self.with_volumes.extend(queued.follows_volumes.then_some(handle));
        let queue = self.queues.entry(queued.group.tenant).or_default();
        if let Some((shared, _)) = queue.groups.get_key_value(&queued.group) {
            queued.group = Arc::clone(shared);
        }
        queue.change(&queued.group, |steps| steps.insert((queued.behind, handle)));
        self.queued.insert(handle, queued);
    }

    fn leave(&mut self, handle: StepHandle) {
        let Some(queued) = self.queued.remove(&handle) else { return };
        self.with_volumes.remove(&handle);
        let queue = self.queues.get_mut(&queued.group.tenant).expect("a queued step is in a queue");
        queue.change(&queued.group, |steps| steps.remove(&(queued.behind, handle)));
        if queue.groups.is_empty() {
            self.queues.remove(&queued.group.tenant);
        }
        let Some(run) = queued.unbound else { return };
        if let Some(steps) = self.unbound.get_mut(&run) {
            steps.remove(&handle);
            if steps.is_empty() {
                self.unbound.remove(&run);
            }
        }
    }

    /// Compares the groups only, for tests.
    #[cfg(test)]
    pub(in crate::placement) fn same_as(&self, other: &Demand) -> bool {
        self.queues == other.queues && self.queued == other.queued
    }
}

impl Queue {
    fn change(&mut self, group: &Arc<Group>, change: impl FnOnce(&mut BTreeSet<Position>) -> bool) {
        let steps = self.groups.entry(Arc::clone(group)).or_default();
        if let Some(head) = steps.first() {
            self.heads.remove(head);
        }
        change(steps);
        match steps.first() {
            Some(head) => drop(self.heads.insert(*head, Arc::clone(group))),
            None => drop(self.groups.remove(group)),
        }
    }
}

impl Queued {
    /// True if it does not matter for the other tasks of the step where some have gone.
    fn ignores_placements(&self) -> bool {
        self.unbound.is_none() && self.group.together == 1 && !self.group.one_per_node
    }

    fn of(state: &State, key: QueueKey) -> Queued {
        let step = state.step(key.step);
        let spec = state.task_spec(step);
        let group = Group {
            tenant: key.tenant,
            class: state.step_class(step),
            bound: bound_of(state, step),
            lacking: state.avoided_by(step),
            writes: state.writes(step),
            timeout: spec.handling.timeout,
            together: state.placed_together(step),
            request: state.request_of(step).clone(),
            has_volumes: !spec.volumes.is_empty(),
            one_per_node: spec.one_per_node,
            spreads: spec.placing.spread.is_some(),
        };
        let unbound = (group.bound == Bound::Free && group.writes.run_dir).then_some(step.run);
        let follows_volumes = state.volumes_for(step).next().is_some();
        Queued { group: Arc::new(group), behind: key.behind, unbound, follows_volumes }
    }
}

fn bound_of(state: &State, step: &Step) -> Bound {
    let ties = state.ties(step);
    let Some(first) = ties.first() else { return Bound::Free };
    // The nodes that have one of the ties are known. Each other tie must be there too.
    let first = ties.iter().find(|tie| tie.home().is_some()).unwrap_or(first);
    let meets = |node: NodeHandle| {
        let record = state.tables().nodes.get(node);
        record.is_some_and(|record| ties.iter().all(|tie| tie.reaches(node, record)))
    };
    match first.files {
        Files::Node(node) if ties.len() == 1 || meets(*node) => Bound::Node(*node),
        Files::Node(_) => Bound::Nowhere,
        Files::Shared(name) => match ties.iter().all(|tie| tie.files == first.files) {
            true => Bound::Shared(name.clone()),
            false => Bound::Nowhere,
        },
    }
}
