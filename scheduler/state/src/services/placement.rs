//! Read-only queries about where the tasks of services may run (`docs/design/services.md#capacity-and-scaling`).
//!
//! Several of them concern kept capacity: room that is set aside on a node for a service's task that is about
//! to start or restart there, so that queued tasks cannot take it first. The step (the entry of a run's
//! tasks) for which the room is set aside is its keeper.
//!
//! An instance is the run that fills one replica index of a service. A cordoned node accepts no new
//! placements, but its services may restart in place.

use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, StepHandle};
use berth_types::model::{Node, Step};

use super::ServiceStatus;
use crate::State;

/// Returns true if a service's current spec could run on a node if the node were empty and schedulable.
pub(super) fn is_eligible_node(state: &State, job: JobHandle, node: NodeHandle) -> bool {
    let job = state.job(job);
    let Some(node) = state.tables.nodes().get(node) else { return false };
    let class = state.class(state.spec_record(job.spec).classes[0]);
    state.may_run_on(job.tenant, node)
        && node.facts.executors.contains_key(&class.executor)
        && class.unmet_by(node).is_none()
        && class.resources.fits_into(&node.capacity)
}

/// Returns true if a task of a step fits into the capacity that is neither used nor kept on a node.
pub(super) fn has_room(state: &State, step: &Step, node: NodeHandle) -> bool {
    let mut used = state.index.used_on(node).clone();
    for keeper in state.keepers_on(node) {
        used.add(state.request_of(keeper));
    }
    used.first_over(state.request_of(step), &state.node(node).capacity).is_none()
}

impl State {
    /// Returns the nodes on which an instance of a service could run.
    pub fn eligible_nodes(&self, job: JobHandle) -> impl Iterator<Item = &Node> {
        let nodes = self.tables.nodes().iter();
        nodes.filter(move |(node, _)| is_eligible_node(self, job, *node)).map(|(node, _)| self.node(node))
    }

    /// Returns true if a live attempt belongs to an instance or to a run-scoped service.
    pub fn is_service_attempt(&self, attempt: AttemptHandle) -> bool {
        // Exactly the live attempts of services have a health record.
        self.tables.health().get(&attempt).is_some()
    }

    /// Returns true if a live attempt belongs to a `per_node` service.
    pub fn is_per_node(&self, attempt: AttemptHandle) -> bool {
        self.is_service_attempt(attempt) && self.pinned_node(self.step_of_attempt(attempt).run).is_some()
    }

    /// Returns true if a step allows only one task per node (`distinct`), and this node already has one.
    ///
    /// An instance conflicts with the other indexes of its service, but may share a node with the run that it
    /// replaces, which has the same index. Any other task conflicts only with tasks of the same step.
    pub fn violates_distinct(&self, step: &Step, node: NodeHandle) -> bool {
        let run = self.run(step.run);
        let conflicts = |other: &Step| match run.cause.instance_index() {
            Some(index) => {
                let other = self.run(other.run);
                other.job == run.job && other.cause.instance_index() != Some(index)
            }
            None => (other.run, other.position) == (step.run, step.position),
        };
        self.task_spec(step).one_per_node
            && self.index.attempts_on(node).any(|attempt| conflicts(self.step_of_attempt(attempt)))
    }

    /// Returns the node that runs all instances of a settled service, if there are several and another node has room for one.
    pub fn needlessly_shared_node(&self, job: JobHandle, status: &ServiceStatus) -> Option<NodeHandle> {
        let (first, others) = status.instances.split_first()?;
        let shared = first.node?;
        if !status.settled || others.is_empty() || others.iter().any(|other| other.node != first.node) {
            return None;
        }

        let step = self.step(self.run(first.run).first_step);
        let has_alternative = self.tables.nodes().iter().any(|(handle, node)| {
            handle != shared
                && node.unschedulable_reason().is_none()
                && is_eligible_node(self, job, handle)
                && has_room(self, step, handle)
        });
        has_alternative.then_some(shared)
    }

    /// Returns the nodes on which a step keeps capacity, one per task.
    pub fn kept_nodes(&self, step: StepHandle) -> &[NodeHandle] {
        self.tables.kept_capacity().get(&step).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns true if a task of a step may restart in place on a node, even if that is cordoned.
    pub fn may_restart_on(&self, step: &Step, node: NodeHandle) -> bool {
        self.kept_nodes(self.run(step.run).step(step.position)).contains(&node)
            && self.tables.nodes().get(node).is_some_and(|node| node.accepts_restarts())
    }

    /// Returns the steps that keep capacity on a node, once per task.
    pub fn keepers_on(&self, node: NodeHandle) -> impl Iterator<Item = &Step> {
        let keepers = self.index.keepers().range((node, StepHandle(0))..=(node, StepHandle(u64::MAX)));
        keepers.flat_map(move |&(_, step)| {
            self.kept_nodes(step).iter().filter(move |kept| **kept == node).map(move |_| self.step(step))
        })
    }

    /// Returns the stopping attempts whose capacity is certain to become available to other tasks. A service may keep
    /// its capacity, unless it is preempted.
    pub fn releasing_attempts(&self) -> impl Iterator<Item = AttemptHandle> {
        let stopping = self.index.stopping().iter().copied();
        stopping.filter(|attempt| {
            !self.is_service_attempt(*attempt) || self.tables.preemptions().get(attempt).is_some()
        })
    }
}
