//! Services: jobs whose runs are long-lived instances (`docs/adr/0118`).
//!
//! ```text
//!   records ──> survey ──> the status of each instance ──> replacement ──> runs to create and cancel
//! ```
//! Both steps are pure. `apply/service.rs` carries out the result, and the API shows the same survey.

mod attempts;
pub(crate) mod replacement;
mod survey;

use std::ops::RangeInclusive;

use berth_types::command::reply::Rejection;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{JobSpec, Replicas};
use berth_types::model::{
    NodeState, Release, ReplaceCause, RolloutState, Run, RunState, Service, ServiceInstance, Task, TaskState,
};
use berth_types::time::{Millis, Timestamp};

pub(crate) use survey::{Slot, Survey};

use crate::State;

/// The number of consecutive crashes that count as a crash loop.
pub const CRASH_LOOP: u32 = 5;
/// An attempt that is ready for this long resets its task's crash count.
pub(crate) const BACKOFF_RESET: Millis = Millis::from_secs(60);

/// A summary of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceStatus {
    /// The number of instances that the service should have now.
    pub desired: u32,
    pub ready: u32,
    /// The number of instances that have the current task and are not draining.
    pub updated: u32,
    /// True if all desired instances are ready, and nothing is left to start, replace or stop.
    pub settled: bool,
    /// What keeps instances from being created, if anything.
    pub blocked: Option<String>,
    /// The unfinished instances, by index and then by age.
    pub instances: Vec<InstanceStatus>,
}

/// An unfinished instance at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceStatus {
    pub run: RunHandle,
    pub index: u32,
    pub phase: Phase,
    /// When the live attempt's readiness last changed, or else when the run started or was created.
    pub since: Timestamp,
    /// The live attempt.
    pub attempt: Option<AttemptHandle>,
    /// The node of the live attempt.
    pub node: Option<NodeHandle>,
    /// Whether its task differs from that of the service's current version.
    pub outdated: bool,
    /// Whether its live attempt is the service's leader.
    pub leader: bool,
    pub restarts: u32,
    /// The number of consecutive crashes.
    pub crashes: u32,
    /// Why the instance is to be replaced, now or when the budget allows it.
    pub due: Option<ReplaceCause>,
    /// Whether it has been ready for `min_healthy`.
    pub healthy: bool,
    /// See [`ServiceInstance::holds_budget`].
    pub holds_budget: bool,
    /// Whether updates go on without it, because it is a `per_node` instance on an unschedulable node.
    pub deferred: bool,
    /// See [`ServiceInstance::proven`].
    pub(crate) proven: bool,
    /// Whether it has taken too long to be placed or to become ready.
    pub(crate) overdue: bool,
    /// Whether a successor may start while it runs.
    pub(crate) may_overlap: bool,
    /// Whether its node is lost, and another node may take its place although it could still be running.
    pub(crate) may_abandon: bool,
    /// Whether it has waited long for its first placement.
    pub(crate) lacks_capacity: bool,
    /// Whether its tenant's limits prevent its placement.
    pub(crate) lacks_quota: bool,
}

impl InstanceStatus {
    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    pub fn is_draining(&self) -> bool {
        self.phase == Phase::Draining
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The instance waits for placement, or for its predecessor to finish.
    Waiting,
    /// Its attempt has not been ready yet.
    Starting,
    Ready,
    /// Its attempt has stopped passing the health check, or is being evicted.
    Unready,
    /// It has exited, and waits to be restarted.
    Backoff,
    /// Its node is disconnected.
    Lost,
    /// Its run is being cancelled.
    Draining,
}

impl Phase {
    /// Returns the name used in CLI output and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Phase::Waiting => "waiting",
            Phase::Starting => "starting",
            Phase::Ready => "ready",
            Phase::Unready => "unready",
            Phase::Backoff => "backoff",
            Phase::Lost => "lost",
            Phase::Draining => "draining",
        }
    }
}

/// Returns the number of consecutive crashes of a service task, not counting its live attempt.
pub fn crashes(task: &Task) -> u32 {
    (task.attempts - task.uncounted).saturating_sub((task.state == TaskState::Live).into())
}

/// Returns true if only the disconnect timeout keeps an instance from running twice. A volume or `per_node` ties it
/// to its node instead, and replicas with `network: host` give up overlap only because of their ports.
pub(crate) fn is_singleton(spec: &JobSpec) -> bool {
    spec.service.as_ref().zip(spec.instance_task()).is_some_and(|(service, task)| {
        !service.update.overlap
            && task.volumes.is_empty()
            && service.replicas != Replicas::PerNode
            && (task.overlap_conflict().is_none()
                || task.on_disconnect.is_some()
                || service.replicas.max() <= 1)
    })
}

/// Returns true if an instance of one spec can stand in for an instance of the other.
pub fn has_same_task(a: &JobSpec, b: &JobSpec) -> bool {
    a.upload == b.upload && a.tasks == b.tasks && is_singleton(a) == is_singleton(b)
}

pub(crate) fn is_per_node(spec: &JobSpec) -> bool {
    spec.service.as_ref().is_some_and(|service| service.replicas == Replicas::PerNode)
}

pub(crate) fn not_runnable(service: &str) -> Rejection {
    Rejection::Invalid(format!(
        "cannot start or retry a run of `{service}`: it is a service, which creates its own instances; use \
         `berth service apply`, `scale` or `restart`"
    ))
}

impl State {
    /// Returns the service record of a job, or `None` if the job is not a service or was deleted.
    pub fn service(&self, job: JobHandle) -> Option<&Service> {
        self.tables.services.get(&job)
    }

    /// Returns the attempt that holds the lock that a service's `leader` names.
    pub(crate) fn leader_lock_holder(&self, job: JobHandle) -> Option<AttemptHandle> {
        self.lock_holder(job, &self.spec(self.job(job).spec).leader()?.lock)
    }

    /// Returns a service's unfinished instances with their indexes, by index and then by age.
    pub fn instances_of(&self, job: JobHandle) -> impl Iterator<Item = (u32, RunHandle, &ServiceInstance)> {
        self.instances_in(job, 0..=u32::MAX)
    }

    /// Returns the unfinished runs with this index, oldest first.
    pub fn runs_of_index(&self, job: JobHandle, index: u32) -> impl Iterator<Item = RunHandle> {
        self.instances_in(job, index..=index).map(|(_, run, _)| run)
    }

    fn instances_in(
        &self,
        job: JobHandle,
        indexes: RangeInclusive<u32>,
    ) -> impl Iterator<Item = (u32, RunHandle, &ServiceInstance)> {
        let keys = ((job, *indexes.start()), RunHandle(0))..=((job, *indexes.end()), RunHandle(u64::MAX));
        self.tables.service_instances.range(keys).map(|(&((_, index), run), instance)| (index, run, instance))
    }

    /// Returns the unfinished run that an instance replaces.
    pub fn predecessor(&self, run: RunHandle) -> Option<RunHandle> {
        let (job, index) = slot_of(self.run(run))?;
        self.runs_of_index(job, index).find(|other| *other < run)
    }

    /// Returns the unfinished run that replaces an instance.
    pub fn successor(&self, run: RunHandle) -> Option<RunHandle> {
        let (job, index) = slot_of(self.run(run))?;
        self.runs_of_index(job, index).find(|other| *other > run)
    }

    /// Returns the draining instance that must finish before a waiting one may start.
    pub(crate) fn draining_predecessor(&self, run: &Run) -> Option<&Run> {
        let (job, index) = slot_of(run)?;
        let mut runs = self.runs_of_index(job, index).map(|other| self.run(other));
        runs.find(|other| matches!(other.state, RunState::Cancelling { .. }))
    }

    /// Returns the only node on which a run may be placed, if it is an instance of a `per_node` service.
    pub fn pinned_node(&self, run: RunHandle) -> Option<NodeHandle> {
        self.tables.service_instances.get(&(slot_of(self.run(run))?, run))?.node
    }

    /// Returns true if an attempt passes its health check, is not being stopped, and is on a connected node.
    pub fn is_ready(&self, attempt: AttemptHandle) -> bool {
        self.tables.health.get(&attempt).is_some_and(|health| health.status.ready)
            && !self.index.stopping.contains(&attempt)
            && self.node(self.attempt(attempt).node).state == NodeState::Ready
    }

    /// Returns when a live attempt that stays unready reaches its `start_timeout` or `replace_after`.
    pub(crate) fn health_deadline(&self, attempt: AttemptHandle) -> Option<Timestamp> {
        let health = self.tables.health.get(&attempt).filter(|health| !health.status.ready)?;
        let policy = &self.task_spec(self.step_of_attempt(attempt)).service.as_ref()?.health;
        Some(
            self.observed_since(health.since)
                + if health.was_ready { policy.replace_after } else { policy.start_timeout },
        )
    }

    /// Returns the start of a timeout, which does not count the time before a restored cluster resumed.
    fn observed_since(&self, start: Timestamp) -> Timestamp {
        self.restore().and_then(|restore| restore.resumed).map_or(start, |resumed| start.max(resumed))
    }

    /// Returns the task of an instance, once it has been placed.
    pub(crate) fn task_of_instance(&self, run: &Run) -> Option<&Task> {
        let step = self.step(run.first_step);
        (step.opened > 0).then(|| self.task(step.first_task))
    }

    pub(crate) fn current_release(&self, job: JobHandle) -> Release {
        let job = self.job(job);
        Release { version: job.version, spec: job.spec }
    }

    /// Summarizes a service. Returns `None` if the job is not one.
    pub fn service_status(&self, job: JobHandle) -> Option<ServiceStatus> {
        let survey = Survey::of(self, job, self.time())?;
        let narrow = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let count = |test: fn(&&InstanceStatus) -> bool| narrow(survey.instances.iter().filter(test).count());
        let is_rolling = self.job(job).enabled
            && matches!(self.service(job)?.rollout.state, RolloutState::Rolling | RolloutState::Reverting);
        let is_settled = |instance: &InstanceStatus| {
            instance.is_ready() && instance.due.is_none() && !instance.holds_budget
        };
        let settled = !is_rolling && survey.is_complete() && survey.instances.iter().all(is_settled);
        let deferred = count(|instance| instance.deferred && instance.outdated && !instance.is_draining());
        let blocked = if survey.nodes_left_out > 0 {
            Some(format!(
                "{} nodes have no instance, because the service has the maximum number",
                survey.nodes_left_out
            ))
        } else {
            self.check_room_for_run_of(job).err().filter(|_| !settled).map(|error| error.to_string()).or_else(
                || {
                    (deferred > 0).then(|| {
                        format!(
                            "{deferred} of the instances cannot be updated until their nodes are schedulable"
                        )
                    })
                },
            )
        };
        Some(ServiceStatus {
            desired: narrow(survey.slots.len() + survey.nodes_left_out),
            ready: count(|instance| instance.is_ready()),
            updated: count(|instance| !instance.outdated && !instance.is_draining()),
            settled,
            blocked,
            instances: survey.instances,
        })
    }

    /// Rejects a spec that would turn a job into a service or back, or change what the indexes of a service mean.
    pub(crate) fn check_same_kind(&self, job: JobHandle, spec: &JobSpec) -> Result<(), Rejection> {
        let before = self.spec(self.job(job).spec);
        let change = if before.kind() != spec.kind() {
            "change the `kind` of"
        } else if is_per_node(before) != is_per_node(spec) {
            "add or remove `per_node` in"
        } else {
            return Ok(());
        };
        Err(Rejection::Invalid(format!(
            "cannot {change} the existing `{}`; delete it first, or choose another name",
            spec.name
        )))
    }
}

/// Returns the service and the index of an instance.
pub(crate) fn slot_of(run: &Run) -> Option<(JobHandle, u32)> {
    Some((run.job, run.cause.instance_index()?))
}
