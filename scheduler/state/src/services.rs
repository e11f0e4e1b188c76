//! Services: jobs whose runs are long-lived instances (`docs/design/services.md#replacement`).
//!
//! A service with three replicas has three indexes, also called slots. Each normally has one instance. To
//! update or move an instance, a new run (its successor) is created with the same index, and the old one is
//! cancelled ("drains"). The disruption budget, `update.max_parallel`, limits how many indexes are replaced
//! at once.
//!
//! Whenever something changes, `survey` derives the status of each instance, and `replacement` decides what
//! to do:
//!
//! ```text
//!   records ──> survey ──> the status of each instance ──> replacement ──> runs to create and cancel
//! ```
//! Both steps are pure. `services/reconcile.rs` carries out the result, and the API shows the same survey.

mod attempts;
mod control;
pub mod discovery;
mod health;
mod images;
mod invariants;
mod kept_capacity;
pub mod kv;
mod placement;
mod reconcile;
mod replacement;
mod restarts;
mod rollout;
pub mod run_scoped;
mod survey;
mod tables;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::command::reply::Rejection;
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunHandle, TaskHandle};
use berth_types::job_spec::{JobSpec, Leader, Replicas, TaskSpec};
use berth_types::model::{
    NodeState, Release, ReplaceCause, RolloutState, Run, RunState, Service, ServiceInstance, Task, Timer,
};
use berth_types::time::Timestamp;

use self::kv::lock_holder;
use self::survey::Survey;
use crate::store::{Change, Shift};
use crate::{State, runs};

pub(crate) use self::control::{check_cancellable, control_service, decide_services};
pub(crate) use self::discovery::{check_leader_lock, check_names, discovery, names_of_run};
pub(crate) use self::health::{
    check_health_deadline, close_service_attempt, mark_ready_if_unchecked, open_service_attempt,
    record_health, restart_hold,
};
pub(crate) use self::images::{pin_service_image, service_pin};
pub(crate) use self::invariants::{check_services, disruptions_stay_within_budget};
pub(crate) use self::kept_capacity::{hand_over_capacity, keep_capacity, use_kept_capacity};
pub(crate) use self::kv::commands::{end_sessions_of, expire_sessions, release_service_data, write_kv};
pub(crate) use self::kv::end_restored_sessions;
pub(crate) use self::reconcile::{
    adopt_instance, discard_instance_volumes, end_instance, may_adopt_run, reconcile_later,
    reconcile_service, remove_service, update_leader, wake_node_dependent_services, wake_services,
};
pub(crate) use self::restarts::{delete_crashes, reschedule_service};
pub(crate) use self::rollout::begin_rollout;
pub(crate) use self::run_scoped::lifecycle::{
    check_stall, sync_services, sync_services_later, watch_service,
};
pub(crate) use self::run_scoped::{check_services_fit, run_services, service_failure, service_rival};
pub(crate) use self::tables::{OwnIndexes, OwnTables};

/// The number of consecutive crashes that count as a crash loop.
pub const CRASH_LOOP: u32 = 5;
/// After this many consecutive crashes, an instance is stalled, and fails its update.
const CRASHES_MAX: u32 = 3;
/// After this many consecutive crashes, an instance tries another node. One more would fail its update.
pub const CRASHES_PER_NODE: u32 = 2;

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
    /// Like `settled`, but apart from the indexes that wait for a node that is out of service. One instance must be ready.
    pub at_rest: bool,
    /// The number of indexes that have no ready instance and wait for a node that is out of service.
    pub absent: u32,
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
    /// Why it keeps running although it is due.
    pub hold: Option<Hold>,
    /// Whether it cannot start, stop or be replaced until a node that is out of service returns.
    pub(crate) stranded: bool,
    /// Whether it is not about to become ready: it is lost, cannot be placed, keeps crashing or is overdue.
    pub stalled: bool,
    /// See [`ServiceInstance::replaces_ready_on`].
    pub(crate) replaces_ready_on: Option<NodeHandle>,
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

    /// Returns true if the instance is lost, and will be replaced unless its node returns soon.
    pub fn is_in_grace_period(&self) -> bool {
        self.phase == Phase::Lost && !self.stranded && self.due.is_none()
    }

    /// Returns true if stopping the instance counts as a disruption of the service.
    ///
    /// That includes some instances that have only just become unready: the leader, and one that has been
    /// healthy and cannot run beside its successor. Such members of a replicated system may all fail their
    /// checks for a moment while one of them restarts, so they get `replace_after` to recover.
    pub(crate) fn is_working(&self) -> bool {
        let may_recover = self.phase == Phase::Unready && !self.overdue;
        self.is_ready() || (may_recover && (self.leader || (self.proven && !self.may_overlap)))
    }
}

/// Why an instance that is due for replacement is not stopped yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// Its successor, or the replacement of another instance, has to finish first.
    Turn,
    /// The replacement of this index uses the budget, and is not making progress.
    Stalled(u32),
    /// This many other indexes have no healthy instance, and they use up `max_parallel`.
    Unavailable(usize),
    /// It is the last ready instance, and there is no room for its successor.
    LastReady,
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

fn is_run_scoped(state: &State, task: TaskHandle) -> bool {
    state.run(state.step(state.task(task).step).run).cause.instance_index().is_none()
}

/// Returns true if an instance must never run twice at once, and so has to stop when its node is
/// disconnected.
///
/// That is what `overlap: false` asks for, with two exceptions. An instance with a volume or `per_node` is
/// tied to its node, so no second copy can start elsewhere. And several replicas with `network: host` avoid
/// overlap only because their ports would conflict, unless they set `on_disconnect`.
pub(crate) fn is_singleton(spec: &JobSpec) -> bool {
    let (Some(service), Some(task)) = (&spec.service, spec.instance_task()) else { return false };

    let is_tied_to_node = !task.volumes.is_empty() || service.replicas == Replicas::PerNode;
    if service.update.overlap || is_tied_to_node {
        return false;
    }

    task.overlap_conflict().is_none() || task.on_disconnect.is_some() || service.replicas.max() <= 1
}

/// Returns true if two specs have the same release, so that an instance of one can stand in for an instance of the other.
/// Everything else is a setting of the service, which takes effect without restarts.
pub fn has_same_task(a: &JobSpec, b: &JobSpec) -> bool {
    if a.upload != b.upload || is_singleton(a) != is_singleton(b) || a.values_are_text != b.values_are_text {
        return false;
    }

    // Publishing a port needs no restart. The ports are compared first, because `unpublished` copies the tasks.
    a.tasks == b.tasks || (a.published_ports().ne(b.published_ports()) && unpublished(a) == unpublished(b))
}

/// Returns a fingerprint that two specs share exactly if [`has_same_task`] holds for them.
fn release_fingerprint(spec: &JobSpec) -> u128 {
    let fingerprint = hash::fingerprint(&(unpublished(spec), (spec.upload.clone(), is_singleton(spec))));
    fingerprint ^ u128::from(spec.values_are_text)
}

/// Returns a spec's tasks without their published ports.
fn unpublished(spec: &JobSpec) -> Vec<TaskSpec> {
    let mut tasks = spec.tasks.clone();
    for process in tasks.iter_mut().filter_map(|task| task.service.as_mut()) {
        for port in &mut Arc::make_mut(process).ports {
            port.publish = None;
        }
    }
    tasks
}

/// Returns the spec for going back to an earlier release. A service keeps its current scale and disruption budget.
pub fn with_current_scale(earlier: &JobSpec, current: &JobSpec) -> JobSpec {
    let mut spec = earlier.clone();
    if let Some((service, current)) = spec.service.as_mut().zip(current.service.as_ref()) {
        let service = Arc::make_mut(service);
        service.replicas = current.replicas.clone();
        service.update.max_parallel = current.update.max_parallel;
        service.update.canary = service.update.canary.min(service.replicas.max());
    }
    spec
}

fn describe_stranded(service: &str, slots: &[&[InstanceStatus]]) -> Option<String> {
    let first = slots.first()?[0].index;
    let more = if slots.len() > 1 { format!(" and {} more", slots.len() - 1) } else { String::new() };
    let until = "until a drained, cordoned, unhealthy or lost node returns";
    Some(format!("{service}-{first}{more} cannot start or be replaced {until}"))
}

fn is_per_node(spec: &JobSpec) -> bool {
    spec.service.as_ref().is_some_and(|service| service.replicas == Replicas::PerNode)
}

fn is_autoscaled(spec: &JobSpec) -> bool {
    spec.service.as_ref().is_some_and(|service| service.replicas.autoscaling().is_some())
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
        self.tables.services().get(&job)
    }

    /// Returns a service's unfinished instances with their indexes, by index and then by age.
    pub fn instances_of(&self, job: JobHandle) -> impl Iterator<Item = (u32, RunHandle, &ServiceInstance)> {
        instances_in(self, job, 0..=u32::MAX)
    }

    /// Returns the only node on which a run may be placed, if it is an instance of a `per_node` service.
    pub fn pinned_node(&self, run: RunHandle) -> Option<NodeHandle> {
        self.tables.service_instances().get(&(slot_of(self.run(run))?, run))?.node
    }

    /// Returns true if an attempt passes its health check, is not being stopped, and is on a connected node.
    pub fn is_ready(&self, attempt: AttemptHandle) -> bool {
        self.tables.health().get(&attempt).is_some_and(|health| health.status.ready)
            && !self.index.stopping().contains(&attempt)
            && self.node(self.attempt(attempt).node).state == NodeState::Ready
    }

    /// Summarizes a service. Returns `None` if the job is not one.
    pub fn service_status(&self, job: JobHandle) -> Option<ServiceStatus> {
        let mut survey = Survey::of(self, job, self.time())?;
        let plan = replacement::plan(&survey);
        for instance in &mut survey.instances {
            instance.hold = plan.holds.get(&instance.run).copied();
        }

        // An update that gets no instance until a user acts is not something to wait for.
        let is_deferred = survey.lacks_test_instance && !is_autoscaled(self.spec(self.job(job).spec));
        let is_rolling = self.job(job).enabled
            && !is_deferred
            && matches!(self.service(job)?.rollout.state, RolloutState::Rolling | RolloutState::Reverting);

        // An instance that has replaced a ready one must also have stayed ready for `min_healthy` (`proven`).
        let is_settled = |instance: &InstanceStatus| {
            instance.is_ready()
                && instance.due.is_none()
                && (instance.proven || instance.replaces_ready_on.is_none())
        };
        let settled = !is_rolling && survey.is_complete() && survey.instances.iter().all(is_settled);

        // A stranded index can make no progress until its node returns, so `at_rest` considers only the
        // others.
        let (stranded, others): (Vec<_>, Vec<_>) =
            survey.by_index().partition(|slot| slot.iter().any(|instance| instance.stranded));
        let at_rest = settled
            || (!is_rolling
                && plan.actions.is_empty()
                && !others.is_empty()
                && others.iter().all(|slot| matches!(slot, [only] if is_settled(only))));
        let absent = stranded.iter().filter(|slot| {
            survey.slots.contains_key(&slot[0].index) && !slot.iter().any(InstanceStatus::is_ready)
        });

        let blocked = if survey.nodes_left_out > 0 {
            Some(format!(
                "{} nodes have no instance, because the service has the maximum number",
                survey.nodes_left_out
            ))
        } else if !settled && let Err(error) = runs::check_room_for_run_of(self, job) {
            Some(error.to_string())
        } else {
            describe_stranded(&self.job(job).name, &stranded)
        };

        let narrow = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let count = |test: fn(&&InstanceStatus) -> bool| narrow(survey.instances.iter().filter(test).count());
        Some(ServiceStatus {
            desired: narrow(survey.slots.len() + survey.nodes_left_out),
            ready: count(|instance| instance.is_ready()),
            updated: count(|instance| !instance.outdated && !instance.is_draining()),
            settled,
            at_rest,
            absent: narrow(absent.count()),
            blocked,
            instances: survey.instances,
        })
    }
}

/// Returns a service's `leader`. One that an update removes stays until the update has finished.
fn leader_spec(state: &State, job: JobHandle) -> Option<&Leader> {
    let stable = state.service(job)?.stable;
    state.spec(state.job(job).spec).leader().or_else(|| state.spec(stable?.spec).leader())
}

/// Returns the attempt that holds the lock that a service's `leader` names.
fn leader_lock_holder(state: &State, job: JobHandle) -> Option<AttemptHandle> {
    lock_holder(state, job, &leader_spec(state, job)?.lock)
}

/// Returns the unfinished runs with this index, oldest first.
fn runs_of_index(state: &State, job: JobHandle, index: u32) -> impl Iterator<Item = RunHandle> {
    instances_in(state, job, index..=index).map(|(_, run, _)| run)
}

fn instances_in(
    state: &State,
    job: JobHandle,
    indexes: RangeInclusive<u32>,
) -> impl Iterator<Item = (u32, RunHandle, &ServiceInstance)> {
    let keys = ((job, *indexes.start()), RunHandle(0))..=((job, *indexes.end()), RunHandle(u64::MAX));
    state.tables.service_instances().range(keys).map(|(&((_, index), run), instance)| (index, run, instance))
}

/// Returns the unfinished run that an instance replaces.
fn predecessor(state: &State, run: RunHandle) -> Option<RunHandle> {
    let (job, index) = slot_of(state.run(run))?;
    runs_of_index(state, job, index).find(|other| *other < run)
}

/// Returns the unfinished run that replaces an instance.
fn successor(state: &State, run: RunHandle) -> Option<RunHandle> {
    let (job, index) = slot_of(state.run(run))?;
    runs_of_index(state, job, index).find(|other| *other > run)
}

/// Returns the draining instance that must finish before a waiting one may start.
pub(crate) fn draining_predecessor<'a>(state: &'a State, run: &Run) -> Option<&'a Run> {
    let (job, index) = slot_of(run)?;
    let mut runs = runs_of_index(state, job, index).map(|other| state.run(other));
    runs.find(|other| matches!(other.state, RunState::Cancelling { .. }))
}

/// Returns when a live attempt that stays unready reaches its `start_timeout` or `replace_after`.
fn health_deadline(state: &State, attempt: AttemptHandle) -> Option<Timestamp> {
    let health = state.tables.health().get(&attempt)?;
    if health.status.ready || health.status.is_in_backoff() {
        return None;
    }

    let policy = &state.task_spec(state.step_of_attempt(attempt)).service.as_ref()?.health;
    let timeout = if health.was_ready { policy.replace_after } else { policy.start_timeout };
    Some(observed_since(state, health.since) + timeout)
}

/// Returns the start of a timeout, which does not count the time before a restored cluster resumed.
fn observed_since(state: &State, start: Timestamp) -> Timestamp {
    state.restore().and_then(|restore| restore.resumed).map_or(start, |resumed| start.max(resumed))
}

/// Returns the task of an instance, once it has been placed.
fn task_of_instance<'a>(state: &'a State, run: &Run) -> Option<&'a Task> {
    let step = state.step(run.first_step);
    (step.opened > 0).then(|| state.task(step.first_task))
}

fn current_release(state: &State, job: JobHandle) -> Release {
    let job = state.job(job);
    Release { version: job.version, spec: job.spec }
}

/// Rejects a drain without a deadline that could never finish, because it would have to stop more instances that cannot
/// leave their volumes than the disruption budget allows.
pub(crate) fn check_drain_can_finish(state: &State, node: NodeHandle) -> Result<(), Rejection> {
    let mut tied: BTreeMap<JobHandle, BTreeSet<u32>> = BTreeMap::new();
    for attempt in state.index.attempts_on(node).filter(|attempt| state.is_ready(*attempt)) {
        let step = state.step_of_attempt(attempt);
        if let Some((job, index)) = slot_of(state.run(step.run))
            && !state.task_spec(step).volumes.is_empty()
        {
            tied.entry(job).or_default().insert(index);
        }
    }

    for (job, indexes) in tied {
        let job = state.job(job);
        let count = indexes.len();
        let Some(service) = &state.spec(job.spec).service else { continue };
        if count > service.update.max_parallel as usize {
            return Err(Rejection::InUse(format!(
                "cannot drain node `{}`: {count} instances of service `{}/{}` have their volumes on it, and its disruption \
                 budget does not allow stopping them all; pass `--deadline` to stop them anyway, or raise its \
                 `update.max_parallel` to {count}",
                state.node(node).name,
                state.tenant(job.tenant).name,
                job.name
            )));
        }
    }
    Ok(())
}

/// Rejects a spec that would turn a job into a service or back, or change what the indexes of a service mean.
pub(crate) fn check_same_kind(state: &State, job: JobHandle, spec: &JobSpec) -> Result<(), Rejection> {
    let before = state.spec(state.job(job).spec);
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

/// Returns the service and the index of an instance.
fn slot_of(run: &Run) -> Option<(JobHandle, u32)> {
    Some((run.job, run.cause.instance_index()?))
}

pub(crate) fn rewind_services(cx: &mut Change<'_>, shift: Shift) {
    tables::health::rewrite(cx.state, |health| shift.move_event(&mut health.since));
    tables::services::rewrite(cx.state, |service| {
        shift.move_event(&mut service.scaled);
        shift.move_event(&mut service.rollout.started);
        service.recycled = service.recycled.min(shift.to);
        service.due = Some(shift.to);
    });

    for (job, _) in cx.state.tables.services().clone().iter() {
        cx.arm(shift.to, Timer::Service(*job));
    }
}
