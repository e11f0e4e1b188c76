use std::collections::{BTreeMap, BTreeSet};

use super::demand::{Bound, Demand, GroupKey};
use super::fit::Fit;
use super::pass::{Ask, Claim, Granted, Group, Pass};
use super::problem::{Class, Executors, Host, Pin};
use crate::command::{Placement, TRANSITIONS_MAX};
use crate::event::Event;
use crate::id::{
    AttemptHandle, ClassHandle, NodeHandle, ResourceHandle, RunHandle, StepHandle, TaskHandle, TenantHandle,
};
use crate::job_spec::Constraint;
use crate::model::{Node, NodeState, Step, unmet};
use crate::quota::Quota;
use crate::resources::Resources;
use crate::state::State;

#[cfg(test)]
mod tests;

/// What the leader knows about waiting tasks and free resources. It is kept between passes. At the start of a
/// term it is derived from the state, and then events keep it up to date. It is always the same as if it were
/// derived again.
#[derive(Debug)]
pub struct Planner {
    /// The nodes in the order of their handles. Each has the same position in `fit`.
    nodes: Vec<NodeHandle>,
    fit: Fit,
    /// The resources that some node offers. Each has the same position in all vectors of amounts.
    offered: Vec<ResourceHandle>,
    /// The position of a class is its handle.
    classes: Vec<Class>,
    /// Numbers for the names of shared directories.
    shared: BTreeMap<String, u32>,
    /// Numbers for the lists of constraints that classes have.
    constraints: BTreeMap<Vec<Constraint>, usize>,
    demand: Demand,
    /// The nodes on which some tenant is over its disk budget.
    over_budget: BTreeSet<NodeHandle>,
    /// Nodes to look at again.
    dirty: BTreeSet<NodeHandle>,
    /// True if nodes came, went or changed what they offer.
    members_changed: bool,
}

/// Which tasks of a step the pass has used already.
struct Taken {
    /// The first task with a record that was not looked at yet.
    ready: TaskHandle,
    /// The next index without a record.
    unopened: u32,
}

impl Planner {
    /// Derives the planner from a state.
    pub fn new(state: &State) -> Planner {
        let mut planner = Planner {
            nodes: Vec::new(),
            fit: Fit::new(0, Vec::new()),
            offered: Vec::new(),
            classes: Vec::new(),
            shared: BTreeMap::new(),
            constraints: BTreeMap::new(),
            demand: Demand::of(state),
            over_budget: BTreeSet::new(),
            dirty: BTreeSet::new(),
            members_changed: false,
        };
        planner.rebuild(state);
        planner
    }

    /// Notes what has changed. `state` is the state after the events, or a later one.
    pub fn observe(&mut self, state: &State, events: &[Event]) {
        for event in events {
            match *event {
                Event::StepOpened(step) | Event::StepEnded(step) => self.demand.touch(step),
                Event::TaskReady(task) | Event::TaskBackoff { task, .. } | Event::TaskEnded(task) => {
                    self.touch_task(state, task);
                }
                Event::AttemptPlaced { attempt, node } | Event::AttemptEnded { attempt, node } => {
                    self.dirty.insert(node);
                    self.touch_attempt(state, attempt);
                }
                Event::NodeRegistered { node, .. } | Event::NodeLost(node) | Event::NodeRemoved(node) => {
                    self.dirty.insert(node);
                    self.members_changed = true;
                }
                Event::NodeDrain(node) | Event::NodeTrouble(node) => {
                    self.dirty.insert(node);
                }
                Event::RunCancelling(run) | Event::RunEnded { run, .. } | Event::RunCollapsed { run, .. } => {
                    self.touch_run(state, run);
                }
                // The steps of a run announce that it begins. The other events change neither demand nor free
                // resources.
                Event::RunCreated { .. }
                | Event::RunRetried { .. }
                | Event::TenantApplied(_)
                | Event::JobApplied { .. }
                | Event::JobStopped(_)
                | Event::JobPaused(_)
                | Event::JobDeleted(_)
                | Event::FireDecided { .. }
                | Event::AttemptStarted { .. }
                | Event::AttemptStopping { .. }
                | Event::PoolApplied
                | Event::VolumeRemoved(_) => {}
            }
        }
    }

    /// Makes one placement pass, with at most `max` placements, and never more than one command carries. The
    /// result is empty if no waiting task can be placed now. The caller proposes the placements unchanged.
    /// The next pass needs a state in which they are applied.
    pub fn pass(&mut self, state: &State, max: usize) -> Vec<Placement> {
        self.refresh(state);
        let tenants = self.tenants_asking(state);
        let claims = tenants.iter().map(|&(tenant, rank)| self.claim(state, tenant, rank)).collect();
        let groups = self.demand.groups().map(|(key, steps)| {
            let free = key.bound == Bound::Free;
            let binds = free && state.class(key.class).uses_run_dir;
            let asks =
                steps.iter().filter_map(move |&(behind, handle)| ask(state, behind, handle, (free, binds)));
            let tenant = tenants.binary_search_by_key(&key.tenant, |&(tenant, _)| tenant);
            Group {
                tenant: tenant.expect("every tenant that asks is listed"),
                class: place_of_class(key.class),
                pin: self.pin(key),
                except: self.except(state, key),
                asks,
            }
        });
        let groups = groups.collect();
        let grants = Pass::new(&mut self.fit, &self.classes, claims, groups).run(max.min(TRANSITIONS_MAX));
        self.fit.sweep();
        // The grants are not applied yet, so the next pass reads these nodes from the state again.
        self.dirty.extend(grants.iter().map(|grant| self.nodes[grant.node]));
        self.placements(state, &grants)
    }

    /// Makes placements from grants. The lowest indexes that wait come first.
    fn placements(&self, state: &State, grants: &[Granted]) -> Vec<Placement> {
        let mut taken: BTreeMap<StepHandle, Taken> = BTreeMap::new();
        grants
            .iter()
            .map(|grant| {
                let handle = StepHandle(grant.key.1);
                let step = state.step(handle);
                let taken =
                    taken.entry(handle).or_insert(Taken { ready: step.first_task, unopened: step.opened });
                let node = self.nodes[grant.node];
                Placement { task: taken.next(state, step), node, epoch: state.node(node).epoch }
            })
            .collect()
    }

    /// Returns the tenants with demand in the order of their handles, each with its rank by name.
    fn tenants_asking(&self, state: &State) -> Vec<(TenantHandle, usize)> {
        let asking: BTreeSet<TenantHandle> = self.demand.groups().map(|(key, _)| key.tenant).collect();
        let mut by_name: Vec<TenantHandle> = asking.into_iter().collect();
        by_name.sort_by(|one, other| state.tenant(*one).name.cmp(&state.tenant(*other).name));
        let mut ranked: Vec<(TenantHandle, usize)> = by_name.into_iter().zip(0..).collect();
        ranked.sort_unstable();
        ranked
    }

    fn claim(&self, state: &State, handle: TenantHandle, rank: usize) -> Claim {
        let (tenant, quota) = (state.tenant(handle), Quota::of(state, handle));
        Claim {
            weight: tenant.weight.max(1),
            used: dense(&self.offered, state.index().used_by(handle)),
            limit: self.offered.iter().map(|&resource| quota.limit(state.resource_name(resource))).collect(),
            grants: tenant.grants,
            rank,
        }
    }

    /// The positions of the nodes that take no task of a group.
    fn except(&self, state: &State, key: &GroupKey) -> Vec<usize> {
        let refuses = |node: &&NodeHandle| {
            state.node(**node).facts.budget_refusal(&state.tenant(key.tenant).name, key.writes).is_some()
        };
        let lacking = key.lacking.iter().flat_map(|nodes| nodes.iter());
        lacking
            .chain(self.over_budget.iter().filter(refuses))
            .filter_map(|node| self.place_of(*node))
            .collect()
    }

    fn pin(&self, key: &GroupKey) -> Pin {
        match &key.bound {
            Bound::Free => Pin::Free,
            Bound::Nowhere => Pin::Nowhere,
            Bound::Node(node) => self.place_of(*node).map_or(Pin::Nowhere, Pin::Node),
            Bound::Shared(name) => self.shared.get(name).copied().map_or(Pin::Nowhere, Pin::Shared),
        }
    }

    fn place_of(&self, node: NodeHandle) -> Option<usize> {
        self.nodes.binary_search(&node).ok()
    }

    fn touch_task(&mut self, state: &State, task: TaskHandle) {
        if let Some(step) = state.step_of(task) {
            self.demand.touch(step);
        }
    }

    fn touch_attempt(&mut self, state: &State, attempt: AttemptHandle) {
        // If an attempt has no record, its run was removed, and the event for the end of the run marks the
        // steps.
        let Some(attempt) = state.tables().attempts.get(attempt) else { return };
        let Some(step) = state.step_of(attempt.task) else { return };
        self.demand.touch(step);
        if state.class(attempt.class).uses_run_dir {
            self.demand.touch_unbound(state.step(step).run);
        }
    }

    fn touch_run(&mut self, state: &State, run: RunHandle) {
        let Some(run) = state.tables().runs.get(run) else { return };
        for step in run.step_handles() {
            self.demand.touch(step);
        }
    }

    /// Updates everything that was marked.
    fn refresh(&mut self, state: &State) {
        self.demand.refresh(state);
        for node in std::mem::take(&mut self.dirty) {
            if !self.refresh_node(state, node) {
                return self.rebuild(state);
            }
        }
        let offered_changed = || offered(state) != self.offered;
        if std::mem::take(&mut self.members_changed) && (self.fit.is_off_scale() || offered_changed()) {
            return self.rebuild(state);
        }
        for class in self.classes.len()..state.tables().classes.len() {
            let class = self.class_of(state, class);
            if class.constraints.is_some_and(|number| !self.fit.knows_constraints(number)) {
                return self.rebuild(state);
            }
            self.classes.push(class);
        }
    }

    /// Updates one node. Returns false if everything has to be derived again.
    fn refresh_node(&mut self, state: &State, handle: NodeHandle) -> bool {
        let place = self.place_of(handle);
        let Some(node) = state.tables().nodes.get(handle) else { return place.is_none() };
        if node.capacity.iter().any(|(resource, _)| self.offered.binary_search(&resource).is_err()) {
            return false;
        }
        let host = self.host(state, handle, node);
        match place {
            Some(place) if *self.fit.host(place) == host => {}
            Some(place) => self.fit.set(place, host),
            None if self.nodes.last().is_none_or(|last| *last < handle) => {
                self.nodes.push(handle);
                self.fit.push(host);
            }
            None => return false,
        }
        true
    }

    fn rebuild(&mut self, state: &State) {
        self.dirty.clear();
        self.over_budget.clear();
        self.members_changed = false;
        self.offered = offered(state);
        // These come first, because each node is compared with all constraints.
        self.classes = (0..state.tables().classes.len()).map(|class| self.class_of(state, class)).collect();
        self.nodes = state.tables().nodes.iter().map(|(handle, _)| handle).collect();
        let hosts: Vec<Host> =
            state.tables().nodes.iter().map(|(handle, node)| self.host(state, handle, node)).collect();
        self.fit = Fit::new(self.offered.len(), hosts);
    }

    fn host(&mut self, state: &State, handle: NodeHandle, node: &Node) -> Host {
        match node.facts.over_budget.is_empty() {
            true => self.over_budget.remove(&handle),
            false => self.over_budget.insert(handle),
        };
        let capacity = match node.state {
            NodeState::Ready => dense(&self.offered, &node.capacity),
            NodeState::Lost { .. } | NodeState::Replaced { .. } | NodeState::Dead => {
                vec![0; self.offered.len()]
            }
        };
        let used = dense(&self.offered, state.index().used_on(handle));
        // A node may come back with less capacity than its attempts use.
        let free = capacity.iter().zip(&used).map(|(all, used)| all.saturating_sub(*used)).collect();
        let executors = node.facts.executors.iter().filter(|(_, offer)| offer.ready);
        Host {
            capacity,
            free,
            executors: executors.fold(Executors::default(), |set, (kind, _)| set.with(*kind)),
            shared: node.facts.shared.as_ref().map(|name| self.number_of(name)),
            closed: node.closed().is_some(),
            meets: self.met_by(node),
        }
    }

    /// For each list of constraints, whether a node meets it.
    fn met_by(&self, node: &Node) -> Vec<bool> {
        let mut meets = vec![false; self.constraints.len()];
        for (constraints, number) in &self.constraints {
            meets[*number] = unmet(constraints, node).is_none();
        }
        meets
    }

    fn class_of(&mut self, state: &State, class: usize) -> Class {
        let handle = ClassHandle(u32::try_from(class).expect("classes are numbered in 32 bits"));
        let class = state.class(handle);
        let request: Option<Vec<(usize, u64)>> = class
            .resources
            .iter()
            .map(|(resource, amount)| Some((self.offered.binary_search(&resource).ok()?, amount)))
            .collect();
        let next = self.constraints.len();
        let constraints = (!class.constraints.is_empty())
            .then(|| *self.constraints.entry(class.constraints.clone()).or_insert(next));
        Class {
            executor: class.executor,
            offered: request.is_some(),
            request: request.unwrap_or_default(),
            constraints,
        }
    }

    fn number_of(&mut self, shared: &str) -> u32 {
        let next = u32::try_from(self.shared.len()).expect("there are fewer directories than nodes");
        *self.shared.entry(shared.to_owned()).or_insert(next)
    }
}

impl Taken {
    /// Returns the next task of the step: first the tasks that wait again, then the next index without a
    /// record.
    fn next(&mut self, state: &State, step: &Step) -> TaskHandle {
        let end = step.task(step.opened);
        if self.ready < end
            && let Some(task) = state.index().ready_tasks.range(self.ready..end).next()
        {
            self.ready = TaskHandle(task.0 + 1);
            return task;
        }
        self.ready = end;
        self.unopened += 1;
        step.task(self.unopened - 1)
    }
}

/// The tasks of a step that wait. `free` is true if they can go to any node, and `binds` if the first of them then decides for
/// the whole run.
fn ask(state: &State, behind: u8, handle: StepHandle, (free, binds): (bool, bool)) -> Option<Ask> {
    let step = state.tables().steps.get(handle)?;
    let spec = state.task_spec(step);
    // The next pass knows where this one has put a task, and leaves that node out.
    let count = if spec.one_per_node { step.ready().min(1) } else { step.ready() };
    let binds = binds || (free && !spec.volumes.is_empty());
    (count > 0).then(|| Ask { key: (behind, handle.0), count, run: binds.then_some(step.run.0) })
}

/// The resources that some node offers. Nodes without contact do not count.
fn offered(state: &State) -> Vec<ResourceHandle> {
    let nodes = state.tables().nodes.iter().filter(|(_, node)| node.state == NodeState::Ready);
    let resources: BTreeSet<ResourceHandle> =
        nodes.flat_map(|(_, node)| node.capacity.iter().map(|(resource, _)| resource)).collect();
    resources.into_iter().collect()
}

fn dense(offered: &[ResourceHandle], amounts: &Resources) -> Vec<u64> {
    offered.iter().map(|&resource| amounts.get(resource)).collect()
}

fn place_of_class(class: ClassHandle) -> usize {
    usize::try_from(class.0).expect("a handle of 32 bits fits")
}
