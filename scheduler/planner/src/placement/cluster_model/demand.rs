//! Pending tasks, grouped by tenant and by eligible nodes.
//!
//! The queue consists of *steps*, each a set of identical tasks of one run. A tenant's steps with equal
//! placement requirements form a `Group`. If the first step of a group does not fit, a placement pass can
//! skip the others, so a backlog of 10,000 similar steps costs one check.
//!
//! The index is derived from the replicated state. The planner marks a step with `touch` when an event may
//! have changed it, and `refresh` recomputes the groups of the marked steps before the next pass. A step's
//! group can change while it waits: once the first task of a run creates the run's directory on a node, the
//! other steps that use the directory must follow it there. Until then, they are called *unbound*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::{Location, QueueKey, State};
use berth_types::id::{ClassHandle, JobHandle, NodeHandle, RunHandle, StepHandle, TenantHandle};
use berth_types::job_spec::Count;
use berth_types::job_spec::Permits;
use berth_types::model::{Claim, Step, Writes};
use berth_types::resources::Resources;
use berth_types::time::Millis;

/// The position of a step in its tenant's queue: its rank, which is lower for a higher priority, and then its
/// handle.
pub(in crate::placement) type Position = (u8, StepHandle);

/// The steps with pending tasks, grouped by placement requirements. It is maintained incrementally between
/// passes.
#[derive(Debug, Clone, Default)]
pub(in crate::placement) struct Demand {
    queues: BTreeMap<TenantHandle, Queue>,
    /// The queue entry of each step.
    queued: BTreeMap<StepHandle, Queued>,
    /// For each run whose directory has no location yet, the steps that will be restricted to that location
    /// once it is chosen.
    unbound: BTreeMap<RunHandle, BTreeSet<StepHandle>>,
    /// Steps that depend on volumes. They are refreshed before every pass, because other steps can create or
    /// delete a volume.
    with_volumes: BTreeSet<StepHandle>,
    /// Steps to refresh before the next pass.
    dirty: BTreeSet<StepHandle>,
    /// Steps that had tasks placed since the last refresh. Most need no refresh as long as they still have
    /// pending tasks.
    served: Vec<StepHandle>,
}

/// The pending steps of one tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::placement) struct Queue {
    pub(in crate::placement) groups: BTreeMap<Arc<Group>, BTreeSet<Position>>,
    /// The first step of each group.
    pub(in crate::placement) heads: BTreeMap<Position, Arc<Group>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Queued {
    group: Arc<Group>,
    rank: u8,
    /// The step's run, if its files have no location yet. The run's first placement will restrict this step
    /// to that location.
    unbound: Option<RunHandle>,
    /// Whether placement depends on volumes: either the step's own, or those of other steps that must run on
    /// the same node.
    follows_volumes: bool,
}

/// The placement requirements that the tasks of a group share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::placement) struct Group {
    pub(in crate::placement) tenant: TenantHandle,
    pub(in crate::placement) class: ClassHandle,
    pub(super) affinity: Affinity,
    /// The draining node that holds the tasks' run, and may therefore still accept them.
    pub(in crate::placement) draining_home: Option<NodeHandle>,
    /// Nodes that lack the binary or image, or that already run a task of the same `distinct` array.
    pub(in crate::placement) excluded: Option<Arc<Vec<NodeHandle>>>,
    pub(super) writes: Writes,
    pub(in crate::placement) timeout: Option<Millis>,
    pub(super) semaphores: Permits,
    /// The number of tasks placed atomically: 1 unless this is a gang.
    pub(in crate::placement) gang_size: u32,
    /// The resources requested per task. This field and the following ones are cached so that a pass does not
    /// have to read classes and specs.
    pub(in crate::placement) request: Resources,
    /// See [`Claim::burst`].
    burst: u64,
    pub(super) has_volumes: bool,
    pub(in crate::placement) one_per_node: bool,
    pub(super) spreads: bool,
    /// The service that the tasks are instances of, unless it is `per_node`.
    pub(in crate::placement) service: Option<JobHandle>,
}

impl Group {
    pub(in crate::placement) fn claim(&self) -> Claim<'_> {
        Claim { resources: &self.request, burst: self.burst }
    }
}

/// The nodes that a task is restricted to by the location of its files, or by `per_node`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::placement) enum Affinity {
    /// Any node.
    Any,
    /// Only this node.
    Node(NodeHandle),
    /// The nodes with this shared directory.
    Shared(String),
    /// The nodes for which a step with `count: per_node` has a ready task.
    Among(Arc<Vec<NodeHandle>>),
    /// No node has all the files that the task uses.
    Nowhere,
}

impl Demand {
    /// Builds the index of pending steps from scratch.
    pub(in crate::placement) fn of(state: &State) -> Demand {
        Demand::of_steps(state, state.index().queue().iter().copied())
    }

    /// Builds an index of only some of the pending steps.
    pub(in crate::placement) fn of_steps(state: &State, keys: impl Iterator<Item = QueueKey>) -> Demand {
        let mut demand = Demand::default();
        for key in keys {
            demand.insert(key.step, Queued::of(state, key));
        }
        demand
    }

    /// Marks a step to be refreshed from the state before the next pass.
    pub(in crate::placement) fn touch(&mut self, step: StepHandle) {
        self.dirty.insert(step);
    }

    /// Records that one of the step's tasks was placed.
    pub(in crate::placement) fn serve(&mut self, step: StepHandle) {
        self.served.push(step);
    }

    pub(in crate::placement) fn has_unbound(&self) -> bool {
        !self.unbound.is_empty()
    }

    /// Marks for refresh the steps whose eligible nodes change once the run's files have a location.
    pub(in crate::placement) fn touch_unbound(&mut self, run: RunHandle) {
        self.dirty.extend(self.unbound.get(&run).into_iter().flatten());
    }

    /// Refreshes all marked steps.
    pub(in crate::placement) fn refresh(&mut self, state: &State) {
        self.dirty.extend(&self.with_volumes);

        // A step that had tasks placed needs a refresh only if it has none left to place, or if the placement
        // may have changed the requirements of the rest.
        self.served.sort_unstable();
        self.served.dedup();
        let is_unchanged = |step: &StepHandle| {
            self.queued.get(step).is_some_and(Queued::ignores_placements)
                && state.tables().steps().get(*step).is_some_and(|step| state.placeable(step) > 0)
        };
        self.dirty.extend(self.served.drain(..).filter(|step| !is_unchanged(step)));

        for step in std::mem::take(&mut self.dirty) {
            self.update(state, step);
        }
    }

    pub(in crate::placement) fn queues(&self) -> &BTreeMap<TenantHandle, Queue> {
        &self.queues
    }

    /// Returns the step's group, or `None` if the step is not pending.
    pub(in crate::placement) fn group_of(&self, step: StepHandle) -> Option<&Group> {
        self.queued.get(&step).map(|queued| &*queued.group)
    }

    fn update(&mut self, state: &State, handle: StepHandle) {
        let queued = state.queue_key(handle).map(|key| Queued::of(state, key));
        if queued.as_ref() == self.queued.get(&handle) {
            return;
        }

        self.remove(handle);
        if let Some(queued) = queued {
            self.insert(handle, queued);
        }
    }

    fn insert(&mut self, handle: StepHandle, mut queued: Queued) {
        if let Some(run) = queued.unbound {
            self.unbound.entry(run).or_default().insert(handle);
        }
        if queued.follows_volumes {
            self.with_volumes.insert(handle);
        }

        // Steps with equal requirements share one allocation.
        let queue = self.queues.entry(queued.group.tenant).or_default();
        if let Some((shared, _)) = queue.groups.get_key_value(&queued.group) {
            queued.group = Arc::clone(shared);
        }
        queue.change(&queued.group, |steps| steps.insert((queued.rank, handle)));
        self.queued.insert(handle, queued);
    }

    fn remove(&mut self, handle: StepHandle) {
        let Some(queued) = self.queued.remove(&handle) else { return };
        self.with_volumes.remove(&handle);

        let queue = self.queues.get_mut(&queued.group.tenant).expect("a queued step is in a queue");
        queue.change(&queued.group, |steps| steps.remove(&(queued.rank, handle)));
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

    /// Returns whether both have the same queues and groups, ignoring all other fields. Used in tests.
    #[cfg(test)]
    pub(in crate::placement) fn same_as(&self, other: &Demand) -> bool {
        self.queues == other.queues && self.queued == other.queued
    }
}

impl Queue {
    /// Changes the steps of a group, and keeps `heads` up to date.
    fn change(&mut self, group: &Arc<Group>, change: impl FnOnce(&mut BTreeSet<Position>) -> bool) {
        let steps = self.groups.entry(Arc::clone(group)).or_default();
        if let Some(head) = steps.first() {
            self.heads.remove(head);
        }

        change(steps);

        if let Some(head) = steps.first() {
            self.heads.insert(*head, Arc::clone(group));
        } else {
            self.groups.remove(group);
        }
    }
}

impl Queued {
    /// Returns whether placing some of the step's tasks leaves the requirements of the others unchanged.
    fn ignores_placements(&self) -> bool {
        self.unbound.is_none() && self.group.gang_size == 1 && !self.group.one_per_node
    }

    fn of(state: &State, key: QueueKey) -> Queued {
        let step = state.step(key.step);
        let spec = state.task_spec(step);
        let run = state.run(step.run);
        let is_replica = run.cause.instance_index().is_some() && state.pinned_node(step.run).is_none();

        let group = Group {
            tenant: key.tenant,
            class: state.step_class(step),
            affinity: affinity_of(state, step),
            draining_home: state.draining_home(step),
            excluded: state.excluded_nodes(step),
            writes: state.writes(step),
            timeout: spec.runtime.timeout,
            semaphores: spec.placement.semaphores.clone(),
            gang_size: state.placed_together(step),
            request: state.request_of(step).clone(),
            burst: state.claim_of(step).burst,
            has_volumes: !spec.volumes.is_empty(),
            one_per_node: spec.one_per_node || spec.count == Count::PerNode,
            spreads: spec.placement.spread.is_some(),
            service: is_replica.then_some(run.job),
        };

        let unbound = (group.affinity == Affinity::Any && group.writes.run_dir).then_some(step.run);
        let follows_volumes = state.volumes_for(step).next().is_some();
        Queued { group: Arc::new(group), rank: key.rank, unbound, follows_volumes }
    }
}

/// Intersects all of a step's ties to a location: its run directory, its volumes, and the node of a
/// `per_node` service instance.
fn affinity_of(state: &State, step: &Step) -> Affinity {
    if let Some(nodes) = state.nodes_with_ready_tasks(step) {
        return Affinity::Among(Arc::new(nodes));
    }

    let affinities = state.affinities(step);
    let meets = |node: NodeHandle| {
        let record = state.tables().nodes().get(node);
        record.is_some_and(|record| affinities.iter().all(|tie| tie.is_accessible_from(node, record)))
    };

    if let Some(node) = state.pinned_node(step.run) {
        return if affinities.is_empty() || meets(node) { Affinity::Node(node) } else { Affinity::Nowhere };
    }

    let Some(first) = affinities.first() else { return Affinity::Any };
    // Start from a constraint that names a single node, if there is one, and check that the others are
    // satisfied there.
    let first = affinities.iter().find(|tie| tie.home().is_some()).unwrap_or(first);
    match first.files {
        Location::Node(node) if affinities.len() == 1 || meets(node) => Affinity::Node(node),
        Location::Node(_) => Affinity::Nowhere,
        Location::Shared(name) => {
            if affinities.iter().all(|tie| tie.files == first.files) {
                Affinity::Shared(name.to_owned())
            } else {
                Affinity::Nowhere
            }
        }
    }
}
