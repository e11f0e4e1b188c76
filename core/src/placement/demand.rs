use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::{ClassHandle, NodeHandle, RunHandle, StepHandle, TenantHandle};
use crate::model::{Files, Step, Writes};
use crate::state::{QueueKey, State};

/// The steps with tasks that wait for a node, grouped by what decides where they can go. It is kept between
/// passes.
#[derive(Debug, Clone, Default)]
pub(super) struct Demand {
    groups: BTreeMap<GroupKey, BTreeSet<(u8, StepHandle)>>,
    /// The position of each step in `groups`.
    queued: BTreeMap<StepHandle, Queued>,
    /// The steps of each run that can go to any node only because the run's files are on no node yet.
    unbound: BTreeMap<RunHandle, BTreeSet<StepHandle>>,
    /// Steps whose tasks use volumes. They are looked at again before each pass, because others can make or remove a volume.
    with_volumes: BTreeSet<StepHandle>,
    /// Steps to look at again.
    dirty: BTreeSet<StepHandle>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Queued {
    group: GroupKey,
    behind: u8,
    /// The run whose first placement binds the step to a node.
    unbound: Option<RunHandle>,
}

/// What the tasks of a group have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupKey {
    pub(super) tenant: TenantHandle,
    pub(super) class: ClassHandle,
    pub(super) bound: Bound,
    /// Nodes that lack the program or image of the tasks, or run another task of an array that has one on each node.
    pub(super) lacking: Option<Arc<Vec<NodeHandle>>>,
    pub(super) writes: Writes,
}

/// The nodes that a task is bound to, because they have the files of its run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Bound {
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
    pub(super) fn of(state: &State) -> Demand {
        let mut demand = Demand::default();
        for key in &state.index().queue {
            demand.enter(state, key.step);
        }
        demand
    }

    /// Marks a step, so that it is looked at again.
    pub(super) fn touch(&mut self, step: StepHandle) {
        self.dirty.insert(step);
    }

    /// Marks the steps that wait for the first placement of a run.
    pub(super) fn touch_unbound(&mut self, run: RunHandle) {
        self.dirty.extend(self.unbound.remove(&run).unwrap_or_default());
    }

    /// Looks at all marked steps again.
    pub(super) fn refresh(&mut self, state: &State) {
        self.dirty.extend(&self.with_volumes);
        for step in std::mem::take(&mut self.dirty) {
            self.leave(step);
            self.enter(state, step);
        }
    }

    /// Returns every group with its steps, in the order of the tenant's queue.
    pub(super) fn groups(&self) -> impl Iterator<Item = (&GroupKey, &BTreeSet<(u8, StepHandle)>)> {
        self.groups.iter()
    }

    fn enter(&mut self, state: &State, handle: StepHandle) {
        let Some(step) = state.tables().steps.get(handle) else { return };
        let run = state.run(step.run);
        let tenant = state.job(run.job).tenant;
        let behind = run.behind(state.spec(run.spec).priority);
        if !state.index().queue.contains(&QueueKey { tenant, behind, step: handle }) {
            return;
        }
        let class = state.step_class(step);
        let bound = bound_of(state, step);
        let waits = bound == Bound::Free && state.class(class).uses_run_dir;
        if waits {
            self.unbound.entry(step.run).or_default().insert(handle);
        }
        if state.volumes_for(step).next().is_some() {
            self.with_volumes.insert(handle);
        }
        let group =
            GroupKey { tenant, class, bound, lacking: state.avoided_by(step), writes: state.writes(step) };
        self.groups.entry(group.clone()).or_default().insert((behind, handle));
        self.queued.insert(handle, Queued { group, behind, unbound: waits.then_some(step.run) });
    }

    fn leave(&mut self, handle: StepHandle) {
        let Some(queued) = self.queued.remove(&handle) else { return };
        self.with_volumes.remove(&handle);
        let group = self.groups.get_mut(&queued.group).expect("a queued step is in its group");
        group.remove(&(queued.behind, handle));
        if group.is_empty() {
            self.groups.remove(&queued.group);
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
    pub(super) fn same_as(&self, other: &Demand) -> bool {
        self.groups == other.groups && self.queued == other.queued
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
